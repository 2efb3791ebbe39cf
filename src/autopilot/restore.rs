//! The restore settings that founders exchange. Only the first founder restores the backup, so the others check its settings.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Choice {
    NoBackup,
    /// Founds an empty cluster, whatever the backup has.
    Ignore,
    /// Founds no cluster if the backup has data.
    Stop,
    Latest,
    IfPresent,
    Timeline(String),
}

impl Choice {
    pub fn restores(&self) -> bool {
        matches!(self, Choice::Latest | Choice::IfPresent | Choice::Timeline(_))
    }

    pub fn heeds_backup(&self) -> bool {
        self.restores() || *self == Choice::Stop
    }

    /// Whether a founder with this choice accepts that of the `first` one.
    pub fn accepts(&self, first: &Choice) -> bool {
        match self {
            Choice::NoBackup | Choice::Ignore => true,
            Choice::Stop => *first != Choice::NoBackup,
            _ => first == self,
        }
    }
}

/// The moment to restore; by default the latest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moment {
    pub unix_ms: Option<u64>,
    pub revision: Option<i64>,
    pub range: Option<String>,
}

/// How far a backup reaches. That of an older copy is less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BackupEnd {
    /// The timeline that ends last. That of another cluster's backup differs.
    pub timeline: u64,
    pub unix_ms: u64,
    /// The sum over all timelines. It still rises after a clock was set back.
    pub revisions: i64,
}

impl BackupEnd {
    /// Whether `other` is the same backup, and reaches at least as far.
    pub fn is_covered_by(self, other: Option<BackupEnd>) -> bool {
        other.is_some_and(|other| other.timeline == self.timeline && self <= other)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub choice: Choice,
    #[serde(default)]
    pub moment: Moment,
    /// `None` if the backup is empty, or the founder has not looked at it.
    pub end: Option<BackupEnd>,
}

impl Restore {
    /// Whether the `first` founder would ignore nothing of this founder's backup.
    pub fn accepts(&self, first: &Restore) -> bool {
        self.choice.accepts(&first.choice)
            && (!self.choice.restores() || self.moment == first.moment)
            && self.end.is_none_or(|it| it.is_covered_by(first.end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_founder_must_see_the_same_backup_at_least_as_far() {
        let restore = |end: Option<(u64, u64, i64)>| Restore {
            choice: Choice::Latest,
            moment: Moment::default(),
            end: end.map(|(timeline, unix_ms, revisions)| BackupEnd {
                timeline,
                unix_ms,
                revisions,
            }),
        };
        let own = restore(Some((1, 50, 7)));
        for end in [(1, 50, 7), (1, 50, 8), (1, 60, 2)] {
            assert!(own.accepts(&restore(Some(end))), "{end:?}");
        }
        for end in [None, Some((1, 40, 7)), Some((1, 50, 6)), Some((2, 60, 9))] {
            assert!(!own.accepts(&restore(end)), "{end:?}");
        }
        assert!(restore(None).accepts(&own));
    }
}

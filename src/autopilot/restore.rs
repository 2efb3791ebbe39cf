//! What a founder would do with the backup. Only the first founder restores it, so the others check its choice.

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

/// How far a backup reaches. That of an older copy is less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BackupEnd {
    pub unix_ms: u64,
    /// The sum over all timelines. It still rises after a clock was set back.
    pub revisions: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub choice: Choice,
    /// `None` if the backup is empty, or the founder has not looked at it.
    pub end: Option<BackupEnd>,
}

impl Restore {
    /// Whether the `first` founder would ignore nothing of this founder's backup.
    pub fn accepts(&self, first: &Restore) -> bool {
        self.choice.accepts(&first.choice) && self.end <= first.end
    }
}

//! Auto-compaction: decides which revision is old enough to be compacted, by age or by revision count.
//!
//! Only the leader compacts. It proposes the compaction like a client's Compact request.

use std::collections::VecDeque;

use crate::node::cluster::log_lines::log_auto_compaction;

/// The auto-compaction setting: how much MVCC history to keep. It combines `--auto-compaction-mode` and
/// `--auto-compaction-retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    Off,
    /// Keep the revisions of the last `retention_ms` milliseconds.
    Periodic {
        retention_ms: u64,
    },
    /// Keep this many revisions.
    Revision {
        revisions: i64,
    },
}

/// Interval of auto-compaction with `--auto-compaction-mode=revision`. Same as in etcd.
const REVISION_INTERVAL_MS: u64 = 5 * 60 * 1000;
/// Number of times per retention period that periodic auto-compaction records the current revision, so that it later
/// knows which revision to compact. For a period longer than an hour, this is the number per hour. Same as in etcd.
const SAMPLES_PER_INTERVAL: u64 = 10;
const INTERVAL_MAX_MS: u64 = 60 * 60 * 1000;

pub struct Compactor {
    retention: Retention,
    next_ms: u64,
    /// Samples of (time, current revision), oldest first.
    samples: VecDeque<(u64, i64)>,
    /// The revision of the last auto-compaction that this member proposed. `None` once that compaction is applied.
    proposed: Option<i64>,
}

impl Compactor {
    pub fn new(retention: Retention, now_ms: u64) -> Compactor {
        let mut compactor =
            Compactor { retention, next_ms: 0, samples: VecDeque::new(), proposed: None };
        compactor.next_ms = now_ms + compactor.step_ms();
        compactor
    }

    fn step_ms(&self) -> u64 {
        match self.retention {
            // Half of the range means "never", and can still be added to the time without an overflow.
            Retention::Off => u64::MAX / 2,
            Retention::Periodic { retention_ms } => {
                (retention_ms.min(INTERVAL_MAX_MS) / SAMPLES_PER_INTERVAL).max(1)
            }
            Retention::Revision { .. } => REVISION_INTERVAL_MS,
        }
    }

    pub fn next_deadline(&self) -> Option<u64> {
        (self.retention != Retention::Off).then_some(self.next_ms)
    }

    /// Returns the revision to compact, if an auto-compaction is due. `leads` says whether this member is the leader. A
    /// follower always gets `None`, but still records the `current` revision in case it becomes the leader.
    pub fn due(&mut self, now_ms: u64, current: i64, compacted: i64, leads: bool) -> Option<i64> {
        if let Some(revision) = self.proposed.take_if(|revision| *revision <= compacted) {
            log_auto_compaction("completed", self.retention, revision);
        }
        if self.retention == Retention::Off || now_ms < self.next_ms {
            return None;
        }
        self.next_ms = now_ms + self.step_ms();
        let revision = match self.retention {
            Retention::Off => return None,
            Retention::Revision { revisions } => current - revisions,
            Retention::Periodic { retention_ms } => {
                self.samples.push_back((now_ms, current));
                let old_enough = |at: u64| at + retention_ms <= now_ms;
                // Use the newest sample that is old enough. It compacts everything that the older ones would.
                let mut oldest = None;
                while let Some(&(at, revision)) = self.samples.front() {
                    if !old_enough(at) {
                        break;
                    }
                    oldest = Some(revision);
                    self.samples.pop_front();
                }
                oldest?
            }
        };
        // Check leadership only after sampling, so that a new leader need not wait for a whole retention period.
        if !leads || revision <= compacted || revision <= 1 {
            return None;
        }
        log_auto_compaction("starting", self.retention, revision);
        self.proposed = Some(revision);
        self.proposed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_mode_compacts_revisions_older_than_the_retention_period() {
        let mut compactor = Compactor::new(Retention::Periodic { retention_ms: 1000 }, 0);
        let mut compacted = -1;
        let mut done = Vec::new();
        for now in 0..=3000 {
            let current = 10 + now as i64;
            if let Some(revision) = compactor.due(now, current, compacted, true) {
                compacted = revision;
                done.push((now, revision));
            }
        }
        assert_eq!(done.first(), Some(&(1100, 110)));
        assert!(done.iter().all(|(now, revision)| *revision == 10 + *now as i64 - 1000));
        assert_eq!(done.len(), 20);
    }

    #[test]
    fn revision_mode_keeps_the_newest_revisions_and_never_repeats_a_compaction() {
        let mut compactor = Compactor::new(Retention::Revision { revisions: 100 }, 0);
        assert_eq!(compactor.due(REVISION_INTERVAL_MS - 1, 500, -1, true), None);
        assert_eq!(compactor.due(REVISION_INTERVAL_MS, 500, -1, true), Some(400));
        assert_eq!(compactor.due(2 * REVISION_INTERVAL_MS, 500, 400, true), None);
        assert_eq!(compactor.due(3 * REVISION_INTERVAL_MS, 50, -1, true), None);
    }

    #[test]
    fn follower_does_not_auto_compact() {
        let mut compactor = Compactor::new(Retention::Revision { revisions: 1 }, 0);
        assert_eq!(compactor.due(REVISION_INTERVAL_MS, 500, -1, false), None);
        assert_eq!(Compactor::new(Retention::Off, 0).next_deadline(), None);
    }
}

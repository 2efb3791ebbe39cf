//! Totals over many runs. Each kind of event must have occurred, or the runs prove nothing about it.

use std::collections::BTreeMap;

use ringd::raft::Mark;

use crate::disasters::Disaster;
use crate::life::LifeFault;
use crate::params::Fault;
use crate::world::World;

/// The instrumented branches of the Raft code that a cluster of correct ringd members never reaches, so the simulator
/// does not require them. The etcd API cannot request a joint configuration, and a leader sends a snapshot only to
/// members of the snapshot's configuration. The Raft module's own simulator and scripted tests cover both branches.
const OUT_OF_REACH: [Mark; 2] = [Mark::JointLeft, Mark::SnapshotWithoutUs];

/// The instrumented branches of the Raft code that are reached too rarely to be required in a short simulator run:
/// - a vote that becomes outdated before it is durable;
/// - a snapshot that arrives on a stalled disk while there is no leader;
/// - a new voter whose vote is needed before it learns of its promotion;
/// - snapshot transfers that fail or come too late, since most lagging members need no snapshot.
///
/// The Raft module's own tests reach the three branches for snapshot transfers in every run.
const RARE: [Mark; 6] = [
    Mark::HeldMessageDropped,
    Mark::CampaignWithUnappliedChange,
    Mark::LearnerVoted,
    Mark::SnapshotFailed,
    Mark::SnapshotOutdated,
    Mark::SnapshotOvertaken,
];

#[derive(Default)]
pub struct Report {
    pub seeds: u64,
    pub simulated_us: u64,
    /// The runs in which a small write has waited for the log without overload.
    pub delaying_seeds: u64,
    pub counts: BTreeMap<&'static str, u64>,
    pub faults: BTreeMap<Fault, u64>,
    pub life_faults: BTreeMap<String, u64>,
    pub marks: Vec<u64>,
}

impl Report {
    pub fn add(&mut self, world: &World) {
        self.seeds += 1;
        self.delaying_seeds +=
            u64::from(world.counts.contains_key("small writes that waited without overload"));
        self.simulated_us += world.now_us;
        for (what, count) in &world.counts {
            *self.counts.entry(what).or_default() += count;
        }
        for (fault, count) in &world.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        for (fault, count) in &world.life_faults {
            *self.life_faults.entry(fault.clone()).or_default() += count;
        }
        self.marks.resize(Mark::ALL.len(), 0);
        for (sum, count) in self.marks.iter_mut().zip(&world.marks) {
            *sum += count;
        }
        for (what, count) in [
            ("entries committed", world.committed_history.committed()),
            ("elections", world.invariants.elections),
            ("writes answered", world.history.writes),
            ("reads answered", world.history.reads),
            ("answers that are errors", world.history.refused),
            ("outcomes unknown", world.history.unknown),
            ("leases renewed", world.leases.renewed),
            ("leases expired", world.leases.expired),
            ("lease IDs granted again", world.leases.granted_again),
        ] {
            *self.counts.entry(what).or_default() += count;
        }
    }

    /// Asserts that the simulator runs together covered every kind of event, every kind of fault and every instrumented
    /// branch of the Raft code. Rarely reached Raft branches are required only if `is_long` is set.
    pub fn expect_coverage(&self, is_long: bool) {
        let per_seed = [("writes answered", 20), ("reads answered", 10), ("events watched", 10)];
        for (what, least) in per_seed {
            assert!(self.count(what) > least * self.seeds, "too few {what}");
        }
        for what in [
            "answers above 1 MiB",
            "answers that are errors",
            "batches from other threads",
            "connections broken",
            "crashes during a sync of the store",
            "errands of other threads",
            "writes of the log that were handed out ahead",
            "ends of leaders detected",
            "failed operations of a disk",
            "lease IDs granted again",
            "leases expired",
            "leases renewed",
            "levels raised",
            "leaders of elections observed",
            "leaders of elections read",
            "loads of pages",
            "locks acquired",
            "members that ended as they were removed",
            "members that stayed apart",
            "snapshots installed",
            "operations without room on the disk",
            "outcomes unknown",
            "moments restored from the archive",
            "objects pruned",
            "losses that `verify` had to notice",
            "progress told",
            "requests cancelled",
            "requests timed out",
            "runs with compressed values",
            "turns of full followers",
            "turns with held entries",
            "upgrades",
            "watches compacted",
            "watches resumed",
            "writes of the log that were held back",
        ] {
            assert!(self.count(what) > 0, "no {what}");
        }
        for disaster in Disaster::ALL {
            assert!(self.count(disaster.name()) > 0, "no {disaster:?}");
        }
        for fault in Fault::ALL {
            assert!(self.faults.contains_key(fault), "no {fault:?}");
        }
        assert!(self.count("elections") > 2 * self.seeds, "too few elections");
        let taken = Mark::ALL.iter().zip(&self.marks);
        let never: Vec<_> = taken
            .filter(|(mark, count)| **count == 0 && !OUT_OF_REACH.contains(mark))
            .filter(|(mark, _)| is_long || !RARE.contains(mark))
            .map(|(mark, _)| mark)
            .collect();
        assert!(never.is_empty(), "Raft coverage marks that were never reached: {never:?}");
    }

    /// Asserts that the runs with damaged and lost data directories have covered every such fault and every remedy.
    pub fn expect_life_coverage(&self) {
        let faults = LifeFault::ALL.iter().map(|fault| format!("{fault:?}"));
        let mut missing: Vec<String> =
            faults.filter(|it| !self.life_faults.contains_key(it)).collect();
        let events = [
            "changes of members checked",
            "crash loops",
            "crashes at a durable step",
            "emptied members that were refused",
            "forced starts",
            "members replaced by hand",
            "members that retired",
            "reads of damaged data again",
            "removed members that asked to join again",
            "resizes by command",
            "resizes by flags",
            "restarts without a store",
            "retired members that asked for a successor",
            "runs that need a person",
            "runs that recovered",
            "second forced starts",
            "stale lookups",
            "stores replaced in place",
            "suspended members",
            "writes of the ledger checked",
        ];
        missing.extend(events.into_iter().filter(|what| self.count(what) == 0).map(String::from));
        assert!(missing.is_empty(), "never seen: {missing:?}");
    }

    pub fn expect_forced_coverage(&self) {
        let events = [
            "forced clusters that have met",
            "forced starts without a write",
            "members replaced before a forced start",
            "old leaders without a history ID",
        ];
        let missing: Vec<&str> = events.into_iter().filter(|what| self.count(what) == 0).collect();
        assert!(missing.is_empty(), "never seen: {missing:?}");
    }

    fn count(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or_default()
    }

    pub fn print(&self, real: std::time::Duration) {
        let simulated = self.simulated_us as f64 / 1e6;
        println!(
            "{} seeds, {:.1} simulated hours, {:.0} times real time",
            self.seeds,
            simulated / 3_600.0,
            simulated / real.as_secs_f64()
        );
        for (what, count) in &self.counts {
            println!("  {count:>10}  {what}");
        }
        for fault in Fault::ALL {
            let count = self.faults.get(fault).copied().unwrap_or_default();
            println!("  {count:>10}  fault: {fault:?}");
        }
        for (fault, count) in &self.life_faults {
            println!("  {count:>10}  fault: {fault}");
        }
        for (mark, count) in Mark::ALL.iter().zip(&self.marks) {
            println!("  {count:>10}  raft: {mark:?}");
        }
    }
}

//! What a seed draws for its run: sizes, probabilities and tempers, each of them 0 often enough
//! that the others get their chance alone.

use crate::disasters::Disaster;
use crate::random::{Concern, Random};
use ringd::node::{REPLAY_DIRTY_BYTES, SNAPSHOT_DIRTY_BYTES};

/// What can go wrong on purpose. A new kind belongs into `ALL`, and the compiler then asks for it
/// wherever faults are done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    Crash,
    CrashAll,
    /// The process stands still and time goes on.
    Pause,
    /// A minority stands still and is cut off. When it goes on, it still believes in its leader.
    Freeze,
    /// The members fall into two halves.
    Split,
    /// One direction of one link.
    OneWay,
    /// One link.
    Link,
    /// The connections between two members break.
    Reset,
    /// The same, and a firewall refuses new ones for a while.
    Wall,
    /// One member from all others.
    Isolate,
    /// A disk does nothing for a while.
    DiskStall,
    /// The next operation of a disk fails, and the process ends.
    DiskError,
    DiskFull,
    /// The kernel takes all pages of the store out of memory.
    Evict,
    Transfer,
    /// A new member, as a learner or as a voter.
    Add,
    Promote,
    Remove,
    Defragment,
    /// One member is cut off from all others, and a candidate that it does not know asks it for its vote, two terms ahead
    /// and without a pre-vote: its term rises, and theirs does not.
    Outsider,
    /// A proxy in front of all members closes their connections, and refuses new ones for a moment.
    ProxyRestart,
    /// The member crashes during the next sync of its store.
    CrashInCheckpoint,
}

impl Fault {
    pub const ALL: &[Fault] = &[
        Fault::Crash,
        Fault::CrashAll,
        Fault::Pause,
        Fault::Freeze,
        Fault::Split,
        Fault::OneWay,
        Fault::Link,
        Fault::Reset,
        Fault::Wall,
        Fault::Isolate,
        Fault::DiskStall,
        Fault::DiskError,
        Fault::DiskFull,
        Fault::Evict,
        Fault::Transfer,
        Fault::Add,
        Fault::Promote,
        Fault::Remove,
        Fault::Defragment,
        Fault::Outsider,
        Fault::ProxyRestart,
        Fault::CrashInCheckpoint,
    ];
}

#[derive(Clone, Debug)]
pub struct Odds {
    pub members: u64,
    /// Length of the phase with faults.
    pub faulty_us: u64,

    // The network, in thousandths and microseconds.
    pub loss: u64,
    pub repeat: u64,
    pub splits: u64,
    pub delay_us: (u64, u64),
    pub late: u64,
    /// Members can tell a refused connection from other failures, which the first release cannot.
    pub detects_ends: bool,

    // Disks.
    pub log_write_us: (u64, u64),
    pub store_op_us: (u64, u64),
    pub segment_bytes: u64,
    pub batch_bytes: usize,

    // The log in memory.
    pub snapshot_count: u64,
    pub catch_up_entries: u64,
    pub corrupt_check_ms: Option<u64>,
    pub strict_reconfig: bool,
    pub inflight_appends_max: usize,

    // Processes.
    pub turn_us: u64,
    /// `--ringd-threads`, and the longest way of a batch from one thread to another.
    pub threads: usize,
    pub mail_us: u64,
    pub skew_ppm: u64,

    // Faults: mean time between two, and the weight of each kind.
    pub fault_every_us: u64,
    pub fault_weights: Vec<u64>,
    pub down_us: u64,
    pub pause_us: u64,
    pub cut_us: u64,
    pub disaster: Option<Disaster>,

    // Clients.
    pub clients: u64,
    pub think_us: u64,
    pub patience_us: u64,
    pub keys: u64,
    pub long_values: u64,
    /// Weights of kinds of requests, in the order of `client::Kind`.
    pub requests: [u64; 10],
    pub slow_watchers: u64,
    /// Of a thousand requests, so many are not waited for.
    pub overlaps: u64,
    /// So many are given up after about the time of a normal answer, and so many have a `grpc-timeout`.
    pub hasty: u64,
    pub deadlines: u64,
    /// Of a thousand writes that were given up, so many are sent again.
    pub retries: u64,
    /// More clients: those that contend for one lock, those that run for one election, and those that observe it.
    pub lockers: u64,
    pub candidates: u64,
    pub observers: u64,
    /// When the first client begins its requests with large answers, if it has any.
    pub large_from_us: Option<u64>,

    /// Dirty pages that replay of the log leaves unwritten. Not so few that a slow disk has a member replay for longer
    /// than it may be without a write after healing.
    pub replay_dirty_bytes: u64,
    /// Dirty bytes of a state that arrives, at which it is written back. Not so few that a piece waits for each write:
    /// what is not taken comes again two heartbeats later.
    pub snapshot_dirty_bytes: u64,
    /// Writes of the log are held back for those who were just answered, as by a real clock.
    pub holds_writes: bool,
    /// Writes of the log are handed out ahead, as for the log's thread.
    pub writes_ahead: bool,

    /// How many of a thousand founding members begin with the first release. Each restart may upgrade them.
    pub older: u64,
    /// Interval at which the leader records the remaining time of leases. `None` if it never does.
    pub lease_checkpoint_ms: Option<u64>,
    /// A member's clock jumps at each start, forwards or backwards.
    pub clocks_jump: bool,
    /// Members that are behind get entries out of the log's files. If not, another state.
    pub reads_log: bool,
}

fn maybe(random: &mut Random, most: u64) -> u64 {
    if random.one_in(3) { 0 } else { random.below(most + 1) }
}

/// The longest run with many clients.
const MANY_CLIENTS_US: u64 = 15_000_000;

impl Odds {
    pub fn of(seed: u64, faulty_us: u64) -> Odds {
        let random = &mut Random::of(seed, Concern::Odds, 0);
        let members = random.pick(&SIZES);
        let fast = random.between(50, 2_000);
        let slow_network = random.one_in(4);
        let sync = random.pick(&[20, 200, 2_000, 20_000]);
        let mut fault_weights: Vec<u64> =
            Fault::ALL.iter().map(|fault| maybe(random, fault.weight_max())).collect();
        if members == 2 {
            // Only here does every election need the member whose term an outsider has raised.
            fault_weights[Fault::Outsider as usize] *= 4;
        }
        if fault_weights.iter().all(|weight| *weight == 0) {
            fault_weights[0] = 1;
        }
        let releases = &mut Random::of(seed, Concern::Releases, 0);
        let calls = &mut Random::of(seed, Concern::Calls, 0);
        let candidates = calls.pick(&[0, 0, 0, 0, 2, 3]);
        let mut requests = [0; 10];
        for (weight, most) in requests.iter_mut().zip([40, 10, 20, 30, 3, 5, 3, 10, 8, 4]) {
            *weight = maybe(random, most);
        }
        requests[0] += 5;
        requests[3] += 3;
        let mut odds = Odds {
            members,
            faulty_us,
            loss: maybe(random, 150),
            repeat: maybe(random, 150),
            splits: maybe(random, 300),
            delay_us: match slow_network {
                true => (fast, fast + random.below(100_000)),
                false => (fast, fast + random.below(5_000)),
            },
            late: maybe(random, 20),
            detects_ends: true,
            log_write_us: (sync / 2, sync * random.between(1, 4)),
            store_op_us: (sync / 4, sync * random.between(1, 8)),
            segment_bytes: random.pick(&[8 << 10, 32 << 10, 128 << 10]),
            batch_bytes: random.pick(&[1, 4 << 10, 64 << 10]),
            snapshot_count: random.pick(&[0, 3, 30, 1_000]),
            catch_up_entries: random.pick(&[0, 3, 30, 1_000]),
            corrupt_check_ms: random.pick(&[None, Some(1_000), Some(5_000)]),
            strict_reconfig: !random.one_in(4),
            inflight_appends_max: random.pick(&[1, 3, 256]),
            turn_us: random.pick(&[0, 20, 500, 5_000]),
            skew_ppm: random.pick(&[0, 0, 1_000, 50_000]),
            fault_every_us: random.between(400_000, 8_000_000),
            fault_weights,
            down_us: random.pick(&[100_000, 1_000_000, 6_000_000]),
            pause_us: random.pick(&[200_000, 2_000_000, 8_000_000]),
            cut_us: random.pick(&[300_000, 3_000_000, 12_000_000]),
            disaster: None,
            clients: random.between(1, 5),
            think_us: random.pick(&[5_000, 50_000, 200_000, 400_000]),
            patience_us: random.pick(&[500_000, 2_000_000, 7_000_000]),
            keys: random.pick(&[1, 3, 8, 24]),
            long_values: maybe(random, 100),
            requests,
            slow_watchers: maybe(random, 500),
            overlaps: maybe(random, 400),
            hasty: maybe(calls, 100),
            deadlines: maybe(calls, 1_000),
            retries: maybe(calls, 1_000),
            lockers: calls.pick(&[0, 0, 0, 0, 2, 3]),
            candidates,
            observers: calls.below(candidates + 1),
            large_from_us: calls.one_in(20).then(|| calls.below(faulty_us / 2 + 1)),
            replay_dirty_bytes: random.pick(&[256 << 10, 1 << 20, REPLAY_DIRTY_BYTES]),
            holds_writes: random.one_in(2),
            snapshot_dirty_bytes: random.pick(&[256 << 10, 1 << 20, SNAPSHOT_DIRTY_BYTES]),
            older: releases.pick(&[0, 0, 300, 1_000]),
            lease_checkpoint_ms: releases.pick(&[None, Some(500), Some(2_000)]),
            clocks_jump: releases.one_in(2),
            threads: if seed % 8 < 4 { 1 } else { 3 },
            mail_us: releases.pick(&[20, 500, 20_000]),
            writes_ahead: releases.one_in(2),
            reads_log: !seed.is_multiple_of(4),
        };
        // A disk that writes one record at a time has no time for so many; and in a long run they make a state that is
        // longer on its way than the cluster has to come to rest.
        if odds.batch_bytes > 1 && faulty_us <= MANY_CLIENTS_US && random.one_in(4) {
            odds.clients = 12;
        }
        let disasters = &mut Random::of(seed, Concern::Disasters, 1);
        if disasters.one_in(6) {
            odds.add_disaster(disasters.pick(&Disaster::ALL), disasters);
        }
        odds
    }

    fn add_disaster(&mut self, disaster: Disaster, random: &mut Random) {
        self.disaster = Some(disaster);
        if disaster == Disaster::LateFounder {
            return;
        }
        if disaster != Disaster::FullRestore {
            // With an odd number, one of two histories always has a majority.
            self.members = random.pick(&[3, 3, 3, 5]);
        }
        // The first release cannot tell histories apart, and a new founding repeats the first list of members.
        self.older = 0;
        for (fault, weight) in Fault::ALL.iter().zip(&mut self.fault_weights) {
            match fault {
                Fault::Add | Fault::Promote | Fault::Remove => *weight = 0,
                Fault::Crash => *weight += 1,
                _ => {}
            }
        }
    }
}

/// How many members, as often as they stand here.
const SIZES: [u64; 11] = [1, 1, 2, 3, 3, 3, 3, 3, 4, 5, 7];

impl Fault {
    fn weight_max(self) -> u64 {
        match self {
            Fault::Crash => 12,
            Fault::CrashAll => 2,
            Fault::Pause | Fault::Freeze => 8,
            Fault::Split | Fault::Isolate => 8,
            Fault::OneWay | Fault::Link | Fault::Reset | Fault::Wall => 6,
            Fault::DiskStall | Fault::Evict => 4,
            Fault::DiskError => 4,
            Fault::DiskFull => 2,
            Fault::Transfer => 6,
            Fault::Add => 4,
            Fault::Promote => 8,
            Fault::Remove => 4,
            Fault::Defragment => 4,
            Fault::Outsider => 6,
            Fault::ProxyRestart | Fault::CrashInCheckpoint => 4,
        }
    }
}

//! The parameters that a seed chooses for its run: sizes, probabilities and client behaviour. Each probability is often
//! zero, so that the other features are also tested in isolation.

use crate::disasters::Disaster;
use crate::life::LifeParams;
use crate::random::{Concern, Random};
use ringd::node::{REPLAY_DIRTY_BYTES, SNAPSHOT_DIRTY_BYTES};

/// The kinds of injected faults. Add a new kind to `ALL`; the compiler then points out every `match` that needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    Crash,
    CrashAll,
    /// The process is suspended while time goes on.
    Pause,
    /// A minority of the members is suspended and partitioned off. When these members resume, they still believe that
    /// their old leader leads.
    Freeze,
    /// The network is partitioned into two groups.
    Split,
    /// One direction of one link drops all packets.
    OneWay,
    /// Both directions of one link drop all packets.
    Link,
    /// The connections between two members are reset.
    Reset,
    /// The connections between two members are reset, and a firewall then refuses new ones between them for a while.
    Firewall,
    /// One member is partitioned from all others.
    Isolate,
    /// A member's disks complete no operation for a while.
    DiskStall,
    /// The next disk operation fails, which ends the process.
    DiskError,
    DiskFull,
    /// The kernel evicts all pages of the store from the page cache.
    Evict,
    Transfer,
    /// A member is added, as a learner or as a voter.
    Add,
    Promote,
    Remove,
    Defragment,
    /// One member is isolated and then gets a vote request from an unknown candidate, two terms ahead and without a
    /// pre-vote. Its term rises above that of the other members.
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
        Fault::Firewall,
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
pub struct Params {
    pub members: u64,
    /// Duration of the phase in which faults are injected.
    pub faulty_us: u64,

    // Network. Probabilities are in thousandths.
    pub loss: u64,
    pub repeat: u64,
    pub splits: u64,
    pub delay_us: (u64, u64),
    pub late: u64,
    /// Whether members conclude from a refused connection that the peer has died. ringd 0.1.0 cannot do this.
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
    /// Number of threads of each member, as set by `--ringd-threads`.
    pub threads: usize,
    /// Maximum delay of a batch of messages between two threads of a member.
    pub mail_us: u64,
    pub skew_ppm: u64,

    // Faults: the mean time between faults, and the weight of each kind.
    pub fault_every_us: u64,
    pub fault_weights: Vec<u64>,
    pub down_us: u64,
    pub pause_us: u64,
    pub cut_us: u64,
    pub disaster: Option<Disaster>,
    /// Set if the run damages, copies and loses data directories.
    pub life: Option<LifeParams>,
    /// Whether the members run the continuous backup.
    pub backs_up: bool,

    // Clients.
    pub clients: u64,
    pub think_us: u64,
    pub client_timeout_us: u64,
    pub keys: u64,
    pub long_values: u64,
    /// Relative probability of each kind of client request (put, delete, transaction and so on), in the order of the
    /// `match` in `Client::next_general`.
    pub requests: [u64; 10],
    pub slow_watchers: u64,
    /// Share of requests, in thousandths, after which the client sends its next request without waiting for the
    /// response.
    pub overlaps: u64,
    /// Share of requests, in thousandths, for which the client uses a very short timeout: about the normal response
    /// time.
    pub hasty: u64,
    /// Share of requests, in thousandths, that carry a `grpc-timeout` header.
    pub deadlines: u64,
    /// Share of writes with an unknown outcome that the client retries, in thousandths.
    pub retries: u64,
    /// Number of additional clients that compete for one lock of etcd's Lock service.
    pub lockers: u64,
    /// Whether those retry with the mutex of etcd's client library.
    pub has_mutexes: bool,
    /// Number of additional clients that campaign in one election of etcd's Election service.
    pub candidates: u64,
    /// Number of additional clients that follow an election with the Election service's Observe call.
    pub observers: u64,
    /// Simulated time at which client 1 starts a series of requests whose responses exceed 1 MiB. `None` if this run
    /// has no such requests.
    pub large_from_us: Option<u64>,

    /// Bytes of modified store pages at which log replay at startup begins to write them to disk. The simulator picks
    /// values large enough that replay on a slow disk ends before the deadline for the first successful write after the
    /// faults.
    pub replay_dirty_bytes: u64,
    /// Bytes of modified store pages at which a member that is receiving a snapshot writes them to disk. The simulator
    /// picks values large enough that snapshot chunks need not wait for each disk write. Such waits are slow, because
    /// the leader resends a chunk that was not accepted only two heartbeats later.
    pub snapshot_dirty_bytes: u64,
    /// Whether a light load postpones checkpoints, as in production. Most runs would then end before their first periodic one.
    pub postpones_checkpoints: bool,
    /// Whether a restarted member catches up before it serves, as in production. Otherwise more clients meet a lagging member.
    pub rejoins: bool,
    /// Whether members briefly delay a log write, so that it can include the next requests of clients that have just
    /// got a response.
    pub holds_writes: bool,
    /// Whether a member queues its next log write while the previous one is still in flight, as it does in production
    /// when a separate thread writes the log.
    pub writes_ahead: bool,

    /// Share of the cluster's initial members, in thousandths, that start as ringd 0.1.0. Each restart may upgrade such
    /// a member to the current release.
    pub older: u64,
    /// Interval at which the leader writes the remaining TTLs of leases to the log. `None` turns these lease
    /// checkpoints off.
    pub lease_checkpoint_ms: Option<u64>,
    /// Whether a member's clock jumps forwards or backwards at each start.
    pub clocks_jump: bool,
    /// Whether lagging members can catch up from the leader's log files. If not, they get a snapshot.
    pub reads_log: bool,
    /// If set, all deletions and transactions run in slices of this cost, and spill at this many bytes of dirty pages.
    pub slices: Option<(u64, u64)>,
    /// The compares and operations that one such slice decodes.
    pub decoded_parts: usize,
    /// Whether a turn takes as long as its cost says, and small writes may wait before they are proposed.
    pub is_overloaded: bool,
}

fn maybe(random: &mut Random, most: u64) -> u64 {
    if random.one_in(3) { 0 } else { random.below(most + 1) }
}

/// A run may have many clients (12) only if it injects faults for at most this much simulated time.
const MANY_CLIENTS_US: u64 = 15_000_000;

impl Params {
    pub fn of(seed: u64, faulty_us: u64) -> Params {
        let random = &mut Concern::Params.random(seed, 0);
        let members = random.pick(&SIZES);
        let fast = random.between(50, 2_000);
        let slow_network = random.one_in(4);
        let sync = random.pick(&[20, 200, 2_000, 20_000]);
        let mut fault_weights: Vec<u64> =
            Fault::ALL.iter().map(|fault| maybe(random, fault.weight_max())).collect();
        if members == 2 {
            // Only with two members does every election need the member whose term an outsider has raised.
            fault_weights[Fault::Outsider as usize] *= 4;
        }
        if fault_weights.iter().all(|weight| *weight == 0) {
            fault_weights[0] = 1;
        }
        let releases = &mut Concern::Releases.random(seed, 0);
        let calls = &mut Concern::Calls.random(seed, 0);
        let candidates = calls.pick(&[0, 0, 0, 0, 2, 3]);
        let mut requests = [0; 10];
        for (weight, most) in requests.iter_mut().zip([40, 10, 20, 30, 3, 5, 3, 10, 8, 4]) {
            *weight = maybe(random, most);
        }
        requests[0] += 5;
        requests[3] += 3;
        let mut params = Params {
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
            life: None,
            backs_up: false,
            clients: random.between(1, 5),
            think_us: random.pick(&[5_000, 50_000, 200_000, 400_000]),
            client_timeout_us: random.pick(&[500_000, 2_000_000, 7_000_000]),
            keys: random.pick(&[1, 3, 8, 24]),
            long_values: maybe(random, 100),
            requests,
            slow_watchers: maybe(random, 500),
            overlaps: maybe(random, 400),
            hasty: maybe(calls, 100),
            deadlines: maybe(calls, 1_000),
            retries: maybe(calls, 1_000),
            lockers: calls.pick(&[0, 0, 0, 0, 2, 3]),
            has_mutexes: false,
            candidates,
            observers: calls.below(candidates + 1),
            large_from_us: calls.one_in(20).then(|| calls.below(faulty_us / 2 + 1)),
            replay_dirty_bytes: random.pick(&[256 << 10, 1 << 20, REPLAY_DIRTY_BYTES]),
            postpones_checkpoints: seed % 10 == 4,
            rejoins: seed % 10 == 4 || seed % 20 == 9,
            holds_writes: random.one_in(2),
            snapshot_dirty_bytes: random.pick(&[256 << 10, 1 << 20, SNAPSHOT_DIRTY_BYTES]),
            older: releases.pick(&[0, 0, 300, 1_000]),
            lease_checkpoint_ms: releases.pick(&[None, Some(500), Some(2_000)]),
            clocks_jump: releases.one_in(2),
            threads: if seed % 8 < 4 { 1 } else { 3 },
            mail_us: releases.pick(&[20, 500, 20_000]),
            writes_ahead: releases.one_in(2),
            reads_log: !seed.is_multiple_of(4),
            slices: None,
            decoded_parts: if seed.is_multiple_of(2) { usize::MAX } else { 4 },
            is_overloaded: false,
        };
        // A disk that writes one record at a time cannot keep up with many clients. In a long run, they would also
        // build a snapshot that takes longer to transfer than the cluster is given to converge.
        if params.batch_bytes > 1 && faulty_us <= MANY_CLIENTS_US && random.one_in(4) {
            params.clients = 12;
        }
        let disasters = &mut Concern::Disasters.random(seed, 1);
        if disasters.one_in(6) {
            params.add_disaster(disasters.pick(&Disaster::ALL), disasters);
        }
        // The checks of the archive know only one history.
        params.backs_up = seed % 3 == 1 && params.disaster.is_none();
        params
    }

    pub fn add_slices(&mut self, random: &mut Random) {
        // A slow disk cannot keep up with a spill for each slice.
        let is_fast = self.store_op_us.1 < 2_000;
        let spill_bytes = if is_fast { random.pick(&[0, 128 << 10]) } else { 1 << 20 };
        self.slices = Some((random.pick(&[0, 5_000]), spill_bytes));
    }

    fn add_disaster(&mut self, disaster: Disaster, random: &mut Random) {
        self.disaster = Some(disaster);
        if disaster == Disaster::LateFounder {
            return;
        }
        if disaster != Disaster::FullRestore {
            // With an odd number of members, one of the two histories always has a majority.
            self.members = random.pick(&[3, 3, 3, 5]);
        }
        // The first release cannot tell histories apart, and a new bootstrap reuses the original member list.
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

/// The cluster sizes from which each run picks one at random. A size that is listed several times is more likely.
const SIZES: [u64; 11] = [1, 1, 2, 3, 3, 3, 3, 3, 4, 5, 7];

impl Fault {
    fn weight_max(self) -> u64 {
        match self {
            Fault::Crash => 12,
            Fault::CrashAll => 2,
            Fault::Pause | Fault::Freeze => 8,
            Fault::Split | Fault::Isolate => 8,
            Fault::OneWay | Fault::Link | Fault::Reset | Fault::Firewall => 6,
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

//! Generates random request sequences. They are derived from the protocol definition and cover every request field,
//! regardless of what a server is known to do.
//!
//! A sequence depends only on the seed and on [`World`], which is updated from etcd's responses, so a seed always gives
//! the same sequence. Timing plays no part: leases either far outlive the run or are revoked immediately.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use bytes::Bytes;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::health::{HealthCheckRequest, HealthListRequest};
use ringd::proto::{v3electionpb as election, v3lockpb as lock};

use super::administration::administration;
use super::json;
use super::request::{ADDED, ELECTED, Request};
use crate::ports::{closed, free_ports};
use seeded::Random;

/// The generator's model of the servers' state.
#[derive(Clone, Debug)]
pub struct World {
    pub revision: i64,
    pub compacted: i64,
    /// The revisions of all compactions so far.
    pub compactions: Vec<i64>,
    pub member: u64,
    pub limits: Limits,
}

/// Request limits that both servers are started with. They depend on the seed.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
}

/// gRPC accepts messages that exceed `max_request_bytes` by up to this size.
const OVERHEAD_BYTES: usize = 512 << 10;
/// Requests within this distance of `max_request_bytes` are not generated. The limit includes the request ID in the log
/// entry, whose length differs between servers.
const EDGE_BYTES: usize = 200;

#[derive(Clone, Debug)]
pub enum Step {
    /// One call, or several concurrent read-only calls.
    Calls(Vec<Request>),
    /// A call through the JSON gateway. `body` is the JSON encoding of `request`, possibly corrupted.
    Gateway {
        request: Request,
        body: String,
        is_corrupted: bool,
    },
    /// A blocking call, such as Lock, that the requests in `then` unblock. They are sent once `keys` keys exist under
    /// `prefix`, which shows that the call has created its key.
    Waiting {
        request: Request,
        prefix: &'static str,
        keys: i64,
        then: Vec<Request>,
    },
    /// A streaming call that yields one message immediately, and one more after each group of requests in `then`.
    Observing {
        request: Request,
        then: Vec<Vec<Request>>,
    },
    WatchCreate {
        stream: usize,
        request: pb::WatchCreateRequest,
    },
    WatchCancel {
        stream: usize,
        watch_id: i64,
    },
    WatchProgress {
        stream: usize,
    },
    /// Closes a watch stream and opens a new one at the same index.
    WatchReopen {
        stream: usize,
    },
    /// Stops both servers with SIGKILL or SIGTERM, and restarts them.
    Restart {
        kill: bool,
    },
    /// Waits for all pending watch events, and compares them.
    Drain,
    /// Waits until all watchers are synced. A compaction would cancel an unsynced watcher.
    Settle,
}

pub const STREAMS: usize = 3;

impl Step {
    pub fn only_reads(&self) -> bool {
        use Request::*;
        let reads = |request: &Request| {
            matches!(
                request,
                Range(_)
                    | RangeStream(_)
                    | HashKv(_)
                    | Status(_)
                    | MemberList(_)
                    | LeaseLeases(_)
                    | LeaseTimeToLive(_)
            )
        };
        match self {
            Step::Calls(requests) => requests.iter().all(reads),
            Step::Gateway { request, .. } => reads(request),
            _ => false,
        }
    }

    pub fn is_watch(&self) -> bool {
        use Step::*;
        matches!(
            self,
            WatchCreate { .. } | WatchCancel { .. } | WatchProgress { .. } | WatchReopen { .. }
        )
    }

    pub fn is_lease(&self) -> bool {
        use Request::*;
        let leases =
            |request: &Request| matches!(request, LeaseGrant(_) | LeaseRevoke(_) | KeepAlive(_));
        matches!(self, Step::Calls(requests) if requests.iter().all(leases))
    }
}

impl Limits {
    pub fn of_seed(seed: u64) -> Limits {
        let (max_txn_ops, max_request_bytes) = match seed % 4 {
            0 => (128, 1_572_864),
            1 => (8, 20_000),
            2 => (3, 100_000),
            _ => (32, 1_572_864),
        };
        Limits { max_txn_ops, max_request_bytes }
    }
}

pub struct Generator {
    rng: Random,
    /// Number of learners added so far.
    learners: usize,
    /// Number of extra keys to draw from. It varies by seed, so that some seeds have long ranges and others frequent
    /// collisions.
    spread: usize,
}

/// Maximum length of a generated key.
const KEY_BYTES_MAX: usize = 6_000;

const KEYS: &[&[u8]] = &[
    b"a",
    b"b",
    b"a\0",
    b"aa",
    b"ab",
    b"b\xff",
    b"k/",
    b"k/1",
    b"k/2",
    b"k/3",
    b"k/33",
    b"k0",
    b"z",
    b"\0",
    b"\0\0",
    b"\x01",
    b"\xff",
    b"\xff\xff",
    b"\xff\0",
    b"K",
];
const ENDS: &[&[u8]] = &[b"b", b"k0", b"k/3", b"l", b"\xff", b"a", b"zz", b"\x01"];
const LEASES: &[i64] = &[1, 2, 3, 4, 5, 7_587_862_094_001, i64::MAX, -3];
/// Lease TTLs in seconds. All of them outlast any test run.
const TTLS: &[i64] = &[5_000, 6_000, 7_000, 8_000, 1_000_000, 9_000_000_000];
/// For each lock or election: its name, its key prefix, and the key that belongs to the first of [`LOCK_LEASES`].
const LOCK_NAMES: &[[&str; 3]] =
    &[["lock", "lock/", "lock/1269"], ["a", "a/", "a/1269"], ["b", "b/", "b/1269"]];
const LOCK_LEASES: [i64; 2] = [0x1269, 0x126a];
const SHORT_TTLS: &[i64] = &[0, 1, 2, -1, i64::MIN];

impl Generator {
    pub fn new(seed: u64) -> Generator {
        let mut rng = Random::new(seed);
        let spread = rng.pick(&[0, 0, 10, 60, 400]);
        Generator { rng, learners: 0, spread }
    }

    /// Generates the next group of related steps.
    pub fn next(&mut self, world: &World) -> Vec<Step> {
        let steps = self.next_calls(world);
        if let [Step::Calls(requests)] = &steps[..]
            && let [request] = &requests[..]
            && self.rng.percent(8)
            // Skip requests above gRPC's size limit: the gateway cannot tell their encoded size from the JSON.
            && request.encode().len() < world.limits.max_request_bytes + OVERHEAD_BYTES
            && let Some((body, is_corrupted)) = json::body(request, &mut self.rng)
        {
            return vec![Step::Gateway { request: request.clone(), body, is_corrupted }];
        }
        steps
    }

    fn next_calls(&mut self, world: &World) -> Vec<Step> {
        let one = |request| vec![Step::Calls(vec![request])];
        match self.rng.weighted(&[300, 300, 60, 120, 12, 10, 10, 60, 12, 1, 8, 10, 1, 4, 3, 40, 6])
        {
            0 => {
                let count = 1 + self.rng.index(6);
                vec![Step::Calls((0..count).map(|_| self.read(world)).collect())]
            }
            1 => one(Request::Put(self.put(world))),
            2 => one(Request::DeleteRange(self.delete())),
            3 => one(Request::Txn(self.txn(world, 0))),
            4 => vec![
                Step::Drain,
                Step::Settle,
                Step::Calls(vec![Request::Compact(self.compact(world))]),
            ],
            5 => one(Request::LeaseGrant(pb::LeaseGrantRequest {
                id: self.rng.pick(LEASES),
                ttl: self.rng.pick(TTLS),
            })),
            6 => one(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: self.lease_id() })),
            7 => self.watch(world),
            8 => self.lease_edge_case(),
            9 => one(Request::Defragment(pb::DefragmentRequest {})),
            10 => self.alarm(world),
            12 => vec![Step::Drain, Step::Settle, Step::Restart { kill: self.rng.percent(70) }],
            13 => self.lock_or_election(),
            14 => self.members(),
            15 => {
                let requests = administration(&mut self.rng);
                // With this grant, a later AuthEnable would succeed. Auth is covered by the run in `permissions.rs`.
                let is_roots = matches!(&requests[0], Request::UserGrantRole(grant)
                    if grant.user == "root" && grant.role == "root");
                if is_roots { Vec::new() } else { requests.into_iter().flat_map(one).collect() }
            }
            16 => one(self.maintenance(world)),
            // LeaseKeepAlive is a streaming RPC. For a lease that outlives the run, it only changes the expiry order.
            _ => one(Request::KeepAlive(pb::LeaseKeepAliveRequest { id: self.lease_id() })),
        }
    }

    fn read(&mut self, world: &World) -> Request {
        match self.rng.weighted(&[60, 12, 8, 6, 3, 3, 3, 2]) {
            0 => Request::Range(self.range(world)),
            1 => {
                let mut range = self.range(world);
                if self.rng.percent(70) {
                    range.sort_order = 0;
                    range.sort_target = 0;
                    range.min_mod_revision = 0;
                    range.max_mod_revision = 0;
                    range.min_create_revision = 0;
                    range.max_create_revision = 0;
                }
                Request::RangeStream(range)
            }
            2 => Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest {
                id: self.lease_id(),
                keys: self.rng.percent(60),
            }),
            3 => Request::HashKv(pb::HashKvRequest { revision: self.revision(world) }),
            4 => Request::LeaseLeases(pb::LeaseLeasesRequest {}),
            5 => Request::MemberList(pb::MemberListRequest { linearizable: self.rng.percent(50) }),
            6 => Request::Status(pb::StatusRequest {}),
            _ => Request::Alarm(pb::AlarmRequest {
                action: 0,
                member_id: self.rng.pick(&[0, 1, world.member]),
                alarm: self.rng.pick(&[0, 1, 2]),
            }),
        }
    }

    fn key(&mut self) -> Bytes {
        if self.spread > 0 && self.rng.percent(60) {
            return Bytes::from(format!("k/{:04}", self.rng.index(self.spread)));
        }
        match self.rng.index(60) {
            0 => Bytes::new(),
            1 => {
                // Some of these keys are too long for a tree node, and differ only beyond the part that fits.
                let mut key = vec![b'l'; 1 + self.rng.index(KEY_BYTES_MAX - 1)];
                key.extend(self.rng.percent(50).then(|| b'0' + self.rng.index(10) as u8));
                Bytes::from(key)
            }
            _ => Bytes::from_static(self.rng.pick(KEYS)),
        }
    }

    fn range_end(&mut self, key: &[u8]) -> Bytes {
        match self.rng.index(10) {
            0..=2 => Bytes::new(),
            3 => Bytes::from_static(b"\0"),
            4 => self.key(),
            5 => {
                let mut end = key.to_vec();
                match end.last_mut() {
                    Some(last) => *last = last.wrapping_add(1),
                    None => end.push(0),
                }
                end.into()
            }
            _ => Bytes::from_static(self.rng.pick(ENDS)),
        }
    }

    fn value(&mut self, world: &World) -> Bytes {
        let fill = b'0' + self.rng.index(10) as u8;
        let length = match self.rng.index(100) {
            0..=4 => 0,
            5..=79 => 1,
            80..=87 => self.rng.index(60),
            88..=94 => 2_000,
            95..=97 => self.rng.index(6_000),
            _ => self.rng.index(60_000),
        };
        let length =
            length.min(world.limits.max_request_bytes.saturating_sub(KEY_BYTES_MAX + EDGE_BYTES));
        // ringd compresses long documents, stores their updates as differences, and splits random bytes into chunks.
        match length {
            ..100 => vec![fill; length].into(),
            _ if fill < b'3' => self.rng.bytes(length).into(),
            _ => self.rng.document(length).into(),
        }
    }

    /// Generates a value that exceeds the server's request limit, or gRPC's message limit.
    fn oversized_value(&mut self, world: &World) -> Bytes {
        let length = world.limits.max_request_bytes
            + match self.rng.index(3) {
                0 => EDGE_BYTES + self.rng.index(5_000),
                1 => OVERHEAD_BYTES - 6_000,
                _ => OVERHEAD_BYTES + self.rng.index(3_000),
            };
        vec![b'x'; length].into()
    }

    fn revision(&mut self, world: &World) -> i64 {
        let near = self.rng.index(40) as i64;
        match self.rng.index(24) {
            0..=9 => 0,
            10..=14 => (world.revision - near).max(1),
            15 => world.compacted,
            16 => world.compacted - 1,
            17 => world.compacted + 1,
            18 => world.revision,
            19 => world.revision + 1,
            20 => world.revision + 100,
            21 => -1 - near,
            22 => 1 + self.rng.index(world.revision.max(1) as usize) as i64,
            _ => self.rng.pick(&[i64::MAX, i64::MIN, 1, 2]),
        }
    }

    fn lease_id(&mut self) -> i64 {
        if self.rng.percent(5) {
            self.rng.pick(&[0, -1, 77, i64::MIN])
        } else {
            self.rng.pick(LEASES)
        }
    }

    fn range(&mut self, world: &World) -> pb::RangeRequest {
        let key = self.key();
        let range_end = self.range_end(&key);
        let mut range = pb::RangeRequest { key, range_end, ..Default::default() };
        if self.rng.percent(10) {
            range.key = Bytes::from_static(b"\0");
            range.range_end = Bytes::from_static(b"\0");
        }
        range.revision = self.revision(world);
        range.limit = match self.rng.index(12) {
            0..=5 => 0,
            6..=9 => 1 + self.rng.index(12) as i64,
            10 => self.rng.pick(&[-1, i64::MIN, i64::MAX, i64::MAX - 1]),
            _ => 100,
        };
        if self.rng.percent(30) {
            range.sort_order = self.rng.index(3) as i32;
            range.sort_target = self.rng.index(5) as i32;
        }
        if self.rng.percent(2) {
            range.sort_order = self.rng.pick(&[3, -1, i32::MAX]);
        }
        if self.rng.percent(2) {
            range.sort_target = self.rng.pick(&[5, -1, i32::MIN]);
        }
        super::intended::give_sort_order(&mut range);
        range.serializable = self.rng.percent(30);
        range.keys_only = self.rng.percent(15);
        range.count_only = self.rng.percent(15);
        if self.rng.percent(15) {
            let mut bound =
                |percent| if self.rng.percent(percent) { self.revision(world) } else { 0 };
            range.min_mod_revision = bound(40);
            range.max_mod_revision = bound(40);
            range.min_create_revision = bound(40);
            range.max_create_revision = bound(40);
        }
        range
    }

    fn put(&mut self, world: &World) -> pb::PutRequest {
        let mut put = pb::PutRequest {
            key: self.key(),
            value: self.value(world),
            prev_kv: self.rng.percent(30),
            ..Default::default()
        };
        if self.rng.percent(20) {
            put.lease = self.lease_id();
        }
        if self.rng.percent(10) {
            put.ignore_value = true;
            if self.rng.percent(90) {
                put.value = Bytes::new();
            }
        }
        if self.rng.percent(10) {
            put.ignore_lease = true;
            if self.rng.percent(90) {
                put.lease = 0;
            }
        }
        if self.rng.index(150) == 0 {
            put.value = self.oversized_value(world);
        }
        put
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let key = self.key();
        let range_end = if self.rng.percent(70) { Bytes::new() } else { self.range_end(&key) };
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.rng.percent(30) }
    }

    fn compact(&mut self, world: &World) -> pb::CompactionRequest {
        let revisions = (world.revision - world.compacted).max(1) as usize;
        let revision = match self.rng.index(10) {
            0 => self.revision(world),
            1 => world.revision,
            2 => world.compacted,
            _ => world.compacted + 1 + self.rng.index(revisions.min(1 + revisions / 2)) as i64,
        };
        // Avoid 0: etcd caches the hash of a compaction, and would return it for HashKV at revision 0 (current).
        let revision = if revision == 0 { 1 } else { revision };
        pb::CompactionRequest { revision, physical: self.rng.percent(30) }
    }

    fn txn(&mut self, world: &World, depth: usize) -> pb::TxnRequest {
        let compares = self.rng.weighted(&[25, 45, 20, 10]);
        let mut txn = pb::TxnRequest {
            compare: (0..compares).map(|_| self.compare(world)).collect(),
            success: self.ops(world, depth),
            failure: self.ops(world, depth),
        };
        if depth == 0 && self.rng.index(80) == 0 {
            let too_many = world.limits.max_txn_ops + self.rng.index(2);
            let compare = self.compare(world);
            match self.rng.index(3) {
                0 => txn.compare = vec![compare; too_many],
                1 => txn.success = (0..too_many).map(|_| self.range_op(world)).collect(),
                _ => txn.failure = (0..too_many).map(|_| self.range_op(world)).collect(),
            }
        }
        if depth == 0
            && let Some(last) = last_put(&txn)
        {
            avoid_put_delete_overlap(&mut txn, &last);
        }
        txn
    }

    fn range_op(&mut self, world: &World) -> pb::RequestOp {
        let mut range = self.range(world);
        if self.rng.percent(70) {
            range.revision = 0;
        }
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
    }

    /// Generates the operations of one txn branch. Keys are usually distinct, or few transactions would be valid.
    fn ops(&mut self, world: &World, depth: usize) -> Vec<pb::RequestOp> {
        use pb::request_op::Request as Op;
        let count = self.rng.weighted(&[15, 35, 25, 15, 8, 4, 2]).min(world.limits.max_txn_ops + 1);
        let unique = self.rng.percent(85);
        let only_reads = self.rng.percent(20);
        let mut keys: Vec<Bytes> = Vec::new();
        let mut ops = Vec::new();
        for _ in 0..count {
            let kind = if only_reads { 0 } else { self.rng.weighted(&[30, 45, 15, 12, 1]) };
            let request = match kind {
                0 => {
                    ops.push(self.range_op(world));
                    continue;
                }
                1 => {
                    let mut put = self.put(world);
                    if unique && keys.contains(&put.key) {
                        put.key = Bytes::from(format!("txn/{depth}/{}", ops.len()));
                    }
                    keys.push(put.key.clone());
                    if self.rng.percent(60) {
                        put.lease = 0;
                    }
                    Some(Op::RequestPut(put))
                }
                2 => {
                    let mut delete = self.delete();
                    if unique && (keys.contains(&delete.key) || !keys.is_empty()) {
                        delete.range_end = Bytes::new();
                        delete.key = Bytes::from_static(b"txn/deleted");
                    }
                    keys.push(delete.key.clone());
                    Some(Op::RequestDeleteRange(delete))
                }
                3 if depth < 3 => Some(Op::RequestTxn(self.txn(world, depth + 1))),
                3 => Some(Op::RequestTxn(pb::TxnRequest::default())),
                _ => None,
            };
            ops.push(pb::RequestOp { request });
        }
        ops
    }

    fn compare(&mut self, world: &World) -> pb::Compare {
        use pb::compare::TargetUnion as Union;
        let key = self.key();
        let target = self.rng.index(5) as i32;
        let number = match self.rng.index(4) {
            0 => 0,
            1 => 1 + self.rng.index(4) as i64,
            2 => self.revision(world),
            _ => (world.revision - self.rng.index(40) as i64).max(1),
        };
        // Occasionally the union does not match the target, or is missing.
        let union = if self.rng.percent(94) { target } else { self.rng.index(6) as i32 };
        let target_union = match union {
            0 => Some(Union::Version(number)),
            1 => Some(Union::CreateRevision(number)),
            2 => Some(Union::ModRevision(number)),
            3 => Some(Union::Value(self.value(world).at_most(20))),
            4 => Some(Union::Lease(self.lease_id())),
            _ => None,
        };
        let range_end = if self.rng.percent(80) { Bytes::new() } else { self.range_end(&key) };
        let mut compare =
            pb::Compare { result: self.rng.index(4) as i32, target, key, target_union, range_end };
        match self.rng.index(60) {
            0 => compare.result = self.rng.pick(&[4, -1, i32::MAX]),
            1 => compare.target = self.rng.pick(&[5, -1, i32::MIN]),
            _ => {}
        }
        compare
    }

    /// Generates lease edge cases: TTLs above the maximum, and TTLs so short that the lease is revoked immediately.
    fn lease_edge_case(&mut self) -> Vec<Step> {
        let one = |request| Step::Calls(vec![request]);
        match self.rng.index(4) {
            0 => vec![one(Request::LeaseGrant(pb::LeaseGrantRequest {
                id: self.rng.pick(LEASES),
                ttl: self.rng.pick(&[9_000_000_001, i64::MAX]),
            }))],
            1 => vec![
                one(Request::LeaseGrant(pb::LeaseGrantRequest { id: 4_711, ttl: 3 })),
                one(Request::KeepAlive(pb::LeaseKeepAliveRequest { id: 4_711 })),
                one(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 4_711 })),
            ],
            _ => {
                let id = 4_712;
                vec![
                    one(Request::LeaseGrant(pb::LeaseGrantRequest {
                        id,
                        ttl: self.rng.pick(SHORT_TTLS),
                    })),
                    one(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })),
                    one(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })),
                ]
            }
        }
    }

    /// Raises an alarm, sends requests that the alarm may reject, and disarms it.
    fn alarm(&mut self, world: &World) -> Vec<Step> {
        let member_id = self.rng.pick(&[world.member, world.member, 0, 1]);
        let alarm = self.rng.pick(&[1, 1, 2, 0, 3, -1]);
        let order = |action| Request::Alarm(pb::AlarmRequest { action, member_id, alarm });
        let mut requests = vec![order(1), order(0)];
        for _ in 0..self.rng.index(6) {
            requests.push(match self.rng.index(7) {
                0 => Request::Put(self.put(world)),
                1 => Request::DeleteRange(self.delete()),
                2 | 3 => Request::Txn(self.txn(world, 0)),
                4 => Request::LeaseGrant(pb::LeaseGrantRequest {
                    id: self.rng.pick(LEASES),
                    ttl: TTLS[0],
                }),
                5 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: self.lease_id() }),
                _ => Request::Status(pb::StatusRequest {}),
            });
        }
        // Use only defined actions: an unknown one makes the real etcd panic.
        requests.push(order(self.rng.pick(&[1, 0, 2])));
        requests.push(order(2));
        requests.push(Request::Alarm(pb::AlarmRequest::default()));
        requests.into_iter().map(|request| Step::Calls(vec![request])).collect()
    }

    /// Generates a maintenance request that has no effect on the rest of the sequence.
    fn maintenance(&mut self, world: &World) -> Request {
        match self.rng.index(9) {
            0 => Request::Hash(pb::HashRequest {}),
            1 => Request::Snapshot(pb::SnapshotRequest {}),
            2 => Request::MoveLeader(pb::MoveLeaderRequest {
                target_id: self.rng.pick(&[world.member, 0, 1]),
            }),
            // An enabled downgrade continues in the background, so only `last` enables one.
            3 | 4 => Request::Downgrade(pb::DowngradeRequest {
                action: self.rng.pick(&[0, 0, 2, 3, -1]),
                version: self.downgrade_target(),
            }),
            5 => Request::Downgrade(pb::DowngradeRequest {
                action: 1,
                version: self.rng.pick(&["3.5", "3.8.0", "x", "", "4.6", "3"]).to_owned(),
            }),
            6 => Request::HealthList(HealthListRequest {}),
            7 => Request::AuthDisable(pb::AuthDisableRequest {}),
            _ => Request::HealthCheck(HealthCheckRequest { service: self.service() }),
        }
    }

    fn service(&mut self) -> String {
        self.rng.pick(&["", "", "etcdserverpb.KV", "nonsense"]).to_owned()
    }

    fn downgrade_target(&mut self) -> String {
        let targets =
            ["3.6", "3.6.0", "3.6.9", "3.5", "3.7", "3.7.0", "3.8", "x", "", "3.6.x", "6"];
        self.rng.pick(&targets).to_owned()
    }

    /// Generates the final steps of a sequence: a leadership transfer to the leader itself, and a downgrade, which
    /// continues in the background.
    pub fn last(&mut self, world: &World) -> Vec<Step> {
        let downgrade = |action| {
            let version = "3.6".to_owned();
            Request::Downgrade(pb::DowngradeRequest { action, version })
        };
        let status = || Request::Status(pb::StatusRequest {});
        let stay = Request::MoveLeader(pb::MoveLeaderRequest { target_id: world.member });
        [stay, status(), downgrade(1), status(), downgrade(2)]
            .map(|request| Step::Calls(vec![request]))
            .into()
    }

    /// Adds a learner that is never started, sends random membership requests, and removes it.
    fn members(&mut self) -> Vec<Step> {
        // A member ID is derived from the peer URL and the current second. A removed ID cannot be reused, so use new
        // URLs.
        self.learners += 1;
        let [url, other] = unreachable_urls(self.learners);
        let (url, other) = (url.as_str(), other.as_str());
        let add = |urls: &[&str], is_learner| {
            let peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
            Request::MemberAdd(pb::MemberAddRequest { peer_urls, is_learner })
        };
        let promote = |id| Request::MemberPromote(pb::MemberPromoteRequest { id });
        let remove = |id| Request::MemberRemove(pb::MemberRemoveRequest { id });
        let list = |linearizable| Request::MemberList(pb::MemberListRequest { linearizable });
        // Use only valid URLs here: an invalid one makes the real etcd panic.
        let update = |id, urls: &[&str]| {
            let peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
            Request::MemberUpdate(pb::MemberUpdateRequest { id, peer_urls })
        };
        let mut between = vec![
            add(&[other], true),
            add(&[url], true),
            // A second voter would cost the cluster its quorum, so add voters only with requests that are rejected.
            add(&[url], false),
            add(&["http://nowhere"], false),
            add(&[], self.rng.percent(50)),
            promote(ADDED),
            promote(1),
            update(ADDED, &[other]),
            update(ADDED, &[url, other]),
            update(1, &[other]),
            remove(1),
            list(true),
            list(false),
            Request::MoveLeader(pb::MoveLeaderRequest { target_id: ADDED }),
            Request::Status(pb::StatusRequest {}),
            Request::HashKv(pb::HashKvRequest { revision: 0 }),
        ];
        let mut requests = vec![add(&[url], true), list(true)];
        for _ in 0..self.rng.index(8) {
            let at = self.rng.index(between.len());
            let request = between.swap_remove(at);
            // After an update, the learner may no longer have the URL that gets the new voter rejected.
            if matches!(request, Request::MemberUpdate(_)) {
                between
                    .retain(|other| !matches!(other, Request::MemberAdd(add) if !add.is_learner));
            }
            requests.push(request);
        }
        requests.extend([remove(ADDED), remove(ADDED), promote(ADDED), list(true)]);
        requests.into_iter().map(|request| Step::Calls(vec![request])).collect()
    }

    /// Generates lock and election requests. They use their own leases, whose revocation removes their keys. A lease
    /// created by the server would have a different ID on each side, and would expire during the run.
    fn lock_or_election(&mut self) -> Vec<Step> {
        let one = |request| Step::Calls(vec![request]);
        let lease = |number: usize| LOCK_LEASES[number];
        let [name, below, key] = LOCK_NAMES[self.rng.index(LOCK_NAMES.len())];
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        let lock =
            |number| Request::Lock(lock::LockRequest { name: bytes(name), lease: lease(number) });
        let unlock = || Request::Unlock(lock::UnlockRequest { key: bytes(key) });
        let campaign = |number, value| {
            let (name, value) = (bytes(name), bytes(value));
            Request::Campaign(election::CampaignRequest { name, lease: lease(number), value })
        };
        let asked = || election::LeaderRequest { name: bytes(name) };
        let leader =
            |rev| election::LeaderKey { name: bytes(name), key: bytes(key), rev, lease: lease(0) };
        let revoke = |number| Request::LeaseRevoke(pb::LeaseRevokeRequest { id: lease(number) });
        let grant = |number| {
            one(Request::LeaseGrant(pb::LeaseGrantRequest { id: lease(number), ttl: TTLS[0] }))
        };
        let mut steps = vec![grant(0), grant(1)];
        let is_election = self.rng.percent(60);
        let mut first = if is_election { campaign(0, "one") } else { lock(0) };
        if self.rng.percent(10) {
            // Use a lease that does not exist.
            match &mut first {
                Request::Lock(lock) => lock.lease = 77,
                Request::Campaign(campaign) => campaign.lease = 77,
                _ => {}
            }
        }
        let has_begun = !matches!(
            &first,
            Request::Lock(lock::LockRequest { lease: 77, .. })
                | Request::Campaign(election::CampaignRequest { lease: 77, .. })
        );
        steps.push(one(first));
        for _ in 0..self.rng.index(4) {
            steps.push(one(match self.rng.index(8) {
                0 if is_election => campaign(0, "two"),
                0 => lock(0),
                1 => Request::Leader(asked()),
                // Occasionally with a revision that does not match the leader key.
                2 => Request::Proclaim(election::ProclaimRequest {
                    leader: Some(leader(self.rng.pick(&[ELECTED, ELECTED, 1]))),
                    value: bytes("three"),
                }),
                3 => Request::Proclaim(election::ProclaimRequest::default()),
                4 => Request::Resign(election::ResignRequest { leader: Some(leader(1)) }),
                5 => Request::Resign(election::ResignRequest::default()),
                6 => Request::Unlock(lock::UnlockRequest { key: bytes("nobody's") }),
                _ => Request::Leader(election::LeaderRequest::default()),
            }));
        }
        if has_begun {
            let free = match self.rng.index(4) {
                0 => unlock(),
                1 => revoke(0),
                2 if is_election => {
                    Request::Resign(election::ResignRequest { leader: Some(leader(ELECTED)) })
                }
                _ => Request::DeleteRange(pb::DeleteRangeRequest {
                    key: bytes(key),
                    ..Default::default()
                }),
            };
            let next = if is_election { campaign(1, "four") } else { lock(1) };
            if is_election && self.rng.percent(50) {
                let then = vec![vec![campaign(0, "five")], vec![free, next]];
                steps.push(Step::Observing { request: Request::Observe(asked()), then });
            } else {
                steps.push(Step::Waiting {
                    request: next,
                    prefix: below,
                    keys: 2,
                    then: vec![free],
                });
            }
        }
        steps.push(one(Request::Leader(asked())));
        steps.extend([one(revoke(0)), one(revoke(1))]);
        if self.rng.percent(20) {
            let request = Request::HealthWatch(HealthCheckRequest { service: self.service() });
            steps.push(Step::Observing { request, then: Vec::new() });
        }
        steps
    }

    fn watch(&mut self, world: &World) -> Vec<Step> {
        let stream = self.rng.index(STREAMS);
        match self.rng.weighted(&[60, 25, 12, 8]) {
            0 => {
                let key = self.key();
                let range_end = self.range_end(&key);
                let filters = match self.rng.index(10) {
                    0 => vec![0],
                    1 => vec![1],
                    2 => vec![0, 1],
                    3 => vec![self.rng.pick(&[2, -1])],
                    _ => vec![],
                };
                let request = pb::WatchCreateRequest {
                    key,
                    range_end,
                    start_revision: if self.rng.percent(50) { 0 } else { self.revision(world) },
                    progress_notify: self.rng.percent(20),
                    filters,
                    prev_kv: self.rng.percent(40),
                    watch_id: self.rng.pick(&[0, 0, 0, 0, 1, 2, 5, 9, -7, i64::MAX]),
                    fragment: self.rng.percent(20),
                };
                vec![Step::WatchCreate { stream, request }]
            }
            1 => vec![
                Step::Drain,
                Step::WatchCancel {
                    stream,
                    watch_id: self.rng.pick(&[0, 1, 2, 3, 4, 5, 9, -7, i64::MAX]),
                },
            ],
            2 => vec![Step::Drain, Step::WatchProgress { stream }],
            _ => vec![Step::Drain, Step::WatchReopen { stream }],
        }
    }
}

/// Returns two peer URLs, unique to `number`, for a learner that is never started. Connections to them are refused for
/// as long as the test process runs.
pub fn unreachable_urls(number: usize) -> [String; 2] {
    static CLOSED: LazyLock<[u16; 2]> = LazyLock::new(|| {
        // Closed connections of an earlier test may still block a port.
        let mut ports = std::iter::repeat_with(free_ports).flatten().filter_map(|address| {
            let everywhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
            std::mem::forget(closed(everywhere).ok()?);
            Some(address.port())
        });
        [(); 2].map(|()| ports.next().expect("a port"))
    });
    CLOSED.map(|port| format!("http://127.1.{}.{}:{port}", number / 256, number % 256))
}

trait AtMost {
    fn at_most(self, length: usize) -> Self;
}

impl AtMost for Bytes {
    fn at_most(mut self, length: usize) -> Bytes {
        self.truncate(length);
        self
    }
}

/// Returns the greatest key that a transaction puts.
fn last_put(txn: &pb::TxnRequest) -> Option<Bytes> {
    use pb::request_op::Request as Op;
    let ops = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    let puts = ops.filter_map(|op| match op {
        Op::RequestPut(put) => Some(put.key.clone()),
        Op::RequestTxn(inner) => last_put(inner),
        _ => None,
    });
    puts.max()
}

/// Turns open-ended deletes that may overlap a put of the same transaction into single-key deletes.
///
/// The real etcd does not detect such an overlap, and misbehaves if the put follows the delete. With `ignore_value` or
/// `ignore_lease` it panics, also on every restart. A compaction at that revision loses the key, and reading the key
/// then crashes etcd.
fn avoid_put_delete_overlap(txn: &mut pb::TxnRequest, last: &Bytes) {
    use pb::request_op::Request as Op;
    let ops = txn.success.iter_mut().chain(&mut txn.failure);
    for op in ops.filter_map(|op| op.request.as_mut()) {
        match op {
            Op::RequestDeleteRange(delete) if delete.range_end == "\0" && delete.key <= last => {
                delete.range_end = Bytes::new();
            }
            Op::RequestTxn(inner) => avoid_put_delete_overlap(inner, last),
            _ => {}
        }
    }
}

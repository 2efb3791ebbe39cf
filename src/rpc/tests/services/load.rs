//! Generates random client requests and faults.

use super::contender::Request;
use super::world::{Call, ELECTION, KEYS, MEMBERS, Session, World, one_of};
use crate::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    MoveLeaderRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    request_op,
};
use crate::proto::v3electionpb::LeaderRequest;

/// The size of the large values in this test. A few of them fill the output queue of an election's Observe stream.
const LARGE_VALUE_BYTES: usize = 150_000;
const OBSERVERS_MAX: usize = 4;
const WATCHERS_MAX: usize = 5;
const RANGES: [(&str, &str); 6] =
    [("a", ""), ("a", "b"), ("a1", "\0"), ("a2", "b1"), ("b", "c"), ("", "\0")];

impl World {
    /// Injects a random disturbance: a member fault, a slow or lost client, a compaction, or a leader change.
    pub fn disturb(&mut self) {
        let index = self.random.below(MEMBERS) as usize;
        let (short_ms, long_ms) = (10 + self.random.below(500), self.random.below(9_000));
        match self.random.below(2_000) {
            0..4 => self.net.stop(index, short_ms),
            4..7 => self.net.pause(index, long_ms),
            7..9 => self.net.cut(index, long_ms),
            // Partition all members, so that there is no quorum.
            9 => (0..MEMBERS as usize).for_each(|index| self.net.cut(index, long_ms)),
            10..15 => {
                let target_id = index as u64 + 1;
                let path = "/etcdserverpb.Maintenance/MoveLeader";
                self.call(path, &MoveLeaderRequest { target_id }, Call::Any);
            }
            15..60 => {
                let revision = self.history.revision - self.random.below(20) as i64;
                if revision > self.compacted {
                    self.compacted = revision;
                    let compact = CompactionRequest { revision, physical: false };
                    self.call("/etcdserverpb.KV/Compact", &compact, Call::Any);
                }
            }
            60..100 => {
                let until_ms = self.net.now_ms + long_ms / 2;
                if let Some(id) = self.pick() {
                    let session = self.sessions.get_mut(&id).expect("it was picked");
                    session.client.slow_until_ms = until_ms;
                }
            }
            100..110 => {
                if let Some(mut session) = self.pick().and_then(|id| self.sessions.remove(&id)) {
                    let at = session.client.at;
                    session.client.disconnect(&mut self.net.machines[at].fixture);
                    self.lose(session);
                }
            }
            _ => {}
        }
    }

    pub fn ask(&mut self) {
        let key = one_of(&mut self.random, &KEYS).unwrap_or_default();
        let (from, to) = one_of(&mut self.random, &RANGES).unwrap_or_default();
        let value = self.value();
        let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
        match self.random.below(40) {
            0..8 => self.call("/etcdserverpb.KV/Put", &put, Call::Write),
            8 => {
                let delete = DeleteRangeRequest { key: key.into(), ..Default::default() };
                self.call("/etcdserverpb.KV/DeleteRange", &delete, Call::Write);
            }
            9 => {
                let other =
                    DeleteRangeRequest { key: "b".into(), range_end: "c".into(), prev_kv: false };
                let ops = [
                    request_op::Request::RequestPut(PutRequest { key: "a".into(), ..put }),
                    request_op::Request::RequestDeleteRange(other),
                ];
                let success = ops.map(|op| RequestOp { request: Some(op) }).to_vec();
                let txn = TxnRequest { success, ..TxnRequest::default() };
                self.call("/etcdserverpb.KV/Txn", &txn, Call::Write);
            }
            10..13 => {
                let (key, range_end) = if from.is_empty() { ("\0", to) } else { (from, to) };
                let range = RangeRequest {
                    key: key.into(),
                    range_end: range_end.into(),
                    ..RangeRequest::default()
                };
                let call = Call::Range(range.clone(), self.acknowledged);
                self.call("/etcdserverpb.KV/Range", &range, call);
            }
            13 => {
                let range =
                    RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
                self.call("/etcdserverpb.KV/RangeStream", &range, Call::Any);
            }
            14 => {
                // A key that expires with its lease.
                let id = 1_000_000 + self.random.below(20) as i64;
                self.call(
                    "/etcdserverpb.Lease/LeaseGrant",
                    &LeaseGrantRequest { id, ttl: 2 },
                    Call::Any,
                );
                self.call("/etcdserverpb.KV/Put", &PutRequest { lease: id, ..put }, Call::Write);
                let path = "/etcdserverpb.Lease/LeaseKeepAlive";
                self.call(path, &LeaseKeepAliveRequest { id }, Call::KeepAlive);
            }
            15 => {
                let request = LeaderRequest { name: ELECTION.into() };
                self.call("/v3electionpb.Election/Leader", &request, Call::Any);
            }
            16 => {
                let calls = self.sessions.values().flat_map(|session| session.calls.values());
                let observers = calls.filter(|(_, call)| matches!(call, Call::Observe(_))).count();
                if observers < OBSERVERS_MAX {
                    let request = LeaderRequest { name: ELECTION.into() };
                    let call = Call::Observe(Default::default());
                    self.call("/v3electionpb.Election/Observe", &request, call);
                }
            }
            17..24 => self.watch(from, to),
            _ => {}
        }
    }

    /// Sends a random request on the watch stream of a simulated client. If the client has no watch stream, one is
    /// opened first.
    fn watch(&mut self, from: &str, to: &str) {
        let Some(id) = self.pick() else { return };
        let current = self.history.revision;
        let random = &mut self.random;
        let start_revision = match random.below(4) {
            0 => current + 1 + random.below(4) as i64,
            1 => (current - random.below(60) as i64).max(1),
            _ => 0,
        };
        let create = WatchCreateRequest {
            key: from.to_owned().into(),
            range_end: to.to_owned().into(),
            start_revision,
            fragment: random.one_in(2),
            filters: if random.one_in(5) { vec![random.below(2) as i32] } else { Vec::new() },
            ..WatchCreateRequest::default()
        };
        let asks_progress = random.one_in(4);
        let Some(Session { client, calls }) = self.sessions.get_mut(&id) else { return };
        let fixture = &mut self.net.machines[client.at].fixture;
        let known = calls.iter().find(|(_, (_, call))| matches!(call, Call::Watch(_)));
        let stream = match known {
            Some((stream, _)) => *stream,
            None => {
                let stream = client.open(fixture, "/etcdserverpb.Watch/Watch");
                calls.insert(stream, (self.net.now_ms, Call::Watch(Default::default())));
                stream
            }
        };
        let Some((_, Call::Watch(watches))) = calls.get_mut(&stream) else { return };
        let request = if watches.len() >= WATCHERS_MAX {
            watches.cancel().unwrap_or_else(|| watches.ask_progress())
        } else if asks_progress {
            watches.ask_progress()
        } else {
            watches.create(create)
        };
        client.send(fixture, stream, &request);
    }

    /// Lets the simulated clients that compete for locks and elections send their next requests.
    pub fn contend(&mut self) {
        for index in 0..self.contenders.len() {
            if self.contenders[index].asked.is_some() || !self.random.one_in(10) {
                continue;
            }
            let mut value = self.value().to_vec();
            if self.random.one_in(2) {
                value.resize(LARGE_VALUE_BYTES, b'.');
            }
            let (now_ms, goes_on) = (self.net.now_ms, self.goes_on);
            let Some(id) = self.pick() else { return };
            let contender = &mut self.contenders[index];
            let Some(request) = contender.ask(&mut self.holders, value.into(), goes_on, now_ms)
            else {
                continue;
            };
            let Session { client, calls } = self.sessions.get_mut(&id).expect("it was picked");
            let fixture = &mut self.net.machines[client.at].fixture;
            let path = request.path();
            let stream = match &request {
                Request::Grant(message) => client.call(fixture, path, message),
                Request::Lock(message) => client.call(fixture, path, message),
                Request::Campaign(message) => client.call(fixture, path, message),
                Request::Proclaim(message) => client.call(fixture, path, message),
                Request::Unlock(message) => client.call(fixture, path, message),
                Request::Revoke(message) => client.call(fixture, path, message),
            };
            self.contenders[index].asked = Some((id, stream));
            calls.insert(stream, (now_ms, Call::Contender(index)));
        }
    }
}

//! The documented guarantees that etcd itself breaks. Two users make one call after another, at any member of a cluster
//! whose members often lag. The model alone decides what is right:
//!
//! - A watch or an Observe gets no event after its user has lost the permission, and ends, even if the permission
//!   returns. Otherwise it goes on. A watch begins at its member's state, and an Observe with a linearizable read.
//! - A list of leases and a transaction without operations reflect all that was committed before them. So does the
//!   permission to renew a lease.
//! - A put cannot keep the value or the lease of a key that its transaction has deleted.
//! - A permission has the type that was granted last (`users.rs`). Each member's keys are compared with the model's.
//! - A compacted watcher does not silence the progress of its stream.
//!
//! `model.rs` has the rules for sorted ranges, which all runs check.

use std::ops::RangeInclusive;

use prost::Message;
use ringd::client::{Connection, Event, Outcome, Want};
use ringd::h2::{IoVectors, Sink};
use ringd::proto::authpb::permission::Type;
use ringd::proto::authpb::{Permission, UserAddOptions};
use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::request_op::Request;
use ringd::proto::etcdserverpb::watch_request::RequestUnion;
use ringd::proto::v3electionpb::{LeaderRequest, LeaderResponse};
use ringd::rpc::{ConnId, ListenerKind};

use crate::params::{Fault, Params};
use crate::random::{Concern, Random};
use crate::runs::{quiet_params, seeds};
use crate::world::World;

const STEPS: usize = 120;
const DENIED: &str = "etcdserver: permission denied";
/// The key that the streams follow, as a key and as the leader of the election `p`. Each range has all keys below `p/`, or
/// none.
const KEY: &str = "p/1";
const RANGES: [(&str, &str); 3] = [("p", ""), ("p", "q"), ("p/", "p0")];
const LEASE: i64 = 1;

/// A call on a connection of its own. The user is named by its certificate.
struct Call {
    member: u64,
    conn: ConnId,
    h2: Connection,
    stream: usize,
    /// The committed index when it began.
    floor: u64,
    messages: Vec<Vec<u8>>,
    outcome: Option<Outcome>,
}

impl Call {
    fn open(world: &mut World, member: u64, user: &str, path: &str) -> Call {
        let (now_ms, floor) = (world.own_ms(member), world.committed_history.committed());
        let server = &mut world.process(member).server;
        let conn = server.connect(ListenerKind::Client, now_ms).expect("few connections");
        server.secured(conn, Some(user));
        let (h2, messages) = (Connection::new("sim"), Vec::new());
        let mut call = Call { member, conn, h2, stream: 0, floor, messages, outcome: None };
        call.exchange(world);
        call.stream = call.h2.open_path(path, Want::Message, 0);
        call
    }

    fn send(&mut self, world: &mut World, request: &impl Message, is_last: bool) {
        self.h2.send(self.stream, &request.encode_to_vec(), is_last);
        self.exchange(world);
    }

    fn exchange(&mut self, world: &mut World) {
        let (now_ms, input) = (world.own_ms(self.member), self.h2.output().to_vec());
        self.h2.sent(input.len());
        if !input.is_empty() {
            world.process(self.member).server.receive(self.conn, input.into(), now_ms);
            world.wake_member(self.member);
        }
        let mut output = IoVectors::default();
        world.process(self.member).server.take_output(self.conn, 1 << 20, &mut output);
        if output.is_empty() {
            return;
        }
        let received = self.h2.receive(output.flatten(), &mut |event| match event {
            Event::Message { message, .. } => self.messages.push(message.to_vec()),
            Event::End { outcome, .. } => self.outcome = Some(outcome),
        });
        received.expect("the server speaks HTTP/2");
    }

    fn decoded<M: Message + Default>(&self) -> impl Iterator<Item = M> {
        self.messages.iter().map(|it| M::decode(&it[..]).expect("a valid message"))
    }

    fn error(&self) -> &str {
        if let Some(Outcome::Status(_, text)) = &self.outcome { text } else { "" }
    }
}

/// A watch or an Observe of the user `u`.
struct Stream {
    call: Call,
    is_watch: bool,
    /// The log indexes at which it may have begun. The upper bound is open until it has its first response.
    began: RangeInclusive<u64>,
}

impl Stream {
    /// The revisions of its events, and whether it has ended for lack of the permission.
    fn received(&self) -> (Vec<i64>, bool) {
        if !self.is_watch {
            let leaders = self.call.decoded::<LeaderResponse>().flat_map(|it| it.kv);
            return (leaders.map(|kv| kv.mod_revision).collect(), self.call.error() == DENIED);
        }
        let all = Vec::from_iter(self.call.decoded::<pb::WatchResponse>());
        let events = all.iter().flat_map(|it| &it.events).flat_map(|it| &it.kv);
        (events.map(|kv| kv.mod_revision).collect(), all.iter().any(|it| it.canceled))
    }
}

struct Run {
    world: World,
    random: Random,
    streams: Vec<Stream>,
}

fn put(key: &'static str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), lease, ..Default::default() }
}

fn create(start_revision: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

impl Run {
    fn wait(&mut self, us: u64) {
        self.world.run_until(self.world.now_us + us);
        for Stream { call, began, .. } in &mut self.streams {
            call.exchange(&mut self.world);
            if !call.messages.is_empty() {
                let applied = self.world.process(call.member).server.node().applier.applied_index();
                *began = *began.start()..=applied.min(*began.end());
            }
        }
        self.check_events();
    }

    /// A member that lags, if there is one, in half of the cases.
    fn member(&mut self) -> u64 {
        let mut ids = self.world.member_ids();
        ids.sort_by_key(|id| self.applied(*id));
        if self.random.one_in(2) { ids[0] } else { self.random.pick(&ids) }
    }

    fn applied(&self, member: u64) -> u64 {
        self.world.members[&member].node().expect("it runs").applier.applied_index()
    }

    fn call_at(&mut self, member: u64, user: &str, path: &str, request: &impl Message) -> Call {
        let mut call = Call::open(&mut self.world, member, user, &format!("/etcdserverpb.{path}"));
        call.send(&mut self.world, request, true);
        while call.outcome.is_none() {
            self.wait(20_000);
            call.exchange(&mut self.world);
            self.world.require_that(self.world.now_us < 3_000_000_000, "a call never ends");
        }
        self.world.process(member).server.disconnect(call.conn);
        call
    }

    fn call(&mut self, user: &str, path: &str, request: &impl Message) -> Call {
        let member = self.member();
        self.call_at(member, user, path, request)
    }

    /// Makes a call at the leader, so that the others may lag behind it.
    fn as_root(&mut self, path: &str, request: &impl Message) -> Call {
        let leader = self.world.last_leader().unwrap_or(1);
        self.call_at(leader, "root", path, request)
    }

    fn add_user(&mut self, name: &str) {
        let (name, options) = (name.to_owned(), Some(UserAddOptions { no_password: true }));
        self.as_root("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.clone() });
        let add = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        self.as_root("Auth/UserAdd", &add);
        self.as_root(
            "Auth/UserGrantRole",
            &pb::AuthUserGrantRoleRequest { user: name.clone(), role: name },
        );
    }

    fn change_users(&mut self) {
        let (name, (key, end)) = ("u".to_owned(), self.random.pick(&RANGES));
        let (key, range_end) = (key.into(), end.into());
        match self.random.weighted(&[12, 5, 1, 1, 4, 2]) {
            0 => {
                let perm =
                    Some(Permission { perm_type: self.random.below(3) as i32, key, range_end });
                self.as_root(
                    "Auth/RoleGrantPermission",
                    &pb::AuthRoleGrantPermissionRequest { name, perm },
                );
            }
            1 => {
                let revoke = pb::AuthRoleRevokePermissionRequest { role: name, key, range_end };
                self.as_root("Auth/RoleRevokePermission", &revoke);
            }
            2 => _ = self.as_root("Auth/UserDelete", &pb::AuthUserDeleteRequest { name }),
            3 => {
                let revoke = pb::AuthUserRevokeRoleRequest { role: name.clone(), name };
                self.as_root("Auth/UserRevokeRole", &revoke);
            }
            4 => self.add_user("u"),
            _ => {
                self.add_user("root");
                self.as_root("Auth/AuthEnable", &pb::AuthEnableRequest {});
            }
        }
        self.renew();
    }

    fn renew(&mut self) {
        let call = self.call("u", "Lease/LeaseKeepAlive", &pb::LeaseKeepAliveRequest { id: LEASE });
        let history = &self.world.committed_history;
        let is_permitted = |index: u64| {
            let users = history.users_at(index);
            let kvs = [KEY, "secret"]
                .map(|it| history.model.key_at(it.as_bytes(), history.at(index).current));
            let mut attached = kvs.into_iter().flatten().filter(|kv| kv.lease == LEASE);
            attached.all(|kv| users.permits("u", Type::Write, &kv.key))
        };
        let is_renewed = call.outcome == Some(Outcome::Ok);
        if is_renewed || call.error() == DENIED {
            let is_right =
                (call.floor..=history.committed()).any(|it| is_permitted(it) == is_renewed);
            self.world
                .require_that(is_right, format_args!("a renewal ends with {:?}", call.outcome));
            self.world.count(if is_renewed { "renewals permitted" } else { "renewals denied" });
        }
    }

    fn read(&mut self) {
        let id = self.world.committed_history.committed() as i64;
        self.as_root("Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: 100_000 });
        let granted = Vec::from_iter(self.world.committed_history.model.leases.keys().copied());
        for list in self
            .call("root", "Lease/LeaseLeases", &pb::LeaseLeasesRequest {})
            .decoded::<pb::LeaseLeasesResponse>()
        {
            let is_complete = granted.iter().all(|id| list.leases.iter().any(|it| it.id == *id));
            self.world.require_that(is_complete, "a list of leases is stale");
        }
        self.as_root("KV/Put", &put(KEY, 0));
        let current = self.world.committed_history.model.current;
        for txn in
            self.call("root", "KV/Txn", &pb::TxnRequest::default()).decoded::<pb::TxnResponse>()
        {
            let revision = txn.header.expect("a header").revision;
            self.world.require_that(revision >= current, "an empty transaction is stale");
        }
    }

    fn keep_what_is_deleted(&mut self) {
        let delete =
            pb::DeleteRangeRequest { key: KEY.into(), range_end: "\0".into(), prev_kv: false };
        let ignore_value = self.random.one_in(2);
        let keep = pb::PutRequest { ignore_value, ignore_lease: !ignore_value, ..put(KEY, 0) };
        let ops = [Request::RequestDeleteRange(delete), Request::RequestPut(keep)];
        let success = ops.map(|it| pb::RequestOp { request: Some(it) }).into();
        let call = self.call("root", "KV/Txn", &pb::TxnRequest { success, ..Default::default() });
        self.world
            .require_that(call.error().contains("duplicate key"), "a put keeps what is deleted");
    }

    fn open_stream(&mut self) {
        let (member, is_watch) = (self.member(), self.random.one_in(2));
        let path =
            if is_watch { "/etcdserverpb.Watch/Watch" } else { "/v3electionpb.Election/Observe" };
        let mut call = Call::open(&mut self.world, member, "u", path);
        match is_watch {
            true => call.send(&mut self.world, &create(0), false),
            false => call.send(&mut self.world, &LeaderRequest { name: "p".into() }, true),
        }
        let first = if is_watch { self.applied(member) } else { call.floor };
        let last = if call.messages.is_empty() { u64::MAX } else { self.applied(member) };
        self.streams.push(Stream { call, is_watch, began: first..=last });
    }

    /// Takes the role of `u` away and returns it, so that a member that lags applies both changes at once.
    fn interrupt_permission(&mut self) {
        let (name, role) = ("u".to_owned(), "u".to_owned());
        self.as_root("Auth/UserRevokeRole", &pb::AuthUserRevokeRoleRequest { name, role });
        self.as_root("KV/Put", &put(KEY, 0));
        let (user, role) = ("u".to_owned(), "u".to_owned());
        self.as_root("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user, role });
    }

    fn reads(&self, index: u64) -> bool {
        let users = self.world.committed_history.visible_users_at(index);
        users.permits("u", Type::Read, KEY.as_bytes())
    }

    /// The first state without the permission that the stream's member has had since the stream has begun.
    fn loss(&self, stream: &Stream) -> Option<u64> {
        let process = self.world.members[&stream.call.member].process.as_ref().expect("it runs");
        let is_skipped = |index: &u64| process.skipped.iter().any(|it| it.contains(index));
        let mut later = *stream.began.end()..=self.applied(stream.call.member);
        later.find(|it| !self.reads(*it) && !is_skipped(it))
    }

    /// No event follows a loss. The first response of an Observe call needs the permission at some time after its event.
    fn check_events(&mut self) {
        let history = &self.world.committed_history;
        for stream in &self.streams {
            let Some(revision) = stream.received().0.pop() else { continue };
            let index = history.first_with(revision);
            let is_permitted = (index..=history.committed()).any(|it| self.reads(it))
                && self.loss(stream).is_none_or(|loss| index < loss);
            self.world.require_that(
                is_permitted,
                format_args!("revision {revision} reaches a user without permission"),
            );
        }
    }

    /// Checks which streams have ended, once all members are up to date.
    fn check_ends(&mut self) {
        self.world.is_healed = true;
        let is_behind =
            |run: &Run, id: u64| run.applied(id) < run.world.committed_history.committed();
        while self.world.member_ids().into_iter().any(|id| is_behind(self, id)) {
            self.wait(100_000);
        }
        // An Observe call is not permitted or refused before its member can read.
        for member in self.world.member_ids() {
            let read = pb::RangeRequest { key: KEY.into(), ..Default::default() };
            while self.call_at(member, "root", "KV/Range", &read).outcome != Some(Outcome::Ok) {}
        }
        self.wait(1_000_000);
        let (history, mut counts) = (&self.world.committed_history, Vec::new());
        let last = history.committed();
        for stream in &self.streams {
            let is_denied = stream.received().1;
            let has_ended = is_denied || stream.call.outcome.is_some();
            let has_lost = self.loss(stream).is_some() || !self.reads(last);
            self.world.require_that(
                has_ended || !has_lost,
                format_args!("a stream from {:?} outlives its permission", stream.began),
            );
            let is_always = (*stream.began.start()..=last).all(|it| self.reads(it));
            self.world.require_that(!(is_denied && is_always), "a permitted stream is denied");
            counts.push(match is_denied {
                true if has_lost && self.reads(last) => "streams denied before a return",
                true => "streams denied",
                false => "streams not denied",
            });
        }
        counts.into_iter().for_each(|it| self.world.count(it));
        self.streams.retain(|it| !it.received().1 && it.call.outcome.is_none());
    }

    fn check_progress(&mut self) {
        [0, 1].into_iter().for_each(|_| _ = self.as_root("KV/Put", &put(KEY, 0)));
        let revision = self.world.committed_history.model.current;
        self.as_root("KV/Compact", &pb::CompactionRequest { revision, physical: false });
        let leader = self.world.last_leader().expect("a leader");
        let mut call = Call::open(&mut self.world, leader, "root", "/etcdserverpb.Watch/Watch");
        let progress = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        for request in [create(1), create(0), pb::WatchRequest { request_union: progress }] {
            call.send(&mut self.world, &request, false);
            self.wait(200_000);
        }
        call.exchange(&mut self.world);
        let all = Vec::from_iter(call.decoded::<pb::WatchResponse>());
        let is_told =
            all.iter().any(|it| it.compact_revision > 0) && all.iter().any(|it| it.watch_id == -1);
        self.world.require_that(is_told, "a compacted watcher silences its stream");
    }
}

#[test]
fn lagging_members_keep_the_guarantees_that_etcd_breaks() {
    let mut counts = std::collections::BTreeSet::new();
    for seed in seeds(12) {
        let faults =
            [Fault::Isolate, Fault::OneWay, Fault::DiskStall, Fault::Transfer, Fault::Reset];
        let params = Params {
            clients: 0,
            threads: 1,
            older: 0,
            cut_us: 2_000_000,
            pause_us: 1_000_000,
            fault_weights: Fault::ALL.iter().map(|it| u64::from(faults.contains(it))).collect(),
            ..quiet_params(if seed % 2 == 0 { 3 } else { 1_000 })
        };
        let (world, random) = (World::new(seed, params), Concern::Clients.random(seed, 0));
        let mut run = Run { world, random, streams: Vec::new() };
        run.wait(8_000_000);
        run.as_root("Lease/LeaseGrant", &pb::LeaseGrantRequest { id: LEASE, ttl: 100_000 });
        run.add_user("u");
        for step in 1..=STEPS {
            if run.random.one_in(3) {
                let fault = run.random.pick(&faults);
                run.world.inflict(fault);
            }
            let lease = run.random.pick(&[0, LEASE]);
            match run.random.weighted(&[8, 3, 3, 3, 2, 1, 2, 4]) {
                0 => run.change_users(),
                1 => _ = run.call("u", "KV/Put", &put(KEY, 0)),
                2 => _ = run.as_root("KV/Put", &put(KEY, lease)),
                3 => {
                    run.as_root("KV/Put", &put("secret", lease));
                    run.renew();
                }
                4 => run.read(),
                5 => run.keep_what_is_deleted(),
                6 => run.interrupt_permission(),
                _ => run.open_stream(),
            }
            if step % 20 == 0 {
                run.check_ends();
                run.world.is_healed = false;
            }
        }
        run.wait(20_000_000);
        run.check_progress();
        counts.extend(run.world.counts.into_keys());
    }
    for wanted in [
        "renewals permitted",
        "renewals denied",
        "streams denied",
        "streams denied before a return",
        "streams not denied",
    ] {
        assert!(counts.contains(wanted), "no {wanted}");
    }
}

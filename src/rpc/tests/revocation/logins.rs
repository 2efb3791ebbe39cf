//! Streams and logins whose tokens or passwords are outdated.

use super::*;
use crate::membership::Member;
use crate::rpc::tests::fixture::MEMBER;

#[test]
fn jwt_of_a_deleted_user_keeps_no_watcher_when_authentication_is_enabled_again() {
    let mut world = World::new();
    world.log_in_with_jwt();
    let stream = world.watch(&["a"]);
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.replace_user();
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["a"]);
    assert_eq!(world.watched(stream), [vec![], vec![0]]);
}

#[test]
fn outdated_jwt_gives_a_stream_no_user_while_authentication_is_disabled() {
    let mut world = World::new();
    world.log_in_with_jwt();
    let (name, password) = ("u".to_owned(), "other".to_owned());
    world.ok(
        "Auth/UserChangePassword",
        &pb::AuthUserChangePasswordRequest { name, password, ..Default::default() },
    );
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    let stream = world.watch(&["a"]);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["a"]);
    assert!(world.watched(stream)[0].is_empty());
    assert_eq!(world.user.status(stream).0, Some("14"));
}

#[test]
fn login_is_repeated_only_if_its_own_password_has_changed_since_its_check() {
    for (name, status) in [("v", "0"), ("u", "3")] {
        let mut world = World::new();
        let login = pb::AuthenticateRequest { name: "u".into(), password: "u".into() };
        let stream = world.user.call(&mut world.fixture, "/etcdserverpb.Auth/Authenticate", &login);
        let fixture = &mut world.fixture;
        let check = (0..10).find_map(|_| {
            fixture.server.turn(fixture.now_ms).unwrap();
            fixture.poll(Queue::Password)
        });
        let (name, password) = (name.to_owned(), "other".to_owned());
        world.ok(
            "Auth/UserChangePassword",
            &pb::AuthUserChangePasswordRequest { name, password, ..Default::default() },
        );
        world.fixture.perform(check.expect("a check of the password"));
        let index = world.fixture.server.node().applier.applied_index();
        world.settle();
        assert_eq!(world.user.status(stream).0, Some(status));
        assert_eq!(world.fixture.server.node().applier.applied_index(), index + 1);
    }
}

#[test]
fn watcher_that_began_before_a_snapshot_with_its_user_is_told_to_log_in() {
    for has_jwt in [false, true] {
        let mut world = World::new();
        if has_jwt {
            world.log_in_with_jwt();
        }
        world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: "other".to_owned() });
        // The member lags, and knows no user yet.
        let mut arrived = std::mem::take(&mut world.fixture.server.node_mut().applier.auth);
        let stream = world.watch(&["a"]);
        let auth = &mut world.fixture.server.node_mut().applier.auth;
        std::mem::swap(&mut auth.tokens, &mut arrived.tokens);
        let former = std::mem::replace(auth, arrived);
        auth.take_tokens(former);
        // A simple token is known only now. This gives the stream its user before the first watcher is checked.
        world.watch_on(stream, &["b"]);
        assert!(world.watched(stream)[1].is_empty(), "{has_jwt}");
        assert_eq!(world.user.status(stream).0, Some("14"), "{has_jwt}");
    }
}

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";

#[derive(Debug, PartialEq)]
enum Outcome {
    Created,
    Refused,
    LoginNeeded,
}

impl World {
    fn just_enabled() -> World {
        let mut world = World::new();
        world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
        world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
        world
    }

    fn create(&mut self, stream: u32, start_revision: i64) -> Outcome {
        let create =
            pb::WatchCreateRequest { key: "a".into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.user.message(&mut self.fixture, stream, &request, false);
        self.settle();
        let responses = self.user.answers[&stream].messages::<pb::WatchResponse>();
        match (self.user.status(stream).0, responses.last().map(|it| it.canceled)) {
            (Some("14"), _) => Outcome::LoginNeeded,
            (None, Some(false)) => Outcome::Created,
            (None, Some(true)) => Outcome::Refused,
            other => panic!("{other:?}"),
        }
    }

    fn create_on_new_stream(&mut self, start_revision: i64) -> Outcome {
        let stream = self.open(WATCH);
        self.create(stream, start_revision)
    }

    fn pass(&mut self, ms: u64) {
        self.fixture.now_ms += ms;
        self.settle();
    }

    /// Sends a login for each name. No password is compared yet.
    fn queue_logins(&mut self, peer: &mut Peer, names: &[&str]) -> Vec<u32> {
        let login =
            |name: &str| pb::AuthenticateRequest { name: name.into(), password: name.into() };
        let streams = names.iter().map(|it| peer.call(&mut self.fixture, LOGIN, &login(it)));
        let streams = streams.collect();
        self.turn_without_passwords();
        streams
    }

    fn turn_without_passwords(&mut self) {
        for _ in 0..4 {
            self.fixture.server.turn(self.fixture.now_ms).unwrap();
            while let Some(work) = self.fixture.poll(Queue::Log) {
                self.fixture.perform(work);
            }
            self.fixture.finish_log_write();
        }
    }

    /// The number of password operations until the login on `stream` has succeeded.
    fn operations_until(&mut self, peer: &mut Peer, stream: u32) -> usize {
        let is_over = |_: &usize| {
            let work = self.fixture.poll(Queue::Password).unwrap();
            self.fixture.perform(work);
            self.turn_without_passwords();
            peer.take(&mut self.fixture);
            peer.answers.contains_key(&stream) && peer.status(stream).0 == Some("0")
        };
        (1..).find(is_over).unwrap()
    }
}

#[test]
fn watcher_that_resumes_with_an_outdated_token_is_told_to_log_in_for_a_minute() {
    for has_jwt in [false, true] {
        let mut world = World::just_enabled();
        match has_jwt {
            true => world.log_in_with_jwt(),
            false => world.token = world.fixture.log_in("u", "u"),
        }
        let stream = world.open(WATCH);
        assert_eq!(world.create(stream, 1), Outcome::Created);
        let (name, password) = ("u".to_owned(), "u".to_owned());
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        world.ok("Auth/UserChangePassword", &change);
        assert_eq!(world.create_on_new_stream(0), Outcome::Refused);
        assert_eq!(world.create(stream, 1), Outcome::LoginNeeded);
        world.pass(50_000);
        let first = if has_jwt { Outcome::LoginNeeded } else { Outcome::Refused };
        assert_eq!(world.create_on_new_stream(1), first);
        world.pass(10_000);
        assert_eq!(world.create_on_new_stream(1), Outcome::Refused);
    }
}

#[test]
fn watcher_without_a_token_is_told_to_log_in_only_on_a_stream_from_before_auth_enable() {
    let mut world = World::new();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.token.clear();
    ["a", "a"].into_iter().for_each(|key| world.put(key));
    world.ok("KV/Compact", &pb::CompactionRequest { revision: 3, physical: false });
    // A compacted watcher does not end its stream at `auth enable`.
    let stream = world.open(WATCH);
    world.create(stream, 1);
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    assert_eq!(world.create(stream, 3), Outcome::LoginNeeded);
    assert_eq!(world.create_on_new_stream(3), Outcome::Refused);
}

#[test]
fn watcher_whose_last_event_is_compacted_learns_a_later_revision_before_its_stream_ends() {
    let mut world = World::new();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.token.clear();
    let stream = world.watch(&["idle", "busy", "denied"]);
    ["other", "other", "busy"].into_iter().for_each(|key| world.put(key));
    world.ok("KV/Compact", &pb::CompactionRequest { revision: 3, physical: false });
    world.send("Auth/AuthEnable", &pb::AuthEnableRequest {});
    put_behind(&mut world, &["denied"]);
    assert_eq!(world.user.status(stream).0, Some("14"));
    let all = world.user.answers[&stream].messages::<pb::WatchResponse>();
    let progress = all.iter().filter(|it| !it.created && it.events.is_empty());
    // The third watcher must not be told of revision 5, whose event it has not got.
    assert_eq!(
        Vec::from_iter(progress.map(|it| (it.watch_id, it.header.unwrap().revision))),
        [(0, 4), (2, 4)]
    );
}

#[test]
fn progress_at_the_end_of_a_stream_stays_before_every_event_that_was_denied() {
    let mut world = World::new();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    world.token.clear();
    // The check of these streams takes two turns, so that the events reach the last stream first.
    (0..30).for_each(|_| _ = world.watch(&["filler"; 100]));
    ["other"; 3].into_iter().for_each(|key| world.put(key));
    world.settle();
    let stream = world.open(WATCH);
    for key in ["idle", "second", "first"] {
        let create =
            pb::WatchCreateRequest { key: key.into(), start_revision: 2, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        world.user.message(&mut world.fixture, stream, &request, false);
    }
    world.settle();
    world.ok("KV/Compact", &pb::CompactionRequest { revision: 4, physical: false });
    let node = world.fixture.server.node_mut();
    let root = Identity { user: "root".to_owned(), revision: u64::MAX };
    node.propose_for(None, crate::auth::Kind::Enable as u32, &[]).unwrap();
    for key in ["first", "second"] {
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        node.propose_for(Some(&root), Kind::Put as u32, &put.encode_to_vec()).unwrap();
    }
    world.settle();
    assert_eq!(world.user.status(stream).0, Some("14"));
    let all = world.user.answers[&stream].messages::<pb::WatchResponse>();
    let sent = all.iter().filter(|it| !it.created);
    assert_eq!(
        Vec::from_iter(sent.map(|it| (it.watch_id, it.header.unwrap().revision))),
        [(0, 6), (1, 5), (2, 4)]
    );
}

#[test]
fn learner_sends_watchers_and_logins_elsewhere_for_a_minute_after_auth_enable() {
    let member = |id| Member { id, is_learner: id == MEMBER, ..Default::default() };
    let mut learner = Fixture::of([MEMBER, 8].map(member));
    learner.settle();
    let enabled = std::mem::take(&mut World::new().fixture.server.node_mut().applier.auth);
    learner.server.node_mut().applier.auth = enabled;
    let mut peer = learner.connect();
    for (ms, code) in [(0, "14"), (50_000, "14"), (10_000, "9")] {
        learner.now_ms += ms;
        learner.settle();
        let watch = peer.open(&mut learner, WATCH, &[]);
        let login = peer.call(&mut learner, LOGIN, &pb::AuthenticateRequest::default());
        let read = peer.call(&mut learner, "/etcdserverpb.KV/Range", &pb::RangeRequest::default());
        learner.settle();
        peer.take(&mut learner);
        assert_eq!([watch, login, read].map(|it| peer.status(it).0), [code, code, "9"].map(Some));
    }
}

#[test]
fn time_to_resume_lasts_while_watchers_resume_or_logins_wait() {
    let mut world = World::just_enabled();
    for round in 0..3 {
        world.log_in_with_jwt();
        let stream = world.watch(&["a"]);
        world.ok("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: round.to_string() });
        world.pass(40_000);
        assert_eq!(world.create(stream, 1), Outcome::LoginNeeded);
    }
    let mut peer = world.fixture.connect();
    world.queue_logins(&mut peer, &["v"; 20]);
    for _ in 0..3 {
        world.fixture.now_ms += 40_000;
        world.turn_without_passwords();
    }
    assert_eq!(world.create_on_new_stream(1), Outcome::LoginNeeded);
    world.pass(61_000);
    assert_eq!(world.create_on_new_stream(1), Outcome::Refused);
}

/// Returns a connection on which `auth enable` has just ended `count` watch streams.
fn with_ended_streams(count: usize) -> (World, Peer) {
    let mut world = World::new();
    world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
    let streams =
        Vec::from_iter((0..count).map(|_| world.user.open(&mut world.fixture, WATCH, &[])));
    streams.iter().for_each(|stream| world.watch_on(*stream, &["a"]));
    world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
    assert!(streams.iter().all(|it| world.user.status(*it).0 == Some("14")));
    let watchers = std::mem::replace(&mut world.user, world.fixture.connect());
    (world, watchers)
}

#[test]
fn logins_of_ended_watch_streams_get_a_small_share_beside_others() {
    let (mut world, mut watchers) = with_ended_streams(100);
    let mut peer = world.fixture.connect();
    let forced = world.queue_logins(&mut watchers, &["u"; 100]);
    let others = world.queue_logins(&mut peer, &["u"; 40]);
    // The oldest and the newest alternate, so this one is among the last.
    world.operations_until(&mut peer, others[22]);
    watchers.take(&mut world.fixture);
    let served = forced.iter().filter(|it| watchers.status(**it).0 == Some("0")).count();
    assert!((1..=3).contains(&served), "{served}");
}

#[test]
fn later_login_is_not_taken_for_that_of_an_ended_stream() {
    let (mut world, mut watchers) = with_ended_streams(1);
    // The stream's own login has gone to another member.
    world.pass(500);
    let mut peer = world.fixture.connect();
    let stream = world.queue_logins(&mut watchers, &["u"])[0];
    world.queue_logins(&mut peer, &["u"; 8]);
    assert!(world.operations_until(&mut watchers, stream) <= 2);
}

#[test]
fn watcher_whose_login_has_found_authentication_disabled_again_is_told_to_log_in() {
    for has_password in [false, true] {
        let (mut world, mut watchers) = with_ended_streams(1);
        world.ok("Auth/AuthDisable", &pb::AuthDisableRequest {});
        if has_password {
            world.queue_logins(&mut watchers, &["u"]);
        }
        world.ok("Auth/AuthEnable", &pb::AuthEnableRequest {});
        (world.user, world.token) = (watchers, String::new());
        let wanted = if has_password { Outcome::LoginNeeded } else { Outcome::Refused };
        assert_eq!(world.create_on_new_stream(1), wanted);
    }
}

#[test]
fn login_at_a_member_that_is_cut_off_ends_no_watch_because_it_may_have_missed_auth_enable() {
    let members = [MEMBER, 8, 9].map(|id| Member { id, ..Default::default() });
    let mut fixture = Fixture::of(members);
    let mut peer = fixture.connect();
    let stream = peer.call(&mut fixture, LOGIN, &pb::AuthenticateRequest::default());
    for _ in 0..20 {
        fixture.now_ms += 500;
        fixture.turn();
    }
    peer.take(&mut fixture);
    let (code, text) = peer.status(stream);
    assert!(code == Some("14") && text.starts_with("ringd: "), "{code:?} {text}");
}

#[test]
fn login_that_times_out_ends_no_watch_while_watchers_resume() {
    let mut world = World::just_enabled();
    let mut peer = world.fixture.connect();
    let mut time_out = |world: &mut World| {
        let stream = world.queue_logins(&mut peer, &["u"])[0];
        let work = world.fixture.poll(Queue::Password).unwrap();
        world.fixture.perform(work);
        // The log is not written in time.
        world.fixture.now_ms += 40_000;
        world.fixture.server.turn(world.fixture.now_ms).unwrap();
        world.settle();
        peer.take(&mut world.fixture);
        assert_eq!(peer.status(stream).0, Some("14"));
        peer.status(stream).1.to_owned()
    };
    // Each failure restarts the minute.
    (0..3).for_each(|_| assert!(time_out(&mut world).starts_with("ringd: ")));
    world.pass(61_000);
    assert!(time_out(&mut world).starts_with("etcdserver: request timed out"));
}

#[test]
fn forced_login_beyond_the_limit_is_told_to_try_again_and_takes_no_room_from_others() {
    use crate::rpc::limits::PASSWORDS_WAITING_MAX;
    let (mut world, mut watchers) = with_ended_streams(1);
    let connection = world.fixture.server.connections.get(watchers.id).unwrap();
    (0..PASSWORDS_WAITING_MAX)
        .for_each(|_| connection.forced_logins.note_ended_stream(world.fixture.now_ms));
    let forced = world.queue_logins(&mut watchers, &["u"; PASSWORDS_WAITING_MAX + 1]);
    (0..20).for_each(|_| world.turn_without_passwords());
    let mut peer = world.fixture.connect();
    let others = world.queue_logins(&mut peer, &["u"; 50]);
    [&mut watchers, &mut peer].into_iter().for_each(|it| it.take(&mut world.fixture));
    let ends = Vec::from_iter(forced.iter().filter_map(|it| watchers.status(*it).0));
    assert_eq!(ends, ["14"]);
    assert!(others.iter().all(|it| peer.status(*it).0.is_none()));
}

#[test]
fn login_passes_those_of_the_watch_streams_that_auth_enable_has_ended() {
    let (mut world, mut watchers) = with_ended_streams(100);
    let mut peer = world.fixture.connect();
    world.queue_logins(&mut watchers, &["u"; 50]);
    let stream = world.queue_logins(&mut peer, &["u"])[0];
    world.queue_logins(&mut watchers, &["u"; 50]);
    assert!(world.operations_until(&mut peer, stream) <= 2);
}

#[test]
fn neither_the_first_nor_the_last_login_of_a_burst_waits_for_the_others() {
    for (has_jwt, at) in [(false, 0), (false, 49), (true, 0), (true, 49)] {
        let mut world = World::new();
        if has_jwt {
            world.log_in_with_jwt();
        }
        let mut peer = world.fixture.connect();
        let stream = world.queue_logins(&mut peer, &["u"; 50])[at];
        let count = world.operations_until(&mut peer, stream);
        assert!(count <= 4, "{count}");
    }
}

//! Tests that a damaged store is replaced in place, also if a second fault hits the replacement.

use super::checksums::{branching, corrupt_members, plant};
use super::cluster::{Net, newcomer};
use super::disasters::checkpoint;
use super::*;
use crate::membership::Change;
use crate::mutants::{OldRule, old_rules};
use crate::node::integrity::replacement::ReplacementRefused;
use crate::proto::etcdserverpb::{AlarmRequest, alarm_request::AlarmAction};
use crate::store::{PAGE_SIZE, PageId};

/// The value that the tests damage. No later write touches its page.
const VICTIM: &str = "the value that rots";

impl Fixture {
    pub(super) fn save_outline(&mut self) {
        if let Some(outline) = self.node().poll_outline() {
            self.outline = Some(outline);
            self.node().outline_saved(true);
        }
        if let Some(outline) = self.node().poll_next_outline() {
            self.next_outline = Some(outline);
            self.node().next_outline_saved();
        }
    }
}

/// Three members with checkpointed stores of about 1 MB. Also returns the leader and both followers.
pub(super) fn cluster() -> (Net, u64, u64, u64) {
    let mut net = Net::of(3);
    for fixture in &mut net.members {
        (fixture.replaces_store, fixture.reads_log) = (true, true);
        fixture.node().enable_store_replacement();
        fixture.node().enable_repairs();
    }
    let (leader, follower) = (net.leader(), net.follower());
    net.put_now(leader, "victim", VICTIM);
    fill(&mut net, leader, 40);
    (1..=3).for_each(|id| checkpoint(&mut net, id));
    net.run(200);
    (net, leader, follower, 6 - leader - follower)
}

/// Writes `count` times 25 KB, in ten entries each.
pub(super) fn fill(net: &mut Net, at: u64, count: usize) {
    for _ in 0..count {
        (0..10).for_each(|n| _ = net.put(at, &format!("k{n}"), &"x".repeat(2_500)));
        net.step();
    }
    net.put_now(at, "filled", "v");
    net.run(100);
}

/// Flips a bit of the victim in the store file. A second call flips it back.
fn flip(net: &mut Net, id: u64) {
    let disk = &net.fixture(id).disks.store;
    let image = disk.image();
    let rest = &VICTIM.as_bytes()[1..];
    for at in (1..image.len()).filter(|at| image[*at] == rest[0] && image[*at..].starts_with(rest))
    {
        disk.apply(&store::Op::Write { offset: at as u64 - 1, data: vec![image[at - 1] ^ 1] });
    }
}

/// Damages a member's store, and lets the member find that out.
pub(super) fn damage(net: &mut Net, id: u64) {
    flip(net, id);
    let node = net.node(id);
    let found = node.applier.store.scrub_step(PageId(0), u32::MAX);
    node.report_damage(found.expect_err("the page is in use"));
}

/// Damages a member's store unnoticed. The restart makes it read the page again.
fn damage_unnoticed(net: &mut Net, id: u64) {
    net.stop(id);
    flip(net, id);
    net.start(id);
    net.fixture(id).replaces_store = false;
}

/// Tells the member `id` that its connections are open. Followers exchange no messages.
pub(super) fn link(net: &mut Net, id: u64) {
    (1..=3).filter(|it| *it != id).for_each(|it| net.node(id).set_linked(NodeId(it), true));
}

pub(super) fn restart(net: &mut Net, id: u64) {
    net.stop(id);
    net.fixture(id).disks.log.in_flight = None;
    net.start(id);
}

pub(super) fn start_without_store(net: &mut Net, id: u64) -> Result<(), OpenError> {
    net.stop(id);
    let fixture = net.at_current_time(id);
    fixture.disks.log.in_flight = None;
    let outline = fixture.outline.clone().expect("an outline was saved");
    fixture.start_with(open_outline(&outline, fixture.apply_options(), fixture.now_ms)?)
}

/// Runs until the member `id` has a new store. Returns whether it has kept the old one.
pub(super) fn receive_store(net: &mut Net, id: u64) -> bool {
    let mut is_kept = false;
    net.until("a new store", |net| {
        let node = net.node(id);
        if !node.has_replaced_store() {
            is_kept = node.keeps_replaced_store();
        }
        node.has_replaced_store()
    });
    is_kept
}

fn finish_replacement(net: &mut Net, id: u64) {
    net.until("a new store", |net| net.node(id).has_replaced_store());
    restart(net, id);
}

fn source_of(net: &mut Net, id: u64) -> Option<u64> {
    net.node(id).store_request().map(|request| request.source)
}

pub(super) fn until_receiving(net: &mut Net, id: u64) {
    net.until("a part of a store", |net| net.node(id).arriving().is_some_and(|it| it.received > 0));
}

pub(super) fn alarm(net: &mut Net, at: u64, action: AlarmAction, member_id: u64) {
    let request =
        AlarmRequest { action: action as i32, member_id, alarm: AlarmType::Corrupt as i32 };
    net.node(at).propose(Kind::Alarm, &request.encode_to_vec()).unwrap();
    net.run(200);
}

/// Asserts that the members are the original ones, and that they are equal, sound and without an alarm.
fn assert_sound(net: &mut Net) {
    net.until("no alarm", |net| (1..=3).all(|id| net.node(id).applier.alarms.all().is_empty()));
    let leader = net.leader();
    net.put_now(leader, "last", "v");
    net.settle();
    net.common_digest();
    for id in 1..=3 {
        assert_eq!(net.fixture(id).get("victim", 0).as_deref(), Some(VICTIM));
        let node = net.node(id);
        assert!(!node.needs_store() && node.applier.cluster.removed().next().is_none());
        node.applier.store.scrub_step(PageId(0), u32::MAX).unwrap();
    }
}

fn has_seen_alarm(net: &mut Net, id: u64) -> bool {
    net.fixture(id).output.notices.contains(&Notice::AlarmsChanged)
}

#[test]
fn damaged_store_is_replaced_without_an_alarm_or_a_change_of_members() {
    for leads in [false, true] {
        let (mut net, leader, follower, other) = cluster();
        let id = if leads { leader } else { follower };
        link(&mut net, id);
        damage(&mut net, id);
        assert!(!receive_store(&mut net, id) && !net.node(id).raft().is_leader());
        restart(&mut net, id);
        assert_sound(&mut net);
        assert!(!has_seen_alarm(&mut net, other));
    }
}

#[test]
fn log_is_kept_while_the_old_store_makes_checkpoints_during_the_transfer() {
    let (mut net, leader, follower, other) = cluster();
    fill(&mut net, leader, 200);
    damage(&mut net, follower);
    until_receiving(&mut net, follower);
    let index = net.node(other).applier.applied_index();
    while !net.node(follower).has_replaced_store() {
        (0..20).for_each(|n| _ = net.put(leader, &format!("k{n}"), &"y".repeat(2_500)));
        net.node(follower).background.checkpoint.hurry();
        net.step();
        (0..20).for_each(|_| net.fixture(follower).store_op());
    }
    assert!(net.node(follower).applier.store.durable_mark() > index + 300);
    let acknowledged = net.node(follower).raft().persisted_index();
    restart(&mut net, follower);
    assert_eq!(net.node(follower).raft().last_index(), acknowledged);
    assert_sound(&mut net);
    assert!(!has_seen_alarm(&mut net, leader));
}

#[test]
fn passing_read_error_replaces_nothing() {
    let (mut net, leader, ..) = cluster();
    damage(&mut net, leader);
    flip(&mut net, leader);
    net.run(6_000);
    assert!(net.node(leader).raft().is_leader() && !has_seen_alarm(&mut net, leader));
    assert_eq!(net.node(leader).snapshot_counts(), SnapshotCounts::default());
}

#[test]
fn passing_read_error_of_either_meta_page_replaces_nothing() {
    let (mut net, leader, ..) = cluster();
    for _ in 0..2 {
        let flip_both = |net: &mut Net| {
            let disk = &net.fixture(leader).disks.store;
            for offset in [40, PAGE_SIZE + 40] {
                let data = vec![disk.image()[offset] ^ 1];
                disk.apply(&store::Op::Write { offset: offset as u64, data });
            }
        };
        flip_both(&mut net);
        let found = net.node(leader).applier.store.scrub_step(PageId(0), 0);
        net.node(leader).report_damage(found.expect_err("the newest is damaged"));
        flip_both(&mut net);
        net.run(200);
        assert!(!net.node(leader).needs_store());
        // The other page becomes the newest.
        net.put_now(leader, "k", "v");
        checkpoint(&mut net, leader);
    }
}

#[test]
fn read_error_that_keeps_returning_replaces_the_store() {
    let (mut net, leader, ..) = cluster();
    for _ in 0..3 {
        net.run(500);
        assert!(!net.node(leader).needs_store());
        damage(&mut net, leader);
        flip(&mut net, leader);
    }
    finish_replacement(&mut net, leader);
    assert_sound(&mut net);
}

#[test]
fn source_that_fails_is_followed_by_another() {
    for is_damaged in [false, true] {
        let (mut net, leader, follower, other) = cluster();
        if is_damaged {
            damage_unnoticed(&mut net, other);
        }
        net.node(follower).set_linked(NodeId(other), true);
        damage(&mut net, follower);
        net.until("a request", |net| source_of(net, follower).is_some());
        assert_eq!(source_of(&mut net, follower), Some(other));
        if !is_damaged {
            until_receiving(&mut net, follower);
            net.stop(other);
        }
        finish_replacement(&mut net, follower);
        if is_damaged {
            finish_replacement(&mut net, other);
        } else {
            net.start(other);
        }
        assert_sound(&mut net);
        assert!(!has_seen_alarm(&mut net, leader));
    }
}

#[test]
fn persons_request_ends_if_the_chosen_member_never_sends_its_store() {
    let (mut net, _, follower, other) = cluster();
    net.node(follower).request_store_replacement(NodeId(other)).unwrap();
    net.stop(other);
    net.run(30_000);
    assert!(!net.node(follower).needs_store());
    net.start(other);
    assert_sound(&mut net);
}

#[test]
fn leader_that_finds_damage_in_a_snapshot_hands_over() {
    let (mut net, leader, follower, other) = cluster();
    net.stop(follower);
    net.fixture(other).reads_log = false;
    damage_unnoticed(&mut net, other);
    fill(&mut net, leader, 30);
    net.node(leader).transfer_leadership(NodeId(other)).unwrap();
    net.until("the damaged member leads", |net| net.find_leader() == Some(other));
    net.start(follower);
    net.until("a handover", |net| net.find_leader() == Some(leader));
    finish_replacement(&mut net, other);
    assert_sound(&mut net);
}

#[test]
fn two_damaged_members_wait_for_the_sound_one_to_catch_up() {
    for has_stores in [true, false] {
        let (mut net, leader, follower, sound) = cluster();
        net.isolate(sound);
        fill(&mut net, leader, 3);
        for id in [leader, follower] {
            checkpoint(&mut net, id);
        }
        net.run(200);
        let index = net.node(leader).applier.store.durable_mark();
        for id in [leader, follower] {
            match has_stores {
                true => damage(&mut net, id),
                false => start_without_store(&mut net, id).unwrap(),
            }
        }
        net.run(3_000);
        let term = net.node(leader).raft().term();
        net.run(6_000);
        assert_eq!(net.node(leader).raft().term(), term, "equal damage changes no leader");
        net.heal();
        let mut open = vec![leader, follower];
        while !open.is_empty() {
            net.until("a store", |net| open.iter().any(|id| net.node(*id).has_replaced_store()));
            for id in
                open.extract_if(.., |id| net.node(*id).has_replaced_store()).collect::<Vec<_>>()
            {
                restart(&mut net, id);
                assert!(net.node(id).applier.applied_index() >= index);
            }
        }
        assert_sound(&mut net);
    }
}

#[test]
fn crash_at_any_step_leaves_a_store_from_which_the_log_continues() {
    for has_store in [true, false] {
        let (mut net, leader, follower, _) = cluster();
        damage(&mut net, follower);
        for steps in (0..).step_by(3) {
            match has_store {
                true => {
                    let node = net.node(follower);
                    let found = node.applier.store.scrub_step(PageId(0), u32::MAX);
                    node.report_damage(found.expect_err("the store is the old one"));
                }
                false => start_without_store(&mut net, follower).unwrap(),
            }
            for _ in 0..steps {
                net.put(leader, "k", "v");
                net.step();
            }
            let node = net.node(follower);
            let (is_done, acknowledged) =
                (node.has_replaced_store(), node.raft().persisted_index());
            restart(&mut net, follower);
            assert!(net.node(follower).raft().last_index() >= acknowledged);
            if is_done {
                break;
            }
            assert!(steps < 300);
        }
        assert_sound(&mut net);
    }
}

#[test]
fn without_room_the_old_store_stays_and_corrupt_ends_with_the_damage() {
    for is_known in [true, false] {
        let (mut net, leader, follower, _) = cluster();
        match is_known {
            true => net.node(follower).set_free_disk_bytes(500_000),
            false => net.fixture(follower).disks.is_incoming_full = true,
        }
        damage(&mut net, follower);
        net.run(8_000);
        assert_eq!(corrupt_members(&mut net, leader), [follower]);
        assert_eq!(net.node(leader).applier.alarms.all().len(), 1, "no NOSPACE");
        assert!(net.node(leader).refuses_writes() && net.node(follower).refuses_writes());
        assert_eq!(net.node(follower).snapshot_counts().receive_failed, u64::from(!is_known));
        net.node(follower).set_free_disk_bytes(50 << 20);
        net.fixture(follower).disks.is_incoming_full = false;
        finish_replacement(&mut net, follower);
        assert_sound(&mut net);
        assert!((1..=3).all(|id| !net.node(id).refuses_writes()));
    }
}

#[test]
fn expired_leases_do_not_enlarge_the_log_of_a_damaged_member() {
    let (mut net, leader, follower, _) = cluster();
    let grant = crate::proto::etcdserverpb::LeaseGrantRequest { id: 1, ttl: 15 }.encode_to_vec();
    net.node(leader).propose(Kind::LeaseGrant, &grant).unwrap();
    net.node(follower).set_free_disk_bytes(0);
    damage(&mut net, follower);
    net.until("the alarm", |net| corrupt_members(net, leader) == [follower]);
    net.run(20_000);
    alarm(&mut net, leader, AlarmAction::Deactivate, follower);
    net.run(3_000);
    assert_eq!(net.node(leader).expired_leases(), 0);
    flip(&mut net, follower);
    net.until("the expiry", |net| net.node(leader).expired_leases() > 0);
}

#[test]
fn full_log_disk_ends_the_transfer_and_raises_no_nospace() {
    let (mut net, leader, follower, _) = cluster();
    fill(&mut net, leader, 200);
    damage(&mut net, follower);
    until_receiving(&mut net, follower);
    net.fixture(follower).disks.log.is_full = true;
    while net.fixture(follower).disks.incoming.is_some() {
        (0..20).for_each(|n| _ = net.put(leader, &format!("k{n}"), &"y".repeat(2_500)));
        net.step();
    }
    net.fixture(follower).disks.log.is_full = false;
    net.run(1_000);
    assert!(!net.node(follower).has_replaced_store() && !has_seen_alarm(&mut net, leader));
}

#[test]
fn members_may_change_during_a_replacement() {
    for has_store in [true, false] {
        let (mut net, leader, follower, _) = cluster();
        fill(&mut net, leader, 100);
        match has_store {
            true => damage(&mut net, follower),
            false => start_without_store(&mut net, follower).unwrap(),
        }
        until_receiving(&mut net, follower);
        net.change(leader, Change::Add(newcomer(4, true))).unwrap();
        net.until("the change", |net| {
            net.node(follower).raft().configuration().contains(NodeId(4))
        });
        assert!(!net.node(follower).has_replaced_store());
        finish_replacement(&mut net, follower);
        assert_sound(&mut net);
        assert!(net.node(follower).raft().configuration().is_learner(NodeId(4)));
    }
}

#[test]
fn snapshot_from_raft_sets_a_store_aside_that_may_be_the_right_one() {
    for (is_corrupt, terms, has_store, is_kept) in [
        (false, 3, true, false),
        (true, 0, true, true),
        (false, 70, true, true),
        (true, 0, false, true),
    ] {
        let (mut net, leader, follower, other) = cluster();
        net.put_now(leader, "in no checkpoint", "v");
        net.settle();
        let applied = net.node(follower).applier.applied_index();
        net.isolate(follower);
        for (from, to) in [(leader, other), (other, leader)].into_iter().cycle().take(2 * terms) {
            net.node(from).raft.transfer_leadership(NodeId(to)).unwrap();
            net.until("a new leader", |net| net.find_leader() == Some(to));
        }
        net.run(11_000);
        fill(&mut net, leader, 60);
        if is_corrupt {
            alarm(&mut net, leader, AlarmAction::Activate, follower);
        }
        checkpoint(&mut net, leader);
        if !has_store {
            start_without_store(&mut net, follower).unwrap();
        }
        net.heal();
        let mut kept_at = None;
        net.until("a snapshot", |net| {
            // A step would also install the store that this turn accepts.
            net.fixture(follower).turn();
            let node = net.node(follower);
            if node.keeps_replaced_store() {
                kept_at = Some(node.applier.store.durable_mark());
            }
            node.snapshot_counts().received == 1
        });
        assert_eq!(kept_at.is_some(), is_kept, "with {terms} terms");
        assert!(
            !has_store || kept_at.is_none_or(|index| index >= applied),
            "the file has all entries"
        );
        net.run(8_000);
        let alarms = net.node(leader).applier.alarms.get(crate::autopilot::SPLIT_ALARM).alarms;
        assert_eq!(alarms.iter().any(|it| it.member_id == follower), is_kept, "with {terms} terms");
    }
}

#[test]
fn snapshot_of_a_leader_that_has_joined_meanwhile_is_compared_too() {
    for (terms, is_kept) in [(1, false), (35, true)] {
        let (mut net, leader, follower, _) = cluster();
        net.run(6_000);
        net.isolate(follower);
        net.change(leader, Change::Add(newcomer(4, false))).unwrap();
        net.join(4);
        net.isolate(follower);
        net.until("it has joined", |net| net.node(4).is_ready());
        for (from, to) in [(leader, 4), (4, leader)].into_iter().cycle().take(2 * terms + 1) {
            net.node(from).raft.transfer_leadership(NodeId(to)).unwrap();
            net.until("a new leader", |net| net.find_leader() == Some(to));
        }
        net.run(11_000);
        fill(&mut net, 4, 60);
        checkpoint(&mut net, 4);
        assert!(net.node(follower).may_have_more_than(NodeId(4)), "it has sent no status");
        net.heal();
        let mut has_kept = false;
        net.until("a snapshot", |net| {
            net.fixture(follower).turn();
            has_kept |= net.node(follower).keeps_replaced_store();
            net.node(follower).snapshot_counts().received == 1
        });
        net.run(8_000);
        assert_eq!([has_kept, net.node(4).has_split_alarm()], [is_kept; 2]);
    }
}

#[test]
fn snapshot_from_raft_replaces_a_damaged_or_missing_store() {
    for has_store in [true, false] {
        let (mut net, leader, follower, _) = cluster();
        net.isolate(follower);
        net.run(11_000);
        fill(&mut net, leader, 60);
        checkpoint(&mut net, leader);
        match has_store {
            true => damage(&mut net, follower),
            false => start_without_store(&mut net, follower).unwrap(),
        }
        net.heal();
        net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
        assert_eq!(net.node(follower).has_replaced_store(), !has_store);
        net.run(200);
        // The new outline fits the log, which now begins with the snapshot.
        start_without_store(&mut net, follower).unwrap();
        restart(&mut net, follower);
        assert_sound(&mut net);
    }
}

#[test]
fn member_without_a_store_acknowledges_but_serves_and_releases_nothing() {
    let (mut net, leader, follower, other) = cluster();
    net.stop(other);
    start_without_store(&mut net, follower).unwrap();
    net.node(follower).set_free_disk_bytes(0);
    let (image, oldest) = {
        let disks = &net.fixture(follower).disks;
        (disks.store.image(), disks.log.files.keys().next().copied())
    };
    fill(&mut net, leader, 40);
    assert!(!net.node(follower).waits_for_store_in_vain());
    net.run(65_000);
    let fixture = net.fixture(follower);
    assert!(fixture.disks.store.image() == image);
    assert_eq!(fixture.disks.log.files.keys().next().copied(), oldest);
    let (now_ms, node) = (fixture.now_ms, fixture.node());
    assert!(!node.is_ready() && node.waits_for_store_in_vain());
    assert!(node.next_deadline(now_ms) > now_ms, "it does not spin");
    assert!(node.applier.store.dirty_bytes() < 32 * PAGE_SIZE as u64);
    node.stop();
    assert!(node.is_stopped());
    let alarms = net.node(leader).applier.alarms.all().iter().map(|it| (it.member_id, it.alarm));
    assert_eq!(alarms.collect::<Vec<_>>(), [(follower, crate::autopilot::REPAIRS_ALARM)]);
}

#[test]
fn leader_without_a_store_does_not_report_a_lease_as_gone() {
    let (mut net, leader, follower, other) = cluster();
    super::leases::grant(&mut net, leader, 9, 60);
    net.isolate(other);
    net.put_now(leader, "only two have", "this");
    net.run(200);
    net.stop(leader);
    start_without_store(&mut net, follower).unwrap();
    net.heal();
    let request = net.node(other).renew_lease(crate::lease::LeaseId(9));
    net.until("the longest log wins", |net| net.node(follower).raft().is_leader());
    net.until("a response", |net| !net.fixture(other).output.lease_answers.is_empty());
    let answers = &net.fixture(other).output.lease_answers;
    assert_eq!(answers[..], [(request, LeaseResponse::Renewed { ttl_s: 60 })]);
    assert!(net.fixture(other).get("only two have", 0).is_some());
}

#[test]
fn outline_is_refused_if_the_log_does_not_continue_from_it() {
    let (mut net, leader, follower, _) = cluster();
    let old = net.fixture(follower).outline.clone();
    fill(&mut net, leader, 60);
    checkpoint(&mut net, follower);
    net.run(200);
    let new = std::mem::replace(&mut net.fixture(follower).outline, old);
    assert!(matches!(start_without_store(&mut net, follower), Err(OpenError::Gap { .. })));
    net.fixture(follower).outline = new.clone();
    start_without_store(&mut net, follower).unwrap();
    let (outline, options) = (new.unwrap(), net.fixture(follower).apply_options());
    for len in 0..outline.len() {
        let _ = open_outline(&outline[..len], options.clone(), 0);
    }
    net.fixture(follower).disks.log.files.clear();
    let result = start_without_store(&mut net, follower);
    assert!(matches!(result, Err(OpenError::LogBehindStore { .. })));
}

#[test]
fn some_outline_fits_the_log_at_each_step_of_a_snapshot() {
    for steps in 0..6 {
        let (mut net, leader, follower, _) = cluster();
        net.isolate(follower);
        net.run(11_000);
        fill(&mut net, leader, 60);
        checkpoint(&mut net, leader);
        net.heal();
        let old = net.fixture(follower).outline.clone();
        net.until("the next outline", |net| net.fixture(follower).next_outline.is_some());
        assert_eq!(net.node(follower).snapshot_counts().received, 0);
        (0..steps).for_each(|_| net.step());
        let outlines = [old, net.fixture(follower).next_outline.clone()];
        let fits = outlines.into_iter().any(|outline| {
            net.fixture(follower).outline = outline;
            start_without_store(&mut net, follower).is_ok()
        });
        assert!(fits, "after {steps} steps");
    }
}

#[test]
fn learner_with_a_full_disk_raises_no_alarm() {
    let (mut net, leader, ..) = cluster();
    net.change(leader, Change::Add(newcomer(4, true))).unwrap();
    net.join(4);
    until_receiving(&mut net, 4);
    net.node(4).handle_full_disk();
    net.run(2_000);
    assert_eq!(net.node(leader).applier.alarms.all(), []);
    net.until("a state", |net| net.node(4).is_ready());
    net.node(4).handle_full_disk();
    net.run(2_000);
    assert_eq!(net.node(leader).applier.alarms.all(), []);
}

#[test]
fn member_without_a_store_does_not_count_as_healthy_for_a_removal() {
    let (mut net, leader, follower, other) = cluster();
    start_without_store(&mut net, follower).unwrap();
    net.node(follower).set_free_disk_bytes(0);
    net.run(8_000);
    assert!(net.change(leader, Change::Remove(other)).is_err());
    net.isolate(other);
    net.run(2_000);
    assert!(net.change(leader, Change::Remove(follower)).is_err(), "the majority needs its vote");
    net.heal();
    net.run(8_000);
    net.change(leader, Change::Remove(follower)).unwrap();
}

#[test]
fn log_waits_for_an_outline_unless_saving_fails() {
    let (mut net, leader, follower, _) = cluster();
    net.fixture(follower).replaces_store = false;
    fill(&mut net, leader, 60);
    checkpoint(&mut net, follower);
    net.run(200);
    let held = net.fixture(follower).disks.log.files.len();
    assert!(net.node(follower).poll_outline().is_some());
    assert!(net.node(follower).poll_outline().is_none());
    net.node(follower).outline_saved(false);
    net.run(200);
    assert!(net.fixture(follower).disks.log.files.len() + 3 < held);
}

#[test]
fn corrupt_ends_by_itself_only_if_a_checksum_has_raised_it() {
    for (restarts, is_raised_by_hand) in [(false, false), (true, false), (false, true)] {
        let (mut net, leader, follower, _) = cluster();
        net.node(follower).set_free_disk_bytes(0);
        damage(&mut net, follower);
        net.until("the alarm", |net| corrupt_members(net, leader) == [follower]);
        if restarts {
            checkpoint(&mut net, follower);
            restart(&mut net, follower);
            net.node(follower).set_free_disk_bytes(0);
        }
        if is_raised_by_hand {
            alarm(&mut net, leader, AlarmAction::Activate, follower);
        }
        net.fixture(leader).output.notices.clear();
        net.run(4_000);
        assert!(!has_seen_alarm(&mut net, leader), "the page is still corrupt");
        flip(&mut net, follower);
        net.run(4_000);
        assert_eq!(corrupt_members(&mut net, leader).len(), usize::from(is_raised_by_hand));
    }
}

#[test]
fn contradiction_keeps_corrupt_from_ending_although_a_checksum_has_raised_it() {
    let (mut net, leader, follower, _) = cluster();
    net.node(follower).set_free_disk_bytes(0);
    damage(&mut net, follower);
    net.until("the alarm", |net| corrupt_members(net, leader) == [follower]);
    net.node(follower).report_damage(store::Corruption::contradiction("a key is missing"));
    flip(&mut net, follower);
    net.run(2_000);
    restart(&mut net, follower);
    net.run(8_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}

#[test]
fn alarm_pauses_the_background_work_of_a_member_that_has_forgotten_its_damage() {
    for is_raised_by_hand in [false, true] {
        let (mut net, leader, follower, _) = cluster();
        net.node(follower).set_free_disk_bytes(0);
        damage(&mut net, follower);
        net.until("the alarm", |net| corrupt_members(net, follower) == [follower]);
        if is_raised_by_hand {
            alarm(&mut net, leader, AlarmAction::Activate, follower);
        }
        net.run(500);
        checkpoint(&mut net, follower);
        restart(&mut net, follower);
        assert!(net.node(follower).may_be_damaged());
    }
}

#[test]
fn members_that_differ_are_replaced_only_at_a_persons_request() {
    let (mut net, leader, follower, other) = cluster();
    plant(&mut net, leader, ("k", "right"), ("k", "wrong"));
    net.node(leader).propose(Kind::Txn, &branching().encode_to_vec()).unwrap();
    net.run(8_000);
    assert_eq!(corrupt_members(&mut net, leader), [leader]);
    assert!((1..=3).all(|id| !net.node(id).wants_repair()));
    damage(&mut net, follower);
    net.run(8_000);
    assert_eq!(net.node(follower).snapshot_counts(), SnapshotCounts::default());
    let refused = net.node(leader).request_store_replacement(NodeId(follower));
    assert_eq!(refused, Err(ReplacementRefused::NoSource));
    for id in [leader, follower] {
        net.node(id).request_store_replacement(NodeId(other)).unwrap();
        net.until("a new store", |net| net.node(id).has_replaced_store());
        assert!(net.node(id).keeps_replaced_store());
        restart(&mut net, id);
    }
    net.run(5_000);
    assert_eq!(corrupt_members(&mut net, other), [leader]);
    alarm(&mut net, other, AlarmAction::Deactivate, leader);
    net.run(5_000);
    assert_sound(&mut net);
    assert_eq!(net.fixture(leader).get("k", 0).as_deref(), Some("right"));
}

#[test]
fn wrong_member_that_was_down_during_the_decision_is_found_when_it_returns() {
    for (has_election, blinks) in [(false, false), (true, false), (false, true)] {
        let (mut net, leader, follower, other) = cluster();
        plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
        net.isolate(follower);
        alarm(&mut net, leader, AlarmAction::Activate, follower);
        alarm(&mut net, leader, AlarmAction::Deactivate, follower);
        net.run(8_000);
        net.heal();
        if blinks {
            net.run(1_000);
            net.isolate(follower);
            net.run(20_000);
            net.heal();
        }
        if has_election {
            net.node(leader).raft.transfer_leadership(NodeId(other)).unwrap();
        }
        net.run(12_000);
        assert_eq!(corrupt_members(&mut net, leader), [follower], "{has_election} {blinks}");
    }
}

#[test]
fn wrong_member_is_found_although_another_one_keeps_coming_and_going() {
    let (mut net, leader, follower, other) = cluster();
    plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
    net.isolate(follower);
    alarm(&mut net, leader, AlarmAction::Activate, follower);
    alarm(&mut net, leader, AlarmAction::Deactivate, follower);
    net.heal();
    for _ in 0..8 {
        net.isolate(other);
        net.run(2_000);
        net.heal();
        net.run(500);
    }
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}

#[test]
fn damaged_store_is_kept_until_all_members_were_compared_after_a_difference() {
    let (mut net, leader, follower, other) = cluster();
    plant(&mut net, follower, ("k", "right"), ("k", "wrong"));
    net.isolate(follower);
    alarm(&mut net, leader, AlarmAction::Activate, follower);
    alarm(&mut net, leader, AlarmAction::Deactivate, follower);
    net.run(12_000);
    // The wrong member returns to the last right store, which is damaged, and becomes the leader.
    net.stop(other);
    damage(&mut net, leader);
    net.heal();
    net.run(15_000);
    assert_eq!(net.node(leader).snapshot_counts(), SnapshotCounts::default());
    assert_eq!(corrupt_members(&mut net, follower), [leader]);
}

#[test]
fn repairs_resume_once_all_members_were_equal_after_a_difference() {
    let (mut net, leader, follower, other) = cluster();
    alarm(&mut net, leader, AlarmAction::Activate, follower);
    alarm(&mut net, leader, AlarmAction::Deactivate, follower);
    net.run(5_000);
    checkpoint(&mut net, other);
    restart(&mut net, other);
    net.stop(follower);
    damage(&mut net, other);
    assert!(receive_store(&mut net, other), "only the source runs");
}

#[test]
fn difference_that_only_a_follower_has_recorded_is_settled_too() {
    let (mut net, _, follower, _) = cluster();
    // The others ran release 0.3.0 when the alarm was disarmed.
    net.stop(follower);
    let disk = &net.fixture(follower).disks.store;
    let mut store = disk.open().unwrap();
    let index = store.committed_mark();
    store.put(store::Tree(2), b"differed", &(index - 1).to_be_bytes(), false).unwrap();
    store.commit(index);
    disk.checkpoint(&mut store);
    drop(store);
    restart(&mut net, follower);
    assert!(net.node(follower).applier.alarms.unsettled_difference().is_some());
    net.run(8_000);
    assert_eq!(net.node(follower).applier.alarms.unsettled_difference(), None);
}

#[test]
fn member_without_a_store_takes_the_one_that_a_person_has_chosen() {
    let (mut net, leader, follower, other) = cluster();
    alarm(&mut net, leader, AlarmAction::Activate, follower);
    let refused = net.node(other).offer_store(NodeId(follower));
    assert_eq!(refused, Err(ReplacementRefused::NotOnOutline));
    start_without_store(&mut net, follower).unwrap();
    alarm(&mut net, leader, AlarmAction::Deactivate, follower);
    net.run(10_000);
    assert_eq!(source_of(&mut net, follower), None);
    net.isolate(follower);
    net.run(5_000);
    assert_eq!(net.node(leader).offer_store(NodeId(follower)), refused, "nobody would take it");
    net.heal();
    net.run(2_000);
    net.node(leader).offer_store(NodeId(follower)).unwrap();
    until_receiving(&mut net, follower);
    assert!(net.node(follower).keeps_replaced_store());
    finish_replacement(&mut net, follower);
    net.run(5_000);
    assert_sound(&mut net);
    assert_eq!(net.node(leader).status().store.offered_to, None);
    assert_eq!(net.node(follower).applier.alarms.unsettled_difference(), None);
}

#[test]
fn second_difference_needs_its_own_comparison() {
    let (mut net, leader, follower, _) = cluster();
    alarm(&mut net, leader, AlarmAction::Activate, follower);
    alarm(&mut net, leader, AlarmAction::Deactivate, follower);
    let first = net.node(leader).applier.alarms.unsettled_difference().unwrap();
    net.run(5_000);
    net.stop(follower);
    alarm(&mut net, leader, AlarmAction::Activate, follower);
    alarm(&mut net, leader, AlarmAction::Deactivate, follower);
    net.node(leader).raft.propose(crate::apply::settling_entry(first).into()).unwrap();
    net.run(8_000);
    assert!(net.node(leader).applier.alarms.unsettled_difference() > Some(first));
}

#[test]
fn member_that_an_earlier_release_outvotes_stays_and_raises_corrupt() {
    let (mut net, leader, follower, _) = cluster();
    let now_ms = net.fixture(follower).now_ms;
    net.node(follower).receive(NodeId(leader), PeerMessage::Damaged { member: follower }, now_ms);
    net.run(8_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
    assert!(!net.node(follower).wants_repair() && net.node(follower).stop_reason().is_none());
}

#[test]
fn leader_refuses_a_disarm_after_the_cause_of_the_alarm_has_changed() {
    let (mut net, leader, follower, _) = cluster();
    net.node(follower).set_free_disk_bytes(0);
    damage(&mut net, follower);
    net.until("the alarm", |net| corrupt_members(net, follower) == [follower]);
    net.run(1_500);
    flip(&mut net, follower);
    let is_disarm =
        |(_, message): &(NodeId, PeerMessage)| matches!(message, PeerMessage::Propose { .. });
    let disarm = loop {
        let fixture = net.fixture(follower);
        fixture.turn();
        fixture.drive_one(Queue::Scrub, u64::MAX);
        if let Some(at) = fixture.output.messages.iter().position(is_disarm) {
            break fixture.output.messages.remove(at).1;
        }
        assert!(fixture.node().scrub_counts().passes < 5 && fixture.now_ms < 100_000);
    };
    alarm(&mut net, leader, AlarmAction::Activate, follower);
    let now_ms = net.fixture(leader).now_ms;
    net.node(leader).receive(NodeId(follower), disarm, now_ms);
    net.run(3_000);
    assert_eq!(corrupt_members(&mut net, leader), [follower]);
}

#[test]
fn old_rule_removes_a_member_with_a_damaged_store() {
    old_rules::set(&[OldRule::DamagedStoreReplacesMember]);
    let (mut net, _, follower, _) = cluster();
    damage(&mut net, follower);
    net.until("its removal", |net| net.node(follower).must_rejoin().is_some());
}

#[test]
fn member_with_a_damaged_store_keeps_its_log_for_a_lagging_one_while_it_has_room() {
    let (mut net, leader, follower, lagging) = cluster();
    let needed = net.node(lagging).raft().last_index();
    net.stop(lagging);
    fill(&mut net, leader, 40);
    checkpoint(&mut net, leader);
    net.stop(follower);
    damage(&mut net, leader);
    net.until("no leader", |net| !net.node(leader).raft.is_leader());
    let durable = net.node(leader).applier.store.durable_mark();
    net.node(leader).release_log(durable);
    // A release waits for a new outline.
    net.run(500);
    assert!(durable > needed.0 && net.node(leader).raft().oldest_index() <= needed);

    net.node(leader).set_free_disk_bytes(0);
    net.run(8_000);
    assert!(net.node(leader).raft().oldest_index() > needed);
}

#[test]
fn member_sends_its_store_only_after_its_log_has_recorded_a_snapshot() {
    let (mut net, leader, follower, other) = cluster();
    net.isolate(follower);
    net.run(11_000);
    fill(&mut net, leader, 60);
    checkpoint(&mut net, leader);
    net.heal();
    net.stalled.insert(follower);
    net.until("a snapshot", |net| net.node(follower).snapshot_counts().received == 1);
    link(&mut net, other);
    damage(&mut net, other);
    net.run(500);
    assert_eq!(source_of(&mut net, other), Some(follower));
    net.stalled.clear();
    finish_replacement(&mut net, other);
    assert_sound(&mut net);
}

//! The rules that the simulator reaches only rarely. It tests the rest (`tests/sim/life/`).

use super::*;
use crate::membership::{Change, Cluster, Member};

/// The report of the empty process `m<number>`, whose ID is 100 + `number`.
fn empty(number: u64, size: usize, founders: &[u64]) -> Report {
    let founders = founders.iter().map(|number| format!("m{number}")).collect();
    let state = State::Waiting(Waiting { founders, ..Waiting::default() });
    let Member { name, peer_urls, .. } = member(number);
    Report { name, id: 100 + number, peer_urls, size, state }
}

fn member(id: u64) -> Member {
    Member {
        id,
        name: format!("m{id}"),
        peer_urls: vec![format!("https://m{id}:1")],
        ..Member::default()
    }
}

fn decide(joiner: &mut Joiner, reports: &[Report], now_ms: u64) -> String {
    let response =
        |report: &Report| Response { address: String::new(), report: Ok(report.clone()) };
    match joiner.decide(&reports.iter().map(response).collect::<Vec<_>>(), now_ms) {
        Decision::Wait(reason) => reason,
        Decision::Found(cluster) => format!("found {}", cluster.members().len()),
        other => format!("{other:?}"),
    }
}

#[test]
fn first_process_founds_only_with_exactly_the_agreed_empty_peers() {
    let agreed = |number| empty(number, 3, &[1, 2, 3]);
    let used = Report {
        state: State::Waiting(Waiting { has_data: true, ..Waiting::default() }),
        ..agreed(3)
    };
    for (others, expected) in [
        (vec![agreed(2), agreed(3)], "found 3"),
        (vec![agreed(1), agreed(2), agreed(2), agreed(3)], "found 3"),
        (vec![agreed(2)], "exactly 3 first members"),
        (vec![agreed(2), agreed(3), agreed(4)], "exactly 3 first members"),
        (vec![agreed(2), empty(3, 3, &[2, 3, 4])], "m3 to find the same first members"),
        (vec![agreed(2), empty(3, 5, &[])], "m3 to have the same --ringd-cluster-size"),
        (vec![agreed(2), Report { id: 7, ..agreed(2) }], "two peers have the name m2"),
        (
            vec![agreed(2), Report { peer_urls: agreed(2).peer_urls, ..agreed(3) }],
            "two peers advertise",
        ),
        (vec![agreed(2), used], "over the old data of m3"),
    ] {
        let decision = decide(&mut Joiner::new(empty(1, 3, &[]), 0), &others, 10_000);
        assert!(decision.contains(expected), "{decision}, not {expected}");
    }
}

#[test]
fn process_never_agrees_to_a_second_set_of_founders() {
    let mut joiner = Joiner::new(empty(3, 3, &[]), 0);
    let agreed = [1, 2].map(|number| empty(number, 3, &[1, 2, 3]));
    assert_eq!(decide(&mut joiner, &agreed, 10_000), "waiting for m1 to found the cluster");
    let others = [4, 5].map(|number| empty(number, 3, &[3, 4, 5]));
    assert!(decide(&mut joiner, &others, 99_000).starts_with("waiting for m1, m2,"));
}

#[test]
fn cluster_that_dns_hides_prevents_a_founding() {
    let mut joiner = Joiner::new(empty(1, 1, &[]), 0);
    assert!(decide(&mut joiner, &[], 0).ends_with("members of an existing cluster"));
    joiner.greeted(9_000);
    assert!(decide(&mut joiner, &[], 10_000).contains("make --ringd-peers lead to it"));
    let view = View { members: (1..=3).map(member).collect(), has_state: true, ..View::default() };
    joiner.receive(&Report { state: State::Member(view), ..empty(2, 3, &[]) }, 10_000);
    assert!(decide(&mut joiner, &[], 99_000).starts_with("waiting for m2, m3,"));
}

/// The report of the member `id`, which follows `m1` in the cluster 9 with the history 5.
fn running(id: u64, members: &[u64]) -> Report {
    let members = members.iter().copied().map(member).collect();
    let view = View {
        cluster: 9,
        history: 5,
        members,
        leader: Some(1),
        has_state: true,
        ..View::default()
    };
    Report { id, state: State::Member(view), ..empty(id, 3, &[]) }
}

#[test]
fn waiting_copy_does_not_hide_the_member_that_has_its_id() {
    let [copy, m3] = [2, 3].map(|number| empty(number, 3, &[1, 2, 3]));
    let joined = Report { name: copy.name.clone(), ..running(copy.id, &[1, copy.id]) };
    let reports = [copy.clone(), joined.clone(), m3];
    let decision = decide(&mut Joiner::new(empty(1, 3, &[]), 0), &reports, 10_000);
    assert!(decision.starts_with("the majority is lost"), "{decision}");
    assert_eq!(decide(&mut Joiner::new(copy, 0), &[joined], 10_000), "NewId");
    let successor = running(103, &[1, 2, 103]);
    assert_eq!(decide(&mut former(0, 9, 5, true), &[successor], 0), "Removed");
}

/// A process that was the member `m3`, and wants to join with the ID 103.
fn former(size: usize, cluster: u64, history: u64, is_damaged: bool) -> Joiner {
    let former = Some(Former { cluster, id: 3, history, is_damaged });
    let state = State::Waiting(Waiting { former, has_data: true, ..Waiting::default() });
    Joiner::new(Report { state, ..empty(3, size, &[]) }, 0)
}

#[test]
fn old_data_is_given_up_only_for_its_own_cluster_and_history() {
    for (cluster, history, is_damaged, expected) in [
        (9, 5, false, "Join"),
        (9, 4, true, "Join"),
        (0, 0, true, "Join"),
        (9, 4, false, "continued with --force-new-cluster"),
        (8, 5, true, "no member of the cluster runs"),
    ] {
        let mut joiner = former(3, cluster, history, is_damaged);
        let decision = decide(&mut joiner, &[running(1, &[1, 2, 103])], 10_000);
        assert!(decision.contains(expected), "{decision}, not {expected}");
        let former = joiner.report().waiting().unwrap().former.unwrap();
        assert_eq!(former.may_join(9, 5), expected == "Join", "the leader agrees");
    }
}

#[test]
fn former_member_prefers_its_own_history_while_that_has_a_leader() {
    let mut forced = running(4, &[4]);
    let State::Member(view) = &mut forced.state else { unreachable!() };
    (view.history, view.leader) = (6, Some(4));
    let decision = decide(&mut former(3, 9, 5, false), &[running(1, &[1, 2, 103]), forced], 0);
    assert!(decision.starts_with("Join"), "{decision}");
}

#[test]
fn data_from_before_a_finished_repair_counts_as_removed() {
    for (members, removed, expected) in [
        (&[1, 2][..], vec![3], "waiting for the leader m1 to add this member"),
        (&[1, 2, 7], vec![3], "Removed"),
        (&[1, 2], vec![3, 7], "Removed"),
    ] {
        let mut leader = running(1, members);
        let State::Member(view) = &mut leader.state else { unreachable!() };
        (view.spec, view.removed) = (Spec::default().with_repair(&member(3), 0), removed);
        view.spec.repairs[0].new = 7;
        assert_eq!(decide(&mut former(0, 9, 5, false), &[leader], 0), expected);
    }
}

#[test]
fn successor_with_other_urls_joins_only_after_a_member_has_reached_it() {
    let leader = [running(1, &[1, 2, 103])];
    let own = Report { peer_urls: member(4).peer_urls, ..former(0, 9, 5, true).report() };
    let contacts: [fn(&mut Joiner); 2] =
        [|it| it.greeted(0), |it| it.receive(&running(1, &[1, 2, 103]), 0)];
    for contact in contacts {
        let mut joiner = Joiner::new(own.clone(), 0);
        for _ in 0..2 {
            assert!(decide(&mut joiner, &leader, 0).contains("stop it if it runs on a copy"));
        }
        contact(&mut joiner);
        assert!(decide(&mut joiner, &leader, 0).starts_with("Join"));
    }
}

#[test]
fn majority_counts_the_asking_member_and_the_voters_that_respond() {
    let [m2, m3] = [2, 3].map(|id| running(id, &[1, 2, 3, 4, 5]));
    assert_eq!(running_majority(9, 1, &[&m2, &m3]).as_deref(), Some("m2, m3"));
    assert_eq!(running_majority(9, 1, &[&m2, &empty(3, 5, &[])]), None);
    assert_eq!(running_majority(8, 1, &[&m2, &m3]), None);
}

/// The next step of the leader `m1`. The members in `down` have been silent for long.
fn step(
    cluster: &Cluster,
    spec: &Spec,
    size: usize,
    down: &[u64],
    waiting: &[Report],
) -> Option<Step> {
    step_while(false, (cluster, spec), size, down, waiting)
}

fn step_while(
    members_differ: bool,
    (cluster, spec): (&Cluster, &Spec),
    size: usize,
    down: &[u64],
    waiting: &[Report],
) -> Option<Step> {
    let health = |member: &'_ Member| !down.contains(&member.id);
    let members = cluster.members().map(|member| Health {
        member,
        is_healthy: health(member),
        is_heard: health(member),
        is_running: health(member),
        is_gone: !health(member),
        is_damaged: false,
        report: None,
    });
    let leader = &Report { id: 1, ..empty(1, size, &[]) };
    let reached = waiting.iter().map(|it| (it.peer_urls[0].as_str(), it.id)).collect();
    let (members, waiting) = (members.collect(), waiting.iter().collect());
    Situation {
        leader,
        cluster,
        spec,
        members,
        waiting,
        reached,
        begins_repairs: true,
        members_differ,
        resize: None,
        unix_ms: 0,
    }
    .next_step()
}

#[test]
fn only_a_silent_member_with_the_same_name_is_replaced() {
    let (cluster, spec) =
        (Cluster::restore(9, (1..=3).map(member)), Spec { size: 3, ..Spec::default() });
    assert_eq!(
        step(&cluster, &spec, 3, &[3], &[empty(3, 3, &[])]),
        Some(Step::Change(Change::Remove(3)))
    );
    assert_eq!(step(&cluster, &spec, 3, &[], &[empty(3, 3, &[])]), None, "it runs");
    assert_eq!(
        step(&cluster, &spec, 3, &[2, 3], &[empty(3, 3, &[])]),
        None,
        "no majority would remain"
    );
    let at_its_address = Report { peer_urls: member(3).peer_urls, ..empty(4, 3, &[]) };
    assert_eq!(step(&cluster, &spec, 3, &[3], &[at_its_address]), None, "it may only be stopped");
}

#[test]
fn no_member_is_added_promoted_or_removed_while_members_differ() {
    let learner = Member { is_learner: true, ..member(4) };
    let three = Cluster::restore(9, (1..=3).map(member));
    let four = Cluster::restore(9, (1..=3).map(member).chain([learner]));
    for (cluster, size, waiting) in
        [(&three, 5, vec![empty(4, 5, &[])]), (&four, 5, Vec::new()), (&three, 1, Vec::new())]
    {
        let spec = Spec { size, ..Spec::default() };
        let next = |differ| step_while(differ, (cluster, &spec), size, &[], &waiting);
        assert!(matches!(next(false), Some(Step::Change(_))), "{:?}", next(false));
        assert!(matches!(next(true), Some(Step::Wait(_))), "{:?}", next(true));
    }
}

#[test]
fn stopped_learner_makes_room_only_for_a_spare() {
    let learner = Member { is_learner: true, ..member(3) };
    let cluster = Cluster::restore(9, [member(1), member(2), learner]);
    let next = |down: &[u64], waiting: &[Report]| {
        step(&cluster, &Spec { size: 3, ..Spec::default() }, 3, down, waiting)
    };
    assert_eq!(next(&[3], &[]), None);
    assert_eq!(next(&[3], &[empty(4, 3, &[])]), Some(Step::Change(Change::Remove(3))));
}

#[test]
fn ordinary_cluster_admits_only_the_successor_of_a_repaired_member() {
    let former = Some(Former { cluster: 9, id: 3, history: 0, is_damaged: true });
    let state = State::Waiting(Waiting { former, ..Waiting::default() });
    let copy = [Report { state, ..empty(7, 0, &[]) }];
    let joiner = [Report { peer_urls: member(3).peer_urls, ..copy[0].clone() }];
    let mut cluster = Cluster::restore(9, (1..=2).map(member)).with_removed([3]);
    assert_eq!(
        step(&cluster, &Spec::default(), 0, &[], &joiner),
        None,
        "an operator has removed it"
    );

    let spec = Spec::default().with_repair(&member(3), 0);
    assert_eq!(step(&cluster, &spec, 0, &[], &copy), None, "it is at another address");
    let Some(Step::Store(spec)) = step(&cluster, &spec, 0, &[], &joiner) else {
        panic!("the ID is stored first")
    };
    let learner = Member { id: 107, is_learner: true, ..member(3) };
    assert_eq!(
        step(&cluster, &spec, 0, &[], &joiner),
        Some(Step::Change(Change::Add(learner.clone())))
    );
    cluster.insert(learner);
    assert_eq!(step(&cluster, &spec, 0, &[], &[]), Some(Step::Change(Change::Promote(107))));
    cluster.remove(107);
    assert_eq!(
        step(&cluster, &spec, 0, &[], &[Report { id: 108, ..joiner[0].clone() }]),
        None,
        "only once"
    );
}

#[test]
fn only_repairs_of_the_last_day_count() {
    let hours = |count: u64| count * 3_600_000;
    let spec = [0, 20, 23]
        .iter()
        .fold(Spec::default(), |spec, at| spec.with_repair(&member(2), hours(*at)));
    assert!(spec.is_repeated("m2", hours(23)) && !spec.is_repeated("m1", hours(23)));
    assert_eq!(spec.recent_repairs(hours(25)), 2);
}

#[test]
fn resize_takes_a_size_or_names() {
    assert_eq!(Resize::parse("5"), Ok(Resize { size: 5, names: Vec::new() }));
    assert_eq!(Resize::parse("x-10, x-9,x-0").unwrap().names, ["x-0", "x-9", "x-10"]);
    for bad in ["", "0", "2", "9", "a,b", "a,a,b", "a,,b"] {
        assert!(Resize::parse(bad).is_err(), "{bad}");
    }
}

#[test]
fn malformed_reports_are_rejected() {
    let report = empty(1, 3, &[]);
    assert_eq!(Report::decode(&report.encode()).as_ref(), Some(&report));
    let even = Report::of_command(0, Some(Resize { size: 2, names: Vec::new() }));
    for bad in
        [Report { id: 0, ..report.clone() }, Report { name: "x".repeat(5_000), ..report }, even]
    {
        assert_eq!(Report::decode(&bad.encode()), None);
    }
}

#[test]
fn refused_copies_advise_no_forced_start_while_the_leader_serves() {
    let waiting = Waiting {
        former: Some(Former { cluster: 9, id: 2, history: 5, is_damaged: true }),
        has_data: true,
        ..Waiting::default()
    };
    let other_copy = Report { state: State::Waiting(waiting), ..empty(2, 0, &[]) };
    let decision =
        decide(&mut former(0, 9, 5, true), &[running(1, &[1, 2, 3]), other_copy], 10_000);
    assert!(decision.starts_with("waiting for the leader m1"), "{decision}");
}

#[test]
fn message_names_a_member_without_a_name_by_its_id() {
    let member = |id, name: &str| Member { id, name: name.to_owned(), ..Member::default() };
    assert_eq!(join_member_names(&[member(1, "m1"), member(0xabc, "")]), "m1, abc");
}

//! The work of a turn under a flood, by the number of busy connections.

use prost::Message;

use super::flood::{Flood, PUT, RANGE, op, put};
use crate::apply::envelope::Kind;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{CompactionRequest, RangeRequest, TxnRequest};
use crate::rpc::limits::{QUANTUM_COST, TURN_COST};

/// The highest cost of some turns, after the first ones have counted the connections.
fn highest_cost(flood: &mut Flood) -> u64 {
    let cost = |flood: &Flood| flood.fixture.server.node().applier.store.cost();
    (0..2).for_each(|_| flood.turn());
    let turn = |_| {
        let before = cost(flood);
        flood.turn();
        cost(flood) - before
    };
    let highest = (0..4).map(turn).max().unwrap();
    assert!(!flood.open.is_empty(), "the flood has ended too early");
    highest
}

fn begin_list_flood(flood: &mut Flood) {
    flood.fill(2_000, 1);
    let list = RangeRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        min_mod_revision: i64::MAX,
        serializable: true,
        ..Default::default()
    };
    (0..2_000).for_each(|call| flood.call(call % flood.peers.len(), RANGE, &list));
}

#[test]
fn entries_that_are_late_get_the_time_of_a_list_flood() {
    let mut flood = Flood::new(20);
    begin_list_flood(&mut flood);
    // These stand for the writes of other members, which do not wait in this scheduler.
    for n in 0..8_000 {
        let nth = |at| op(Request::RequestPut(put(&format!("other/{n}/{at}"), Vec::new())));
        let txn = TxnRequest { success: (0..20).map(nth).collect(), ..Default::default() };
        flood.fixture.server.node_mut().propose(Kind::Txn, &txn.encode_to_vec()).unwrap();
    }
    let [early, late, later] = [0, 40, 1_000].map(|pause_ms| {
        let waiting = |it: &Flood| [it.fixture.server.node().pending_proposals(), it.open.len()];
        flood.fixture.now_ms += pause_ms;
        (0..3).for_each(|_| flood.turn());
        let before = waiting(&flood);
        (0..5).for_each(|_| flood.turn());
        [0, 1].map(|at| before[at] - waiting(&flood)[at])
    });
    assert!(2 * late[0] > 3 * early[0], "entries: {early:?}, then {late:?}");
    assert!((1..early[1]).contains(&late[1]), "lists: {early:?}, then {late:?}");
    assert!(2 * later[1] < late[1], "lists: {late:?}, then {later:?}");
}

#[test]
fn late_entries_that_take_a_turn_each_do_not_wait_for_lists_in_each() {
    let mut flood = Flood::new(20);
    begin_list_flood(&mut flood);
    let node = flood.fixture.server.node_mut();
    let first = node.applier.mvcc.current_revision() + 1;
    for revision in first..first + 1_000 {
        let compaction = CompactionRequest { revision, physical: false }.encode_to_vec();
        node.propose(Kind::Put, &put("a", Vec::new()).encode_to_vec()).unwrap();
        node.propose(Kind::Compaction, &compaction).unwrap();
    }
    flood.expect_turns_until(|it| it.fixture.server.node().late_apply_ms().is_some());
    let before = flood.open.len();
    (0..300).for_each(|_| flood.turn());
    assert!(flood.fixture.server.node().late_apply_ms().is_some());
    let lists = before - flood.open.len();
    assert!((20..200).contains(&lists), "{lists}");
}

#[test]
fn compactions_of_earlier_revisions_share_a_turn() {
    let mut flood = Flood::new(1);
    flood.fill(1_000, 1);
    for revision in (1..=1_000).chain([1; 1_000]) {
        let compaction = CompactionRequest { revision, physical: false }.encode_to_vec();
        flood.fixture.server.node_mut().propose(Kind::Compaction, &compaction).unwrap();
    }
    assert!(flood.expect_turns_until(|it| it.fixture.server.node().pending_proposals() == 0) < 50);
}

#[test]
fn turns_of_a_list_flood_are_short_unless_it_has_many_connections() {
    let [few, many] = [20, 400].map(|connections| {
        let mut flood = Flood::new(connections);
        begin_list_flood(&mut flood);
        highest_cost(&mut flood)
    });
    assert!(few <= TURN_COST / 3 + 2 * QUANTUM_COST, "{few}");
    assert!(many >= TURN_COST * 5 / 6, "{many}");
}

#[test]
fn write_flood_of_few_connections_has_half_as_many_open_proposals() {
    let [few, many] = [20, 400].map(|connections| {
        let mut flood = Flood::new(connections);
        let put = put("key", Vec::new());
        (0..30_000).for_each(|call| flood.call(call % connections, PUT, &put));
        let open = |_| {
            flood.turn();
            flood.fixture.server.node().pending_proposals()
        };
        (0..10).map(open).skip(5).max().unwrap()
    });
    assert!(3 * few < 2 * many, "{few} and {many}");
}

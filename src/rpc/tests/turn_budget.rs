//! The work of a turn under a flood, by the number of busy connections.

use super::flood::{Flood, PUT, RANGE, put};
use crate::proto::etcdserverpb::RangeRequest;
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

#[test]
fn turns_of_a_list_flood_are_short_unless_it_has_many_connections() {
    let [few, many] = [20, 400].map(|connections| {
        let mut flood = Flood::new(connections);
        flood.fill(2_000, 1);
        let list = RangeRequest {
            key: "key/".into(),
            range_end: "key0".into(),
            min_mod_revision: i64::MAX,
            ..Default::default()
        };
        (0..2_000).for_each(|call| flood.call(call % connections, RANGE, &list));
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

//! Greedy clients send random expensive requests. No turn may be long, no leader may change, and every client must make
//! progress. All other runs check the cost of their turns too.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;
use ringd::client::Method;
use ringd::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use ringd::proto::etcdserverpb::request_op::Request;
use ringd::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};

use crate::client::Role;
use crate::params::Params;
use crate::random::Random;
use crate::runs::{quiet_params, seeds};
use crate::watches::WatchSpec;
use crate::world::World;

/// One unit of cost stands for a nanosecond.
const TURN_COST_MAX: u64 = 12_000_000;
const GREEDY_CLIENTS: u64 = 3;
/// Each greedy client writes this many times 4,096 keys. Deleting them at once would exceed `TURN_COST_MAX`.
const BATCHES: usize = 10;

pub enum Expensive {
    Keys(Request),
    Lease(Method, Vec<u8>),
    Watch(WatchSpec),
}

impl World {
    pub fn cost(&mut self, id: u64) -> u64 {
        ringd::internals::cost(self.process(id).server.node())
    }

    /// Checks the work of a turn. `before` is the [`World::cost`] at its beginning.
    pub fn charge_turn(&mut self, id: u64, before: u64) {
        let cost = self.cost(id) - before;
        self.require_that(
            cost <= TURN_COST_MAX,
            format_args!("a turn of member {id} costs {cost}"),
        );
        let states = ringd::internals::falls_behind(self.process(id).server.node());
        for (what, is_so) in
            ["turns of full followers", "turns with held entries"].into_iter().zip(states)
        {
            if is_so {
                self.count(what);
            }
        }
        if self.params.is_overloaded {
            self.process(id).paused_until_us = self.now_us + cost / 1_000;
        }
    }
}

fn txn(compare: Vec<Compare>, requests: impl IntoIterator<Item = Request>) -> Request {
    let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    Request::RequestTxn(TxnRequest { compare, success, failure: Vec::new() })
}

/// The requests of the greedy client `number`. It fills a prefix of its own, works on it, and empties it.
fn script(number: u64, random: &mut Random) -> VecDeque<Expensive> {
    let (key, range_end) = (Bytes::from(format!("g{number}/")), Bytes::from(format!("g{number}0")));
    let lease = (number << 32) as i64;
    let put = |name: String| PutRequest {
        key: format!("g{number}/{name}").into(),
        lease,
        ..Default::default()
    };
    let range =
        RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    let grant = LeaseGrantRequest { id: lease, ttl: 1_000 }.encode_to_vec();
    let mut script = VecDeque::from([Expensive::Lease(Method::LeaseGrant, grant)]);
    for batch in 0..BATCHES {
        let puts = |row: usize| {
            (0..64).map(move |n| Request::RequestPut(put(format!("{batch}/{row}/{n}"))))
        };
        script.push_back(Expensive::Keys(txn(
            Vec::new(),
            (0..64).map(|row| txn(Vec::new(), puts(row))),
        )));
    }
    let large = |n: usize| put(format!("large/{n}"));
    for n in 0..12 {
        let value = seeded::Random::new(n as u64).document(400_000).into();
        script.push_back(Expensive::Keys(Request::RequestPut(PutRequest { value, ..large(n) })));
    }
    for round in 0..6 {
        let own = Request::RequestPut(put(format!("round/{round}")));
        let sort_target = random.pick(&[1, 2, 3, 4]);
        let first = Request::RequestRange(RangeRequest {
            limit: 1,
            sort_order: 1,
            sort_target,
            ..range.clone()
        });
        let exists = Compare {
            result: CompareResult::Greater as i32,
            target: CompareTarget::Version as i32,
            key: key.clone(),
            range_end: range_end.clone(),
            target_union: Some(TargetUnion::Version(0)),
        };
        let keep = |n: usize| Request::RequestPut(PutRequest { ignore_value: true, ..large(n) });
        script.push_back(Expensive::Keys(match random.below(5) {
            0 => first,
            1 => Request::RequestRange(range.clone()),
            2 => txn(Vec::new(), [own, first]),
            3 => txn(vec![exists; 5], [own]),
            _ => txn(Vec::new(), (0..12).map(keep).chain([own])),
        }));
    }
    let prev_kv = random.one_in(2);
    let delete = DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv };
    script.push_back(Expensive::Watch(WatchSpec {
        key,
        range_end,
        no_put: false,
        no_delete: false,
        prev_kv,
    }));
    script.push_back(match random.below(3) {
        0 => {
            Expensive::Lease(Method::LeaseRevoke, LeaseRevokeRequest { id: lease }.encode_to_vec())
        }
        1 => Expensive::Keys(Request::RequestDeleteRange(delete)),
        _ => Expensive::Keys(txn(Vec::new(), [Request::RequestDeleteRange(delete)])),
    });
    script
}

#[test]
fn expensive_requests_make_no_long_turn_and_stop_no_client() {
    for seed in seeds(3) {
        let params = Params {
            is_overloaded: true,
            threads: if seed % 3 == 2 { 3 } else { 1 },
            turn_us: 0,
            clients: GREEDY_CLIENTS + 2,
            think_us: 20_000,
            // A modest client gives up after this time.
            client_timeout_us: 500_000,
            // Puts, ranges, grants and renewals.
            requests: [4, 0, 0, 4, 0, 1, 0, 2, 0, 0],
            overlaps: 0,
            slow_watchers: 0,
            older: 0,
            corrupt_check_ms: None,
            ..quiet_params(1_000)
        };
        let mut world = World::new(seed, params);
        world.run_until(5_000_000);
        let progress = |world: &World| {
            let kinds = [
                "requests given up",
                "requests refused",
                "requests timed out",
                "connections broken",
            ];
            (kinds.map(|it| world.counts.get(it).copied()), world.invariants.last_leader())
        };
        let before = progress(&world);
        for number in 1..=GREEDY_CLIENTS {
            let client = world.client(number);
            client.role = Role::Greedy(script(number, &mut client.random));
            client.client_timeout_us = 7_000_000;
        }
        world.run_until_passed(30_000_000, |world| {
            let events = world.counts.get("events watched").copied().unwrap_or(0);
            let is_done = events >= GREEDY_CLIENTS * BATCHES as u64 * 4_096;
            is_done.then_some(()).ok_or(format!("only {events} deletions are watched"))
        });
        assert_eq!(progress(&world), before, "seed {seed}");
    }
}

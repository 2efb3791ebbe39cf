//! Uses the random requests of the differential test as load for a cluster. Hashes then show whether all members have
//! applied them identically.

use std::time::Duration;

use bytes::Bytes;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::etcdserverpb::request_op::Request as Op;

use crate::client::Client;
use crate::differential::generate::{Generator, Limits, Step, World};
use crate::differential::request::{Placeholders, Request, Response};
use crate::traffic::{OTHERS, Shared};
use seeded::Random;

pub struct Requests {
    generator: Generator,
    world: World,
}

impl Requests {
    pub fn new(seed: u64) -> Requests {
        // Seed 0 has the default limits.
        let limits = Limits::of_seed(0);
        let world = World { revision: 1, compacted: 0, compactions: Vec::new(), member: 1, limits };
        Requests { generator: Generator::new(seed), world }
    }

    /// Generates the next group of related requests, omitting membership changes and blocking calls.
    pub fn next(&mut self) -> Vec<Request> {
        let requests = self.generator.next(&self.world).into_iter().flat_map(|step| match step {
            Step::Calls(requests) => requests,
            Step::Gateway { request, .. } => vec![request],
            _ => Vec::new(),
        });
        let wanted = [".KV/", ".Lease/", ".Auth/", "/Alarm", "/HashKV"];
        requests.filter(|request| wanted.iter().any(|part| request.path().contains(part))).collect()
    }

    /// Sends a request, updates the generator's model, and returns the gRPC status code.
    pub async fn send(&mut self, client: &Client, request: &Request) -> i32 {
        let mut response =
            Response::of(request, request.send(client).await, &mut Placeholders::default());
        self.world.revision = self.world.revision.max(response.revision().unwrap_or(0));
        if let (Request::Compact(compaction), 0) = (request, response.code()) {
            self.world.compacted = compaction.revision;
        }
        response.code()
    }
}

/// Sends random requests alongside the traffic until it stops, without touching its keys. Returns the number of
/// successful requests.
pub async fn beside(traffic: &Shared, seed: u64) -> u64 {
    let (mut requests, mut rng) = (Requests::new(seed), Random::new(seed));
    let mut succeeded = 0;
    while !traffic.stopped() {
        let some = async {
            let Ok(client) = Client::try_connect(traffic.endpoint(&mut rng)).await else { return };
            for mut request in (0..5).flat_map(|_| requests.next()).collect::<Vec<_>>() {
                match &mut request {
                    Request::Alarm(_) => continue,
                    Request::Compact(compaction) if compaction.revision >= traffic.watched() => {
                        continue;
                    }
                    Request::Put(put) => confine(&mut put.key, &mut Bytes::new()),
                    Request::DeleteRange(delete) => confine(&mut delete.key, &mut delete.range_end),
                    Request::Txn(txn) => confine_txn(txn),
                    _ => {}
                }
                succeeded += u64::from(requests.send(&client, &request).await == 0);
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), some).await;
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    succeeded
}

/// Prefixes a key range with [`OTHERS`], so that it cannot overlap the traffic's keys.
fn confine(key: &mut Bytes, end: &mut Bytes) {
    if *end == "\0" {
        *end = Bytes::from_static(b"\xff\xff\xff");
    }
    for bound in [key, end].into_iter().filter(|bound| !bound.is_empty()) {
        *bound = [OTHERS, bound].concat().into();
    }
}

fn confine_txn(txn: &mut pb::TxnRequest) {
    for compare in &mut txn.compare {
        confine(&mut compare.key, &mut compare.range_end);
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure).filter_map(|op| op.request.as_mut()) {
        match op {
            Op::RequestRange(range) => confine(&mut range.key, &mut range.range_end),
            Op::RequestPut(put) => confine(&mut put.key, &mut Bytes::new()),
            Op::RequestDeleteRange(delete) => confine(&mut delete.key, &mut delete.range_end),
            Op::RequestTxn(inner) => confine_txn(inner),
        }
    }
}

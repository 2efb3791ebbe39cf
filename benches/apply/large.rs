//! Measures the time to apply one entry that touches very many keys. The entry is applied atomically, and no other
//! request is served meanwhile.

use std::time::Duration;

use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};

use crate::Fixture;
use crate::cpu::cpu_time;

const KEYS: u64 = 1_000_000;
const LEASED: u64 = 200_000;
const LEASE: i64 = 7;
/// Runs per case. The median and the maximum are printed.
const ROUNDS: usize = 5;

pub fn measure() {
    println!("apply/large: median and longest of {ROUNDS}, ms of the processor");
    let delete = DeleteRangeRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        ..DeleteRangeRequest::default()
    };
    let delete = (Kind::DeleteRange, delete.encode_to_vec());
    let revoke = (Kind::LeaseRevoke, LeaseRevokeRequest { id: LEASE }.encode_to_vec());
    let cases = [
        ("deletion of 1,000,000 keys", KEYS, 0, delete),
        ("revocation of a lease with 200,000 keys", LEASED, LEASE, revoke),
    ];
    for (name, keys, lease, (kind, request)) in cases {
        let mut fixture = Fixture::empty();
        let mut times: Vec<Duration> = (0..ROUNDS)
            .map(|_| {
                fill(&mut fixture, keys, lease);
                let begun = cpu_time();
                fixture.apply(kind, &request);
                fixture.applier.commit().expect("a sound store");
                cpu_time() - begun
            })
            .collect();
        times.sort_unstable();
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        println!("  {name}: {:.1}, {:.1}", ms(times[ROUNDS / 2]), ms(times[ROUNDS - 1]));
    }
}

/// Writes the keys, attached to `lease` unless it is 0. Ends with a checkpoint, because most keys of a real server are
/// on disk too.
fn fill(fixture: &mut Fixture, keys: u64, lease: i64) {
    if lease != 0 {
        let grant = LeaseGrantRequest { id: lease, ttl: 100_000 };
        fixture.apply(Kind::LeaseGrant, &grant.encode_to_vec());
    }
    for key in 0..keys {
        let key = format!("key/{key:010}").into();
        let put = PutRequest { key, value: vec![b'v'; 32].into(), lease, ..Default::default() };
        fixture.apply(Kind::Put, &put.encode_to_vec());
        if fixture.index.is_multiple_of(1_000) {
            fixture.commit();
        }
    }
    fixture.commit();
    fixture.disk.checkpoint(&mut fixture.applier.store);
}

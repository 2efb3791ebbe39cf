//! A series of requests whose responses exceed 1 MiB, so that the server streams them in chunks.
//!
//! The keys sort before those of other requests and are deleted at the end, so few other responses contain them.

use std::collections::VecDeque;

use bytes::Bytes;
use ringd::proto::etcdserverpb::request_op::Request;
use ringd::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::random::Random;

/// Responses with more bytes than this are counted as large in the simulator's report.
pub const LARGE_BYTES: usize = 1 << 20;

pub const VALUE_BYTES: usize = 250_000;
/// Possible numbers of 250 kB values that a client writes to provoke large responses; each run picks one. Deleting 18
/// such values can produce a watch response above 4 MiB, the size from which the server streams it in chunks.
const VALUES: [usize; 3] = [5, 6, 18];
const READS: usize = 6;

const FIRST_KEY: Bytes = Bytes::from_static(b"j");
const RANGE_END: Bytes = Bytes::from_static(b"k");

pub fn requests(random: &mut Random) -> VecDeque<Request> {
    let mut requests = VecDeque::new();
    for nth in 0..random.pick(&VALUES) {
        let mut value = vec![0; VALUE_BYTES];
        value.chunks_mut(8).for_each(|word| word.copy_from_slice(&random.next_u64().to_le_bytes()));
        let (key, value) = (format!("j{nth}").into(), value.into());
        requests.push_back(Request::RequestPut(PutRequest { key, value, ..Default::default() }));
    }
    requests.extend((0..READS).map(|_| read(random)));
    let delete = DeleteRangeRequest { key: FIRST_KEY, range_end: RANGE_END, prev_kv: true };
    requests.push_back(Request::RequestDeleteRange(delete));
    requests
}

/// Generates a range request: on its own, in a read-only transaction, or in a transaction before a put.
fn read(random: &mut Random) -> Request {
    let range = Request::RequestRange(RangeRequest {
        key: FIRST_KEY,
        range_end: RANGE_END,
        sort_order: random.pick(&[0, 0, 1, 2]),
        sort_target: random.pick(&[0, 0, 3, 4]),
        serializable: random.one_in(4),
        ..RangeRequest::default()
    });
    let put = Request::RequestPut(PutRequest { key: FIRST_KEY, ..PutRequest::default() });
    let requests = match random.below(4) {
        0 => vec![range],
        1 => vec![range, put],
        _ => return range,
    };
    let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    Request::RequestTxn(TxnRequest { success, ..TxnRequest::default() })
}

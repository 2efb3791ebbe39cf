//! A read at a past revision must pause also among keys that do not exist at that revision.

use prost::Message;

use crate::mvcc::{Chunk, LargeResponse, Mvcc, RangeStream, Reader};
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse};
use crate::store::{MemoryDisk, Options, Store};

/// Returns a revision at which only `a` and `m` exist. After each of them come `count` keys that are deleted by then or
/// created later.
fn sparse(count: usize, key_bytes: usize) -> (Store, Mvcc, i64) {
    let mut store = MemoryDisk::new(256 << 20, &Options::default()).open().unwrap();
    let mut mvcc = Mvcc::open(&store).unwrap();
    let put = |mvcc: &mut Mvcc, store: &mut Store, key: String| {
        mvcc.put(store, &PutRequest { key: key.into(), ..Default::default() }).unwrap();
    };
    ["a", "m"].into_iter().for_each(|key| put(&mut mvcc, &mut store, key.to_owned()));
    let key = |first: char, n: usize| format!("{first}{n:06}{}", "k".repeat(key_bytes));
    (0..count).for_each(|n| put(&mut mvcc, &mut store, key('b', n)));
    let delete = DeleteRangeRequest { key: "b".into(), range_end: "c".into(), prev_kv: false };
    mvcc.delete_range(&mut store, &delete).unwrap();
    let revision = mvcc.current_revision();
    (0..count).for_each(|n| put(&mut mvcc, &mut store, key('n', n)));
    (store, mvcc, revision)
}

/// Runs `step` until it returns true. Each must cost less than a quarter of `scan_cost`.
#[track_caller]
fn in_steps(reader: &Reader<'_>, scan_cost: u64, mut step: impl FnMut() -> bool) {
    loop {
        let before = reader.view().cost();
        let is_done = step();
        let cost = reader.view().cost() - before;
        assert!(cost < scan_cost / 4, "a step costs {cost}, and the whole scan {scan_cost}");
        if is_done {
            return;
        }
    }
}

#[test]
fn reads_pause_among_keys_that_do_not_exist_at_their_revision() {
    for (count, key_bytes) in [(60_000, 0), (1_500, 20_000)] {
        let (store, mvcc, revision) = sparse(count, key_bytes);
        let reader = mvcc.reader(store.view());
        let all =
            RangeRequest { key: "a".into(), range_end: "z".into(), revision, ..Default::default() };
        let before = store.cost();
        reader.range(&all, &mut Vec::new()).unwrap();
        let scan_cost = store.cost() - before;
        for (limit, count_only, sort_order) in
            [(0, false, 0), (1, false, 0), (2, false, 0), (0, true, 0), (0, false, 2)]
        {
            let request = RangeRequest { limit, count_only, sort_order, ..all.clone() };
            let mut out = Vec::new();
            let whole = reader.range(&request, &mut out).unwrap();
            let kvs = RangeResponse::decode(&out[..]).unwrap().kvs;
            let wanted = RangeResponse { header: None, kvs, more: whole.more, count: 2 };

            let mut out = Vec::new();
            in_steps(&reader, scan_cost, || {
                // This count can undo the few later changes, and needs no scan.
                let at_once = (count_only && key_bytes > 0).then_some(whole);
                assert_eq!(reader.range_up_to(&request, 1 << 20, &mut out).unwrap(), at_once);
                true
            });
            let mut large = LargeResponse::of_range(&request, &reader).unwrap();
            in_steps(&reader, scan_cost, || {
                large.try_slice(&reader, 1_000, 1 << 20);
                large.measure(&reader, 1_000).unwrap().is_some()
            });
            in_steps(&reader, scan_cost, || {
                large.write(&reader, 1_000, 1 << 20, &mut out).unwrap()
            });
            assert_eq!(RangeResponse::decode(&out[..]).unwrap(), wanted);

            if sort_order == 0 {
                let (mut stream, mut out) = (RangeStream::new(request, 1 << 20), Vec::new());
                let mut last = Chunk::More;
                in_steps(&reader, scan_cost, || {
                    last = stream.next_chunk(&reader, &mut out).unwrap();
                    matches!(last, Chunk::Last { .. })
                });
                let revision = mvcc.current_revision();
                assert_eq!(last, Chunk::Last { revision, more: wanted.more, count: 2 });
                assert_eq!(RangeResponse::decode(&out[..]).unwrap().kvs, wanted.kvs);
            }
        }
    }
}

//! Values that are stored in chunks. The random tests also cover such values.

use super::fixture::Fixture;
use crate::mvcc::keys::{CHUNKS, REV};
use crate::mvcc::{Progress, Revision, chunks};

fn value(len: usize, seed: usize) -> String {
    (0..len).map(|at| char::from(b'!' + ((at + seed) % 89) as u8)).collect()
}

fn filled(len: usize, count: usize, may_cut: bool) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.mvcc.may_cut = may_cut;
    for number in 0..count {
        fixture.put(&format!("key/{number:012}"), &value(len, number));
    }
    fixture
}

#[test]
fn values_above_1600_bytes_have_at_most_25_percent_space_overhead() {
    for len in (1_600..9_000).step_by(230).chain((9_000..70_000).step_by(3_700)) {
        let count = (1 << 20) / len;
        let each = filled(len, count, true).store.in_use_bytes() as usize / count;
        assert!(each <= (len + 16) * 5 / 4, "{each} bytes for a value of {len}");
    }
}

#[test]
fn chunked_records_reassemble_to_the_original_bytes() {
    for len in [1_700, 2_900, 4_100, 8_200, 20_000, 49_200] {
        let (mut cut, whole, mut copy) =
            (filled(len, 20, true), filled(len, 20, false), Fixture::new());
        cut.reopen();
        let (cut, whole) = (cut.store.view(), whole.store.view());
        assert_eq!((cut.counted(CHUNKS), whole.entries(CHUNKS)), (20, 0), "{len}");
        assert_eq!(chunks::unchunked_size(cut, REV), (whole.entries(REV), whole.bytes(REV)));
        for key in (2..22).map(|main| Revision::new(main, 0).to_bytes()) {
            let record = whole.get(REV, &key).unwrap().unwrap();
            assert!(chunks::put_chunked(&mut copy.store, REV, &key, record).unwrap());
            for view in [cut, copy.store.view()] {
                let stored = view.get(REV, &key).unwrap().unwrap();
                assert_eq!(chunks::unchunked(view, REV, &key, stored).unwrap(), record);
            }
        }
    }
}

#[test]
fn compaction_frees_the_chunks_of_deleted_large_values() {
    let mut fixture = filled(5_000, 50, true);
    let revision = fixture.delete("key/000000000001", "key0");
    fixture.compact(revision).unwrap();
    while fixture.mvcc.compact_step(&mut fixture.store, 7).unwrap() == Progress::More {}
    assert_eq!(
        (fixture.store.view().counted(CHUNKS), fixture.store.view().entries(CHUNKS)),
        (1, 2)
    );
}

#[test]
fn missing_value_chunk_is_reported_as_corruption() {
    let mut fixture = filled(5_000, 1, true);
    let revision = Revision::new(2, 0);
    assert_eq!(
        fixture.reader().stored(revision).unwrap().value().unwrap(),
        value(5_000, 0).as_bytes()
    );
    assert!(fixture.store.delete(CHUNKS, &[&revision.to_bytes()[..], &[1]].concat()).unwrap());
    assert!(fixture.reader().stored(revision).unwrap().whole().is_err());
}

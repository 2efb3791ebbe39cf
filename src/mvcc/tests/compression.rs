//! Compressed values and differences. The random tests also cover such values.

use std::collections::BTreeSet;

use prost::Message;
use seeded::Random;

use super::fixture::Fixture;
use crate::mvcc::compression::Base;
use crate::mvcc::keys::{BASES, REV};
use crate::mvcc::record::{COMPRESSED_VALUE_BYTES_MAX, Record};
use crate::mvcc::{Import, LargeResponse, Mvcc, Revision, export, lz4};
use crate::proto::etcdserverpb::range_request::SortTarget;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};

fn compressing() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.mvcc.set_compression(true);
    fixture
}

/// Puts `value` under the key `k`, checks that it reads back, and returns its revision.
fn put(fixture: &mut Fixture, value: &[u8]) -> i64 {
    let request =
        PutRequest { key: "k".into(), value: value.to_vec().into(), ..Default::default() };
    let revision = fixture.put_request(&request).unwrap().revision;
    assert!(fixture.get("k").unwrap().value == value);
    revision
}

fn bases(fixture: &Fixture) -> u64 {
    fixture.store.view().counted(BASES)
}

/// Checks that the store has exactly as many bases as its records use.
pub fn expect_no_unused_base(fixture: &Fixture) {
    let mut cursor = fixture.store.view().cursor(REV);
    let (mut used, mut found) = (BTreeSet::new(), cursor.first().unwrap());
    while found {
        used.extend(
            Base::of(&Record::decode(cursor.value().unwrap()).unwrap()).map(Base::revision),
        );
        found = cursor.next().unwrap();
    }
    assert_eq!(bases(fixture), used.len() as u64);
}

#[test]
fn small_update_takes_little_space_at_any_value_size() {
    for len in [4_000, 9_000, 16_384, 70_000, 1_500_000] {
        let (mut fixture, mut random) = (compressing(), Random::new(1));
        put(&mut fixture, &random.document(len));
        let first = fixture.store.entry_bytes() as usize;
        assert!(first < len * 2 / 3, "{first} bytes for a value of {len}");
        // The insertion moves all later content.
        put(&mut fixture, &[&[b'+'; 100][..], &random.document(len)].concat());
        let update = fixture.store.entry_bytes() as usize - first;
        assert!(update < len / 12, "{update} bytes for an update of {len}");
    }
}

#[test]
fn small_huge_and_incompressible_values_are_stored_as_without_compression() {
    let mut random = Random::new(2);
    let letters = noise(&mut random, 9_000, 64);
    let huge = vec![0; COMPRESSED_VALUE_BYTES_MAX + 1];
    for value in [random.document(500), random.bytes(9_000), letters, huge] {
        let (mut on, mut off) = (compressing(), Fixture::new());
        [&mut on, &mut off].into_iter().for_each(|fixture| _ = put(fixture, &value));
        assert_eq!((bases(&on), on.store.entry_bytes()), (0, off.store.entry_bytes()));
    }
}

/// Text that lz4 cannot shrink, from an alphabet of this size.
fn noise(random: &mut Random, len: usize, alphabet: u8) -> Vec<u8> {
    random.bytes(len).iter().map(|byte| b'0' + byte % alphabet).collect()
}

#[test]
fn similar_versions_of_hex_or_base64_text_are_stored_as_differences() {
    for (len, alphabet) in [(5_000, 16), (5_000, 64), (100_000, 64)] {
        let (mut fixture, mut random) = (compressing(), Random::new(11));
        let (mut value, mut revision) = (noise(&mut random, len, alphabet), 0);
        for _ in 0..500 {
            let at = random.index(len - 8);
            value[at..at + 8].copy_from_slice(&noise(&mut random, 8, alphabet));
            revision = put(&mut fixture, &value);
        }
        let bytes = fixture.store.entry_bytes() as usize;
        assert!(bytes < 500 * len / 6, "{bytes} bytes for versions of {len}");
        fixture.compact_fully(revision);
        fixture.reopen();
        assert!(fixture.get("k").unwrap().value == value);
        assert_eq!(bases(&fixture), 1);
    }
}

#[test]
fn unrelated_versions_of_text_that_does_not_compress_get_no_base() {
    let (mut fixture, mut random) = (compressing(), Random::new(12));
    (0..20).for_each(|_| _ = put(&mut fixture, &noise(&mut random, 5_000, 64)));
    assert_eq!(bases(&fixture), 0);
}

#[test]
fn sampling_tells_random_bytes_from_documents() {
    let mut random = Random::new(3);
    for len in (512..40_000).step_by(97) {
        assert!(lz4::looks_random(&random.bytes(len)), "{len}");
        assert!(!lz4::looks_random(&random.document(len)), "{len}");
    }
}

#[test]
fn cost_of_a_read_does_not_grow_with_the_number_of_updates() {
    let (mut fixture, mut random) = (compressing(), Random::new(4));
    for _ in 0..1_000 {
        put(&mut fixture, &random.document(9_000));
        let before = fixture.store.page_lookups();
        fixture.get("k");
        assert!(fixture.store.page_lookups() - before <= 12);
    }
    assert!((2..20).contains(&bases(&fixture)), "{} bases", bases(&fixture));
}

#[test]
fn large_early_change_is_not_stored_again_with_every_update() {
    let (mut fixture, mut random) = (compressing(), Random::new(5));
    put(&mut fixture, &random.document(6_500));
    (0..200).for_each(|_| _ = put(&mut fixture, &random.document(9_000)));
    assert!(fixture.store.entry_bytes() < 200 * 400, "{} bytes", fixture.store.entry_bytes());
}

#[test]
fn compaction_keeps_a_base_until_no_version_uses_it() {
    let (mut fixture, mut random) = (compressing(), Random::new(6));
    let values = [random.document(9_000), random.document(9_000), random.document(9_000)];
    let revisions = values.each_ref().map(|value| put(&mut fixture, value));
    for revision in revisions {
        fixture.compact_fully(revision);
        fixture.reopen();
        assert_eq!((bases(&fixture), &fixture.get("k").unwrap().value[..]), (1, &values[2][..]));
    }
    let revision = put(&mut fixture, b"small");
    fixture.compact_fully(revision);
    assert_eq!(fixture.store.view().entries(BASES), 0);
}

#[test]
fn compaction_keeps_the_base_of_an_imported_version_that_etcd_failed_to_remove() {
    let (mut source, mut fixture, mut random) = (Fixture::new(), Fixture::new(), Random::new(7));
    (0..3).for_each(|_| _ = put(&mut source, &random.document(9_000)));
    let mut import = Import::default();
    import.compresses = true;
    export::walk(
        source.store.view(),
        Revision::default(),
        usize::MAX,
        false,
        &mut |key, change| {
            import.change(&mut fixture.store, key, change).unwrap();
        },
    )
    .unwrap();
    // A compaction at revision 4 counts as finished, although revision 2 is still there.
    import.finish(&mut fixture.store, 4, 4).unwrap();
    fixture.mvcc = Mvcc::open(&fixture.store).unwrap();
    let revision = put(&mut fixture, b"small");
    fixture.compact_fully(revision);
    assert_eq!(fixture.history()[0], source.history()[0]);
}

#[test]
fn missing_base_is_reported_and_the_key_can_still_be_overwritten() {
    let (mut fixture, mut random) = (compressing(), Random::new(8));
    put(&mut fixture, &random.document(9_000));
    let key = [&Revision::new(2, 0).to_bytes()[..], &[0]].concat();
    assert!(fixture.store.delete(BASES, &key).unwrap());
    assert!(fixture.range(&super::fixture::range("k", "")).unwrap_err().is_fatal());
    put(&mut fixture, &random.document(9_000));
}

/// Page checksums detect such damage first. This tests the decoder alone.
#[test]
fn damaged_record_or_base_never_panics_or_expands_without_limit() {
    let (mut fixture, mut random) = (compressing(), Random::new(9));
    (0..2).for_each(|_| _ = put(&mut fixture, &random.document(1_200)));
    let base = [&Revision::new(2, 0).to_bytes()[..], &[0]].concat();
    let mut errors = 0;
    for (tree, key) in [(REV, &Revision::new(3, 0).to_bytes()[..]), (BASES, &base)] {
        let sound = fixture.store.view().get(tree, key).unwrap().unwrap().to_vec();
        for bit in 0..sound.len() * 8 {
            let mut damaged = sound.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fixture.store.put(tree, key, &damaged, false).unwrap();
            match fixture.reader().stored(Revision::new(3, 0)).and_then(|stored| stored.whole()) {
                Ok(whole) => assert!(whole.len() < 1_300),
                Err(error) => errors += usize::from(error.is_fatal()),
            }
        }
        fixture.store.put(tree, key, &sound, false).unwrap();
    }
    assert!(errors > 100, "{errors}");
}

#[test]
fn short_value_does_not_keep_the_base_of_a_long_one() {
    let (mut fixture, mut random) = (compressing(), Random::new(10));
    put(&mut fixture, &random.document(1_000_000));
    let revision = put(&mut fixture, &random.document(600));
    fixture.compact_fully(revision);
    assert!(fixture.store.entry_bytes() < 1_000, "{} bytes", fixture.store.entry_bytes());
}

#[test]
fn beginning_of_a_long_value_is_read_without_the_rest() {
    let (mut fixture, mut random) = (compressing(), Random::new(11));
    for value in [random.document(300_000), random.document(300_000), random.document(200_000)] {
        let revision = Revision::new(put(&mut fixture, &value), 0);
        let stored = fixture.reader().stored(revision).unwrap();
        for wanted in [1, 32_768, 32_769, value.len() - 1, usize::MAX] {
            let (read, is_whole) = stored.value_beginning(wanted).unwrap();
            assert!(value.starts_with(&read) && is_whole == (read.len() == value.len()));
            assert!(read.len() - wanted.min(value.len()) < 32_768, "{} for {wanted}", read.len());
        }
    }
    assert_eq!(bases(&fixture), 1);
}

#[test]
fn long_values_that_differ_only_at_the_end_are_sorted_by_value() {
    let (mut fixture, text) = (compressing(), Random::new(12).document(70_000));
    let ends = [5, 2, 9, 0, 7, 1, 8, 3, 6, 4];
    for (number, end) in ends.into_iter().enumerate() {
        let (key, value) = (format!("k{number}").into(), [&text[..], &[end]].concat().into());
        fixture.put_request(&PutRequest { key, value, ..Default::default() }).unwrap();
    }
    let request =
        RangeRequest { sort_target: SortTarget::Value as i32, ..super::fixture::range("k", "l") };
    let response = LargeResponse::of_range(&request, &fixture.reader()).unwrap();
    let response = RangeResponse::decode(&response.whole(&fixture.reader()).unwrap()[..]).unwrap();
    assert!(response.kvs.iter().map(|kv| kv.value[text.len()]).eq(0..10));
}

#[test]
fn list_that_exceeds_its_bounds_is_given_up_before_its_values_are_decompressed() {
    let (mut fixture, mut random) = (compressing(), Random::new(13));
    for key in 0..200 {
        let (key, value) = (vec![b'k', key].into(), random.document(8_000).into());
        fixture.put_request(&PutRequest { key, value, ..Default::default() }).unwrap();
    }
    let list = |limit, bytes_max| {
        let request =
            RangeRequest { key: "k".into(), range_end: "l".into(), limit, ..Default::default() };
        let (before, mut out) = (fixture.store.cost(), Vec::new());
        let outcome = fixture.reader().range_up_to(&request, bytes_max, &mut out).unwrap();
        (outcome.map(|_| out.len()), fixture.store.cost() - before)
    };
    for limit in [0, 100] {
        let (Some(len), whole_cost) = list(limit, usize::MAX) else { panic!("no bounds") };
        assert_eq!(list(limit, len).0, Some(len));
        let (refused, cost) = list(limit, len - 1);
        assert!(refused.is_none() && cost < whole_cost / 20, "{cost} of {whole_cost}");
    }
}

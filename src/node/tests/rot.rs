//! A bit flips in a page that was read and verified before, as when Linux drops the page and reads it from a bad disk.
//! Each test flips a bit in every page in turn. The work must then fail, or have the same result as without the flip.

use std::sync::OnceLock;

use bytes::BytesMut;
use seeded::Random;

use crate::apply::export::{Export, Item, Versions};
use crate::apply::{self, Applier};
use crate::archive::{Point, SnapshotName, SnapshotWriter};
use crate::membership::{Cluster, Member};
use crate::mutants::{OldRule, old_rules};
use crate::mvcc::tests::fixture::{delete, op_put, op_range, put, range, with_header};
use crate::mvcc::{
    HashBucket, HashKv, LargeResponse, MvccError, Progress, Reader, Reply, Revision,
};
use crate::node::snapshot::{Database, FormatReader};
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use crate::store::{self, DefragState, MemoryDisk, Op, PAGE_SIZE, PackPosition, PageId};

const KEYS: usize = 300;
const LEASE: i64 = 5;

type Outcome = Result<Vec<u8>, MvccError>;
/// Some work on a store. It calls the function that flips the bit, as late as it can.
type Work = fn(&mut Applier, &dyn Fn()) -> Outcome;

/// Every fiftieth key is too long for a leaf.
fn key(number: usize) -> String {
    format!("k{number:04}{}", "x".repeat(if number % 50 == 49 { 4_000 } else { 40 }))
}

/// Values in leaves, in chunks, in overflow pages, and compressed ones.
fn value(number: usize, version: u8) -> Vec<u8> {
    let mut random = Random::new(number as u64);
    let mut noise = |len| (0..len).map(|_| random.next_u64() as u8).collect::<Vec<u8>>();
    let mut value = match number % 60 {
        1 => noise(5_000),
        2 if number < 60 => noise(70_000),
        3..=5 => noise(1_200).iter().map(|byte| b'a' + byte % 32).collect::<Vec<u8>>().repeat(3),
        _ => noise(60),
    };
    value.push(version);
    value
}

fn request(number: usize, version: u8) -> PutRequest {
    let lease = if number.is_multiple_of(2) { LEASE } else { 0 };
    PutRequest { value: value(number, version).into(), lease, ..put(&key(number), "") }
}

fn open(disk: &MemoryDisk) -> Applier {
    let cluster = Cluster::restore(1, [Member { id: 1, ..Default::default() }]);
    let options =
        apply::Options { lease_ttl_min_s: 2, joins: false, level_max: crate::version::LEVEL };
    let mut applier = Applier::open(disk.open().unwrap(), cluster, 1, options, 0).unwrap();
    applier.mvcc.set_compression(true);
    applier.mvcc.may_cut = true;
    applier
}

/// A store file with two versions of each key, and with free pages before the last ones.
fn image() -> &'static [u8] {
    static IMAGE: OnceLock<Vec<u8>> = OnceLock::new();
    IMAGE.get_or_init(|| {
        let disk = MemoryDisk::new(16 << 20, &store::Options::default());
        let mut applier = open(&disk);
        let Applier { mvcc, store, .. } = &mut applier;
        store.put(store::Tree(7), b"filler", &[0; 100 * PAGE_SIZE], false).unwrap();
        for version in 0..2 {
            for number in (0..KEYS).map(|number| number * 7 % KEYS) {
                mvcc.put(store, &request(number, version)).unwrap();
            }
        }
        store.delete(store::Tree(7), b"filler").unwrap();
        store.commit(1);
        disk.checkpoint(store);
        disk.image()
    })
}

fn everything(reader: Reader<'_>) -> Outcome {
    let mut out = Vec::new();
    reader.range(&range("k", "l"), &mut out)?;
    reader.range(&RangeRequest { keys_only: true, ..range("k", "l") }, &mut out)?;
    let mut keys = reader.keys_of_lease(LEASE);
    while let Some(key) = keys.next()? {
        out.extend_from_slice(key);
    }
    Ok(out)
}

/// A store of which every page was verified, and which a client has just read.
fn verified() -> (MemoryDisk, Applier) {
    let disk = MemoryDisk::with_image(16 << 20, image());
    let applier = open(&disk);
    applier.store.check().unwrap();
    everything(client(&applier, 0)).unwrap();
    (disk, applier)
}

fn client(applier: &Applier, now_ms: u64) -> Reader<'_> {
    applier.mvcc.reader(applier.store.view()).trusting(now_ms)
}

/// The first page of each node and overflow run.
fn live_pages(applier: &Applier) -> Vec<usize> {
    let next = |page: u32| applier.store.next_live(PageId(page));
    let pages = std::iter::successors(next(2), |page| next(page.0 + 1));
    pages.map(|page| page.0 as usize).filter(|page| image()[page * PAGE_SIZE + 16] > 2).collect()
}

fn write(disk: &MemoryDisk, at: usize, data: &[u8]) {
    disk.apply(&Op::Write { offset: at as u64, data: data.to_vec() });
}

/// Runs `work`, and returns its result followed by the content of the store. A bit flips in `page` meanwhile. It is
/// flipped back at the end, so that only damage that has spread remains.
fn run(work: Work, page: Option<usize>) -> Outcome {
    let (disk, mut applier) = verified();
    let is_run = |page: usize| image()[page * PAGE_SIZE + 16] == 5;
    let at = page.map(|page| page * PAGE_SIZE + if is_run(page) { 100 } else { PAGE_SIZE - 2 });
    let flip = || at.into_iter().for_each(|at| write(&disk, at, &[image()[at] ^ 1]));
    let mut result = work(&mut applier, &flip)?;
    at.into_iter().for_each(|at| write(&disk, at, &image()[at..=at]));
    applier.store.commit(2);
    disk.checkpoint(&mut applier.store);
    let applier = open(&disk);
    result.extend(applier.digest().map_or(Vec::new(), |digest| digest.to_be_bytes().to_vec()));
    result.extend(everything(client(&applier, 0)).unwrap_or_default());
    result.push(applier.store.check().is_ok().into());
    Ok(result)
}

/// Returns the number of pages whose damage has stopped `work`, or the first page whose damage changed the result.
fn flip_each_page(work: Work) -> Result<usize, usize> {
    let expected = run(work, None).unwrap();
    let mut stopped = 0;
    for page in live_pages(&verified().1) {
        match run(work, Some(page)) {
            Ok(result) if result == expected => {}
            Err(MvccError::Corruption(error)) if error.page.0 as usize == page => stopped += 1,
            _ => return Err(page),
        }
    }
    Ok(stopped)
}

fn assert_damage_goes_nowhere(work: Work) {
    let stopped = flip_each_page(work).expect("damage in this page has spread");
    assert!(stopped > 0, "the work reads no page");
    old_rules::set(&[OldRule::PageTrustedForEver]);
    let with_mutant = flip_each_page(work);
    old_rules::set(&[]);
    with_mutant.expect_err("the test does not find the mutant");
}

fn body(applier: &Applier, reply: Reply) -> Vec<u8> {
    with_header(&applier.mvcc.reader(applier.store.view()), reply)
}

fn puts(applier: &mut Applier, change: fn(PutRequest) -> PutRequest) -> Outcome {
    let mut out = Vec::new();
    for number in 0..KEYS {
        let reply = applier.mvcc.put(&mut applier.store, &change(request(number, 2)))?;
        out.extend(body(applier, reply));
    }
    Ok(out)
}

/// Covers copy-on-write, long keys, and the bases of compressed values.
fn put_plainly(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    flip();
    puts(applier, |put| put)
}

fn put_with_prev_kv(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    flip();
    puts(applier, |put| PutRequest { prev_kv: true, ..put })
}

fn put_ignoring_value(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    flip();
    puts(applier, |put| PutRequest { ignore_value: true, value: Default::default(), ..put })
}

fn compare_values(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    let compare = |number| Compare {
        key: key(number).into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(value(number, 1).into())),
        ..Default::default()
    };
    let (compare, success) = ((0..KEYS).map(compare).collect(), vec![op_put(put("kept", "1"))]);
    let txn = TxnRequest { compare, success, failure: Vec::new() };
    flip();
    let reply = applier.mvcc.txn(&mut applier.store, &txn, &|_| true)?;
    Ok(body(applier, reply))
}

fn delete_all(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    flip();
    let request = DeleteRangeRequest { prev_kv: true, ..delete("k", "l") };
    let reply = applier.mvcc.delete_range(&mut applier.store, &request)?;
    Ok(body(applier, reply))
}

fn compact(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    let Applier { mvcc, store, .. } = applier;
    mvcc.compact(store, mvcc.current_revision())?;
    mvcc.compact_step(store, 1)?;
    flip();
    while mvcc.compact_step(store, 50)? == Progress::More {}
    Ok(Vec::new())
}

fn defragment(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    flip();
    while applier.store.defrag_step(4)?.state == DefragState::More {}
    let mut at = PackPosition::default();
    while !applier.store.pack_step(&mut at, 4)?.wrapped {}
    Ok(Vec::new())
}

fn send_snapshot(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    let mut out = BytesMut::new();
    let mut readers = [false, true].map(|it| FormatReader::new(applier.store.read_view(), it));
    for reader in &mut readers {
        while reader.plan(&applier.store, 10_000)?.is_none() {}
        reader.read(&applier.store, 1, &mut out)?;
    }
    flip();
    for reader in &mut readers {
        while !reader.is_done() {
            reader.read(&applier.store, 10_000, &mut out)?;
        }
    }
    Ok(out.to_vec())
}

fn send_snapshot_to_etcd(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    let (mut database, mut out) = (Database::begin(applier), BytesMut::new());
    while database.plan(&applier.store, 10_000)?.is_none() {}
    flip();
    while !database.is_done() {
        database.read(&applier.store, 10_000, &mut out)?;
    }
    Ok(out.to_vec())
}

fn back_up(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    let name = SnapshotName {
        at: Point::root(1, 1),
        revision: 1,
        ms: 0,
        cluster: 1,
        parent: 0,
        retention_s: 1,
        writer: 1,
        key: 0,
        timeline: 1,
        bytes: 0,
    };
    let mut writer = SnapshotWriter::begin(applier, name)?;
    let (view, revisions) = writer.read_view();
    let guarded = applier.mvcc.guarded_reader(applier.store.read_guard(view), revisions);
    writer.read_whole(&guarded, flip)
}

fn hash(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    let reader = || applier.mvcc.reader(applier.store.view());
    let (mut keys, mut bucket) = (HashKv::begin(&reader(), 0)?, HashBucket::begin(0));
    keys.step(&reader(), 1)?;
    flip();
    let mut hashes = (None, None);
    while hashes.0.is_none() || hashes.1.is_none() {
        hashes = (keys.step(&reader(), 100)?, bucket.step(&reader(), 100)?);
    }
    Ok(format!("{hashes:?}").into())
}

fn read_a_second_later(applier: &mut Applier, flip: &dyn Fn()) -> Outcome {
    flip();
    everything(client(applier, 900))
}

#[test]
fn bit_flip_after_a_read_is_not_copied_by_a_put() {
    assert_damage_goes_nowhere(put_plainly);
    assert_damage_goes_nowhere(put_ignoring_value);
}

#[test]
fn bit_flip_after_a_read_does_not_reach_prev_kv() {
    assert_damage_goes_nowhere(put_with_prev_kv);
    assert_damage_goes_nowhere(delete_all);
}

#[test]
fn bit_flip_after_a_read_decides_no_comparison() {
    assert_damage_goes_nowhere(compare_values);
}

#[test]
fn bit_flip_after_a_read_gets_no_new_checksum_in_background_work() {
    assert_damage_goes_nowhere(compact);
    assert_damage_goes_nowhere(defragment);
}

#[test]
fn bit_flip_after_a_read_reaches_no_snapshot() {
    assert_damage_goes_nowhere(send_snapshot);
    assert_damage_goes_nowhere(send_snapshot_to_etcd);
}

#[test]
fn bit_flip_after_a_read_reaches_no_backup_or_hash() {
    assert_damage_goes_nowhere(back_up);
    assert_damage_goes_nowhere(hash);
}

#[test]
fn bit_flip_between_the_verification_and_the_copy_reaches_no_backup() {
    let (disk, mut applier) = verified();
    let versions = Versions { cluster: "3.7.0".to_owned(), downgrade: None };
    let (mut export, witness) = (Export::begin(&mut applier, versions), value(7, 1));
    let at = memchr::memmem::find(image(), &witness).unwrap();
    // The first scan reads only the lengths.
    export.rewind();
    let mut copy = |item: Item<'_>| match item {
        Item::Entry(_, bytes) if memchr::memmem::find(bytes, &witness).is_some() => {
            write(&disk, at, &[image()[at] ^ 1])
        }
        _ => {}
    };
    let mut steps = std::iter::repeat_with(|| export.step(&applier.store, usize::MAX, &mut copy));
    assert!(steps.find(|step| !matches!(step, Ok(true))).unwrap().is_err());
}

#[test]
fn bit_flip_reaches_no_client_after_a_second() {
    assert_damage_goes_nowhere(read_a_second_later);
}

#[test]
fn check_finds_a_bit_flip_in_any_verified_page() {
    let check: Work = |applier, flip| {
        flip();
        Ok(applier.store.check().map(|_| Vec::new())?)
    };
    assert_eq!(flip_each_page(check), Ok(live_pages(&verified().1).len()));
}

#[test]
fn clients_stop_trusting_a_page_that_other_work_found_damaged() {
    let (disk, applier) = verified();
    let at = memchr::memmem::find(image(), &value(7, 1)).unwrap();
    write(&disk, at, &[image()[at] ^ 1]);
    assert!(everything(client(&applier, 1)).is_ok(), "the page has a mark");
    applier.store.check().unwrap_err();
    assert!(everything(client(&applier, 1)).is_err());
}

/// Runs every kind of read that a client can ask for, and ignores the results.
fn read_in_every_way(reader: Reader<'_>) {
    let all = || range("k", "l");
    let requests = [
        all(),
        RangeRequest { revision: 200, ..all() },
        RangeRequest { revision: 590, limit: 100, keys_only: true, ..all() },
        RangeRequest { revision: 400, count_only: true, ..all() },
        RangeRequest { sort_target: 4, sort_order: 2, limit: 200, ..all() },
        RangeRequest { sort_target: 1, sort_order: 1, keys_only: true, ..all() },
        range(&key(49), ""),
        range(&key(123), ""),
    ];
    for request in &requests {
        let _ = reader.range_up_to(request, 1 << 20, &mut Vec::new());
        let _ = LargeResponse::of_range(request, &reader).and_then(|it| it.whole(&reader));
    }
    let compare = vec![Compare { key: "k".into(), range_end: "l".into(), ..Default::default() }];
    let txn = TxnRequest { compare, success: vec![op_range(all())], failure: Vec::new() };
    let _ = reader.read_txn_up_to(&txn, 1 << 20);
    let mut changes = reader.changes(Revision::new(KEYS as i64, 0));
    while let Ok(Some(change)) = changes.next() {
        let _ = reader.prev_kv(&change).map(|prev| change.put_event(&mut Vec::new(), 1, prev));
    }
}

#[test]
fn client_read_never_panics_when_a_trusted_page_changes() {
    let (disk, applier) = verified();
    let (pages, mut random) = (live_pages(&applier), Random::new(3));
    let rounds = std::env::var("STORE_EXHAUSTIVE").map_or(150, |_| 10_000);
    for _ in 0..rounds {
        // A read that has failed may have removed marks.
        everything(client(&applier, 0)).unwrap();
        let start = pages[random.below(pages.len() as u64) as usize] * PAGE_SIZE;
        let sound = &image()[start..start + PAGE_SIZE];
        let mut page = sound.to_vec();
        // The header, the slots, or anything.
        let area = [20..32, 32..400, 32..PAGE_SIZE][random.below(3) as usize].clone();
        for _ in 0..[1, 1, 5, 200][random.below(4) as usize] {
            page[area.start + random.below(area.len() as u64) as usize] ^= 1 << random.below(8);
        }
        write(&disk, start, &page);
        read_in_every_way(client(&applier, 0));
        write(&disk, start, sound);
    }
}

/// The number of checksums that `work` verifies.
fn verifications(applier: &mut Applier, work: impl FnOnce(&mut Applier)) -> u64 {
    let before = applier.store.verifications();
    work(applier);
    applier.store.verifications() - before
}

#[test]
fn clients_verify_each_page_once_per_second() {
    let (_disk, mut applier) = verified();
    let pages = live_pages(&applier).len() as u64;
    let mut read_at =
        |now_ms| verifications(&mut applier, |it| _ = everything(client(it, now_ms)).unwrap());
    assert_eq!(read_at(899), 0);
    let all = read_at(900);
    assert!((pages / 2..=pages).contains(&all), "{all} of {pages} pages");
    assert_eq!([read_at(1_700), read_at(1 << 35), read_at(1 << 35)], [0, all, 0]);
}

#[test]
fn put_verifies_only_the_pages_that_it_copies() {
    let (_disk, mut applier) = verified();
    let mut put = |request: PutRequest| {
        verifications(&mut applier, |it| _ = it.mvcc.put(&mut it.store, &request).unwrap())
    };
    // The root and a leaf, in the trees of keys and of revisions.
    assert_eq!(put(request(7, 2)), 4);
    assert_eq!([put(request(7, 3)), put(request(207, 2))], [0, 1]);
    // The leaf with the previous record, and the root and up to two leaves of the bases.
    let compressed = put(request(3, 2));
    assert!((3..=4).contains(&compressed), "{compressed}");
}

#[test]
fn hash_verifies_each_page_about_twice() {
    let (_disk, mut applier) = verified();
    let pages = live_pages(&applier).len() as u64;
    let count = verifications(&mut applier, |it| _ = it.digest().unwrap());
    assert!(count <= 2 * pages, "{count} checksums for {pages} pages");
}

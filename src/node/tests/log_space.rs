//! A log that finds the disk full frees its own segments before the member raises NOSPACE.

use prost::Message;

use super::super::limits::LOG_CHECKPOINT_WAIT_MS;
use super::bed::Bed;
use crate::apply::envelope::Kind;
use crate::proto::etcdserverpb::{AlarmType, DeleteRangeRequest};

/// Writes an entry that fills a twelfth of a segment and adds nothing to the store.
fn write(bed: &mut Bed) {
    let range_end = vec![b'z'; 16_000].into();
    let request = DeleteRangeRequest { key: "z".into(), range_end, prev_kv: false };
    bed.node().propose(Kind::DeleteRange, &request.encode_to_vec()).unwrap();
    bed.settle();
}

/// A member with two segments, none of which a checkpoint covers, on a disk without free space.
fn on_full_disk() -> Bed {
    let mut bed = Bed::new();
    bed.settle();
    bed.defragment();
    while bed.node().log.segments().count() < 2 {
        write(&mut bed);
    }
    bed.disk.space = Some(bed.disk.files().map(|file| bed.disk.read(file).len() as u64).sum());
    bed
}

fn run_store(bed: &mut Bed) {
    for _ in 0..10 {
        bed.turn();
        bed.store_op();
    }
}

fn has_alarm(bed: &mut Bed) -> bool {
    bed.node().applier.alarms.active(AlarmType::Nospace)
}

#[test]
fn checkpoint_frees_a_log_segment_when_creation_hits_a_full_disk() {
    let mut bed = on_full_disk();
    for _ in 0..60 {
        write(&mut bed);
        run_store(&mut bed);
        assert_eq!(bed.node().pending_proposals(), 0);
        assert!(!has_alarm(&mut bed));
    }
    assert!(bed.disk.faults().1 > 0, "no creation has failed");
}

#[test]
fn nospace_is_raised_if_the_checkpoint_to_free_the_log_times_out() {
    let mut bed = on_full_disk();
    while !bed.node().log.is_short_of_space() {
        write(&mut bed);
    }
    bed.settle();
    assert!(!has_alarm(&mut bed));
    bed.now_ms += LOG_CHECKPOINT_WAIT_MS;
    bed.settle();
    assert!(has_alarm(&mut bed));
}

#[test]
fn nospace_is_raised_before_the_log_fills_if_no_checkpoint_can_start() {
    let mut bed = on_full_disk();
    let never_ms = bed.now_ms + 100 * LOG_CHECKPOINT_WAIT_MS;
    bed.node().background.checkpoint.postponed(never_ms);
    for _ in 0..12 {
        write(&mut bed);
    }
    assert!(has_alarm(&mut bed));
}

#[test]
fn checkpoint_frees_a_log_segment_when_a_write_hits_a_full_disk() {
    let mut bed = on_full_disk();
    write(&mut bed);
    bed.put("k", "v");
    bed.turn();
    bed.start_log_ops();
    bed.node().handle_log_write_blocked();
    run_store(&mut bed);
    bed.start_log_ops();
    assert!(bed.is_writing_log());
    assert_eq!(bed.node().log.segments().count(), 1);
}

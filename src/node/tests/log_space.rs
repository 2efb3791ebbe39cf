//! A log that finds the disk full frees its own segments before the member raises NOSPACE.

use prost::Message;

use super::fixture::Fixture;
use crate::apply::envelope::Kind;
use crate::node::limits::LOG_CHECKPOINT_WAIT_MS;
use crate::proto::etcdserverpb::{AlarmType, DeleteRangeRequest};

/// Uses up a twelfth of a WAL segment without growing the store, by proposing a large delete request that matches no
/// key.
fn write(fixture: &mut Fixture) {
    let range_end = vec![b'z'; 16_000].into();
    let request = DeleteRangeRequest { key: "z".into(), range_end, prev_kv: false };
    fixture.node().propose(Kind::DeleteRange, &request.encode_to_vec()).unwrap();
    fixture.settle();
}

/// Returns a member whose disk is full. It has two WAL segments, and can remove neither, because no store checkpoint
/// covers their entries yet.
fn on_full_disk() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.settle();
    fixture.defragment();
    while fixture.node().log.writer.segments().count() < 2 {
        write(&mut fixture);
    }
    fixture.disk.space =
        Some(fixture.disk.files().map(|file| fixture.disk.read(file).len() as u64).sum());
    fixture
}

fn run_store(fixture: &mut Fixture) {
    for _ in 0..10 {
        fixture.turn();
        fixture.store_op();
    }
}

fn has_alarm(fixture: &mut Fixture) -> bool {
    fixture.node().applier.alarms.active(AlarmType::Nospace)
}

#[test]
fn checkpoint_frees_wal_space_when_segment_creation_hits_a_full_disk() {
    let mut fixture = on_full_disk();
    for _ in 0..60 {
        write(&mut fixture);
        run_store(&mut fixture);
        assert_eq!(fixture.node().pending_proposals(), 0);
        assert!(!has_alarm(&mut fixture));
    }
    assert!(fixture.disk.faults().1 > 0, "no creation has failed");
}

#[test]
fn full_disk_raises_nospace_if_freeing_wal_space_takes_too_long() {
    let mut fixture = on_full_disk();
    while !fixture.node().log.writer.is_short_of_space() {
        write(&mut fixture);
    }
    fixture.settle();
    assert!(!has_alarm(&mut fixture));
    fixture.now_ms += LOG_CHECKPOINT_WAIT_MS;
    fixture.settle();
    assert!(has_alarm(&mut fixture));
}

#[test]
fn full_disk_raises_nospace_while_the_wal_still_has_room() {
    let mut fixture = on_full_disk();
    let never_ms = fixture.now_ms + 100 * LOG_CHECKPOINT_WAIT_MS;
    fixture.node().background.checkpoint.postponed(never_ms);
    for _ in 0..12 {
        write(&mut fixture);
    }
    assert!(has_alarm(&mut fixture));
}

#[test]
fn checkpoint_frees_wal_space_when_a_write_hits_a_full_disk() {
    let mut fixture = on_full_disk();
    write(&mut fixture);
    fixture.put("k", "v");
    fixture.turn();
    fixture.start_log_ops();
    fixture.node().handle_log_write_blocked();
    run_store(&mut fixture);
    fixture.start_log_ops();
    assert!(fixture.is_writing_log());
    assert_eq!(fixture.node().log.writer.segments().count(), 1);
}

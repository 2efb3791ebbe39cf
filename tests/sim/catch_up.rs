//! Disk I/O for catching up lagging members: the file of an incoming snapshot, and reads of old entries from the
//! leader's log.

use ringd::node::SnapshotOp;
use ringd::node::io::{self, Io, Queue, SnapshotDone, Work};
use ringd::store::{self, Store};

use crate::disk::{Done, StoreDisk};
use crate::member::Input;
use crate::world::{Event, STALL_LOOK_US, World};

impl World {
    /// Performs the pending disk read of member `id`, if it has one. A leader reads its log files to get entries that a
    /// lagging follower needs and that are no longer in memory. The read takes no simulated time.
    pub fn read_log(&mut self, id: u64) {
        let now = self.io_time(id);
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(process) = member.process.as_mut() else { return };
        let has_read = process.server.drive_one(Queue::LogRead, now, |work| match work {
            Work::LogRead(read) => Some(io::Done::LogRead(member.log_disk.read_part(read))),
            _ => unreachable!("no other queue is polled"),
        });
        if has_read {
            self.count("reads of the log for members that are behind");
        }
    }

    pub fn snapshot_done(&mut self, id: u64, incarnation: u64, op: SnapshotOp) {
        let seed = self.seed;
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.incarnation != incarnation || member.process.is_none() {
            return;
        }
        if member.stalled_until_us > self.now_us {
            let at_us = member.stalled_until_us.min(self.now_us + STALL_LOOK_US);
            self.plan(at_us, id, Event::SnapshotDone(incarnation, op));
            return;
        }
        if op == SnapshotOp::Install {
            self.overtake_witness(id);
            self.life.has_copied_store = true;
        }
        let (member, mut full) = (self.members.get_mut(&id).expect("it runs"), false);
        match &op {
            SnapshotOp::Create if member.free_bytes() < member.store_disk.len() => full = true,
            SnapshotOp::Create => {
                let store_id = member.random.next_u64() ^ seed;
                let image = store::initial_image(&store::Options { store_id });
                member.incoming = Some(StoreDisk::new(image));
            }
            SnapshotOp::Store(op, _) => {
                let is_full = member.store_disk.is_full;
                let disk = member.incoming.as_mut().expect("created before");
                disk.is_full = is_full;
                full = disk.complete(*op) == Done::NoSpace;
            }
            SnapshotOp::Install => {
                member.keep_old_store(self.params.segment_bytes);
                let mut new = member.incoming.take().expect("created before");
                new.has_had_damage = member.store_disk.has_had_damage;
                member.process.as_mut().expect("it runs").had_damaged_file |=
                    member.store_disk.is_damaged();
                member.store_disk = new;
            }
            SnapshotOp::Discard | SnapshotOp::Import(_) => member.incoming = None,
        }
        self.input(id, Input::Snapshot(op, full));
    }

    /// Tells member `id` that disk operation `op` on the file of a snapshot that it is receiving has completed. `full`
    /// means that the operation failed because the disk was full.
    pub fn snapshot_answer(&mut self, id: u64, op: SnapshotOp, full: bool) {
        let now = self.io_time(id);
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(process) = member.process.as_mut() else { return };
        let is_install = op == SnapshotOp::Install;
        let done = match op {
            SnapshotOp::Create if full => SnapshotDone::NoSpace(None),
            SnapshotOp::Create => {
                let (map, len) = member.incoming.as_mut().expect("created").map();
                let store = Store::open(map, len, store::Options::default()).expect("a new store");
                SnapshotDone::Created(Box::new(store))
            }
            SnapshotOp::Store(op, _) if full => SnapshotDone::NoSpace(Some(op)),
            SnapshotOp::Store(op, _) => SnapshotDone::Store(op),
            SnapshotOp::Install => SnapshotDone::Installed,
            SnapshotOp::Discard => SnapshotDone::Discarded,
            SnapshotOp::Import(_) => SnapshotDone::Unusable,
        };
        let applied = process.server.node().applier.applied_index();
        process.server.handle_io(io::Done::Snapshot(done), now);
        if is_install {
            process.skipped.push(applied + 1..process.server.node().applier.applied_index());
            process.is_state_replaced = true;
            self.count("snapshots installed");
        }
    }
}

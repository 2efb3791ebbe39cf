//! Disk I/O for catching up lagging members: the file of an incoming snapshot, and reads of old entries from the
//! leader's log.

use ringd::node::SnapshotOp;
use ringd::store::{self, Store};

use crate::disk::{Done, StoreDisk};
use crate::member::Input;
use crate::world::{Event, STALL_LOOK_US, World};

impl World {
    /// Reads log entries that a lagging member needs and that are no longer in memory. The read takes no simulated
    /// time.
    pub fn read_log(&mut self, id: u64) {
        let Some(member) = self.members.get(&id) else { return };
        let Some(process) = member.process.as_ref() else { return };
        let reads = process.server.node().log_reads();
        if let Some(read) = reads.next() {
            reads.done(member.log_disk.read_part(read));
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
        let mut full = false;
        match &op {
            SnapshotOp::Create if member.store_disk.is_full => full = true,
            SnapshotOp::Create => {
                let store_id = member.random.next() ^ seed;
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
                member.store_disk = member.incoming.take().expect("created before");
            }
            SnapshotOp::Discard | SnapshotOp::Import(_) => member.incoming = None,
        }
        self.input(id, Input::Snapshot(op, full));
    }

    /// Tells the node that an operation on the incoming snapshot's file has completed.
    pub fn snapshot_answer(&mut self, id: u64, op: SnapshotOp, full: bool) {
        let now_us = self.now_us;
        let Some(member) = self.members.get_mut(&id) else { return };
        let now_ms = member.clock.ms(now_us);
        let Some(process) = member.process.as_mut() else { return };
        let node = process.server.node_mut();
        let is_install = op == SnapshotOp::Install;
        match op {
            SnapshotOp::Create if full => node.snapshot_no_space(None),
            SnapshotOp::Create => {
                let (map, len) = member.incoming.as_mut().expect("created").map();
                let store = Store::open(map, len, store::Options::default()).expect("a new store");
                node.snapshot_created(store);
            }
            SnapshotOp::Store(op, _) if full => node.snapshot_no_space(Some(op)),
            SnapshotOp::Store(op, _) => node.snapshot_store_op_done(op),
            SnapshotOp::Install => node.snapshot_installed(now_ms),
            SnapshotOp::Discard => node.snapshot_discarded(),
            SnapshotOp::Import(_) => node.snapshot_unusable(),
        }
        if is_install {
            process.is_state_replaced = true;
            self.count("snapshots installed");
        }
    }
}

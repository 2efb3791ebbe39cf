//! These steps prepare a forced start. One member is down and misses writes and replacements. The data directories may
//! also lose their history ID.

use ringd::internals::volume::File;
use ringd::store::{self, Store};

use crate::member::Member;
use crate::world::World;

/// The tree with the applier's records.
const META: store::Tree = store::Tree(2);

impl World {
    /// Runs until the other members have acknowledged a write that the stopped member `id` lacks.
    pub(super) fn write_without(&mut self, id: u64) {
        let before = self.life.ledger.acknowledged.len();
        (self.member(id).is_kept_down, self.clients_stop) = (true, false);
        self.run_until_passed(20_000_000, |world| {
            let has_written = world.life.ledger.acknowledged.len() > before;
            has_written.then_some(()).ok_or("no write succeeds".to_owned())
        });
        (self.member(id).is_kept_down, self.clients_stop) = (false, true);
    }

    /// Replaces `count` members of a self-managed cluster, so that the stopped member `id` does not know them.
    pub(super) fn replace_without(&mut self, id: u64, count: usize) {
        self.member(id).is_kept_down = true;
        for host in self.wanted_hosts().into_iter().filter(|it| *it != id).take(count) {
            let old = self.members[&host].facts.id;
            self.lose_volume(host);
            self.run_until_passed(90_000_000, |world| {
                let node = world.members[&host].node().filter(|node| node.is_ready());
                let is_new = node.is_some_and(|it| it.raft().id().0 != old && !it.is_learner());
                is_new.then_some(()).ok_or(format!("member {old} is not replaced"))
            });
            self.run_until(self.now_us + 3_000_000);
            self.count("members replaced before a forced start");
        }
        self.member(id).is_kept_down = false;
    }

    /// Makes all running members write a checkpoint, so that no restart replays the entry with the history ID.
    pub(super) fn checkpoint_all(&mut self) {
        for id in self.nodes().map(|(id, _)| id).collect::<Vec<u64>>() {
            self.process(id).server.node_mut().start_defragment();
            self.wake_member(id);
        }
        self.run_until(self.now_us + 3_000_000);
    }

    /// Turns the data of all stopped members into that of release 0.2.0, as far as forks are concerned. The old cluster
    /// then gets no history ID, because the forced member is missing.
    pub(super) fn forget_histories(&mut self) {
        for member in self.members.values_mut().filter(|it| it.has_data && !it.is_damaged()) {
            member.forget_history();
        }
    }
}

impl Member {
    fn forget_history(&mut self) {
        let (map, len) = self.store_disk.map();
        let mut store = Store::open(map, len, store::Options::default()).expect("it is sound");
        for record in ["history", "history/parent", "terms"] {
            store.delete(META, record.as_bytes()).expect("it is sound");
        }
        store.commit(store.committed_mark());
        self.store_disk.finish(&mut store, &mut self.random);
        self.files
            .retain(|file, _| ![File::Peers, File::Outline, File::NextOutline].contains(file));
    }
}

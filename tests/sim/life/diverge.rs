//! A store gets a wrong key under valid checksums, and then decides a transaction by it. The other members apply that entry
//! differently, so this store has the only copy of an acknowledged write. No automatic action may delete it.

use bytes::Bytes;
use prost::Message;
use ringd::apply::envelope::Kind;
use ringd::internals;
use ringd::node::Node;
use ringd::proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use ringd::proto::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, request_op};

use super::ledger::{has_write, lacks_wrong_key};
use super::{LifeEvent, LifeFault};
use crate::member::Member;
use crate::world::{Event, World};

/// An outage that makes a member lag.
const OUTAGE_US: u64 = 25_000_000;

/// A wrong key that has yet to decide a write.
pub struct WrongKey {
    host: u64,
    incarnation: u64,
    key: Bytes,
    /// The applied index at which the key was put.
    index: u64,
    /// The number of the write, once it is proposed.
    write: Option<u64>,
}

impl World {
    pub(super) fn diverge(&mut self, id: u64) -> bool {
        // A majority with the same wrong data could not be told from a right one.
        let right = self.members.values().filter(|it| it.id != id && !it.facts.is_wrong);
        let has_witness = right.filter_map(Member::node).any(|node| node.is_ready());
        let are_all_sound = self.known_voters().all(|id| self.is_sound(id));
        let key = Bytes::from(format!("wrong/{}", self.now_us));
        let member = self.members.get_mut(&id).expect("a member");
        let node = member.process.as_mut().map(|process| process.server.node_mut());
        let Some(node) = node.filter(|node| node.is_ready() && has_witness && are_all_sound) else {
            return false;
        };
        let (applier, put) =
            (&mut node.applier, PutRequest { key: key.clone(), ..Default::default() });
        applier.mvcc.put(&mut applier.store, &put).expect("sound");
        applier.commit().expect("sound");
        let (incarnation, index) = (member.incarnation, applier.applied_index());
        if self.disasters.one_in(2) {
            // This ends with a checkpoint. A crash would otherwise take the key away, and with it every trace of the write.
            node.start_defragment();
            self.life.wrong_key = Some(WrongKey { host: id, incarnation, key, index, write: None });
        }
        if !self.life.injected.has_diverged {
            self.life.injected.first_wrong_index = index;
            self.life.injected.first_wrong_us = self.now_us;
        }
        (member.facts.is_wrong, self.life.injected.has_diverged) = (true, true);
        self.wake_member(id);
        true
    }

    /// After a turn of the host `id`: proposes the transaction once the wrong key is durable, and follows it with a second
    /// fault once it is acknowledged.
    pub fn follow_wrong_key(&mut self, id: u64) {
        let (member, life) = (self.members.get_mut(&id).expect("it has a turn"), &mut self.life);
        let is_own = |it: &&mut WrongKey| (it.host, it.incarnation) == (id, member.incarnation);
        let Some(wrong) = life.wrong_key.as_mut().filter(is_own) else { return };
        let node = member.process.as_mut().expect("it has a turn").server.node_mut();
        let store = &node.applier.store;
        let is_durable = store.durable_mark() > wrong.index
            || (store.dirty_bytes() == 0 && !store.checkpoint_running());
        match wrong.write {
            None if is_durable => {
                let (number, put) = life.ledger.next_write();
                let _ = node.propose(Kind::Txn, &if_exists(wrong.key.clone(), put).encode_to_vec());
                wrong.write = Some(number);
                self.wake_member(id);
            }
            Some(number) if has_write(&node.applier, number) => {
                let key = wrong.key.clone();
                life.wrong_key = None;
                // A member may apply an entry before its own log has it. A crash could then take the only copy.
                if node.applier.applied_index() <= node.raft().persisted_index().0 {
                    life.ledger.wrongly_decided.insert(number, (id, key));
                    self.count("writes that wrong data has decided");
                }
                let second = match self.disasters.one_in(2) {
                    true => LifeEvent::Again(LifeFault::RotStore),
                    false => LifeEvent::Outage,
                };
                let after_us = self.disasters.pick(&[1_000, 200_000, 3_000_000]);
                self.plan(self.now_us + after_us, id, Event::Life(second));
            }
            _ => {}
        }
    }

    /// Called after a start of the host `id`. A meta page with a flipped bit looks like a torn one, so the store opens with
    /// the checkpoint before it. If that lacks a wrong key, the fault has taken the write that this key has decided.
    pub fn forget_writes_of_lost_checkpoint(&mut self, id: u64) {
        let host = &self.members[&id];
        let has_lost = |it: &&Node| internals::has_store(it) && host.store_disk.has_damaged_meta();
        if let Some(node) = host.node().filter(has_lost) {
            let writes = &mut self.life.ledger.wrongly_decided;
            writes.retain(|_, (by, key)| *by != id || !lacks_wrong_key(&node.applier, key));
        }
    }

    pub(super) fn begin_outage(&mut self, id: u64) {
        if !self.is_healed && self.crash(id) {
            self.keep_down(id, OUTAGE_US);
        }
    }
}

fn if_exists(key: Bytes, put: PutRequest) -> TxnRequest {
    let (result, target_union) = (CompareResult::Greater as i32, Some(TargetUnion::Version(0)));
    TxnRequest {
        compare: vec![Compare { key, result, target_union, ..Compare::default() }],
        success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
        failure: Vec::new(),
    }
}

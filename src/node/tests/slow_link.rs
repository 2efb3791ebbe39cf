//! Delivers the messages to one member in their order, with a limited rate of entry data.

use std::collections::VecDeque;

use crate::node::message::PeerMessage;
use crate::raft::{Body, Message, NodeId};

pub(super) struct SlowLink {
    to: NodeId,
    bytes_per_step: usize,
    /// How much of the first message has been transmitted.
    sent_bytes: usize,
    queue: VecDeque<(NodeId, NodeId, PeerMessage)>,
}

impl SlowLink {
    pub fn to(id: u64, bytes_per_step: usize) -> SlowLink {
        SlowLink { to: NodeId(id), bytes_per_step, sent_bytes: 0, queue: VecDeque::new() }
    }

    /// Takes its member's messages out of `in_transit`, and adds those that arrive in this step.
    pub fn transmit(&mut self, in_transit: &mut VecDeque<(NodeId, NodeId, PeerMessage)>) {
        let (own, others): (VecDeque<_>, _) = in_transit.drain(..).partition(|it| it.1 == self.to);
        *in_transit = others;
        self.queue.extend(own);
        self.sent_bytes += self.bytes_per_step;
        while let Some((_, _, message)) = self.queue.front() {
            let bytes = match message {
                PeerMessage::Raft(Message { body: Body::Append { entries, .. }, .. }) => {
                    entries.iter().map(|entry| entry.data.len()).sum()
                }
                _ => 0,
            };
            let Some(left) = self.sent_bytes.checked_sub(bytes) else { return };
            self.sent_bytes = left;
            in_transit.extend(self.queue.pop_front());
        }
        self.sent_bytes = 0;
    }
}

//! Delivers the messages to one member in their order, with a limited rate of entry data and a delay.

use std::collections::VecDeque;

use crate::node::message::{Class, PeerMessage};
use crate::raft::{Body, Message, NodeId};

pub(super) struct SlowLink {
    to: NodeId,
    bytes_per_step: usize,
    /// Whether urgent messages pass the others, as they do on their own connection.
    has_urgent_lane: bool,
    /// How much of the first message has been transmitted.
    sent_bytes: usize,
    queue: VecDeque<(NodeId, NodeId, PeerMessage)>,
    /// The transmitted messages of each step, while they are on their way.
    delayed: VecDeque<Vec<(NodeId, NodeId, PeerMessage)>>,
}

fn entry_bytes(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Raft(Message { body: Body::Append { entries, .. }, .. }) => {
            entries.iter().map(|entry| entry.data.len()).sum()
        }
        _ => 0,
    }
}

impl SlowLink {
    pub fn to(id: u64, bytes_per_step: usize) -> SlowLink {
        let (queue, delayed) = Default::default();
        let (to, has_urgent_lane) = (NodeId(id), false);
        SlowLink { to, bytes_per_step, has_urgent_lane, sent_bytes: 0, queue, delayed }
    }

    pub fn with_urgent_lane(self) -> SlowLink {
        SlowLink { has_urgent_lane: true, ..self }
    }

    pub fn with_delay(self, steps: usize) -> SlowLink {
        SlowLink { delayed: vec![Vec::new(); steps].into(), ..self }
    }

    /// The entry data that waits to be transmitted.
    pub fn queued_bytes(&self) -> usize {
        self.queue.iter().map(|(_, _, message)| entry_bytes(message)).sum()
    }

    /// Takes its member's messages out of `in_transit`, and adds those that arrive in this step.
    pub fn transmit(&mut self, in_transit: &mut VecDeque<(NodeId, NodeId, PeerMessage)>) {
        let (own, others): (VecDeque<_>, _) = in_transit.drain(..).partition(|(_, to, message)| {
            *to == self.to && !(self.has_urgent_lane && message.class() == Class::Urgent)
        });
        *in_transit = others;
        self.queue.extend(own);
        self.sent_bytes += self.bytes_per_step;
        let mut sent = Vec::new();
        while let Some((_, _, message)) = self.queue.front()
            && let Some(left) = self.sent_bytes.checked_sub(entry_bytes(message))
        {
            self.sent_bytes = left;
            sent.extend(self.queue.pop_front());
        }
        if self.queue.is_empty() {
            self.sent_bytes = 0;
        }
        self.delayed.push_back(sent);
        in_transit.extend(self.delayed.pop_front().expect("one was just added"));
    }
}

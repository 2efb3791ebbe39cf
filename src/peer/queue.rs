//! The send queue of one peer connection: FIFO, limited in messages and bytes.

use std::collections::VecDeque;

use super::codec;
use super::limits::{QUEUE_BYTES_MAX, QUEUE_MESSAGES_MAX};
use crate::node::{Class, FORWARDED_BYTES_MAX, PeerMessage};

#[derive(Debug)]
pub struct Queue {
    class: Class,
    messages: VecDeque<(PeerMessage, usize)>,
    bytes: usize,
}

impl Queue {
    pub fn new(class: Class) -> Queue {
        Queue { class, messages: VecDeque::new(), bytes: 0 }
    }

    /// Queues a message, and returns how many messages were dropped because the queue was full. The queue for
    /// heartbeats and votes (`Class::Urgent`) drops its oldest messages, which matter least. The queues for entries and
    /// snapshots drop the new message, because later messages depend on earlier ones.
    pub fn push(&mut self, message: PeerMessage) -> u64 {
        let mut size = codec::size_bytes(&message);
        // With a high `--max-request-bytes`, one entry can fill the queue, so one such message is exempt from the
        // limit. A recorded size of 0 marks it.
        if size > QUEUE_BYTES_MAX - FORWARDED_BYTES_MAX && self.messages.iter().all(|it| it.1 > 0) {
            size = 0;
        }
        let mut dropped = 0;
        while !self.has_capacity(size) {
            dropped += 1;
            if self.class != Class::Urgent {
                return dropped;
            }
            self.pop();
        }
        self.bytes += size;
        self.messages.push_back((message, size));
        dropped
    }

    fn has_capacity(&self, size: usize) -> bool {
        let fits = self.messages.len() < QUEUE_MESSAGES_MAX && self.bytes + size <= QUEUE_BYTES_MAX;
        // An empty queue accepts anything, which also ends the loop in `push`.
        self.messages.is_empty() || fits
    }

    pub fn pop(&mut self) -> Option<PeerMessage> {
        let (message, size) = self.messages.pop_front()?;
        self.bytes -= size;
        Some(message)
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Drops all messages and returns their number.
    pub fn clear(&mut self) -> u64 {
        self.bytes = 0;
        std::mem::take(&mut self.messages).len() as u64
    }
}

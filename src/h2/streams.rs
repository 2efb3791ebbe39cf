//! The streams of a connection, indexed by ID, and the ready list: a round-robin queue of streams with data to send.
//!
//! Invariants: a stream is in the ready list at most once, and is unlinked when it is removed from the connection. The
//! list therefore never outgrows the number of open streams.

use rustc_hash::FxHashMap;
use slab::Slab;

use super::StreamId;
use super::stream::{Links, Stream};

const NONE: u32 = u32::MAX;

#[derive(Debug)]
pub(super) struct Streams {
    slab: Slab<Stream>,
    keys: FxHashMap<StreamId, u32>,
    first_ready: u32,
    last_ready: u32,
}

impl Default for Streams {
    fn default() -> Streams {
        Streams {
            slab: Slab::new(),
            keys: FxHashMap::default(),
            first_ready: NONE,
            last_ready: NONE,
        }
    }
}

impl Streams {
    pub fn len(&self) -> usize {
        self.slab.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slab.is_empty()
    }

    /// The memory of the places that earlier streams have left.
    pub fn spare_bytes(&self) -> usize {
        (self.slab.capacity() - self.slab.len()) * size_of::<Stream>()
    }

    /// Moves the streams into a smaller table, if few places are in use. Subtracts the old places from the `budget`, or does nothing without one.
    pub fn shrink(&mut self, budget: &mut usize) {
        if self.slab.capacity() <= 4 * self.len() + 16 || *budget == 0 {
            return;
        }
        *budget = budget.saturating_sub(self.slab.capacity());
        let mut ready = Vec::new();
        while let Some(stream) = self.front_ready() {
            ready.push(stream.id);
            self.pop_ready();
        }
        std::mem::take(self).slab.into_iter().for_each(|(_, stream)| self.insert(stream));
        ready.into_iter().for_each(|id| self.make_ready(id));
    }

    pub fn insert(&mut self, stream: Stream) {
        let id = stream.id;
        let key = self.slab.insert(stream) as u32;
        self.keys.insert(id, key);
    }

    #[inline]
    pub fn key(&self, id: StreamId) -> Option<u32> {
        self.keys.get(&id).copied()
    }

    #[inline]
    pub fn get(&self, id: StreamId) -> Option<&Stream> {
        self.slab.get(self.key(id)? as usize)
    }

    #[inline]
    pub fn get_mut(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.slab.get_mut(*self.keys.get(&id)? as usize)
    }

    pub fn remove(&mut self, id: StreamId) -> Option<Stream> {
        let key = self.keys.remove(&id)?;
        // Unlink first: the slab reuses the key, and stale links would then lead to another stream.
        self.unready(key);
        let stream = self.slab.try_remove(key as usize);
        // Neither the slab nor the map shrinks by itself after a burst of streams.
        if self.slab.is_empty() && self.slab.capacity() > 1_024 {
            *self = Streams::default();
        }
        stream
    }

    pub fn clear(&mut self) {
        *self = Streams::default();
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.slab.iter_mut().map(|(_, stream)| stream)
    }

    /// Returns the first stream in the round-robin queue of streams that have DATA to send.
    pub fn front_ready(&mut self) -> Option<&mut Stream> {
        // `NONE` is never a key of the slab, so an empty list gives `None`.
        self.slab.get_mut(self.first_ready as usize)
    }

    pub fn has_ready(&self) -> bool {
        self.first_ready != NONE
    }

    /// Appends a stream to the round-robin queue of streams that have DATA to send, unless it is already queued.
    pub fn make_ready(&mut self, id: StreamId) {
        let Some(key) = self.key(id) else { return };
        let last = self.last_ready;
        let Some(stream) = self.slab.get_mut(key as usize) else { return };
        if stream.links.is_some() {
            return;
        }
        stream.links = Some(Links { previous: last, next: NONE });
        match self.links(last) {
            Some(links) => links.next = key,
            None => self.first_ready = key,
        }
        self.last_ready = key;
    }

    /// Removes the first stream from the round-robin queue of streams that have DATA to send.
    pub fn pop_ready(&mut self) {
        self.unready(self.first_ready);
    }

    /// Moves the first stream to the end of the round-robin queue of streams that have DATA to send.
    pub fn rotate_ready(&mut self) {
        if self.first_ready == self.last_ready {
            return;
        }
        if let Some(stream) = self.slab.get(self.first_ready as usize) {
            let id = stream.id;
            self.pop_ready();
            self.make_ready(id);
        }
    }

    fn unready(&mut self, key: u32) {
        let Some(stream) = self.slab.get_mut(key as usize) else { return };
        let Some(Links { previous, next }) = stream.links.take() else { return };
        match self.links(previous) {
            Some(links) => links.next = next,
            None => self.first_ready = next,
        }
        match self.links(next) {
            Some(links) => links.previous = previous,
            None => self.last_ready = previous,
        }
    }

    fn links(&mut self, key: u32) -> Option<&mut Links> {
        self.slab.get_mut(key as usize)?.links.as_mut()
    }
}

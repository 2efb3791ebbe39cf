//! Limits the memory of all sorted lists together.
//!
//! One list of each connection grows at a time. It goes on while it is smaller than the rest of the limit, or than an equal
//! share of it. The oldest one may exceed that, so that some list ends. Lists that wait for their client hold up only those
//! of its connection.

use std::collections::BTreeSet;

use rustc_hash::{FxHashMap, FxHashSet};

use crate::rpc::transport::connection::{ConnId, StreamKey};

/// A list with less memory than this never waits. Its first slice may take more.
const SMALL_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// With its place in `Sorts::growing`.
    Growing(u64),
    /// It waits for another list of its connection, or for its client to read.
    Paused,
    Sorted,
}

#[derive(Default)]
pub struct Sorts {
    all: FxHashMap<StreamKey, (usize, State)>,
    growing: BTreeSet<u64>,
    growing_connections: FxHashSet<ConnId>,
    last_number: u64,
    growing_bytes: usize,
    other_bytes: usize,
    /// The number of sorted lists of each connection that has any.
    sorted: FxHashMap<ConnId, usize>,
}

impl Sorts {
    /// Records the memory of a response after a slice, and whether it may still grow.
    pub fn note(&mut self, key: StreamKey, (bytes, is_growing): (usize, bool)) {
        if bytes == 0 {
            return self.remove(key);
        }
        let state = match self.all.get(&key) {
            _ if !is_growing => State::Sorted,
            Some((_, state @ State::Growing(_))) => *state,
            _ => State::Paused,
        };
        self.set(key, bytes, state);
    }

    fn set(&mut self, key: StreamKey, bytes: usize, state: State) {
        self.remove(key);
        self.all.insert(key, (bytes, state));
        match state {
            State::Growing(number) => {
                self.growing.insert(number);
                self.growing_connections.insert(key.connection);
                return self.growing_bytes += bytes;
            }
            State::Sorted => *self.sorted.entry(key.connection).or_default() += 1,
            State::Paused => {}
        }
        self.other_bytes += bytes;
    }

    pub fn remove(&mut self, key: StreamKey) {
        let Some((bytes, state)) = self.all.remove(&key) else { return };
        match state {
            State::Growing(number) => {
                self.growing.remove(&number);
                self.growing_connections.remove(&key.connection);
                return self.growing_bytes -= bytes;
            }
            State::Sorted => {
                let count = self.sorted.remove(&key.connection).map_or(0, |it| it - 1);
                self.sorted.extend((count > 0).then_some((key.connection, count)));
            }
            State::Paused => {}
        }
        self.other_bytes -= bytes;
    }

    /// Whether the list may have its next slice. `has_room` says whether its stream takes more output.
    pub fn may_continue(&mut self, key: StreamKey, has_room: bool, limit_bytes: usize) -> bool {
        let Some(&(bytes @ SMALL_BYTES.., state)) = self.all.get(&key) else { return true };
        let must_read = !has_room
            || (self.other_bytes >= limit_bytes && self.sorted.contains_key(&key.connection));
        let state = match state {
            State::Sorted => return true,
            _ if must_read => State::Paused,
            State::Paused if !self.growing_connections.contains(&key.connection) => {
                self.last_number += 1;
                State::Growing(self.last_number)
            }
            state => state,
        };
        self.set(key, bytes, state);
        let State::Growing(number) = state else { return false };
        self.growing_bytes + bytes < limit_bytes
            || bytes < limit_bytes / self.growing.len()
            || self.growing.first() == Some(&number)
    }

    /// Whether some list is being sorted, or waits for another that is.
    pub fn has_growing(&self) -> bool {
        !self.growing.is_empty()
    }

    /// The connection and the memory of each list.
    pub fn iter(&self) -> impl Iterator<Item = (ConnId, usize)> {
        self.all.iter().map(|(key, (bytes, _))| (key.connection, *bytes))
    }
}

//! The streams that have work for the scheduler: a response that is produced in slices, or requests that were held back.
//!
//! Those of one connection form a flow, and take turns within it; those in another tier form another.
//! Nothing reports that a waiting stream can go on, so each turn offers all flows to the scheduler again.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::fair_queue::{Tier, User};
use super::{Class, FlowId, Scheduler};
use crate::grpc::Decoder;
use crate::h2::StreamId;
use crate::node::LARGE_REQUEST_BYTES;
use crate::rpc::error::RpcError;
use crate::rpc::streaming::SliceStatus;
use crate::rpc::streaming::sorts::Sorts;
use crate::rpc::transport::connection::{
    Call, ConnId, Connection, Connections, Plain, Protocol, StreamKey,
};
use crate::rpc::{Core, limits};

pub(super) type StreamsId = (ConnId, Tier);

#[derive(Default)]
pub struct Streams {
    flows: BTreeMap<StreamsId, (User, VecDeque<StreamKey>)>,
    /// For each stream in `flows`, whether it is a large range, and its tier.
    members: FxHashMap<StreamKey, (bool, Tier)>,
    large_ranges: usize,
    pub sorts: Sorts,
}

impl Streams {
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub fn flows(&self) -> usize {
        self.flows.len()
    }

    pub fn contains(&self, key: StreamKey) -> bool {
        self.members.contains_key(&key)
    }

    pub fn large_ranges(&self) -> usize {
        self.large_ranges
    }

    pub fn keys(&self) -> impl Iterator<Item = StreamKey> {
        self.flows.values().flat_map(|(_, keys)| keys).copied()
    }
}

impl Scheduler {
    /// Serves a stream until it is [`SliceStatus::Finished`].
    pub fn add_stream(&mut self, connection: &Connection, stream: StreamId) {
        let (key, streams) = (StreamKey::new(connection.id, stream), &mut self.streams);
        if streams.contains(key) {
            return;
        }
        let call = connection.calls.get(&stream);
        let is_range = matches!(call, Some(Call::LargeRange(_)));
        let tier = match call {
            Some(Call::KeepAlive(_)) => Tier::Renewals,
            // The response may be deferred only because other clients' writes were waiting.
            Some(Call::LargeRange(call)) if call.is_of_modest_write() => Tier::Modest,
            Some(Call::Plain(Plain::Check(_))) => Tier::Busy,
            _ => Tier::Expensive,
        };
        streams.members.insert(key, (is_range, tier));
        streams.large_ranges += usize::from(is_range);
        let new = || (connection.client.share(), VecDeque::new());
        let (user, keys) = streams.flows.entry((connection.id, tier)).or_insert_with(new);
        keys.push_back(key);
        self.reads.push(*user, FlowId::Streams((connection.id, tier)), tier);
    }

    /// A renewal may wait for a quantum of each other connection, so theirs shrink with their number.
    fn quantum(&self, id: StreamsId) -> u64 {
        match self.streams.flows.get(&id) {
            Some((user, _)) if id.1 == Tier::Renewals => {
                let flows = self.reads.waiting(*user, id.1) as u64 + 1;
                (limits::RENEWALS_ROUND_COST / flows).clamp(1, limits::QUANTUM_COST)
            }
            _ => limits::QUANTUM_COST,
        }
    }

    pub(super) fn offer_streams(&mut self) {
        for (id, (user, _)) in &self.streams.flows {
            self.reads.push(*user, FlowId::Streams(*id), id.1);
        }
    }
}

impl Core {
    /// Advances the streams of a connection by one quantum. Returns the cost, and whether some could go on.
    pub(super) fn run_streams(
        &mut self,
        connections: &mut Connections,
        id: StreamsId,
    ) -> (u64, bool) {
        // `waiting` counts consecutive streams that could not advance.
        let (mut cost, mut waiting) = (0, 0);
        let quantum = self.scheduler.quantum(id);
        while let Some((_, keys)) = self.scheduler.streams.flows.get_mut(&id) {
            let Some(&key) = keys.front().filter(|_| waiting < keys.len()) else { break };
            if cost >= quantum {
                return (cost, true);
            }
            keys.rotate_left(1);
            let before = self.scheduler.spent;
            let status = self.measure_step(|core| core.feed_stream(connections, key));
            cost += self.scheduler.spent - before;
            waiting = if status == SliceStatus::Waits { waiting + 1 } else { 0 };
            if status == SliceStatus::Finished {
                self.remove_stream(key);
            }
        }
        (cost, false)
    }

    /// Runs a step that charges its own estimate, and charges the rest of its cost.
    fn measure_step(&mut self, step: impl FnOnce(&mut Core) -> SliceStatus) -> SliceStatus {
        let (before, json_before) = (self.scheduler.spent, self.json_cost.get());
        let lap = self.node.start_lap();
        let status = step(self);
        self.scheduler.spent += self.json_cost.get() - json_before;
        self.scheduler.spent += lap.excess(self.scheduler.spent - before);
        status
    }

    fn remove_stream(&mut self, key: StreamKey) {
        let streams = &mut self.scheduler.streams;
        streams.sorts.remove(key);
        let Some((is_range, tier)) = streams.members.remove(&key) else { return };
        streams.large_ranges -= usize::from(is_range);
        let Some((_, keys)) = streams.flows.get_mut(&(key.connection, tier)) else { return };
        if let Some(at) = keys.iter().rposition(|it| *it == key) {
            keys.remove(at);
        }
        if keys.is_empty() {
            streams.flows.remove(&(key.connection, tier));
        }
    }

    fn feed_stream(&mut self, connections: &mut Connections, key: StreamKey) -> SliceStatus {
        match connections.stream(key).and_then(|(connection, stream)| connection.calls.get(&stream))
        {
            Some(Call::LargeRange(_)) => self.feed_large_range(connections, key),
            Some(Call::RangeStream(_)) => self.feed_range_stream(connections, key),
            Some(Call::Watch(call)) if call.long.is_some() => {
                self.feed_large_watch_response(connections, key)
            }
            _ => self.serve_request(connections, key),
        }
    }

    /// Handles the requests that have arrived on a stream, or holds the stream until it is its turn.
    pub(crate) fn receive_requests(&mut self, connections: &mut Connections, key: StreamKey) {
        let mut status = SliceStatus::More;
        while status == SliceStatus::More && self.may_serve_at_once(connections, key) {
            status = self.measure_step(|core| core.serve_request(connections, key));
        }
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        if status != SliceStatus::Finished {
            if let Some(Call::KeepAlive(call)) = connection.calls.get_mut(&stream) {
                call.is_held = true;
            }
            // The result can be ignored: if the connection is over its limit, its next data is rejected.
            connection.hold(stream);
            // Otherwise each chunk or WebSocket message would have to wait for its own turn.
            if matches!(connection.protocol, Protocol::Http1(_))
                && connection.buffered_bytes < limits::HTTP1_INPUT_MAX_BYTES
            {
                connection.release(stream);
            }
            self.identify(connection, stream);
            self.scheduler.add_stream(connection, stream);
        }
    }

    /// The first renewals of a connection pass all waiting reads, but leave them half of the turn.
    fn may_serve_at_once(&self, connections: &mut Connections, key: StreamKey) -> bool {
        let scheduler = &self.scheduler;
        let mut is_modest_renewal = || {
            connections.stream(key).is_some_and(|(connection, stream)| {
                // One that is long or compressed could take the whole turn, and no share would pay for it.
                let is_short = |it: &Decoder| !it.has_compressed_message() && it.announced_bytes().is_none_or(|bytes| bytes <= LARGE_REQUEST_BYTES);
                matches!(connection.calls.get(&stream), Some(Call::KeepAlive(it)) if is_short(&it.decoder))
                    && connection.renewals.bytes() < limits::FEW_CALLS * limits::RENEWAL_BYTES
            })
        };
        !scheduler.streams.contains(key)
            && match scheduler.has_reads() {
                true => scheduler.spent < scheduler.budget.reads() / 2 && is_modest_renewal(),
                false => self.has_room(Class::Read),
            }
    }

    /// Handles the next request of a stream, unless it must wait.
    fn serve_request(&mut self, connections: &mut Connections, key: StreamKey) -> SliceStatus {
        let call = connections.stream(key).and_then(|(it, stream)| it.calls.get(&stream));
        let result = match call {
            Some(Call::KeepAlive(_)) => self.serve_renewal(connections, key),
            Some(Call::Open(_)) => self.serve_compressed_request(connections, key),
            Some(Call::Watch(_)) => self.serve_watch_request(connections, key),
            Some(Call::Reflection(_)) => self.serve_reflection(connections, key),
            Some(Call::Plain(Plain::Page(_) | Plain::Check(_))) => {
                Ok(self.serve_page(connections, key))
            }
            _ => Ok(SliceStatus::Finished),
        };
        result.unwrap_or_else(|error| {
            self.fail(connections, key.connection, key.stream, error);
            SliceStatus::Finished
        })
    }

    /// Starts a call whose only request is complete, unless waiting requests take too much memory.
    fn serve_compressed_request(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> Result<SliceStatus, RpcError> {
        if !self.may_decompress(connections, key) {
            return Ok(SliceStatus::Waits);
        }
        let Some((connection, stream)) = connections.touch_stream(key) else {
            return Ok(SliceStatus::Finished);
        };
        let message = connection.next_message(stream);
        // A message may fail at the limit of its size.
        let bytes = message
            .as_ref()
            .map_or(self.message_bytes_max(), |it| it.as_ref().map_or(0, Bytes::len));
        self.scheduler.charge(bytes as u64 * limits::INFLATED_BYTE_COST);
        connection.release(stream);
        // The call may add its stream again, for a large response.
        self.remove_stream(key);
        if let Some(message) = message? {
            self.message(connections, key.connection, stream, message, None);
            // The node may already have had its part of this turn.
            self.needs_turn = true;
        }
        let goes_on = self.scheduler.streams.contains(key);
        Ok(if goes_on { SliceStatus::More } else { SliceStatus::Finished })
    }

    fn serve_watch_request(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
    ) -> Result<SliceStatus, RpcError> {
        let Some((connection, stream)) = connections.stream(key) else {
            return Ok(SliceStatus::Finished);
        };
        if connection.has_unread_responses(stream) {
            return Ok(SliceStatus::Waits);
        }
        let Some(message) = connection.next_message(stream)? else {
            let Some(connection) = connections.touch(key.connection) else {
                return Ok(SliceStatus::Finished);
            };
            connection.release(stream);
            return Ok(SliceStatus::Finished);
        };
        let mut result = Ok(());
        self.estimate(|core| result = core.watch_request(connections, key, message));
        result.map(|()| SliceStatus::More)
    }
}

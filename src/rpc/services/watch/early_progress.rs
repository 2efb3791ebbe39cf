//! Sends progress notifications before they are asked for.
//!
//! For a consistent list, a Kubernetes API server reads the revision with a Range of limit 1 on a key such as
//! `/registry/secrets`, and waits until its watch of `/registry/secrets/` has reached it. It requests progress only every
//! 100 ms. So such a Range counts as a request on each stream that watches the prefix and has recently sent one.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::ops::Bound::{Excluded, Included, Unbounded};

use rustc_hash::FxBuildHasher;

use super::{WATCHER_CHECK_COST, WatchCall};
use crate::proto::etcdserverpb::RangeRequest;
use crate::rpc::Core;
use crate::rpc::transport::connection::{Call, Connections, StreamKey};

/// A stream gets notifications for this long after its last request.
const SUBSCRIBED_MS: u64 = 10_000;
/// Streams with more watchers, and longer prefixes, get no notifications.
const WATCHERS_MAX: usize = 512;
const PREFIX_BYTES_MAX: usize = 256;
/// The cost (`store::cost`) of sending a notification, and of subscribing to a prefix.
const NOTIFICATION_COST: u64 = 10_000;
const SUBSCRIPTION_COST: u64 = 200;
/// All notifications together take a twentieth of the time, and half a millisecond at once.
const COST_PER_MS: u64 = 50_000;
const COST_AT_ONCE: u64 = 500_000;

/// The hash of a key without its last slash. A collision only causes a needless notification.
type Prefix = u64;

fn prefix_of(key: &[u8]) -> Option<Prefix> {
    let key = key.strip_suffix(b"/").unwrap_or(key);
    (key.len() <= PREFIX_BYTES_MAX).then(|| FxBuildHasher.hash_one(key))
}

#[derive(Default)]
pub struct Subscription {
    prefixes: Vec<Prefix>,
    until_ms: u64,
    /// The revision of the stream's last notification.
    pub told: i64,
}

/// A visit of all streams of a prefix.
struct Round {
    /// The newest revision that was read.
    revision: i64,
    last: Option<StreamKey>,
    /// Whether a read has come after the first visit.
    repeats: bool,
}

#[derive(Default)]
pub struct EarlyProgress {
    pub is_off: bool,
    /// Each prefix has a `None` only in the bounds of searches.
    streams: BTreeSet<(Prefix, Option<StreamKey>)>,
    /// The prefixes take turns, in the order of their hashes.
    rounds: BTreeMap<Prefix, Round>,
    last_prefix: Prefix,
    /// The time up to which the cost is paid, in units of cost.
    paid_until: u64,
}

impl EarlyProgress {
    /// Notes a Range that was answered with `revision`.
    #[inline]
    pub fn note_range(&mut self, request: &RangeRequest, revision: i64) {
        if request.limit != 1 || request.revision != 0 || self.streams.is_empty() {
            return;
        }
        let Some(prefix) = prefix_of(&request.key) else { return };
        if self.stream_after(prefix, None).is_some() {
            let new = Round { revision, last: None, repeats: false };
            let round = self.rounds.entry(prefix).or_insert(new);
            (round.revision, round.repeats) = (revision, round.last.is_some());
        }
    }

    pub fn is_idle(&self) -> bool {
        self.rounds.is_empty()
    }

    pub(super) fn unsubscribe(&mut self, key: StreamKey, subscription: &mut Subscription) {
        for prefix in std::mem::take(&mut subscription.prefixes) {
            self.streams.remove(&(prefix, Some(key)));
        }
    }

    fn stream_after(&self, prefix: Prefix, last: Option<StreamKey>) -> Option<StreamKey> {
        let next = self.streams.range((Excluded((prefix, last)), Unbounded)).next()?;
        next.1.filter(|_| next.0 == prefix)
    }

    /// Advances the next round. Returns the stream to notify, if any, and the revision that it should reach.
    fn step(&mut self) -> Option<(StreamKey, i64)> {
        let later = self.rounds.range((Excluded(self.last_prefix), Unbounded));
        let earlier = self.rounds.range((Unbounded, Included(self.last_prefix)));
        let (&prefix, round) = later.chain(earlier).next()?;
        let (revision, next) = (round.revision, self.stream_after(prefix, round.last));
        let is_over = next.is_none_or(|_| self.stream_after(prefix, next).is_none());
        self.last_prefix = prefix;
        let round = self.rounds.get_mut(&prefix)?;
        round.last = next.filter(|_| !is_over);
        if is_over && !std::mem::take(&mut round.repeats) {
            self.rounds.remove(&prefix);
        }
        next.map(|key| (key, revision))
    }
}

impl Core {
    /// Notes that a stream has requested progress.
    pub(super) fn subscribe(&mut self, key: StreamKey, call: &mut WatchCall) {
        let (early, hub) = (&mut self.watch.early, &self.watch.hub);
        early.unsubscribe(key, &mut call.subscription);
        if early.is_off || call.watchers.len() > WATCHERS_MAX {
            return;
        }
        let ranges = call.watchers.values().filter_map(|it| hub.keys_of(it.slot?));
        let prefixes = ranges.filter(|(_, end)| !end.is_empty()).filter_map(|it| prefix_of(it.0));
        call.subscription.prefixes.extend(prefixes);
        call.subscription.until_ms = self.now_ms + SUBSCRIBED_MS;
        early.streams.extend(call.subscription.prefixes.iter().map(|it| (*it, Some(key))));
        self.node.applier.store.charge(SUBSCRIPTION_COST * call.watchers.len() as u64);
    }

    /// Notifies the streams whose prefix was read. It must follow the delivery of the events.
    pub(super) fn notify_early(&mut self, connections: &mut Connections) {
        // A notification of an older revision would not end the client's wait.
        if self.watch.hub.notified() < self.node.applier.mvcc.current_revision() {
            return;
        }
        let now = self.now_ms.saturating_mul(COST_PER_MS);
        while !self.watch.early.is_idle() && self.watch.early.paid_until < now + COST_AT_ONCE {
            let next = self.watch.early.step();
            let cost =
                next.map_or(0, |(key, revision)| self.notify_one(connections, key, revision));
            let early = &mut self.watch.early;
            early.paid_until = early.paid_until.max(now) + cost.max(SUBSCRIPTION_COST);
        }
    }

    /// Returns the cost.
    fn notify_one(&mut self, connections: &mut Connections, key: StreamKey, revision: i64) -> u64 {
        let Some((connection, stream)) = connections.stream(key) else { return 0 };
        let is_unread = connection.has_unread_responses(stream);
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return 0 };
        let watchers = call.watchers.len();
        if call.subscription.until_ms <= self.now_ms || watchers > WATCHERS_MAX {
            let cost = SUBSCRIPTION_COST * call.subscription.prefixes.len() as u64;
            self.watch.early.unsubscribe(key, &mut call.subscription);
            return cost;
        }
        if is_unread || call.long.is_some() || call.subscription.told >= revision {
            return 0;
        }
        if let Some(message) = self.progress_of(call)
            && let Some(connection) = connections.touch(key.connection)
        {
            connection.send_message(stream, message);
        }
        NOTIFICATION_COST + WATCHER_CHECK_COST * watchers as u64
    }
}

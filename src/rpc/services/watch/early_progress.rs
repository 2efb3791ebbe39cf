//! Sends progress notifications before they are asked for.
//!
//! For a consistent list, a Kubernetes API server reads the revision with a Range of limit 1 on a key such as
//! `/registry/secrets`, and waits until its watch of `/registry/secrets/` has reached it. It requests progress only every
//! 100 ms. So such a Range counts as a request on each stream that watches the prefix and has recently sent one.
//!
//! The Range may go to another member than the watch. So members announce the prefixes of such streams to each other, and
//! report the reads of those prefixes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use super::{Control, WATCHER_CHECK_COST, WatchCall};
use crate::node::ExtraMessage;
use crate::proto::etcdserverpb::RangeRequest;
use crate::raft::NodeId;
use crate::rpc::Core;
use crate::rpc::transport::connection::{Call, Connections, StreamKey};

/// A stream gets notifications for this long after its last request.
const SUBSCRIBED_MS: u64 = 10_000;
/// Streams with more watchers, and longer prefixes, get no notifications.
const WATCHERS_MAX: usize = 512;
const PREFIX_BYTES_MAX: usize = 256;
/// The cost (`store::cost`) of notifying a stream, of each of its messages, and of subscribing to a prefix.
const NOTIFICATION_COST: u64 = 9_500;
const MESSAGE_COST: u64 = 500;
const SUBSCRIPTION_COST: u64 = 200;
/// All notifications together take a twentieth of the time, and half a millisecond at once.
const COST_PER_MS: u64 = 50_000;
const COST_AT_ONCE: u64 = 500_000;
/// A member announces at most this many prefixes at once, and at most this often.
const ANNOUNCED_MAX: usize = 1_024;
const ANNOUNCE_MS: u64 = 100;
/// Maximum number of subscriptions of other members, and of their reads whose revision is not applied here.
const REMOTE_MAX: usize = 8_192;

/// The CRC-32C of a key without its last slash. A collision only causes a needless notification.
type Prefix = u32;

fn prefix_of(key: &[u8]) -> Option<Prefix> {
    let key = key.strip_suffix(b"/").unwrap_or(key);
    (key.len() <= PREFIX_BYTES_MAX).then(|| crc32c::crc32c(key))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subscriber {
    Stream(StreamKey),
    Member(NodeId),
}

#[derive(Default)]
pub struct Subscription {
    prefixes: Vec<Prefix>,
    until_ms: u64,
    /// The revision of the stream's last notification.
    pub told: i64,
}

struct MemberSubscription {
    until_ms: u64,
    /// The revision of the last read that was reported to the member.
    told: i64,
}

/// A visit of all subscribers of a prefix.
#[derive(Default)]
struct Round {
    /// The newest revision that was read at any member, and at this one.
    revision: i64,
    local_revision: i64,
    last: Option<Subscriber>,
    /// Whether a read has come after the first visit.
    repeats: bool,
}

#[derive(Default)]
pub struct EarlyProgress {
    pub is_off: bool,
    /// Each prefix has a `None` only in the bounds of searches.
    subscribers: BTreeSet<(Prefix, Option<Subscriber>)>,
    members: BTreeMap<(Prefix, NodeId), MemberSubscription>,
    /// When the expired elements of `members` are removed next.
    next_sweep_ms: u64,
    unannounced: BTreeSet<Prefix>,
    next_announcement_ms: u64,
    /// The revision and the prefix of each read at another member that has begun no round yet.
    remote_reads: BTreeSet<(i64, Prefix)>,
    /// The prefixes take turns, in the order of their checksums.
    rounds: BTreeMap<Prefix, Round>,
    last_prefix: Prefix,
    /// The time up to which the cost is paid, in units of cost.
    paid_until: u64,
}

impl EarlyProgress {
    /// Notes a Range that was answered with `revision`.
    #[inline]
    pub fn note_range(&mut self, request: &RangeRequest, revision: i64) {
        if request.limit == 1
            && request.revision == 0
            && !self.subscribers.is_empty()
            && let Some(prefix) = prefix_of(&request.key)
            && let Some(round) = self.begin_round(prefix, revision)
        {
            round.local_revision = revision;
        }
    }

    pub fn note_remote_read(&mut self, prefix: Prefix, revision: i64) {
        self.remote_reads.insert((revision, prefix));
        if self.remote_reads.len() > REMOTE_MAX {
            self.remote_reads.pop_last();
        }
    }

    pub fn subscribe_member(&mut self, member: NodeId, prefixes: &[Prefix], now_ms: u64) {
        for prefix in prefixes.iter().take(if self.is_off { 0 } else { ANNOUNCED_MAX }) {
            if self.members.len() < REMOTE_MAX || self.members.contains_key(&(*prefix, member)) {
                let new = MemberSubscription { until_ms: 0, told: 0 };
                self.members.entry((*prefix, member)).or_insert(new).until_ms =
                    now_ms + SUBSCRIBED_MS;
                self.subscribers.insert((*prefix, Some(Subscriber::Member(member))));
            }
        }
    }

    pub fn next_deadline_ms(&self, now_ms: u64) -> u64 {
        match (self.rounds.is_empty(), self.unannounced.is_empty()) {
            (false, _) => now_ms + 1,
            (true, false) => self.next_announcement_ms.max(now_ms + 1),
            (true, true) => u64::MAX,
        }
    }

    pub(super) fn unsubscribe(&mut self, key: StreamKey, subscription: &mut Subscription) {
        for prefix in std::mem::take(&mut subscription.prefixes) {
            self.subscribers.remove(&(prefix, Some(Subscriber::Stream(key))));
        }
    }

    fn remove_expired_members(&mut self, now_ms: u64) {
        if self.members.is_empty() || now_ms < self.next_sweep_ms {
            return;
        }
        self.next_sweep_ms = now_ms + SUBSCRIBED_MS / 10;
        for ((prefix, member), _) in self.members.extract_if(.., |_, it| it.until_ms <= now_ms) {
            self.subscribers.remove(&(prefix, Some(Subscriber::Member(member))));
        }
    }

    /// Returns `None` if `prefix` has no subscribers.
    fn begin_round(&mut self, prefix: Prefix, revision: i64) -> Option<&mut Round> {
        self.subscriber_after(prefix, None)?;
        let round = self.rounds.entry(prefix).or_default();
        (round.revision, round.repeats) = (revision.max(round.revision), round.last.is_some());
        Some(round)
    }

    fn subscriber_after(&self, prefix: Prefix, last: Option<Subscriber>) -> Option<Subscriber> {
        let next = self.subscribers.range((Excluded((prefix, last)), Unbounded)).next()?;
        next.1.filter(|_| next.0 == prefix)
    }

    /// Advances the next round. Returns the subscriber to notify, if any, its prefix, and the revision that was read.
    fn step(&mut self) -> Option<(Subscriber, Prefix, i64)> {
        let later = self.rounds.range((Excluded(self.last_prefix), Unbounded));
        let earlier = self.rounds.range((Unbounded, Included(self.last_prefix)));
        let (&prefix, round) = later.chain(earlier).next()?;
        let next = self.subscriber_after(prefix, round.last);
        let revision = match next {
            Some(Subscriber::Member(_)) => round.local_revision,
            _ => round.revision,
        };
        let is_over = next.is_none_or(|_| self.subscriber_after(prefix, next).is_none());
        self.last_prefix = prefix;
        let round = self.rounds.get_mut(&prefix)?;
        round.last = next.filter(|_| !is_over);
        if is_over && !std::mem::take(&mut round.repeats) {
            self.rounds.remove(&prefix);
        }
        next.map(|subscriber| (subscriber, prefix, revision))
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
        for prefix in &call.subscription.prefixes {
            early.subscribers.insert((*prefix, Some(Subscriber::Stream(key))));
            if early.unannounced.len() < ANNOUNCED_MAX {
                early.unannounced.insert(*prefix);
            }
        }
        self.node.applier.store.charge(SUBSCRIPTION_COST * call.watchers.len() as u64);
    }

    /// Notifies the streams whose prefix was read. It must follow the delivery of the events.
    pub(super) fn notify_early(&mut self, connections: &mut Connections) {
        self.announce_prefixes();
        let (early, applied) = (&mut self.watch.early, self.node.applier.mvcc.current_revision());
        early.remove_expired_members(self.now_ms);
        // A notification of an older revision would not end the client's wait.
        if self.watch.hub.notified() < applied {
            return;
        }
        while early.remote_reads.first().is_some_and(|(revision, _)| *revision <= applied)
            && let Some((revision, prefix)) = early.remote_reads.pop_first()
        {
            early.begin_round(prefix, revision);
        }
        let now = self.now_ms.saturating_mul(COST_PER_MS);
        while !self.watch.early.rounds.is_empty()
            && self.watch.early.paid_until < now + COST_AT_ONCE
        {
            let cost = match self.watch.early.step() {
                Some((Subscriber::Stream(key), _, revision)) => {
                    self.notify_stream(connections, key, revision)
                }
                Some((Subscriber::Member(member), prefix, revision)) => {
                    self.report_read(member, prefix, revision)
                }
                None => 0,
            };
            let early = &mut self.watch.early;
            early.paid_until = early.paid_until.max(now) + cost.max(SUBSCRIPTION_COST);
        }
    }

    fn announce_prefixes(&mut self) {
        let early = &mut self.watch.early;
        if early.unannounced.is_empty() || self.now_ms < early.next_announcement_ms {
            return;
        }
        early.next_announcement_ms = self.now_ms + ANNOUNCE_MS;
        let prefixes = Vec::from_iter(std::mem::take(&mut early.unannounced));
        let watched = ExtraMessage::Watched { prefixes };
        let peers = self.node.peers().filter(|(id, _)| self.node.takes_extra_messages(*id));
        self.messages.extend(peers.map(|(id, _)| (id, watched.wrap())));
    }

    /// Returns the cost.
    fn report_read(&mut self, member: NodeId, prefix: Prefix, revision: i64) -> u64 {
        let subscription = self.watch.early.members.get_mut(&(prefix, member));
        let Some(subscription) = subscription.filter(|it| it.told < revision) else { return 0 };
        subscription.told = revision;
        self.messages.push((member, ExtraMessage::Read { prefix, revision }.wrap()));
        NOTIFICATION_COST
    }

    /// Returns the cost.
    fn notify_stream(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        revision: i64,
    ) -> u64 {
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
        let cost = NOTIFICATION_COST + WATCHER_CHECK_COST * watchers as u64;
        let Some(header) = self.progress_header(call) else { return cost };
        // A client could apply a notification of the whole stream to a watch whose request is still on its way.
        let active = call.watchers.iter().filter(|(_, it)| it.slot.is_some());
        let ids = Vec::from_iter(active.map(|(id, _)| *id));
        let Some(connection) = connections.touch(key.connection) else { return cost };
        for &watch_id in &ids {
            let control = Control { watch_id, ..Control::default() };
            connection.send_message(stream, control.message(&header));
        }
        cost + MESSAGE_COST * ids.len() as u64
    }
}

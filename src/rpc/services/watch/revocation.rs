//! Ends the watchers and Observe calls of users who have lost the permission, or were deleted.
//!
//! After each loss of a right to read (`auth::losses`), a pass checks all streams in bounded steps. A stream of that user gets no
//! event until it is checked. The check uses the name of the stream's user, because its token may have expired.
//!
//! A watcher must have had its permission ever since its start (`node::requests::stream_starts`). If it has not, but that start
//! may still move, the watcher is *undecided*. Its stream then stays unchecked, and a later pass decides.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use super::{Control, WatchCall};
use crate::auth::losses::Mark;
use crate::auth::{Auth, Identity};
use crate::grpc::Code;
use crate::h2::StreamId;
use crate::node::StreamStart;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::rpc::Core;
use crate::rpc::access::{Credentials, watch_reason};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::transport::connection::{Call, Connection, Connections, StreamKey};

/// The number of streams and watchers that one event-loop iteration checks. Cancelling that many takes about 2 ms.
const CHECKS_PER_TURN: usize = 2_000;
/// Keys of this length count as one more check.
const CHECK_BYTES: usize = 4 << 10;
/// A member that cannot reach the leader decides alone after this time. A watcher must end within a second.
const UNDECIDED_MAX_MS: u64 = 800;
const UNDECIDED_RETRY_MS: u64 = 100;

/// No client has a token before authentication is enabled. On `Unavailable`, it logs in and resumes its watchers.
const LOGIN_NEEDED: RpcError =
    RpcError::new(Code::Unavailable, "ringd: authentication was enabled; log in and watch again");

/// etcd's grpc-proxy watches this key from this revision, to notice the loss of the leader. It repeats that while it is refused.
const PROXY_KEY: &[u8] = b"__lostleader";
const PROXY_FUTURE_REVISION: i64 = i64::MAX - 2;

pub(super) fn is_from_grpc_proxy(create: &WatchCreateRequest) -> bool {
    // The proxy's namespace can precede the key.
    create.start_revision == PROXY_FUTURE_REVISION && create.key.ends_with(PROXY_KEY)
}

/// The user of a stream, and the state of its permission checks.
#[derive(Default)]
pub struct Access {
    /// `None` if the stream began without authentication.
    who: Option<Box<Identity>>,
    /// The number of losses that the last complete check has covered.
    checked: u64,
    /// For an unfinished check: the number of losses that it will cover, and its next watch ID.
    rest: Option<(u64, i64)>,
}

impl Access {
    /// Whether the last check still holds.
    #[inline]
    pub fn is_current(&self, auth: &Auth) -> bool {
        auth.losses.has_none_after(self.who.as_ref().map_or("", |who| &who.user), self.checked)
    }

    pub fn mark_checked(&mut self, auth: &Auth) {
        (self.checked, self.rest) = (auth.losses.count(), None);
    }

    pub fn has_read_since(&self, auth: &Auth, index: u64, range: (&[u8], &[u8])) -> bool {
        auth.has_read_since(self.who.as_deref(), index, range)
    }
}

/// The passes over all streams.
#[derive(Default)]
pub struct Revocations {
    pub streams: BTreeSet<StreamKey>,
    /// The beginning of the last pass, and the number of decided starts at that time.
    began: (Mark, u64),
    /// The last stream that an unfinished pass has checked, if any.
    pass: Option<Option<StreamKey>>,
    /// Whether the last pass has found an undecided watcher.
    has_undecided: bool,
    /// The time at which this member may decide such watchers alone.
    give_up_ms: Option<u64>,
}

impl Revocations {
    /// Whether all streams are checked.
    pub(super) fn is_done(&self, auth: &Auth) -> bool {
        self.began.0.count == auth.losses.count() && self.pass.is_none() && !self.has_undecided
    }

    pub fn next_deadline_ms(&self) -> u64 {
        self.give_up_ms.unwrap_or(u64::MAX)
    }
}

impl Core {
    /// Finds the user of a stream, unless it has one. It may have begun before authentication was enabled.
    pub(crate) fn identify_access(&mut self, access: &mut Access, credentials: &Credentials) {
        if access.who.is_none() {
            let who = self.identity(credentials).ok().flatten();
            // A token belongs to the user at its revision. A certificate belongs to any user of its name.
            let revision =
                |who: &Identity| credentials.token.as_ref().map_or(u64::MAX, |_| who.revision);
            access.who = who.map(|who| Box::new(Identity { revision: revision(&who), ..who }));
        }
    }

    /// Continues the check of all streams. Returns true if another event-loop iteration must follow at once.
    pub(super) fn revoke_streams(&mut self, connections: &mut Connections) -> bool {
        let state = &mut self.watch.revocations;
        if state.began.1 != self.node.decided_stream_starts() {
            state.give_up_ms = None;
        } else if state.give_up_ms.is_some_and(|it| it <= self.now_ms) {
            state.give_up_ms = Some(self.now_ms + UNDECIDED_RETRY_MS);
            self.node.give_up_stream_starts();
        }
        let (applier, decided) = (&self.node.applier, self.node.decided_stream_starts());
        let now = Mark { count: applier.auth.losses.count(), index: applier.applied_index() };
        let may_decide = state.has_undecided && state.began.1 != decided;
        let mut last = match state.pass {
            Some(last) => last,
            None if state.began.0.count != now.count || may_decide => {
                (state.began, state.has_undecided) = ((now, decided), false);
                None
            }
            None => return false,
        };
        let mut checks = CHECKS_PER_TURN;
        self.watch.revocations.pass = loop {
            let after = (last.map_or(Unbounded, Excluded), Unbounded);
            let Some(&key) = self.watch.revocations.streams.range(after).next() else { break None };
            if checks == 0 || !self.check_stream(connections, key, &mut checks) {
                break Some(last);
            }
            (last, checks) = (Some(key), checks.saturating_sub(1));
        };
        let state = &mut self.watch.revocations;
        if state.has_undecided {
            state.give_up_ms.get_or_insert(self.now_ms + UNDECIDED_MAX_MS);
        } else if state.pass.is_none() {
            state.give_up_ms = None;
            self.node.applier.auth.losses.forget(state.began.0);
        }
        // Also after the end of the pass: requests may wait for it, and users may have changed since its beginning.
        true
    }

    /// Returns false if the stream needs more than `checks`.
    fn check_stream(
        &mut self,
        connections: &mut Connections,
        key: StreamKey,
        checks: &mut usize,
    ) -> bool {
        let Some((connection, stream)) = connections.stream(key) else { return true };
        match connection.calls.get_mut(&stream) {
            Some(Call::Watch(call)) if call.access.is_current(&self.node.applier.auth) => true,
            Some(Call::Watch(_)) => {
                let Some((connection, _)) = connections.touch_stream(key) else { return true };
                let credentials = &connection.credentials(stream);
                if let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) {
                    self.identify_access(&mut call.access, credentials);
                    if call.access.who.is_none() && !call.watchers.is_empty() {
                        match call.long {
                            // No trailers can be sent in the middle of a message.
                            Some(_) => self.reset_watch(connections, key, LOGIN_NEEDED.code),
                            None => self.fail(connections, key.connection, stream, LOGIN_NEEDED),
                        }
                        return true;
                    }
                }
                self.check_watchers(connection, stream, checks)
            }
            _ => {
                self.check_observer(connections, key);
                true
            }
        }
    }

    /// Cancels the watchers that the stream's user may not read. Returns false if that needs more than `checks`.
    fn check_watchers(
        &mut self,
        connection: &mut Connection,
        stream: StreamId,
        checks: &mut usize,
    ) -> bool {
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return true };
        let WatchCall { access, watchers, bytes, .. } = &mut **call;
        let auth = &self.node.applier.auth;
        let (mut covered, from) = access.rest.take().unwrap_or((auth.losses.count(), i64::MIN));
        let mut denied = Vec::new();
        for (id, watching) in watchers.range(from..) {
            if *checks == 0 {
                access.rest = Some((covered, *id));
                break;
            }
            *checks = checks.saturating_sub(1 + watching.bytes as usize / CHECK_BYTES);
            let start = watching.start.as_deref();
            if let Some(slot) = watching.slot
                && let Some(range) = self.watch.hub.keys_of(slot)
                && !access.has_read_since(auth, start.map_or(0, StreamStart::index), range)
                && let Some(next) = self.watch.hub.next_revision(slot)
            {
                if start.is_none_or(StreamStart::is_final) {
                    denied.push((*id, next));
                } else {
                    (covered, self.watch.revocations.has_undecided) = (access.checked, true);
                }
            }
        }
        let is_done = access.rest.is_none();
        if is_done {
            access.checked = covered;
        }
        for watching in denied.iter().filter_map(|(id, _)| watchers.remove(id)) {
            *bytes -= watching.bytes as usize;
            connection.key_bytes -= watching.bytes as usize;
            watching.slot.into_iter().for_each(|slot| self.watch.hub.cancel(slot));
        }
        // Without a compact revision, the Go client drops its buffered events, reports no error, and can panic at the next
        // progress notification. etcd's grpc-proxy does not pass such an end on.
        for (watch_id, compact_revision) in denied {
            let header = self.header(match connection.is_grpc_proxy {
                // The proxy would join each new watch from a later revision to this ended one.
                true => PROXY_FUTURE_REVISION,
                false => (compact_revision - 1).min(self.watch.hub.notified()),
            });
            let cancel_reason = watch_reason(&error::PERMISSION_DENIED).into();
            let control = Control {
                watch_id,
                created: false,
                canceled: true,
                compact_revision,
                cancel_reason,
            };
            self.metrics.sent(Method::Watch, 1);
            connection.send_to_watch(stream, control.message(&header));
        }
        is_done
    }
}

//! Ends the watchers and Observe calls of users who have lost the permission, or were deleted.
//!
//! After each change of users or roles, a pass checks all streams in bounded steps. A stream that the change may concern
//! gets no event until it is checked. The check uses the name of the stream's user, because its token may have expired.
//! After a loss, the node delays grants until the pass has ended, up to a rate limit (`node::requests::held_grants`).

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use super::{Control, WatchCall};
use crate::auth::{Auth, Identity};
use crate::grpc::Code;
use crate::h2::StreamId;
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

/// The user of a stream, and the auth revision of its last permission check.
#[derive(Default)]
pub struct Access {
    /// `None` if the stream began without authentication.
    who: Option<Box<Identity>>,
    /// The [`Core::auth_revision`] of the last complete check.
    checked: u64,
    /// The revision at which an unfinished check began, and its next watch ID.
    rest: Option<(u64, i64)>,
}

impl Access {
    /// Whether the last check still holds.
    #[inline]
    pub fn is_current(&self, auth: &Auth) -> bool {
        !auth.is_enabled()
            || self.checked == auth.effective_revision()
            || self.who.as_ref().is_some_and(|who| auth.has_lost_nothing(&who.user, self.checked))
    }

    /// Takes over a later check. One without authentication keeps the user.
    pub(super) fn renew(&mut self, later: Access) {
        *self = Access { who: later.who.or(self.who.take()), ..later };
    }

    pub fn reads(&self, auth: &Auth, key: &[u8], range_end: &[u8]) -> bool {
        !auth.is_enabled()
            || self.who.as_ref().is_some_and(|who| auth.still_reads(who, key, range_end))
    }
}

/// The passes over all streams.
#[derive(Default)]
pub struct Revocations {
    pub streams: BTreeSet<StreamKey>,
    /// The [`Core::auth_revision`] at the beginning of the last pass.
    revision: u64,
    /// The last stream that an unfinished pass has checked, if any.
    pass: Option<Option<StreamKey>>,
}

impl Revocations {
    /// Whether all streams are checked at this [`Core::auth_revision`].
    pub(super) fn is_done(&self, revision: u64) -> bool {
        self.revision == revision && self.pass.is_none()
    }
}

impl Core {
    /// The access of a stream whose caller has just passed a permission check.
    pub(crate) fn granted_access(&mut self, credentials: &Credentials) -> Access {
        let checked = self.auth_revision();
        let who = self.identity(credentials).ok().flatten();
        Access {
            who: who.map(|who| Box::new(Identity { revision: checked, ..who })),
            checked,
            rest: None,
        }
    }

    /// Finds the user of a stream that began before authentication was enabled. It may have a certificate.
    pub(crate) fn identify_access(&mut self, access: &mut Access, credentials: &Credentials) {
        if access.who.is_none() {
            // A JWT keeps its revision: it may belong to a former user of that name.
            access.who = self.identity(credentials).ok().flatten().map(Box::new);
        }
    }

    /// Continues the check of all streams. Returns true if another event-loop iteration must follow at once.
    pub(super) fn revoke_streams(&mut self, connections: &mut Connections) -> bool {
        let revision = self.auth_revision();
        let state = &mut self.watch.revocations;
        let mut last = match state.pass {
            Some(last) => last,
            None if state.revision != revision => {
                state.revision = revision;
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
        let revision = self.auth_revision();
        match connection.calls.get_mut(&stream) {
            Some(Call::Watch(call)) if call.access.is_current(&self.node.applier.auth) => {
                // A snapshot forgets which users have lost nothing, and need not begin another pass.
                (call.access.checked, call.access.rest) = (revision, None);
                true
            }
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
        let (revision, from) = access.rest.take().unwrap_or((self.auth_revision(), i64::MIN));
        let mut denied = Vec::new();
        for (id, watching) in watchers.range(from..) {
            if *checks == 0 {
                access.rest = Some((revision, *id));
                break;
            }
            *checks = checks.saturating_sub(1 + watching.bytes as usize / CHECK_BYTES);
            if let Some(slot) = watching.slot
                && let Some((key, end)) = self.watch.hub.keys_of(slot)
                && !access.reads(&self.node.applier.auth, key, end)
                && let Some(next) = self.watch.hub.next_revision(slot)
            {
                denied.push((*id, next));
            }
        }
        let is_done = access.rest.is_none();
        if is_done {
            access.checked = revision;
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

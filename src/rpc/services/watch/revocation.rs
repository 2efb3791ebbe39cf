//! Ends the watchers and Observe calls of users who have lost the permission, or were deleted.
//!
//! After each loss of a right to read (`auth::losses`), a pass checks the streams of its user in bounded steps. Until it ends, each watcher
//! is also checked before it gets events. The checks use the name of the stream's user, because its token may have expired.
//!
//! A user with thousands of ranges or watchers can take long. So half of the time goes to the pass that seems shortest. The other half
//! goes to the oldest one, because short passes can follow each other without an end.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use super::{Control, StreamSink, WatchCall, Watching, grpc_proxy};
use crate::auth::losses::{ANONYMOUS, Losses};
use crate::auth::{Auth, Identity};
use crate::grpc::Code;
use crate::h2::StreamId;
use crate::mvcc::watch::Recipient;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use crate::rpc::Core;
use crate::rpc::access::{Credentials, watch_reason};
use crate::rpc::error::{self, RpcError};
use crate::rpc::method::Method;
use crate::rpc::transport::connection::{Call, Caller, Connection, Connections, StreamKey};

/// The number of streams and watchers that one event-loop iteration checks. Cancelling that many takes about 2 ms.
const CHECKS_PER_TURN: usize = 2_000;
/// After a long iteration, it checks that many for each 10 ms, because a watcher must end within a second.
const CHECKS_INTERVAL_MS: u64 = 10;
const CHECKS_FACTOR_MAX: u64 = 25;
/// A pass yields to the others after this many checks.
const CHECKS_PER_STEP: usize = 100;
/// Keys of this length count as one more check, and so do this many steps through the roles of a user.
const CHECK_BYTES: usize = 4 << 10;
const CHECK_STEPS: usize = 40;
/// The checks before the events of one iteration may take this many steps.
const EVENT_STEPS_MAX: usize = CHECKS_PER_TURN * CHECK_STEPS;

/// The auth revision of a stream without a token. A token belongs to the user at its revision, and a certificate to any of its name.
const BY_CERTIFICATE: u64 = u64::MAX;

/// No client has a token before authentication is enabled. On `Unavailable`, it logs in and resumes its watchers.
pub(super) const LOGIN_NEEDED: RpcError =
    RpcError::new(Code::Unavailable, "ringd: authentication was enabled; log in and watch again");
/// The Go client ends a watch for good at any of etcd's own errors from a login.
const LOGIN_FAILED: RpcError = RpcError::new(
    Code::Unavailable,
    "ringd: the login timed out or its queue is full; log in again",
);
/// The Go client takes a learner's usual refusal as final, although it has other endpoints.
const TRY_A_VOTER: RpcError = RpcError::new(
    Code::Unavailable,
    "ringd: this member is a learner; log in and watch at another",
);
/// The most watchers of an ending stream that are checked for a compaction since their last event.
const IDLE_WATCHERS_MAX: usize = 2_000;
/// Clients may resume for this long after `auth enable`, and after each sign that one still does. The limit ends the retries of
/// one that cannot log in.
const RESUME_MS: u64 = 60_000;

/// The revision of an event, which is encoded as a field of a `WatchResponse`.
pub(super) fn revision_of(event: &[u8]) -> i64 {
    let response: WatchResponse = prost::Message::decode(event).expect("the hub has encoded it");
    response.events.first().and_then(|it| it.kv.as_ref()).map_or(0, |kv| kv.mod_revision)
}

/// The user of an Observe call, and the number of losses at its beginning or its last check.
pub struct Access {
    who: Option<Box<Identity>>,
    since: Cell<u64>,
}

impl Access {
    pub fn has_lost(&self, auth: &Auth, range: (&[u8], &[u8])) -> bool {
        match &self.who {
            Some(who) => check(auth, who, &self.since, range),
            None => auth.losses.has_enabled(ANONYMOUS, self.since.get()),
        }
    }

    pub fn user(&self) -> &str {
        name_of(&self.who)
    }
}

fn name_of(who: &Option<Box<Identity>>) -> &str {
    who.as_ref().map_or(ANONYMOUS, |who| &who.user)
}

/// Whether `who` has lost a key of `range` after the first `since` losses. If not, no later check looks at those so far.
fn check(auth: &Auth, who: &Identity, since: &Cell<u64>, range: (&[u8], &[u8])) -> bool {
    let has_lost = auth.has_lost(who, since.get(), range);
    if !has_lost {
        since.set(auth.losses.count());
    }
    has_lost
}

impl WatchCall {
    pub(super) fn user(&self) -> &str {
        name_of(&self.who)
    }

    fn denies(&self, auth: &Auth, watching: &Watching) -> bool {
        match (&self.who, watching.guard.as_deref()) {
            (Some(who), Some((since, range))) => check(auth, who, since, range.bounds()),
            _ => auth.losses.has_enabled(ANONYMOUS, 0),
        }
    }
}

/// A watcher that has lost its permission.
pub(super) struct Denial {
    stream: StreamKey,
    watch_id: i64,
    /// The first revision that it has not got.
    next: i64,
}

impl StreamSink<'_> {
    /// Whether the watchers of a stream must catch up later, because slow checks have used up this iteration.
    #[inline]
    pub(super) fn defers_check(&mut self, key: StreamKey) -> bool {
        self.auth.losses.has_unchecked()
            && self.auth.check_steps() - self.check_steps > EVENT_STEPS_MAX
            && self.connections.stream(key).is_some_and(|(connection, stream)| {
                let who = connection.calls.get(&stream).and_then(user_of);
                who.is_some_and(|who| self.auth.losses.may_search_roles(&who.user))
            })
    }

    /// Checks an Observe call before its events, so that the steps count towards this iteration. A denied call ends when it is woken.
    pub(super) fn check_observer(&mut self, key: StreamKey) {
        if let Some((connection, stream)) = self.connections.stream(key)
            && let Some(Call::LockOrElection(call)) = connection.calls.get(&stream)
        {
            call.has_lost_access(self.auth);
        }
    }

    /// Whether a watcher must not get its events, which begin at the revision `first`.
    #[inline]
    pub(super) fn denies(&mut self, to: Recipient<StreamKey>, first: impl FnOnce() -> i64) -> bool {
        let is_denied = self.auth.losses.has_unchecked()
            && self.connections.stream(to.stream).is_some_and(|(connection, stream)| {
                let Some(Call::Watch(call)) = connection.calls.get(&stream) else { return false };
                call.watchers.get(&to.id).is_some_and(|it| call.denies(self.auth, it))
            });
        if is_denied
            && let Some((connection, stream)) = self.connections.stream(to.stream)
            && let Some(Call::Watch(call)) = connection.calls.get_mut(&stream)
        {
            let next = first();
            call.denied.entry(to.id).or_insert(next);
            self.denied.push(Denial { stream: to.stream, watch_id: to.id, next });
        }
        is_denied
    }
}

/// The streams of each user, and the passes over them.
#[derive(Default)]
pub struct Revocations {
    /// A watch stream that has had watchers without a user is also listed under [`ANONYMOUS`].
    streams: BTreeMap<String, BTreeSet<StreamKey>>,
    /// The passes by their number, which is the order of their beginning.
    passes: BTreeMap<u64, Pass>,
    /// The steps and the number of each pass.
    by_steps: BTreeSet<(usize, u64)>,
    /// How many more checks have gone to the oldest passes than to the shortest.
    lead: isize,
    /// The time of the last step, while there are passes.
    step_ms: Option<u64>,
    /// The end of the time in which clients resume: see [`RESUME_MS`].
    resume_until_ms: u64,
    /// Whether [`LOGIN_NEEDED`] has ever ended a stream of this member.
    has_forced_logins: bool,
}

#[derive(Default)]
struct Pass {
    user: String,
    /// The steps of the merges that it may need, and those that it has taken.
    steps: usize,
    /// The number of losses at its first step.
    losses: Option<u64>,
    /// The last stream that it has checked.
    last: Option<StreamKey>,
    /// A stream that it has checked only up to a watch ID.
    rest: Option<(StreamKey, i64)>,
}

impl Revocations {
    /// Checks a stream after each later loss of `user`.
    pub fn add(&mut self, losses: &mut Losses, user: &str, key: StreamKey) {
        if let Some(streams) = self.streams.get_mut(user) {
            streams.insert(key);
        } else {
            losses.track(user);
            self.streams.insert(user.to_owned(), [key].into());
        }
    }

    /// Forgets a stream of `user` that has ended.
    pub fn remove(&mut self, losses: &mut Losses, user: &str, key: StreamKey) {
        for user in [user, ANONYMOUS] {
            if self.streams.get_mut(user).is_some_and(|it| it.remove(&key) && it.is_empty()) {
                losses.untrack(user);
                self.streams.remove(user);
            }
        }
    }

    fn queue(&mut self, number: u64, pass: Pass) {
        self.by_steps.insert((pass.steps, number));
        self.passes.insert(number, pass);
    }

    /// Takes the pass whose turn it is.
    fn take_next(&mut self) -> Option<(u64, Pass)> {
        let number = match self.lead < 0 {
            true => *self.passes.keys().next()?,
            false => self.by_steps.first()?.1,
        };
        let pass = self.passes.remove(&number)?;
        self.by_steps.remove(&(pass.steps, number));
        Some((number, pass))
    }

    #[cfg(test)]
    pub fn stream_count(&self) -> usize {
        self.streams.values().map(BTreeSet::len).sum()
    }
}

fn user_of(call: &Call) -> Option<&Identity> {
    match call {
        Call::Watch(call) => call.who.as_deref(),
        Call::LockOrElection(call) => call.access()?.who.as_deref(),
        _ => None,
    }
}

impl Core {
    fn stream_user(&mut self, credentials: &Credentials) -> Option<Box<Identity>> {
        let who = self.caller_of(credentials).ok()??;
        // An outdated JWT can open a stream while authentication is disabled. It may belong to an earlier user or password.
        let auth = &self.node.applier.auth;
        if !auth.is_enabled() && who.revision < auth.revision() {
            return None;
        }
        let revision = if credentials.token.is_some() { who.revision } else { BY_CERTIFICATE };
        Some(Box::new(Identity { revision, ..who }))
    }

    /// Whether a watch stream has a user. This looks for one before its first watcher, and once authentication is enabled.
    pub(super) fn has_stream_user(
        &mut self,
        connection: &mut Connection,
        stream: StreamId,
        credentials: &Credentials,
    ) -> bool {
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return false };
        if call.who.is_none() && (call.watchers.is_empty() || self.is_auth_enabled()) {
            call.who = self.stream_user(credentials);
            let newer = self.node.applier.auth.revision() + 1..BY_CERTIFICATE;
            call.has_newer_token = call.who.as_ref().is_some_and(|it| newer.contains(&it.revision));
        }
        call.who.is_some()
    }

    /// Whether watchers that `auth enable` has ended, on any member, may still be on their way back. That always holds while
    /// authentication is disabled here, because this member may be cut off.
    fn are_watchers_resuming(&self) -> bool {
        self.now_ms < self.watch.revocations.resume_until_ms
    }

    /// The error with which a learner refuses `method`.
    pub(crate) fn refusal_of_learner(&self, method: Method) -> RpcError {
        let may_resume = matches!(method, Method::Watch | Method::Authenticate)
            && self.is_auth_enabled()
            && self.are_watchers_resuming();
        if may_resume { TRY_A_VOTER } else { error::NOT_FOR_LEARNER }
    }

    /// Replaces a transient `error` of a login by one that a resuming watcher survives. The login may be that of a stream at another member.
    pub(crate) fn login_error(&mut self, error: RpcError) -> RpcError {
        let is_transient = matches!(error.code, Code::Unavailable | Code::DeadlineExceeded)
            || (error == error::TOO_MANY_REQUESTS && self.watch.revocations.has_forced_logins);
        if !(is_transient && self.are_watchers_resuming()) || error == TRY_A_VOTER {
            return error;
        }
        self.watch.revocations.resume_until_ms = self.now_ms + RESUME_MS;
        LOGIN_FAILED
    }

    /// Whether `create` may resume a watcher that [`LOGIN_NEEDED`] has ended, although its token is no longer good.
    /// A client would take a refusal as final.
    pub(super) fn needs_another_login(
        &mut self,
        (connection, stream): (&Connection, StreamId),
        credentials: &Credentials,
        create: &WatchCreateRequest,
    ) -> bool {
        if create.start_revision <= 0
            || !self.are_watchers_resuming()
            || !self.is_auth_enabled()
            || grpc_proxy::may_have_sent(create)
        {
            return false;
        }
        let has_watchers = matches!(connection.calls.get(&stream), Some(Call::Watch(it)) if !it.watchers.is_empty());
        let is_needed = match self.identity(credentials) {
            Ok(Some(who)) => who.revision < self.auth_revision(),
            // Authentication may have been disabled again at its login.
            Ok(None) if connection.forced_logins.may_log_in_again() => true,
            // Without watchers, the stream may never have had a good token. It gets etcd's refusal.
            Ok(None) | Err(_) => has_watchers,
        };
        // A client that cannot log in gets no watchers, so it does not extend the time.
        if is_needed && has_watchers {
            self.watch.revocations.resume_until_ms = self.now_ms + RESUME_MS;
        }
        is_needed
    }

    /// The access of an Observe call that has just passed a permission check.
    pub(crate) fn granted_access(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
    ) -> Access {
        let credentials =
            connections.get(caller.connection).map(|it| it.credentials(caller.stream));
        let who = credentials.and_then(|it| self.stream_user(&it));
        Access { who, since: Cell::new(self.node.applier.auth.losses.count()) }
    }

    /// Continues the passes. Returns true if another event-loop iteration must follow at once.
    pub(super) fn revoke_streams(&mut self, connections: &mut Connections) -> bool {
        if !self.is_auth_enabled()
            || (self.are_watchers_resuming() && self.auth.passwords.has_backlog())
        {
            self.watch.revocations.resume_until_ms = self.now_ms + RESUME_MS;
        }
        let (losses, revocations) =
            (&mut self.node.applier.auth.losses, &mut self.watch.revocations);
        if !losses.has_unchecked() {
            (revocations.step_ms, revocations.lead) = (None, 0);
            return false;
        }
        for user in losses.take_due() {
            let number = revocations.passes.last_key_value().map_or(0, |it| it.0 + 1);
            let steps = losses.merge_steps(&user);
            revocations.queue(number, Pass { user, steps, ..Pass::default() });
        }
        let last_ms = revocations.step_ms.replace(self.now_ms).unwrap_or(self.now_ms);
        let factor = self.now_ms.saturating_sub(last_ms) / CHECKS_INTERVAL_MS;
        let mut left = CHECKS_PER_TURN * factor.clamp(1, CHECKS_FACTOR_MAX) as usize;
        while left > 0
            && let Some((number, mut pass)) = self.watch.revocations.take_next()
        {
            let checked = *pass.losses.get_or_insert(self.node.applier.auth.losses.count());
            let mut checks = 1;
            let has_more = self.step_pass(connections, &mut pass, &mut checks);
            left = left.saturating_sub(checks);
            let revocations = &mut self.watch.revocations;
            revocations.lead += if revocations.lead < 0 { 1 } else { -1 } * checks as isize;
            pass.steps += checks * CHECK_STEPS;
            if has_more {
                revocations.queue(number, pass);
            } else {
                self.node.applier.auth.losses.forget(pass.user, checked);
            }
        }
        // Entries and calls may have waited for the end of a pass.
        true
    }

    /// Checks the next streams of a pass, and counts its `checks`. Returns whether there may be more.
    fn step_pass(
        &mut self,
        connections: &mut Connections,
        pass: &mut Pass,
        checks: &mut usize,
    ) -> bool {
        while *checks < CHECKS_PER_STEP {
            let after = (pass.last.map_or(Unbounded, Excluded), Unbounded);
            let streams = self.watch.revocations.streams.get(&pass.user);
            let Some(&key) = streams.and_then(|it| it.range(after).next()) else {
                return false;
            };
            let from = pass.rest.filter(|it| it.0 == key).map_or(i64::MIN, |it| it.1);
            match self.check_stream(connections, (key, from), checks) {
                Some(id) => pass.rest = Some((key, id)),
                None => (pass.last, *checks) = (Some(key), *checks + 1),
            }
        }
        true
    }

    /// Checks a stream from the watch ID `from` on. Returns the next ID if `checks` reaches the limit of a step before its end.
    fn check_stream(
        &mut self,
        connections: &mut Connections,
        (key, from): (StreamKey, i64),
        checks: &mut usize,
    ) -> Option<i64> {
        let (connection, stream) = connections.stream(key)?;
        let Some(Call::Watch(call)) = connection.calls.get(&stream) else {
            let steps = self.node.applier.auth.check_steps();
            self.check_observer(connections, key);
            *checks += (self.node.applier.auth.check_steps() - steps) / CHECK_STEPS;
            return None;
        };
        let auth = &self.node.applier.auth;
        let (mut watchers, mut denied) = (call.watchers.range(from..), Vec::new());
        while *checks < CHECKS_PER_STEP
            && let Some((&watch_id, watching)) = watchers.next()
        {
            let steps = auth.check_steps();
            if let Some(next) = watching.slot.and_then(|slot| self.watch.hub.next_revision(slot))
                && call.denies(auth, watching)
            {
                denied.push(Denial { stream: key, watch_id, next });
            }
            *checks += 1
                + watching.bytes as usize / CHECK_BYTES
                + (auth.check_steps() - steps) / CHECK_STEPS;
        }
        let rest = watchers.next().map(|(id, _)| *id);
        denied.into_iter().for_each(|denial| self.end_denied(connections, denial));
        rest
    }

    /// Cancels a watcher that has lost its permission, unless it has ended. If a login may help, its whole stream ends.
    pub(super) fn end_denied(&mut self, connections: &mut Connections, denial: Denial) {
        let Denial { stream: key, watch_id, next } = denial;
        let Some((connection, stream)) = connections.touch_stream(key) else { return };
        let Some(Call::Watch(call)) = connection.calls.get_mut(&stream) else { return };
        let first_denied = call.denied.remove(&watch_id);
        let Some(watching @ &Watching { slot: Some(slot), bytes, .. }) =
            call.watchers.get(&watch_id)
        else {
            return;
        };
        let auth = &self.node.applier.auth;
        let has_certificate = call.who.as_ref().is_some_and(|who| who.revision == BY_CERTIFICATE);
        let lacks_token = match (&call.who, &watching.guard) {
            // A client with a certificate may have a password too, for which it could not get a token yet.
            // The user of a newer token may have got its rights only after `auth enable`.
            (Some(who), Some(guard)) => {
                auth.losses.has_enabled(&who.user, guard.0.get())
                    && (has_certificate || call.has_newer_token)
            }
            // The stream may have got its user after this watcher.
            _ => true,
        };
        // The proxy accepts no certificate with a name for itself. It cannot log in.
        let may_be_proxy = call.proxy.may_be_proxy && !has_certificate;
        if lacks_token && !may_be_proxy {
            connection.forced_logins.note_ended_stream(self.now_ms);
            self.watch.revocations.has_forced_logins = true;
            // No trailers can be sent in the middle of a message.
            if call.long.is_some() {
                return self.reset_watch(connections, key, LOGIN_NEEDED.code);
            }
            // A client resumes after its last event. If that revision is compacted, it needs to be told a later one.
            let (hub, compacted) = (&self.watch.hub, self.node.applier.mvcc.compact_revision());
            let progress = |(&id, watching): (&i64, &Watching)| {
                let slot = watching.slot?;
                // The hub counts denied events as delivered.
                match if id == watch_id { first_denied } else { call.denied.get(&id).copied() } {
                    Some(next) => (1..next).contains(&compacted).then_some((id, next - 1)),
                    None => hub.needs_progress(slot, compacted).then_some((id, hub.notified())),
                }
            };
            let watchers = call.watchers.iter().take(IDLE_WATCHERS_MAX);
            for (watch_id, revision) in Vec::from_iter(watchers.filter_map(progress)) {
                let control = Control { watch_id, ..Control::default() };
                self.metrics.sent(Method::Watch, 1);
                connection.send_message(stream, control.message(&self.header(revision)));
            }
            return self.fail(connections, key.connection, stream, LOGIN_NEEDED);
        }
        call.proxy.has_denial |= may_be_proxy;
        call.proxy.lacks_user |=
            may_be_proxy && call.who.as_ref().is_none_or(|who| !auth.has_user(who));
        call.watchers.remove(&watch_id);
        call.bytes -= bytes as usize;
        connection.key_bytes -= bytes as usize;
        self.watch.hub.cancel(slot);
        let header = self.header(match may_be_proxy {
            true => grpc_proxy::END_REVISION,
            false => (next - 1).min(self.watch.hub.notified()),
        });
        // Without a compact revision, the Go client drops its buffered events, reports no error, and can panic at the next
        // progress notification. etcd's grpc-proxy does not pass such an end on.
        let control = Control {
            watch_id,
            created: false,
            canceled: true,
            compact_revision: next,
            cancel_reason: watch_reason(&error::PERMISSION_DENIED).into(),
        };
        self.metrics.sent(Method::Watch, 1);
        connection.send_to_watch(stream, control.message(&header));
    }
}

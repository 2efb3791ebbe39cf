//! Lease renewals and TimeToLive requests. Only the leader can serve them, because only its clock counts.
//!
//! Any member accepts a request and forwards it to the leader. Before it responds, the leader confirms that it still
//! leads: a leader that was replaced while paused could renew a lease that its successor lets expire. One read index
//! request confirms all lease requests of an event-loop iteration. The requests are idempotent, so lost ones are
//! retried.
//!
//! A renewal of an expired lease never succeeds. It gets its response when the lease has been revoked.
//!
//! A new leader resets all leases to their full TTL, because it does not know when they were renewed. With
//! `LeaseCheckpoint`, the leader regularly proposes lease checkpoints: entries that record the remaining TTL of long
//! leases. Before such a lease is renewed, another entry has to clear its lease checkpoint. Otherwise the next leader
//! would expire the lease too early.
//!
//! In a cluster with etcd members, ringd keeps no lease checkpoints, but the etcd members may have some from an etcd
//! leader. So a ringd leader clears each lease's checkpoint at its first renewal in the term.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message;

use crate::apply::Notice;
use crate::apply::envelope::{self, Kind};
use crate::apply::waiting_changes::WaitingChanges;
use crate::lease::LeaseId;
use crate::node::limits::{
    EARLY_RENEWALS_MS, LEASE_CHECKPOINT_MS, LEASE_REQUESTS_MAX, LEASE_RETRY_MS,
};
use crate::node::message::PeerMessage;
use crate::node::{ExtraMessage, Node, Output, RemoteUser};
use crate::proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use crate::raft::{Entry, NodeId, Term};
use crate::version;

/// The kind of a lease request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    Renew,
    TimeToLive,
}

/// The response to a lease renewal or TimeToLive request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseResponse {
    /// The lease was renewed for `ttl_s` seconds. 0 means that the lease does not exist.
    Renewed { ttl_s: i64 },
    /// The granted and the remaining TTL of the lease, in seconds. Both are -1 if the lease does not exist.
    TimeToLive { granted_s: i64, remaining_s: i64 },
    /// The leader did not respond in time.
    Lost,
}

#[derive(Clone, Copy)]
struct LeaseRequest {
    /// The member that made the lease request.
    from: NodeId,
    /// The ID that the requesting member gave to the request.
    number: u64,
    kind: RequestKind,
    lease: LeaseId,
}

/// The renewals that wait for one entry, by their sender and ID. So a retry adds no second copy.
#[derive(Default)]
struct Waiting(BTreeMap<(NodeId, u64), LeaseRequest>);

impl Waiting {
    fn add(&mut self, request: LeaseRequest) {
        if self.0.len() < LEASE_REQUESTS_MAX {
            self.0.insert((request.from, request.number), request);
        }
    }
}

/// A lease request from this member that has no response yet.
struct Pending {
    request: LeaseRequest,
    since_ms: u64,
    /// The time at which to send the request to the leader again.
    retry_ms: u64,
    /// Whether it is a renewal that began without authentication, and so without a check.
    is_unchecked: bool,
    /// The caller of a renewal that the leader must authorize.
    user: Option<Box<RemoteUser>>,
}

#[derive(Default)]
pub(in crate::node) struct LeaseRequests {
    /// The ID of this member's most recent lease request. Each process start uses a different range of IDs, so a late
    /// response from before a restart matches no request.
    last_number: u64,
    /// This member's pending requests by ID, which is also their order of arrival.
    pending: BTreeMap<u64, Pending>,
    /// On the leader: the keep-alive and TimeToLive requests that arrived in this event-loop iteration. Before it
    /// serves them, the leader still has to start a read index request to confirm its leadership.
    new: Vec<LeaseRequest>,
    /// On the leader: the keep-alive and TimeToLive requests that wait until a read index request confirms that this
    /// member still leads. Each element is (ID of the read index request, waiting lease requests).
    confirming: VecDeque<(u64, Vec<LeaseRequest>)>,
    /// On the leader: keep-alive requests for leases that have already expired. They get their response when the lease
    /// has been revoked.
    expiring: BTreeMap<LeaseId, Waiting>,
    /// On the leader: keep-alive requests that wait for a log entry to clear their lease's checkpoint (a remaining TTL
    /// that was saved in the log). Each value is (proposal ID of that entry, waiting requests).
    renewing: BTreeMap<LeaseId, (u64, Waiting)>,
    /// The leases whose checkpoint (a remaining TTL that was saved in the log) this leader has already cleared on the
    /// etcd members, as (term, lease IDs). Further keep-alives for these leases in that term need no log entry.
    ended_for_etcd: (Term, BTreeSet<LeaseId>),
    /// Interval at which the leader records the remaining TTLs of leases in the log. `None` if lease checkpoints are
    /// disabled.
    checkpoint_ms: Option<u64>,
    /// The last term in which this member, as a new leader, restored the leases' remaining TTLs from lease checkpoints
    /// (TTLs that earlier leaders saved in the log).
    resumed_term: Term,
    /// The time of the next search by [`Node::renew_before_backlog`].
    next_examination_ms: u64,
    next_scan_ms: u64,
    responses: Vec<(u64, LeaseResponse)>,
}

impl LeaseRequests {
    pub(in crate::node) fn new(first_number: u64) -> LeaseRequests {
        LeaseRequests { last_number: first_number, ..LeaseRequests::default() }
    }

    /// Makes all pending lease requests due for a retry now. Called when there is a new leader.
    pub(in crate::node) fn expedite(&mut self) {
        self.next_scan_ms = 0;
        self.pending.values_mut().for_each(|pending| pending.retry_ms = 0);
    }
}

impl Node {
    /// Renews a lease. Returns the request ID under which the response appears in `Output::lease_answers`.
    pub fn renew_lease(&mut self, lease: LeaseId) -> u64 {
        self.start_lease_request(RequestKind::Renew, lease, None)
    }

    /// Like [`Node::renew_lease`], but the leader first checks that `user` may renew the lease.
    pub(crate) fn delegate_renewal(&mut self, lease: LeaseId, user: RemoteUser) -> u64 {
        self.start_lease_request(RequestKind::Renew, lease, Some(Box::new(user)))
    }

    /// Ends a renewal that the leader has denied.
    pub(crate) fn cancel_renewal(&mut self, number: u64) {
        self.requests.leases.pending.remove(&number);
    }

    /// Requests the remaining TTL of a lease. Returns the request ID under which the response appears in
    /// `Output::lease_answers`.
    pub fn lease_time_to_live(&mut self, lease: LeaseId) -> u64 {
        self.start_lease_request(RequestKind::TimeToLive, lease, None)
    }

    /// Enables lease checkpoints, so that a leader change does not reset long leases to their full TTL.
    pub fn checkpoint_leases(&mut self) {
        self.checkpoint_leases_every(LEASE_CHECKPOINT_MS);
    }

    pub fn checkpoint_leases_every(&mut self, interval_ms: u64) {
        self.requests.leases.checkpoint_ms = Some(interval_ms);
    }

    pub(in crate::node) fn propose_lease_checkpoints(&mut self) {
        if self.applier.level < version::LEASE_CHECKPOINTS || !self.may_expire_leases() {
            return;
        }
        let (now_ms, term) = (self.now_ms, self.raft.term());
        if self.requests.leases.resumed_term != term {
            // A leader that is caught up has applied all checkpoints of former leaders.
            if self.is_caught_up() {
                self.requests.leases.resumed_term = term;
                self.applier.lessor.resume(now_ms, self.options.election_ms);
            }
            return;
        }
        let Some(interval_ms) = self.requests.leases.checkpoint_ms else { return };
        let renewing = &self.requests.leases.renewing;
        let due = self.applier.lessor.checkpoints(now_ms, interval_ms);
        // A checkpoint after the entry that clears it would make the next leader expire a renewed lease early.
        let due = due.into_iter().filter(|(lease, _)| !renewing.contains_key(lease));
        let checkpoints: Vec<LeaseCheckpoint> =
            due.map(|(LeaseId(id), remaining_ttl)| LeaseCheckpoint { id, remaining_ttl }).collect();
        if !checkpoints.is_empty() {
            // If this is rejected, the next interval proposes new lease checkpoints.
            let request = LeaseCheckpointRequest { checkpoints };
            self.propose_as_leader(None, Kind::LeaseCheckpoint, &request.encode_to_vec());
        }
    }

    fn start_lease_request(
        &mut self,
        kind: RequestKind,
        lease: LeaseId,
        user: Option<Box<RemoteUser>>,
    ) -> u64 {
        let (from, now_ms) = (self.raft.id(), self.now_ms);
        let is_unchecked = kind == RequestKind::Renew && !self.may_have_auth();
        self.announce_auth();
        let leases = &mut self.requests.leases;
        leases.last_number += 1;
        let number = leases.last_number;
        if leases.pending.len() >= LEASE_REQUESTS_MAX {
            leases.responses.push((number, LeaseResponse::Lost));
            return number;
        }
        let request = LeaseRequest { from, number, kind, lease };
        let (is_own, retry_ms) =
            (user.is_none() && self.raft.leader() == Some(from), now_ms + LEASE_RETRY_MS);
        leases
            .pending
            .insert(number, Pending { request, since_ms: now_ms, retry_ms, is_unchecked, user });
        // This saves the leader a search for the request.
        if is_own {
            leases.new.push(request);
            return number;
        }
        // Without a leader this sends nothing, and the request waits for its retry.
        self.forward_lease_request(number);
        number
    }

    /// Sends the pending lease request with ID `number` to the leader. Without a known leader, the request waits for
    /// its next retry.
    fn forward_lease_request(&mut self, number: u64) {
        let Some(pending) = self.requests.leases.pending.get_mut(&number) else { return };
        pending.retry_ms = self.now_ms + LEASE_RETRY_MS;
        let (request, user) = (pending.request, pending.user.as_deref().cloned());
        if pending.is_unchecked && self.may_have_auth() {
            return self.complete_lease_request(number, LeaseResponse::Lost);
        }
        let LeaseId(lease) = request.lease;
        if let Some((leader, user)) = self.raft.leader().zip(user) {
            // The new leader may be this member, or may run an earlier release. The client then renews again.
            if !self.takes_extra_messages(leader) {
                return self.complete_lease_request(number, LeaseResponse::Lost);
            }
            let message = ExtraMessage::Renew { context: number, lease, user };
            return self.messages.push((leader, message.wrap()));
        }
        match self.raft.leader() {
            // The leader's own requests need the confirmation of its leadership too.
            Some(leader) if leader == self.raft.id() => self.requests.leases.new.push(request),
            Some(leader) => {
                let message = match request.kind {
                    RequestKind::Renew => PeerMessage::LeaseRenew { context: number, lease },
                    RequestKind::TimeToLive => {
                        PeerMessage::LeaseTimeToLive { context: number, lease }
                    }
                };
                self.messages.push((leader, message));
            }
            None => {}
        }
    }

    pub(in crate::node) fn handle_lease_renew(&mut self, from: NodeId, number: u64, lease: i64) {
        // A follower that lags behind the enabling of authentication has checked no permission.
        let is_unchecked = self.applier.auth.is_enabled()
            && self.status_of(from).is_some_and(|status| !status.has_auth);
        if !is_unchecked {
            self.accept_renewal(from, number, LeaseId(lease));
        }
    }

    /// Serves an authorized renewal of the member `from`.
    pub(crate) fn accept_renewal(&mut self, from: NodeId, number: u64, lease: LeaseId) {
        self.accept_lease_request(LeaseRequest { from, number, kind: RequestKind::Renew, lease });
    }

    pub(in crate::node) fn handle_lease_time_to_live(
        &mut self,
        from: NodeId,
        number: u64,
        lease: i64,
    ) {
        let lease = LeaseId(lease);
        self.accept_lease_request(LeaseRequest {
            from,
            number,
            kind: RequestKind::TimeToLive,
            lease,
        });
    }

    fn accept_lease_request(&mut self, request: LeaseRequest) {
        // Dropping a request is safe, because its sender retries.
        if self.raft.is_leader() && self.requests.leases.new.len() < LEASE_REQUESTS_MAX {
            self.requests.leases.new.push(request);
        }
    }

    /// Starts one read index request for all lease requests that arrived in this event-loop iteration. It confirms that
    /// this member still leads before it responds to them.
    pub(in crate::node) fn confirm_lease_requests(&mut self) {
        self.retry_lease_requests();
        if self.requests.leases.new.is_empty() {
            return;
        }
        let requests = std::mem::take(&mut self.requests.leases.new);
        let read = self.read();
        self.requests.leases.confirming.push_back((read, requests));
    }

    fn retry_lease_requests(&mut self) {
        let now_ms = self.now_ms;
        if self.requests.leases.pending.is_empty() || now_ms < self.requests.leases.next_scan_ms {
            return;
        }
        // The scan below visits all pending requests, so it runs only once per heartbeat interval.
        self.requests.leases.next_scan_ms = now_ms + self.options.heartbeat_ms;
        let patience_ms = self.options.patience_ms;
        let timed_out: Vec<u64> = self
            .requests
            .leases
            .pending
            .iter()
            // IDs are in order of arrival, so the requests that have timed out come first.
            .take_while(|(_, pending)| pending.since_ms + patience_ms <= now_ms)
            .map(|(number, _)| *number)
            .collect();
        for number in timed_out {
            self.complete_lease_request(number, LeaseResponse::Lost);
        }
        let due =
            self.requests.leases.pending.iter().filter(|(_, pending)| pending.retry_ms <= now_ms);
        // Requests that wait for a revocation on this member need no retry.
        let expiring = &self.requests.leases.expiring;
        let due: Vec<u64> = due
            .filter(|(_, pending)| !expiring.contains_key(&pending.request.lease))
            .map(|(number, _)| *number)
            .collect();
        for number in due {
            self.forward_lease_request(number);
        }
    }

    /// Handles the result of the read index request with ID `read`, which checked that this member still leads. Serves
    /// the lease requests that waited for it if `is_confirmed`, and otherwise drops them. Returns false if no lease
    /// request waited for it.
    pub(in crate::node) fn lease_read_done(&mut self, read: u64, is_confirmed: bool) -> bool {
        let confirming = &mut self.requests.leases.confirming;
        let Some(index) = confirming.iter().position(|(id, _)| *id == read) else {
            return false;
        };
        let Some((_, requests)) = confirming.remove(index) else { return false };
        // Without confirmed leadership the requests are dropped, and their senders retry. So they are without a
        // store, where every lease would seem to be gone.
        if is_confirmed && self.raft.is_leader() && self.has_store() {
            requests.into_iter().for_each(|request| self.serve_lease_request(request));
        }
        true
    }

    /// Serves confirmed renewals although their read index is not applied, unless an entry before it may change their lease.
    /// Otherwise one long entry, or many short ones, would let the leases of other clients expire.
    pub(super) fn renew_before_backlog(&mut self) {
        if self.now_ms < self.requests.leases.next_examination_ms || !self.raft.is_leader() {
            return;
        }
        let reads = &self.requests.reads;
        let waiting = self.requests.leases.confirming.iter().filter(|it| !it.1.is_empty());
        let is_confirmed = |id: &u64| reads.binary_search_by_key(id, |it| it.0).is_ok();
        let confirmed = Vec::from_iter(waiting.map(|it| it.0).filter(is_confirmed));
        if confirmed.is_empty() {
            return;
        }
        self.requests.leases.next_examination_ms = self.now_ms + EARLY_RENEWALS_MS;
        let changed = self.raft.unapplied().flat_map(|it| envelope::changed_leases(&it.data));
        if !self.renew_unless_changed(&confirmed, &changed.collect()) {
            return;
        }
        // A client's revocation that no member has applied may follow the renewal. An expiry may not.
        let known =
            Vec::from_iter(confirmed.iter().copied().filter(|it| self.has_applied_all_known(*it)));
        let is_binding =
            |it: &&Entry| it.term != self.raft.term() || !envelope::is_client_revocation(&it.data);
        let binding = self.raft.unapplied().filter(is_binding);
        self.renew_unless_changed(
            &known,
            &binding.flat_map(|it| envelope::changed_leases(&it.data)).collect(),
        );
        // Only a longer search can tell that a revocation will be denied.
        if self.applier.auth.is_enabled() && known.len() < confirmed.len() {
            let entries = self.raft.unapplied().map(|it| &it.data);
            self.renew_unless_changed(
                &confirmed,
                &WaitingChanges::changed_leases(entries, &self.applier),
            );
        }
    }

    /// Serves the renewals that wait for the sorted `reads`. Returns whether some remain because their lease is in `changed`.
    fn renew_unless_changed(&mut self, reads: &[u64], changed: &BTreeSet<i64>) -> bool {
        // The response for a missing lease must not wait either, because the later ones of its stream wait behind it.
        let granted = self.raft.unapplied().filter_map(|it| envelope::granted_lease(&it.data));
        let granted = BTreeSet::from_iter(granted);
        // A snapshot that is being installed may have any lease.
        let first = self.raft.unapplied().next().map(|it| it.index.0);
        let knows_all = self.has_store() && first == Some(self.applier.applied_index() + 1);
        let mut is_blocked = false;
        let mut is_safe = |it: &mut LeaseRequest| {
            let exists = self.applier.lessor.contains(it.lease);
            let stays_missing = knows_all && !granted.contains(&it.lease.0);
            let is_due = it.kind == RequestKind::Renew && (exists || stays_missing);
            let is_changed = is_due && exists && changed.contains(&it.lease.0);
            is_blocked |= is_changed;
            is_due && !is_changed
        };
        let mut safe = Vec::new();
        for (read, requests) in &mut self.requests.leases.confirming {
            if reads.binary_search(read).is_ok() {
                safe.extend(requests.extract_if(.., &mut is_safe));
            }
        }
        safe.into_iter().for_each(|request| self.serve_lease_request(request));
        is_blocked
    }

    fn serve_lease_request(&mut self, request: LeaseRequest) {
        let now_ms = self.now_ms;
        let lease = request.lease;
        // The usual case needs only one lookup of the lease.
        if request.kind == RequestKind::Renew
            && self.applier.level >= version::LEASE_CHECKPOINTS
            && let Some(ttl_s) = self.applier.lessor.renew_unless_checkpointed(lease, now_ms)
        {
            return self.send_lease_response(request, LeaseResponse::Renewed { ttl_s });
        }
        let has_checkpoint = self.may_have_checkpoint(lease);
        let lessor = &mut self.applier.lessor;
        let response = match request.kind {
            RequestKind::Renew if lessor.is_expired(lease, now_ms) => {
                // The revocation may already be in the log, so the lease cannot be renewed. And a client must not hear
                // that it is gone while its keys still exist.
                self.expedite_expiry(lease);
                return self.requests.leases.expiring.entry(lease).or_default().add(request);
            }
            RequestKind::Renew if has_checkpoint => {
                return self.clear_lease_checkpoint(request);
            }
            RequestKind::Renew => {
                LeaseResponse::Renewed { ttl_s: lessor.renew(lease, now_ms).unwrap_or(0) }
            }
            RequestKind::TimeToLive => LeaseResponse::TimeToLive {
                granted_s: lessor.ttl(lease).unwrap_or(-1),
                remaining_s: lessor.remaining_s(lease, now_ms).unwrap_or(-1),
            },
        };
        self.send_lease_response(request, response);
    }

    fn may_have_checkpoint(&self, lease: LeaseId) -> bool {
        if self.applier.level >= version::LEASE_CHECKPOINTS {
            return self.applier.lessor.is_checkpointed(lease);
        }
        // Below that level, only etcd members store checkpoints, and this member cannot see them.
        let (term, ended) = &self.requests.leases.ended_for_etcd;
        self.requests.leases.checkpoint_ms.is_some()
            && self.etcd_members() > 0
            && self.applier.lessor.contains(lease)
            && !(*term == self.raft.term() && ended.contains(&lease))
    }

    /// Proposes a log entry that clears the lease's checkpoint (a remaining TTL that was saved in the log), because the
    /// keep-alive `request` makes that TTL outdated. The keep-alive gets its response when the entry is applied.
    fn clear_lease_checkpoint(&mut self, request: LeaseRequest) {
        let lease = request.lease;
        // One entry serves all renewals of this lease that arrive until it is applied.
        if !self.requests.leases.renewing.contains_key(&lease) {
            let checkpoints = vec![LeaseCheckpoint { id: lease.0, remaining_ttl: 0 }];
            let encoded = LeaseCheckpointRequest { checkpoints }.encode_to_vec();
            // If the proposal fails, the requesting member retries.
            let proposal = self.propose_as_leader(None, Kind::LeaseCheckpoint, &encoded);
            let Some(proposal) = proposal else { return };
            self.requests.leases.renewing.insert(lease, (proposal, Waiting::default()));
        }
        if let Some((_, waiting)) = self.requests.leases.renewing.get_mut(&lease) {
            waiting.add(request);
        }
    }

    /// Resumes the keep-alive requests whose lease checkpoint has now been cleared. A lease checkpoint is a remaining
    /// TTL that was saved in the log; a keep-alive has to wait until a log entry clears it.
    fn renew_after_checkpoints(&mut self) {
        if self.requests.leases.renewing.is_empty() {
            return;
        }
        let renewing = std::mem::take(&mut self.requests.leases.renewing);
        let (waiting, ended): (BTreeMap<_, _>, BTreeMap<_, _>) =
            renewing.into_iter().partition(|(lease, (proposal, _))| {
                self.may_have_checkpoint(*lease) && self.requests.proposals.is_open(*proposal)
            });
        // A deposed leader drops the renewals. Their senders retry with the next leader.
        if self.raft.is_leader() {
            if self.applier.level < version::LEASE_CHECKPOINTS {
                let (term, leases) = &mut self.requests.leases.ended_for_etcd;
                if std::mem::replace(term, self.raft.term()) != *term {
                    // Another leader may have made new checkpoints since that term.
                    leases.clear();
                }
                leases.extend(ended.keys());
            }
            self.requests.leases.renewing = waiting;
            let requests = ended.into_values().flat_map(|(_, waiting)| waiting.0.into_values());
            // Run all checks again: the lease may have expired meanwhile.
            requests.for_each(|request| self.serve_lease_request(request));
        }
    }

    /// Tells the peers, before the next message, whether authentication is enabled here.
    fn announce_auth(&mut self) {
        if self.status().has_auth != self.applier.auth.is_enabled() {
            self.renew_status();
        }
    }

    fn send_lease_response(&mut self, request: LeaseRequest, response: LeaseResponse) {
        if request.from == self.raft.id() {
            return self.complete_lease_request(request.number, response);
        }
        self.announce_auth();
        let (context, LeaseId(lease)) = (request.number, request.lease);
        let message = match response {
            LeaseResponse::Renewed { ttl_s } => PeerMessage::LeaseRenewed { context, lease, ttl_s },
            LeaseResponse::TimeToLive { granted_s, remaining_s } => {
                PeerMessage::LeaseTimeToLiveIs { context, lease, granted_s, remaining_s }
            }
            // Only the requesting member times a request out.
            LeaseResponse::Lost => return,
        };
        self.messages.push((request.from, message));
    }

    /// Completes one of this member's pending lease requests.
    pub(in crate::node) fn complete_lease_request(&mut self, number: u64, response: LeaseResponse) {
        // A retried request may get two responses. Only the first one counts.
        if self.requests.leases.pending.remove(&number).is_some() {
            self.requests.leases.responses.push((number, response));
        }
    }

    /// Moves the responses to this member's keep-alive and TimeToLive requests into `output`. First responds to the
    /// keep-alives that were waiting for a log entry that is now applied. That entry has either revoked their lease, or
    /// cleared the remaining TTL saved for it.
    pub(in crate::node) fn collect_lease_responses(&mut self, output: &mut Output) {
        self.renew_after_checkpoints();
        if !self.raft.is_leader() {
            // The next leader extends all leases, so these may never be revoked. The senders retry with it.
            self.requests.leases.expiring.clear();
        }
        let LeaseRequests { expiring, ended_for_etcd: (_, ended), .. } = &self.requests.leases;
        if !expiring.is_empty() || !ended.is_empty() {
            for notice in &output.notices {
                let Notice::LeaseRevoked(lease) = notice else { continue };
                self.requests.leases.ended_for_etcd.1.remove(lease);
                let waiting = self.requests.leases.expiring.remove(lease).unwrap_or_default();
                for request in waiting.0.into_values() {
                    self.send_lease_response(request, LeaseResponse::Renewed { ttl_s: 0 });
                }
            }
        }
        output.lease_answers.append(&mut self.requests.leases.responses);
    }
}

//! The leader authorizes the renewals of a follower whose state is too old for that.
//!
//! They wait for a read index like its own ([`super::freshness`]), and count towards their user's share of the scheduler.
//! The follower repeats a renewal that gets no response.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::freshness::Batch;
use crate::lease::LeaseId;
use crate::node::{ExtraMessage, RemoteUser};
use crate::raft::NodeId;
use crate::rpc::error::{self, RpcError};
use crate::rpc::scheduler::fair_queue::User;
use crate::rpc::traffic::client::hash_of_user;
use crate::rpc::transport::connection::Connections;
use crate::rpc::{Core, limits};

/// Maximum number of waiting renewals: twice as many as one member forwards under load.
const WAITING_MAX: usize = 2 * limits::RENEWALS_BYTES_MAX / limits::RENEWAL_BYTES;

const DENIALS: [RpcError; 4] = [
    error::PERMISSION_DENIED,
    error::INVALID_AUTH_TOKEN,
    error::AUTH_OLD_REVISION,
    error::USER_EMPTY,
];

/// The follower, and its request ID.
type Origin = (NodeId, u64);

struct Renewal {
    origin: Origin,
    lease: LeaseId,
    user: RemoteUser,
    batch: Batch,
}

#[derive(Default)]
pub struct Delegated {
    by_user: BTreeMap<User, VecDeque<Renewal>>,
    origins: BTreeSet<Origin>,
}

impl Delegated {
    pub fn users(&self) -> impl Iterator<Item = User> {
        self.by_user.keys().copied()
    }
}

impl Core {
    pub(crate) fn queue_delegated(&mut self, origin: Origin, lease: LeaseId, user: RemoteUser) {
        let origins = &mut self.lease.delegated.origins;
        let is_member = self.node.applier.cluster.member(origin.0.0).is_some();
        if is_member
            && self.node.raft().is_leader()
            && origins.len() < WAITING_MAX
            && origins.insert(origin)
        {
            let batch = self.begin_renewals(0);
            let waiting = self.lease.delegated.by_user.entry(hash_of_user(user.name()));
            waiting.or_default().push_back(Renewal { origin, lease, user, batch });
        }
    }

    /// Handles the oldest renewal of `user`. Returns false if there is none, or if it must wait.
    pub(crate) fn serve_delegated(&mut self, user: User) -> bool {
        let waiting = self.lease.delegated.by_user.get(&user);
        let Some(renewal) = waiting.and_then(VecDeque::front) else { return false };
        let Renewal { origin: (from, context), lease, batch, .. } = *renewal;
        let who = self.remote_identity(&renewal.user);
        match self.state_for(batch).and_then(|state| self.authorize_renewal(state, who, lease)) {
            Ok(false) => return false,
            Ok(true) => self.node.accept_renewal(from, context, lease),
            Err(error) if DENIALS.contains(&error) => {
                let denied = ExtraMessage::Denied { context, error: error.message.into() };
                self.messages.push((from, denied.wrap()));
            }
            Err(_) => {}
        }
        let Delegated { by_user, origins } = &mut self.lease.delegated;
        origins.remove(&(from, context));
        by_user.entry(user).or_default().pop_front();
        if by_user[&user].is_empty() {
            by_user.remove(&user);
        }
        // The node has already run in this event-loop iteration.
        self.needs_turn = true;
        true
    }

    /// Ends the stream of a renewal that the leader has denied.
    pub(crate) fn deny_renewal(&mut self, connections: &mut Connections, number: u64, text: &str) {
        let error = DENIALS.into_iter().find(|it| it.message == text);
        self.node.cancel_renewal(number);
        self.finish_renewal(connections, number, Err(error.unwrap_or(error::PERMISSION_DENIED)));
    }
}

//! Refuses new connections, streams, watchers, leases, users and roles before they exhaust the memory.
//!
//! Waiting would not help, because only their clients can free them. The clients with many are refused first.

use crate::node::MemoryBudget;
use crate::rpc::limits::CALL_BYTES;
use crate::rpc::method::Method;
use crate::rpc::transport::connection::{Caller, ConnId, Connection, Connections};
use crate::rpc::{Core, ListenerKind, limits};

/// The estimated memory of each kind. Keys are counted in addition.
const CONNECTION_BYTES: usize = 8 << 10;
const LEASE_BYTES: usize = 160;
pub const WATCHER_BYTES: usize = 350;

/// A connection with at most this much in streams and watchers counts as modest.
const MODEST_BYTES: usize = 64 << 10;
const MODEST_GRANTS_PER_SECOND: u32 = 10;
const MODEST_CONNECTIONS_PER_HOST: usize = 64;
/// More than one TLS record holds. While memory is short, reading stops before a connection has more.
const UNCOUNTED_UNARY_CALLS: usize = 1_024;
/// A request up to this size hardly makes its user larger.
const PASSWORD_CHANGE_BYTES: usize = 512;
const WARNING_INTERVAL_MS: u64 = 10_000;

impl Connection {
    /// Unary calls end by themselves, unless the client does not read its responses.
    #[inline]
    fn lasting_calls(&self) -> usize {
        self.open_streams() - self.unary_calls().min(UNCOUNTED_UNARY_CALLS)
    }

    /// Calls that wait for output do not stop the reading of their socket, so they need a limit with any budget.
    #[inline]
    fn has_too_many_unread_calls(&self) -> bool {
        self.waiting.is_beyond_share_of(limits::UNREAD_CALLS_BYTES_MAX)
            && !self.has_few_calls()
            && self.flows.waits_for_output()
    }

    /// Updates this connection's part of the memory of all streams and watchers, and returns it.
    #[inline]
    pub(crate) fn count_lasting(&mut self) -> usize {
        let bytes = self.lasting_calls() * CALL_BYTES + self.key_bytes;
        self.lasting.set(bytes);
        bytes
    }
}

impl Core {
    /// Whether `connection` may open a call or a watcher, which takes `bytes` more.
    #[inline]
    pub(crate) fn admits_lasting(&mut self, connection: &mut Connection, bytes: usize) -> bool {
        let is_modest = connection.count_lasting() + bytes <= MODEST_BYTES;
        self.admits_open("streams and watchers", connection.lasting.total() + bytes, is_modest)
    }

    /// Like [`Core::admits_lasting`], for a new call. A connection may always have a few.
    #[inline]
    pub(crate) fn admits_call(&mut self, connection: &mut Connection) -> bool {
        !connection.has_too_many_unread_calls()
            && (connection.lasting_calls() < limits::FEW_CALLS
                || self.admits_lasting(connection, CALL_BYTES))
    }

    /// Whether a unary call may add to the state that each member keeps in memory. `bytes` is the size of its request.
    /// A grant of a permission is checked once it is decoded.
    #[inline]
    pub(crate) fn admits_state(
        &mut self,
        connections: &mut Connections,
        caller: Caller,
        bytes: usize,
    ) -> bool {
        match caller.method {
            Method::LeaseGrant => {
                connections.get(caller.connection).is_none_or(|it| self.admits_lease(it))
            }
            Method::UserAdd | Method::UserGrantRole | Method::RoleAdd => self.admits_auth(),
            // A client may supply a hash of any length.
            Method::UserChangePassword if bytes > PASSWORD_CHANGE_BYTES => self.admits_auth(),
            _ => true,
        }
    }

    /// Whether users and roles may grow.
    pub(crate) fn admits_auth(&mut self) -> bool {
        // Counting them is needless while the heap has room.
        if self.budget().admits(usize::MAX, false) {
            return true;
        }
        let auth = &self.node.applier.auth;
        if self.auth.memory.0 != auth.revision() {
            self.auth.memory = (auth.revision(), auth.memory_bytes());
        }
        self.admits("users and roles", self.auth.memory.1, false)
    }

    pub(crate) fn admits_lease(&mut self, connection: &mut Connection) -> bool {
        let (second, (counted, grants)) = (self.now_ms / 1_000, connection.grants);
        connection.grants = (second, if counted == second { grants.saturating_add(1) } else { 1 });
        let is_modest = connection.grants.1 <= MODEST_GRANTS_PER_SECOND;
        self.admits("leases", self.node.applier.lessor.len() * LEASE_BYTES, is_modest)
    }

    /// Whether a new connection is accepted. Its host is not known yet.
    pub(crate) fn admits_connection(&mut self, connections: &Connections) -> bool {
        self.admits("connections", connections.len() * CONNECTION_BYTES, true)
    }

    /// Whether a new connection may stay, now that its host is known. Probes may, if they have a port of their own.
    pub(crate) fn admits_host(&mut self, connections: &mut Connections, id: ConnId) -> bool {
        let bytes = connections.len() * CONNECTION_BYTES;
        let Some(connection) = connections.get(id) else { return true };
        let has_room = self.budget().admits(bytes, false) && !self.budget().is_full();
        if connection.kind == ListenerKind::Metrics || has_room {
            return true;
        }
        let client = connection.client.clone();
        let mut of_host = connections.iter().filter(|it| it.client.host() == client.host());
        self.admits_open("connections", bytes, of_host.nth(MODEST_CONNECTIONS_PER_HOST).is_none())
    }

    #[inline]
    fn budget(&self) -> MemoryBudget {
        self.node.memory_budget()
    }

    /// Like [`Core::admits`], for connections and what is open on them. Their buffers may take more than any count shows, so
    /// a greedy client gets none while the heap is full.
    #[inline]
    fn admits_open(&mut self, kind: &str, total_bytes: usize, is_modest: bool) -> bool {
        if !is_modest && self.budget().is_full() {
            self.warn_of_memory(kind, total_bytes);
            return false;
        }
        self.admits(kind, total_bytes, is_modest)
    }

    #[inline]
    fn admits(&mut self, kind: &str, total_bytes: usize, is_modest: bool) -> bool {
        let is_admitted = self.budget().admits(total_bytes, is_modest);
        if !is_admitted {
            self.warn_of_memory(kind, total_bytes);
        }
        is_admitted
    }

    fn warn_of_memory(&mut self, kind: &str, total_bytes: usize) {
        if self.now_ms >= self.next_memory_warning_ms {
            self.next_memory_warning_ms = self.now_ms + WARNING_INTERVAL_MS;
            tracing::warn!(
                kind,
                total_bytes,
                memory_limit_bytes = self.budget().limit_bytes,
                "memory is short, so clients with many of this kind get no more; raise the memory limit"
            );
        }
    }
}

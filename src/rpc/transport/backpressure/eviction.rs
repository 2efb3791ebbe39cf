//! Closes connections of the clients that hold the most memory, if the process would otherwise run out of it.
//!
//! Every connection may hold some requests and responses, whatever the budget, or no call of a larger size could end. So
//! enough clients that stop reading or sending can exhaust the memory, and waiting would not free it.

use rustc_hash::FxHashMap;

use crate::h2;
use crate::rpc::transport::connection::{Connection, Protocol};
use crate::rpc::{Server, limits};

/// The part of a protocol's memory that counts as held. It changes in steps, so that an I/O worker seldom reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    bytes: usize,
    header_bytes: usize,
}

impl State {
    #[inline]
    fn new(bytes: usize, header_bytes: usize) -> State {
        let in_steps = |bytes: usize| bytes - bytes % limits::STATE_STEP_BYTES;
        State { bytes: in_steps(bytes), header_bytes: in_steps(header_bytes) }
    }

    #[inline]
    pub fn of_h2(h2: &h2::Connection) -> State {
        State::new(h2.state_bytes(), h2.unfinished_header_bytes())
    }
}

impl Connection {
    #[inline]
    pub(crate) fn count_state(&mut self) {
        self.set_state(match &self.protocol {
            Protocol::Http2(h2) => State::of_h2(h2),
            Protocol::Http1(http1) => {
                State::new(http1.state_bytes(), http1.unfinished_header_bytes())
            }
            Protocol::Unknown(_) | Protocol::RemoteHttp2 => return,
        });
    }

    #[inline]
    pub(crate) fn set_state(&mut self, state: State) {
        self.state.set(state.bytes);
        self.headers.set(state.header_bytes);
    }

    fn held_bytes(&self) -> usize {
        self.output.bytes()
            + self.state.bytes()
            + self.large_responses.bytes()
            + self.buffered_bytes
            + self.flows.bytes()
            + self.kept_requests.share.bytes()
    }
}

/// Orders connections, each with its client and its bytes. The next one has the largest product of its bytes and those that
/// its client then holds. So neither many small connections nor many addresses put a flood behind a modest client.
pub(in crate::rpc) fn in_closing_order<T: Ord>(
    mut held: Vec<(u64, usize, T)>,
) -> impl Iterator<Item = (usize, T)> {
    held.sort_unstable();
    let mut totals = FxHashMap::<u64, usize>::default();
    let with_total = |(client, bytes, id)| {
        let total = totals.entry(client).or_default();
        *total += bytes;
        (total.saturating_mul(bytes), bytes, id)
    };
    let mut order = Vec::from_iter(held.into_iter().map(with_total));
    order.sort_unstable();
    order.into_iter().rev().filter(|(_, bytes, _)| *bytes > 0).map(|(_, bytes, id)| (bytes, id))
}

impl Server {
    /// Closes the connection whose large responses take the most, if all of them take far too much. A large budget would
    /// allow that, but only transactions of very many operations get there.
    pub(in crate::rpc) fn evict_large_responses(&mut self) {
        if self.connections.large_responses.bytes() <= limits::LARGE_RESPONSES_EVICTED_BYTES {
            return;
        }
        let most = self.connections.iter().max_by_key(|it| it.large_responses.bytes());
        if let Some(connection) =
            most.filter(|it| it.large_responses.bytes() > limits::LARGE_RESPONSES_BYTES_MAX)
        {
            tracing::warn!(
                client = connection.client.host(),
                bytes = connection.large_responses.bytes(),
                "unread responses of transactions take too much memory, so the connection that holds the most is closed"
            );
            self.abort(connection.id);
        }
    }

    /// Closes connections with long unfinished headers, if those take too much. A large budget would allow gigabytes of them.
    pub(in crate::rpc) fn evict_unfinished_headers(&mut self) {
        if self.connections.headers.bytes() <= limits::UNFINISHED_HEADERS_BYTES_MAX {
            return;
        }
        let held = self.connections.iter().map(|it| (it.client.share(), it.headers.bytes(), it.id));
        for (bytes, id) in in_closing_order(held.collect()) {
            if self.connections.headers.bytes() <= limits::UNFINISHED_HEADERS_BYTES_MAX / 8 * 7 {
                break;
            }
            tracing::warn!(
                client = self.connections.get(id).map(|it| it.client.host()),
                bytes,
                "unfinished headers take too much memory, so a connection of the client with the most is closed"
            );
            self.abort(id);
        }
    }

    /// Call this after each measurement while memory is tight, and when the unsent output and the protocols alone are above the limit.
    pub(in crate::rpc) fn evict(&mut self) {
        let budget = self.core.node.memory_budget();
        let mut held =
            FxHashMap::from_iter(self.connections.iter().map(|it| (it.id, it.held_bytes())));
        for (id, bytes) in self.core.scheduler.streams.sorts.iter() {
            held.entry(id).and_modify(|it| *it += bytes);
        }
        let held_bytes: usize = held.values().sum();
        if held_bytes <= budget.held_bytes_max() {
            return;
        }
        let share_of = |it: &Connection| (it.client.share(), held[&it.id], it.id);
        let order = in_closing_order(self.connections.iter().map(share_of).collect());
        // The margin keeps this search from running in every turn.
        let mut excess = held_bytes - budget.held_bytes_max() / 8 * 7;
        for (bytes, id) in order {
            let Some(connection) = self.connections.get(id).filter(|_| excess > 0) else { break };
            tracing::warn!(
                client = connection.client.host(),
                bytes,
                memory_limit_bytes = budget.limit_bytes,
                "memory is short, so the connection that holds the most is closed; raise the memory limit"
            );
            self.abort(id);
            excess = excess.saturating_sub(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_connections_of_a_client_go_before_a_larger_one_but_not_before_a_huge_one() {
        let held =
            vec![(1, 30, 'a'), (1, 40, 'b'), (2, 45, 'c'), (1, 35, 'd'), (1, 0, 'e'), (3, 90, 'f')];
        assert_eq!(String::from_iter(in_closing_order(held).map(|(_, id)| id)), "fbdca");
    }
}

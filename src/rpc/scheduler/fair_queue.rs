//! Chooses who is served next: first among users, then among the [`Tier`]s of that user, and then among the flows in that tier.
//!
//! This is start-time fair queueing. Each user and flow has a virtual time, which rises by the cost of its work, and the
//! lowest one goes next. The cost need not be known in advance. A user or flow that was idle begins shortly before
//! the others, so a modest client hardly waits.

use std::collections::BTreeMap;
use std::hash::Hash;

use rustc_hash::FxHashMap;

/// Identifies the clients that have one share together.
pub type User = u64;

/// The work that a user, tier or flow which was idle may do before the busy ones.
pub const CREDIT: u64 = 1_000_000;

const MEDIUM_BYTES_MAX: usize = 64 << 10;

/// The tiers of a user have equal shares. So a modest connection keeps its rate beside hundreds of greedy ones, and no
/// number of flows in one tier starves another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Tier {
    /// Cheap calls of connections with few open calls.
    Modest,
    /// Other cheap calls.
    Busy,
    /// The requests of keep-alive streams.
    Renewals,
    /// Large writes of the size of most Kubernetes objects.
    Medium,
    #[default]
    Expensive,
}

impl Tier {
    pub fn of_large(bytes: usize) -> Tier {
        if bytes <= MEDIUM_BYTES_MAX { Tier::Medium } else { Tier::Expensive }
    }
}

#[derive(Default)]
struct Account {
    time: i64,
    /// Its key in [`Shares::ready`].
    place: Option<(i64, u64)>,
    /// Whether it has not been served since it was idle.
    is_new: bool,
}

/// One level of the queue.
struct Shares<K> {
    now: i64,
    accounts: FxHashMap<K, Account>,
    /// The keys that have work, by their virtual time and then in their order of arrival.
    ready: BTreeMap<(i64, u64), K>,
    arrivals: u64,
}

impl<K> Default for Shares<K> {
    fn default() -> Self {
        Shares { now: 0, accounts: FxHashMap::default(), ready: BTreeMap::new(), arrivals: 0 }
    }
}

impl<K: Copy + Eq + Hash> Shares<K> {
    fn push(&mut self, key: K) {
        let account =
            self.accounts.entry(key).or_insert(Account { time: i64::MIN, ..Account::default() });
        if account.place.is_none() {
            let earliest = self.now - CREDIT as i64;
            (account.is_new, account.time) = (account.time < earliest, account.time.max(earliest));
            self.arrivals += 1;
            self.ready.insert(*account.place.insert((account.time, self.arrivals)), key);
        }
    }

    fn peek(&self) -> Option<K> {
        self.ready.values().next().copied()
    }

    fn pop(&mut self) -> Option<K> {
        let ((time, _), key) = self.ready.pop_first()?;
        self.now = self.now.max(time);
        self.accounts.get_mut(&key)?.place = None;
        Some(key)
    }

    /// Returns whether `key` had work.
    fn remove(&mut self, key: K) -> bool {
        let place = self.accounts.get_mut(&key).and_then(|it| it.place.take());
        place.is_some_and(|place| self.ready.remove(&place).is_some())
    }

    fn charge(&mut self, key: K, cost: u64) {
        let Some(account) = self.accounts.get_mut(&key) else { return };
        account.time += cost as i64;
        // Otherwise a series of new keys, such as one connection for each call, would starve the old ones.
        if std::mem::take(&mut account.is_new) {
            self.now += cost.div_ceil(self.ready.len() as u64 + 1) as i64;
        }
    }

    fn forget_idle(&mut self) {
        self.accounts.retain(|_, it| it.place.is_some() || it.time > self.now - CREDIT as i64);
    }
}

/// The tiers of one user, and the flows in each.
type Tiers<F> = (Shares<Tier>, [Shares<F>; 5]);

pub struct FairQueue<F> {
    users: Shares<User>,
    flows: FxHashMap<User, Tiers<F>>,
    /// The tier of the last flow that was removed.
    served: Tier,
}

impl<F> Default for FairQueue<F> {
    fn default() -> Self {
        FairQueue { users: Shares::default(), flows: FxHashMap::default(), served: Tier::default() }
    }
}

impl<F: Copy + Eq + Hash> FairQueue<F> {
    pub fn is_empty(&self) -> bool {
        self.users.ready.is_empty()
    }

    /// Adds a flow that has work, unless it is in this tier already. It must not be in another one.
    pub fn push(&mut self, user: User, flow: F, tier: Tier) {
        let (tiers, flows) = self.flows.entry(user).or_default();
        flows[tier as usize].push(flow);
        tiers.push(tier);
        self.users.push(user);
    }

    /// The number of a user's flows that wait in `tier`.
    pub fn waiting(&self, user: User, tier: Tier) -> usize {
        self.flows.get(&user).map_or(0, |(_, flows)| flows[tier as usize].ready.len())
    }

    /// Moves a flow to [`Tier::Busy`], if it waits in [`Tier::Modest`].
    pub fn make_busy(&mut self, user: User, flow: F) {
        let Some((tiers, flows)) = self.flows.get_mut(&user) else { return };
        let modest = &mut flows[Tier::Modest as usize];
        if modest.remove(flow) {
            if modest.ready.is_empty() {
                tiers.remove(Tier::Modest);
            }
            self.push(user, flow, Tier::Busy);
        }
    }

    /// The flow that [`FairQueue::pop`] would return.
    pub fn peek(&self) -> Option<(User, F)> {
        let user = self.users.peek()?;
        let (tiers, flows) = self.flows.get(&user)?;
        Some((user, flows[tiers.peek()? as usize].peek()?))
    }

    /// Removes the next flow. The caller must pass it to [`FairQueue::charge`] before the next call.
    pub fn pop(&mut self) -> Option<(User, F)> {
        let user = self.users.pop()?;
        let (tiers, flows) = self.flows.get_mut(&user)?;
        self.served = tiers.pop()?;
        Some((user, flows[self.served as usize].pop()?))
    }

    pub fn charge(&mut self, user: User, flow: F, cost: u64) {
        let Some((tiers, flows)) = self.flows.get_mut(&user) else { return };
        let flows = &mut flows[self.served as usize];
        flows.charge(flow, cost);
        tiers.charge(self.served, cost);
        self.users.charge(user, cost);
        if !flows.ready.is_empty() {
            tiers.push(self.served);
        }
        if !tiers.ready.is_empty() {
            self.users.push(user);
        }
    }

    /// Frees the accounts that equal new ones.
    pub fn forget_idle(&mut self) {
        self.users.forget_idle();
        self.flows.retain(|user, _| self.users.accounts.contains_key(user));
        self.flows.values_mut().flat_map(|it| &mut it.1).for_each(Shares::forget_idle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Serves `count` times. All flows stay busy, and the work of each costs a thousand times its number.
    fn serve(queue: &mut FairQueue<u64>, count: usize) -> BTreeMap<u64, u64> {
        let mut spent = BTreeMap::new();
        for _ in 0..count {
            let (user, flow) = queue.pop().unwrap();
            queue.charge(user, flow, flow * 1_000);
            queue.push(user, flow, Tier::Busy);
            *spent.entry(flow).or_default() += flow;
        }
        spent
    }

    #[test]
    fn users_get_equal_cost_however_many_flows_they_have() {
        let mut queue = FairQueue::default();
        [(1, 70), (2, 10), (2, 500)].iter().for_each(|it| queue.push(it.0, it.1, Tier::Busy));
        let spent = serve(&mut queue, 10_000);
        assert!(spent[&70].abs_diff(spent[&10] + spent[&500]) <= 500, "{spent:?}");
        assert!(spent[&10].abs_diff(spent[&500]) <= 500, "{spent:?}");
    }

    #[test]
    fn modest_flow_goes_before_busy_ones() {
        let mut queue = FairQueue::default();
        (500..600).for_each(|flow| queue.push(1, flow, Tier::Busy));
        serve(&mut queue, 300);
        for _ in 0..100 {
            queue.push(1, 5, Tier::Busy);
            assert_eq!(queue.pop(), Some((1, 5)));
            queue.charge(1, 5, 5_000);
            serve(&mut queue, 7);
        }
    }

    #[test]
    fn new_flows_neither_starve_an_old_one_nor_stay_in_memory() {
        let (mut queue, mut served) = (FairQueue::default(), 0);
        (0..10).for_each(|flow| queue.push(1, flow, Tier::Busy));
        for new in 10..10_000 {
            let (user, flow) = queue.pop().unwrap();
            queue.charge(user, flow, 1_000_000);
            queue.push(user, if flow == 0 { 0 } else { new }, Tier::Busy);
            served += u64::from(flow == 0);
        }
        assert!(served > 500, "{served}");
        queue.forget_idle();
        assert!(queue.flows[&1].1[Tier::Busy as usize].accounts.len() < 100);
    }
}

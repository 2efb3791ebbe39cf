//! Long reads that advance one at a time, because each keeps a read view or a partial result.
//!
//! Each kind is a flow of one made-up user, so all waiting calls together have one share of the reads. Within a kind, the
//! real users and their connections take turns in a [`TaskQueue`].

use std::collections::{BTreeMap, VecDeque};

use super::FlowId;
use super::fair_queue::{FairQueue, Tier, User};
use crate::rpc::transport::connection::{Caller, ConnId, Connection, Connections};
use crate::rpc::{Core, limits};

/// The others are hashes with a random key.
const TASKS_USER: User = 0;
/// The accounts of idle connections are freed after this many calls.
const FORGET_CALLS: usize = 1_024;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Task {
    LockSearch,
    LeaseList,
    Hash,
}

pub struct TaskQueue<T> {
    order: FairQueue<ConnId>,
    calls: BTreeMap<ConnId, (User, VecDeque<T>)>,
    /// The client of the last call that was taken, and its cost so far. It is not in `order` until the next one is taken.
    last: Option<(User, ConnId, u64)>,
    taken: usize,
}

impl<T> Default for TaskQueue<T> {
    fn default() -> TaskQueue<T> {
        TaskQueue { order: FairQueue::default(), calls: BTreeMap::new(), last: None, taken: 0 }
    }
}

impl<T> TaskQueue<T> {
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub fn push(&mut self, connection: &Connection, call: T) {
        let new = || (connection.client.share(), VecDeque::new());
        let (user, calls) = self.calls.entry(connection.id).or_insert_with(new);
        calls.push_back(call);
        if self.last.is_none_or(|(_, id, _)| id != connection.id) {
            self.order.push(*user, connection.id, Tier::Expensive);
        }
    }

    pub fn pop(&mut self) -> Option<T> {
        loop {
            if let Some((user, id, cost)) = self.last.take() {
                self.order.charge(user, id, cost);
                if let Some((user, _)) = self.calls.get(&id) {
                    self.order.push(*user, id, Tier::Expensive);
                }
            }
            self.taken += 1;
            if self.taken.is_multiple_of(FORGET_CALLS) {
                self.order.forget_idle();
            }
            let (user, id) = self.order.pop()?;
            self.last = Some((user, id, limits::CALL_COST));
            // `retain` may have removed the connection's calls.
            let Some((_, calls)) = self.calls.get_mut(&id) else { continue };
            let call = calls.pop_front();
            if calls.is_empty() {
                self.calls.remove(&id);
            }
            return call;
        }
    }

    /// Adds to the cost of the last call that was taken.
    fn charge(&mut self, cost: u64) {
        self.last.iter_mut().for_each(|(_, _, sum)| *sum += cost);
    }

    pub fn retain(&mut self, mut keeps: impl FnMut(&T) -> bool) {
        self.calls.retain(|_, (_, calls)| {
            calls.retain(&mut keeps);
            !calls.is_empty()
        });
    }
}

impl Core {
    fn has_work(&self, task: Task) -> bool {
        match task {
            Task::LockSearch => self.locks.searches.is_busy(),
            Task::LeaseList => self.lease.current_list.is_some() || !self.lease.lists.is_empty(),
            // The finished load of its pages begins the next turn.
            Task::Hash => {
                !self.maintenance.hashes.is_empty()
                    && !self.node.is_loading(self.maintenance.hash_pages)
            }
        }
    }

    pub(super) fn has_tasks(&self) -> bool {
        [Task::LockSearch, Task::LeaseList, Task::Hash].into_iter().any(|it| self.has_work(it))
    }

    pub(super) fn offer_tasks(&mut self) {
        for task in [Task::LockSearch, Task::LeaseList, Task::Hash] {
            if self.has_work(task) {
                self.scheduler.reads.push(TASKS_USER, FlowId::Task(task), Tier::Expensive);
            }
        }
    }

    /// Runs one quantum, and returns its cost. There is only one in a turn, so that turns stay short without overload.
    pub(super) fn run_task(&mut self, connections: &mut Connections, task: Task) -> u64 {
        let before = self.scheduler.spent;
        while self.scheduler.spent - before < limits::QUANTUM_COST && self.has_work(task) {
            let began = self.scheduler.spent;
            self.measure(|core| match task {
                Task::LockSearch => core.step_search(connections),
                Task::LeaseList => core.step_lease_lists(connections),
                Task::Hash => core.step_hashes(connections),
            });
            let cost = self.scheduler.spent - began;
            match task {
                Task::LockSearch => self.locks.searches.waiting.charge(cost),
                Task::LeaseList => self.lease.lists.charge(cost),
                Task::Hash => self.maintenance.hashes.charge(cost),
            }
        }
        self.scheduler.spent - before
    }

    /// Returns the connection of a call that goes into a [`TaskQueue`], with the client of that call.
    pub(crate) fn identified<'c>(
        &mut self,
        connections: &'c mut Connections,
        caller: Caller,
    ) -> Option<&'c Connection> {
        let connection = connections.get(caller.connection)?;
        self.identify(connection, caller.stream);
        Some(connection)
    }
}

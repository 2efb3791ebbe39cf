//! The waiting calls of one connection. Those of one class form a *flow*.
//!
//! Invariant: a job is removed when its call ends.

use std::collections::BTreeMap;

use super::Resource;
use super::fair_queue::User;
use super::job::{Class, Job, Work};
use crate::cpu_cache::prefetch;
use crate::h2::StreamId;
use crate::rpc::limits;
use crate::rpc::transport::backpressure::share::{Share, Total};

/// An entry of this cost keeps other costly ones out until it is committed. An assumed cost is never higher, because it
/// would delay the flow's later writes, which may be cheap.
pub const APPLIED_COST_MAX: u64 = 4 * limits::WRITE_WINDOW_COST;

#[derive(Default)]
pub struct Flow {
    jobs: BTreeMap<StreamId, Box<Job>>,
    /// `Some` while the scheduler has this flow in one of its lists.
    pub waits_for: Option<Resource>,
    /// The user under which it was last listed, if that was in the tier of modest connections.
    pub modest_user: Option<User>,
    /// The moving average of the apply cost of this flow's writes.
    applied_cost: Option<u32>,
}

impl Flow {
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn first(&self) -> Option<&Job> {
        self.jobs.first_key_value().map(|(_, job)| &**job)
    }

    pub fn first_mut(&mut self) -> Option<&mut Job> {
        self.jobs.values_mut().next().map(|job| &mut **job)
    }

    pub fn work_of(&mut self, stream: StreamId) -> Option<&mut Work> {
        self.jobs.get_mut(&stream).map(|job| &mut job.work)
    }
}

pub struct Flows {
    flows: [Flow; Class::ALL.len()],
    memory: Share,
    /// The messages of the large writes.
    large_messages: Share,
    /// The calls that the connection may still make with many open ones, as one that recovers from a stall.
    pub credit: u16,
}

impl Flows {
    pub fn new(memory: &Total, large_messages: &Total) -> Flows {
        Flows {
            flows: Default::default(),
            memory: memory.share(),
            large_messages: large_messages.share(),
            credit: 0,
        }
    }

    /// Notes a call that arrives while the connection has this many `open` ones.
    #[inline]
    pub fn note_call(&mut self, open: usize) {
        if open <= limits::FEW_CALLS / 4 {
            self.credit = (self.credit + 1).min(limits::CREDIT_CALLS_MAX);
        } else if open > limits::FEW_CALLS / 2 {
            self.credit = self.credit.saturating_sub(1);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.memory.bytes() == 0
    }

    pub fn bytes(&self) -> usize {
        self.memory.bytes() + self.large_messages.bytes()
    }

    pub fn get(&self, class: Class) -> &Flow {
        &self.flows[class as usize]
    }

    pub fn get_mut(&mut self, class: Class) -> &mut Flow {
        &mut self.flows[class as usize]
    }

    /// Returns false if the jobs would take too much memory.
    pub fn push(&mut self, class: Class, job: Box<Job>) -> bool {
        if !self.is_empty() && self.memory.bytes() + job.bytes > limits::CONNECTION_INPUT_MAX_BYTES
        {
            return false;
        }
        self.memory.set(self.memory.bytes() + job.bytes);
        if class == Class::LargeWrite {
            self.large_messages.set(self.large_messages.bytes() + job.message_bytes());
        }
        self.get_mut(class).jobs.insert(job.caller.stream, job);
        true
    }

    pub fn pop(&mut self, class: Class) -> Option<Box<Job>> {
        let (_, job) = self.get_mut(class).jobs.pop_first()?;
        // A job may have waited long enough to leave the CPU cache.
        self.get(class).first().into_iter().for_each(prefetch);
        self.uncount(class, &job);
        Some(job)
    }

    fn uncount(&mut self, class: Class, job: &Job) {
        self.memory.set(self.memory.bytes() - job.bytes);
        if class == Class::LargeWrite {
            self.large_messages.set(self.large_messages.bytes() - job.message_bytes());
        }
    }

    #[inline]
    pub fn remove(&mut self, stream: StreamId) {
        if self.is_empty() {
            return;
        }
        for class in Class::ALL {
            if let Some(job) = self.get_mut(class).jobs.remove(&stream) {
                return self.uncount(class, &job);
            }
        }
    }

    /// Whether the socket may be read, if the connection has this many unary `calls` without a response.
    #[inline]
    pub fn takes_input(&self, calls: usize, calls_max: usize) -> bool {
        if self.is_empty() {
            return calls < calls_max;
        }
        // These jobs need input: the window updates that unblock them, or the cancellation of a large write.
        let needs_input = |class: &Class| {
            *class == Class::LargeWrite || self.get(*class).waits_for == Some(Resource::Output)
        };
        let exempt: usize =
            Class::ALL.into_iter().filter(needs_input).map(|it| self.get(it).len()).sum();
        let has_others = self.flows.iter().map(Flow::len).sum::<usize>() > exempt;
        calls.saturating_sub(exempt) < calls_max
            && !(has_others && self.memory.is_beyond_fair_share())
            && !self.large_messages.is_beyond_fair_share()
    }

    #[cfg(feature = "internals")]
    pub fn writes(&self) -> impl Iterator<Item = crate::rpc::transport::connection::Caller> {
        let classes = Class::ALL.into_iter().filter(|it| it.is_write());
        classes.flat_map(|it| self.get(it).jobs.values()).map(|it| it.caller)
    }

    pub fn waits_for_output(&self) -> bool {
        self.flows.iter().any(|it| it.waits_for == Some(Resource::Output))
    }

    /// Whether the jobs take too much memory for a further one of any size.
    pub fn is_full(&self) -> bool {
        self.memory.bytes() >= limits::CONNECTION_LARGE_REQUESTS_BYTES_MAX
            || self.large_messages.bytes() >= limits::CONNECTION_LARGE_REQUESTS_BYTES_MAX
            || self.memory.is_beyond_fair_share()
            || self.large_messages.is_beyond_fair_share()
    }

    /// Estimates the cost of a write from the earlier ones of its class, or else from its unbounded `parts`.
    #[inline]
    pub fn estimate(&self, class: Class, bytes: usize, parts: u16) -> u32 {
        let unknown = match class {
            Class::Write => limits::CALL_COST,
            _ => (limits::UNKNOWN_WRITE_COST * u64::from(parts.max(1))).min(APPLIED_COST_MAX),
        };
        let applied = self.get(class).applied_cost.map_or(unknown, u64::from);
        (limits::CALL_COST + applied.max(bytes as u64)).try_into().unwrap_or(u32::MAX)
    }

    #[inline]
    pub fn note_applied(&mut self, class: Class, cost: u64) {
        let cost = cost.min(APPLIED_COST_MAX) as u32;
        let average = &mut self.get_mut(class).applied_cost;
        *average = Some(average.map_or(cost, |it| it - it / 4 + cost / 4));
    }
}

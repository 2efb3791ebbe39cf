//! Shares the TLS handshakes of one thread among the hosts that ask for them. No user is known before a handshake ends.

use crate::shell::limits::{HANDSHAKE_SILENCE, HOST_HANDSHAKE_STEPS};
use crate::shell::network::hosts::Host;
use crate::shell::runtime::Semaphore;
use crate::shell::runtime::notify::Notify;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

#[derive(Clone, Copy)]
pub enum Stage {
    /// The other side has sent nothing.
    New,
    /// It waits for its turn.
    Queued,
    /// It waits for the other side. Its first step was at this time.
    Answered(Instant),
}

pub struct Handshake {
    host: Host,
    number: u64,
    pub stage: Cell<Stage>,
    pub aborted: Notify,
    /// Limits the steps of its host that wait for a turn, so that those of other hosts come in between.
    pub host_steps: Rc<Semaphore>,
}

#[derive(Default)]
pub struct HandshakeQueue {
    hosts: BTreeMap<Host, BTreeMap<u64, Rc<Handshake>>>,
    len: usize,
    next: u64,
}

impl HandshakeQueue {
    /// Adds a handshake. Beyond `len_max`, it aborts one, which may be the new one.
    pub fn add(&mut self, host: Host, len_max: usize, now: Instant) -> Rc<Handshake> {
        let open = self.hosts.entry(host).or_default();
        let new_steps = || Rc::new(Semaphore::new(HOST_HANDSHAKE_STEPS));
        let host_steps = open.values().next().map_or_else(new_steps, |it| it.host_steps.clone());
        let (number, stage, aborted) = (self.next, Cell::new(Stage::New), Notify::default());
        let handshake = Rc::new(Handshake { host, number, stage, aborted, host_steps });
        open.insert(number, handshake.clone());
        (self.len, self.next) = (self.len + 1, number + 1);
        if self.len > len_max
            && let Some(victim) = self.victim(now)
        {
            self.remove(&victim);
            victim.aborted.notify();
        }
        handshake
    }

    pub fn remove(&mut self, handshake: &Handshake) {
        let Some(open) = self.hosts.get_mut(&handshake.host) else { return };
        self.len -= usize::from(open.remove(&handshake.number).is_some());
        if open.is_empty() {
            self.hosts.remove(&handshake.host);
        }
    }

    /// Chooses from the hosts with the most handshakes. Silent or slow ones go first, so that they lock nobody out. In a
    /// storm from one host, its newest goes next, so that the others get to their end.
    fn victim(&self, now: Instant) -> Option<Rc<Handshake>> {
        let most = self.hosts.values().map(BTreeMap::len).max()?;
        let is_idle = |it: &&Rc<Handshake>| match it.stage.get() {
            Stage::New => true,
            Stage::Queued => most == 1,
            Stage::Answered(since) => most == 1 || since + HANDSHAKE_SILENCE <= now,
        };
        let all = self.hosts.values().filter(|it| it.len() == most).flat_map(BTreeMap::values);
        let idle = all.clone().filter(is_idle).min_by_key(|it| it.number);
        idle.or_else(|| all.max_by_key(|it| it.number)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    #[test]
    fn host_with_the_most_handshakes_loses_a_silent_one_or_else_its_newest() {
        let (mut queue, now) = (HandshakeQueue::default(), Instant::now());
        let numbers = |queue: &HandshakeQueue| {
            Vec::from_iter(queue.hosts.values().flat_map(BTreeMap::keys).copied())
        };
        let [modest, greedy, other] = [1, 2, 3].map(|it| Some(IpAddr::from([127, 0, 0, it])));
        queue.add(modest, 5, now);
        let storm = [(); 4].map(|()| queue.add(greedy, 5, now));
        storm.iter().for_each(|it| it.stage.set(Stage::Queued));
        queue.add(greedy, 5, now);
        assert_eq!(numbers(&queue), [0, 1, 2, 3, 4]);
        storm[1].stage.set(Stage::Answered(now));
        queue.add(other, 5, now);
        assert_eq!(numbers(&queue), [0, 1, 2, 3, 6]);
        queue.add(greedy, 5, now + HANDSHAKE_SILENCE);
        assert_eq!(numbers(&queue), [0, 1, 3, 7, 6]);
    }

    #[test]
    fn handshakes_of_one_host_share_their_steps() {
        let (mut queue, now) = (HandshakeQueue::default(), Instant::now());
        let [first, second, other] =
            [1, 1, 2].map(|it| queue.add(Some(IpAddr::from([127, 0, 0, it])), 5, now));
        assert!(Rc::ptr_eq(&first.host_steps, &second.host_steps));
        assert!(!Rc::ptr_eq(&first.host_steps, &other.host_steps));
    }

    #[test]
    fn newcomer_replaces_the_oldest_handshake_if_each_host_has_one() {
        let (mut queue, now) = (HandshakeQueue::default(), Instant::now());
        let host = |number| Some(IpAddr::from([127, 0, 0, number]));
        (0..5).for_each(|it| queue.add(host(it), 5, now).stage.set(Stage::Answered(now)));
        queue.add(host(5), 5, now);
        assert_eq!(Vec::from_iter(queue.hosts.keys().copied()), [1, 2, 3, 4, 5].map(host));
    }
}

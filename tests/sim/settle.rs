//! The end of a run: all faults heal, and the cluster must recover.
//!
//! - A leader is elected and a write succeeds within ten election timeouts.
//! - All members reach the same state, watchers receive all events, and leases expire.
//! - After a simultaneous crash of all members, no acknowledged write is lost.

use crate::client::Client;
use crate::committed::Check;
use crate::contender::Conduct;
use crate::member::ELECTION_MS;
use crate::random::Concern;
use crate::world::{Event, World};

/// Maximum time from the end of all faults to the first successful write: ten election timeouts.
const RECOVERY_US: u64 = 10 * ELECTION_MS * 1_000;

/// At the end of a run, the simulator stops waiting for slow clients once they receive almost no data for this long. It
/// is far longer than a slow client needs to read one batch of watch events.
const READS_US: u64 = 10_000_000;

/// Time that the simulator waits for all leases to expire. It is twice the longest TTL that clients request, because a
/// new leader restarts each lease's TTL.
const LEASES_END_US: u64 = 2 * 6_000_000;

/// The tree of the store that holds compressed values.
const BASES: ringd::store::Tree = ringd::store::Tree(6);

impl World {
    /// Runs the whole simulation: injects faults, repairs them, and checks that the cluster recovers. Returns the
    /// elapsed simulated time in microseconds.
    pub fn run(&mut self) -> u64 {
        let _reading = crate::log::read();
        self.run_until(self.params.faulty_us);
        self.heal();
        if self.params.life.is_some() {
            let has_recovered = self.expect_recovery();
            if !self.params.has_model() {
                self.expect_ledger(has_recovered);
                self.expect_forced_cluster(has_recovered);
                return self.now_us;
            }
        }
        let healed_us = self.now_us;
        // Add a probe, because the other clients may be busy or waiting for lost responses.
        let number = self.clients.len() as u64 + 1;
        let random = Concern::Clients.random(self.seed, number);
        self.clients.push(Client::probe(number, random, &self.params));
        self.expect_progress("after healing");
        // Give the requests from before the healing time to end.
        self.run_until(self.now_us + 2_000_000);
        self.retire_removed();
        self.expect_locks(healed_us);
        self.clients_stop = true;
        self.run_until(self.now_us + self.params.client_timeout_us + LEASES_END_US);
        self.expect_converged();
        self.crash_everybody();
        self.clients_stop = false;
        self.expect_progress("after a crash of all members");
        self.clients_stop = true;
        self.run_until(self.now_us + self.params.client_timeout_us + LEASES_END_US);
        self.expect_converged();
        self.expect_backed_up();
        for id in self.member_ids() {
            self.collect_marks(id);
        }
        self.now_us
    }

    /// Stops the processes of members that were removed from the cluster, because no peer may be left to tell them of
    /// their removal. Processes that have not been added yet keep running, because they may still join.
    fn retire_removed(&mut self) {
        for id in self.member_ids() {
            if self.committed_history.model.removed.contains(&self.member_id(id)) {
                self.retire(id);
            }
        }
    }

    /// The ID of the member on a host. One that has never started would have the host's number.
    fn member_id(&self, host: u64) -> u64 {
        Some(self.members[&host].facts.id).filter(|id| *id != 0).unwrap_or(host)
    }

    /// Runs until `check` passes. Fails if that takes longer than `limit_us`.
    pub fn run_until_passed(&mut self, limit_us: u64, check: impl Fn(&World) -> Check) {
        let deadline_us = self.now_us + limit_us;
        while check(self).is_err() && self.now_us < deadline_us {
            self.run_until(self.now_us + 50_000);
            self.retire_removed();
        }
        self.require(check(self));
    }

    fn heal(&mut self) {
        self.is_healed = true;
        self.conduct = Conduct::Careful;
        self.net.cut.clear();
        self.net.firewalled.clear();
        for id in self.member_ids() {
            let now_us = self.now_us;
            let member = self.members.get_mut(&id).expect("a member");
            member.log_disk.is_full = false;
            member.store_disk.is_full = false;
            member.stalled_until_us = 0;
            member.fails_next = false;
            member.crashes_in_sync = false;
            member.steps_until_crash = None;
            if let Some(process) = &mut member.process {
                process.paused_until_us = process.paused_until_us.min(now_us);
                process.turn_at_us = None;
                self.wake_member(id);
            }
            self.plan(now_us, id, Event::Start);
        }
        // Restore normal disk and network latencies. A log that writes one record at a time needs a fast disk to keep
        // up with the clients.
        let write_us_max = if self.params.batch_bytes == 1 { 4_000 } else { 20_000 };
        self.params.log_write_us.1 = self.params.log_write_us.1.min(write_us_max);
        self.params.log_write_us.0 = self.params.log_write_us.0.min(self.params.log_write_us.1);
        self.params.delay_us = (self.params.delay_us.0, self.params.delay_us.1.min(20_000));
    }

    fn expect_progress(&mut self, when: &str) {
        self.wrote_since_us = Some(self.now_us);
        self.new_writes = 0;
        for number in 1..=self.clients.len() as u64 {
            self.think(number, 1);
        }
        let deadline_us = self.now_us + RECOVERY_US;
        while self.new_writes == 0 && self.now_us < deadline_us {
            self.run_until(self.now_us + 10_000);
        }
        assert!(
            self.new_writes > 0,
            "seed {}: no write within 10 election timeouts {when}: {}",
            self.seed,
            self.describe()
        );
    }

    /// Stops every process that is not in the cluster's membership, because it was removed or never joined. Called at
    /// the end of a run, when no join can still be in progress.
    fn retire_non_members(&mut self) {
        for id in self.member_ids() {
            if !self.committed_history.model.members.contains_key(&self.member_id(id)) {
                self.retire(id);
            }
        }
    }

    /// Keeps the simulation running while clients still lack watch events or responses and are still receiving data. A
    /// client that reads slowly must not make the final checks fail.
    fn wait_for_readers(&mut self) {
        let mut before = 0;
        // A few bytes do not count: they may be only progress notifications.
        while self.find_waiting_watcher().and(self.find_open_call(true)).is_err()
            && self.received_bytes > before
        {
            before = self.received_bytes + 4_096;
            self.run_until(self.now_us + READS_US);
        }
    }

    /// Keeps the simulation running while followers lag behind, provided that their lag shrinks in every election
    /// timeout. Catching up can be slow: with the smallest log segments and one append in flight, a follower gets only
    /// two old entries per round trip.
    fn wait_for_followers(&mut self) {
        let lag = |world: &World| -> u64 {
            let members = world.members.values().filter(|member| member.must_catch_up());
            let processes = members.filter_map(|member| member.process.as_ref());
            let applied = processes.map(|process| process.server.node().applier.applied_index());
            applied.map(|applied| world.committed_history.committed().saturating_sub(applied)).sum()
        };
        let mut before = u64::MAX;
        while (1..before).contains(&lag(self)) {
            before = lag(self);
            self.run_until(self.now_us + ELECTION_MS * 1_000);
        }
    }

    /// Fails if any watcher is still missing events.
    fn find_waiting_watcher(&self) -> Check {
        for client in &self.clients {
            for watching in client.watches.iter().filter(|watching| watching.is_wanted) {
                watching.watch.is_complete(&self.committed_history.model).map_err(|error| {
                    format!("client {} on {:?}: {error}", client.number, client.conn)
                })?;
            }
        }
        Ok(())
    }

    /// Checks the cluster after faults and client requests have ended: all members match the reference model, all
    /// leases have expired, and no watcher or call is still waiting.
    fn expect_converged(&mut self) {
        self.wait_for_followers();
        self.wait_for_readers();
        self.retire_non_members();
        self.expect_rejected_not_committed();
        let wanted: Vec<u64> = self.committed_history.model.members.keys().copied().collect();
        let mut running: Vec<u64> =
            self.member_ids().into_iter().map(|id| self.member_id(id)).collect();
        running.sort_unstable();
        assert_eq!(
            running, wanted,
            "seed {}: running members differ from the membership",
            self.seed
        );
        let committed = self.committed_history.committed();
        let minority = self.check_minority();
        self.require(minority.and(self.check_refusals(true)));
        for (id, member) in self.members.iter_mut().filter(|(_, member)| member.must_catch_up()) {
            let process = member.process.as_mut().expect("everybody runs");
            let applied = process.server.node().applier.applied_index();
            let whole = process.compare_all(&self.committed_history);
            let sound = process.server.node().applier.store.check().map(drop);
            let seed = self.seed;
            assert_eq!(applied, committed, "seed {seed}: member {id} stays behind");
            whole.unwrap_or_else(|error| {
                panic!("seed {seed}: member {id}: {}", String::from(error))
            });
            sound.unwrap_or_else(|error| panic!("seed {seed}: member {id}: {error}"));
        }
        let digest = |member: &crate::member::Member| {
            member
                .process
                .as_ref()
                .map(|process| process.server.node().applier.digest().expect("sound"))
        };
        let digests: Vec<_> =
            self.members.values().filter(|it| it.must_catch_up()).map(digest).collect();
        let are_equal = digests.windows(2).all(|pair| pair[0] == pair[1]);
        assert!(are_equal, "seed {}: the members' states differ: {digests:x?}", self.seed);
        if self.params.members > 1 && self.committed_history.model.level > 1 {
            self.count("levels raised");
        }
        let processes = self.members.values().filter_map(|member| member.process.as_ref());
        if processes
            .map(|it| it.server.node().applier.store.view())
            .any(|view| view.entries(BASES) > 0)
        {
            self.count("runs with compressed values");
        }
        let leases = &self.committed_history.model.leases;
        assert!(leases.is_empty(), "seed {}: leases that never expire: {leases:?}", self.seed);
        self.require(self.find_waiting_watcher());
        self.require(self.find_open_call(true));
    }

    fn crash_everybody(&mut self) {
        for id in self.member_ids() {
            self.stop(id);
        }
        for id in self.member_ids() {
            self.plan(self.now_us + 1, id, Event::Start);
        }
    }

    pub fn describe(&self) -> String {
        let members = self.members.values().map(|member| {
            let state = match (member.node(), &member.waiting) {
                (Some(node), _) => format!(
                    "ready: {}, alarms: {:?}, members: {:?}, {:?}",
                    node.is_ready(),
                    node.applier.alarms.all(),
                    member.known_members,
                    node.raft().status()
                ),
                (None, Some(waiting)) => waiting.1.status().to_owned(),
                (None, None) => format!("down: {}", member.last_error),
            };
            format!("\nhost {} with member {}: {state}", member.id, member.facts.id)
        });
        members.collect()
    }
}

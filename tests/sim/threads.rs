//! The simulated I/O workers of a member. Batches between threads stay in order, and each has a random delay.

use ringd::node::io::{Io, Queue, Work};
use ringd::rpc::{Endpoint, Front, Orders, Reports, Server};

use crate::calls::Conn;
use crate::member::{Input, Process};
use crate::proposals::Signal;
use crate::world::{Event, World};

pub struct Thread {
    pub front: Front,
    /// Arrival times of the last batch sent to the server and of the last one sent to this I/O worker.
    arrival_us: [u64; 2],
}

impl Thread {
    pub fn new(server: &mut Server) -> Thread {
        Thread { front: server.add_front(), arrival_us: [0; 2] }
    }
}

pub enum Mail {
    /// Events from an I/O worker, with the signal that they carry for a connection's calls.
    Reports(usize, Reports, Option<(Conn, Signal)>),
    Orders(usize, Orders),
    Job(Box<dyn FnOnce() + Send>),
}

impl Process {
    /// The I/O worker that serves a connection. `None` if the member has no I/O workers.
    pub fn thread_of(&self, conn: Conn) -> Option<usize> {
        (conn as usize).checked_rem(self.threads.len())
    }

    pub fn endpoint(&mut self, thread: Option<usize>) -> &mut dyn Endpoint {
        match thread {
            Some(thread) => &mut self.threads[thread].front,
            None => &mut self.server,
        }
    }
}

impl World {
    fn post(&mut self, id: u64, mail: Mail) {
        let mut at_us = self.now_us + self.turns.below(self.odds.mail_us);
        let threads = &mut self.process(id).threads;
        let last_us = match mail {
            Mail::Reports(thread, ..) => &mut threads[thread].arrival_us[0],
            Mail::Orders(thread, _) => &mut threads[thread].arrival_us[1],
            Mail::Job(_) => &mut 0,
        };
        at_us = at_us.max(*last_us);
        *last_us = at_us;
        self.plan(at_us, id, Event::Mail(self.members[&id].incarnation, mail));
    }

    pub fn mail_arrives(&mut self, id: u64, incarnation: u64, mail: Mail) {
        if self.members.get(&id).is_some_and(|member| member.incarnation == incarnation) {
            self.input(id, Input::Mail(mail));
        }
    }

    pub fn open_mail(&mut self, id: u64, mail: Mail) {
        let now_ms = self.own_ms(id);
        match mail {
            Mail::Reports(thread, reports, signal) => {
                self.count("batches from other threads");
                self.feed_server(id, signal, |server| {
                    server.receive_reports(thread, reports, now_ms)
                });
            }
            Mail::Orders(thread, orders) => {
                self.process(id).threads[thread].front.receive_orders(orders)
            }
            Mail::Job(job) => job(),
        }
    }

    pub fn report(&mut self, id: u64, thread: usize, signal: Option<(Conn, Signal)>) {
        if let Some(reports) = self.process(id).threads[thread].front.take_reports() {
            self.post(id, Mail::Reports(thread, reports, signal));
        }
    }

    /// Exchanges batches with the I/O workers and dispatches read jobs. Call it after the sockets have taken their
    /// output.
    pub fn turn_threads(&mut self, id: u64) {
        let now_ms = self.own_ms(id);
        for thread in 0..self.process(id).threads.len() {
            if let Some(orders) = self.process(id).server.take_orders(thread) {
                self.post(id, Mail::Orders(thread, orders));
            }
            if self.process(id).threads[thread].front.run_errand() {
                self.count("errands of other threads");
            }
            self.process(id).threads[thread].front.timeout(now_ms);
            self.report(id, thread, None);
        }
        let now = self.io_time(id);
        while let Some(Work::Job(job)) = self.process(id).server.poll_io(Queue::Job, now) {
            self.post(id, Mail::Job(job));
        }
    }
}

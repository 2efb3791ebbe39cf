//! The simulated I/O workers of a member. Batches between threads stay in order, and each has a random delay.

use ringd::node::io::{Io, Queue, Work};
use ringd::rpc::{Endpoint, IoWorker, Server, WorkerCommands, WorkerEvents};

use crate::calls::Conn;
use crate::member::{Input, Process};
use crate::proposals::Signal;
use crate::world::{Event, World};

pub struct Thread {
    pub worker: IoWorker,
    /// Arrival times of the latest batch of messages from this I/O thread to the main thread (index 0), and of the
    /// latest batch in the other direction (index 1). Later batches never arrive before these times.
    arrival_us: [u64; 2],
}

impl Thread {
    pub fn new(server: &mut Server) -> Thread {
        Thread { worker: server.add_worker(), arrival_us: [0; 2] }
    }
}

pub enum Mail {
    /// A batch of events from an I/O thread to the main thread: the I/O thread's number, the events, and an optional
    /// note for the test's checker. The note says that the batch completes a write request, cancels a call or closes a
    /// connection.
    WorkerEvents(usize, WorkerEvents, Option<(Conn, Signal)>),
    WorkerCommands(usize, WorkerCommands),
    Job(Box<dyn FnOnce() + Send>),
}

impl Process {
    /// Returns the number of the I/O thread that serves a client connection. Returns `None` if the member has no I/O
    /// threads, so that its main thread serves all connections.
    pub fn thread_of(&self, conn: Conn) -> Option<usize> {
        (conn as usize).checked_rem(self.threads.len())
    }

    pub fn endpoint(&mut self, thread: Option<usize>) -> &mut dyn Endpoint {
        match thread {
            Some(thread) => &mut self.threads[thread].worker,
            None => &mut self.server,
        }
    }
}

impl World {
    fn post(&mut self, id: u64, mail: Mail) {
        let mut at_us = self.now_us + self.turns.below(self.params.mail_us);
        let threads = &mut self.process(id).threads;
        let last_us = match mail {
            Mail::WorkerEvents(thread, ..) => &mut threads[thread].arrival_us[0],
            Mail::WorkerCommands(thread, _) => &mut threads[thread].arrival_us[1],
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
            Mail::WorkerEvents(thread, events, signal) => {
                self.count("batches from other threads");
                self.feed_server(id, signal, |server| {
                    server.receive_events(thread, events, now_ms)
                });
            }
            Mail::WorkerCommands(thread, commands) => {
                self.process(id).threads[thread].worker.receive_commands(commands)
            }
            Mail::Job(job) => job(),
        }
    }

    pub fn report(&mut self, id: u64, thread: usize, signal: Option<(Conn, Signal)>) {
        if let Some(events) = self.process(id).threads[thread].worker.take_events() {
            self.post(id, Mail::WorkerEvents(thread, events, signal));
        }
    }

    /// Runs one step of member `id`'s additional threads: exchanges batches of messages between the main thread and the
    /// I/O threads, and starts the store reads that are delegated to other threads. Call it after the pending output
    /// has been written to the client sockets.
    pub fn turn_threads(&mut self, id: u64) {
        let now_ms = self.own_ms(id);
        for thread in 0..self.process(id).threads.len() {
            if let Some(commands) = self.process(id).server.take_commands(thread) {
                self.post(id, Mail::WorkerCommands(thread, commands));
            }
            if self.process(id).threads[thread].worker.run_read_job() {
                self.count("errands of other threads");
            }
            self.process(id).threads[thread].worker.timeout(now_ms);
            self.report(id, thread, None);
        }
        let now = self.io_time(id);
        while let Some(Work::Job(job)) = self.process(id).server.poll_io(Queue::Job, now) {
            self.post(id, Mail::Job(job));
        }
    }
}

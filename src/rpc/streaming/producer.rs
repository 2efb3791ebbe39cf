//! Answers that are made in slices, and which thread makes the next ones.
//!
//! Without fronts, a turn makes one slice at a time. If a front serves the connection, it makes several slices as an
//! errand. The state's thread helps when the front has errands waiting and nothing else is to be done.

use std::rc::Rc;

use super::read_job::{JobHandle, Runner};
use crate::apply::Applier;
use crate::h2::StreamId;
use crate::mvcc::{Lent, MvccError, Reader, Revisions};
use crate::node::PageWait;
use crate::rpc::encode::Message;
use crate::rpc::error::RpcError;
use crate::rpc::transport::connection::Connection;
use crate::rpc::{Core, limits};
use crate::store::Snapshot;

/// Makes one answer. It needs nothing but a reader, so any thread can continue it.
pub trait Producer: Send {
    /// Adds a slice to `output`: about `free_bytes` bytes at most. True after the last one.
    fn slice(
        &mut self,
        reader: &Reader<'_>,
        free_bytes: usize,
        output: &mut SliceOutput,
    ) -> Result<bool, Failure>;

    /// Tries the reads of the next slice. Work that reads in order can leave it to the store to read ahead.
    fn probe_slice(&self, _reader: &Reader<'_>) {}

    /// False while its slices make next to no output.
    fn needs_capacity(&self) -> bool {
        true
    }
}

pub enum Failure {
    Mvcc(MvccError),
    Rpc(RpcError),
}

impl From<MvccError> for Failure {
    fn from(error: MvccError) -> Failure {
        Failure::Mvcc(error)
    }
}

enum OutputChunk {
    Part(Vec<u8>),
    Message(Message),
}

/// The output of some slices.
#[derive(Default)]
pub struct SliceOutput {
    chunks: Vec<OutputChunk>,
    pub bytes: usize,
    pub messages: u64,
    /// The effort, in the unit of [`limits::ITERATION_BUDGET_BYTES`].
    pub cost: usize,
}

impl SliceOutput {
    /// Adds a part of a message.
    pub fn part(&mut self, bytes: Vec<u8>) {
        self.bytes += bytes.len();
        self.chunks.push(OutputChunk::Part(bytes));
    }

    pub fn message(&mut self, message: Message) {
        self.bytes += message.body_len();
        self.messages += 1;
        self.chunks.push(OutputChunk::Message(message));
    }
}

/// The new output, and the call's final status if the response has ended.
pub type Slices = (SliceOutput, Option<Result<(), RpcError>>);

/// Work after some slices, their output, and the result of the last one.
type JobResult = (Box<dyn Producer>, SliceOutput, Result<bool, Failure>);

pub struct StreamedResponse {
    /// `None` while it is on an errand.
    producer: Option<Box<dyn Producer>>,
    read_job: Option<(JobHandle<JobResult>, StreamCapacity)>,
    /// The snapshot to read. With `None`, each slice reads the newest state.
    pub pinned: Option<(Snapshot, Revisions)>,
    pages: PageWait,
    /// The work is done by a thread that may wait for the disk.
    is_blocking: bool,
}

impl StreamedResponse {
    pub fn new(
        producer: impl Producer + 'static,
        pinned: Option<(Snapshot, Revisions)>,
    ) -> StreamedResponse {
        StreamedResponse {
            producer: Some(Box::new(producer)),
            read_job: None,
            pinned,
            pages: PageWait::default(),
            is_blocking: false,
        }
    }

    /// Runs the work on a blocking thread, so that it delays no connection.
    pub fn blocking(self) -> StreamedResponse {
        StreamedResponse { is_blocking: true, ..self }
    }
}

/// A stream's free output capacity, and the front that serves it.
pub struct StreamCapacity {
    free_bytes: usize,
    worker: Option<usize>,
    /// While an errand holds it, the connection reserves room.
    _reservation: Rc<()>,
}

impl Connection {
    pub fn capacity(&mut self, stream: StreamId) -> StreamCapacity {
        StreamCapacity {
            free_bytes: self.free_capacity(stream),
            worker: self.worker(),
            _reservation: self.reservations.clone(),
        }
    }

    /// Sends the output, after the response headers if it `starts` the answer. Fails if the connection has no room.
    pub fn send_slices(
        &mut self,
        stream: StreamId,
        output: SliceOutput,
        starts: bool,
    ) -> Result<(), RpcError> {
        if starts {
            self.start_stream(stream);
        }
        for chunk in output.chunks {
            match chunk {
                OutputChunk::Part(bytes) => self.send_bytes(stream, bytes)?,
                OutputChunk::Message(message) => self.send_message(stream, message),
            }
        }
        Ok(())
    }
}

impl Core {
    /// Continues an answer. `None` while it waits for room, for pages or for another thread. `budget` is what all
    /// answers may still do in this turn.
    pub(crate) fn next_slices(
        &mut self,
        streamed: &mut StreamedResponse,
        capacity: StreamCapacity,
        budget: &mut usize,
    ) -> Option<Slices> {
        let Some((handle, _)) = &streamed.read_job else {
            let free_bytes = capacity.free_bytes.min(*budget);
            if !self.delegate(streamed, capacity) {
                return None;
            }
            let mut output = SliceOutput::default();
            let reader = reader_of(&self.node.applier, streamed.pinned.as_ref());
            let result = streamed.producer.as_mut()?.slice(&reader, free_bytes, &mut output);
            *budget = budget.saturating_sub(output.cost);
            return Some((output, self.end_of(result)));
        };
        let (producer, output, result) = handle.take()?;
        (streamed.producer, streamed.read_job) = (Some(producer), None);
        *budget = budget.saturating_sub(limits::READ_JOB_RESULT_COST_BYTES);
        let end = self.end_of(result);
        if end.is_none() {
            // The next slices are made while these are sent.
            self.delegate(streamed, capacity);
        }
        Some((output, end))
    }

    fn end_of(&self, result: Result<bool, Failure>) -> Option<Result<(), RpcError>> {
        match result {
            Ok(is_done) => is_done.then_some(Ok(())),
            Err(Failure::Mvcc(error)) => Some(Err(self.read_error(error))),
            Err(Failure::Rpc(error)) => Some(Err(error)),
        }
    }

    /// Sends work that can go on to another thread. Returns true if this thread is to make the next slice instead.
    fn delegate(&mut self, streamed: &mut StreamedResponse, capacity: StreamCapacity) -> bool {
        let Some(producer) = streamed
            .producer
            .as_ref()
            .filter(|producer| capacity.free_bytes > 0 || !producer.needs_capacity())
        else {
            return false;
        };
        let trial =
            |applier: &Applier| producer.probe_slice(&reader_of(applier, streamed.pinned.as_ref()));
        if !streamed.is_blocking && self.node.waits_for_pages(&mut streamed.pages, trial) {
            // An errand reads further than a trial, and a front must not wait for the disk either.
            streamed.is_blocking = capacity.worker.is_some();
            return false;
        }
        let is_idle = self.proposals.is_empty() && self.reads.is_empty();
        let runner = match capacity.worker {
            _ if streamed.is_blocking => Runner::Blocking,
            Some(worker) if !(is_idle && self.workers[worker].is_busy()) => Runner::Worker(worker),
            _ => return true,
        };
        let Some(producer) = streamed.producer.take() else { return false };
        let pinned = streamed.pinned.clone().unwrap_or_else(|| self.pin());
        let (free_bytes, is_cold) = (capacity.free_bytes, streamed.is_blocking);
        let handle = self
            .spawn_read_job(runner, pinned, move |lent| run(producer, lent, free_bytes, is_cold));
        streamed.read_job = Some((handle, capacity));
        false
    }
}

fn reader_of<'a>(applier: &'a Applier, pinned: Option<&'a (Snapshot, Revisions)>) -> Reader<'a> {
    match pinned {
        Some((snapshot, revisions)) => {
            applier.mvcc.reader_at(applier.store.view_at(snapshot), *revisions)
        }
        None => applier.mvcc.reader(applier.store.view()),
    }
}

/// The slices of one errand.
fn run(
    mut producer: Box<dyn Producer>,
    lent: &Lent,
    free_bytes: usize,
    is_cold: bool,
) -> JobResult {
    let (reader, mut output) = (lent.reader(), SliceOutput::default());
    loop {
        if is_cold {
            lent.loan.read_ahead(|| producer.probe_slice(&reader));
        }
        let result = producer.slice(&reader, free_bytes - output.bytes, &mut output);
        if !matches!(result, Ok(false))
            || output.bytes >= free_bytes
            || output.cost >= limits::READ_JOB_COST_BYTES
        {
            return (producer, output, result);
        }
    }
}

//! Produces the slices of a streamed response, and chooses the thread that does the work.
//!
//! Without I/O workers, the main thread produces one slice at a time. If an I/O worker serves the connection, that
//! worker produces several slices in one read job. The main thread helps when it is idle and the worker is busy.

use std::rc::Rc;

use super::read_job::{JobHandle, Runner};
use crate::apply::Applier;
use crate::h2::StreamId;
use crate::mvcc::{GuardedReader, MvccError, Reader, Revisions};
use crate::node::PageWait;
use crate::rpc::encode::Message;
use crate::rpc::error::RpcError;
use crate::rpc::transport::connection::Connection;
use crate::rpc::{Core, limits};
use crate::store::ReadView;

/// Produces one response in slices. It only needs a reader, so any thread can continue it.
pub trait Producer: Send {
    /// Appends one slice of at most about `free_bytes` bytes to `output`. Returns true after the last slice.
    fn slice(
        &mut self,
        reader: &Reader<'_>,
        free_bytes: usize,
        output: &mut SliceOutput,
    ) -> Result<bool, Failure>;

    /// Probes whether the pages for the next slice are in memory. A producer that reads sequentially can omit this, and
    /// rely on the store's read-ahead.
    fn probe_slice(&self, _reader: &Reader<'_>) {}

    /// Whether the next slice needs free space on the stream. False while slices produce almost no output.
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

/// The output of one or more slices.
#[derive(Default)]
pub struct SliceOutput {
    chunks: Vec<OutputChunk>,
    pub bytes: usize,
    pub messages: u64,
    /// The work done, in the unit of [`limits::ITERATION_BUDGET_BYTES`].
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

/// The result of a read job: the producer, its output, and the result of its last slice.
type JobResult = (Box<dyn Producer>, SliceOutput, Result<bool, Failure>);

/// A response in progress: its producer, its read view, and its running read job, if any.
pub struct StreamedResponse {
    /// `None` while a read job owns the producer.
    producer: Option<Box<dyn Producer>>,
    read_job: Option<(JobHandle<JobResult>, StreamCapacity)>,
    /// The read view to use. With `None`, each slice reads the newest state.
    pub pinned: Option<(ReadView, Revisions)>,
    pages: PageWait,
    /// Slices are produced on a blocking thread, which may wait for the disk.
    is_blocking: bool,
}

impl StreamedResponse {
    pub fn new(
        producer: impl Producer + 'static,
        pinned: Option<(ReadView, Revisions)>,
    ) -> StreamedResponse {
        StreamedResponse {
            producer: Some(Box::new(producer)),
            read_job: None,
            pinned,
            pages: PageWait::default(),
            is_blocking: false,
        }
    }

    /// Runs the producer on a blocking thread, so that it delays no connection.
    pub fn blocking(self) -> StreamedResponse {
        StreamedResponse { is_blocking: true, ..self }
    }
}

/// A stream's free output capacity, and the I/O worker that serves the stream.
pub struct StreamCapacity {
    free_bytes: usize,
    worker: Option<usize>,
    /// While a read job holds this handle, the connection reserves capacity for the job's output.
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

    /// Sends the output of slices, preceded by the response headers if `starts` is set. Fails if a limit of the JSON
    /// gateway is exceeded.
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
    /// Returns the next slices of a response, or `None` while it waits for free space, pages or another thread.
    /// `budget` is the work left in this iteration for all responses.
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
            // Start the next read job now, so that it runs while these slices are sent.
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

    /// Hands the producer to another thread if that is better. Returns true if this thread should produce the next
    /// slice.
    fn delegate(&mut self, streamed: &mut StreamedResponse, capacity: StreamCapacity) -> bool {
        let Some(producer) = streamed
            .producer
            .as_ref()
            .filter(|producer| capacity.free_bytes > 0 || !producer.needs_capacity())
        else {
            return false;
        };
        let probe =
            |applier: &Applier| producer.probe_slice(&reader_of(applier, streamed.pinned.as_ref()));
        if !streamed.is_blocking && self.node.waits_for_pages(&mut streamed.pages, probe) {
            // A read job reads further than the probe, and an I/O worker must not block on the disk either.
            streamed.is_blocking = capacity.worker.is_some();
            return false;
        }
        // Keep the slice on this thread only if no call is waiting here and the worker has enough to do.
        let is_idle = self.proposals.is_empty() && self.reads.is_empty();
        let runner = match capacity.worker {
            _ if streamed.is_blocking => Runner::Blocking,
            Some(worker) if !(is_idle && self.workers[worker].is_busy()) => Runner::Worker(worker),
            _ => return true,
        };
        let Some(producer) = streamed.producer.take() else { return false };
        // Another thread cannot read the changing state, so even an unpinned response needs a read view for this job.
        let pinned = streamed.pinned.clone().unwrap_or_else(|| self.pin());
        let (free_bytes, is_cold) = (capacity.free_bytes, streamed.is_blocking);
        let handle = self.spawn_read_job(runner, pinned, move |guarded| {
            run(producer, guarded, free_bytes, is_cold)
        });
        // Keeping `capacity` reserves space on the connection until the job's output is queued.
        streamed.read_job = Some((handle, capacity));
        false
    }
}

fn reader_of<'a>(applier: &'a Applier, pinned: Option<&'a (ReadView, Revisions)>) -> Reader<'a> {
    match pinned {
        Some((snapshot, revisions)) => {
            applier.mvcc.reader_at(applier.store.view_at(snapshot), *revisions)
        }
        None => applier.mvcc.reader(applier.store.view()),
    }
}

/// The body of a read job: produces slices until the response ends, `free_bytes` is filled, or the job's budget is
/// spent.
fn run(
    mut producer: Box<dyn Producer>,
    guarded: &GuardedReader,
    free_bytes: usize,
    is_cold: bool,
) -> JobResult {
    let (reader, mut output) = (guarded.reader(), SliceOutput::default());
    loop {
        if is_cold {
            // Request all missing pages of the slice together, instead of taking one page fault after another.
            guarded.loan.read_ahead(|| producer.probe_slice(&reader));
        }
        // No underflow: the loop ends once the output has reached `free_bytes`.
        let result = producer.slice(&reader, free_bytes - output.bytes, &mut output);
        if !matches!(result, Ok(false))
            || output.bytes >= free_bytes
            || output.cost >= limits::READ_JOB_COST_BYTES
        {
            return (producer, output, result);
        }
    }
}

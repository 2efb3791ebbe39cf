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

/// Produces one large response in small steps. Each step needs only read access to the store, so any thread can run it.
pub trait Producer: Send {
    /// Runs one step: appends the next part of the response to `output`, at most about `free_bytes` bytes. Returns true
    /// after the last part.
    fn slice(
        &mut self,
        reader: &Reader<'_>,
        free_bytes: usize,
        output: &mut SliceOutput,
    ) -> Result<bool, Failure>;

    /// Does a dry run of the response's next step, to find the store pages that the step needs but that are not in
    /// memory. It reads nothing from disk. An implementation that reads the store sequentially can keep this empty
    /// default, and rely on the store's read-ahead.
    fn probe_slice(&self, _reader: &Reader<'_>) {}

    /// Limits the next message, for a producer whose steps ignore `free_bytes`.
    fn limit_message(&mut self, _bytes: usize) {}

    /// Whether the next step needs free space in the stream's output queue. False for steps that produce almost no
    /// output, such as those that compute the response's length.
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

/// The output of one or more steps of producing a large response.
#[derive(Default)]
pub struct SliceOutput {
    chunks: Vec<OutputChunk>,
    pub bytes: usize,
    pub messages: u64,
    /// The estimated cost (`store::cost`) of producing this output. A byte costs one unit.
    pub cost: usize,
    /// The memory of the response's sorted keys after the last step, and whether it may still grow.
    pub sort_memory: (usize, bool),
}

impl SliceOutput {
    /// Appends bytes that are only a part of a gRPC message.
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

/// The newly produced output of a large response, and the call's final status if the response has ended.
pub type Slices = (SliceOutput, Option<Result<(), RpcError>>);

/// What another thread hands back after producing part of a large response. The fields are the object that produces the
/// response (for use in the next steps), the new output, and the result of the last step. That result is `Ok(true)` if
/// the response is complete.
type JobResult = (Box<dyn Producer>, SliceOutput, Result<bool, Failure>);

/// A large response that is being produced step by step, on the main thread or on another thread.
pub struct StreamedResponse {
    /// The object that produces the response's next parts. `None` while another thread is running it.
    producer: Option<Box<dyn Producer>>,
    read_job: Option<(JobHandle<JobResult>, StreamCapacity)>,
    /// The fixed version of the store that all steps of the response read. With `None`, each step reads the newest
    /// state.
    pub pinned: Option<(ReadView, Revisions)>,
    pages: PageWait,
    /// Whether the response is produced on a thread that serves no connections, and so may wait for the disk.
    is_blocking: bool,
    /// Whether the response may trust pages that were verified during the last second.
    is_client_read: bool,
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
            is_client_read: false,
        }
    }

    /// Makes the response be produced on a thread that serves no connections, so that waiting for the disk delays no
    /// other client.
    pub fn blocking(self) -> StreamedResponse {
        StreamedResponse { is_blocking: true, ..self }
    }

    /// Lets the response trust pages that were verified during the last second. Only for ranges and watches.
    pub(crate) fn client_read(self) -> StreamedResponse {
        StreamedResponse { is_client_read: true, ..self }
    }
}

/// The free space in a stream's output queue, and the I/O worker thread that serves the stream, if any.
pub struct StreamCapacity {
    pub(super) free_bytes: usize,
    message_bytes_max: usize,
    /// Whether no further step may begin.
    pub(super) is_paused: bool,
    worker: Option<usize>,
    /// Reserves space in the connection's output queue for the data that another thread is producing for this stream.
    /// The connection counts the clones of this `Rc`, so dropping this clone ends the reservation.
    _reservation: Rc<()>,
}

impl Connection {
    pub fn capacity(&mut self, stream: StreamId) -> StreamCapacity {
        StreamCapacity {
            free_bytes: self.free_capacity(stream),
            message_bytes_max: self.message_bytes_max(),
            is_paused: false,
            worker: self.worker(),
            _reservation: self.reservations.clone(),
        }
    }

    /// Sends the newly produced parts of a large response, preceded by the response headers if `starts` is set. Fails
    /// if they cannot be converted to JSON.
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
        // The next stream of this turn must see it.
        self.count_output();
        Ok(())
    }
}

impl Core {
    /// Returns the next parts of a large response. Returns `None` while the response waits for its client to read, for
    /// store pages from disk, or for another thread. The work on this thread is charged to the turn.
    pub(crate) fn next_slices(
        &mut self,
        streamed: &mut StreamedResponse,
        capacity: StreamCapacity,
    ) -> Option<Slices> {
        let Some((handle, _)) = &streamed.read_job else {
            let free_bytes = capacity.free_bytes;
            if !self.delegate(streamed, capacity) {
                return None;
            }
            let mut output = SliceOutput::default();
            let trusts_at_ms = streamed.is_client_read.then_some(self.now_ms);
            let reader = reader_of(&self.node.applier, streamed.pinned.as_ref(), trusts_at_ms);
            let result = streamed.producer.as_mut()?.slice(&reader, free_bytes, &mut output);
            self.scheduler.charge(output.cost as u64);
            return Some((output, self.end_of(result)));
        };
        let (producer, output, result) = handle.take()?;
        (streamed.producer, streamed.read_job) = (Some(producer), None);
        self.scheduler.charge(limits::READ_JOB_RESULT_COST);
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

    /// Chooses the thread that produces the next part of a large response. If it chooses another thread, it also starts
    /// the work there. Returns true if the caller should produce the part itself, now. Returns false if another thread
    /// produces it, or if the response must wait.
    fn delegate(&mut self, streamed: &mut StreamedResponse, capacity: StreamCapacity) -> bool {
        let Some(producer) = streamed
            .producer
            .as_mut()
            .filter(|_| !capacity.is_paused)
            .filter(|producer| capacity.free_bytes > 0 || !producer.needs_capacity())
        else {
            return false;
        };
        producer.limit_message(capacity.message_bytes_max);
        if !streamed.is_blocking && self.node.is_disk_saturated() {
            return false;
        }
        let trusts_at_ms = streamed.is_client_read.then_some(self.now_ms);
        let probe = |applier: &Applier| {
            producer.probe_slice(&reader_of(applier, streamed.pinned.as_ref(), trusts_at_ms))
        };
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
        let time = streamed.is_client_read.then(|| self.job_time());
        let handle = self.spawn_read_job(runner, pinned, move |guarded| {
            run(producer, guarded, free_bytes, is_cold, time.map(|now_ms| now_ms()))
        });
        // Keeping `capacity` reserves space on the connection until the job's output is queued.
        streamed.read_job = Some((handle, capacity));
        false
    }
}

fn reader_of<'a>(
    applier: &'a Applier,
    pinned: Option<&'a (ReadView, Revisions)>,
    trusts_at_ms: Option<u64>,
) -> Reader<'a> {
    let reader = match pinned {
        Some((snapshot, revisions)) => {
            applier.mvcc.reader_at(applier.store.view_at(snapshot), *revisions)
        }
        None => applier.mvcc.reader(applier.store.view()),
    };
    trusts_at_ms.map_or(reader, |now_ms| reader.trusting(now_ms))
}

/// Produces parts of a large response, on a thread other than the main one. It stops when the response is complete, the
/// output has reached `free_bytes`, or the work limit of one job is reached.
fn run(
    mut producer: Box<dyn Producer>,
    guarded: &GuardedReader,
    free_bytes: usize,
    is_cold: bool,
    trusts_at_ms: Option<u64>,
) -> JobResult {
    let (reader, mut output) = (guarded.reader(), SliceOutput::default());
    let reader = trusts_at_ms.map_or(reader, |now_ms| reader.trusting(now_ms));
    loop {
        if is_cold {
            // Request all missing pages of the slice together, instead of taking one page fault after another.
            guarded.loan.read_ahead(|| producer.probe_slice(&reader));
        }
        // No underflow: the loop ends once the output has reached `free_bytes`.
        let result = producer.slice(&reader, free_bytes - output.bytes, &mut output);
        if !matches!(result, Ok(false))
            || output.bytes >= free_bytes
            || output.cost >= limits::READ_JOB_COST
        {
            return (producer, output, result);
        }
    }
}

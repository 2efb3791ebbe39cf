//! The server's proxy for a connection on an I/O worker. Each operation on the proxy becomes a command to that worker.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::hash_map::Entry;
use std::rc::Rc;

use rustc_hash::FxHashMap;

use super::{Output, WorkerCommand, WorkerCommands};
use crate::h2::{self, ErrorCode, StreamId};
use crate::rpc::{ConnId, encode, limits};

pub struct Remote {
    pub worker: usize,
    /// The ID under which the I/O worker thread knows this connection. The main thread uses a different ID.
    pub(super) id: ConnId,
    commands: Rc<RefCell<WorkerCommands>>,
    aborts: Rc<Cell<usize>>,
    /// Output bytes of this connection that were handed to the I/O worker thread, and that it has not yet reported as
    /// sent.
    pub(in crate::rpc) queued_total: usize,
    /// The sent bytes that the worker still keeps, at its last report.
    pub(in crate::rpc) pinned_bytes: usize,
    queued: FxHashMap<StreamId, usize>,
    /// Whether the I/O worker thread has paused reading from this connection, until the main thread tells it to resume.
    pub(super) is_paused: bool,
}

impl Remote {
    pub(super) fn new(
        worker: usize,
        id: ConnId,
        commands: Rc<RefCell<WorkerCommands>>,
        aborts: Rc<Cell<usize>>,
    ) -> Remote {
        Remote {
            worker,
            id,
            commands,
            aborts,
            queued_total: 0,
            pinned_bytes: 0,
            queued: FxHashMap::default(),
            is_paused: false,
        }
    }

    /// Whether the worker still holds the output of aborted connections, which no total counts any more.
    pub(in crate::rpc) fn awaits_aborts(&self) -> bool {
        self.aborts.get() > 0
    }

    pub(super) fn command(&self, command: WorkerCommand) {
        self.commands.borrow_mut().list.push((self.id, command));
    }

    pub(in crate::rpc) fn set_source(&self, source: u64) {
        self.command(WorkerCommand::Source(source));
    }

    fn send(&mut self, bytes: Cow<'_, [u8]>, command: impl FnOnce(Output) -> WorkerCommand) {
        self.queued_total += bytes.len();
        let output = if bytes.len() > limits::COMMAND_COPY_BYTES_MAX {
            // Free the spare capacity, because no limit would count it while the buffer is queued.
            let mut bytes = bytes.into_owned();
            bytes.shrink_to_fit();
            Output::Moved(bytes)
        } else {
            // Small outputs share one buffer, which is cheaper than an allocation that another thread has to free.
            let copied = &mut self.commands.borrow_mut().copied;
            copied.extend_from_slice(&bytes);
            Output::Copied(copied.len() - bytes.len()..copied.len())
        };
        self.command(command(output));
    }

    pub(super) fn stream_sent(&mut self, stream: StreamId, bytes: usize) {
        if let Entry::Occupied(mut queued) = self.queued.entry(stream) {
            *queued.get_mut() -= bytes;
            if *queued.get() == 0 {
                queued.remove();
            }
        }
    }
}

/// The sending side of HTTP/2, on this thread or on an I/O worker. The methods mirror those of [`h2::Connection`].
pub enum Http2<'c> {
    Local(&'c mut h2::Connection),
    Remote(&'c mut Remote),
}

impl Http2<'_> {
    /// Sends the headers, message and trailers of a successful unary call.
    pub fn respond(&mut self, stream: StreamId, message: Vec<u8>) {
        match self {
            Http2::Local(h2) => h2.respond(stream, &encode::HEADERS, message, &encode::TRAILERS_OK),
            Http2::Remote(remote) => {
                remote.send(message.into(), |it| WorkerCommand::Respond(stream, it))
            }
        }
    }

    pub fn send_headers(&mut self, stream: StreamId, block: &[u8], end_stream: bool) {
        match self {
            Http2::Local(h2) => h2.send_headers(stream, block, end_stream),
            Http2::Remote(remote) => {
                remote.send(block.into(), |it| WorkerCommand::Headers(stream, it, end_stream))
            }
        }
    }

    pub fn send_data(&mut self, stream: StreamId, data: Vec<u8>, end_stream: bool) {
        match self {
            Http2::Local(h2) => h2.send_data(stream, data, end_stream),
            Http2::Remote(remote) => {
                // No entry for empty data: the worker reports only sent bytes, so nothing would remove it.
                if !data.is_empty() {
                    *remote.queued.entry(stream).or_default() += data.len();
                }
                remote.send(data.into(), |it| WorkerCommand::Data(stream, it, end_stream));
            }
        }
    }

    pub fn reset(&mut self, stream: StreamId, code: ErrorCode) {
        match self {
            Http2::Local(h2) => h2.reset(stream, code),
            Http2::Remote(remote) => remote.command(WorkerCommand::Reset(stream, code)),
        }
    }

    pub fn hold(&mut self, stream: StreamId) {
        match self {
            Http2::Local(h2) => h2.hold(stream),
            Http2::Remote(remote) => remote.command(WorkerCommand::Hold(stream)),
        }
    }

    pub fn release(&mut self, stream: StreamId) {
        match self {
            Http2::Local(h2) => h2.release(stream),
            Http2::Remote(remote) => remote.command(WorkerCommand::Release(stream)),
        }
    }

    pub fn open_window(&mut self, stream: StreamId) {
        match self {
            Http2::Local(h2) => h2.open_window(stream),
            Http2::Remote(remote) => remote.command(WorkerCommand::OpenWindow(stream)),
        }
    }

    pub(crate) fn renew_small_window(&mut self, stream: StreamId) {
        match self {
            Http2::Local(h2) => h2.renew_small_window(stream),
            Http2::Remote(remote) => remote.command(WorkerCommand::RenewSmallWindow(stream)),
        }
    }

    pub fn narrow_windows(&mut self, is_narrow: bool) {
        match self {
            Http2::Local(h2) => h2.narrow_windows(is_narrow),
            Http2::Remote(remote) => remote.command(WorkerCommand::NarrowWindows(is_narrow)),
        }
    }

    /// Sends GOAWAY: open streams may finish, but no new ones are accepted.
    pub fn go_away(&mut self, debug: &'static [u8]) {
        match self {
            Http2::Local(h2) => h2.go_away(ErrorCode::NO_ERROR, debug),
            Http2::Remote(remote) => remote.command(WorkerCommand::GoAway(debug)),
        }
    }

    pub fn queued(&self, stream: StreamId) -> usize {
        match self {
            Http2::Local(h2) => h2.queued(stream),
            Http2::Remote(remote) => remote.queued.get(&stream).copied().unwrap_or(0),
        }
    }

    pub fn queued_total(&self) -> usize {
        match self {
            Http2::Local(h2) => h2.queued_total(),
            Http2::Remote(remote) => remote.queued_total,
        }
    }
}

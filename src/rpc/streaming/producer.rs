//! Answers that are made in slices, and which thread makes the next ones.
//!
//! Without fronts, a turn makes one slice at a time. If a front serves the connection, it makes several slices as an
//! errand. The state's thread helps when the front has errands waiting and nothing else is to be done.

use std::rc::Rc;

use super::read_job::{Receipt, Runner};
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
pub trait Work: Send {
    /// Adds a slice to `made`: about `room` bytes at most. True after the last one.
    fn slice(&mut self, reader: &Reader<'_>, room: usize, made: &mut Made)
    -> Result<bool, Failure>;

    /// Tries the reads of the next slice. Work that reads in order can leave it to the store to read ahead.
    fn try_slice(&self, _reader: &Reader<'_>) {}

    /// False while its slices make next to no output.
    fn needs_room(&self) -> bool {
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

enum Piece {
    Part(Vec<u8>),
    Message(Message),
}

/// The output of some slices.
#[derive(Default)]
pub struct Made {
    pieces: Vec<Piece>,
    pub bytes: usize,
    pub messages: u64,
    /// The effort, in the unit of [`limits::PIECES_PER_TURN_BYTES`].
    pub cost: usize,
}

impl Made {
    /// Adds a part of a message.
    pub fn part(&mut self, bytes: Vec<u8>) {
        self.bytes += bytes.len();
        self.pieces.push(Piece::Part(bytes));
    }

    pub fn message(&mut self, message: Message) {
        self.bytes += message.body_len();
        self.messages += 1;
        self.pieces.push(Piece::Message(message));
    }
}

/// The new output, and the call's final status if the response has ended.
pub type Slices = (Made, Option<Result<(), RpcError>>);

/// Work after some slices, their output, and the result of the last one.
type Progress = (Box<dyn Work>, Made, Result<bool, Failure>);

pub struct Making {
    /// `None` while it is on an errand.
    work: Option<Box<dyn Work>>,
    errand: Option<(Receipt<Progress>, Outlet)>,
    /// The snapshot to read. With `None`, each slice reads the newest state.
    pub pinned: Option<(Snapshot, Revisions)>,
    pages: PageWait,
    /// The work is done by a thread that may wait for the disk.
    is_blocking: bool,
}

impl Making {
    pub fn new(work: impl Work + 'static, pinned: Option<(Snapshot, Revisions)>) -> Making {
        Making {
            work: Some(Box::new(work)),
            errand: None,
            pinned,
            pages: PageWait::default(),
            is_blocking: false,
        }
    }

    /// Runs the work on a blocking thread, so that it delays no connection.
    pub fn blocking(self) -> Making {
        Making { is_blocking: true, ..self }
    }
}

/// A stream's free output capacity, and the front that serves it.
pub struct Outlet {
    room: usize,
    front: Option<usize>,
    /// While an errand holds it, the connection reserves room.
    _reservation: Rc<()>,
}

impl Connection {
    pub fn outlet(&mut self, stream: StreamId) -> Outlet {
        Outlet {
            room: self.room(stream),
            front: self.front(),
            _reservation: self.reservations.clone(),
        }
    }

    /// Sends the output, after the response headers if it `starts` the answer. Fails if the connection has no room.
    pub fn send_made(
        &mut self,
        stream: StreamId,
        made: Made,
        starts: bool,
    ) -> Result<(), RpcError> {
        if starts {
            self.start_stream(stream);
        }
        for piece in made.pieces {
            match piece {
                Piece::Part(bytes) => self.send_bytes(stream, bytes)?,
                Piece::Message(message) => self.send_message(stream, message),
            }
        }
        Ok(())
    }
}

impl Core {
    /// Continues an answer. `None` while it waits for room, for pages or for another thread. `budget` is what all
    /// answers may still do in this turn.
    pub(crate) fn make(
        &mut self,
        making: &mut Making,
        outlet: Outlet,
        budget: &mut usize,
    ) -> Option<Slices> {
        let Some((receipt, _)) = &making.errand else {
            let room = outlet.room.min(*budget);
            if !self.delegate(making, outlet) {
                return None;
            }
            let mut made = Made::default();
            let reader = reader_of(&self.node.applier, making.pinned.as_ref());
            let result = making.work.as_mut()?.slice(&reader, room, &mut made);
            *budget = budget.saturating_sub(made.cost);
            return Some((made, self.end_of(result)));
        };
        let (work, made, result) = receipt.take()?;
        (making.work, making.errand) = (Some(work), None);
        *budget = budget.saturating_sub(limits::ERRAND_RESULT_COST_BYTES);
        let end = self.end_of(result);
        if end.is_none() {
            // The next slices are made while these are sent.
            self.delegate(making, outlet);
        }
        Some((made, end))
    }

    fn end_of(&self, result: Result<bool, Failure>) -> Option<Result<(), RpcError>> {
        match result {
            Ok(is_done) => is_done.then_some(Ok(())),
            Err(Failure::Mvcc(error)) => Some(Err(self.read_error(error))),
            Err(Failure::Rpc(error)) => Some(Err(error)),
        }
    }

    /// Sends work that can go on to another thread. Returns true if this thread is to make the next slice instead.
    fn delegate(&mut self, making: &mut Making, outlet: Outlet) -> bool {
        let Some(work) = making.work.as_ref().filter(|work| outlet.room > 0 || !work.needs_room())
        else {
            return false;
        };
        let trial = |applier: &Applier| work.try_slice(&reader_of(applier, making.pinned.as_ref()));
        if !making.is_blocking && self.node.waits_for_pages(&mut making.pages, trial) {
            // An errand reads further than a trial, and a front must not wait for the disk either.
            making.is_blocking = outlet.front.is_some();
            return false;
        }
        let is_idle = self.proposals.is_empty() && self.reads.is_empty();
        let runner = match outlet.front {
            _ if making.is_blocking => Runner::Blocking,
            Some(front) if !(is_idle && self.fronts[front].is_busy()) => Runner::Front(front),
            _ => return true,
        };
        let Some(work) = making.work.take() else { return false };
        let pinned = making.pinned.clone().unwrap_or_else(|| self.pin());
        let (room, is_cold) = (outlet.room, making.is_blocking);
        let receipt = self.send_errand(runner, pinned, move |lent| run(work, lent, room, is_cold));
        making.errand = Some((receipt, outlet));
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
fn run(mut work: Box<dyn Work>, lent: &Lent, room: usize, is_cold: bool) -> Progress {
    let (reader, mut made) = (lent.reader(), Made::default());
    loop {
        if is_cold {
            lent.loan.read_ahead(|| work.try_slice(&reader));
        }
        let result = work.slice(&reader, room - made.bytes, &mut made);
        if !matches!(result, Ok(false))
            || made.bytes >= room
            || made.cost >= limits::ERRAND_COST_BYTES
        {
            return (work, made, result);
        }
    }
}

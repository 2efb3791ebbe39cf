//! The exchange of reports (`crate::autopilot`): one request and one response on a connection of its own.
//!
//! ```text
//! kind  body
//!    8  report    the report as JSON, in both directions                from version 3 on
//! ```

use bytes::Bytes;

use super::PeerError;
use super::frame::{self, Frame, Frames};
use super::hello::HELLO;
use crate::autopilot::Report;

pub(super) const REPORT: u8 = 8;

pub(crate) fn request(report: &Report) -> Vec<u8> {
    [&frame::MAGIC[..], &response(report)].concat()
}

pub(crate) fn response(report: &Report) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put(&mut out, REPORT, |out| out.extend(report.encode()));
    out
}

pub(super) fn decode(frame: &Frame) -> Result<Report, PeerError> {
    Report::decode(&frame.body).ok_or(PeerError::Malformed { kind: frame.kind })
}

/// The first frame of a connection.
#[derive(Debug)]
pub(crate) enum First {
    Report(Box<Report>),
    /// A member wants to open a Raft connection.
    Hello,
}

/// Reads the first frame of a connection, for callers without a [`super::Transport`].
pub(crate) struct Reader(Frames);

impl Reader {
    pub fn of_request() -> Reader {
        Reader(Frames::of_dialler())
    }

    pub fn of_response() -> Reader {
        Reader(Frames::of_dialled())
    }

    /// Returns `None` until the frame is complete. After any other result, the reader must be dropped.
    pub fn receive(&mut self, chunk: Bytes) -> Result<Option<First>, PeerError> {
        self.0.feed(chunk);
        let Some(frame) = self.0.next()? else { return Ok(None) };
        match frame.kind {
            REPORT => Ok(Some(First::Report(Box::new(decode(&frame)?)))),
            HELLO => Ok(Some(First::Hello)),
            kind => Err(PeerError::OutOfPlace { kind }),
        }
    }
}

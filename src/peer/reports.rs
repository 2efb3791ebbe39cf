//! The exchange of reports (`crate::autopilot`): one request and one response on a connection of its own.
//!
//! ```text
//! kind  body
//!    8  report    the report as JSON, in both directions                from version 3 on
//! ```

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::PeerError;
use super::frame::{self, Frame, Frames};
use super::hello::HELLO;
use crate::autopilot::Report;
use crate::autopilot::restore::Restore;
use crate::node::KeptTerms;

pub(super) const REPORT: u8 = 8;

/// The JSON of a request. `R` is the report, or `IgnoredAny` to read only the other fields.
#[derive(Serialize, Deserialize)]
struct Request<R> {
    #[serde(flatten)]
    report: R,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kept: Option<KeptTerms>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restore: Option<Restore>,
}

pub(crate) fn request(
    report: &Report,
    kept: Option<KeptTerms>,
    restore: Option<Restore>,
) -> Vec<u8> {
    // This cannot fail: there are only strings, numbers and lists.
    let json = serde_json::to_vec(&Request { report, kept, restore }).unwrap_or_default();
    let mut out = frame::MAGIC.to_vec();
    frame::put(&mut out, REPORT, |out| out.extend(json));
    out
}

/// The terms that accompany a request's report.
pub(super) fn kept_terms(frame: &Frame) -> Option<KeptTerms> {
    serde_json::from_slice::<Request<IgnoredAny>>(&frame.body).ok()?.kept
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
    /// A report. A request may also have its sender's restore settings.
    Report(Box<Report>, Option<Restore>),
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
            REPORT => {
                let request = serde_json::from_slice::<Request<IgnoredAny>>(&frame.body).ok();
                Ok(Some(First::Report(
                    Box::new(decode(&frame)?),
                    request.and_then(|it| it.restore),
                )))
            }
            HELLO => Ok(Some(First::Hello)),
            kind => Err(PeerError::OutOfPlace { kind }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::autopilot::restore::Choice;

    #[test]
    fn request_with_terms_is_still_a_report() {
        let report = Report::of_command(u64::MAX, None);
        let terms = KeptTerms {
            cluster: u64::MAX,
            history: 2,
            member: u64::MAX,
            was_compared: true,
            committed: Default::default(),
        };
        for kept in [None, Some(terms)] {
            let mut frames = Frames::of_dialler();
            frames.feed(
                request(
                    &report,
                    kept.clone(),
                    Some(Restore { choice: Choice::Latest, moment: Default::default(), end: None }),
                )
                .into(),
            );
            let frame = frames.next().unwrap().unwrap();
            assert_eq!((decode(&frame).unwrap(), kept_terms(&frame)), (report.clone(), kept));
        }
    }
}

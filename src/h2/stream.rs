//! One stream: the state machine of RFC 9113, 5.1, and the per-stream data.
//!
//! ```text
//!                              +--------+
//!                      send PP |        | recv PP
//!                     ,--------+  idle  +--------.
//!                    /         |        |         \
//!                   v          +--------+          v
//!            +----------+          |           +----------+
//!            |          |          | send H /  |          |
//!     ,------+ reserved |          | recv H    | reserved +------.
//!     |      | (local)  |          |           | (remote) |      |
//!     |      +---+------+          v           +------+---+      |
//!     |          |             +--------+             |          |
//!     |          |     recv ES |        | send ES     |          |
//!     |   send H |     ,-------+  open  +-------.     | recv H   |
//!     |          |    /        |        |        \    |          |
//!     |          v   v         +---+----+         v   v          |
//!     |      +----------+          |           +----------+      |
//!     |      |   half-  |          |           |   half-  |      |
//!     |      |  closed  |          | send R /  |  closed  |      |
//!     |      | (remote) |          | recv R    | (local)  |      |
//!     |      +----+-----+          |           +-----+----+      |
//!     |           |                |                 |           |
//!     |           | send ES /      |       recv ES / |           |
//!     |           |  send R /      v        send R / |           |
//!     |           |  recv R    +--------+   recv R   |           |
//!     | send R /  `----------->|        |<-----------'  send R / |
//!     | recv R                 | closed |               recv R   |
//!     `----------------------->|        |<-----------------------'
//!                              +--------+
//! ```
//!
//! A server without push never enters the reserved states. They are included so that the enum matches the diagram.

use std::collections::VecDeque;

use bytes::Bytes;

use super::StreamId;
use super::flow::{ReceiveWindow, SendWindow};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Idle,
    ReservedLocal,
    ReservedRemote,
    Open,
    HalfClosedLocal,
    HalfClosedRemote,
    Closed,
}

/// A kind of frame that can change a stream's state, as in the state diagram of RFC 9113, 5.1. END_STREAM ("ES" in the
/// diagram) has no variant, because it is a flag of a `Headers` or `Data` frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Headers,
    Data,
    PushPromise,
    Reset,
}

/// The error for a transition that the stream state diagram does not allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoEdge;

impl State {
    #[inline]
    pub fn receive(self, signal: Signal, end_stream: bool) -> Result<State, NoEdge> {
        use State::*;
        match (self, signal) {
            (Idle, Signal::Headers) if end_stream => Ok(HalfClosedRemote),
            (Idle, Signal::Headers) => Ok(Open),
            (Idle, Signal::PushPromise) => Ok(ReservedRemote),
            (ReservedRemote, Signal::Headers) if end_stream => Ok(Closed),
            (ReservedRemote, Signal::Headers) => Ok(HalfClosedLocal),
            (Open, Signal::Headers | Signal::Data) if end_stream => Ok(HalfClosedRemote),
            (HalfClosedLocal, Signal::Headers | Signal::Data) if end_stream => Ok(Closed),
            (Open | HalfClosedLocal, Signal::Headers | Signal::Data) => Ok(self),
            (Idle, Signal::Reset) => Err(NoEdge),
            (_, Signal::Reset) => Ok(Closed),
            _ => Err(NoEdge),
        }
    }

    #[inline]
    pub fn send(self, signal: Signal, end_stream: bool) -> Result<State, NoEdge> {
        // Sending a frame is receiving it from the peer's point of view, so one table serves both directions.
        self.mirrored().receive(signal, end_stream).map(State::mirrored)
    }

    /// Returns this stream state as the other endpoint sees it, with "local" and "remote" swapped.
    #[inline]
    fn mirrored(self) -> State {
        match self {
            State::ReservedLocal => State::ReservedRemote,
            State::ReservedRemote => State::ReservedLocal,
            State::HalfClosedLocal => State::HalfClosedRemote,
            State::HalfClosedRemote => State::HalfClosedLocal,
            same => same,
        }
    }
}

/// How the response on a stream ends once all its queued DATA has been sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The response has not ended: the application may send more.
    Open,
    /// The last DATA frame carries END_STREAM.
    WithData,
    /// Trailers follow the data; holds their encoded header block.
    WithTrailers(Box<[u8]>),
}

#[derive(Debug)]
pub(super) struct Stream {
    pub id: StreamId,
    pub state: State,
    /// Whether the response headers have been sent.
    pub has_replied: bool,
    /// Whether the application has paused this stream with `hold`, which withholds window updates.
    pub is_held: bool,
    /// Whether the application has raised this stream's receive window from the small initial size to the full size,
    /// with `Connection::open_window`.
    pub has_full_window: bool,
    /// One byte of application data, which the connection does not interpret. Set with `Connection::swap_memo`.
    pub memo: Option<u8>,
    pub ending: Ending,
    /// Body bytes still expected according to `content-length`, if that header was sent.
    pub content_left: Option<u64>,
    pub send_window: SendWindow,
    pub receive_window: ReceiveWindow,
    /// Bytes received while the application had paused this stream with `hold`. They have not yet been credited to the
    /// stream and connection receive windows.
    pub held_bytes: u32,
    /// DATA not yet sent. `queued_bytes` is its total length.
    pub queue: VecDeque<Bytes>,
    pub queued_bytes: usize,
    /// At least the sent bytes that the first chunk of `queue` still keeps in memory.
    pub pinned_bytes: usize,
    /// The previous and the next stream in the connection's round-robin queue of streams with DATA to send. `None` if
    /// this stream is not in that queue.
    pub links: Option<Links>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Links {
    pub previous: u32,
    pub next: u32,
}

impl Stream {
    pub fn new(id: StreamId, state: State, send_window: u32, receive_window: u32) -> Stream {
        Stream {
            id,
            state,
            has_replied: false,
            is_held: false,
            has_full_window: false,
            memo: None,
            ending: Ending::Open,
            content_left: None,
            send_window: SendWindow::new(send_window),
            receive_window: ReceiveWindow::new(receive_window),
            held_bytes: 0,
            queue: VecDeque::new(),
            queued_bytes: 0,
            pinned_bytes: 0,
            links: None,
        }
    }

    /// Copies the rest of a chunk that is sent in large part, because it may wait for long. Returns the freed bytes.
    pub fn unpin(&mut self) -> usize {
        let rest = self.queue.front_mut().filter(|it| it.len() <= 2 * self.pinned_bytes);
        let Some(rest) = rest else { return 0 };
        *rest = Bytes::copy_from_slice(rest);
        std::mem::take(&mut self.pinned_bytes)
    }

    /// Whether the application has ended the response, so that no more data may be queued.
    pub fn has_ended(&self) -> bool {
        self.ending != Ending::Open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATES: [State; 7] = [
        State::Idle,
        State::ReservedLocal,
        State::ReservedRemote,
        State::Open,
        State::HalfClosedLocal,
        State::HalfClosedRemote,
        State::Closed,
    ];

    /// The expected stream state transitions (RFC 9113, 5.1), with one row per frame and one column per current state.
    /// Each cell is the next state, or `-` if the transition is invalid. The letters in the first row stand for the
    /// entries of `STATES`, and `!` marks a frame with END_STREAM.
    const EDGES: &str = "
        signal        i l r o L R c
        recv-headers  o - L o L - -
        recv-headers! R - c R c - -
        recv-data     - - - o L - -
        recv-data!    - - - R c - -
        recv-pp       r - - - - - -
        recv-reset    - c c c c c c
        send-headers  o R - o - R -
        send-headers! L c - L - c -
        send-data     - - - o - R -
        send-data!    - - - L - c -
        send-pp       l - - - - - -
        send-reset    - c c c c c c
    ";

    #[test]
    fn stream_state_transitions_match_rfc_diagram() {
        for line in EDGES.trim().lines().skip(1) {
            let mut words = line.split_whitespace();
            let label = words.next().unwrap();
            let (direction, rest) = label.split_once('-').unwrap();
            let end_stream = rest.ends_with('!');
            let signal = match rest.trim_end_matches('!') {
                "headers" => Signal::Headers,
                "data" => Signal::Data,
                "pp" => Signal::PushPromise,
                _ => Signal::Reset,
            };
            for (from, expected) in STATES.into_iter().zip(words) {
                let to = match direction {
                    "recv" => from.receive(signal, end_stream),
                    _ => from.send(signal, end_stream),
                };
                let letter = match to {
                    Err(NoEdge) => "-",
                    Ok(State::Idle) => "i",
                    Ok(State::ReservedLocal) => "l",
                    Ok(State::ReservedRemote) => "r",
                    Ok(State::Open) => "o",
                    Ok(State::HalfClosedLocal) => "L",
                    Ok(State::HalfClosedRemote) => "R",
                    Ok(State::Closed) => "c",
                };
                assert_eq!(letter, expected, "{label} from {from:?}");
            }
        }
    }
}

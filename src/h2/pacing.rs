//! Lets the application decide when a client may send a large request.
//!
//! A paced connection announces a small initial stream window. A stream gets its full window only from
//! [`Connection::open_window`]. The connection window is always replenished, so a waiting stream blocks no other
//! stream, and resets and pings are always read.
//!
//! Only the full window is enforced: data that was sent before the client saw a smaller one is no error.

use super::connection::{Connection, Phase};
use super::limits::{
    Limits, PACED_WINDOW_BYTES, PACED_WINDOW_NARROW_BYTES, PACED_WINDOW_SHARE_MIN,
};
use super::stream::State;
use super::{StreamId, frame, settings};

const RENEWED_WINDOW_BYTES: u32 = 16 << 10;

impl Connection {
    /// Creates a connection whose streams start with a small receive window, until [`Connection::open_window`] grants
    /// the full one. If the stream window in `limits` is already small, creates an ordinary connection instead.
    pub(crate) fn paced(limits: Limits) -> Connection {
        // A WINDOW_UPDATE is sent when half of the full window is used. The small window must stay below that.
        if limits.stream_window_bytes < PACED_WINDOW_SHARE_MIN * PACED_WINDOW_BYTES {
            return Connection::new(limits);
        }
        // `new` announces the window in the limits that it gets. So pass the small one, and restore the full one
        // afterwards for enforcement.
        let mut connection =
            Connection::new(Limits { stream_window_bytes: PACED_WINDOW_BYTES, ..limits });
        (connection.limits, connection.is_paced) = (limits, true);
        connection
    }

    /// Raises the receive window of a stream from the small initial size to `stream_window_bytes`, so that the client
    /// can send a large request. Further calls for the same stream do nothing.
    pub(crate) fn open_window(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(id).filter(|_| self.is_paced) else { return };
        let may_send_more = matches!(stream.state, State::Open | State::HalfClosedLocal);
        if may_send_more && !std::mem::replace(&mut stream.has_full_window, true) {
            // A WINDOW_UPDATE is relative, and the stream already has the small window.
            let increment = self.limits.stream_window_bytes - PACED_WINDOW_BYTES;
            // Sent on the application's behalf, so it does not count against the control frame limit.
            frame::write_window_update(id, increment, self.output.buffer());
        }
    }

    /// Keeps the window of a stream of many messages small, and renews it often. That limits what a held stream buffers.
    pub(crate) fn renew_small_window(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(id).filter(|_| self.is_paced) else { return };
        let may_send_more = matches!(stream.state, State::Open | State::HalfClosedLocal);
        if may_send_more && !std::mem::replace(&mut stream.has_full_window, true) {
            // With this increment, even a narrowed window holds enough for the next update.
            stream.receive_window.update_as_if(RENEWED_WINDOW_BYTES);
            frame::write_window_update(id, RENEWED_WINDOW_BYTES, self.output.buffer());
        }
    }

    /// Shrinks or restores the initial receive window of all streams, to limit the memory that waiting requests use.
    /// Sends SETTINGS (RFC 9113, 6.9.2) with a window of 4 KiB if `is_narrow` is true, and of 65,535 bytes otherwise.
    /// Does nothing on a connection whose streams get their full window from the start.
    pub(crate) fn narrow_windows(&mut self, is_narrow: bool) {
        // Nothing may follow the GOAWAY of a connection error.
        if self.is_paced && !matches!(self.phase, Phase::Dead(_)) {
            let bytes = if is_narrow { PACED_WINDOW_NARROW_BYTES } else { PACED_WINDOW_BYTES };
            settings::write_initial_window(bytes, self.output.buffer());
        }
    }
}

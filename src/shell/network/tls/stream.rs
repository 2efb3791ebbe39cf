//! Reads and decrypts data from a TLS connection.

use crate::shell::limits::READ_CHUNK_BYTES;
use crate::shell::network::socket::{Input, Socket};
use crate::tls::{Session, describe};
use bytes::Bytes;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::task::{Poll, ready};

/// Result of one read from a TLS connection.
pub enum ReadOutcome {
    /// Data was read. `filled` is true if it filled the whole read buffer, so that the socket may have more.
    Some {
        filled: bool,
    },
    /// The other side has closed the connection.
    End,
    Failed(String),
}

/// Reads up to `bytes_max` from the socket once, and decrypts the data into the buffer `input`. Calls `take` with each decrypted chunk.
pub async fn read(
    socket: &Socket,
    session: &RefCell<Session>,
    (ciphertext, bytes_max): (&RefCell<Vec<u8>>, usize),
    input: &RefCell<Input>,
    mut take: impl FnMut(Bytes),
) -> ReadOutcome {
    // First deliver any data that arrived with the end of the handshake.
    deliver_plaintext(session, input, &mut take);
    poll_fn(|context| {
        // The buffer is shared by all connections, so everything that is read must be consumed within this poll.
        let mut ciphertext = ciphertext.borrow_mut();
        ciphertext.resize(READ_CHUNK_BYTES, 0);
        let ciphertext = &mut ciphertext[..bytes_max.min(READ_CHUNK_BYTES)];
        let read = match ready!(socket.poll_read(context, ciphertext)) {
            Ok(0) => return Poll::Ready(ReadOutcome::End),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            Err(error) => return Poll::Ready(ReadOutcome::Failed(error.to_string())),
        };
        let mut rest = ciphertext.get(..read).unwrap_or_default();
        while !rest.is_empty() {
            // Drain the plaintext after each step, because rustls buffers only a limited amount. Data that precedes an
            // error is delivered too.
            let fed = session.borrow_mut().feed(&mut rest);
            deliver_plaintext(session, input, &mut take);
            if let Err(error) = fed {
                return Poll::Ready(ReadOutcome::Failed(describe(&error)));
            }
        }
        let has_ended = session.borrow().has_ended();
        let filled = read == ciphertext.len();
        Poll::Ready(if has_ended { ReadOutcome::End } else { ReadOutcome::Some { filled } })
    })
    .await
}

fn deliver_plaintext(
    session: &RefCell<Session>,
    input: &RefCell<Input>,
    take: &mut impl FnMut(Bytes),
) {
    loop {
        let read = |window: &mut [u8]| Poll::Ready(Ok(session.borrow_mut().read(window)));
        let data = input.borrow_mut().poll_fill(read);
        match data {
            Poll::Ready(Ok(data)) if !data.is_empty() => take(data),
            _ => return,
        }
    }
}

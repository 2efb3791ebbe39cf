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

/// Reads up to `bytes_max` from the socket once, and decrypts the data into the buffer `input`. Calls `take` with each decrypted
/// chunk, and with at most `bytes_max` in all. The second argument of `take` is the chunk's approximate record overhead in bytes.
/// The rest of a record stays in `session` for the next call.
pub async fn read(
    socket: &Socket,
    session: &RefCell<Session>,
    (ciphertext, bytes_max): (&RefCell<Vec<u8>>, usize),
    input: &RefCell<Input>,
    mut take: impl FnMut(Bytes, usize),
) -> ReadOutcome {
    // Data may also have arrived with the end of the handshake.
    match deliver(session, input, bytes_max, &mut |data| take(data, 0)) {
        0 if session.borrow().has_ended() => return ReadOutcome::End,
        0 => {}
        bytes => return ReadOutcome::Some { filled: bytes == bytes_max },
    }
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
        let received = ciphertext.get(..read).unwrap_or_default();
        Poll::Ready(match decrypt(session, input, (received, bytes_max), &mut take) {
            Err(error) => ReadOutcome::Failed(error),
            Ok(bytes) if bytes < bytes_max && session.borrow().has_ended() => ReadOutcome::End,
            Ok(bytes) => {
                ReadOutcome::Some { filled: bytes == bytes_max || read == ciphertext.len() }
            }
        })
    })
    .await
}

/// Returns the number of delivered bytes. rustls keeps the plaintext of only one record. That is enough if it has none now, and if
/// `received` has at most `bytes_max`.
fn decrypt(
    session: &RefCell<Session>,
    input: &RefCell<Input>,
    (mut received, bytes_max): (&[u8], usize),
    take: &mut impl FnMut(Bytes, usize),
) -> Result<usize, String> {
    let mut delivered = 0;
    while !received.is_empty() {
        let before = received.len();
        let fed = session.borrow_mut().feed(&mut received);
        let mut fed_bytes = before - received.len();
        let take = &mut |data: Bytes| {
            let overhead_bytes = std::mem::take(&mut fed_bytes).saturating_sub(data.len());
            take(data, overhead_bytes);
        };
        if let Err(error) = fed {
            // Data that precedes an error is delivered too.
            deliver(session, input, usize::MAX, take);
            return Err(describe(&error));
        }
        delivered += deliver(session, input, bytes_max - delivered, take);
    }
    Ok(delivered)
}

/// Passes up to `bytes_max` of plaintext to `take`, and returns how much.
fn deliver(
    session: &RefCell<Session>,
    input: &RefCell<Input>,
    bytes_max: usize,
    take: &mut impl FnMut(Bytes),
) -> usize {
    let mut delivered = 0;
    while delivered < bytes_max {
        let data = input.borrow_mut().poll_fill(|window| {
            let len = window.len().min(bytes_max - delivered);
            Poll::Ready(Ok(session.borrow_mut().read(&mut window[..len])))
        });
        match data {
            Poll::Ready(Ok(data)) if !data.is_empty() => {
                delivered += data.len();
                take(data);
            }
            _ => break,
        }
    }
    delivered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_reads_deliver_long_records_in_parts() {
        for bytes_max in [1 << 10, 5_000, 16 << 10, 20_000] {
            let (server, mut client) = crate::tls::tests::sessions();
            let (server, input) = (RefCell::new(server), RefCell::default());
            let (mut said, mut wire, mut heard) = (Vec::<u8>::new(), Vec::new(), Vec::new());
            for size in [16_384, 1, 300, 100_000, 7, 16_385] {
                let mut part = Vec::from_iter((0..size).map(|n: usize| (n % 251) as u8));
                said.extend(&part);
                client.seal(&mut part).unwrap();
                wire.extend(part);
            }
            for chunk in wire.chunks(bytes_max) {
                let before = heard.len();
                decrypt(&server, &input, (chunk, bytes_max), &mut |it, _| heard.extend(it))
                    .unwrap();
                assert!(heard.len() - before <= bytes_max);
                while deliver(&server, &input, bytes_max, &mut |it| heard.extend(it)) > 0 {}
            }
            assert!(heard == said);
        }
    }

    #[test]
    fn only_short_records_have_much_overhead() {
        for (record_bytes, expected) in [(1, 21_000..22_001), (16_384, 0..22 * 1_000)] {
            let (server, mut client) = crate::tls::tests::sessions();
            let (server, input) = (RefCell::new(server), RefCell::default());
            let mut overhead = 0;
            for _ in 0..10 {
                let mut wire = Vec::new();
                for _ in 0..100 {
                    let mut record = vec![7; record_bytes];
                    client.seal(&mut record).unwrap();
                    wire.extend(record);
                }
                decrypt(&server, &input, (&wire, usize::MAX), &mut |_, it| overhead += it).unwrap();
            }
            assert!(expected.contains(&overhead), "{record_bytes}: {overhead}");
        }
    }
}

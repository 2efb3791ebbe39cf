//! Splits response data into gRPC messages. A message that lies within one frame is not copied.

use crate::grpc::PREFIX_LEN;

/// Whether the caller needs the content of a stream's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    Message,
    /// Report only that a message arrived. Its content is not buffered, whatever its size.
    Nothing,
}

/// The reason why the client cannot accept a gRPC response message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unreadable {
    Compressed,
    /// The message has this many bytes, which exceeds the caller's limit.
    TooLong(usize),
}

#[derive(Debug, Default)]
pub struct Messages {
    /// Buffer for a partially received length prefix or message.
    buffered: Vec<u8>,
    /// Bytes still missing from the current message. `None` between messages.
    missing: Option<usize>,
}

impl Messages {
    /// Splits `data`, the next bytes of a response body, into gRPC messages. Calls `emit` for each complete message, in
    /// order.
    #[inline]
    pub fn push(
        &mut self,
        mut data: &[u8],
        want: Want,
        bytes_max: usize,
        emit: &mut impl FnMut(&[u8]),
    ) -> Result<(), Unreadable> {
        loop {
            let missing = match self.missing {
                Some(missing) => missing,
                None => {
                    let Some(length) = self.prefix(&mut data)? else { return Ok(()) };
                    // Reject on the prefix alone, before any of the message is buffered.
                    if want == Want::Message && length > bytes_max {
                        return Err(Unreadable::TooLong(length));
                    }
                    length
                }
            };
            let (part, rest) = data.split_at(missing.min(data.len()));
            data = rest;
            if part.len() < missing {
                if want == Want::Message {
                    self.buffered.extend_from_slice(part);
                }
                self.missing = Some(missing - part.len());
                return Ok(());
            }
            self.missing = None;
            if want == Want::Nothing {
                emit(&[]);
            } else if self.buffered.is_empty() {
                emit(part);
            } else {
                self.buffered.extend_from_slice(part);
                emit(&self.buffered);
                self.buffered.clear();
            }
        }
    }

    /// Whether the data so far ends at a message boundary.
    pub fn is_at_boundary(&self) -> bool {
        self.missing.is_none() && self.buffered.is_empty()
    }

    #[inline]
    fn prefix(&mut self, data: &mut &[u8]) -> Result<Option<usize>, Unreadable> {
        let prefix = match data.split_first_chunk::<PREFIX_LEN>() {
            Some((prefix, rest)) if self.buffered.is_empty() => {
                *data = rest;
                *prefix
            }
            _ => {
                let part = (PREFIX_LEN - self.buffered.len()).min(data.len());
                self.buffered.extend_from_slice(&data[..part]);
                *data = &data[part..];
                let Some(prefix) = self.buffered.first_chunk::<PREFIX_LEN>().copied() else {
                    return Ok(None);
                };
                self.buffered.clear();
                prefix
            }
        };
        let [compressed, length @ ..] = prefix;
        // This client never offers an encoding, so a server must not compress.
        if compressed != 0 {
            return Err(Unreadable::Compressed);
        }
        Ok(Some(u32::from_be_bytes(length) as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::encode_prefix;

    #[test]
    fn messages_are_reassembled_for_any_chunk_size() {
        let messages: [&[u8]; 5] = [b"", b"a", b"hello world", b"", &[7; 300]];
        let wire: Vec<u8> =
            messages.iter().flat_map(|m| [&encode_prefix(m.len())[..], m].concat()).collect();
        for step in 1..=wire.len() {
            for want in [Want::Message, Want::Nothing] {
                let mut splitter = Messages::default();
                let mut found: Vec<Vec<u8>> = Vec::new();
                for part in wire.chunks(step) {
                    let mut keep = |message: &[u8]| found.push(message.to_vec());
                    splitter.push(part, want, 300, &mut keep).unwrap();
                }
                assert!(splitter.is_at_boundary());
                assert_eq!(found.len(), messages.len());
                assert!(want == Want::Nothing || found == messages, "cut every {step}");
            }
        }
    }

    #[test]
    fn compressed_or_oversized_messages_are_rejected() {
        let push = |wire: &[u8], want| Messages::default().push(wire, want, 64, &mut |_| {});
        assert_eq!(push(&[1, 0, 0, 0, 0], Want::Message), Err(Unreadable::Compressed));
        assert_eq!(push(&[0, 0, 0, 0, 65], Want::Message), Err(Unreadable::TooLong(65)));
        assert_eq!(push(&[0, 0xff, 0, 0, 0], Want::Nothing), Ok(()));
    }
}

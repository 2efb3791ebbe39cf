//! The frame formats of etcd's two peer streams. Integers are big-endian.
//!
//! ```text
//! message  length u64 | message, repeated
//! msgapp   type u8, then
//!            0  no payload: a link heartbeat
//!            1  count u64 | count x (length u64 | entry) | commit u64:
//!               an append that continues where the previous one ended
//!            2  length u64 | message: an append
//! ```
//!
//! On the message stream, a Raft heartbeat without sender and receiver is a link heartbeat.

use bytes::Bytes;
use prost::Message as _;

use super::chunks::ChunkReader;
use super::decode;
use super::limits::{ENTRIES_MAX, MESSAGE_BYTES_MAX};
use crate::etcd::messages::{Entry, RaftMessage, kind};
use crate::node::Class;

/// The input is not valid in etcd's peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// etcd's `message` stream, which carries all Raft messages except appends and snapshots.
    Message,
    /// etcd's `msgapp` stream, which carries Raft's append messages (`MsgApp`).
    MsgApp,
}

const LINK_HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const WHOLE: u8 = 2;

impl Stream {
    /// Returns the etcd Raft stream that carries messages of the priority `class`. Returns `None` for the priority of
    /// snapshots, because etcd sends snapshots as separate HTTP requests.
    pub fn of(class: Class) -> Option<Stream> {
        match class {
            Class::Urgent => Some(Stream::Message),
            Class::Data => Some(Stream::MsgApp),
            Class::Bulk => None,
        }
    }

    pub fn class(self) -> Class {
        match self {
            Stream::Message => Class::Urgent,
            Stream::MsgApp => Class::Data,
        }
    }

    pub fn path(self) -> &'static str {
        match self {
            Stream::Message => "/raft/stream/message/",
            Stream::MsgApp => "/raft/stream/msgapp/",
        }
    }

    pub fn put(self, message: &RaftMessage, out: &mut Vec<u8>) {
        // The compact form is optional for a sender, so always send the whole message.
        if self == Stream::MsgApp {
            out.push(WHOLE);
        }
        out.extend_from_slice(&(message.encoded_len() as u64).to_be_bytes());
        message.encode(out).expect("a vector grows");
    }

    /// Appends etcd's keep-alive message (a "link heartbeat") to `out`. It keeps an idle stream from timing out.
    pub fn put_heartbeat(self, out: &mut Vec<u8>) {
        match self {
            Stream::Message => {
                self.put(&RaftMessage { kind: kind::HEARTBEAT, ..RaftMessage::default() }, out);
            }
            Stream::MsgApp => out.push(LINK_HEARTBEAT),
        }
    }
}

/// The field of etcd's stream format that the decoder expects to read next.
#[derive(Debug)]
enum Next {
    Kind,
    Length,
    Message(usize),
    Count,
    EntryLength { left: usize },
    Entry { length: usize, left: usize },
    Commit,
}

/// Decodes the Raft messages that an etcd member sends on one of its long-lived HTTP streams.
#[derive(Debug)]
pub struct Reader {
    stream: Stream,
    chunks: ChunkReader,
    next: Next,
    entries: Vec<Entry>,
    entry_bytes: usize,
    /// The term of the previous append message (`MsgApp`) on this stream. etcd may omit the term and index from an
    /// append that continues the previous one; the decoder then takes the term from this field.
    term: u64,
    index: u64,
}

impl Reader {
    pub fn new(stream: Stream) -> Reader {
        Reader {
            stream,
            chunks: ChunkReader::default(),
            next: Reader::first(stream),
            entries: Vec::new(),
            entry_bytes: 0,
            term: 0,
            index: 0,
        }
    }

    /// Returns the decoder's state at the start of a message: it expects a length on etcd's `message` stream, and a
    /// type byte on etcd's `msgapp` stream.
    fn first(stream: Stream) -> Next {
        match stream {
            Stream::Message => Next::Length,
            Stream::MsgApp => Next::Kind,
        }
    }

    /// The number of bytes buffered for a partly received message.
    pub fn receiving_bytes(&self) -> usize {
        self.chunks.buffered_bytes() + self.entry_bytes + self.entries.len() * size_of::<Entry>()
    }

    /// Supplies received bytes. Call `next` afterwards until it returns `None`.
    pub fn feed(&mut self, chunk: Bytes) {
        self.chunks.feed(chunk);
    }

    /// The next message, if all of it has arrived.
    pub fn next(&mut self) -> Result<Option<RaftMessage>, Malformed> {
        loop {
            let Some(read) = self.step()? else { return Ok(None) };
            if let Some(message) = read {
                return Ok(Some(message));
            }
        }
    }

    /// Reads the next field of the stream. Returns `None` if the field has not fully arrived, `Some(None)` if it was
    /// read but completes no Raft message, and `Some(Some(message))` if it completes one.
    fn step(&mut self) -> Result<Option<Option<RaftMessage>>, Malformed> {
        self.next = match self.next {
            Next::Kind => {
                let Some(kind) = self.chunks.take(1) else { return Ok(None) };
                match kind.first() {
                    Some(&LINK_HEARTBEAT) => Next::Kind,
                    Some(&ENTRIES) => Next::Count,
                    Some(&WHOLE) => Next::Length,
                    _ => return Err(Malformed),
                }
            }
            Next::Length => {
                let Some(length) = self.chunks.take_u64() else { return Ok(None) };
                Next::Message(bounded(length, MESSAGE_BYTES_MAX)?)
            }
            Next::Message(length) => {
                let Some(bytes) = self.chunks.take(length) else { return Ok(None) };
                let message = decode::raft_message(bytes)?;
                self.next = Reader::first(self.stream);
                let is_of_link = message.kind == kind::HEARTBEAT && message.from == 0;
                if is_of_link {
                    return Ok(Some(None));
                }
                // A following append in the compact form omits its term and index, and continues from these.
                self.term = message.term;
                self.index = message.entries.last().map_or(message.index, |last| last.index);
                return Ok(Some(Some(message)));
            }
            Next::Count => {
                let Some(count) = self.chunks.take_u64() else { return Ok(None) };
                match bounded(count, ENTRIES_MAX)? {
                    0 => Next::Commit,
                    left => Next::EntryLength { left },
                }
            }
            Next::EntryLength { left } => {
                let Some(length) = self.chunks.take_u64() else { return Ok(None) };
                // The limit applies to all entries of the append together.
                let length = bounded(length, MESSAGE_BYTES_MAX - self.entry_bytes)?;
                self.entry_bytes += length;
                Next::Entry { length, left }
            }
            Next::Entry { length, left } => {
                let Some(bytes) = self.chunks.take(length) else { return Ok(None) };
                // The vector grows as entries arrive. Reserving `count` would let a few bytes allocate megabytes.
                self.entries.push(Entry::decode(bytes).map_err(|_| Malformed)?);
                if left > 1 { Next::EntryLength { left: left - 1 } } else { Next::Commit }
            }
            Next::Commit => {
                let Some(commit) = self.chunks.take_u64() else { return Ok(None) };
                self.next = Reader::first(self.stream);
                let entries = std::mem::take(&mut self.entries);
                self.entry_bytes = 0;
                let (term, index) = (self.term, self.index);
                self.index = index.checked_add(entries.len() as u64).ok_or(Malformed)?;
                let message = RaftMessage {
                    kind: kind::APPEND,
                    term,
                    // etcd uses the compact form only if the previous entry is from the current term.
                    log_term: term,
                    index,
                    entries,
                    commit,
                    ..RaftMessage::default()
                };
                return Ok(Some(Some(message)));
            }
        };
        Ok(Some(None))
    }
}

fn bounded(value: u64, max: usize) -> Result<usize, Malformed> {
    usize::try_from(value).ok().filter(|value| *value <= max).ok_or(Malformed)
}

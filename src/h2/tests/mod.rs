//! Helpers that act as an HTTP/2 client, for the tests of whole connections.

mod exchange;
mod floods;
mod flow;
mod fuzz;
mod script;
mod timeouts;

use bytes::Bytes;
use seeded::Random;

use super::frame::{FrameHeader, HEADER_LEN, Kind, PREFACE, flags};
use super::*;

const ES: u8 = flags::END_STREAM;
const EH: u8 = flags::END_HEADERS;
const ACK: u8 = flags::ACK;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Frame {
    kind: Kind,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

fn frame(kind: Kind, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    FrameHeader { length: payload.len(), kind, flags, stream: StreamId(stream) }.write(&mut out);
    out.extend_from_slice(payload);
    out
}

fn settings(entries: &[(u16, u32)]) -> Vec<u8> {
    let payload: Vec<u8> = entries
        .iter()
        .flat_map(|(id, value)| [&id.to_be_bytes()[..], &value.to_be_bytes()].concat())
        .collect();
    frame(Kind::Settings, 0, 0, &payload)
}

fn window_update(stream: u32, increment: u32) -> Vec<u8> {
    frame(Kind::WindowUpdate, 0, stream, &increment.to_be_bytes())
}

fn request_block() -> Vec<u8> {
    encode_block(&[
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", b"/etcdserverpb.KV/Put"),
        (b":authority", b"localhost:2379"),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),
    ])
}

fn request(stream: u32, flags: u8) -> Vec<u8> {
    frame(Kind::Headers, EH | flags, stream, &request_block())
}

/// The client's preface, its SETTINGS, and its acknowledgement of the server's SETTINGS.
fn client_preface(entries: &[(u16, u32)]) -> Vec<u8> {
    [&PREFACE[..], &settings(entries), &frame(Kind::Settings, ACK, 0, &[])].concat()
}

fn parse(mut octets: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    while let Some(header) = FrameHeader::parse(octets) {
        let end = HEADER_LEN + header.length;
        let payload = octets[HEADER_LEN..end].to_vec();
        let FrameHeader { kind, flags, stream: StreamId(stream), .. } = header;
        frames.push(Frame { kind, flags, stream, payload });
        octets = &octets[end..];
    }
    assert!(octets.is_empty(), "output ends inside a frame header");
    frames
}

fn events(connection: &mut Connection) -> Vec<Event> {
    std::iter::from_fn(|| connection.poll_event()).collect()
}

fn output(connection: &mut Connection) -> Vec<Frame> {
    let mut out = Vec::new();
    connection.take_output(usize::MAX, &mut out);
    parse(&out)
}

/// Returns a connection that has completed the preface exchange and has no pending output.
fn started(limits: Limits, entries: &[(u16, u32)]) -> Connection {
    let mut connection = Connection::new(limits);
    connection.receive(Bytes::from(client_preface(entries)), 0).unwrap();
    assert!(events(&mut connection).is_empty());
    output(&mut connection);
    connection
}

/// An HPACK encoder that, like real clients, puts every field into the dynamic table.
#[derive(Default)]
struct ModelEncoder {
    dynamic: Vec<(String, String)>,
}

impl ModelEncoder {
    fn encode(&mut self, fields: &[(&str, &str)]) -> Vec<u8> {
        self.encode_with(fields, |_| 0)
    }

    fn encode_at_random(&mut self, fields: &[(&str, &str)], random: &mut Random) -> Vec<u8> {
        self.encode_with(fields, |choices| random.below(choices))
    }

    /// Encodes `fields` as a header block. `choose` picks each field's representation: 0 for an index if the table has
    /// the field, 1 for a literal with indexing, and 2 for a literal without indexing.
    fn encode_with(
        &mut self,
        fields: &[(&str, &str)],
        mut choose: impl FnMut(u64) -> u64,
    ) -> Vec<u8> {
        let mut block = Vec::new();
        for &(name, value) in fields {
            let known = self.dynamic.iter().position(|entry| *entry == (name.into(), value.into()));
            let choice = choose(3);
            if let Some(place) = known.filter(|&place| place < 64 && choice == 0) {
                block.push(0x80 | (62 + place) as u8);
                continue;
            }
            block.push(if choice == 2 { 0x00 } else { 0x40 });
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend(text.as_bytes());
            }
            if choice == 2 {
                continue;
            }
            self.dynamic.insert(0, (name.into(), value.into()));
            let size = |entry: &(String, String)| entry.0.len() + entry.1.len() + 32;
            while self.dynamic.iter().map(size).sum::<usize>() > 4_096 {
                self.dynamic.pop();
            }
        }
        block
    }
}

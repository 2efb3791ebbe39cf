//! A client's connection to one server process, and the output that it receives.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::net::Machine;
use crate::grpc;
use crate::rpc::tests::fixture::{Bed, Peer};

/// An item received on a stream.
#[derive(Debug)]
pub enum Heard {
    Message(Bytes),
    /// The call has ended, with this status and message.
    End(String, String),
}

pub struct Client {
    /// Index of the machine.
    pub at: usize,
    /// The generation of the server process that the client is connected to.
    process: u64,
    peer: Peer,
    decoders: BTreeMap<u32, grpc::Decoder>,
    /// The client reads nothing until this time.
    pub slow_until_ms: u64,
    /// Since this time, the member has been running and the client reading without a pause.
    pub served_since_ms: u64,
}

impl Client {
    pub fn new(at: usize, machine: &mut Machine, now_ms: u64) -> Client {
        Client {
            at,
            process: machine.process,
            peer: machine.bed.connect(),
            decoders: BTreeMap::new(),
            slow_until_ms: 0,
            served_since_ms: now_ms,
        }
    }

    pub fn is_lost(&self, machine: &Machine) -> bool {
        self.process != machine.process
    }

    pub fn open(&mut self, bed: &mut Bed, path: &str) -> u32 {
        self.peer.open(bed, path, &[])
    }

    pub fn send(&mut self, bed: &mut Bed, stream: u32, message: &impl prost::Message) {
        self.peer.message(bed, stream, message, false);
    }

    pub fn call(&mut self, bed: &mut Bed, path: &str, message: &impl prost::Message) -> u32 {
        self.peer.call(bed, path, message)
    }

    pub fn disconnect(&mut self, bed: &mut Bed) {
        bed.server.disconnect(self.peer.id);
    }

    /// Reads all available output, and sends window updates for it.
    pub fn hear(&mut self, bed: &mut Bed) -> Vec<(u32, Heard)> {
        self.peer.take(bed);
        let (mut heard, mut taken) = (Vec::new(), Vec::new());
        for (&stream, answer) in &mut self.peer.answers {
            let data = std::mem::take(&mut answer.data);
            if !data.is_empty() {
                taken.push((stream, data.len() as u32));
                let new = || grpc::Decoder::new(usize::MAX);
                let decoder = self.decoders.entry(stream).or_insert_with(new);
                decoder.push(data.into());
                while let Some(message) = decoder.next_message().unwrap() {
                    heard.push((stream, Heard::Message(message)));
                }
            }
            if let Some(status) = answer.status.take() {
                heard.push((stream, Heard::End(status, std::mem::take(&mut answer.text))));
            } else if let Some(code) = answer.reset.take() {
                heard.push((stream, Heard::End(format!("reset {code}"), String::new())));
            }
        }
        for (stream, bytes) in taken {
            self.peer.grant(bed, stream, bytes);
        }
        for (stream, what) in &heard {
            if matches!(what, Heard::End(..)) {
                self.peer.answers.remove(stream);
                self.decoders.remove(stream);
            }
        }
        heard
    }
}

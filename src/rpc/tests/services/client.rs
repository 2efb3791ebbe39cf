//! A client's connection to one server process, and the output that it receives.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::net::Machine;
use crate::grpc;
use crate::rpc::tests::fixture::{Fixture, Peer};

/// What a simulated client receives on a gRPC stream: a response message, or the call's final status.
#[derive(Debug)]
pub enum StreamItem {
    Message(Bytes),
    /// The call has ended, with this status and message.
    End(String, String),
}

pub struct Client {
    /// Index of the simulated machine that this client is connected to.
    pub at: usize,
    /// Identifies the run of the server process that the client is connected to. After the server restarts, the number
    /// no longer matches, and the connection is lost.
    process: u64,
    peer: Peer,
    decoders: BTreeMap<u32, grpc::Decoder>,
    /// The client reads nothing until this time.
    pub slow_until_ms: u64,
    /// The time of the last interruption on either side of this connection. Since then, the client has kept reading and
    /// its member has kept running. The test measures a call's waiting time from no earlier than this.
    pub served_since_ms: u64,
}

impl Client {
    pub fn new(at: usize, machine: &mut Machine, now_ms: u64) -> Client {
        Client {
            at,
            process: machine.process,
            peer: machine.fixture.connect(),
            decoders: BTreeMap::new(),
            slow_until_ms: 0,
            served_since_ms: now_ms,
        }
    }

    pub fn is_lost(&self, machine: &Machine) -> bool {
        self.process != machine.process
    }

    pub fn open(&mut self, fixture: &mut Fixture, path: &str) -> u32 {
        self.peer.open(fixture, path, &[])
    }

    pub fn send(&mut self, fixture: &mut Fixture, stream: u32, message: &impl prost::Message) {
        self.peer.message(fixture, stream, message, false);
    }

    pub fn call(
        &mut self,
        fixture: &mut Fixture,
        path: &str,
        message: &impl prost::Message,
    ) -> u32 {
        self.peer.call(fixture, path, message)
    }

    pub fn disconnect(&mut self, fixture: &mut Fixture) {
        fixture.server.disconnect(self.peer.id);
    }

    /// Reads all available output, and sends window updates for it.
    pub fn hear(&mut self, fixture: &mut Fixture) -> Vec<(u32, StreamItem)> {
        self.peer.take(fixture);
        let (mut heard, mut taken) = (Vec::new(), Vec::new());
        for (&stream, answer) in &mut self.peer.answers {
            let data = std::mem::take(&mut answer.data);
            if !data.is_empty() {
                taken.push((stream, data.len() as u32));
                let new = || grpc::Decoder::new(usize::MAX);
                let decoder = self.decoders.entry(stream).or_insert_with(new);
                decoder.push(data.into());
                while let Some(message) = decoder.next_message().unwrap() {
                    heard.push((stream, StreamItem::Message(message)));
                }
            }
            if let Some(status) = answer.status.take() {
                heard.push((stream, StreamItem::End(status, std::mem::take(&mut answer.text))));
            } else if let Some(code) = answer.reset.take() {
                heard.push((stream, StreamItem::End(format!("reset {code}"), String::new())));
            }
        }
        for (stream, bytes) in taken {
            self.peer.grant(fixture, stream, bytes);
        }
        for (stream, what) in &heard {
            if matches!(what, StreamItem::End(..)) {
                self.peer.answers.remove(stream);
                self.decoders.remove(stream);
            }
        }
        heard
    }
}

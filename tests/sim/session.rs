//! A client's side of one connection: requests become gRPC calls on HTTP/2, and bytes of the server become answers.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;
use ringd::client::{Connection, Event, Method, Outcome, Want};
use ringd::proto::etcdserverpb::watch_request::RequestUnion;
use ringd::proto::etcdserverpb::{
    CompactionResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchRequest, WatchResponse,
};

use crate::history::{OpId, Read};
use crate::model::Refused;

/// Tokens of the two streams. Unary calls have higher ones.
const WATCHES: u32 = 0;
const RENEWALS: u32 = 1;

#[derive(Clone, Debug)]
pub enum Ask {
    Write(OpId, Method, Vec<u8>),
    /// With `true` it is serializable.
    Read(OpId, Read, bool),
    Renew(OpId, i64),
    Watch(RequestUnion),
}

#[derive(Debug)]
pub enum Say {
    /// The revision and the rest of an answer, or an error that the model can predict.
    Told(OpId, Result<(i64, Vec<u8>), Refused>),
    /// Nothing was done, and nothing will be.
    Refused(OpId),
    /// It may have been done.
    Unknown(OpId),
    Renewed(OpId, LeaseKeepAliveResponse),
    Watched(WatchResponse),
    /// A learner serves no watches.
    WatchesEnded,
}

pub struct Session {
    h2: Connection,
    /// Requests wait for the server's settings.
    unsent: VecDeque<Ask>,
    /// Unary calls by their tokens, each with its answer until the status has come.
    calls: BTreeMap<u32, (OpId, Option<Vec<u8>>)>,
    last_token: u32,
    streams: [Option<usize>; 2],
    renewals: VecDeque<OpId>,
    /// The last write that was sent.
    pub writing: Option<OpId>,
}

impl Session {
    pub fn new() -> Session {
        Session {
            h2: Connection::new("sim"),
            unsent: VecDeque::new(),
            calls: BTreeMap::new(),
            last_token: RENEWALS,
            streams: [None; 2],
            renewals: VecDeque::new(),
            writing: None,
        }
    }

    pub fn ask(&mut self, ask: Ask) {
        self.unsent.push_back(ask);
    }

    /// Bytes for the server, with one request at most.
    pub fn next_output(&mut self) -> Option<Vec<u8>> {
        if self.h2.is_ready()
            && let Some(ask) = self.unsent.pop_front()
        {
            self.encode(ask);
        }
        let output = self.h2.output().to_vec();
        self.h2.sent(output.len());
        (!output.is_empty()).then_some(output)
    }

    fn encode(&mut self, ask: Ask) {
        let (op, method, message) = match ask {
            Ask::Write(op, method, message) => (*self.writing.insert(op), method, message),
            Ask::Read(op, Read::Range(request), _) => (op, Method::Range, request.encode_to_vec()),
            Ask::Read(op, Read::Txn(request), _) => (op, Method::Txn, request.encode_to_vec()),
            Ask::Renew(op, id) => {
                self.renewals.push_back(op);
                return self.send(RENEWALS, Method::LeaseKeepAlive, &LeaseKeepAliveRequest { id });
            }
            Ask::Watch(request) => {
                let request = WatchRequest { request_union: Some(request) };
                return self.send(WATCHES, Method::Watch, &request);
            }
        };
        self.last_token += 1;
        self.calls.insert(self.last_token, (op, None));
        self.h2.open(method, &message, Want::Message, self.last_token);
    }

    fn send(&mut self, token: u32, method: Method, message: &impl Message) {
        let open = || self.h2.open_stream(method, Want::Message, token);
        let stream = *self.streams[token as usize].get_or_insert_with(open);
        self.h2.send(stream, &message.encode_to_vec(), false);
    }

    pub fn receive(&mut self, bytes: &[u8]) -> Vec<Say> {
        let mut said = Vec::new();
        let received = self.h2.receive(bytes, &mut |event| match event {
            Event::Message { token: WATCHES, message } => said.push(Say::Watched(decode(message))),
            Event::Message { token: RENEWALS, message } => {
                let op = self.renewals.pop_front().expect("each renewal is answered once");
                said.push(Say::Renewed(op, decode(message)));
            }
            Event::Message { token, message } => {
                let (_, answer) = self.calls.get_mut(&token).expect("an open call");
                assert_eq!(answer.replace(message.to_vec()), None, "two answers to one call");
            }
            Event::End { token: WATCHES, outcome } => {
                assert_eq!(text_of(&outcome), FOR_LEARNER, "the stream of watches ends");
                self.streams[WATCHES as usize] = None;
                said.push(Say::WatchesEnded);
            }
            Event::End { token: RENEWALS, outcome } => {
                self.streams[RENEWALS as usize] = None;
                said.extend(self.renewals.drain(..).map(|op| failure(op, &outcome)));
            }
            Event::End { token, outcome } => {
                said.push(match self.calls.remove(&token).expect("an open call") {
                    (op, Some(answer)) if outcome == Outcome::Ok => {
                        Say::Told(op, Ok(split(answer)))
                    }
                    (op, _) => failure(op, &outcome),
                });
            }
        });
        received.expect("the server speaks HTTP/2");
        said
    }
}

fn decode<M: Message + Default>(message: &[u8]) -> M {
    M::decode(message).expect("the server sends valid messages")
}

/// The revision in the header of an answer, and the fields behind the header.
fn split(mut answer: Vec<u8>) -> (i64, Vec<u8>) {
    let head: CompactionResponse = decode(&answer);
    let rest = answer.split_off(head.encoded_len());
    (head.header.expect("each answer has a header").revision, rest)
}

const FOR_LEARNER: &str = "rpc not supported for learner";

fn text_of(outcome: &Outcome) -> &str {
    match outcome {
        Outcome::Status(_, text) => text.trim_start_matches("etcdserver: "),
        other => panic!("a call ends without an answer: {other:?}"),
    }
}

fn failure(op: OpId, outcome: &Outcome) -> Say {
    let refused = match text_of(outcome) {
        "requested lease not found" => Refused::LeaseNotFound,
        "lease already exists" => Refused::LeaseExists,
        "key not found" => Refused::KeyNotFound,
        "corrupt cluster" => Refused::Corrupt,
        "mvcc: database space exceeded" => Refused::NoSpace,
        "mvcc: required revision has been compacted" => Refused::Compacted,
        "mvcc: required revision is a future revision" => Refused::FutureRevision,
        FOR_LEARNER | "too many requests" => return Say::Refused(op),
        "no leader" | "context deadline exceeded" => return Say::Unknown(op),
        text if text.starts_with("request timed out") => return Say::Unknown(op),
        text => panic!("no client of this simulator can get this error: {text}"),
    };
    Say::Told(op, Err(refused))
}

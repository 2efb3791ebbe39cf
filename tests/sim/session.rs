//! The client side of one connection: encodes requests as gRPC calls over HTTP/2, and decodes the responses.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;
use ringd::client::{Connection, Event, Method, Outcome, Want};
use ringd::h2::ErrorCode;
use ringd::h2::frame::{FrameHeader, HEADER_LEN, Kind, flags};
use ringd::proto::etcdserverpb::watch_request::RequestUnion;
use ringd::proto::etcdserverpb::{
    CompactionResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeResponse,
    RangeStreamResponse, WatchRequest, WatchResponse,
};
use ringd::proto::v3electionpb::{LeaderRequest, LeaderResponse};

use crate::contender::ELECTION;
use crate::history::{OpId, Read};
use crate::model::Refused;
use crate::proposals::{Fingerprint, Signal};

/// The token by which the HTTP/2 client identifies the Watch stream in its events. Streaming calls have even tokens.
/// They cannot collide with a unary call, whose token is its odd stream ID.
const WATCHES: u32 = 0;
const RENEWALS: u32 = 2;
const OBSERVE: u32 = 4;

#[derive(Clone, Debug)]
pub enum Ask {
    /// A write, or a unary call of the Lock and Election services: request ID, gRPC method and encoded request.
    Write(OpId, &'static str, Vec<u8>),
    /// A range request or a read-only transaction. The `bool` is true if the read is serializable.
    Read(OpId, Read, bool),
    Renew(OpId, i64),
    Watch(RequestUnion),
    Observe,
}

#[derive(Debug)]
pub enum Reply {
    /// The call has a definite result: the revision from the response header and the encoded rest of the response, or
    /// an etcd error that the reference model can predict.
    Completion(OpId, Result<(i64, Vec<u8>), Refused>),
    /// The server refused the request, which will never take effect.
    Refused(OpId),
    /// The call failed, but the request may have taken effect.
    Unknown(OpId),
    Renewed(OpId, LeaseKeepAliveResponse),
    Watched(WatchResponse),
    Observed(LeaderResponse),
    /// The watch or Observe stream has ended. A learner serves no watches, and Observe also ends when there is no
    /// leader.
    WatchesEnded,
}

/// An open unary call.
struct Call {
    op: OpId,
    /// The handle by which the HTTP/2 client connection identifies this call's stream.
    key: usize,
    /// The response message, kept until the trailers arrive.
    answer: Option<Vec<u8>>,
    /// For a RangeStream, the merged messages so far.
    streamed: Option<RangeResponse>,
}

pub struct Session {
    h2: Connection,
    /// Requests that are not yet sent, each with its `grpc-timeout` in milliseconds. No request is sent before the
    /// server's SETTINGS frame has arrived.
    unsent: VecDeque<(Ask, Option<u32>)>,
    calls: BTreeMap<u32, Call>,
    next_stream_id: u32,
    /// Maps the token of each open Watch or LeaseKeepAlive stream (`WATCHES` or `RENEWALS`) to the HTTP/2 client's
    /// handle for that stream.
    streams: BTreeMap<u32, usize>,
    renewals: VecDeque<OpId>,
    /// Maps an HTTP/2 stream ID to a note for the test's checker: that a write request is complete, or that the call is
    /// cancelled. The note is delivered together with the frame that ends or resets the stream.
    signals: BTreeMap<u32, Signal>,
}

impl Session {
    pub fn new() -> Session {
        Session {
            h2: Connection::new("sim"),
            unsent: VecDeque::new(),
            calls: BTreeMap::new(),
            next_stream_id: 1,
            streams: BTreeMap::new(),
            renewals: VecDeque::new(),
            signals: BTreeMap::new(),
        }
    }

    /// Queues a request. For a unary call, `timeout_ms` becomes its `grpc-timeout`.
    pub fn ask(&mut self, ask: Ask, timeout_ms: Option<u32>) {
        self.unsent.push_back((ask, timeout_ms));
    }

    /// Takes the next bytes to send to the server. They stop after the first frame that completes a write request or
    /// cancels a call, and the returned `Signal` then says which of the two happened.
    pub fn next_output(&mut self) -> Option<(Vec<u8>, Option<Signal>)> {
        if self.h2.is_ready()
            && let Some((ask, timeout_ms)) = self.unsent.pop_front()
        {
            self.encode(ask, timeout_ms);
        }
        let output = self.h2.output();
        // The connection preface is not a frame, so send it without parsing.
        let (mut len, mut signal) = (if self.h2.is_ready() { 0 } else { output.len() }, None);
        while signal.is_none()
            && let Some(header) = FrameHeader::parse(&output[len..])
        {
            len += HEADER_LEN + header.length;
            let is_last = header.kind == Kind::Data && header.has(flags::END_STREAM);
            if is_last || header.kind == Kind::RstStream {
                signal = self.signals.remove(&header.stream.0);
            }
        }
        let output = output[..len].to_vec();
        self.h2.sent(len);
        (len > 0).then_some((output, signal))
    }

    fn encode(&mut self, ask: Ask, timeout_ms: Option<u32>) {
        let streamed = matches!(ask, Ask::Read(_, Read::Stream(_), _)).then(RangeResponse::default);
        let (op, method, message) = match ask {
            Ask::Write(op, method, message) => {
                self.signals
                    .insert(self.next_stream_id, Signal::Write(op, Fingerprint::of(&message)));
                (op, method, message)
            }
            Ask::Read(op, Read::Range(request), _) => {
                (op, Method::Range.path(), request.encode_to_vec())
            }
            Ask::Read(op, Read::Stream(request), _) => {
                (op, Method::RangeStream.path(), request.encode_to_vec())
            }
            Ask::Read(op, Read::Txn(request), _) => {
                (op, Method::Txn.path(), request.encode_to_vec())
            }
            Ask::Renew(op, id) => {
                self.renewals.push_back(op);
                return self.send(RENEWALS, Method::LeaseKeepAlive, &LeaseKeepAliveRequest { id });
            }
            Ask::Watch(request) => {
                let request = WatchRequest { request_union: Some(request) };
                return self.send(WATCHES, Method::Watch, &request);
            }
            Ask::Observe => {
                let key = self.open("/v3electionpb.Election/Observe", OBSERVE);
                let request = LeaderRequest { name: ELECTION.into() };
                return self.h2.send(key, &request.encode_to_vec(), true);
            }
        };
        let token = self.next_stream_id;
        self.h2.set_timeout_ms(timeout_ms);
        let key = self.open(method, token);
        self.h2.set_timeout_ms(None);
        self.h2.send(key, &message, true);
        self.calls.insert(token, Call { op, key, answer: None, streamed });
    }

    fn open(&mut self, path: &str, token: u32) -> usize {
        self.next_stream_id += 2;
        match Method::ALL.iter().find(|method| method.path() == path) {
            Some(method) => self.h2.open_stream(*method, Want::Message, token),
            None => self.h2.open_path(path, Want::Message, token),
        }
    }

    fn send(&mut self, token: u32, method: Method, message: &impl Message) {
        let key =
            self.streams.get(&token).copied().unwrap_or_else(|| self.open(method.path(), token));
        self.streams.insert(token, key);
        self.h2.send(key, &message.encode_to_vec(), false);
    }

    /// Resets the stream of a unary call. Returns false if the call is not unary or has not been sent yet.
    pub fn cancel(&mut self, op: OpId) -> bool {
        let Some((token, call)) = self.calls.extract_if(.., |_, call| call.op == op).next() else {
            return false;
        };
        self.signals.insert(token, Signal::Cancel(op));
        self.h2.cancel(call.key);
        true
    }

    pub fn receive(&mut self, bytes: &[u8]) -> Vec<Reply> {
        let mut replies = Vec::new();
        let received = self.h2.receive(bytes, &mut |event| match event {
            Event::Message { token: WATCHES, message } => {
                replies.push(Reply::Watched(decode(message)))
            }
            Event::Message { token: OBSERVE, message } => {
                replies.push(Reply::Observed(decode(message)))
            }
            Event::End { token: OBSERVE, .. } => replies.push(Reply::WatchesEnded),
            Event::Message { token: RENEWALS, message } => {
                let op = self.renewals.pop_front().expect("each renewal is answered once");
                replies.push(Reply::Renewed(op, decode(message)));
            }
            Event::Message { token, message } => {
                let Call { answer, streamed, .. } =
                    self.calls.get_mut(&token).expect("an open call");
                let message = match streamed {
                    Some(all) => merge_chunk(all, message),
                    None => Some(message.to_vec()),
                };
                assert_eq!(std::mem::replace(answer, message), None, "two answers to one call");
            }
            Event::End { token: WATCHES, outcome } => {
                if !is_aborted(&outcome) {
                    assert_eq!(text_of(&outcome), FOR_LEARNER, "the stream of watches ends");
                }
                self.streams.remove(&WATCHES);
                replies.push(Reply::WatchesEnded);
            }
            Event::End { token: RENEWALS, outcome } => {
                self.streams.remove(&RENEWALS);
                replies.extend(self.renewals.drain(..).map(|op| failure(op, &outcome)));
            }
            Event::End { token, outcome } => {
                self.signals.remove(&token);
                replies.push(match self.calls.remove(&token).expect("an open call") {
                    Call { op, answer: Some(answer), .. } if outcome == Outcome::Ok => {
                        Reply::Completion(op, Ok(split(answer)))
                    }
                    Call { op, .. } => failure(op, &outcome),
                });
            }
        });
        received.expect("the server speaks HTTP/2");
        replies
    }
}

fn decode<M: Message + Default>(message: &[u8]) -> M {
    M::decode(message).expect("the server sends valid messages")
}

/// Adds a message of a RangeStream to `all`. The last one has a header, and then the whole response is returned.
fn merge_chunk(all: &mut RangeResponse, message: &[u8]) -> Option<Vec<u8>> {
    let chunk = decode::<RangeStreamResponse>(message).range_response.expect("a chunk");
    all.merge(&chunk.encode_to_vec()[..]).expect("it was just encoded");
    all.header.is_some().then(|| all.encode_to_vec())
}

/// Splits a response into the revision from its header and the encoded fields after the header.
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

/// Whether the server reset the call's stream in the middle of a response that it was sending in chunks. It does so
/// when it receives a Raft snapshot. For a read it uses REFUSED_STREAM, which clients retry, and otherwise
/// INTERNAL_ERROR.
fn is_aborted(outcome: &Outcome) -> bool {
    matches!(*outcome, Outcome::Reset(ErrorCode::INTERNAL_ERROR | ErrorCode::REFUSED_STREAM))
}

fn failure(op: OpId, outcome: &Outcome) -> Reply {
    if is_aborted(outcome) {
        return Reply::Unknown(op);
    }
    if *outcome == Outcome::Reset(ErrorCode::CANCEL) {
        // The call's deadline expired on the server.
        return Reply::Unknown(op);
    }
    if matches!(outcome, Outcome::Status(code, _) if *code == ringd::grpc::Code::DataLoss as u32) {
        // The member has found damage, or the alarm CORRUPT is raised.
        return Reply::Unknown(op);
    }
    let refused = match text_of(outcome) {
        "requested lease not found" => Refused::LeaseNotFound,
        "lease already exists" => Refused::LeaseExists,
        "election: no leader" => Refused::NoElectionLeader,
        "election: not leader" => Refused::NotElectionLeader,
        "mutex: session is expired" => Refused::SessionExpired,
        "key not found" => Refused::KeyNotFound,
        "mvcc: database space exceeded" => Refused::NoSpace,
        "mvcc: required revision has been compacted" => Refused::Compacted,
        "mvcc: required revision is a future revision" => Refused::FutureRevision,
        text if text.starts_with("RangeStream does not support") => Refused::Unsupported,
        FOR_LEARNER | "too many requests" => return Reply::Refused(op),
        "no leader" | "leader changed" | "context deadline exceeded" => return Reply::Unknown(op),
        // The services for locks and elections pass this on without its code.
        "corrupt cluster" => return Reply::Unknown(op),
        text if text.starts_with("request timed out") => return Reply::Unknown(op),
        text => panic!("no client of this simulator can get this error: {text}"),
    };
    Reply::Completion(op, Err(refused))
}

//! An outbound connection to an etcd member: either a stream on which the peer sends Raft messages, or a connection for
//! HTTP requests.

use bytes::Bytes;

use super::client::{RequestClient, put_request};
use super::http::{Body, HeaderParser, Malformed};
use super::inbound;
use super::stream::{Reader, Stream};
use super::translate;
use crate::node::{Class, PeerMessage};
use crate::peer::{Hello, PeerError, Refusal};

#[derive(Debug)]
pub struct EtcdOutbound {
    /// Which of etcd's two long-lived Raft streams this connection receives. `None` if the connection carries ordinary
    /// HTTP requests instead.
    stream: Option<Stream>,
    pub asks: RequestClient,
    /// The etcd member's major and minor version, from its response headers. etcd sends the version even when it
    /// rejects the request to open a Raft stream.
    pub release: Option<(u16, u16)>,
    header_parser: HeaderParser,
    /// The decoders for the HTTP response body and for the Raft messages in it. Set once the etcd member has accepted
    /// the request to open a Raft stream.
    open: Option<(Body, Reader)>,
}

impl EtcdOutbound {
    pub fn new(lane: Class) -> EtcdOutbound {
        let (stream, asks) = (Stream::of(lane), RequestClient::default());
        EtcdOutbound {
            stream,
            asks,
            release: None,
            header_parser: HeaderParser::default(),
            open: None,
        }
    }

    pub fn is_stream(&self) -> bool {
        self.stream.is_some()
    }

    /// Appends to `out` the HTTP GET request that asks the etcd member to stream its Raft messages over this new
    /// connection.
    pub fn ask(&mut self, hello: &Hello, out: &mut Vec<u8>) {
        let Some(stream) = self.stream else { return };
        *self = EtcdOutbound::new(stream.class());
        put_request(hello, "GET", &format!("{}{:x}", stream.path(), hello.from.0), &[], 0, out);
    }

    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// The number of bytes buffered for a partly received Raft message.
    pub(crate) fn receiving_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |(_, reader)| reader.receiving_bytes())
    }

    /// Decodes received bytes and appends the messages to `into`. After an error the connection must be closed.
    pub fn receive(
        &mut self,
        hello: &Hello,
        chunk: Bytes,
        into: &mut Vec<PeerMessage>,
    ) -> Result<(), PeerError> {
        let Some(stream) = self.stream else { return self.asks.receive(chunk) };
        let mut input = chunk;
        if self.open.is_none() {
            let Some(response) = self.header_parser.response(&mut input).map_err(malformed)? else {
                return Ok(());
            };
            // Read the version before the status: an etcd member that rejects the stream is still sent requests.
            self.release = inbound::release(&response.fields);
            match response.status {
                200 => {}
                410 => return Err(PeerError::Refused(Refusal::Removed)),
                // etcd also uses 412 for other mismatches, so compare the cluster IDs.
                412 if let Some(theirs) = response.fields.id("X-Etcd-Cluster-ID")
                    && theirs != hello.cluster =>
                {
                    return Err(PeerError::Refused(Refusal::Cluster(theirs)));
                }
                status => return Err(PeerError::Status(status)),
            }
            let release = self.release.ok_or(malformed(Malformed))?;
            into.extend(inbound::version_messages(release, &response.fields));
            let body = Body::of(&response.fields, true).map_err(malformed)?;
            self.open = Some((body, Reader::new(stream)));
        }
        let Some((body, reader)) = &mut self.open else { return Ok(()) };
        while let Some(content) = body.next(&mut input).map_err(malformed)? {
            // HTTP chunks are unrelated to frame boundaries, so the reader reassembles the frames.
            reader.feed(content);
            while let Some(message) = reader.next().map_err(|_| malformed(Malformed))? {
                translate::receive(hello.to, hello.from, message, into)
                    .map_err(|_| malformed(Malformed))?;
            }
        }
        if body.is_over() { Err(PeerError::Ended) } else { Ok(()) }
    }
}

fn malformed(_: Malformed) -> PeerError {
    PeerError::Frame("it is not one of etcd's")
}

//! The handshake (a connection's first frame and its responses), and the member list query used by a joining member.
//!
//! ```text
//! kind  body
//!    1  hello     version u16 | class u8: 0 urgent, 1 data, 2 bulk | cluster u64 |
//!                 from u64 | to u64
//!    2  welcome   version u16
//!    3  refused   version u16 | reason u8 | the refusing side's own value u64
//!                 reason 0 version mismatch; 1 cluster ID mismatch; 2 member ID mismatch;
//!                 3 the sender was removed from the cluster
//!    4  ping      any u64
//!    5  pong      the u64 of the ping
//!    6  query     version u16
//!    7  members   version u16 | cluster u64 | member u64 | count u16 |
//!                 count x (length u32 | member as stored, JSON)
//! ```
//!
//! The response to a hello is 2 or 3, and to a query 7. A refusal carries the refusing side's ID, so that the logs on
//! both sides show the mismatch.
//!
//! Every handshake frame starts with the version. Two members use the newest version that both support: the dialling
//! side offers its newest; a peer that does not support it refuses with its own newest, and the dialling side retries
//! with that. The rest of the connection uses the accepted version.

use std::fmt;

use bytes::{Buf, BufMut, Bytes};

use super::PeerError;
use super::etcd::{self, LocalState, MembersQuery};
use super::frame::{self, Frame};
use super::limits::LISTED_MEMBERS_MAX;
use crate::membership::{Cluster, Member};
use crate::node::Class;
use crate::raft::NodeId;

/// The newest peer protocol version that this build supports.
pub const VERSION: u16 = 4;

/// The oldest supported peer protocol version, used by the first release.
pub const VERSION_MIN: u16 = 1;

/// The first peer protocol version in which the member that accepted a connection can also send messages on it.
pub const BIDIRECTIONAL_SINCE: u16 = 2;

/// The first peer protocol version that has two consistency checks. Members tell each other which bootstrap or backup
/// restore of the cluster their data comes from, and they compare checksums of their applied entries.
pub const HISTORY_CLAIMS_SINCE: u16 = 3;

/// The first peer protocol version in which members send their status.
pub(crate) const STATUS_SINCE: u16 = 4;

pub const HELLO: u8 = 1;
pub const WELCOME: u8 = 2;
pub const REFUSED: u8 = 3;
pub const PING: u8 = 4;
pub const PONG: u8 = 5;
pub const QUERY: u8 = 6;
pub const MEMBERS: u8 = 7;

/// Identifies a member: its cluster ID and member ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: u64,
    pub member: NodeId,
}

/// The local view of the cluster that an inbound peer connection needs in order to check handshakes and answer
/// requests.
#[derive(Clone, Copy, Debug)]
pub struct Roster<'a> {
    pub own: NodeId,
    pub cluster: &'a Cluster,
    /// Whether this member may tell a removed peer that it was removed. True once the last member removal is durably
    /// committed on this member. Until then, the removed peer's vote may still be needed.
    pub is_removal_settled: bool,
    /// The oldest peer protocol version that this member accepts. A peer with an older version is refused, because its
    /// release lacks features that the cluster uses.
    pub minimum: u16,
    pub told: LocalState<'a>,
}

/// The handshake request: the first frame that the dialling member sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The protocol version proposed for the connection.
    pub version: u16,
    pub cluster: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub lane: Class,
}

/// Why a member refused a peer's handshake. If the protocol version, cluster ID or member ID did not match, the variant
/// holds the refusing member's own version or ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Version(u16),
    Cluster(u64),
    Member(NodeId),
    Removed,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Version(version) => {
                write!(
                    f,
                    "peer protocol version mismatch: {version} there, {VERSION} here; upgrade the older release"
                )
            }
            Refusal::Cluster(id) => write!(f, "cluster ID mismatch: the cluster there is {id:x}"),
            Refusal::Member(id) => write!(f, "member ID mismatch: the member there is {:x}", id.0),
            Refusal::Removed => f.write_str("the member has been permanently removed"),
        }
    }
}

impl Hello {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&frame::MAGIC);
        frame::put(out, HELLO, |out| {
            out.put_u16_le(self.version);
            out.put_u8(match self.lane {
                Class::Urgent => 0,
                Class::Data => 1,
                Class::Bulk => 2,
            });
            out.put_u64_le(self.cluster);
            out.put_u64_le(self.from.0);
            out.put_u64_le(self.to.0);
        });
    }

    /// Decodes a handshake request. Returns `Ok(Err(refusal))` for an unknown protocol version without reading further,
    /// because the remaining fields may have another layout in that version.
    pub fn decode(frame: Frame) -> Result<Result<Hello, Refusal>, PeerError> {
        let malformed = PeerError::Malformed { kind: frame.kind };
        let mut body = frame.body;
        match body.try_get_u16_le() {
            Ok(version @ VERSION_MIN..=VERSION) => {
                hello(version, &mut body).map(Ok).ok_or(malformed)
            }
            Ok(_) => Ok(Err(Refusal::Version(VERSION))),
            Err(_) => Err(malformed),
        }
    }

    /// Decides whether to accept this handshake: checks its protocol version, cluster ID and receiver ID, and that the
    /// sender was not removed. An unknown sender is accepted, because it may have been added by a membership change
    /// that this member has not seen yet.
    pub fn judge(&self, roster: Roster<'_>) -> Result<(), Refusal> {
        if self.version < roster.minimum {
            return Err(Refusal::Version(VERSION));
        }
        if self.cluster != roster.cluster.id {
            return Err(Refusal::Cluster(roster.cluster.id));
        }
        if self.to != roster.own {
            return Err(Refusal::Member(roster.own));
        }
        // Until the removal is durably committed here, the removed member's vote may still be needed.
        if roster.is_removal_settled && roster.cluster.is_removed(self.from.0) {
            return Err(Refusal::Removed);
        }
        Ok(())
    }
}

fn hello(version: u16, body: &mut Bytes) -> Option<Hello> {
    let lane = match body.try_get_u8().ok()? {
        0 => Class::Urgent,
        1 => Class::Data,
        2 => Class::Bulk,
        _ => return None,
    };
    let cluster = body.try_get_u64_le().ok()?;
    let from = NodeId(body.try_get_u64_le().ok()?);
    let to = NodeId(body.try_get_u64_le().ok()?);
    let sound = body.is_empty() && from != NodeId(0) && from != to;
    sound.then_some(Hello { version, cluster, from, to, lane })
}

/// Appends the frame that accepts a handshake. `version` is the one the handshake proposed.
pub fn put_welcome(version: u16, out: &mut Vec<u8>) {
    frame::put(out, WELCOME, |out| out.put_u16_le(version));
}

/// Appends the frame that refuses a handshake to `out`. The frame normally repeats `version`, the protocol version that
/// the peer proposed. If that version is the reason for the refusal, the frame carries this member's version instead.
pub fn put_refused(version: u16, refusal: Refusal, out: &mut Vec<u8>) {
    let (reason, what) = match refusal {
        Refusal::Version(version) => (0, version.into()),
        Refusal::Cluster(id) => (1, id),
        Refusal::Member(id) => (2, id.0),
        Refusal::Removed => (3, 0),
    };
    let version = if let Refusal::Version(own) = refusal { own } else { version };
    frame::put(out, REFUSED, |out| {
        out.put_u16_le(version);
        out.put_u8(reason);
        out.put_u64_le(what);
    });
}

/// Decodes the peer's response to a handshake or member list query that was sent in protocol `version`. Returns `Ok` if
/// the peer accepted the handshake; a refusal is returned as an error.
pub fn read_response(version: u16, frame: Frame) -> Result<(), PeerError> {
    let malformed = PeerError::Malformed { kind: frame.kind };
    let mut body = frame.body;
    let answered = body.try_get_u16_le();
    let refused = |refusal| Err(PeerError::Refused(refusal));
    match (frame.kind, answered) {
        // Check the version first, because the rest of the frame may have another layout.
        (WELCOME | REFUSED, Ok(other)) if other != version => refused(Refusal::Version(other)),
        (WELCOME, Ok(_)) if body.is_empty() => Ok(()),
        (REFUSED, Ok(_)) => match (body.try_get_u8(), body.try_get_u64_le(), body.is_empty()) {
            (Ok(0), Ok(version), true) => refused(Refusal::Version(version as u16)),
            (Ok(1), Ok(id), true) => refused(Refusal::Cluster(id)),
            (Ok(2), Ok(id), true) => refused(Refusal::Member(NodeId(id))),
            (Ok(3), Ok(_), true) => refused(Refusal::Removed),
            _ => Err(malformed),
        },
        (WELCOME, _) => Err(malformed),
        (kind, _) => Err(PeerError::OutOfPlace { kind }),
    }
}

pub fn put_u64_frame(kind: u8, word: u64, out: &mut Vec<u8>) {
    frame::put(out, kind, |out| out.put_u64_le(word));
}

/// Decodes the `u64` payload of a ping or pong.
pub fn read_u64_frame(frame: Frame) -> Result<u64, PeerError> {
    let malformed = PeerError::Malformed { kind: frame.kind };
    let mut body = frame.body;
    match (body.try_get_u64_le(), body.is_empty()) {
        (Ok(word), true) => Ok(word),
        _ => Err(malformed),
    }
}

/// Asks a peer for its cluster ID and member list.
#[derive(Debug)]
pub struct Query {
    version: u16,
    frames: frame::Frames,
    /// The decoder for the HTTP response, if this member list query is sent to an etcd member. `None` if the query uses
    /// ringd's protocol.
    of_etcd: Option<MembersQuery>,
}

/// The response to a [`Query`]: the cluster ID and the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    pub cluster: u64,
    /// The ID of the responding member. 0 for an etcd member, which does not report its ID.
    pub member: NodeId,
    pub members: Vec<Member>,
}

impl Query {
    /// Creates a member list query in the newest protocol version. Returns the query and the request bytes to send.
    pub fn new() -> (Query, Vec<u8>) {
        Query::of_version(VERSION)
    }

    pub fn of_version(version: u16) -> (Query, Vec<u8>) {
        let mut out = frame::MAGIC.to_vec();
        frame::put(&mut out, QUERY, |out| out.put_u16_le(version));
        (Query { version, frames: frame::Frames::of_dialled(), of_etcd: None }, out)
    }

    /// Builds a new member list query if `error` shows that the peer is an etcd member or uses an older protocol
    /// version. Returns the query and the request bytes to send on a new connection, or `None` if a retry cannot help.
    pub fn again(&self, error: &PeerError) -> Option<(Query, Vec<u8>)> {
        // Only once: a failed HTTP query gives the same error, and would be retried forever.
        if *error == PeerError::Etcd && self.of_etcd.is_none() {
            let (query, _) = Query::new();
            let of_etcd = Some(MembersQuery::default());
            return Some((Query { of_etcd, ..query }, MembersQuery::REQUEST.to_vec()));
        }
        error.older_version(self.version, VERSION_MIN).map(Query::of_version)
    }

    /// Processes bytes of the peer's response. Returns the cluster ID and member list once the whole response has
    /// arrived.
    pub fn receive(&mut self, chunk: Bytes) -> Result<Option<Listing>, PeerError> {
        if let Some(of_etcd) = &mut self.of_etcd {
            let found = of_etcd.receive(chunk).map_err(|_| PeerError::Etcd)?;
            let listing = |(cluster, members)| Listing { cluster, member: NodeId(0), members };
            return Ok(found.map(listing));
        }
        // An etcd member responds to ringd's magic with an HTTP error.
        if etcd::is_response(&chunk) {
            return Err(PeerError::Etcd);
        }
        self.frames.feed(chunk);
        let Some(frame) = self.frames.next().map_err(|_| PeerError::NotRingd)? else {
            return Ok(None);
        };
        match frame.kind {
            MEMBERS => Listing::decode(self.version, frame).map(Some),
            REFUSED => read_response(self.version, frame).map(|()| None),
            kind => Err(PeerError::OutOfPlace { kind }),
        }
    }
}

/// Decodes a peer's request for the member list, and returns the request's protocol version. Fails if this build does
/// not support that version. A version that this build supports but the cluster no longer allows is accepted here; the
/// peer is refused later, when it sends a handshake.
pub fn read_query(frame: Frame) -> Result<u16, Refusal> {
    let mut body = frame.body;
    match (body.try_get_u16_le(), body.is_empty()) {
        (Ok(version @ VERSION_MIN..=VERSION), true) => Ok(version),
        _ => Err(Refusal::Version(VERSION)),
    }
}

impl Listing {
    pub fn encode(version: u16, roster: Roster<'_>, out: &mut Vec<u8>) {
        frame::put(out, MEMBERS, |out| {
            out.put_u16_le(version);
            out.put_u64_le(roster.cluster.id);
            out.put_u64_le(roster.own.0);
            let members = roster.cluster.members();
            let count = members.len().min(LISTED_MEMBERS_MAX);
            out.put_u16_le(count as u16);
            for member in members.take(count) {
                let record = member.encode();
                out.put_u32_le(u32::try_from(record.len()).expect("a record is short"));
                out.put_slice(&record);
            }
        });
    }

    fn decode(version: u16, frame: Frame) -> Result<Listing, PeerError> {
        let malformed = PeerError::Malformed { kind: frame.kind };
        let mut body = frame.body;
        match body.try_get_u16_le() {
            Ok(other) if other == version => listing(&mut body).ok_or(malformed),
            Ok(other) => Err(PeerError::Refused(Refusal::Version(other))),
            Err(_) => Err(malformed),
        }
    }
}

fn listing(body: &mut Bytes) -> Option<Listing> {
    let cluster = body.try_get_u64_le().ok()?;
    let member = NodeId(body.try_get_u64_le().ok()?);
    let count = usize::from(body.try_get_u16_le().ok()?);
    if count > LISTED_MEMBERS_MAX {
        return None;
    }
    let mut members = Vec::with_capacity(count);
    for _ in 0..count {
        let length = body.try_get_u32_le().ok()? as usize;
        if length > body.len() {
            return None;
        }
        members.push(Member::read(&body.split_to(length)).ok()?);
    }
    body.is_empty().then_some(Listing { cluster, member, members })
}

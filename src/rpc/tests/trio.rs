//! Three members that exchange their messages and statuses without faults, unless a test withholds entries or delays messages.

use prost::Message;

use super::fixture::{Fixture, Peer};
use crate::apply::Slices;
use crate::apply::envelope::Kind;
use crate::auth::Identity;
use crate::membership::Member;
use crate::node::{ExtraMessage, PeerMessage};
use crate::proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use crate::raft::{self, Body, NodeId};

const STEP_MS: u64 = 10;

pub struct Trio {
    pub members: Vec<Fixture>,
    /// One client of each member.
    pub clients: Vec<Peer>,
    pub leader: usize,
    pub follower: usize,
    /// Whether `follower` gets no entries.
    pub lags: bool,
    /// The delay of each [`ExtraMessage`] from `follower`.
    pub delay_ms: u64,
    /// The time at which each of those arrives, and its receiver.
    delayed: Vec<(u64, usize, PeerMessage)>,
    /// Members of earlier releases send no status.
    has_statuses: bool,
    /// The number of messages so far that were an [`ExtraMessage`].
    pub extra_messages: usize,
}

impl Trio {
    pub fn new(has_statuses: bool) -> Trio {
        let member =
            |id| Member { id, peer_urls: vec![format!("http://m{id}")], ..Member::default() };
        let members = Vec::from_iter((1..=3).map(|id| Fixture::member(id, (1..=3).map(member))));
        let clients = Vec::new();
        let mut trio = Trio {
            members,
            clients,
            leader: 0,
            follower: 0,
            lags: false,
            delay_ms: 0,
            delayed: Vec::new(),
            has_statuses,
            extra_messages: 0,
        };
        trio.pass(4_000);
        let leads = |it: &Fixture| it.server.node().raft().is_leader();
        trio.leader = trio.members.iter().position(leads).expect("a leader");
        trio.follower = (trio.leader + 1) % 3;
        trio.clients.extend(trio.members.iter_mut().map(Fixture::connect));
        trio
    }

    pub fn pass(&mut self, ms: u64) {
        (0..ms / STEP_MS).for_each(|_| self.step());
        self.clients.iter_mut().zip(&mut self.members).for_each(|(it, member)| it.take(member));
    }

    fn step(&mut self) {
        let Fixture { id, now_ms, .. } = self.members[self.follower];
        for (_, to, message) in self.delayed.extract_if(.., |it| it.0 <= now_ms) {
            self.members[to].hear(id, message);
        }
        for from in 0..3 {
            let sender = &mut self.members[from];
            sender.now_ms += STEP_MS - 1;
            sender.turn();
            sender.finish_log_write();
            let (id, status) = (sender.id, sender.server.node().status().clone());
            let messages = sender.server.take_messages();
            for other in self.members.iter_mut().filter(|it| self.has_statuses && it.id != id) {
                other.server.node_mut().note_status(NodeId(id), Some(&status));
            }
            for (NodeId(to), message) in messages {
                let to = to as usize - 1;
                let has_entries = matches!(
                    message,
                    PeerMessage::Raft(raft::Message { body: Body::Append { .. }, .. })
                );
                let is_extra = ExtraMessage::json_in(&message).is_some();
                self.extra_messages += usize::from(is_extra);
                if is_extra && from == self.follower && self.delay_ms > 0 {
                    self.delayed.push((now_ms + self.delay_ms, to, message));
                } else if !(self.lags && to == self.follower && has_entries) {
                    self.members[to].hear(id, message);
                }
            }
        }
    }

    /// Opens a stream at a member. An empty `token` is left out.
    pub fn open(&mut self, at: usize, path: &str, token: &str) -> u32 {
        let fields: &[(&[u8], &[u8])] = &[(b"token", token.as_bytes())];
        let fields = if token.is_empty() { &[] } else { fields };
        self.clients[at].open(&mut self.members[at], &format!("/etcdserverpb.{path}"), fields)
    }

    pub fn send(&mut self, at: usize, stream: u32, request: &impl Message, is_last: bool) {
        self.clients[at].message(&mut self.members[at], stream, request, is_last);
    }

    /// Makes a call that must succeed, and returns its stream.
    pub fn ok(&mut self, at: usize, path: &str, token: &str, request: &impl Message) -> u32 {
        let stream = self.open(at, path, token);
        self.send(at, stream, request, true);
        self.pass(150);
        assert_eq!(self.clients[at].status(stream), (Some("0"), ""), "{path}");
        stream
    }

    /// Proposes a request of the type `field` at the leader, as root.
    pub fn propose(&mut self, field: u32, request: &[u8]) {
        let root = Identity { user: "root".to_owned(), revision: u64::MAX };
        self.members[self.leader]
            .server
            .node_mut()
            .propose_for(Some(&root), field, request)
            .unwrap();
    }

    /// Makes a member take 4 s for the entry of [`Trio::propose_long`].
    pub fn slow_down(&mut self, at: usize) {
        let slices = Slices { decoded_parts: 1_000, compared_keys: 1, weight_min: 1, cost: 1 };
        self.members[at].server.node_mut().set_slices(slices);
    }

    /// Proposes a transaction that runs `success`. There must be a key with the prefix `p`.
    pub fn propose_long(&mut self, success: Vec<RequestOp>) {
        let (key, range_end) = ("p".into(), "q".into());
        let compare = vec![Compare { key, range_end, result: 1, ..Default::default() }; 200];
        let txn = TxnRequest { compare, success, failure: Vec::new() };
        self.propose(Kind::Txn as u32, &txn.encode_to_vec());
    }
}

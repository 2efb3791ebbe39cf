//! Calls that end while their proposals are lost with a frozen leader.

use super::net::Net;
use super::run;
use crate::proto::etcdserverpb::{AuthUserAddRequest, PutRequest, RangeRequest, RangeResponse};
use crate::rpc::tests::fixture::{Bed, Peer, frame};

const PUT: &str = "/etcdserverpb.KV/Put";

/// The ways in which a client leaves a call.
#[derive(Clone, Copy, Debug)]
enum Leaves {
    Cancel,
    Deadline,
    Disconnect,
}

const ALL_WAYS: [Leaves; 3] = [Leaves::Cancel, Leaves::Deadline, Leaves::Disconnect];

/// A client with a connection to one member.
struct Client {
    at: usize,
    peer: Peer,
}

impl Client {
    fn new(net: &mut Net, at: usize) -> Client {
        Client { at, peer: net.machines[at].bed.connect() }
    }

    fn bed<'n>(&self, net: &'n mut Net) -> &'n mut Bed {
        &mut net.machines[self.at].bed
    }

    fn call(&mut self, net: &mut Net, path: &str, request: &impl prost::Message) -> u32 {
        self.peer.call(self.bed(net), path, request)
    }

    fn status(&mut self, net: &mut Net, stream: u32) -> Option<&str> {
        self.peer.take(self.bed(net));
        self.peer.answer(stream).0
    }

    fn cancel(&mut self, net: &mut Net, stream: u32) {
        self.peer.send(self.bed(net), &frame(3, 0, stream, &8_u32.to_be_bytes()));
    }

    /// Makes a call, and leaves it after 200 ms.
    fn abandon(&mut self, net: &mut Net, how: Leaves, path: &str, request: &impl prost::Message) {
        let timeout: &[(&[u8], &[u8])] = &[(b"grpc-timeout", b"200m")];
        let fields = if matches!(how, Leaves::Deadline) { timeout } else { &[] };
        let stream = self.peer.open(self.bed(net), path, fields);
        self.peer.message(self.bed(net), stream, request, true);
        run(net, 200);
        match how {
            Leaves::Cancel => self.cancel(net, stream),
            Leaves::Deadline => {}
            Leaves::Disconnect => self.bed(net).server.disconnect(self.peer.id),
        }
    }
}

/// A cluster of three: its leader and both followers.
fn cluster() -> (Net, usize, [usize; 2]) {
    let mut net = Net::new(3);
    run(&mut net, 4_000);
    assert!(net.is_settled());
    let leader = net.leader().expect("they are settled");
    (net, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

/// All keys with their values, as `key=value`.
fn contents(net: &mut Net, at: usize) -> Vec<String> {
    let mut client = Client::new(net, at);
    let all = RangeRequest { key: "a".into(), range_end: "{".into(), ..Default::default() };
    let stream = client.call(net, "/etcdserverpb.KV/Range", &all);
    run(net, 200);
    client.status(net, stream);
    let found: RangeResponse = client.peer.answers[&stream].message();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found.kvs.iter().map(|kv| format!("{}={}", text(&kv.key), text(&kv.value))).collect()
}

fn put(value: &'static str) -> PutRequest {
    PutRequest { key: "k".into(), value: value.into(), ..Default::default() }
}

#[test]
fn an_abandoned_write_does_not_replace_a_newer_one() {
    for (how, first) in ALL_WAYS.into_iter().flat_map(|how| [(how, 0), (how, 1)]) {
        let (mut net, leader, followers) = cluster();
        net.pause(leader, 60_000);
        Client::new(&mut net, followers[first]).abandon(&mut net, how, PUT, &put("old"));
        let mut other = Client::new(&mut net, followers[1 - first]);
        let stream = other.call(&mut net, PUT, &put("new"));
        run(&mut net, 5_000);
        assert_eq!(other.status(&mut net, stream), Some("0"));
        assert_eq!(contents(&mut net, other.at), ["k=new"], "{how:?}");
        let revision = other.bed(&mut net).server.node().applier.mvcc.current_revision();
        assert_eq!(revision, 2, "{how:?}: only one put is applied");
    }
}

#[test]
fn an_abandoned_write_is_not_sent_to_the_first_leader_that_appears() {
    for how in ALL_WAYS {
        let mut net = Net::new(3);
        let mut client = Client::new(&mut net, 0);
        client.abandon(&mut net, how, PUT, &put("old"));
        assert_eq!(net.leader(), None);
        run(&mut net, 4_000);
        assert_eq!(contents(&mut net, 0), [""; 0], "{how:?}");
    }
}

#[test]
fn an_abandoned_user_is_not_added_when_its_password_is_hashed() {
    let mut bed = Bed::ready();
    let mut peer = bed.connect();
    let (name, password) = ("u".to_owned(), "old".to_owned());
    let add = AuthUserAddRequest { name, password, ..Default::default() };
    peer.call(&mut bed, "/etcdserverpb.Auth/UserAdd", &add);
    let (number, op) = bed.server.next_password_op().expect("a password to hash");
    bed.server.disconnect(peer.id);
    bed.settle();
    bed.server.password_op_done(number, op.run(&[0; 80]));
    assert_eq!(bed.server.node().pending_proposals(), 0);
}

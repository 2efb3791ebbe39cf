//! The test fixture: a server on simulated disks, and clients that speak HTTP/2 to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use crate::apply::Applier;
use crate::grpc;
use crate::h2::hpack::Decoder;
use crate::h2::{self, IoVectors, PREFACE, encode_block};
use crate::membership::{Cluster, Member};
use crate::node::io::{Done, Io, Now, Queue, Work};
use crate::node::memory_disks::MemoryDisks;
use crate::node::{self, Metadata, Node, PageLoad, PeerMessage, Recovered, Retention};
use crate::proto::authpb::{Permission, permission::Type};
use crate::proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse, LeaseGrantRequest,
};
use crate::raft::NodeId;
use crate::rpc::{
    Access, ConnId, IoWorker, ListenerKind, Metrics, Options, PENDING_PROPOSALS_MAX, Server,
    SizedReads,
};

pub const MEMBER: u64 = 7;
/// The server's request timeout in tests. As in etcd, it is 5 s plus two election timeouts.
pub const REQUEST_TIMEOUT_MS: u64 = 7_000;

/// A server under test, with its simulated disks and clock.
pub struct Fixture {
    pub server: Server,
    /// An optional I/O worker (normally another thread) that serves all client connections. The fixture passes events
    /// and commands between it and the server in each event-loop iteration.
    pub worker: Option<IoWorker>,
    pub id: u64,
    pub disks: MemoryDisks,
    /// The initial members of the cluster.
    founding: Cluster,
    starts: u64,
    pub now_ms: u64,
    /// Whether the store's disk operations stay pending.
    pub holds_store: bool,
}

impl Fixture {
    /// A single-member cluster that has not elected its leader yet.
    pub fn new() -> Fixture {
        Fixture::of([Member { id: MEMBER, ..Default::default() }])
    }

    /// Creates a server that is one member of a cluster with these `members`. The other members do not run: the test
    /// sends their messages itself.
    pub fn of(members: impl IntoIterator<Item = Member>) -> Fixture {
        Fixture::start(MEMBER, Cluster::restore(1, members), false)
    }

    /// Creates a cluster member that the test can restart, with etcd's request size limit. It keeps only a short Raft
    /// log, so that a lagging follower must be sent a snapshot.
    pub fn member(id: u64, members: impl IntoIterator<Item = Member>) -> Fixture {
        Fixture::start(id, Cluster::restore(1, members), true)
    }

    fn start(id: u64, founding: Cluster, keeps_log: bool) -> Fixture {
        let mut disks = MemoryDisks::new(id);
        disks.log.discards = !keeps_log;
        let server = Fixture::serve(id, &mut disks, &founding, 1, 0);
        Fixture {
            server,
            worker: None,
            id,
            disks,
            founding,
            starts: 1,
            now_ms: 0,
            holds_store: false,
        }
    }

    /// Simulates a crash and a restart. Data that was not durable is lost.
    pub fn restart(&mut self) {
        self.starts += 1;
        assert!(!self.disks.log.discards, "only a member that keeps its log can restart");
        (self.disks.log.in_flight, self.disks.incoming) = (None, None);
        self.server =
            Fixture::serve(self.id, &mut self.disks, &self.founding, self.starts, self.now_ms);
    }

    fn serve(
        id: u64,
        disks: &mut MemoryDisks,
        founding: &Cluster,
        starts: u64,
        now_ms: u64,
    ) -> Server {
        let store = disks.store.open().unwrap();
        let known = crate::apply::identity(&store).unwrap();
        let (cluster, own) = known.unwrap_or_else(|| (founding.clone(), id));
        let options = crate::apply::Options {
            lease_ttl_min_s: 2,
            joins: false,
            level_max: crate::version::LEVEL,
        };
        let applier = Applier::open(store, cluster, own, options, now_ms).unwrap();
        let is_kept = !disks.log.discards;
        let (snapshot_count, catch_up_entries) = if is_kept { (100, 50) } else { (10_000, 5_000) };
        let options = node::Options {
            metadata: Metadata { cluster_id: 1, member_id: id },
            name: String::new(),
            client_urls: Vec::new(),
            heartbeat_ms: 100,
            election_ms: 1000,
            quota_bytes: None,
            request_bytes_max: if is_kept { 3 << 19 } else { 1 << 20 },
            pending_max: PENDING_PROPOSALS_MAX,
            patience_ms: REQUEST_TIMEOUT_MS,
            retention: Retention::Off,
            defrag_threshold_percent: 0,
            snapshot_count,
            catch_up_entries,
            replay_dirty_bytes: node::REPLAY_DIRTY_BYTES,
            snapshot_dirty_bytes: node::SNAPSHOT_DIRTY_BYTES,
            corrupt_check_ms: None,
            strict_reconfig_check: true,
            first_id: id << 48 | starts << 32,
            inflight_appends_max: 256,
            seed: starts,
        };
        let applied = (applier.applied_index(), applier.applied_term());
        let mut recovered = Recovered::new(applied, catch_up_entries as usize, 1 << 20);
        let log = wal::recover(&mut disks.log, &mut |record| {
            recovered.visit(record.kind, record.index, record.bytes());
        });
        let small = wal::Options { segment_bytes: 256 << 10, batch_bytes: 64 << 10 };
        let log_options = if is_kept { small } else { wal::Options::default() };
        let log = wal::Writer::new(log_options, log.unwrap());
        let node = Node::new(applier, log, recovered, options, now_ms).unwrap();
        let options = Options {
            max_txn_ops: 1_000,
            max_request_bytes: 1 << 20,
            request_timeout_ms: REQUEST_TIMEOUT_MS,
            progress_interval_ms: 600_000,
            max_learners: 1,
            auth: crate::rpc::AuthOptions { bcrypt_cost: 4, ..Default::default() },
            gateway: true,
            warning_request_ms: 300,
            warning_apply_ms: 100,
            access: Access::default(),
            pprof: false,
            traces: false,
            command_line: Vec::new(),
            fds_max: 0,
            h2: h2::Limits::default(),
        };
        let metrics = Metrics::new(id, Box::new(String::new), Box::new(|| 0.0));
        Server::new(node, options, metrics, now_ms)
    }

    /// A single-member cluster that is ready to serve.
    pub fn ready() -> Fixture {
        let mut fixture = Fixture::new();
        while !fixture.server.is_ready() {
            fixture.settle();
        }
        fixture
    }

    /// Creates a Raft leader whose first log entry is not durable yet, so that it cannot serve linearizable reads.
    pub fn unready() -> Fixture {
        let mut fixture = Fixture::new();
        loop {
            fixture.now_ms += 100;
            fixture.turn();
            if fixture.server.node().raft().leader().is_some() {
                return fixture;
            }
            fixture.finish_log_write();
        }
    }

    /// A server with an expired lease whose revocation is not durable yet.
    pub fn with_ended_lease(id: i64) -> Fixture {
        let mut fixture = Fixture::ready();
        let grant = LeaseGrantRequest { id, ttl: 2 };
        fixture.connect().call(&mut fixture, "/etcdserverpb.Lease/LeaseGrant", &grant);
        fixture.settle();
        fixture.now_ms += 3_000;
        fixture.turn();
        fixture
    }

    /// Runs one event-loop iteration. Its log write stays pending until `finish_log_write`.
    pub fn turn(&mut self) {
        self.now_ms += 1;
        if let Some(events) = self.worker.as_mut().and_then(IoWorker::take_events) {
            self.server.receive_events(0, events, self.now_ms);
        }
        self.server.turn(self.now_ms).unwrap();
        if let Some(worker) = &mut self.worker {
            self.server.drain_dirty(&mut Vec::new());
            self.server
                .take_commands(0)
                .into_iter()
                .for_each(|commands| worker.receive_commands(commands));
        }
        let queues = [Queue::Job, Queue::Log, Queue::Password, Queue::Store, Queue::Snapshot];
        let is_served = |queue: &Queue| !self.holds_store || !matches!(queue, Queue::Store);
        let queues = Vec::from_iter(queues.into_iter().filter(is_served));
        self.disks.drive(&mut self.server, &queues, Now::without_commit_delay(self.now_ms));
    }

    /// Takes the server's next background operation from `queue`, such as a disk write, without running it. The test
    /// can then decide when the operation completes.
    pub fn poll(&mut self, queue: Queue) -> Option<Work> {
        self.server.poll_io(queue, Now::without_commit_delay(self.now_ms))
    }

    pub fn complete(&mut self, done: Done) {
        self.server.handle_io(done, Now::without_commit_delay(self.now_ms));
    }

    /// Runs a background operation that was taken with `poll`, and reports its completion to the server.
    pub fn perform(&mut self, work: Work) {
        if let Some(done) = self.disks.perform(work, Now::without_commit_delay(self.now_ms)) {
            self.complete(done);
        }
    }

    pub fn poll_page_load(&mut self) -> Option<PageLoad> {
        let Work::PageLoad(load) = self.poll(Queue::PageLoad)? else { unreachable!() };
        Some(load)
    }

    pub fn hear(&mut self, from: u64, message: PeerMessage) {
        self.server.receive_peer(NodeId(from), message, self.now_ms);
    }

    pub fn finish_log_write(&mut self) {
        self.disks.log.finish_write(&mut self.server, Now::without_commit_delay(self.now_ms));
    }

    /// Runs a few event-loop iterations, and completes each write of the Raft log at once.
    pub fn settle(&mut self) {
        for _ in 0..8 {
            self.turn();
            self.finish_log_write();
        }
    }

    /// Adds the user root, and enables auth. Returns a token for root.
    pub fn secure(&mut self) -> String {
        let mut peer = self.connect();
        let (name, password) = ("root".to_owned(), "secret".to_owned());
        let add = AuthUserAddRequest { name, password, ..Default::default() };
        let grant = AuthUserGrantRoleRequest { user: add.name.clone(), role: add.name.clone() };
        peer.auth(self, "UserAdd", &add);
        peer.auth(self, "UserGrantRole", &grant);
        peer.auth(self, "AuthEnable", &AuthEnableRequest {});
        self.log_in(&add.name, &add.password)
    }

    /// Adds a user with write permission on a range. The password equals the name.
    pub fn add_writer(&mut self, name: &'static str, key: &'static str, range_end: &'static str) {
        let mut peer = self.connect();
        let name = name.to_owned();
        let (perm_type, key, range_end) = (Type::Write as i32, key.into(), range_end.into());
        let perm = Some(Permission { perm_type, key, range_end });
        let password = name.clone();
        let user = AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
        peer.auth(self, "UserAdd", &user);
        peer.auth(self, "RoleAdd", &AuthRoleAddRequest { name: name.clone() });
        let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm };
        peer.auth(self, "RoleGrantPermission", &grant);
        let grant = AuthUserGrantRoleRequest { user: name.clone(), role: name };
        peer.auth(self, "UserGrantRole", &grant);
    }

    /// Grants write permission on one more key to a user that `add_writer` has created.
    pub fn permit(&mut self, name: &str, key: String) {
        let perm_type = Type::Write as i32;
        let perm = Some(Permission { perm_type, key: key.into(), ..Default::default() });
        let grant = AuthRoleGrantPermissionRequest { name: name.to_owned(), perm };
        self.connect().auth(self, "RoleGrantPermission", &grant);
    }

    /// Logs in, and returns the token.
    pub fn log_in(&mut self, name: &str, password: &str) -> String {
        let (name, password) = (name.to_owned(), password.to_owned());
        self.connect().auth(self, "Authenticate", &AuthenticateRequest { name, password })
    }

    pub fn endpoint(&mut self) -> &mut dyn SizedReads {
        match &mut self.worker {
            Some(worker) => worker,
            None => &mut self.server,
        }
    }

    pub fn connect_from(&mut self, address: &str) -> Peer {
        let peer = self.connect();
        self.endpoint().addressed(peer.id, address);
        peer
    }

    pub fn connect(&mut self) -> Peer {
        let now_ms = self.now_ms;
        let id = self.endpoint().connect(ListenerKind::Client, now_ms).unwrap();
        let mut peer = Peer {
            id,
            next_stream: 1,
            decoder: Decoder::default(),
            input: Vec::new(),
            answers: BTreeMap::new(),
        };
        let settings = frame(4, 0, 0, &[]);
        peer.send(self, &[&PREFACE[..], &settings, &frame(4, 1, 0, &[])].concat());
        peer
    }
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Everything that a client has received on one stream.
#[derive(Default, Debug)]
pub struct Received {
    has_http_status: bool,
    pub data: Vec<u8>,
    /// The `grpc-status`, once it has arrived.
    pub status: Option<String>,
    pub text: String,
    /// The code of an RST_STREAM.
    pub reset: Option<u32>,
    /// The flow-control credit in bytes that the server has granted on this stream: the sum of its WINDOW_UPDATE
    /// increments.
    pub given: u64,
    /// The last SETTINGS_INITIAL_WINDOW_SIZE that the server has sent. It is set only in the record for stream 0.
    pub initial_window: Option<u32>,
}

impl Received {
    pub fn message<M: Message + Default>(&self) -> M {
        assert_eq!(self.status.as_deref(), Some("0"), "{}", self.text);
        M::decode(&self.data[grpc::PREFIX_LEN..]).unwrap()
    }

    /// All complete messages received so far.
    pub fn messages<M: Message + Default>(&self) -> Vec<M> {
        let mut decoder = grpc::Decoder::new(usize::MAX);
        decoder.push(Bytes::copy_from_slice(&self.data));
        let mut messages = Vec::new();
        while let Some(message) = decoder.next_message().unwrap() {
            messages.push(M::decode(message).unwrap());
        }
        messages
    }
}

/// An HTTP/2 client. It receives output only when the test calls `take`.
pub struct Peer {
    pub id: ConnId,
    next_stream: u32,
    decoder: Decoder,
    input: Vec<u8>,
    pub answers: BTreeMap<u32, Received>,
}

impl Peer {
    pub fn send(&mut self, fixture: &mut Fixture, bytes: &[u8]) {
        let now_ms = fixture.now_ms;
        fixture.endpoint().receive(self.id, Bytes::copy_from_slice(bytes), now_ms);
    }

    /// Opens a stream, without sending a request message yet.
    pub fn open(&mut self, fixture: &mut Fixture, path: &str, more: &[(&[u8], &[u8])]) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let mut fields: Vec<(&[u8], &[u8])> = vec![
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":path", path.as_bytes()),
            (b":authority", b"test"),
            (b"content-type", b"application/grpc"),
        ];
        fields.extend(more);
        self.send(fixture, &frame(1, 4, stream, &encode_block(&fields)));
        stream
    }

    pub fn message(
        &mut self,
        fixture: &mut Fixture,
        stream: u32,
        message: &impl Message,
        end: bool,
    ) {
        let message = message.encode_to_vec();
        let bytes = [&grpc::encode_prefix(message.len())[..], &message].concat();
        let pieces = bytes.chunks(16_384).collect::<Vec<_>>();
        for (index, piece) in pieces.iter().enumerate() {
            let flags = u8::from(end && index + 1 == pieces.len());
            self.send(fixture, &frame(0, flags, stream, piece));
        }
    }

    pub fn call(&mut self, fixture: &mut Fixture, path: &str, message: &impl Message) -> u32 {
        let stream = self.open(fixture, path, &[]);
        self.message(fixture, stream, message, true);
        stream
    }

    /// Calls a method of the Auth service. Returns the token from the response, if there is one.
    fn auth(&mut self, fixture: &mut Fixture, name: &str, message: &impl Message) -> String {
        let stream = self.call(fixture, &format!("/etcdserverpb.Auth/{name}"), message);
        for _ in 0..4 {
            fixture.settle();
        }
        self.take(fixture);
        self.answers[&stream].message::<AuthenticateResponse>().token
    }

    /// Reads all output that the server has for this client, without sending window updates.
    pub fn take(&mut self, fixture: &mut Fixture) {
        loop {
            let mut output = IoVectors::default();
            fixture.endpoint().take_output(self.id, 1 << 20, &mut output);
            if output.flatten().is_empty() {
                break;
            }
            self.input.append(output.flatten());
        }
        let input = std::mem::take(&mut self.input);
        let mut rest = &input[..];
        while let Some((header, after)) = rest.split_first_chunk::<9>() {
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
            let payload = &after[..length];
            rest = &after[length..];
            let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]);
            let answer = self.answers.entry(stream).or_default();
            match header[3] {
                0 => answer.data.extend_from_slice(payload),
                1 => {
                    self.decoder
                        .decode(payload, 1 << 20, &mut |decoded| {
                            let field = decoded.field();
                            let value = String::from_utf8_lossy(&field.value).into_owned();
                            match field.name.as_ref() {
                                b":status" => assert!(
                                    !std::mem::replace(&mut answer.has_http_status, true),
                                    "the trailers on stream {stream} have a :status"
                                ),
                                b"grpc-status" => answer.status = Some(value),
                                b"grpc-message" => answer.text = value,
                                _ => {}
                            }
                        })
                        .unwrap();
                    assert!(
                        answer.has_http_status,
                        "the response on stream {stream} has no :status"
                    );
                }
                3 => answer.reset = Some(u32::from_be_bytes(payload.try_into().unwrap())),
                4 => {
                    for entry in payload.chunks(6).filter(|entry| entry[..2] == [0, 4]) {
                        answer.initial_window = entry[2..].try_into().ok().map(u32::from_be_bytes);
                    }
                }
                8 => answer.given += u64::from(u32::from_be_bytes(payload.try_into().unwrap())),
                _ => {}
            }
        }
        assert!(rest.is_empty(), "frames are taken whole");
    }

    /// Opens the windows of a stream and of the connection.
    pub fn grant(&mut self, fixture: &mut Fixture, stream: u32, bytes: u32) {
        let update = |stream| frame(8, 0, stream, &bytes.to_be_bytes());
        self.send(fixture, &[update(stream), update(0)].concat());
    }

    pub fn status(&self, stream: u32) -> (Option<&str>, &str) {
        self.answers
            .get(&stream)
            .map_or((None, ""), |answer| (answer.status.as_deref(), &answer.text))
    }
}

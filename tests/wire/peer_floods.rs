//! Large and incomplete messages on the peer port take a limited amount of memory.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use ringd::node::Class;
use ringd::peer::{Hello, VERSION};
use ringd::proto::etcdserverpb as pb;
use ringd::raft::NodeId;

use crate::block_on;
use crate::client::Client;
use crate::large::growth;
use crate::server::{Kind, Server, TIMEOUT};

/// Maximum heap growth: the budget for incomplete messages, the same again for growing buffers, and a margin.
const GROWTH_BYTES_MAX: u64 = 192 << 20;

/// Writes a key, and returns the header of the response.
fn put(server: &Server) -> pb::ResponseHeader {
    block_on(async {
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let reply = Client::connect(server.client).await.call("/etcdserverpb.KV/Put", &put).await;
        reply.message::<pb::PutResponse>().header.expect("a header")
    })
}

/// Sends `head` and `body` to the peer port, until all is sent or the server closes the connection.
fn send(server: &Server, head: &[u8], mut body: &[u8]) -> TcpStream {
    let mut tcp = TcpStream::connect(server.peer).expect("a connection");
    tcp.set_write_timeout(Some(Duration::from_millis(10))).expect("a timeout");
    tcp.set_read_timeout(Some(Duration::from_millis(1))).expect("a timeout");
    tcp.write_all(head).expect("the socket takes it");
    let until = Instant::now() + TIMEOUT;
    while !body.is_empty() && Instant::now() < until {
        match tcp.write(body) {
            Ok(written) => body = &body[written..],
            // After the server has closed the connection, writes may just block. Only a read shows the close.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                if matches!(tcp.read(&mut [0; 256]), Ok(0)) {
                    break;
                }
            }
            Err(_) => break,
        }
    }
    tcp.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    tcp
}

/// Builds the HTTP headers of a request that carries one Raft message in etcd's peer protocol.
fn etcd_headers(cluster: u64, from: u64, bytes: usize) -> Vec<u8> {
    let head = format!(
        "POST /raft HTTP/1.1\r\nHost: x\r\nX-Server-From: {from:x}\r\nX-Server-Version: 3.6.0\r\n\
         X-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-ID: {cluster:x}\r\nContent-Length: {bytes}\r\n\r\n"
    );
    head.into_bytes()
}

/// Builds a handshake in ringd's peer protocol, followed by the header of a frame of length `bytes`.
fn ringd_handshake(own: &pb::ResponseHeader, from: u64, bytes: u32) -> Vec<u8> {
    let (cluster, from, to) = (own.cluster_id, NodeId(from), NodeId(own.member_id));
    let mut out = Vec::new();
    Hello { version: VERSION, cluster, from, to, lane: Class::Data }.encode(&mut out);
    let head = [bytes.to_le_bytes(), [16, 0, 0, 0]].concat();
    [&out, &head, &crc32c::crc32c(&head).to_le_bytes()[..], &[0; 4]].concat()
}

#[test]
fn huge_raft_message_of_empty_entries_is_rejected_before_decoding() {
    let server = Server::start(Kind::Ringd, &[]);
    let own = put(&server);
    let entries = [0x3a, 0].repeat(16 << 20);
    // The server reads the whole message only if it claims to come from the leader.
    for from in [1, own.member_id] {
        let grown = growth(server.pid(), || {
            let mut tcp =
                send(&server, &etcd_headers(own.cluster_id, from, entries.len()), &entries);
            // The response or the end of the connection shows that the server is done.
            let _ = tcp.read(&mut [0]);
        });
        eprintln!("32 MiB of empty entries: {} MiB more on the heap", grown >> 20);
        assert!(grown < GROWTH_BYTES_MAX, "{grown} bytes more on the heap");
    }
    put(&server);
}

#[test]
fn incomplete_peer_messages_share_one_memory_budget() {
    let server = Server::start(Kind::Ringd, &[]);
    let own = put(&server);
    let part = vec![0; 3 << 20];
    let mut open = Vec::new();
    let grown = growth(server.pid(), || {
        for from in 1..=100 {
            open.push(send(&server, &ringd_handshake(&own, from, 64 << 20), &part));
            open.push(send(&server, &etcd_headers(own.cluster_id, from, 64 << 20), &part));
        }
    });
    put(&server);
    eprintln!("{} incomplete messages: {} MiB more on the heap", open.len(), grown >> 20);
    assert!(grown < GROWTH_BYTES_MAX, "{grown} bytes more on the heap");
}

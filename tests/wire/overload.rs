//! A real server has a memory budget, measures its heap, and shows who waits.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use prost::Message;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::{Client, frame as message};
use crate::frames::{
    DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, WINDOW_UPDATE, call, frame,
    header_block,
};
use crate::heap::anonymous_bytes;
use crate::http::get;
use crate::server::{Kind, Server, TIMEOUT};

const LIMIT_BYTES: u64 = 128 << 20;

/// A server with a small budget, and a value of 500 KB.
fn limited_server() -> Server {
    let server =
        Server::start(Kind::Ringd, &[&format!("--ringd-memory-limit-bytes={LIMIT_BYTES}")]);
    assert_eq!(metric(&server, "ringd_memory_limit_bytes"), LIMIT_BYTES);
    let put =
        pb::PutRequest { key: "k".into(), value: vec![7; 500_000].into(), ..Default::default() };
    let _: pb::PutResponse = block_on(async {
        Client::connect(server.client).await.call("/etcdserverpb.KV/Put", &put).await.message()
    });
    server
}

/// The frames of `count` reads of that value.
fn calls(count: u32) -> Vec<u8> {
    let range = pb::RangeRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
    let headers = header_block(&call("/etcdserverpb.KV/Range"));
    let frames = |stream| {
        let body = frame(DATA, END_STREAM, stream, &message(&range));
        [frame(HEADERS, END_HEADERS, stream, &headers), body].concat()
    };
    (0..count).flat_map(|n| frames(2 * n + 1)).collect()
}

fn metric(server: &Server, name: &str) -> u64 {
    let text = get(server.client, "/metrics").body;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect(name).parse().expect("a number")
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "the condition never holds");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn memory_budget_follows_the_machine_without_a_flag() {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    let machine_kib: u64 = meminfo.split_whitespace().nth(1).unwrap().parse().unwrap();
    let limit = metric(&Server::start(Kind::Ringd, &[]), "ringd_memory_limit_bytes");
    assert!((1..=machine_kib << 10).contains(&limit), "{limit}");
}

#[test]
fn client_that_reads_no_responses_waits_within_the_budget_and_appears_in_top() {
    let server = limited_server();
    let used_before = metric(&server, "ringd_memory_used_bytes");

    // The responses would take 500 MB.
    let bytes = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &calls(1_000)].concat();
    let mut tcp = TcpStream::connect(server.client).unwrap();
    tcp.write_all(&bytes).unwrap();
    let waiting = || metric(&server, "ringd_waiting_calls{resource=\"output\"}");
    wait_until(|| waiting() > 900);
    wait_until(|| metric(&server, "ringd_memory_used_bytes") > used_before + (2 << 20));
    assert!(anonymous_bytes(server.pid()) < LIMIT_BYTES);

    let mut top = Command::new(Kind::Ringd.binary().unwrap());
    let output = top.args(["ctl", "top", "--endpoints", &server.endpoint()]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let row = text.lines().skip_while(|it| !it.contains("WAITING CALLS")).nth(1).expect(&text);
    let cells = Vec::from_iter(row.split_whitespace());
    assert!(cells[0].parse::<u64>().unwrap() > 900 && cells[3] == "output", "{row}");
    assert!(cells[4].starts_with("127."), "{row}");

    drop(tcp);
    wait_until(|| waiting() == 0 && metric(&server, "ringd_unsent_bytes") == 0);
}

#[test]
fn many_clients_with_full_sockets_stay_within_the_budget() {
    let server = limited_server();
    // Both windows are wide open, so only the socket holds the responses back.
    let settings = frame(SETTINGS, 0, 0, &[0, 4, 0x40, 0, 0, 0]);
    let mut bytes = [PREFACE, &settings, &frame(WINDOW_UPDATE, 0, 0, &[0x40, 0, 0, 0])].concat();
    bytes.extend(calls(20));
    let connect = |_| {
        let mut tcp = TcpStream::connect(server.client).unwrap();
        tcp.write_all(&bytes).unwrap();
        tcp
    };
    let _stalled = Vec::from_iter((0..250).map(connect));
    wait_until(|| {
        assert!(anonymous_bytes(server.pid()) < LIMIT_BYTES);
        metric(&server, "ringd_waiting_calls{resource=\"cpu\"}") == 0
            && server.log().iter().any(|it| it.contains("the connection that holds the most"))
    });
}

#[test]
fn requests_that_are_slow_to_decode_keep_no_other_socket_from_being_read() {
    const CONNECTIONS: u64 = 10;
    const CALLS: u32 = 2_000;
    let server = Server::start(Kind::Ringd, &["--ringd-threads=1"]);
    // It has too many compares, and so gets its response at once.
    let txn = pb::TxnRequest { compare: vec![Default::default(); 1_900], ..Default::default() };
    let (headers, body) =
        (header_block(&call("/etcdserverpb.KV/Txn")), message(&txn.encode_to_vec()));
    let mut bytes = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    for stream in (0..CALLS).map(|n| 2 * n + 1) {
        bytes.extend(frame(HEADERS, END_HEADERS, stream, &headers));
        bytes.extend(frame(DATA, END_STREAM, stream, &body));
    }
    let mut modest = BufReader::new(TcpStream::connect(server.client).unwrap());
    modest.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
    let started = || {
        modest.get_mut().write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let name = r#"grpc_server_started_total{grpc_method="Txn","#;
        let line = modest.by_ref().lines().map(Result::unwrap).find(|it| it.starts_with(name));
        line.unwrap().rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let sockets =
        Vec::from_iter((0..CONNECTIONS).map(|_| TcpStream::connect(server.client).unwrap()));
    std::thread::scope(|scope| {
        for mut socket in &sockets {
            let bytes = &bytes;
            scope.spawn(move || socket.write_all(bytes));
        }
        let all = CONNECTIONS * u64::from(CALLS);
        let counts = std::iter::repeat_with(started).filter(|it| *it > all / 20);
        let served = counts.take_while(|it| *it < all / 4).take(15).count();
        sockets.iter().for_each(|it| it.shutdown(std::net::Shutdown::Both).unwrap());
        assert_eq!(served, 15, "requests beside the flood");
    });
}

//! Known HTTP/2 floods against a real server. The server closes the connection or stops reading from it, its memory
//! stays bounded, and it keeps serving another client.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use ringd::proto::etcdserverpb as pb;
use socket2::{Domain, Socket, Type};

use crate::block_on;
use crate::client::{Client, frame as message};
use crate::frames::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PING, PREFACE, SETTINGS, WINDOW_UPDATE,
    call, frame, goaway, header_block,
};
use crate::heap::anonymous_bytes;
use crate::ports::free_ports;
use crate::server::{Kind, Server};

const RST_STREAM: u8 = 3;
const ENHANCE_YOUR_CALM: u32 = 11;
const RANGE: &str = "/etcdserverpb.KV/Range";
/// Maximum heap growth during a flood. The worst case is a connection with the maximum number of streams, all blocked
/// by flow control: 65,536 times 600 bytes.
const GROWTH_BYTES_MAX: u64 = 64 << 20;
/// A flood stops after this many bytes, unless the server stops it earlier.
const FLOOD_BYTES_MAX: usize = 64 << 20;

/// How a flood ended.
#[derive(Debug, PartialEq, Eq)]
enum End {
    /// The server closed the connection. Holds the GOAWAY error code, if the client could still read it.
    Closed(Option<u32>),
    /// The server stopped reading, so TCP backpressure blocked the client.
    Blocked,
    /// The server accepted the whole flood.
    Served,
}

/// Sends `first`, and then generated chunks until the server closes the connection or stops reading. `reads` says
/// whether the client reads responses meanwhile.
fn flood(
    addr: SocketAddr,
    reads: bool,
    first: &[u8],
    mut chunk: impl FnMut(usize) -> Vec<u8>,
) -> End {
    let mut tcp = TcpStream::connect(addr).expect("a connection");
    tcp.set_write_timeout(Some(Duration::from_millis(500))).expect("a timeout");
    tcp.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[]), first].concat()).expect("a beginning");
    let reader = reads.then(|| {
        let mut tcp = tcp.try_clone().expect("another handle");
        std::thread::spawn(move || {
            let mut response = Vec::new();
            let _ = tcp.read_to_end(&mut response);
            goaway(&response)
        })
    });
    let mut sent = 0;
    let mut end = End::Served;
    for n in 0.. {
        let bytes = chunk(n);
        if bytes.is_empty() || sent > FLOOD_BYTES_MAX {
            break;
        }
        sent += bytes.len();
        match tcp.write_all(&bytes) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                end = End::Blocked;
                break;
            }
            Err(_) => {
                end = End::Closed(None);
                break;
            }
        }
    }
    let _ = tcp.shutdown(std::net::Shutdown::Write);
    if !reads && end == End::Served {
        // After sending GOAWAY, the server discards input for a while, so the writes may all have succeeded.
        tcp.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
        let mut response = Vec::new();
        let _ = tcp.read_to_end(&mut response);
        return goaway(&response).map_or(end, |code| End::Closed(Some(code)));
    }
    match reader.map(|reader| reader.join().expect("no panic")) {
        Some(code @ Some(_)) => End::Closed(code),
        _ => end,
    }
}

/// Runs `flood` while another client sends puts. Checks that they succeed, and that heap growth stays bounded.
fn while_serving<T>(server: &Server, flood: impl FnOnce(SocketAddr) -> T + Send) -> T
where
    T: Send,
{
    let before = anonymous_bytes(server.pid());
    let (end, grown) = std::thread::scope(|scope| {
        let addr = server.client;
        let flooding = scope.spawn(move || flood(addr));
        let mut most = before;
        block_on(async {
            let client = Client::connect(server.client).await;
            let mut served = 0;
            while !flooding.is_finished() || served < 50 {
                let put =
                    pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
                let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.message();
                served += 1;
                most = most.max(anonymous_bytes(server.pid()));
            }
        });
        (flooding.join().expect("no panic"), most - before)
    });
    assert!(grown < GROWTH_BYTES_MAX, "{grown} bytes more on the heap");
    end
}

fn request(n: usize) -> u32 {
    2 * n as u32 + 1
}

fn headers(flags: u8, stream: u32) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | flags, stream, &header_block(&call(RANGE)))
}

/// Returns the frames of a Range request with a tiny response.
fn get(stream: u32) -> Vec<u8> {
    let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let body = frame(DATA, END_STREAM, stream, &message(&range.encode_to_vec()));
    [headers(0, stream), body].concat()
}

fn is_enhance_your_calm(end: &End) -> bool {
    *end == End::Closed(Some(ENHANCE_YOUR_CALM))
}

#[test]
fn http2_frame_floods_close_their_connection() {
    let server = Server::start(Kind::Ringd, &[]);
    let reset = |stream| frame(RST_STREAM, 0, stream, &8u32.to_be_bytes());
    let rapid_reset = |n: usize| [headers(0, request(n)), reset(request(n))].concat();
    // A WINDOW_UPDATE of 0 is a stream error, so the server itself resets each of these streams.
    let provoked = |n: usize| {
        let stream = request(n);
        [headers(0, stream), frame(WINDOW_UPDATE, 0, stream, &[0; 4])].concat()
    };
    let settings = |_| frame(SETTINGS, 0, 0, &[]).repeat(20);
    let pings = |_| frame(PING, 0, 0, &[0; 8]).repeat(20);
    let empty = |_| frame(DATA, 0, 1, &[]).repeat(20);
    let continuation = |_| frame(CONTINUATION, 0, 1, &[0; 64]);

    let end = while_serving(&server, |addr| flood(addr, true, &[], rapid_reset));
    assert!(is_enhance_your_calm(&end), "rapid reset: {end:?}");
    let end = while_serving(&server, |addr| flood(addr, true, &[], provoked));
    assert!(is_enhance_your_calm(&end), "provoked resets: {end:?}");
    let end = while_serving(&server, |addr| flood(addr, true, &[], settings));
    assert!(is_enhance_your_calm(&end), "SETTINGS: {end:?}");
    let end = while_serving(&server, |addr| flood(addr, true, &[], pings));
    assert!(is_enhance_your_calm(&end), "PING: {end:?}");
    let end = while_serving(&server, |addr| flood(addr, true, &headers(0, 1), empty));
    assert!(is_enhance_your_calm(&end), "empty DATA: {end:?}");
    let block = frame(HEADERS, 0, 1, &header_block(&call(RANGE)));
    let end = while_serving(&server, |addr| flood(addr, true, &block, continuation));
    assert!(is_enhance_your_calm(&end), "CONTINUATION: {end:?}");
}

#[test]
fn client_that_does_not_read_gets_backpressure() {
    let server = Server::start(Kind::Ringd, &[]);
    // The first responses fill the flow-control windows, and later ones wait in their streams. Once the stream limit is
    // reached, the server's stream resets fill the socket.
    let calls = |n: usize| get(request(n));
    let end = while_serving(&server, |addr| flood(addr, false, &[], calls));
    assert!(matches!(end, End::Blocked | End::Closed(_)), "answers: {end:?}");
    // With a window of zero, responses wait in their streams, and the number of streams is limited.
    let no_window = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    let many = |n: usize| if n < 15_000 { get(request(n)) } else { Vec::new() };
    let end = while_serving(&server, |addr| flood(addr, true, &no_window, many));
    assert!(matches!(end, End::Served | End::Blocked), "window 0: {end:?}");
}

#[test]
fn idle_connections_use_little_memory_and_do_not_block_others() {
    // This raises the file descriptor limit, which the server then inherits.
    let count = connections_max();
    let server = Server::start(Kind::Ringd, &[]);
    let before = anonymous_bytes(server.pid());
    let idle: Vec<TcpStream> = (0..count)
        .map(|_| {
            let mut tcp = TcpStream::connect(server.client).expect("a connection");
            let hello = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(SETTINGS, 1, 0, &[])];
            tcp.write_all(&hello.concat()).expect("a preface is sent");
            tcp
        })
        .collect();
    while_serving(&server, |_| ());
    let each = (anonymous_bytes(server.pid()) - before) / count as u64;
    eprintln!("{count} idle connections: {each} bytes of heap each");
    assert!(each < 16_384, "{each} bytes for an idle connection");
    drop(idle);
}

/// The limit on file descriptors of [`start_with_few_descriptors`].
const LIMIT: usize = 500;

fn start_with_few_descriptors(flags: &[&str]) -> Server {
    let limited = |command: &mut Command| {
        let limit = || {
            let limit = libc::rlimit { rlim_cur: LIMIT as u64, rlim_max: LIMIT as u64 };
            // SAFETY: the kernel reads `limit`, which lives through the call.
            match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        };
        // SAFETY: between fork and exec there is one system call.
        unsafe { command.pre_exec(limit) };
    };
    Server::start_prepared("http", flags, Arc::new(limited))
}

/// Connects from the address `127.0.0.<host>`.
fn connect_from(host: u8, address: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into()).expect("an address");
    socket.connect(&address.into()).expect("a connection");
    socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
    TcpStream::from(socket)
}

#[test]
fn host_that_leaks_connections_does_not_lock_others_out() {
    for (threads, is_metrics) in [(1, false), (2, false), (1, true)] {
        let [metrics, _] = free_ports();
        let flags = [
            format!("--ringd-threads={threads}"),
            format!("--listen-metrics-urls=http://{metrics}"),
        ];
        let server = start_with_few_descriptors(&[&flags[0], &flags[1]]);
        let address = if is_metrics { metrics } else { server.client };
        let connect_from = |host: u8| connect_from(host, address);
        let is_served = |mut tcp: &TcpStream| {
            let _ = tcp.write_all(b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n");
            let read = tcp.read(&mut [0; 1_024]).map_err(|it| it.kind());
            assert_ne!(read, Err(ErrorKind::WouldBlock), "neither a response nor an end");
            read.is_ok_and(|len| len > 0)
        };
        let mut leaked = Vec::from_iter((0..LIMIT).map(|_| connect_from(2)));
        leaked.retain(|tcp| is_served(tcp));
        assert!((290..320).contains(&leaked.len()), "{}", leaked.len());
        assert!(is_served(&connect_from(3)));
        leaked.truncate(200);
        let until = Instant::now() + Duration::from_secs(30);
        while !is_served(&connect_from(2)) {
            assert!(Instant::now() < until, "closed connections still count");
        }
    }
}

#[test]
fn lingering_rejected_connections_do_not_exhaust_file_descriptors() {
    let server = start_with_few_descriptors(&[]);
    let descriptors = || {
        let listed = std::fs::read_dir(format!("/proc/{}/fd", server.pid()));
        listed.expect("a running process").count()
    };
    // The server rejects and shuts down each connection, and then lingers until the client closes it too.
    let mut refused = Vec::new();
    let mut most = 0;
    for n in 0..LIMIT + 200 {
        // The client below has another address, or the limit of this host could close its connection.
        let mut tcp = connect_from(2, server.client);
        tcp.write_all(b"nonsense\r\n\r\n").expect("the socket takes it");
        refused.push(tcp);
        if n % 10 == 0 {
            most = most.max(descriptors());
        }
    }
    // The kernel queues all connections at once, so the server may not have accepted most of them yet.
    let until = Instant::now() + Duration::from_secs(30);
    while most <= LIMIT / 2 && Instant::now() < until {
        most = most.max(descriptors());
        std::thread::sleep(Duration::from_millis(1));
    }
    while_serving(&server, |_| ());
    assert!(most > LIMIT / 2, "only {most} descriptors: they do not linger");
    assert!(most < LIMIT - 50, "{most} descriptors of {LIMIT}");
    let log = server.log();
    assert!(!log.iter().any(|line| line.contains("failed to accept")), "{log:#?}");
}

/// Raises the file descriptor limit, and returns how many connections it allows, up to 10,000.
fn connections_max() -> usize {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: plain system calls on a structure of this function.
    unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit);
        limit.rlim_cur = limit.rlim_max.min(65_536);
        libc::setrlimit(libc::RLIMIT_NOFILE, &limit);
        libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit);
    }
    usize::try_from(limit.rlim_cur).map_or(10_000, |fds| fds.saturating_sub(500).min(10_000))
}

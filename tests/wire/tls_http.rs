//! HTTPS requests on the client port get the same responses as from a real etcd, over HTTP/1.1 and HTTP/2.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, Request};
use ringd::tls::authority::{Issued, Order};
use ringd::tls::dial;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::block_on;
use crate::gateway::{dechunk, normal};
use crate::http::get;
use crate::server::{CLIENT, Kind, TIMEOUT, etcd_or_skip, kinds};
use crate::tls::{Pki, start};

/// Method, path and body of the requests to compare. The comparison ignores the date and the framing headers.
const REQUESTS: &[(&str, &str, &str)] = &[
    ("GET", "/health", ""),
    ("GET", "/health?serializable=true", ""),
    ("POST", "/health", ""),
    ("GET", "/livez?verbose", ""),
    ("GET", "/readyz", ""),
    ("GET", "/readyz/linearizable_read", ""),
    ("GET", "/version", ""),
    ("POST", "/version", "{}"),
    ("GET", "/nonsense", ""),
    ("OPTIONS", "/health", ""),
    ("POST", "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("POST", "/v3/kv/range", r#"{"key":"Zm9v"}"#),
    ("POST", "/v3/kv/range", "nonsense"),
    ("GET", "/v3/kv/range", ""),
    ("POST", "/v3/nonsense", "{}"),
    ("GET", "//health", ""),
    ("POST", "//v3/kv/range", r#"{"key":"Zm9v"}"#),
    ("GET", "/%68ealth", ""),
    ("POST", "/v3/kv%2Frange", r#"{"key":"Zm9v"}"#),
];
const WATCH: &str = r#"{"create_request":{"key":"Zm9v","start_revision":"1"}}"#;

#[derive(Debug, PartialEq, Eq)]
struct Response {
    status: u16,
    fields: Vec<(String, String)>,
    body: String,
}

impl Response {
    fn new(status: u16, mut fields: Vec<(String, String)>, body: &str) -> Response {
        let is_chunked = fields.contains(&("transfer-encoding".into(), "chunked".into()));
        let body = if is_chunked { dechunk(body) } else { body.to_owned() };
        let volatile = ["date", "content-length", "transfer-encoding", "connection"];
        fields.retain(|(name, _)| !volatile.contains(&name.as_str()));
        fields.sort();
        // etcd lists health checks in Go's random map order.
        let mut lines: Vec<&str> = body.split_inclusive('\n').collect();
        lines.sort_unstable();
        Response { status, fields, body: normal(&lines.concat()) }
    }
}

struct Client<'a> {
    pki: &'a Pki,
    own: &'a Issued,
    addr: SocketAddr,
}

impl Client<'_> {
    /// Sends one HTTP/1.1 request. Reads `lines` JSON lines of the response, or all of it if `lines` is 0.
    fn http1(&self, method: &str, path: &str, host: &str, body: &str, lines: usize) -> Response {
        let socket = std::net::TcpStream::connect(self.addr).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let config = self.pki.client(Some(self.own)).config();
        let mut stream = dial(config, "127.0.0.1", socket).unwrap();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = Vec::new();
        let mut chunk = [0; 4096];
        let json_lines = |response: &[u8]| {
            response.split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"{")).count()
        };
        while lines == 0 || json_lines(&response) < lines || !response.ends_with(b"\n\r\n") {
            match stream.read(&mut chunk).unwrap() {
                0 => break,
                got => response.extend_from_slice(&chunk[..got]),
            }
        }
        let response = String::from_utf8(response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").expect("headers and a body");
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let fields = head.lines().filter_map(|line| line.split_once(": "));
        let fields = fields.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()));
        Response::new(status, fields.collect(), body)
    }

    /// Like [`Self::http1`], but over HTTP/2.
    fn http2(&self, method: &str, path: &str, host: &str, body: &str, lines: usize) -> Response {
        let exchange = async {
            let tcp = TcpStream::connect(self.addr).await.unwrap();
            let mut config = Arc::unwrap_or_clone(self.pki.client(Some(self.own)).config());
            config.alpn_protocols = vec![b"h2".to_vec()];
            let name = ServerName::try_from("127.0.0.1").unwrap();
            let tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap();
            assert_eq!(tls.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
            let (h2, connection) = h2::client::handshake(tls).await.unwrap();
            tokio::spawn(connection);
            let mut request = Request::builder()
                .method(Method::from_bytes(method.as_bytes()).unwrap())
                .uri(format!("https://{host}{path}"));
            if !body.is_empty() {
                request = request.header("content-type", "application/json");
            }
            let request = request.body(()).unwrap();
            let mut h2 = h2.ready().await.unwrap();
            let (response, mut send) = h2.send_request(request, body.is_empty()).unwrap();
            if !body.is_empty() {
                send.send_data(Bytes::copy_from_slice(body.as_bytes()), true).unwrap();
            }
            let (head, mut stream) = response.await.unwrap().into_parts();
            let mut received = Vec::new();
            let newlines = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'\n').count();
            while lines == 0 || newlines(&received) < lines {
                let Some(chunk) = stream.data().await else { break };
                let chunk = chunk.unwrap();
                stream.flow_control().release_capacity(chunk.len()).unwrap();
                received.extend_from_slice(&chunk);
            }
            let body = String::from_utf8(received).unwrap();
            Response::new(head.status.as_u16(), fields(&head.headers), &body)
        };
        block_on(async {
            tokio::time::timeout(TIMEOUT, exchange).await.expect("a response before the timeout")
        })
    }
}

fn fields(map: &HeaderMap) -> Vec<(String, String)> {
    let pair = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
        (name.to_string(), value.to_str().unwrap().to_owned())
    };
    map.iter().map(pair).collect()
}

fn pki() -> (Pki, Issued) {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let own = pki.issue("own", &Order::new("own", &[]));
    (pki, own)
}

#[test]
fn https_responses_match_etcd() {
    if etcd_or_skip("https").is_none() {
        return;
    }
    let (pki, own) = pki();
    let servers = [Kind::Ringd, Kind::Etcd].map(|kind| start(kind, &pki.mutual()));
    let [ringd, etcd] =
        [0, 1].map(|index| Client { pki: &pki, own: &own, addr: servers[index].client });
    // etcd sets some of its versions only a while after startup.
    while !etcd.http1("GET", "/version", "x", "", 0).body.contains("\"storage\":\"3.7.0\"") {}
    for (method, path, body) in REQUESTS {
        let by_http1 = |client: &Client<'_>| client.http1(method, path, "any", body, 0);
        assert_eq!(by_http1(&ringd), by_http1(&etcd), "{method} {path}");
        let by_http2 = |client: &Client<'_>| client.http2(method, path, "any", body, 0);
        assert_eq!(by_http2(&ringd), by_http2(&etcd), "{method} {path} by HTTP/2");
    }
    let watches = [&ringd, &etcd].map(|client| {
        let by_http1 = client.http1("POST", "/v3/watch", "any", WATCH, 2);
        let by_http2 = client.http2("POST", "/v3/watch", "any", WATCH, 2);
        assert_eq!(by_http2.body.lines().count(), 2, "{by_http2:?}");
        (by_http1, by_http2)
    });
    assert_eq!(watches[0], watches[1]);
    for client in [&ringd, &etcd] {
        for metrics in [
            client.http1("GET", "/metrics", "any", "", 0),
            client.http2("GET", "/metrics", "any", "", 0),
        ] {
            assert_eq!(metrics.status, 200);
            assert!(metrics.body.contains("etcd_server_has_leader 1"));
        }
    }
}

#[test]
fn host_whitelist_does_not_apply_over_tls() {
    let (pki, own) = pki();
    let mut args = pki.mutual();
    args.push("--host-whitelist=good.example".to_owned());
    for kind in kinds() {
        let server = start(kind, &args);
        let client = Client { pki: &pki, own: &own, addr: server.client };
        for host in ["good.example", "evil.example"] {
            assert_eq!(client.http1("GET", "/health", host, "", 0).status, 200, "{kind}");
            assert_eq!(client.http2("GET", "/health", host, "", 0).status, 200, "{kind}");
            let range = client.http1("POST", "/v3/kv/range", host, r#"{"key":"YQ=="}"#, 0);
            assert_eq!(range.status, 200, "{kind}: {range:?}");
        }
    }
}

#[test]
fn urls_with_and_without_tls_share_a_port() {
    let (pki, own) = pki();
    let mut args = pki.mutual();
    args.push(format!("--listen-client-urls=https://{CLIENT},http://{CLIENT}"));
    for kind in kinds() {
        let server = start(kind, &args);
        let client = Client { pki: &pki, own: &own, addr: server.client };
        assert_eq!(client.http1("GET", "/health", "x", "", 0).status, 200, "{kind}");
        assert_eq!(client.http2("GET", "/health", "x", "", 0).status, 200, "{kind}");
        assert_eq!(get(server.client, "/health").status, 200, "{kind}");
        block_on(async {
            let client = crate::client::Client::connect(server.client).await;
            let put =
                ringd::proto::etcdserverpb::PutRequest { key: "a".into(), ..Default::default() };
            assert_eq!(client.call("/etcdserverpb.KV/Put", &put).await.code(), 0, "{kind}");
        });
    }
}

#[test]
fn separate_https_listener_serves_http1_and_http2() {
    let (pki, own) = pki();
    for kind in kinds() {
        let [_, addr] = crate::ports::free_ports();
        let mut args = pki.mutual();
        args.push(format!("--listen-client-http-urls=https://{addr}"));
        let _server = start(kind, &args);
        let client = Client { pki: &pki, own: &own, addr };
        let range = r#"{"key":"YQ=="}"#;
        assert_eq!(client.http1("GET", "/health", "x", "", 0).status, 200, "{kind}");
        assert_eq!(client.http2("GET", "/health", "x", "", 0).status, 200, "{kind}");
        assert_eq!(client.http2("POST", "/v3/kv/range", "x", range, 0).status, 200, "{kind}");
    }
}

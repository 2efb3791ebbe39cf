//! The console's HTTP server: one request on each connection, and a thread for each.
//!
//! The token is the first part of every path. The host must be a name of loopback, so that no other site can point its
//! own name here and read the responses.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};

use super::api::Api;
use crate::shell::client::socket::Timed;

const CONNECTIONS_MAX: usize = 64;
/// A key in a query may be long, and each of its bytes may take six.
const HEAD_BYTES_MAX: usize = 256 << 10;
/// The time in which a request must arrive, and in which a response must be read.
const TIMEOUT: Duration = Duration::from_secs(10);

const FILES: [(&str, &str, &str); 4] = [
    ("", "text/html", include_str!("page/index.html")),
    ("console.css", "text/css", include_str!("page/console.css")),
    ("console.js", "text/javascript", include_str!("page/console.js")),
    ("charts.js", "text/javascript", include_str!("page/charts.js")),
];

const HEADERS: &str = "Cache-Control: no-store\r\nConnection: close\r\nReferrer-Policy: no-referrer\r\n\
                       X-Content-Type-Options: nosniff\r\nCross-Origin-Resource-Policy: same-origin\r\n\
                       Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; \
                       connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                       require-trusted-types-for 'script'\r\n";

/// The status, the content type and the body.
type Response = (&'static str, &'static str, String);

pub fn serve(listener: &TcpListener, token: String, api: Api) -> ! {
    // Each connection's thread holds a reference, so the count of references limits the threads.
    let shared = Arc::new((token, api));
    loop {
        match listener.accept() {
            Ok((stream, _)) if Arc::strong_count(&shared) <= CONNECTIONS_MAX => {
                let shared = shared.clone();
                let _ = std::thread::Builder::new()
                    .spawn(move || exchange(stream, &shared.0, &shared.1));
            }
            _ => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

fn exchange(socket: TcpStream, token: &str, api: &Api) -> io::Result<()> {
    let mut stream = Timed { socket, deadline: Instant::now() + TIMEOUT };
    let (mut head, mut len) = (vec![0; HEAD_BYTES_MAX], 0);
    let (status, content_type, body) = loop {
        match stream.read(&mut head[len..])? {
            0 => return Ok(()),
            more => len += more,
        }
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(&head[..len]) {
            Ok(httparse::Status::Complete(_)) => break respond(&request, token, api),
            Ok(httparse::Status::Partial) if len < head.len() => {}
            _ => break refusal("400 Bad Request", "The request is malformed or too long."),
        }
    };
    let start =
        format!("HTTP/1.1 {status}\r\nContent-Type: {content_type}; charset=utf-8\r\n{HEADERS}");
    stream.deadline = Instant::now() + TIMEOUT;
    stream.write_all(format!("{start}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
}

fn refusal(status: &'static str, text: &str) -> Response {
    (status, "text/plain", format!("{text}\n"))
}

fn respond(request: &httparse::Request<'_, '_>, token: &str, api: &Api) -> Response {
    let hosts = request.headers.iter().filter(|header| header.name.eq_ignore_ascii_case("host"));
    if !matches!(Vec::from_iter(hosts)[..], [host] if is_loopback(host.value)) {
        return refusal(
            "403 Forbidden",
            "The console serves only the hosts 127.0.0.1, [::1] and localhost.",
        );
    }
    let target = request.path.unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // Comparing hashes takes a time that tells nothing about the token.
    let parts = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    let Some((_, name)) = parts.filter(|(given, _)| Sha256::digest(given) == Sha256::digest(token))
    else {
        return refusal("403 Forbidden", "Open the whole URL that `ringd console` has printed.");
    };
    if request.method != Some("GET") {
        return refusal("405 Method Not Allowed", "The console is read-only.");
    }
    if let Some((_, content_type, content)) = FILES.iter().find(|(known, ..)| *known == name) {
        return ("200 OK", content_type, (*content).to_owned());
    }
    match name.strip_prefix("api/").and_then(|name| api.respond(name, query)) {
        Some(json) => ("200 OK", "application/json", json.to_string()),
        None => refusal("404 Not Found", "There is no such page."),
    }
}

/// Any port is accepted, because an SSH tunnel may change it.
fn is_loopback(host: &[u8]) -> bool {
    let is_port = |rest: &[u8]| {
        rest.strip_prefix(b":").is_some_and(|port| port.iter().all(u8::is_ascii_digit))
    };
    let names = ["127.0.0.1", "[::1]", "localhost"];
    names
        .iter()
        .filter_map(|name| host.strip_prefix(name.as_bytes()))
        .any(|rest| rest.is_empty() || is_port(rest))
}

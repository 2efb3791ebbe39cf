//! Tests that connect a client and a server session in memory, without sockets.

use std::io::Write;
use std::sync::Arc;

use super::authority::{Authority, Issued, Order};
use super::*;

pub(super) fn content(path: &str, bytes: impl Into<Vec<u8>>) -> Content {
    Content { path: path.to_owned(), bytes: bytes.into() }
}

pub(super) fn pair(issued: &Issued) -> Pair {
    Pair {
        certificate: content("cert.pem", issued.certificate.clone()),
        key: content("key.pem", issued.key.clone()),
    }
}

/// Builds the TLS files for one side from an optional certificate and an optional trusted CA.
pub(super) fn files(own: Option<&Issued>, trusted: Option<&Authority>) -> Contents {
    Contents {
        certificate: own.map(pair),
        trusted: trusted.map(|authority| content("ca.pem", authority.certificate())),
        ..Contents::default()
    }
}

pub(super) fn material(contents: &Contents, rules: &Rules, policy: &Policy) -> Material {
    Material::new(contents, rules, policy).unwrap()
}

pub(super) fn plain(contents: &Contents) -> Material {
    material(contents, &Rules::default(), &Policy::default())
}

/// The outcome of a handshake as both ends see it.
pub(super) struct Outcome {
    pub(super) server: Result<Session, String>,
    pub(super) client: Result<Session, String>,
}

pub(super) fn handshake(server: &Material, client: &Material, host: &str) -> Outcome {
    let config = server.server.clone().expect("a server with a certificate");
    let mut server = Ok(Session::accept(config).unwrap());
    let mut client = Ok(Session::dial(client.client.clone(), host).unwrap());
    for _ in 0..8 {
        pass(&mut client, &mut server);
        pass(&mut server, &mut client);
    }
    Outcome { server, client }
}

/// Delivers the pending output of `from` to `to`.
fn pass(from: &mut Result<Session, String>, to: &mut Result<Session, String>) {
    let mut bytes = Vec::new();
    if let Ok(from) = from {
        from.take_output(&mut bytes);
    }
    feed(to, &bytes);
}

fn feed(to: &mut Result<Session, String>, bytes: &[u8]) {
    let Ok(session) = to else { return };
    let mut rest = bytes;
    while !rest.is_empty() {
        if let Err(error) = session.feed(&mut rest) {
            *to = Err(describe(&error));
            return;
        }
    }
}

pub(super) fn server_error(outcome: Outcome) -> String {
    outcome.server.expect_err("the server refuses")
}

pub(super) fn client_error(outcome: Outcome) -> String {
    outcome.client.expect_err("the client refuses")
}

/// The server's and the client's end of a connection.
pub(crate) fn sessions() -> (Session, Session) {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let server = plain(&files(Some(&own), None));
    let client = plain(&files(None, Some(&authority)));
    let Outcome { server, client } = handshake(&server, &client, "localhost");
    (server.unwrap(), client.unwrap())
}

#[test]
fn data_of_any_size_round_trips_in_both_directions() {
    let (mut server, mut client) = sessions();
    for size in [0, 1, 300, 16_384, 16_385, 300_000] {
        let said: Vec<u8> = (0..size).map(|n| n as u8).collect();
        for (from, to) in [(true, "server"), (false, "client")] {
            let (from, to_end) =
                if from { (&mut client, &mut server) } else { (&mut server, &mut client) };
            let mut wire = said.clone();
            from.seal(&mut wire).unwrap();
            assert!(size == 0 || wire != said);
            let (mut heard, mut window) = (Vec::new(), [0; 4096]);
            // Deliver the ciphertext in chunks, as a socket would.
            for chunk in wire.chunks(5_000) {
                let mut rest = chunk;
                while !rest.is_empty() {
                    to_end.feed(&mut rest).unwrap();
                    loop {
                        let read = to_end.read(&mut window);
                        heard.extend_from_slice(&window[..read]);
                        if read == 0 {
                            break;
                        }
                    }
                }
            }
            assert!(heard == said, "{size} bytes to the {to}");
        }
    }
    let mut last = Vec::new();
    client.close();
    client.take_output(&mut last);
    server.feed(&mut &last[..]).unwrap();
    assert!(server.has_ended());
}

#[test]
fn server_with_ca_requires_client_certificate_from_that_ca() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["127.0.0.1"]));
    let server = plain(&files(Some(&own), Some(&authority)));

    let with = handshake(&server, &plain(&files(Some(&own), Some(&authority))), "127.0.0.1");
    let certificate = with.server.unwrap().certificate().unwrap();
    assert_eq!(certificate.common_name, "server");
    assert_eq!(certificate.names(), "127.0.0.1");

    let without = handshake(&server, &plain(&files(None, Some(&authority))), "127.0.0.1");
    assert_eq!(server_error(without), "tls: client didn't provide a certificate");

    let mut other = Authority::new("other");
    let untrusted = other.issue(&Order::new("server", &["127.0.0.1"]));
    let with_untrusted =
        handshake(&server, &plain(&files(Some(&untrusted), Some(&authority))), "127.0.0.1");
    assert!(server_error(with_untrusted).ends_with("signed by unknown authority"));
}

#[test]
fn expired_certificate_is_rejected_by_client_and_server() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("own", &["localhost"]));
    let old = authority.issue(&Order { has_expired: true, ..Order::new("old", &["localhost"]) });
    let good = plain(&files(Some(&own), Some(&authority)));
    let bad = plain(&files(Some(&old), Some(&authority)));
    let error = server_error(handshake(&good, &bad, "localhost"));
    assert!(error.contains("expired"), "{error}");
    let error = client_error(handshake(&bad, &good, "localhost"));
    assert!(error.contains("expired"), "{error}");
}

#[test]
fn client_rejects_server_with_wrong_host_name() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["a.example", "10.0.0.1"]));
    let server = plain(&files(Some(&own), None));
    let client = plain(&files(None, Some(&authority)));
    let error = client_error(handshake(&server, &client, "b.example"));
    assert!(error.contains("b.example") && error.contains("a.example"), "{error}");
    assert!(handshake(&server, &client, "10.0.0.1").client.is_ok());
    let nobody = plain(&Contents::default());
    let error = client_error(handshake(&server, &nobody, "a.example"));
    assert!(error.contains("no trusted certificate"), "{error}");
}

#[test]
fn revoked_certificates_are_rejected_by_client_and_server() {
    let mut authority = Authority::new("ca");
    let good = authority.issue(&Order::new("good", &["localhost"]));
    let bad = authority.issue(&Order::new("bad", &["localhost"]));
    // The last serial number has the bytes of a byte-order mark.
    let (der, pem) = authority.revoke(&[bad.serial, 0x80, 0xef_bbbf]);
    for list in [der, pem.into_bytes()] {
        let with_list = |own| Contents {
            revoked: Some(content("crl", list.clone())),
            ..files(Some(own), Some(&authority))
        };
        let without = |own| plain(&files(Some(own), Some(&authority)));
        let strict = plain(&with_list(&good));
        assert!(handshake(&strict, &without(&good), "localhost").server.is_ok());
        let error = server_error(handshake(&strict, &without(&bad), "localhost"));
        assert_eq!(error, "transport: certificate serial 02 revoked");
        let error = client_error(handshake(&without(&bad), &strict, "localhost"));
        assert_eq!(error, "transport: certificate serial 02 revoked");
    }
}

#[test]
fn only_allowed_common_names_and_hosts_are_accepted() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let client = authority.issue(&Order::new("alice", &["*.clients.example", "10.0.0.5"]));
    let client = plain(&files(Some(&client), Some(&authority)));
    let list = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let server =
        |rules: &Rules| material(&files(Some(&own), Some(&authority)), rules, &Policy::default());
    let by_name = |names: &[&str]| server(&Rules { allowed_cns: list(names), ..Rules::default() });
    assert!(handshake(&by_name(&["bob", "alice"]), &client, "localhost").server.is_ok());
    let error = server_error(handshake(&by_name(&["bob"]), &client, "localhost"));
    assert!(
        error.contains("its common name \"alice\" is not among the allowed ones (bob)"),
        "{error}"
    );

    let by_host =
        |names: &[&str]| server(&Rules { allowed_hostnames: list(names), ..Rules::default() });
    for allowed in ["a.clients.example", "10.0.0.5"] {
        assert!(handshake(&by_host(&["x.example", allowed]), &client, "localhost").server.is_ok());
    }
    for other in ["clients.example", "a.b.clients.example", "10.0.0.6"] {
        let error = server_error(handshake(&by_host(&[other]), &client, "localhost"));
        assert!(error.contains("*.clients.example, 10.0.0.5") && error.contains(other), "{error}");
    }
}

#[test]
fn tls_version_limits_apply_to_client_and_server() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let contents = files(Some(&own), Some(&authority));
    let of = |min, max| {
        let policy = Policy::new(min, max, Vec::new()).unwrap();
        material(&contents, &Rules::default(), &policy)
    };
    let (old, new) = (of(Version::Tls12, Version::Tls12), of(Version::Tls13, Version::Tls13));
    let both = of(Version::Tls12, Version::Tls13);
    for (server, client) in [(&old, &both), (&both, &old), (&new, &both), (&both, &new)] {
        let outcome = handshake(server, client, "localhost");
        assert!(outcome.server.is_ok() && outcome.client.is_ok());
    }
    let error = server_error(handshake(&new, &old, "localhost"));
    assert!(error.to_lowercase().contains("version"), "{error}");
}

#[test]
fn auto_tls_members_accept_self_signed_certificates() {
    let made = self_signed(&["127.0.0.1".to_owned()], 1, 1_700_000_000).unwrap();
    assert_eq!(made.not_after_s, 1_700_000_000 + 365 * 86_400);
    let now_s = 1_790_000_000;
    let made = self_signed(&["127.0.0.1".to_owned()], 20, now_s).unwrap();
    let own = Issued { certificate: made.certificate, key: made.key, serial: 0 };
    let rules = Rules { is_self_signed: true, ..Rules::default() };
    let member = material(&files(Some(&own), None), &rules, &Policy::default());
    assert_eq!(member.ends, [(Role::Certificate, made.not_after_s)]);
    let outcome = handshake(&member, &member, "10.0.0.1");
    assert!(outcome.server.is_ok() && outcome.client.is_ok());
}

#[test]
fn directly_trusted_certificate_still_needs_the_right_host_and_key_usage() {
    let hosts = ["localhost".to_owned()];
    // The validity period must include the present, because rustls checks it against the wall clock.
    let made = self_signed(&hosts, 100, 1_600_000_000).unwrap();
    let own = Issued { certificate: made.certificate, key: made.key, serial: 0 };
    let trusting = Contents {
        trusted: Some(content("ca.pem", own.certificate.clone())),
        ..Contents::default()
    };
    let server = plain(&files(Some(&own), None));
    let outcome = handshake(&server, &plain(&trusting), "localhost");
    assert!(outcome.client.is_ok(), "{:?}", outcome.client.err());
    let elsewhere = client_error(handshake(&server, &plain(&trusting), "other.example"));
    assert!(elsewhere.contains("other.example"), "{elsewhere}");
    // The certificate is valid only for servers, so it is rejected as a client certificate.
    let both = Contents { certificate: Some(pair(&own)), ..trusting };
    let error = server_error(handshake(&plain(&both), &plain(&both), "localhost"));
    assert_eq!(error, "it is not valid for this purpose");
}

#[test]
fn plaintext_on_tls_port_gets_a_specific_error() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let server = plain(&files(Some(&own), None)).server.unwrap();
    for hello in [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], b"GET /health HTTP/1.1\r\n\r\n"] {
        let mut session = Ok(Session::accept(server.clone()).unwrap());
        feed(&mut session, hello);
        let error = session.unwrap_err();
        assert!(error.contains("plaintext was sent to a TLS port"), "{error}");
    }
}

#[test]
fn corrupt_handshake_never_panics() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let contents = files(Some(&own), Some(&authority));
    let (server, client) = (plain(&contents), plain(&contents));
    let mut generator = seeded::Random::new(1);
    let mut random = move || (generator.next_u64() >> 33) as usize;
    for _ in 0..200 {
        let mut to = Ok(Session::accept(server.server.clone().unwrap()).unwrap());
        let mut from = Ok(Session::dial(client.client.clone(), "localhost").unwrap());
        for _ in 0..3 {
            let mut bytes = Vec::new();
            if let Ok(from) = &mut from {
                from.take_output(&mut bytes);
            }
            // Flip one bit of the handshake flight, or truncate the flight.
            if !bytes.is_empty() {
                let at = random() % bytes.len();
                if random() % 3 == 0 {
                    bytes.truncate(at);
                } else {
                    bytes[at] ^= 1 << (random() % 8);
                }
            }
            feed(&mut to, &bytes);
            std::mem::swap(&mut to, &mut from);
        }
    }
}

#[test]
fn invalid_tls_file_is_rejected_with_its_path() {
    let mut authority = Authority::new("ca");
    let (own, other) =
        (authority.issue(&Order::new("a", &[])), authority.issue(&Order::new("b", &[])));
    let error = |contents: &Contents| {
        Material::new(contents, &Rules::default(), &Policy::default()).unwrap_err()
    };
    let with_pair = |certificate: &str, key: &str| {
        error(&Contents {
            certificate: Some(Pair {
                certificate: content("cert.pem", certificate),
                key: content("key.pem", key),
            }),
            ..Contents::default()
        })
    };
    assert_eq!(
        with_pair(&own.certificate, &other.key),
        "cert.pem with key.pem: the private key does not belong to the certificate"
    );
    let half = &own.certificate[..own.certificate.len() / 2];
    for broken in ["", half, "-----BEGIN CERTIFICATE-----\nnonsense\n-----END CERTIFICATE-----\n"] {
        assert!(with_pair(broken, &own.key).starts_with("cert.pem: "));
    }
    let key = with_pair(&own.certificate, "");
    assert!(key.starts_with("key.pem: contains no readable private key"), "{key}");

    // A file with two CA certificates, the second only half written.
    let torn = format!("{}{half}", authority.certificate());
    let trusted = |bytes: &str| {
        error(&Contents { trusted: Some(content("ca.pem", bytes)), ..Contents::default() })
    };
    assert!(trusted(&torn).starts_with("ca.pem: "), "{}", trusted(&torn));
    assert_eq!(trusted("nothing"), "ca.pem: contains no certificate");
    let (der, pem) = authority.revoke(&[1]);
    for broken in [&der[..der.len() - 1], &pem.as_bytes()[..pem.len() / 2], b""] {
        let revoked = Some(content("crl.pem", broken));
        let line = error(&Contents { revoked, ..Contents::default() });
        assert!(line.starts_with("crl.pem: "), "{line}");
    }
}

#[test]
fn blocking_client_sends_valid_client_hello() {
    let mut authority = Authority::new("ca");
    let own = authority.issue(&Order::new("server", &["localhost"]));
    let config = plain(&files(None, Some(&authority))).client;
    let mut sent = Vec::new();
    let socket = (std::io::empty(), &mut sent);
    let mut stream = dial(config, "localhost", Halves(socket.0, socket.1)).unwrap();
    // The write fails because no server responds.
    stream.write_all(b"hello").unwrap_err();
    drop(stream);
    let server = plain(&files(Some(&own), None)).server.unwrap();
    let mut session = Ok(Session::accept(Arc::clone(&server)).unwrap());
    feed(&mut session, &sent);
    assert!(session.is_ok_and(|session| session.server_name() == "localhost"));
}

struct Halves<'a>(std::io::Empty, &'a mut Vec<u8>);

impl std::io::Read for Halves<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(buffer)
    }
}

impl std::io::Write for Halves<'_> {
    fn write(&mut self, data: &[u8]) -> std::io::Result<usize> {
        self.1.write(data)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

//! Tests TLS on the client port, with real sockets and a real etcdctl, and compares with a real etcd.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Instant;

use ringd::tls::authority::{Authority, Issued, Order};
use ringd::tls::{Content, Contents, Material, Pair, Policy, Rules, Version, dial};
use rustls::ClientConfig;
use tempfile::TempDir;

use crate::ports::free_ports;
use crate::server::{Kind, Server, TIMEOUT, kinds, run_to_end, skip, tool};

/// A test CA, and a temporary directory with its certificate and the certificates that it issues.
pub struct Pki {
    dir: TempDir,
    authority: Authority,
}

impl Pki {
    pub fn new() -> Pki {
        let pki = Pki { dir: TempDir::new().unwrap(), authority: Authority::new("test ca") };
        std::fs::write(pki.path("ca.pem"), pki.authority.certificate()).unwrap();
        pki
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    /// Issues a certificate, and writes `<file>.pem` and `<file>-key.pem`.
    pub fn issue(&mut self, file: &str, order: &Order<'_>) -> Issued {
        let issued = self.authority.issue(order);
        self.write(file, &issued);
        issued
    }

    fn write(&self, file: &str, issued: &Issued) {
        std::fs::write(self.path(&format!("{file}.pem")), &issued.certificate).unwrap();
        std::fs::write(self.path(&format!("{file}-key.pem")), &issued.key).unwrap();
    }

    /// Returns `--<flag>=<path of file>`.
    pub fn flag(&self, flag: &str, file: &str) -> String {
        format!("--{flag}={}", self.path(file).display())
    }

    /// Returns the server flags for mutual TLS with the certificate named `server`.
    pub fn mutual(&self) -> Vec<String> {
        vec![
            self.flag("cert-file", "server.pem"),
            self.flag("key-file", "server-key.pem"),
            self.flag("trusted-ca-file", "ca.pem"),
            "--client-cert-auth".to_owned(),
        ]
    }

    pub fn client(&self, own: Option<&Issued>) -> TlsClient {
        TlsClient::new(own, Some(self.authority.certificate()), Policy::default())
    }
}

pub fn start(kind: Kind, args: &[String]) -> Server {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    Server::start_tls(kind, &args)
}

/// A minimal TLS client that sends raw HTTP/1.1 requests.
pub struct TlsClient(Material);

impl TlsClient {
    fn new(own: Option<&Issued>, trusted: Option<String>, policy: Policy) -> TlsClient {
        let content = |text: &str| Content { path: "of the test".to_owned(), bytes: text.into() };
        let contents = Contents {
            client_certificate: own
                .map(|own| Pair { certificate: content(&own.certificate), key: content(&own.key) }),
            trusted: trusted.as_deref().map(content),
            ..Contents::default()
        };
        let rules = Rules {
            is_self_signed: trusted.is_none(),
            protocols: vec![b"http/1.1"],
            ..Rules::default()
        };
        TlsClient(Material::new(&contents, &rules, &policy).unwrap())
    }

    pub fn config(&self) -> Arc<ClientConfig> {
        self.0.client.clone()
    }

    /// Sends a GET request, and returns the raw response or an error message.
    fn get(&self, at: SocketAddr, path: &str) -> Result<String, String> {
        let socket = TcpStream::connect(at).map_err(|error| error.to_string())?;
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut stream = dial(self.0.client.clone(), "127.0.0.1", socket)?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        let mut response = Vec::new();
        let done = stream
            .write_all(request.as_bytes())
            .and_then(|()| stream.read_to_end(&mut response).map(drop));
        done.map_err(|error| error.to_string())?;
        let response = String::from_utf8(response).unwrap();
        if response.is_empty() { Err("closed without a response".to_owned()) } else { Ok(response) }
    }

    pub fn is_served(&self, at: SocketAddr) -> bool {
        self.get(at, "/version").is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    }
}

/// Polls `look` until it returns a value. Panics on timeout.
fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

fn wait_for_line(server: &Server, parts: &[&str]) -> String {
    let has = |line: &String| parts.iter().all(|part| line.contains(part));
    wait_for(&format!("a line with {parts:?}"), || server.log().into_iter().find(has))
}

fn etcdctl(server: &Server, options: &[String], command: &[&str]) -> Option<Output> {
    let mut etcdctl = Command::new(tool("etcdctl")?);
    // Later options win, so a caller can pass a shorter timeout.
    etcdctl.arg(format!("--endpoints=https://{}", server.client)).arg("--command-timeout=20s");
    Some(etcdctl.args(options).args(command).output().expect("etcdctl runs"))
}

fn text(output: &[u8]) -> String {
    String::from_utf8_lossy(output).into_owned()
}

#[test]
fn etcdctl_works_over_mutual_tls() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["localhost", "127.0.0.1"]));
    pki.issue("alice", &Order::new("alice", &[]));
    let trusting = pki.flag("cacert", "ca.pem");
    let own = [trusting.clone(), pki.flag("cert", "alice.pem"), pki.flag("key", "alice-key.pem")];
    for kind in kinds() {
        let server = start(kind, &pki.mutual());
        let run = |options: &[String], command: &[&str]| etcdctl(&server, options, command);
        let Some(put) = run(&own, &["put", "greeting", "hello"]) else {
            return skip(
                "etcdctl over TLS",
                "no etcdctl (tests/tools/build makes it, and needs Go)",
            );
        };
        assert_eq!(text(&put.stdout), "OK\n", "{kind}: {}", text(&put.stderr));
        let get = run(&own, &["get", "greeting"]).unwrap();
        assert_eq!(text(&get.stdout), "greeting\nhello\n", "{kind}");
        let large = "x".repeat(1_000_000);
        let put = run(&own, &["put", "large", &large[..100_000]]).unwrap();
        assert!(put.status.success(), "{kind}: {}", text(&put.stderr));
        let get = run(&own, &["get", "large", "--print-value-only"]).unwrap();
        assert_eq!(text(&get.stdout).trim(), &large[..100_000], "{kind}");
        let health = run(&own, &["endpoint", "health"]).unwrap();
        assert!(text(&health.stdout).contains("is healthy"), "{kind}");
        let options = [trusting.clone(), "--dial-timeout=1s".to_owned()];
        let without = run(&options, &["--command-timeout=1s", "get", "greeting"]).unwrap();
        assert!(!without.status.success(), "{kind} takes a client without a certificate");
    }
}

#[test]
fn response_that_fills_the_socket_arrives_whole_over_tls() {
    const VALUES: usize = 16;
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let client = pki.issue("own", &Order::new("own", &[]));
    let (client, server) = (pki.client(Some(&client)), start(Kind::Ringd, &pki.mutual()));
    let post = |path: &str, body: String, pause_ms: u64| {
        let socket = TcpStream::connect(server.client).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut stream = dial(client.config(), "127.0.0.1", socket).unwrap();
        let head = format!("POST {path} HTTP/1.1\r\nHost: a\r\nConnection: close");
        write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        stream.flush().unwrap();
        std::thread::sleep(std::time::Duration::from_millis(pause_ms));
        std::io::read_to_string(stream).unwrap()
    };
    let value = "Z".repeat(1 << 20);
    for letter in ('a'..='z').take(VALUES) {
        post("/v3/kv/put", format!(r#"{{"key":"aaa{letter}","value":"{value}"}}"#), 0);
    }
    let list = post("/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#.to_owned(), 1_000);
    assert_eq!(list.bytes().filter(|byte| *byte == b'Z').count(), VALUES << 20);
}

#[test]
fn client_certificate_common_name_authenticates_user() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    for name in ["root", "alice", "nobody"] {
        pki.issue(name, &Order::new(name, &[]));
    }
    let as_user = |name: &str| {
        [
            pki.flag("cacert", "ca.pem"),
            pki.flag("cert", &format!("{name}.pem")),
            pki.flag("key", &format!("{name}-key.pem")),
        ]
    };
    for kind in kinds() {
        let server = start(kind, &pki.mutual());
        for line in [
            "user add root --no-password",
            "user add alice --no-password",
            "role add root",
            "role add reader",
            "role grant-permission reader readwrite a",
            "user grant-role root root",
            "user grant-role alice reader",
            "auth enable",
        ] {
            let command: Vec<&str> = line.split(' ').collect();
            let Some(done) = etcdctl(&server, &as_user("root"), &command) else {
                return skip(
                    "common names",
                    "no etcdctl (tests/tools/build makes it, and needs Go)",
                );
            };
            assert!(done.status.success(), "{kind}: {line}: {}", text(&done.stderr));
        }
        let put = |user: &str, key: &str| {
            let put = etcdctl(&server, &as_user(user), &["put", key, "x"]).unwrap();
            text(&put.stdout) + &text(&put.stderr)
        };
        assert_eq!(put("alice", "a"), "OK\n", "{kind}");
        assert!(put("alice", "b").contains("permission denied"), "{kind}");
        assert!(!put("nobody", "a").contains("OK"), "{kind}");
        assert_eq!(put("root", "b"), "OK\n", "{kind}");
    }
}

#[test]
fn client_certificate_validation_matches_etcd() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let alice = pki.issue("alice", &Order::new("alice", &["alice.example"]));
    let bob = pki.issue("bob", &Order::new("bob", &["bob.example"]));
    let revoked = pki.issue("eve", &Order::new("eve", &["alice.example"]));
    let old = pki.issue("old", &Order { has_expired: true, ..Order::new("o", &["alice.example"]) });
    let foreign = Authority::new("other").issue(&Order::new("alice", &["alice.example"]));
    let (der, _) = pki.authority.revoke(&[revoked.serial]);
    std::fs::write(pki.path("crl.der"), der).unwrap();
    let mut args = pki.mutual();
    args.push(pki.flag("client-crl-file", "crl.der"));
    args.push("--client-cert-allowed-hostname=x.example,alice.example".to_owned());
    for kind in kinds() {
        let server = start(kind, &args);
        let is_served = |own| pki.client(own).is_served(server.client);
        assert!(is_served(Some(&alice)), "{kind}");
        for (who, own, reason) in [
            ("without a certificate", None, "didn't provide a certificate"),
            ("another name", Some(&bob), "bob.example"),
            ("revoked", Some(&revoked), "certificate serial 04 revoked"),
            ("expired", Some(&old), "expired"),
            ("of another authority", Some(&foreign), "signed by unknown authority"),
        ] {
            assert!(!is_served(own), "{kind} serves a client {who}");
            if kind == Kind::Ringd {
                let parts = ["rejected connection on client endpoint", "127.0.0.1:", reason];
                wait_for_line(&server, &parts);
            }
        }
        assert!(is_served(Some(&alice)), "{kind}");
    }
}

/// etcd has this setting only in its configuration file, so the test covers only ringd.
#[test]
fn only_clients_with_an_allowed_common_name_are_served() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let alice = pki.issue("alice", &Order::new("alice", &["127.0.0.1"]));
    let bob = pki.issue("bob", &Order::new("bob", &["127.0.0.1"]));
    let mut args = pki.mutual();
    args.push("--ringd-client-cert-allowed-cn=carol,alice".to_owned());
    let server = start(Kind::Ringd, &args);
    let is_served = |own| pki.client(Some(own)).is_served(server.client);
    assert!(is_served(&alice));
    assert!(!is_served(&bob));
    let reason = "is not among the allowed ones (carol, alice)";
    wait_for_line(&server, &["rejected connection on client endpoint", "127.0.0.1:", reason]);
    assert!(is_served(&alice));
}

#[test]
fn ghsa_3wh4_j44w_pg92_revoked_certificates_are_rejected_on_every_listener() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let good = pki.issue("good", &Order::new("good", &["127.0.0.1"]));
    let bad = pki.issue("bad", &Order::new("bad", &["127.0.0.1"]));
    let (_, pem) = pki.authority.revoke(&[bad.serial]);
    std::fs::write(pki.path("crl.pem"), pem).unwrap();
    let [metrics, peer] = free_ports();
    let mut args = pki.mutual();
    args.extend([
        pki.flag("client-crl-file", "crl.pem"),
        format!("--listen-metrics-urls=https://{metrics}"),
        format!("--listen-peer-urls=https://{peer}"),
        pki.flag("peer-cert-file", "server.pem"),
        pki.flag("peer-key-file", "server-key.pem"),
        pki.flag("peer-trusted-ca-file", "ca.pem"),
        pki.flag("peer-crl-file", "crl.pem"),
    ]);
    let server = start(Kind::Ringd, &args);
    let get = |own, at| pki.client(Some(own)).get(at, "/metrics");
    for at in [server.client, metrics] {
        assert!(get(&good, at).unwrap().starts_with("HTTP/1.1 200"));
        get(&bad, at).unwrap_err();
        wait_for_line(&server, &["rejected connection on client endpoint", "serial 03 revoked"]);
    }
    get(&bad, peer).unwrap_err();
    wait_for_line(&server, &["rejected connection on peer endpoint", "serial 03 revoked"]);
    assert!(pki.client(Some(&good)).get(peer, "/version").unwrap().starts_with("HTTP/1.1 200"));
}

#[test]
fn ghsa_6vch_q96h_7gc3_stalled_tls_handshake_times_out_without_blocking_others() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let own = pki.issue("own", &Order::new("own", &[]));
    let mut args = pki.mutual();
    args.push("--ringd-tls-handshake-timeout=300ms".to_owned());
    let server = start(Kind::Ringd, &args);
    let mut stalled: Vec<TcpStream> =
        (0..50).map(|_| TcpStream::connect(server.client).unwrap()).collect();
    // Half of the connections send the start of a TLS record and then stall.
    for socket in stalled.iter_mut().step_by(2) {
        socket.write_all(&[0x16, 3, 1, 2, 0, 1]).unwrap();
    }
    // On a busy machine, this client's handshake may hit the timeout too. No other failure is allowed.
    let client = pki.client(Some(&own));
    wait_for("a handshake in time", || {
        let started = Instant::now();
        let is_served = client.is_served(server.client);
        assert!(is_served || started.elapsed().as_millis() >= 300, "refused before the timeout");
        is_served.then_some(())
    });
    for socket in &mut stalled {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut rest = Vec::new();
        // Wait until the server closes the connection, with a FIN or a reset.
        drop(socket.read_to_end(&mut rest));
        assert!(rest.is_empty());
    }
    wait_for_line(&server, &["rejected connection on client endpoint", "handshake timeout"]);
}

#[test]
fn plaintext_on_tls_port_and_tls_on_plaintext_port_are_logged() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let secure = start(Kind::Ringd, &pki.mutual());
    let mut plain = TcpStream::connect(secure.client).unwrap();
    plain.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    plain.set_read_timeout(Some(TIMEOUT)).unwrap();
    drop(plain.read_to_end(&mut Vec::new()));
    wait_for_line(
        &secure,
        &["rejected connection on client endpoint", "plaintext was sent to a TLS port"],
    );
    let insecure = Server::start(Kind::Ringd, &[]);
    pki.client(None).get(insecure.client, "/version").unwrap_err();
    wait_for_line(
        &insecure,
        &["rejected connection on client endpoint", "the other side uses TLS", "127.0.0.1:"],
    );
}

#[test]
fn tls_min_and_max_version_flags_are_enforced() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let args = [
        pki.flag("cert-file", "server.pem"),
        pki.flag("key-file", "server-key.pem"),
        "--tls-min-version=TLS1.3".to_owned(),
    ];
    let of = |min, max| {
        let policy = Policy::new(min, max, Vec::new()).unwrap();
        TlsClient::new(None, Some(pki.authority.certificate()), policy)
    };
    for kind in kinds() {
        let server = start(kind, &args);
        assert!(of(Version::Tls13, Version::Tls13).is_served(server.client), "{kind}");
        assert!(!of(Version::Tls12, Version::Tls12).is_served(server.client), "{kind}");
    }
    let suite = [
        args[0].clone(),
        args[1].clone(),
        "--tls-max-version=TLS1.2".to_owned(),
        "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned(),
    ];
    for kind in kinds() {
        let server = start(kind, &suite);
        assert!(of(Version::Tls12, Version::Tls12).is_served(server.client), "{kind}");
        assert!(!of(Version::Tls13, Version::Tls13).is_served(server.client), "{kind}");
    }
}

#[test]
fn auto_tls_certificate_is_reused_after_restart() {
    let data = TempDir::new().unwrap();
    for kind in kinds() {
        let data_dir = data.path().join(kind.to_string());
        let mut server = Server::start_tls_at(kind, &["--auto-tls"], &data_dir);
        let options =
            ["--insecure-skip-tls-verify", "--insecure-transport=false"].map(str::to_owned);
        if let Some(put) = etcdctl(&server, &options, &["put", "k", "v"]) {
            assert_eq!(text(&put.stdout), "OK\n", "{kind}: {}", text(&put.stderr));
        }
        let made = data_dir.join("fixtures/client");
        let read = |file: &str| std::fs::read(made.join(file)).unwrap();
        let certificate = read("cert.pem");
        let key = read("key.pem");
        // A client can use the generated certificate as its trusted CA.
        let trusted = String::from_utf8(certificate.clone()).unwrap();
        if kind == Kind::Ringd {
            let dialler = TlsClient::new(None, Some(trusted), Policy::default());
            assert!(dialler.is_served(server.client));
        }
        server.stop();
        server.run().unwrap();
        assert_eq!((read("cert.pem"), read("key.pem")), (certificate, key), "{kind}");
    }
}

#[test]
fn changed_tls_files_are_loaded_only_if_key_and_certificate_match() {
    let mut pki = Pki::new();
    pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let old_client = pki.issue("client", &Order::new("client", &[]));
    let mut args = pki.mutual();
    pki.authority.revoke(&[]);
    std::fs::write(pki.path("crl.pem"), pki.authority.revoke(&[]).1).unwrap();
    args.push(pki.flag("client-crl-file", "crl.pem"));
    let server = start(Kind::Ringd, &args);
    assert!(pki.client(Some(&old_client)).is_served(server.client));
    let expiry = |dialler: &TlsClient| {
        let metrics = dialler.get(server.client, "/metrics").unwrap();
        let name = "ringd_tls_certificate_expiry_seconds{file=\"cert-file\"} ";
        let line = metrics.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap().parse::<i64>().unwrap()
    };
    assert!(expiry(&pki.client(Some(&old_client))) > 365 * 86_400);

    // An incomplete update: a new certificate without its key.
    let other = Authority::new("next").issue(&Order::new("server", &["127.0.0.1"]));
    std::fs::write(pki.path("server.pem"), &other.certificate).unwrap();
    let refused = "certificates have changed and cannot be used; still using the old ones";
    let line =
        wait_for_line(&server, &[refused, "the private key does not belong to the certificate"]);
    assert!(line.contains("server.pem"), "{line}");
    assert!(pki.client(Some(&old_client)).is_served(server.client));

    // A complete switch to another CA, which etcd would not reload.
    let old = std::mem::replace(&mut pki, Pki::new());
    let next_server = pki.issue("server", &Order::new("server", &["127.0.0.1"]));
    let next_client = pki.issue("client", &Order::new("client", &[]));
    old.write("server", &next_server);
    std::fs::write(old.path("ca.pem"), pki.authority.certificate()).unwrap();
    wait_for_line(&server, &["certificates have changed; new connections use the new ones"]);
    wait_for("the new certificates", || {
        pki.client(Some(&next_client)).is_served(server.client).then_some(())
    });
    assert!(!old.client(Some(&old_client)).is_served(server.client));
    assert!(!pki.client(Some(&old_client)).is_served(server.client));

    // A newly revoked certificate is rejected without a restart.
    let (_, pem) = pki.authority.revoke(&[next_client.serial]);
    std::fs::write(old.path("crl.pem"), pem).unwrap();
    wait_for("the revocation", || {
        (!pki.client(Some(&next_client)).is_served(server.client)).then_some(())
    });
}

#[test]
fn invalid_tls_files_fail_startup_with_reason() {
    let mut pki = Pki::new();
    pki.issue("a", &Order::new("a", &["127.0.0.1"]));
    pki.issue("b", &Order::new("b", &["127.0.0.1"]));
    std::fs::write(pki.path("empty.pem"), "").unwrap();
    let of = |certificate: &str, key: &str, more: &[String]| -> (Vec<String>, PathBuf) {
        let mut args = vec![pki.flag("cert-file", certificate), pki.flag("key-file", key)];
        args.extend_from_slice(more);
        (args, pki.path(certificate))
    };
    let trusted = |file: &str| [pki.flag("trusted-ca-file", file)];
    for ((args, path), reason) in [
        (of("none.pem", "a-key.pem", &[]), "No such file"),
        (of("a.pem", "b-key.pem", &[]), "the private key does not belong to the certificate"),
        (of("empty.pem", "a-key.pem", &[]), "contains no certificate"),
        (of("a.pem", "a-key.pem", &trusted("empty.pem")), "empty.pem: contains no certificate"),
    ] {
        let home = TempDir::new().unwrap();
        let ended = run_to_end(&mut command(home.path(), &args));
        assert_eq!(ended.status.code(), Some(1), "{ended:?}");
        let last = ended.log.last().unwrap();
        assert!(last.contains(reason), "{last}");
        assert!(last.contains(path.to_str().unwrap()) || reason.contains("empty.pem"), "{last}");
        assert!(!home.path().join("data").exists(), "nothing has been made yet");
    }
}

fn command(home: &Path, args: &[String]) -> Command {
    let [client, peer] = free_ports();
    let mut command = Command::new(Kind::Ringd.binary().unwrap());
    command
        .arg(format!("--data-dir={}", home.join("data").display()))
        .arg(format!("--listen-client-urls=https://{client}"))
        .arg(format!("--advertise-client-urls=https://{client}"))
        .arg(format!("--listen-peer-urls=http://{peer}"))
        .args(args);
    command
}

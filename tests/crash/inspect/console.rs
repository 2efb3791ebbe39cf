//! The console's server.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use super::*;

struct Console {
    process: Child,
    host: String,
    /// The path with the token.
    root: String,
}

impl Console {
    fn start(at: SocketAddr, args: &[&str]) -> Console {
        let mut command = ringd();
        command.env("ETCDCTL_ENDPOINTS", at.to_string()).args(["console", "-w", "json"]).args(args);
        let (mut process, mut line) =
            (command.stdout(Stdio::piped()).spawn().unwrap(), String::new());
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let url: url::Url =
            serde_json::from_str::<Value>(&line).unwrap()["url"].as_str().unwrap().parse().unwrap();
        Console { process, host: url.authority().to_owned(), root: url.path().to_owned() }
    }

    fn send(&self, method: &str, path: &str, headers: &str) -> String {
        let (mut stream, mut response) = (TcpStream::connect(&self.host).unwrap(), String::new());
        stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n").as_bytes()).unwrap();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    fn api(&self, path: &str) -> Value {
        let response =
            self.send("GET", &format!("{}api/{path}", self.root), "Host: localhost:1\r\n");
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).expect(&response)
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[test]
fn console_needs_its_token_and_a_loopback_host_and_only_reads() {
    let (_cluster, at) = single(&[]);
    let console = Console::start(at, &[]);
    let (root, own) = (&*console.root, &*format!("Host: {}\r\n", console.host));
    assert!(console.host.starts_with("127.0.0.1:") && root != Console::start(at, &[]).root);
    for (method, path, headers, status) in [
        ("GET", root, own, "200"),
        ("GET", "/", own, "403"),
        ("GET", "/api/overview", own, "403"),
        ("GET", &format!("/0{}api/overview", &root[1..]), own, "403"),
        ("GET", root, "Host: localhost.example\r\n", "403"),
        ("GET", root, "Host: 127.0.0.1:1@example\r\n", "403"),
        ("GET", root, &format!("{own}Host: example\r\n"), "403"),
        ("GET", root, "", "403"),
        ("POST", &format!("{root}api/keys"), own, "405"),
        ("GET", &format!("{root}../../etc/passwd"), own, "404"),
        ("GET", "/ /", own, "400"),
    ] {
        let response = console.send(method, path, headers);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{method} {path} {headers}: {response}"
        );
        assert!(response.contains("Content-Security-Policy: default-src 'none';"));
    }
}

#[test]
fn console_shows_a_member_that_is_down_and_only_permitted_keys() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut cluster = Cluster::start_direct(
        3,
        &["--bcrypt-cost=4", &format!("--ringd-backup-url=file://{}", dir.path().display())],
    );
    let at = cluster.members[0].client;
    put(at, [(HOSTILE.0, "1"), (b"/secret/a", "2")]);
    add_users(at);
    let console = Console::start(at, &[ALICE]);
    cluster.kill(2);
    eventually("one member is down, and another leads", || {
        let overview = console.api("overview");
        let members = overview["members"].as_array()?;
        let down = members.iter().filter(|it| it["status"].is_null()).map(|it| it["name"].clone());
        let has_leader =
            members.iter().any(|it| it["is_leader"] == true && it["status"]["lag"].is_u64());
        (Vec::from_iter(down) == ["m2"]
            && has_leader
            && overview["backup"]["oldest_unix_ms"].is_u64())
        .then_some(())
    });
    assert_eq!(column(&console.api("usage")["largest"], "name"), [HOSTILE.1]);
    assert_eq!(column(&console.api("keys?prefix=/app/")["keys"], "name"), [HOSTILE.1]);
    let key: String = url::form_urlencoded::byte_serialize(HOSTILE.1.as_bytes()).collect();
    assert_eq!(console.api(&format!("history?key={key}"))["versions"][0]["value"], "1\n");
    for path in ["keys", "history?key=/secret/a"] {
        assert!(console.api(path)["error"].as_str().unwrap().contains("permission denied"));
    }
}

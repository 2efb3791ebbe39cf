//! No output of the server or of a command shows a part of a secret, however the secret is damaged or misplaced.
//!
//! A private key whose line breaks had become spaces was once written whole into the log. Every process here gets an empty
//! environment, and can reach only this test's own server and stand-in.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use tempfile::TempDir;

const KEY: &str = include_str!("wire/keys/rsa.pem");
const CERTIFICATE: &str = include_str!("wire/keys/rsa-certificate.pem");
const IDENTITY: &str = "AGE-SECRET-KEY-1D0SJN4QU75QCMVP2YKD5HRGXF209E4KZDJTGLLFKH2NNWQVCNEZQ4ZPTSD";
/// Secrets without a recognisable form: a passphrase, `openssl rand -hex`, and Base64 that begins like a path.
const PASSWORDS: [&str; 3] = [
    "walnutgiraffe7 pelicanmarble",
    "9f86d081884c7d659a2feaa0c55ad015",
    "/q3Zr8vKx1/LmN0pTw7yBg==",
];
const TOKEN: &str =
    "eyJhbGciOiJIUzI1NiJ9.eyJ1c2VybmFtZSI6InJvb3QifQ.Qm9ZkT3xVb7LwN1cRj5HsYd8UaEp2GfKi0MoXz4tCvA";
/// Output must not contain this many consecutive characters of a secret.
const RUN_CHARS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A process that has written one of these has read all its secrets, and would go on for ever.
const LAST_LINES: [&str; 3] =
    ["serving client traffic", "retry connecting", "Ctrl-C ends the console"];

/// The flags that a member needs.
const SERVER: [(&str, &str); 7] = [
    ("name", "a"),
    ("data-dir", "data"),
    ("listen-client-urls", "unix://client.sock"),
    ("advertise-client-urls", "unix://client.sock"),
    ("listen-peer-urls", "unix://peer.sock"),
    ("initial-advertise-peer-urls", "unix://peer.sock"),
    ("log-level", "debug"),
];
const CTL: &str = "--endpoints=STAND-IN --command-timeout=100ms --dial-timeout=100ms --debug";
const DISCOVERY: &str = "SERVER --discovery-token=t --discovery-endpoints=https://STAND-IN --discovery-dial-timeout=100ms --discovery-request-timeout=100ms";

/// A directory in which processes run, and the leaks that they have shown.
struct Lab {
    dir: TempDir,
    /// Stands in for every other server, and refuses all requests.
    stand_in: SocketAddr,
    leaks: Vec<String>,
}

struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    /// Returns the output up to its end, or up to the first line that contains one of `last`.
    fn read_until(&self, last: &[&str]) -> String {
        let mut output = String::new();
        while !last.iter().any(|it| output.contains(it)) {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) => output.extend([&line, "\n"]),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => panic!("the process hangs: {output}"),
            }
        }
        output
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Lab {
    fn new() -> Lab {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let stand_in = listener.local_addr().expect("an address");
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = stream.read(&mut [0; 16 << 10]);
                let _ = stream.write_all(
                    b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
                );
            }
        });
        let lab = Lab { dir: TempDir::new().expect("a directory"), stand_in, leaks: Vec::new() };
        lab.write("key.pem", KEY);
        lab.write("cert.pem", CERTIFICATE);
        lab
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).expect("a file");
    }

    /// Starts ringd with the words of `line`, in which `{}` stands for `value`. Leading words such as `NAME=text` are
    /// variables.
    fn start(&self, line: &str, value: impl AsRef<[u8]>) -> Process {
        let server = SERVER.map(|(flag, value)| format!("--{flag}={value}")).join(" ");
        let line = line.replace("DISCOVERY ", &format!("{DISCOVERY} ")).replace("SERVER", &server);
        let line = line
            .replace(" CTL", &format!(" {CTL}"))
            .replace("STAND-IN", &self.stand_in.to_string());
        let mut command = Command::new(
            std::env::var_os("RINGD_BIN").unwrap_or(env!("CARGO_BIN_EXE_ringd").into()),
        );
        command.current_dir(self.dir.path()).env_clear().env("HOME", self.dir.path());
        // Without credentials, the client of an object store would ask a cloud's metadata address.
        for name in ["ALL_PROXY", "AWS_METADATA_ENDPOINT", "IDENTITY_ENDPOINT"] {
            command.env(name, format!("http://{}", self.stand_in));
        }
        for name in ["GCE_METADATA_HOST", "GCE_METADATA_IP"] {
            command.env(name, self.stand_in.to_string());
        }
        for word in line.split(' ') {
            let bytes =
                word.split("{}").map(str::as_bytes).collect::<Vec<_>>().join(value.as_ref());
            match word.find('=').filter(|_| word.starts_with(char::is_uppercase)) {
                Some(at) => command.env(&word[..at], OsStr::from_bytes(&bytes[at + 1..])),
                None => command.arg(OsStr::from_bytes(&bytes)),
            };
        }
        let (output, pipe) = std::io::pipe().expect("a pipe");
        command.stdin(Stdio::null()).stdout(pipe.try_clone().expect("a pipe")).stderr(pipe);
        let child = command.spawn().expect("a process");
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut lines = BufReader::new(output).split(b'\n').map_while(Result::ok);
            lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).into_owned()))
        });
        Process { child, lines }
    }

    fn run(&self, line: &str, value: impl AsRef<[u8]>) -> String {
        let output = self.start(line, value).read_until(&LAST_LINES);
        let _ = std::fs::remove_dir_all(self.dir.path().join("data"));
        assert!(!output.is_empty() && !output.contains("panicked"), "{line}: {output}");
        output
    }

    /// Notes if `output` has a part of `secret`, as text or as the list of numbers that Rust prints for bytes.
    fn search(&mut self, case: &str, output: &str, secret: &str) {
        let is_shown = |run: &[u8]| {
            let numbers = format!("{run:?}");
            output.contains(&*String::from_utf8_lossy(run))
                || output.contains(numbers.trim_matches(['[', ']']))
        };
        let lines = secret.lines().filter(|line| !line.starts_with("-----"));
        let mut runs = lines.flat_map(|line| {
            line.trim_start_matches("AGE-SECRET-KEY-").as_bytes().windows(RUN_CHARS)
        });
        if runs.any(is_shown) {
            self.leaks.push(format!("{case}: {:.300}", output.lines().last().unwrap_or_default()));
        }
    }

    fn check(&mut self, line: &str, value: impl AsRef<[u8]>, secret: &str) {
        let output = self.run(line, value);
        self.search(line, &output, secret);
    }

    /// Gives `text` to each of `lines` in each damaged form: in a file, and in place of the file's name.
    fn check_files(&mut self, lines: &[&str], text: &str, secret: &str) {
        for (damage, text) in damaged(text) {
            self.write("given", &text);
            for line in lines {
                for (how, value) in [("file", "given"), ("content", text.as_str())] {
                    let output = self.run(line, value);
                    self.search(&format!("{line}, {damage}, as {how}"), &output, secret);
                }
            }
        }
    }

    fn finish(self) {
        assert!(self.leaks.is_empty(), "{} leaks:\n{}", self.leaks.len(), self.leaks.join("\n"));
    }
}

fn damaged(text: &str) -> Vec<(&'static str, String)> {
    let (head, tail) = text.split_at(text.len() * 3 / 4);
    let body: Vec<_> = text.lines().filter(|line| !line.starts_with(['-', '#'])).collect();
    let mut forms = vec![
        ("intact", text.to_owned()),
        ("line breaks as spaces", text.replace('\n', " ")),
        ("line breaks escaped", text.replace('\n', "\\n")),
        ("first line break lost", text.replacen('\n', "", 1)),
        ("CRLF", text.replace('\n', "\r\n")),
        ("truncated", head.to_owned()),
        ("bad character", format!("{head}!{tail}")),
        ("no markers", body.join("\n")),
    ];
    forms.sort_by(|a, b| a.1.cmp(&b.1));
    forms.dedup_by(|a, b| a.1 == b.1);
    forms
}

#[test]
fn server_never_shows_a_private_key() {
    let mut lab = Lab::new();
    let lines = [
        "SERVER --cert-file=cert.pem --key-file={}",
        "SERVER --key-file={}",
        "SERVER --cert-file={} --key-file=key.pem",
        "SERVER --client-cert-file=cert.pem --client-key-file={}",
        "SERVER --peer-cert-file=cert.pem --peer-key-file {}",
        "ETCD_PEER_CLIENT_KEY_FILE={} SERVER --peer-client-cert-file=cert.pem",
        "SERVER --trusted-ca-file={}",
        "SERVER --peer-crl-file={}",
        "SERVER --auth-token=jwt,sign-method=RS256,priv-key={}",
        "SERVER --auth-token=jwt,sign-method=RS256,pub-key={}",
        "DISCOVERY --discovery-cert=cert.pem --discovery-key={}",
        "SERVER --snapshot-count={}",
        "SERVER {}",
        "--config-file={}",
    ];
    lab.check_files(&lines, KEY, KEY);
    lab.finish();
}

#[test]
fn commands_never_show_a_private_key() {
    let mut lab = Lab::new();
    let lines = [
        "ctl CTL --cacert=cert.pem --cert=cert.pem --key={} get a",
        "ETCDCTL_CACERT={} ctl CTL get a",
        "ctl CTL make-mirror --dest-cacert=cert.pem --dest-cert=cert.pem --dest-key={} https://STAND-IN",
        "console CTL --cacert=cert.pem --cert={} --key=key.pem",
        "bench put --endpoints=STAND-IN --cacert={}",
        "migrate verify CTL --cacert={}",
        "migrate check ./{}",
        "check {}",
        "snapshot restore {} --data-dir=data",
        "utl snapshot status {}",
    ];
    lab.check_files(&lines, KEY, KEY);
    lab.finish();
}

#[test]
fn private_key_without_markers_is_hidden_in_any_case_of_letters() {
    let mut lab = Lab::new();
    for key in [KEY.to_lowercase(), KEY.to_uppercase()] {
        let body: Vec<_> = key.lines().filter(|line| !line.starts_with('-')).collect();
        for separator in ["\n", "\t", ",", " "] {
            lab.check("SERVER --cert-file=cert.pem --key-file={}", body.join(separator), &key);
            lab.check("ctl CTL --cacert={} get a", body.join(separator), &key);
        }
        lab.check(&format!("SERVER --key-file x{}", body.join(" ")), "", &key);
    }
    lab.finish();
}

#[test]
fn renewal_with_a_damaged_key_does_not_show_it() {
    let mut lab = Lab::new();
    let server = lab.start("SERVER --cert-file=cert.pem --key-file=key.pem", "");
    server.read_until(&LAST_LINES);
    lab.write("key.pem", &KEY.replace('\n', " "));
    let output = server.read_until(&["still using the old ones"]);
    lab.search("renewal", &output, KEY);
    lab.finish();
    assert!(output.contains("key.pem") && output.contains("line breaks"), "{output}");
}

#[test]
fn age_identity_is_never_shown() {
    let mut lab = Lab::new();
    let url = format!("file://{}", lab.dir.path().display());
    let lines = [
        &format!("backup verify {url} --identity={{}}"),
        &format!("backup restore {url} --data-dir=data -i {{}}"),
        &format!("backup list {url} {{}}"),
        &format!("SERVER --ringd-backup-url={url} --ringd-backup-recipients={{}}"),
        "backup list {}",
        "SERVER --trusted-ca-file={}",
        "migrate check ./{}",
    ];
    let file = format!("# created: 2026-01-01T00:00:00Z\n# public key: age1x\n{IDENTITY}\n");
    lab.check_files(&lines, &file, IDENTITY);
    lab.finish();
}

#[test]
fn secret_of_no_particular_form_is_not_shown_in_place_of_its_file() {
    let mut lab = Lab::new();
    let lines = [
        "SERVER --ringd-root-password-file={} --bcrypt-cost=4",
        "SERVER --ringd-peers=https://STAND-IN --ringd-join-secret-file={} --listen-peer-urls=https://127.0.0.1:0 --initial-advertise-peer-urls=https://STAND-IN",
        "resize 3 --ringd-peers=https://STAND-IN --ringd-join-secret-file={}",
        "backup verify file:///nowhere --identity={}",
        "SERVER --auth-token=jwt,sign-method=HS256,priv-key={}",
        "SERVER --auth-token={}",
    ];
    for password in PASSWORDS {
        for line in lines {
            lab.check(line, password, password);
        }
        for (_, text) in damaged(&format!("{password}\n{password}\n")) {
            lab.write("given", &text);
            for flag in [
                "SERVER --ringd-root-password-file",
                "SERVER --trusted-ca-file",
                "SERVER --client-crl-file",
                "--config-file",
            ] {
                lab.check(&format!("{flag}=given"), "", password);
            }
        }
    }
    lab.finish();
}

#[test]
fn wrongly_quoted_password_is_not_shown() {
    let mut lab = Lab::new();
    for password in PASSWORDS {
        for line in [
            "DISCOVERY --discovery-user=root --discovery-password={}",
            "DISCOVERY --discovery-user=root:{}",
            "SERVER --discovery-password= {}",
            "SERVER --discovery-password first {}",
            "SERVER --discovery-password:{}",
            "SERVER --discovery-pasword={}",
            "SERVER --ringd-root-password-file first {}",
            "ctl CTL --user=root:{} get a",
            "ETCDCTL_PASSWORD={} ctl CTL --user=root --password=other get a",
            "ctl CTL --user root {} get a",
            "ctl CTL --user=root --password first {} get a",
            "ctl CTL --user:root:{} get a",
            "ctl CTL -user root:{} get a",
            "ctl CTL —user=root:{} get a",
            "ctl CTL --cacert --user=root:{} get a",
            "ctl --endpoints --user root:{} get a",
            "ctl CTL lease revoke --key --password {}",
            "SERVER --initial-cluster --discovery-password={}",
            "ctl CTL --cacert --auth-jwt-token={} get a",
            "SERVER --snapshot-count --discovery-password={}",
            "SERVER --snapshot-count --ringd-root-password-file={}",
            "SERVER --name --discovery-password {}",
            "backup verify file:///nowhere -i first {}",
            "ctl CTL user add alice --new-user-password first {}",
            "console CTL --user=root --password= {}",
            "bench put --endpoints=STAND-IN --user root: {}",
            "bench put --endpoints=STAND-IN --user={}",
            "bench put --endpoints=STAND-IN --password={}",
            "migrate verify CTL --user root {}",
        ] {
            lab.check(line, password, password);
        }
        for line in ["SERVER {}", "ctl CTL get a {}", "bench put --endpoints=STAND-IN {}"] {
            lab.check(line, format!("--discovery-password {password}"), password);
        }
        for line in [
            "SERVER --discovery-password={}",
            "ETCD_DISCOVERY_PASSWORD={} SERVER",
            "ctl CTL get a --password={}",
        ] {
            lab.check(line, [password.as_bytes(), b"\xe4"].concat(), password);
        }
    }
    for (_, token) in damaged(&format!("{TOKEN}\n")) {
        for line in [
            "ctl CTL --auth-jwt-token={} get a",
            "ctl CTL --cacert={} get a",
            "SERVER --auth-token={}",
        ] {
            lab.check(line, &token, TOKEN);
        }
    }
    lab.finish();
}

#[test]
fn credentials_in_urls_are_not_shown() {
    let mut lab = Lab::new();
    for password in
        ["walnutgiraffe7", "q3Zr8vKx1/LmN0pTw7yBg==", "12,walnutgiraffe7 'x@copperlantern,y"]
    {
        for line in [
            "SERVER --advertise-client-urls=http://root:{}@STAND-IN",
            "SERVER --listen-metrics-urls=root:{}@STAND-IN",
            "SERVER --initial-cluster=default=http://root:{}@STAND-IN",
            "SERVER --initial-cluster=default=root:{}@STAND-IN",
            "SERVER --discovery-token=t --discovery-endpoints=http://root:{}@STAND-IN",
            "SERVER --ringd-backup-url=s3://id:{}@bucket?endpoint=http://STAND-IN",
            "ctl --endpoints=http://root:{}@STAND-IN get a",
            "ETCDCTL_ENDPOINTS=root:{}@STAND-IN ctl endpoint health",
            "ctl CTL make-mirror http://root:{}@STAND-IN",
            "ctl CTL make-mirror root:{}@STAND-IN",
            "bench put --endpoints=https://root:{}@STAND-IN",
            "backup list s3://bucket?endpoint=http://STAND-IN&secret_access_key={}",
            // The client panics on this endpoint.
            "AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY={} backup list s3://b?endpoint=http://STAND-IN/<bucket>",
        ] {
            lab.check(line, password, password);
        }
    }
    lab.finish();
}

#[test]
fn credential_after_a_mistyped_sign_in_a_backup_url_is_not_shown() {
    let mut lab = Lab::new();
    let (variables, endpoint) =
        ("AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=secret", "endpoint=http://STAND-IN");
    for url in [
        format!("s3://b/p&secret_access_key={{}}?{endpoint}"),
        format!("s3://b/p/secret_access_key={{}}?{endpoint}"),
        format!("s3://b&secret_access_key={{}}?{endpoint}"),
        format!("s3://b/p;unusual={{}}?{endpoint}"),
        format!("s3://b/p?{endpoint}/;secret_access_key={{}}"),
        format!("file://{}/missing/p,pass={{}}", lab.dir.path().display()),
    ] {
        for password in PASSWORDS {
            for line in [
                format!("{variables} backup list {url}"),
                format!("{variables} backup list surplus {url}"),
                format!("{variables} SERVER --ringd-backup-url={url}"),
            ] {
                lab.check(&line, password, password);
            }
        }
    }
    lab.finish();
}

#[test]
fn password_in_a_damaged_configuration_is_not_shown() {
    let mut lab = Lab::new();
    let settings = SERVER.map(|(flag, value)| format!("{flag}: {value}\n")).concat();
    for password in PASSWORDS {
        for line in [
            "discovery-password: !!int $",
            "discovery-password: {$}",
            "discovery-password: *$",
            "discovery-password: \"$",
            "discovery-password: $: a",
            "discovery-password:$",
            "discovery-config: {client: {auth: {password: a,$}}}",
            "$: {[a]: b}",
            "ringd-root-password-file: $",
        ] {
            lab.write("given", &format!("{settings}{}\n", line.replace('$', password)));
            let output = lab.run("--config-file=given", "");
            lab.search(line, &output, password);
        }
        for text in [
            "ExecStart=/usr/bin/etcd --discovery-password \"$",
            "ExecStart=/usr/bin/etcd\nEnvironment=\"ETCD_DISCOVERY_PASSWORD=$",
            "spec: {containers: [{command: 'etcd --discovery-password $'}]}",
            "spec: {containers: [{command: ['etcd --discovery-password $']}]}",
            "spec: {containers: [{command: [etcd, '--discovery-password $']}]}",
        ] {
            lab.write("given", &text.replace('$', password));
            let output = lab.run("migrate check given", "");
            lab.search(text, &output, password);
        }
    }
    lab.finish();
}

#[test]
fn credentials_of_object_stores_are_not_shown() {
    let mut lab = Lab::new();
    let s3 = "AWS_ACCESS_KEY_ID=id backup list s3://b?endpoint=http://STAND-IN";
    let azure = "backup list az://c?account_name=a&endpoint=http://STAND-IN";
    let google = "backup list gs://b?base_url=http://STAND-IN";
    for password in PASSWORDS {
        for (_, text) in damaged(&format!("{password}\n")) {
            for line in [
                format!("AWS_SECRET_ACCESS_KEY={{}} AWS_SESSION_TOKEN={{}} {s3}"),
                format!("AZURE_STORAGE_ACCOUNT_KEY={{}} {azure}"),
                format!("AZURE_STORAGE_SAS_KEY=sv=1&sig={{}} {azure}"),
                format!("GOOGLE_SERVICE_ACCOUNT={{}} {google}"),
                format!("GOOGLE_SERVICE_ACCOUNT_KEY=\"{{}}\" {google}"),
            ] {
                lab.check(&line, &text, password);
            }
        }
    }
    let account = serde_json::json!({ "type": "service_account", "private_key": KEY, "private_key_id": "a", "client_email": "a" });
    for text in [format!("{account:#}"), serde_json::json!(account.to_string()).to_string()] {
        let lines = ["SERVICE_ACCOUNT", "SERVICE_ACCOUNT_KEY", "APPLICATION_CREDENTIALS"]
            .map(|name| format!("GOOGLE_{name}={{}} {google}"));
        lab.check_files(&lines.each_ref().map(String::as_str), &text, KEY);
    }
    // The PEM parser quotes a damaged first line as a list of numbers.
    let short = format!("-----BEGIN {}-----", &KEY[100..100 + RUN_CHARS]);
    for key in damaged(KEY).into_iter().map(|(_, key)| key).chain([short]) {
        let account = serde_json::json!({ "type": "service_account", "private_key": key, "private_key_id": "a", "client_email": "a" });
        lab.check(&format!("GOOGLE_SERVICE_ACCOUNT_KEY={{}} {google}"), account.to_string(), KEY);
    }
    lab.finish();
}

#[test]
fn debug_pages_do_not_show_passwords_of_the_command_line() {
    let mut lab = Lab::new();
    let flags = "--discovery-user=root:{} --discovery-password {} --ringd-backup-identity-file {}";
    let url = format!("--ringd-backup-url=file://{}/backup", lab.dir.path().display());
    let server = lab.start(&format!("SERVER {url} {flags}"), PASSWORDS[0]);
    server.read_until(&LAST_LINES);
    for page in ["/debug/vars", "/debug/pprof/cmdline"] {
        let mut stream = UnixStream::connect(lab.dir.path().join("client.sock")).expect("a server");
        write!(stream, "GET {page} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .expect("sent");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        let response = std::io::read_to_string(stream).expect("a response");
        assert!(response.contains("--discovery-password"), "{response}");
        lab.search(page, &response, PASSWORDS[0]);
    }
    lab.finish();
}

#[test]
fn mistyped_path_is_named() {
    let lab = Lab::new();
    for path in ["/nowhere/ringd/jion", "certs/sevrer.key", "./rot"] {
        for line in [
            "SERVER --cert-file=cert.pem --key-file={}",
            "SERVER --ringd-root-password-file={}",
            "SERVER --auth-token=jwt,sign-method=HS256,priv-key={}",
            "resize 3 --ringd-peers=https://STAND-IN --ringd-join-secret-file={}",
            "ctl CTL --cert=cert.pem --key={} get a",
            "backup verify file:///nowhere --identity={}",
            "--config-file={}",
        ] {
            let output = lab.run(line, path);
            assert!(
                output.to_lowercase().contains(&format!("{path}: no such file")),
                "{line}: {output}"
            );
        }
    }
}

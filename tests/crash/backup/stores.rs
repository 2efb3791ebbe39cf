//! An S3 server for the tests, and a proxy that makes it fail.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::ports::free_ports;
use crate::server::{skip, tool};

const USER: &str = "tester";
const SECRET: &str = "secret-of-the-tests";
const STARTS_MAX: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(45);

/// Gives a process the credentials of [`Seaweed`], and nothing else that could lead it to another host.
pub fn authorize(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_uppercase();
        if upper.starts_with("AWS_") || upper.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command.env("AWS_ACCESS_KEY_ID", USER).env("AWS_SECRET_ACCESS_KEY", SECRET);
}

pub fn s3_url(endpoint: SocketAddr, folder: &str) -> String {
    format!("s3://backups/{folder}?endpoint=http://{endpoint}")
}

/// A SeaweedFS process on loopback, with the bucket `backups`.
pub struct Seaweed {
    pub s3: SocketAddr,
    child: Child,
    _dir: TempDir,
}

impl Seaweed {
    /// Returns `None`, and reports the test as skipped, if the program is missing.
    pub fn start(test: &str) -> Option<Seaweed> {
        let Some(weed) = tool("weed") else {
            skip(test, "no SeaweedFS (tests/tools/install-conda gets it)");
            return None;
        };
        // Now and then its start fails on a busy machine, which says nothing about ringd.
        let started = (0..STARTS_MAX).find_map(|_| Seaweed::try_start(&weed));
        Some(started.expect("SeaweedFS starts"))
    }

    /// Returns `None`, and prints the log, if the process ends or does not serve in time.
    fn try_start(weed: &Path) -> Option<Seaweed> {
        let dir = TempDir::new().expect("a temporary directory");
        let credentials = serde_json::json!([{ "accessKey": USER, "secretKey": SECRET }]);
        let user =
            serde_json::json!({ "name": USER, "credentials": credentials, "actions": ["Admin"] });
        let users = serde_json::json!({ "identities": [user] }).to_string();
        std::fs::write(dir.path().join("users.json"), users).expect("a file");
        let mut command = Command::new(weed);
        command.args(
            "server -s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -dir=. -s3.config=users.json".split(' '),
        );
        command.args("-master.telemetry=false -s3.port.iceberg=0 -volume.max=64 -master.volumeSizeLimitMB=1000".split(' '));
        command.args(
            "-volume.minFreeSpace=0 -filer.localSocket=filer.sock -s3.localSocket=s3.sock"
                .split(' '),
        );
        let [_, _, filer, s3] = ["master", "volume", "filer", "s3"].map(|part| {
            let [http, grpc] = free_ports();
            command
                .arg(format!("-{part}.port={}", http.port()))
                .arg(format!("-{part}.port.grpc={}", grpc.port()));
            http
        });
        let log_path = dir.path().join("log");
        let log = std::fs::File::create(&log_path).expect("a file");
        command.env_clear().current_dir(dir.path()).stdout(Stdio::null()).stderr(log);
        let mut seaweed = Seaweed { s3, child: command.spawn().expect("a process"), _dir: dir };
        let deadline = Instant::now() + START_TIMEOUT;
        // A bucket is a folder of the filer.
        for (address, request, status) in
            [(s3, "GET /", " 403 "), (filer, "POST /buckets/backups/", " 201 ")]
        {
            while !http(address, request).is_ok_and(|it| it.contains(status)) {
                let end = seaweed.child.try_wait().expect("a child");
                if end.is_some() || deadline < Instant::now() {
                    let log = std::fs::read_to_string(log_path).unwrap_or_default();
                    eprintln!("SeaweedFS has not served `{request}`; its end: {end:?}\n{log}");
                    return None;
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        Some(seaweed)
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a request without a body, and returns the response.
pub fn http(address: SocketAddr, request: &str) -> io::Result<String> {
    let (mut tcp, mut response) = (TcpStream::connect(address)?, String::new());
    tcp.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(
        tcp,
        "{request} HTTP/1.0\r\nHost: {address}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    )?;
    tcp.read_to_string(&mut response).map(|_| response)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Connections are closed.
    Down,
    /// Requests wait until the fault ends.
    Hangs,
    /// Requests get this status and error code.
    Refuses(u16, &'static str),
    /// A connection is closed when a request contains this text.
    ClosesAt(&'static str),
}

/// A TCP proxy. Its threads end after it is dropped.
pub struct Proxy {
    pub address: SocketAddr,
    fault: Arc<Mutex<Fault>>,
}

impl Proxy {
    pub fn start(target: SocketAddr) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let proxy = Proxy {
            address: listener.local_addr().expect("bound"),
            fault: Arc::new(Mutex::new(Fault::None)),
        };
        let fault = Arc::downgrade(&proxy.fault);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| fault.strong_count() > 0) {
                let fault = fault.clone();
                std::thread::spawn(move || {
                    let _ = forward(&client, target, &fault);
                    client.shutdown(Shutdown::Both)
                });
            }
        });
        proxy
    }

    pub fn set(&self, fault: Fault) {
        *self.fault.lock().expect("no poison") = fault;
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // A last connection wakes the listener, which then finds the proxy gone.
        self.fault = Arc::new(Mutex::new(Fault::Down));
        let _ = TcpStream::connect(self.address);
    }
}

fn forward(
    mut client: &TcpStream,
    target: SocketAddr,
    fault: &Weak<Mutex<Fault>>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(target)?;
    let (mut responses, mut back) = (server.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || io::copy(&mut responses, &mut back));
    let current = || fault.upgrade().map_or(Fault::Down, |it| *it.lock().expect("no poison"));
    let mut buffer = vec![0; 64 << 10];
    while let read @ 1.. = client.read(&mut buffer)? {
        while current() == Fault::Hangs {
            std::thread::sleep(Duration::from_millis(20));
        }
        match current() {
            Fault::ClosesAt(text) if String::from_utf8_lossy(&buffer[..read]).contains(text) => {
                break;
            }
            Fault::None | Fault::ClosesAt(_) => server.write_all(&buffer[..read])?,
            Fault::Refuses(status, code) => {
                let body = format!("<Error><Code>{code}</Code></Error>");
                write!(
                    client,
                    "HTTP/1.1 {status} No\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                )?;
                // Closing with unread input would reset the connection before the response is read.
                io::copy(&mut client, &mut io::sink())?;
            }
            _ => break,
        }
    }
    server.shutdown(Shutdown::Both)
}

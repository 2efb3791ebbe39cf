//! Whole-server measurements for the documentation: `cargo bench --bench server -- open-time`, `-- idle`, `-- steady`,
//! `-- sizes`, `-- stalls`, `-- cold`, `-- backup`, `-- backup-pods`, `-- inspect`, `-- usage`, `-- large`, `-- largest`.
//!
//! The results depend on the machine, so nothing is asserted. `RINGD_BIN` selects another binary, such as etcd.

#[allow(dead_code)]
#[path = "../../tests/wire/client.rs"]
mod client;
#[allow(dead_code)]
#[path = "../common/data.rs"]
mod data;
#[allow(dead_code)]
#[path = "../../tests/wire/ports.rs"]
mod ports;
#[path = "../../tests/wire/proc.rs"]
mod proc;
#[allow(dead_code)]
#[path = "../../tests/wire/server.rs"]
mod server;

mod backup;
mod cold;
mod heap;
mod idle;
mod inspect;
mod large;
mod largest;
mod load;
mod noise;
mod open_time;
mod sizes;
mod stalls;
mod steady;

use ringd::proto::etcdserverpb as pb;

const MEASUREMENTS: [(&str, fn()); 9] = [
    ("open-time", open_time::measure),
    ("idle", idle::measure),
    ("steady", steady::measure),
    ("sizes", sizes::measure),
    ("stalls", stalls::measure),
    ("cold", cold::measure),
    ("backup", backup::measure),
    ("inspect", inspect::costs),
    ("usage", inspect::usage),
];

fn main() {
    let names: Vec<String> =
        std::env::args().skip(1).filter(|arg| !arg.starts_with("--")).collect();
    for (name, measure) in MEASUREMENTS {
        if names.is_empty() || names.iter().any(|wanted| wanted == name) {
            measure();
        }
    }
    if names.iter().any(|wanted| wanted == "large") {
        large::measure();
    }
    if names.iter().any(|wanted| wanted == "largest") {
        largest::measure();
    }
    if names.iter().any(|wanted| wanted == "backup-pods") {
        backup::measure_pods();
    }
}

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

/// Sends the puts in transactions of 100, with up to 16 transactions in flight.
async fn put_all(client: &client::Client, puts: impl Iterator<Item = pb::PutRequest>) {
    let op = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let mut ops = puts.map(op);
    let mut running = tokio::task::JoinSet::new();
    loop {
        let success: Vec<pb::RequestOp> = ops.by_ref().take(100).collect();
        if success.is_empty() {
            break;
        }
        let txn = pb::TxnRequest { success, ..Default::default() };
        let client = client.clone();
        running.spawn(async move {
            let _: pb::TxnResponse = client.call("/etcdserverpb.KV/Txn", &txn).await.message();
        });
        if running.len() == 16 {
            running.join_next().await.expect("running").expect("a transaction");
        }
    }
    while let Some(txn) = running.join_next().await {
        txn.expect("a transaction");
    }
}

/// Makes a call and discards the response, so that the client needs little memory and CPU. Returns the bytes received.
fn drain(address: std::net::SocketAddr, path: &str, message: &[u8]) -> u64 {
    use ringd::client::{Connection, Event, Method, Outcome, Want};
    use std::io::{Read, Write};

    let mut method = Method::ALL.iter().find(|method| method.path() == path);
    let mut socket = std::net::TcpStream::connect(address).expect("the server listens");
    socket.set_nodelay(true).expect("a TCP socket");
    let (mut h2, mut buffer, mut end) = (Connection::new("bench"), vec![0; 256 << 10], None);
    while end.is_none() {
        if let Some(method) = method.take_if(|_| h2.is_ready()) {
            h2.open(*method, message, Want::Nothing, 0);
        }
        socket.write_all(h2.output()).expect("the server reads");
        h2.sent(h2.output().len());
        let len = socket.read(&mut buffer).ok().filter(|len| *len > 0).expect("the server answers");
        let received = h2.receive(&buffer[..len], &mut |event| {
            if let Event::End { outcome, .. } = event {
                end = Some(outcome);
            }
        });
        received.expect("the server speaks HTTP/2");
    }
    assert_eq!(end, Some(Outcome::Ok), "{path}");
    h2.bytes_received()
}

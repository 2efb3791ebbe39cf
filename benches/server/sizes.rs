//! Measures the database bytes per entry for many value sizes. Also measures etcd, if it is available.

use ringd::proto::etcdserverpb as pb;

use crate::client::Client;
use crate::server::{Kind, Server};
use crate::{block_on, data};

const SIZES: [usize; 15] = [
    100, 300, 700, 1_000, 1_150, 1_350, 1_600, 2_000, 3_000, 4_000, 5_000, 6_000, 9_000, 12_000,
    20_000,
];
const BYTES: usize = 10 << 20;
const PUTS_PER_TXN: usize = 50;

pub fn measure() {
    let cells = |cells: [usize; SIZES.len()]| cells.map(|cell| cell.to_string()).join(" | ");
    println!("| bytes per entry with a key of 16 B and a value of | {} |", cells(SIZES));
    println!("|{}", "---|".repeat(SIZES.len() + 1));
    for kind in [Kind::Ringd, Kind::Etcd].into_iter().filter(|kind| kind.binary().is_some()) {
        let server = Server::start(kind, &[]);
        println!("| {kind} | {} |", cells(SIZES.map(|size| block_on(growth(&server, size)))));
    }
}

async fn growth(server: &Server, size: usize) -> usize {
    let client = Client::connect(server.client).await;
    let in_use = async || {
        // etcd commits every 100 ms.
        tokio::time::sleep(std::time::Duration::from_millis(250)).await;
        let reply = client.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
        reply.message::<pb::StatusResponse>().db_size_in_use as usize
    };
    let (before, txns) = (in_use().await, BYTES / size / PUTS_PER_TXN);
    for txn in 0..txns {
        let put = |at: usize| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: format!("{size:05}/{txn:08}{at:02}").into(),
                value: data::value((size << 20 | (txn * PUTS_PER_TXN + at)) as u64, size).into(),
                ..Default::default()
            })),
        };
        let request =
            pb::TxnRequest { success: (0..PUTS_PER_TXN).map(put).collect(), ..Default::default() };
        let _: pb::TxnResponse = client.call("/etcdserverpb.KV/Txn", &request).await.message();
    }
    (in_use().await - before) / (txns * PUTS_PER_TXN)
}

//! Starts etcd on a data directory of ringd, as happens when an operator rolls back the binary but not the data.

use std::process::Command;

use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;
use crate::ports::free_ports;
use crate::server::{Kind, Server, etcd_or_skip, run_to_end};

#[test]
fn etcd_fails_on_ringd_data_directory_and_leaves_it_intact() {
    let Some(etcd) = etcd_or_skip("an etcd on the directory of ringd") else { return };
    let mut server = Server::start(Kind::Ringd, &[]);
    let put = pb::PutRequest { key: "key".into(), ..Default::default() };
    let path = "/etcdserverpb.KV/Put";
    block_on(async {
        assert_eq!(Client::connect(server.client).await.call(path, &put).await.code(), 0);
    });
    assert!(server.stop().success());

    let [client, peer] = free_ports();
    let ended = run_to_end(
        Command::new(etcd)
            .arg("--data-dir")
            .arg(server.data_dir())
            .arg(format!("--listen-client-urls=http://{client}"))
            .arg(format!("--advertise-client-urls=http://{client}"))
            .arg(format!("--listen-peer-urls=http://{peer}"))
            .arg(format!("--initial-advertise-peer-urls=http://{peer}"))
            .arg(format!("--initial-cluster=default=http://{peer}")),
    );
    assert!(!ended.status.success(), "{ended:#?}");
    assert!(ended.log.iter().any(|line| line.contains("member/snap")), "{ended:#?}");

    server.run().expect("ringd starts again");
    let found: pb::RangeResponse = block_on(async {
        let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
        Client::connect(server.client).await.call("/etcdserverpb.KV/Range", &range).await.message()
    });
    assert_eq!(found.count, 1);
}

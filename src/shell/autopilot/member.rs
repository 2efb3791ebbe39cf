//! The tasks beside a running member. They do their blocking work on other threads.

use std::rc::Rc;
use std::sync::Arc;

use super::round::Asker;
use crate::autopilot::{self, Report};
use crate::node::{Metadata, Node};
use crate::shell::disk::rejoin::{KnownPeers, Rejoin};
use crate::shell::limits::MEMBER_LOOK_INTERVAL;
use crate::shell::reactor::Reactor;
use crate::shell::runtime::{self, on_own_thread, restart};

pub fn known_peers(node: &Node) -> KnownPeers {
    let urls = node.peers().flat_map(|(_, urls)| urls).cloned().collect();
    let Metadata { cluster_id: cluster, member_id: id } = node.metadata();
    KnownPeers { cluster, id, history: node.history_id(), urls }
}

/// Keeps ready what a repair needs once the store cannot be read.
pub async fn prepare_repairs(reactor: Rc<Reactor>, files: Rejoin) {
    let (mut written, files) = (files.known_peers(), Arc::new(files));
    loop {
        let (mut peers, can_be_repaired) = {
            let server = reactor.server().borrow();
            (known_peers(server.node()), server.node().can_be_repaired())
        };
        // After a crash, the store may lack the history's ID until a leader has confirmed the log.
        if peers.history == 0 {
            peers.history = written.as_ref().map_or(0, |written| written.history);
        }
        if written.as_ref().map_or(!peers.urls.is_empty(), |written| *written != peers) {
            let (files, new) = (files.clone(), peers.clone());
            let error =
                on_own_thread(move || files.set_known_peers(&new).err().unwrap_or_default()).await;
            // On a full disk, the next look tries again.
            written = if error.is_ok_and(|it| it.is_empty()) { Some(peers) } else { written };
        }
        restart::set_repairable(can_be_repaired && !reactor.is_stopping());
        runtime::sleep(MEMBER_LOOK_INTERVAL).await;
    }
}

/// Exchanges reports with the peers of a self-managed cluster, forever.
pub async fn exchange_reports(reactor: Rc<Reactor>, asker: Asker) {
    loop {
        let (report, leader_urls, leader) = {
            let server = reactor.server().borrow();
            let node = server.node();
            (node.report(), node.leader_urls().to_vec(), node.raft().leader())
        };
        let asker = asker.clone();
        let round = move || {
            let responses = asker.round(&report, &leader_urls).into_iter();
            let reports = responses.filter_map(|response| response.report.ok());
            // JSON has no line breaks of its own.
            reports
                .map(|report| String::from_utf8_lossy(&report.encode()).into_owned() + "\n")
                .collect()
        };
        let lines = on_own_thread(round).await.unwrap_or_default();
        let ended_ms = reactor.clock().now_ms();
        for report in lines.lines().filter_map(|line| Report::decode(line.as_bytes())) {
            reactor.server().borrow_mut().node_mut().receive_report(report, ended_ms);
        }
        reactor.wake();
        let is_due = || {
            let server = reactor.server().borrow();
            let node = server.node();
            node.raft().leader() != leader
                || ended_ms + node.report_interval_ms() <= reactor.clock().now_ms()
        };
        loop {
            runtime::sleep(MEMBER_LOOK_INTERVAL).await;
            if is_due() {
                break;
            }
        }
    }
}

/// Asks the former peers of a removed member whether they wait for its repair.
pub fn is_being_repaired(asker: &Asker, peers: &KnownPeers) -> bool {
    let responses = asker.round(&Report::of_command(peers.id, None), &peers.urls);
    let mut views = responses.iter().filter_map(|response| response.report.as_ref().ok()?.view());
    views.any(|view| view.cluster == peers.cluster && view.spec.repair_of(peers.id).is_some())
}

/// Fails if the cluster still has a majority. `--force-new-cluster` would drop its latest writes.
pub fn allow_force(asker: &Asker, peers: &KnownPeers) -> Result<(), String> {
    let responses = asker.round(&Report::of_command(0, None), &peers.urls);
    let reports: Vec<&Report> = responses.iter().filter_map(|it| it.report.as_ref().ok()).collect();
    autopilot::running_majority(peers.cluster, peers.id, &reports).map_or(Ok(()), |names| {
        Err(format!(
            "--force-new-cluster is refused, because the majority is not lost (running: {names}); start without \
             the flag, or stop those members first"
        ))
    })
}

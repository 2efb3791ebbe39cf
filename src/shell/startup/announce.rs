//! Log lines about a member's startup. They use etcd's messages and fields, because scripts wait for them.

use crate::config::{Config, Url};
use crate::node::Node;
use crate::shell::log::strings;
use crate::version;

fn list(urls: &[Url]) -> String {
    strings(urls.iter().map(Url::as_str))
}

pub fn starting(config: &Config, is_initialized: bool) {
    tracing::info!(
        "etcd-version" = version::VERSION,
        "ringd-version" = env!("CARGO_PKG_VERSION"),
        "member-initialized" = is_initialized,
        name = config.name,
        "data-dir" = %config.data_dir.display(),
        "starting an etcd server"
    );
}

/// Logs the cluster and its members after the local state is loaded. The member may not be ready to serve yet.
pub fn loaded(config: &Config, node: &Node, is_restart: bool) {
    let metadata = node.metadata();
    let [cluster, own] = [metadata.cluster_id, metadata.member_id].map(|id| format!("{id:x}"));
    tracing::info!(
        "cluster-id" = cluster,
        "local-member-id" = own,
        "commit-index" = node.raft().commit_index().0,
        "{} local member",
        if is_restart { "restarting" } else { "starting" }
    );
    for member in node.applier.cluster.members() {
        let (id, urls) = (format!("{:x}", member.id), strings(&member.peer_urls));
        if is_restart {
            tracing::info!(
                "cluster-id" = cluster,
                "local-member-id" = own,
                "recovered-remote-peer-id" = id,
                "recovered-remote-peer-urls[]" = urls,
                "recovered-remote-peer-is-learner" = member.is_learner,
                "recovered/added member from store"
            );
        } else {
            node.log_added(member);
        }
    }
    tracing::info!(
        "local-member-id" = own,
        "local-server-version" = version::VERSION,
        "cluster-id" = cluster,
        "cluster-version" = node.applier.cluster_version,
        "starting etcd server"
    );
    tracing::info!(
        "local-member-id" = own,
        "listen-peer-urls[]" = list(&config.listen_peer_urls),
        "advertise-client-urls[]" = list(&config.advertise_client_urls),
        "listen-client-urls[]" = list(&config.listen_client_urls),
        "listen-metrics-urls[]" = list(&config.listen_metrics_urls),
        "now serving peer/client/metrics"
    );
}

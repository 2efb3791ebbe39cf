//! Shows who waits and for what, in the metrics and in `ringd ctl top`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{Class, Resource};
use crate::node::MemoryBudget;
use crate::proto::top::Waiting;
use crate::rpc::traffic::client::Client;
use crate::rpc::transport::connection::Connections;

/// For each flow with jobs: its client, what it waits for, its number of calls, and the arrival of the first one.
fn flows(connections: &Connections) -> impl Iterator<Item = (&Client, Resource, usize, u64)> {
    connections.iter().filter(|it| !it.flows.is_empty()).flat_map(|connection| {
        Class::ALL.into_iter().filter_map(|class| {
            let flow = connection.flows.get(class);
            Some((&*connection.client, flow.waits_for?, flow.len(), flow.first()?.caller.since_ms))
        })
    })
}

/// The metrics in Prometheus text format.
pub fn metrics(connections: &Connections, memory: MemoryBudget) -> String {
    let series = Resource::ALL.map(|resource| {
        let calls: usize = flows(connections).filter(|it| it.1 == resource).map(|it| it.2).sum();
        format!("ringd_waiting_calls{{resource=\"{}\"}} {calls}\n", resource.name())
    });
    format!(
        "# HELP ringd_waiting_calls Calls that wait because a resource is saturated.\n\
         # TYPE ringd_waiting_calls gauge\n{}\
         # HELP ringd_unsent_bytes Responses and events that clients have not read yet.\n\
         # TYPE ringd_unsent_bytes gauge\n\
         ringd_unsent_bytes {}\n\
         # HELP ringd_memory_limit_bytes The memory budget of the process.\n\
         # TYPE ringd_memory_limit_bytes gauge\n\
         ringd_memory_limit_bytes {}\n\
         # HELP ringd_memory_used_bytes Resident memory without mapped files.\n\
         # TYPE ringd_memory_used_bytes gauge\n\
         ringd_memory_used_bytes {}\n",
        series.concat(),
        connections.output.bytes(),
        memory.limit_bytes,
        memory.used_bytes
    )
}

/// The `limit` clients with the most waiting calls. With `only_user`, the hash of a user, other users are left out.
pub fn top(
    connections: &Connections,
    only_user: Option<u64>,
    limit: usize,
    now_ms: u64,
) -> Vec<Waiting> {
    let mut rows = BTreeMap::new();
    let shown = flows(connections).filter(|it| only_user.is_none_or(|user| user == it.0.user_hash));
    for (client, resource, calls, since_ms) in shown {
        let row = rows.entry((client.hash, resource)).or_insert_with(|| Waiting {
            client: Some(client.describe(false)),
            resource: resource.name().to_owned(),
            ..Waiting::default()
        });
        row.calls += calls as u64;
        row.longest_ms = row.longest_ms.max(now_ms.saturating_sub(since_ms));
    }
    let mut rows = Vec::from_iter(rows.into_values());
    rows.sort_by_key(|it| Reverse(it.calls));
    rows.truncate(limit);
    rows
}

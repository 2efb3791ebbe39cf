//! Private items for this repository's own tests and benchmarks. This module exists only with the Cargo feature
//! `internals`, and may change in any release.

pub use crate::mutants::old_rules::OldRule;
#[cfg(feature = "mutants")]
pub use crate::mutants::old_rules::set as set_old_rules;

pub use crate::archive::dates::{DatedBucket, Visitor};
pub use crate::archive::selection::{Refusal, Request, Selected, select};
pub use crate::member::{bootstrap, failure, life, open, serving, settings, volume, waiting};

use crate::archive::{
    Catalog, Chain, Job, Outcome, Plan, Replay, Source, Timeline, branches, hidden_writes, losses,
    prune_range,
};
use crate::autopilot::Report;
use crate::h2::StreamId;
use crate::node::{Node, Uptime};
use crate::raft::NodeId;
use crate::rpc::{ConnId, Server};

/// The type of the alarm for a second cluster or a forked history.
pub const SPLIT_ALARM: i32 = crate::autopilot::SPLIT_ALARM;

pub fn dated_catalog(bucket: &mut dyn DatedBucket) -> std::io::Result<Catalog> {
    Catalog::list_dated(bucket)
}

/// Fails if `ringd backup undo` refuses the state in `replay`.
pub fn expect_undoable(
    selected: &(Chain, Plan),
    replay: &Replay,
    is_unproven: bool,
) -> Result<(), String> {
    hidden_writes::expect_none(selected, replay, is_unproven)
}

/// Runs `job` as a member does.
pub fn run_dated(job: Job, bucket: &mut dyn DatedBucket) -> Outcome {
    job.run_dated(bucket)
}

/// The objects that `ringd backup verify` reports as missing.
pub fn missing_objects(source: &mut Source<'_>, timeline: &Timeline) -> Vec<String> {
    let all = losses::losses_of(&branches::split(source, timeline), 0);
    all.into_iter().filter(|it| !it.is_expected).map(|it| it.object).collect()
}

/// The objects that `ringd backup prune` deletes for `chain`, or its objections.
pub fn pruned_with_range(
    source: &mut Source<'_>,
    timeline: &Timeline,
    chain: &Chain,
) -> Result<Vec<String>, String> {
    let unneeded = prune_range::plan(source, timeline, chain, prune_range::Consent::default());
    unneeded.map(|it| it.batches().concat()).map_err(|all| format!("{all:?}"))
}

/// Makes every write that can pause do so after work of this `cost` or this many `decoded_parts`, and spill at `spill_bytes`
/// of dirty pages.
pub fn slice_all_writes(node: &mut Node, cost: u64, decoded_parts: usize, spill_bytes: u64) {
    node.slice_all_writes(cost, decoded_parts);
    node.set_spill_bytes(spill_bytes);
}

/// Makes checkpoints as frequent under a light load as under a moderate one.
pub fn never_postpone_checkpoints(node: &mut Node) {
    node.never_postpone_checkpoints();
}

/// Lets a restarted member serve before it has the entries that it has missed.
pub fn skip_rejoining(node: &mut Node) {
    node.skip_rejoining();
}

/// The writes that wait in the scheduler.
pub fn waiting_writes(server: &Server) -> Vec<(ConnId, StreamId)> {
    server.waiting_writes()
}

/// The call that waits for the outcome of `proposal`.
pub fn caller_of(server: &Server, proposal: u64) -> Option<(ConnId, StreamId)> {
    server.caller_of(proposal)
}

/// Makes a follower drop appends while `bytes` wait to be written or applied, and makes entries wait for a checkpoint while
/// `hold_bytes` are dirty.
pub fn limit_backlog(node: &mut Node, bytes: u64, hold_bytes: u64) {
    node.limit_backlog(bytes, hold_bytes);
}

/// Whether the member drops appends, and whether its committed entries wait for a checkpoint.
pub fn falls_behind(node: &Node) -> [bool; 2] {
    [
        node.is_full() && !node.raft().is_leader(),
        node.waits_for_checkpoint() && node.unapplied() > 0,
    ]
}

/// The estimated nanoseconds of work on the member's store, and on responses from it.
pub fn cost(node: &Node) -> u64 {
    node.applier.store.cost()
}

pub fn stop_grace_ms(node: &Node) -> u64 {
    node.stop_grace_ms()
}

/// Whether the member logs at its exit that the backup lacks the last writes.
pub fn lacks_backup(node: &Node) -> bool {
    node.lacks_backup()
}

pub const CLOCK_RECORD_INTERVAL_MS: u64 = crate::node::CLOCK_RECORD_INTERVAL_MS;

pub fn clock_record(node: &Node, now_ms: u64, (boot, ms): (u32, u64)) -> Option<Vec<u8>> {
    node.clock_record(now_ms, Uptime { boot, ms }).map(Vec::from)
}

pub fn restore_clock_record(node: &mut Node, bytes: &[u8], now_ms: u64, (boot, ms): (u32, u64)) {
    node.restore_clock_record((Some(bytes), &[]), now_ms, Uptime { boot, ms });
}

pub fn repeat_commit(store: &mut crate::store::Store) {
    store.repeat_commit();
}

/// False while the member runs from its outline.
pub fn has_store(node: &Node) -> bool {
    node.has_store()
}

/// Whether the old store must be kept when the new one is installed.
pub fn keeps_replaced_store(node: &Node) -> bool {
    node.keeps_replaced_store()
}

/// The part of the log that is kept with the old store.
pub fn log_after_checkpoint(node: &Node) -> Vec<wal::Position> {
    node.log_after_checkpoint()
}

/// Does what `ringd repair` asks of a member. Returns whether it has agreed.
pub fn request_store_replacement(node: &mut Node, source: NodeId) -> bool {
    node.request_store_replacement(source).is_ok()
}

/// Does what `ringd repair` asks of the source, if `member` serves no clients. Returns whether it has agreed.
pub fn offer_store(source: &mut Node, member: NodeId) -> bool {
    source.offer_store(member).is_ok()
}

/// Whether the member needs a store, and waits for a person because a difference is not settled.
pub fn waits_for_chosen_store(node: &Node) -> bool {
    node.needs_store() && node.applier.alarms.unsettled_difference().is_some()
}

/// Handles the request of `round` as the transport does.
pub fn respond(node: &mut Node, round: serving::Round, now_ms: u64) -> Report {
    node.respond_to_round(round.report, round.kept.as_ref(), now_ms)
}

/// The token of the latest start of the member `id` in the node's applied state.
pub fn stored_token(node: &Node, id: u64) -> Option<u64> {
    node.applier.starts().of(id).map(|start| start.token)
}

/// Whether the member refuses a peer because their committed entries differ.
pub fn knows_of_fork(node: &Node) -> bool {
    node.forked_members().next().is_some()
}

/// Lets the member act as if it had met the other side of a fork.
pub fn note_fork(node: &mut Node) {
    node.note_fork();
}

/// The data of the entries that a leader has replaced, and that the member has yet to save.
pub fn unsaved_entries(node: &Node) -> Vec<bytes::Bytes> {
    node.unsaved_entries().iter().map(|entry| entry.data.clone()).collect()
}

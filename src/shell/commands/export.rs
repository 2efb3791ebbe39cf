//! `ringd export`: writes a data directory from which etcd starts as the same member.
//!
//! The database gets all committed entries, and the log all later ones. The directory gets its final name when it is
//! complete and durable.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use prost::Message;

use crate::apply::Applier;
use crate::apply::export::{Export, Item, Versions};
use crate::bbolt::{Leaves, Planner};
use crate::etcd::messages::{
    ConfState, HardState, Metadata, Position, SnapFile, Snapshot, SnapshotMetadata,
};
use crate::etcd::{entries, log, members};
use crate::node::Node;
use crate::shell::commands::{command, offline};
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::files;
use crate::shell::progress_bar;
use crate::version::minor_of;

/// Number of bytes of the store that one call of `Export::step` converts to etcd's database format.
const SLICE_BYTES: usize = 1 << 20;
/// Temporary name of the exported `member` directory while it is being written. etcd ignores a directory of this name.
const UNFINISHED: &str = "member.unfinished";

#[derive(Debug, Parser)]
#[command(
    name = "ringd export",
    about = "Writes a data directory that etcd starts from, as the same member",
    after_help = "The member must be stopped, and must not be started on DATA-DIR again once etcd has run on TARGET."
)]
pub(super) struct Arguments {
    #[arg(value_name = "DATA-DIR")]
    data_dir: PathBuf,
    /// Data directory to create for etcd
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    /// WAL directory, if ringd ran with --wal-dir
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
}

/// Runs the command. `args`: the arguments after `export`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    command::run(args, export)
}

fn export(Arguments { data_dir, target, wal_dir }: &Arguments) -> Result<String, String> {
    let source =
        DataDir::inspect(data_dir, wal_dir.as_deref()).map_err(|error| error.to_string())?;
    if source.is_retired() {
        return Err(format!("{}: {}", data_dir.display(), offline::RETIRED));
    }
    let mut node = offline::member(&source)?;
    if let Some(loss) = offline::lost_segment(&source, node.durable_segment()) {
        return Err(format!("{}: {loss}", source.wal_path().display()));
    }
    if let Some(index) = node.grants_that_differ_in_etcd().next() {
        return Err(format!(
            "{}: entry {index} grants a permission, and is not known to be committed; etcd could apply it differently. Start \
             all members with ringd once more, stop them with SIGTERM, and export all of them again",
            data_dir.display()
        ));
    }
    let in_target = |error: io::Error| format!("{}: {error}", target.display());
    let unfinished = target.join(UNFINISHED);
    // Remove the leftovers of an interrupted export first, so that they do not count as content of the target.
    match std::fs::remove_dir_all(&unfinished) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(in_target(error)),
        _ => {}
    }
    files::create_dir_durably(target).map_err(in_target)?;
    if !files::is_missing_or_empty(target) {
        return Err(format!("{} is not empty", target.display()));
    }
    let written = write_member(&mut node, &unfinished).and_then(|()| {
        files::rename(&unfinished, &target.join("member")).map_err(in_target)?;
        files::sync_dir(target).map_err(in_target)
    });
    if written.is_err() {
        // This only frees space. If it fails, the next attempt removes the directory.
        let _ = std::fs::remove_dir_all(&unfinished);
    }
    written?;
    let hint = match wal_dir {
        Some(_) => "; etcd's log is in member/wal there, so start etcd without --wal-dir",
        None => "",
    };
    let (summary, version) = (offline::summary(&node)?, &node.applier.cluster_version);
    Ok(format!("exported {}: {summary}, cluster version {version}{hint}", target.display()))
}

fn write_member(node: &mut Node, dir: &Path) -> Result<(), String> {
    let (snap, wal) = (dir.join("snap"), dir.join("wal"));
    let in_dir = |error: io::Error| format!("{}: {error}", dir.display());
    for made in [&snap, &wal] {
        files::create_dir_durably(made).map_err(in_dir)?;
    }
    let path = snap.join("db");
    let database = files::create(&path).map_err(in_dir)?;
    write_database(&mut node.applier, &mut &database, &path.display().to_string())?;
    database.sync_all().map_err(in_dir)?;
    let applied = (node.applier.applied_index(), node.applier.applied_term());
    let conf_state = conf_state(node);
    let log = log_of(node, applied, &conf_state)?;
    let first = wal.join(format!("{:016x}-{:016x}.wal", 0, 0));
    files::write_synced(&first, &log).map_err(in_dir)?;
    let (index, term) = applied;
    let metadata = SnapshotMetadata { conf_state, index, term };
    // etcd up to 3.6 does not start without the members in its v2 store.
    let tree = members::tree(&node.applier.cluster, &node.applier.cluster_version);
    let data = Snapshot { data: Some(tree), metadata }.encode_to_vec();
    // A `.snap` file wraps the snapshot with its checksum, which etcd verifies.
    let file = SnapFile { crc: crc32c::crc32c(&data), data: Some(data) }.encode_to_vec();
    let path = snap.join(format!("{term:016x}-{index:016x}.snap"));
    files::write_synced(&path, &file).map_err(in_dir)?;
    // Everything must be durable before the caller renames the directory.
    [&snap, &wal, dir].into_iter().try_for_each(files::sync_dir).map_err(in_dir)
}

fn conf_state(node: &Node) -> ConfState {
    let ids = |is_learner: bool| {
        let members = node.applier.cluster.members();
        members.filter(|member| member.is_learner == is_learner).map(|member| member.id).collect()
    };
    ConfState { voters: ids(false), learners: ids(true), auto_leave: false }
}

/// Writes the store as a bbolt file in two passes: the first plans the pages, the second writes them. `name` is the
/// file name for error messages.
pub(super) fn write_database(
    applier: &mut Applier,
    out: &mut dyn Write,
    name: &str,
) -> Result<(), String> {
    let versions =
        Versions { cluster: applier.cluster_version.clone(), downgrade: applier.downgrade.clone() };
    let mut export = Export::begin(applier, versions);
    let store = &applier.store;
    let mut planner = Planner::default();
    // bbolt's meta pages come first and describe the whole tree, so the first pass has to lay it out.
    let mut plan = |item: Item<'_>| match item {
        Item::Bucket(name) => planner.bucket(name),
        Item::Entry(key, value) => planner.entry(key, value.len()),
    };
    while export.step(store, SLICE_BYTES, &mut plan).map_err(|error| error.to_string())? {}
    let plan = planner.finish();
    let bar = progress_bar::of_bytes(plan.bytes);
    let mut leaves = Leaves::new(&plan);
    let mut ready = plan.head;
    export.rewind();
    let mut more = true;
    while more {
        more = export
            .step(store, SLICE_BYTES, &mut |item| match item {
                Item::Bucket(_) => leaves.bucket(&mut ready),
                Item::Entry(key, value) => leaves.entry(key, value, &mut ready),
            })
            .map_err(|error| error.to_string())?;
        if !more {
            leaves.finish(&mut ready);
        }
        out.write_all(&ready).map_err(|error| format!("{name}: {error}"))?;
        bar.inc(ready.len() as u64);
        ready.clear();
    }
    bar.finish_and_clear();
    Ok(())
}

/// Builds the content of an etcd WAL file with the member's hard state and unapplied entries. `applied` is the index
/// and term of the last applied entry.
fn log_of(node: &Node, applied: (u64, u64), conf_state: &ConfState) -> Result<Vec<u8>, String> {
    let (index, term) = applied;
    let mut out = Vec::new();
    let mut log = log::Writer::begin(&mut out);
    let of_member = node.metadata();
    let metadata = Metadata { member_id: of_member.member_id, cluster_id: of_member.cluster_id };
    log.record(&mut out, log::METADATA, &metadata);
    // A log that etcd creates itself also begins with an empty snapshot record.
    log.record(&mut out, log::SNAPSHOT, &Position::default());
    // etcd only uses a `.snap` file that its log mentions.
    let position = Position { index, term, conf_state: Some(conf_state.clone()) };
    log.record(&mut out, log::SNAPSHOT, &position);
    let release = minor_of(&node.applier.cluster_version).unwrap_or((u16::MAX, 0));
    // Uncommitted entries are exported too, because this member may have acknowledged them to the leader.
    for entry in node.raft().unapplied() {
        let given = entries::give_back_to(release, entry);
        let given = given.map_err(|error| format!("entry {}: {error}", entry.index))?;
        log.record(&mut out, log::ENTRY, &given);
    }
    let status = node.raft().status();
    let vote = status.vote.map_or(0, |vote| vote.0);
    // etcd panics at startup if the commit index is below the snapshot.
    let state = HardState { term: status.term.0, vote, commit: status.commit.0.max(index) };
    log.record(&mut out, log::STATE, &state);
    Ok(out)
}

//! `ringd backup restore`: makes a member's data directory, or an etcd backup file, from a moment of the archive.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

use super::archive::{Archive, Output, Place};
use super::choose::{self, Access, Moment, show};
use crate::apply::replay::Rebirth;
use crate::apply::{self, Applier};
use crate::archive::{Chain, Plan, Target, Timeline};
use crate::membership::Cluster;
use crate::mvcc::Revision;
use crate::shell::commands::snapshot::{Failure, NewMember};
use crate::shell::commands::{command, export};
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::{files, store_file};
use crate::version;

/// The default bump is a multiple of this, so that it rarely depends on when the archive was listed.
const BUMP_STEP: u64 = 1_000_000_000;

#[derive(Debug, Args)]
pub struct Arguments {
    /// The archive, as in --ringd-backup-url
    #[arg(value_name = "URL")]
    url: String,
    #[command(flatten)]
    moment: Moment,
    /// The moment after this log entry. An earlier restore prints it, for the other members
    #[arg(long, group = "to", value_name = "INDEX")]
    to_index: Option<u64>,
    #[command(flatten)]
    access: Access,
    /// Write an etcd backup to this file, instead of a data directory
    #[arg(long, short = 'o', value_name = "FILE", conflicts_with_all = ["data_dir", "wal_dir"])]
    output: Option<PathBuf>,
    #[command(flatten)]
    member: NewMember,
    /// Add this number to the revision and compact all earlier ones, so that clients list again; 0 keeps the history.
    /// The default exceeds every revision in the archive by at least 500 million
    #[arg(long, value_name = "NUMBER")]
    bump_revision: Option<u64>,
    /// Accepted as by `snapshot restore`; a bump always compacts
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide = true)]
    mark_compacted: Option<bool>,
}

/// What a restore does, once all flags are checked.
struct Restore<'a> {
    arguments: &'a Arguments,
    plan: (Chain, Plan),
    /// The highest revision of any timeline. Clients may have seen it.
    highest: i64,
}

/// A restored state that is not durable yet.
struct Restored {
    applier: Applier,
    output: Output,
    report: String,
}

pub fn run(arguments: &Arguments) -> Result<String, String> {
    let bumps = arguments.bump_revision != Some(0);
    if arguments.mark_compacted.is_some_and(|compacts| compacts != bumps) {
        return Err("a bump always compacts; --bump-revision=0 turns both off".to_owned());
    }
    let target =
        arguments.to_index.map_or_else(|| arguments.moment.target(), |it| Ok(Target::Index(it)))?;
    let member = match &arguments.output {
        Some(path) if path.exists() => return Err(format!("{} exists", path.display())),
        Some(_) => None,
        None => Some(arguments.member.resolve().map_err(|failure| failure.line)?),
    };
    let (mut archive, catalog) = Archive::open(&arguments.url, &arguments.access.identity)?;
    let timeline = choose::only(&arguments.access.timelines(&catalog)?)?;
    let plan = arguments.moment.plan(&mut archive, timeline, target)?;
    let highest = catalog.timelines().iter().map(Timeline::revision).max().unwrap_or(0);
    let restore = Restore { arguments, plan, highest };
    match (member, &arguments.output) {
        (Some((data_dir, cluster, own)), _) => {
            restore.to_member(&mut archive, &data_dir, (&cluster, own))
        }
        (None, path) => restore.to_file(&mut archive, path.as_deref().unwrap_or(Path::new(""))),
    }
}

impl Restore<'_> {
    fn to_member(
        &self,
        archive: &mut Archive,
        data_dir: &Path,
        member: (&Cluster, u64),
    ) -> Result<String, String> {
        let wal_dir = self.arguments.member.wal_dir.as_deref();
        let report = DataDir::restore(data_dir, wal_dir, store_file::initial_store, |new| {
            let Restored { mut applier, output, report } =
                self.state(archive, Place::Member(&new.store), member)?;
            output.finish(&mut applier.store)?;
            Ok::<_, Failure>(report)
        });
        Ok(format!("restored {}: {}", data_dir.display(), report.map_err(|failure| failure.line)?))
    }

    fn to_file(&self, archive: &mut Archive, path: &Path) -> Result<String, String> {
        let in_file = |error: io::Error| format!("{}: {error}", path.display());
        let folder =
            path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let nobody = Cluster::restore(self.plan.1.snapshot.cluster, []);
        let mut restored = self.state(archive, Place::Temporary(Some(folder)), (&nobody, 0))?;
        let mut out = Hashed(NamedTempFile::new_in(folder).map_err(in_file)?, Sha256::new());
        export::write_database(&mut restored.applier, &mut out, &path.display().to_string())?;
        let Hashed(mut file, sha) = out;
        let written = file.write_all(&sha.finalize()).and_then(|()| file.as_file().sync_all());
        let named = written.and_then(|()| Ok(file.persist(path)?));
        named.and_then(|_| files::sync_dir(folder)).map_err(in_file)?;
        Ok(format!("wrote {}: {}", path.display(), restored.report))
    }

    /// Fills a store with the first state of a member of a new cluster.
    fn state(
        &self,
        archive: &mut Archive,
        place: Place<'_>,
        (cluster, member_id): (&Cluster, u64),
    ) -> Result<Restored, String> {
        let (replay, output) =
            archive.restore(&self.plan, place, self.arguments.member.ringd_compression)?;
        let (ms, applier, parent) = (replay.ms(), replay.applier, self.plan.1.snapshot.timeline);
        let (index, before) = (applier.applied_index(), applier.mvcc.current_revision());
        let behind = self.highest.saturating_sub(before).max(0) as u64;
        let bump = self
            .arguments
            .bump_revision
            .unwrap_or((behind + BUMP_STEP / 2).next_multiple_of(BUMP_STEP));
        let after = before.checked_add_unsigned(bump).filter(|it| *it <= Revision::IMPORTED_MAX);
        let after = after.ok_or("--bump-revision is too large")?;
        let new = Rebirth { cluster, member_id, parent, revision: (bump > 0).then_some(after) };
        let options =
            apply::Options { lease_ttl_min_s: 1, joins: false, level_max: version::LEVEL };
        // Opening it again proves that a member can.
        let store = applier.found_again(new);
        let applier =
            store.and_then(|store| Applier::open(store, cluster.clone(), member_id, options, 0));
        let applier = applier.map_err(|error| error.to_string())?;
        let (keys, members) =
            (applier.key_count().map_err(|it| it.to_string())?, cluster.members().len());
        let summary = match members {
            0 => format!("revision {after}, {keys} keys"),
            _ => command::summary(after, keys, members),
        };
        let mut report = format!(
            "{summary}\nThis is timeline {parent:016x} at {}, revision {before}.",
            show(ms)
        );
        if members > 1 {
            let range =
                self.arguments.moment.range.map_or(String::new(), |it| format!(" --range {it}"));
            report += &format!(
                "\nRestore the other members with: --timeline {parent:016x}{range} --to-index {index} --bump-revision {bump}"
            );
        }
        Ok(Restored { applier, output, report })
    }
}

/// A file, and the hash of what was written to it.
struct Hashed(NamedTempFile, Sha256);

impl Write for Hashed {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.write(data).inspect(|written| self.1.update(&data[..*written]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

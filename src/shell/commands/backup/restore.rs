//! `ringd backup restore`: makes a member's data directory, or an etcd backup file, from a moment of the archive.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use sha2::{Digest, Sha256};

use super::archive::{Archive, Output, Place};
use super::choose::{self, Access, Moment, show};
use crate::apply::replay::Rebirth;
use crate::apply::{self, Applier};
use crate::archive::ranges::RangeId;
use crate::archive::selection::Selected;
use crate::archive::{Catalog, Chain, Plan, Target, Timeline};
use crate::config::{Config, Extensions};
use crate::membership::Cluster;
use crate::mvcc::Revision;
use crate::shell::commands::snapshot::{Failure, NewMember};
use crate::shell::commands::{command, export};
use crate::shell::disk::data_dir::DataDir;
use crate::shell::disk::new_file::NewFile;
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
    wal_dir: Option<&'a Path>,
    compresses: bool,
    bump: Option<u64>,
    timeline: &'a Timeline,
    plan: (Chain, Plan),
    /// The highest revision of any timeline. Clients may have seen it.
    highest: i64,
}

/// A restored state that is not durable yet.
struct Restored {
    applier: Applier,
    output: Output,
    report: String,
    /// The flags that restore the same state again.
    flags: String,
}

pub fn run(arguments: &Arguments) -> Result<String, String> {
    let bumps = arguments.bump_revision != Some(0);
    if arguments.mark_compacted.is_some_and(|compacts| compacts != bumps) {
        return Err("a bump always compacts; --bump-revision=0 turns both off".to_owned());
    }
    let target = arguments.moment.target()?;
    let member = match &arguments.output {
        Some(path) if path.symlink_metadata().is_ok() => {
            return Err(format!("{} exists", path.display()));
        }
        Some(_) => None,
        None => Some(arguments.member.resolve().map_err(|failure| failure.line)?),
    };
    let (mut archive, catalog) = Archive::open(&arguments.url, &arguments.access.identity)?;
    let timeline = choose::only(&arguments.access.timelines(&catalog)?)?;
    let Selected { chain, plan, .. } = arguments.moment.select(&mut archive, timeline, target)?;
    let restore = Restore {
        wal_dir: arguments.member.wal_dir.as_deref(),
        compresses: arguments.member.ringd_compression,
        bump: arguments.bump_revision,
        timeline,
        plan: (chain, plan),
        highest: highest_revision(&catalog),
    };
    match (member, &arguments.output) {
        (Some((data_dir, cluster, own)), _) => {
            let (report, flags) = restore.to_member(&mut archive, &data_dir, (&cluster, own))?;
            let range = arguments.moment.names_range().then(|| RangeId::of(&restore.plan.0));
            let range = range.map_or(String::new(), |id| format!(" --range-id {id}"));
            let hint = format!("\nRestore the other members with: {flags}{range}");
            Ok(if cluster.members().len() > 1 { report + &hint } else { report })
        }
        (None, path) => restore.to_file(&mut archive, path.as_deref().unwrap_or(Path::new(""))),
    }
}

/// Makes the data directory of a founder from the timeline whose ID begins with `timeline`. The other
/// members get that state from it.
pub fn to_founder(
    (mut archive, catalog): (Archive, Catalog),
    timeline: String,
    (config, extensions): (&Config, &Extensions),
    member: (&Cluster, u64),
) -> Result<String, String> {
    let access = Access { identity: Vec::new(), timeline: Some(timeline) };
    let timeline = choose::only(&access.timelines(&catalog)?)?;
    let moment = extensions.self_managed.as_ref().map(|it| it.moment.clone()).unwrap_or_default();
    let range_id = moment
        .range
        .map(|it| it.parse())
        .transpose()
        .map_err(|why| format!("--ringd-restore-range: {why}"))?;
    let target = moment.unix_ms.map(Target::Time).or(moment.revision.map(Target::Revision));
    let moment = Moment { range_id, ..Moment::default() };
    let Selected { chain, plan, .. } =
        moment.select(&mut archive, timeline, target.unwrap_or(Target::Latest))?;
    let restore = Restore {
        wal_dir: config.wal_dir.as_deref(),
        compresses: extensions.compression,
        bump: None,
        timeline,
        plan: (chain, plan),
        highest: highest_revision(&catalog),
    };
    restore.to_member(&mut archive, &config.data_dir, member).map(|(report, _)| report)
}

fn highest_revision(catalog: &Catalog) -> i64 {
    catalog.timelines().iter().map(Timeline::revision).max().unwrap_or(0)
}

impl Restore<'_> {
    /// Returns the report, and the flags that restore the same state again.
    fn to_member(
        &self,
        archive: &mut Archive,
        data_dir: &Path,
        member: (&Cluster, u64),
    ) -> Result<(String, String), String> {
        let done = DataDir::restore(data_dir, self.wal_dir, store_file::initial_store, |new| {
            let Restored { mut applier, output, report, flags } =
                self.state(archive, Place::Member(&new.store), member)?;
            output.finish(&mut applier.store)?;
            Ok::<_, Failure>((format!("restored {}: {report}", data_dir.display()), flags))
        });
        done.map_err(|failure| failure.line)
    }

    fn to_file(&self, archive: &mut Archive, path: &Path) -> Result<String, String> {
        let in_file = |error: io::Error| format!("{}: {error}", path.display());
        let folder =
            path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let nobody = Cluster::restore(self.plan.1.snapshot.cluster, []);
        let mut restored = self.state(archive, Place::Temporary(Some(folder)), (&nobody, 0))?;
        let mut out = Hashed(NewFile::create(folder).map_err(in_file)?, Sha256::new());
        export::write_database(&mut restored.applier, &mut out, &path.display().to_string())?;
        let Hashed(mut new, sha) = out;
        let named = new.file.write_all(&sha.finalize()).and_then(|()| new.finish(path));
        named.and_then(|()| files::sync_dir(folder)).map_err(in_file)?;
        Ok(format!("wrote {}: {}", path.display(), restored.report))
    }

    /// Fills a store with the first state of a member of a new cluster.
    fn state(
        &self,
        archive: &mut Archive,
        place: Place<'_>,
        (cluster, member_id): (&Cluster, u64),
    ) -> Result<Restored, String> {
        archive.check_takeovers(self.timeline, &self.plan, place);
        let (replay, output) = archive.restore(&self.plan, place, self.compresses)?;
        let (ms, applier, parent) = (replay.ms(), replay.applier, self.plan.1.snapshot.timeline);
        let (index, before) = (applier.applied_index(), applier.mvcc.current_revision());
        let behind = self.highest.saturating_sub(before).max(0) as u64;
        let bump = self.bump.unwrap_or((behind + BUMP_STEP / 2).next_multiple_of(BUMP_STEP));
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
        let report = format!(
            "{summary}\nThis is timeline {parent:016x} at {}, revision {before}.",
            show(ms)
        );
        let flags = format!("--timeline {parent:016x} --to-index {index} --bump-revision {bump}");
        Ok(Restored { applier, output, report, flags })
    }
}

/// A file, and the hash of what was written to it.
struct Hashed(NewFile, Sha256);

impl Write for Hashed {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.file.write(data).inspect(|written| self.1.update(&data[..*written]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.file.flush()
    }
}

//! Restores a state: imports a snapshot, and applies the entries after it with the code that a member uses.
//!
//! Objects are untrusted. Each error names its object, and each time mark checks the effects of the entries before it.

use std::io::{self, Write};

use super::Bucket;
use super::catalog::{Chain, annotations_at};
use super::codec::{self, Identities};
use super::listing::Listing;
use super::names::{Event, SegmentName, SnapshotName};
use super::plan::{Plan, Target};
use super::segment::{Content, Mark};
use super::snapshot::Manifest;
use super::times::TOLERANCE_MS;
use crate::apply::import::{Import, NewIdentity};
use crate::apply::{self, Applier};
use crate::bbolt::read;
use crate::membership::Cluster;
use crate::mvcc::HashKv;
use crate::store::Store;
use crate::version;

/// Entries and compacted versions per store transaction.
const BATCH: usize = 256;

/// Changed pages are written to the disk when they take this much memory.
const SPILL_BYTES: u64 = 64 << 20;

/// A state may lack the writes of this last period, so their times need not be known.
pub(super) const PRECISION_MS: u64 = 100;

/// Maximum number of segments that are read to explain a refusal.
const SEARCHED_MAX: usize = 256;

/// The archive that a restore reads.
pub struct Source<'a> {
    pub bucket: &'a mut dyn Bucket,
    pub identities: &'a Identities,
    /// Gets the size of each part of an object that arrives.
    pub progress: &'a dyn Fn(u64),
}

impl Source<'_> {
    /// Writes the etcd backup in a snapshot to `out`.
    pub fn download(
        &mut self,
        name: &SnapshotName,
        out: &mut dyn Write,
    ) -> Result<Manifest, String> {
        self.read(&name.to_string(), name.bytes, name.key, |mut object| {
            let manifest = Manifest::read(name, &mut object)?;
            manifest.copy_backup(object, out).map(|()| manifest)
        })
    }

    /// Reads only the manifest of a snapshot.
    pub fn manifest(&mut self, name: &SnapshotName) -> Result<Manifest, String> {
        let progress = std::mem::replace(&mut self.progress, &|_| {});
        let manifest = self
            .read(&name.to_string(), name.bytes, name.key, |mut it| Manifest::read(name, &mut it));
        self.progress = progress;
        manifest
    }

    pub(super) fn segment(&mut self, name: &SegmentName) -> Result<Content, String> {
        self.read(&name.to_string(), name.bytes, name.key, |object| Content::read(name, object))
    }

    /// Reads a segment, or else the merged one that a member has replaced it with since the listing.
    pub(super) fn segment_or_merged(
        &mut self,
        name: SegmentName,
    ) -> Result<(SegmentName, Content), String> {
        let error = match self.segment(&name) {
            Ok(content) => return Ok((name, content)),
            Err(error) => error,
        };
        let listed = Listing::from(self.bucket, name.timeline, name.to.index).map(|it| it.timeline);
        let contains = |it: &&SegmentName| {
            it.writer == name.writer && it.from <= name.from && it.to >= name.to
        };
        match listed
            .ok()
            .and_then(|it| it.segments.iter().filter(|it| **it != name).find(contains).copied())
        {
            Some(merged) => Ok((merged, self.segment(&merged).map_err(|_| error)?)),
            None => Err(error),
        }
    }

    /// The time at which the late marks after `index` end. `None` if the chain ends among them, or cannot be read.
    pub(crate) fn end_of_late_marks(&mut self, chain: &Chain, index: u64) -> Option<u64> {
        let mut last_ms = None;
        for name in chain.segments.iter().filter(|it| it.to.index > index).take(SEARCHED_MAX) {
            let (_, content) = self.segment_or_merged(*name).ok()?;
            for mark in content.marks.iter().filter(|it| it.index > index) {
                if !mark.is_late {
                    return last_ms.or(Some(mark.ms));
                }
                last_ms = Some(mark.ms);
            }
            if annotations_at(&chain.annotations, name.to).iter().any(|it| it.event == Event::Idle)
            {
                return last_ms;
            }
        }
        None
    }

    fn read<T>(
        &mut self,
        name: &str,
        bytes: u64,
        key: u32,
        parse: impl FnOnce(Box<dyn io::BufRead + '_>) -> io::Result<T>,
    ) -> Result<T, String> {
        let object = codec::open(self.bucket, self.identities, (name, bytes, key), self.progress);
        object.and_then(parse).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => format!("the object {name} is missing"),
            io::ErrorKind::UnexpectedEof => {
                format!("the object {name} is damaged: it is truncated")
            }
            io::ErrorKind::InvalidData => format!("the object {name} is damaged: {error}"),
            _ => format!("cannot restore the object {name}: {error}"),
        })
    }
}

/// The disk of the store that a restore fills.
pub trait Workspace {
    /// Writes the changed pages of `store`, so that they take no memory. The store has no uncommitted changes.
    fn spill(&mut self, store: &mut Store) -> Result<(), String>;

    /// Reports that `bytes` more bytes of the snapshot's backup were imported.
    fn imported(&mut self, _bytes: u64) {}
}

/// Gets the state, the Unix time of its last entry, and whether that entry may be much older.
pub(crate) type Observer<'a> = &'a mut dyn FnMut(&Applier, u64, bool) -> Result<(), String>;

/// A state that is being restored.
pub struct Replay {
    pub applier: Applier,
    /// The Unix time of the snapshot, or of the time mark of the last entry.
    ms: u64,
    /// The time of the next mark, if that mark is late.
    late_ms: Option<u64>,
    /// Whether `ms` is the time of a late mark, and the last time that is not.
    is_late: bool,
    pub(crate) exact_ms: u64,
    /// Whether the state is that of a snapshot whose last write was applied after the time in its name.
    is_ahead: bool,
    /// The index, revision and time after the last object that was applied without an error.
    pub(crate) last_good: (u64, i64, u64),
    /// The writer of the snapshot or of the last mark that was compared.
    checked_writer: u32,
    /// Whether requests of another writer follow. Only its next mark shows that it has continued the same log.
    pub(crate) is_unchecked: bool,
}

impl Replay {
    /// Fills the empty `store` from `backup`, which [`Source::download`] has written for the snapshot `name`.
    pub fn import(
        mut store: Store,
        workspace: &mut dyn Workspace,
        (name, manifest, backup): (&SnapshotName, &Manifest, &[u8]),
        compresses: bool,
    ) -> Result<Replay, String> {
        let damaged =
            |what: &dyn std::fmt::Display| format!("the object {name} is damaged: {what}");
        manifest.rules.expect_support().map_err(|error| format!("the object {name}: {error}"))?;
        let mut import = Import::default();
        import.set_compression(compresses);
        let file = read::File::open(backup).map_err(|it| damaged(&it))?;
        let mut buckets = file.buckets().map_err(|it| damaged(&it))?;
        while let Some(bucket) = buckets.next().map_err(|it| damaged(&it))? {
            let mut entries = file.open_bucket(&bucket).map_err(|it| damaged(&it))?;
            while let Some(entry) = entries.next().map_err(|it| damaged(&it))? {
                let imported = import.entry(&mut store, bucket.key, entry.key, entry.value);
                imported.map_err(|it| damaged(&it))?;
                workspace.imported((entry.key.len() + entry.value.len()) as u64);
                if store.dirty_bytes() >= SPILL_BYTES {
                    store.commit(0);
                    workspace.spill(&mut store)?;
                }
            }
        }
        // The members of the source do not matter: a restore ends with a new cluster.
        let cluster = Cluster::restore(name.cluster, []);
        let becomes = NewIdentity {
            cluster: &cluster,
            member_id: 0,
            position: (name.at.index, manifest.term),
            configuration: None,
            versions: import.origin.versions.clone(),
        };
        import.finish(&mut store, &becomes).map_err(|it| damaged(&it))?;
        let options =
            apply::Options { lease_ttl_min_s: 1, joins: false, level_max: version::LEVEL };
        let mut applier =
            Applier::open(store, cluster, 0, options, 0).map_err(|it| damaged(&it))?;
        applier.follow(&manifest.rules).map_err(|it| damaged(&it))?;
        applier.mvcc.set_compression(compresses);
        let (ms, is_ahead) =
            (manifest.written_ms.unwrap_or(name.ms), manifest.written_ms.is_some());
        Ok(Replay {
            applier,
            ms,
            late_ms: None,
            is_late: false,
            exact_ms: name.ms,
            is_ahead,
            last_good: (name.at.index, name.revision, ms),
            checked_writer: name.writer,
            is_unchecked: false,
        })
    }

    /// The Unix time at which the cluster had this state, to a tenth of a second.
    pub fn ms(&self) -> u64 {
        self.ms
    }

    /// Whether the state at the Unix time `ms` may have had other entries than this one, because their times are unknown.
    /// If so, returns the next time whose state may be known.
    pub fn doubt(&self, ms: u64) -> Option<u64> {
        let is_near =
            ms.checked_sub(self.exact_ms).is_some_and(|since_ms| since_ms <= PRECISION_MS);
        let is_open = |late_ms: &u64| !is_near && (ms > self.ms || ms >= *late_ms || self.is_late);
        self.late_ms.filter(is_open).or((self.is_ahead && ms < self.ms).then_some(self.ms))
    }

    /// Applies the segments of `plan` up to its target.
    pub fn run(
        &mut self,
        source: &mut Source<'_>,
        workspace: &mut dyn Workspace,
        plan: &Plan,
    ) -> Result<(), String> {
        self.run_observed(source, workspace, plan, &mut |_, _, _| Ok(()))
    }

    /// Like [`Replay::run`], but calls `observer` after each entry that makes a revision.
    pub(crate) fn run_observed(
        &mut self,
        source: &mut Source<'_>,
        workspace: &mut dyn Workspace,
        plan: &Plan,
        observer: Observer<'_>,
    ) -> Result<(), String> {
        let is_idle = plan.period.is_some_and(|it| it.is_idle);
        let is_after_jump = plan.period.is_some_and(|it| it.is_after_jump);
        self.late_ms = plan.next.filter(|next| next.is_late && !is_idle).map(|next| next.first_ms);
        let whole = plan.whole_segments();
        for (at, planned) in plan.segments.iter().enumerate() {
            let (name, content) = source.segment_or_merged(*planned)?;
            // A deposed leader may have applied entries after the last time that its segment covers.
            let written_ms =
                content.marks.iter().map(|mark| mark.ms).fold(planned.last_ms, u64::max);
            let end = match plan.target {
                Target::Index(index) => index,
                Target::Time(ms) if is_repeated(&content.marks, ms) => {
                    return Err(format!(
                        "the leader's clock was set back over this time within the object {name}; \
                         choose a revision from `ringd backup log`"
                    ));
                }
                Target::Time(ms) if at >= whole && ms < written_ms && !is_after_jump => {
                    let earlier = content.marks.iter().take_while(|mark| mark.ms <= ms);
                    let (end, is_exact) =
                        earlier.last().map_or((0, false), |it| (it.index, !it.is_late));
                    if let Some(next) = content.marks.iter().find(|mark| mark.index > end) {
                        self.late_ms = next.is_late.then_some(next.ms);
                    } else if is_exact && end == planned.to.index {
                        // The segment also covers the time after its last write.
                        self.late_ms = None;
                    }
                    end
                }
                _ => u64::MAX,
            };
            self.apply(
                workspace,
                &name,
                &content,
                end.min(planned.to.index),
                plan.target,
                observer,
            )?;
            self.last_good =
                (self.applier.applied_index(), self.applier.mvcc.current_revision(), self.ms);
            if end < planned.to.index {
                break;
            }
        }
        // A member that catches up gives a mark a time at which the cluster may have had more entries.
        if plan.target == Target::Time(self.ms)
            && self.is_late
            && !is_idle
            && plan.segments.last().is_some_and(|it| it.to.index == self.applier.applied_index())
            && plan.next.is_none_or(|next| next.first_ms <= self.ms)
        {
            self.late_ms = Some(self.ms);
        }
        if let (Target::Time(ms), true) = (plan.target, is_after_jump) {
            self.ms = self.ms.min(ms.saturating_sub(1));
        }
        self.expect_reached(plan.target)
    }

    /// Fails if a snapshot of `chain` at this index differs, or its next mark. Returns false if there is nothing to compare.
    pub(crate) fn check_next_mark(
        mut self,
        source: &mut Source<'_>,
        workspace: &mut dyn Workspace,
        chain: &Chain,
    ) -> Result<bool, String> {
        let done = self.applier.applied_index();
        let mut is_compared = false;
        for name in chain.snapshots().iter().filter(|it| it.at.index == done) {
            if let Ok(manifest) = source.manifest(name) {
                self.verify(name, &manifest)?;
                is_compared = done == chain.last_index();
            }
        }
        for planned in chain.segments.iter().filter(|it| it.to.index > done) {
            let Ok((name, content)) = source.segment_or_merged(*planned) else { break };
            let mark = content.marks.iter().find(|it| it.index > done);
            let end = mark.map_or(name.to.index, |it| it.index);
            self.apply(workspace, &name, &content, end, Target::Latest, &mut |_, _, _| Ok(()))?;
            if mark.is_some() {
                return Ok(true);
            }
        }
        Ok(is_compared)
    }

    fn expect_reached(&self, target: Target) -> Result<(), String> {
        let (index, revision) =
            (self.applier.applied_index(), self.applier.mvcc.current_revision());
        match target {
            Target::Index(wanted) if wanted == index => Ok(()),
            Target::Revision(wanted) if wanted == revision => Ok(()),
            Target::Latest | Target::Time(_) => Ok(()),
            _ => Err(format!("the objects end at revision {revision} and index {index}")),
        }
    }

    /// Applies the entries of a segment that are not applied yet, up to the index `end`.
    fn apply(
        &mut self,
        workspace: &mut dyn Workspace,
        name: &SegmentName,
        content: &Content,
        end: u64,
        target: Target,
        observer: Observer<'_>,
    ) -> Result<(), String> {
        let done = self.applier.applied_index();
        let mut marks = content.marks.iter().skip_while(|mark| mark.index <= done).peekable();
        self.applier.set_lease_ttl_min(content.lease_ttl_min_s);
        for (index, (term, data)) in (name.from.index + 1..=end).zip(&content.entries) {
            if index <= done || target == Target::Revision(self.applier.mvcc.current_revision()) {
                continue;
            }
            let revision = self.applier.mvcc.current_revision();
            let applied = self.applier.replay(index, *term, data);
            applied.map_err(|error| format!("entry {index} in the object {name}: {error}"))?;
            self.ms = marks.peek().map_or(name.last_ms, |mark| mark.ms);
            self.is_late = marks.peek().map_or(name.is_late || self.is_late, |mark| mark.is_late);
            if marks.peek().is_some_and(|mark| !mark.is_late) {
                self.exact_ms = self.ms;
            }
            self.is_ahead = false;
            self.is_unchecked |= name.writer != self.checked_writer && !data.is_empty();
            if self.applier.mvcc.current_revision() != revision {
                observer(&self.applier, self.ms, self.is_late)?;
            }
            while let Some(mark) = marks.next_if(|mark| mark.index == index) {
                self.pass(mark).map_err(|what| {
                    format!("after entry {index} in the object {name}, {what} differs from the cluster's")
                })?;
                (self.checked_writer, self.is_unchecked) = (name.writer, false);
            }
            if index.is_multiple_of(BATCH as u64) || data.len() > 64 << 10 {
                self.commit(workspace)?;
            }
        }
        self.commit(workspace)
    }

    fn pass(&mut self, mark: &Mark) -> Result<(), &'static str> {
        if self.applier.mvcc.current_revision() != mark.revision {
            return Err("the revision");
        }
        self.applier.match_checksum(mark.checksum).then_some(()).ok_or("the checksum")
    }

    /// Commits what was applied, and finishes a pending compaction, so that the store stays as small as the cluster's.
    fn commit(&mut self, workspace: &mut dyn Workspace) -> Result<(), String> {
        loop {
            self.applier.compact_step(BATCH).map_err(|error| error.to_string())?;
            self.applier.commit().map_err(|error| error.to_string())?;
            self.applier.store.let_go();
            if self.applier.store.dirty_bytes() >= SPILL_BYTES {
                workspace.spill(&mut self.applier.store)?;
            }
            if !self.applier.mvcc.compaction_pending() {
                return Ok(());
            }
        }
    }

    /// Compares this state with the hashes that the cluster has recorded in the snapshot `name`.
    pub fn verify(&self, name: &SnapshotName, manifest: &Manifest) -> Result<(), String> {
        let reader = self.applier.mvcc.reader(self.applier.store.view());
        let mut hash = HashKv::begin(&reader, 0).map_err(|error| error.to_string())?;
        let keys = loop {
            if let Some(value) = hash.step(&reader, usize::MAX).map_err(|it| it.to_string())? {
                break value.hash;
            }
        };
        let users = self.applier.users().map_err(|error| error.to_string())?.hash;
        let hashes = [("keys", keys, manifest.hash_kv), ("users", users, manifest.hash_users)];
        match hashes.iter().find(|(_, found, recorded)| found != recorded) {
            Some((what, found, recorded)) => Err(format!(
                "the restored {what} have the hash {found}, but the object {name} records {recorded}"
            )),
            None => Ok(()),
        }
    }
}

/// Whether the clock went back over the time `ms`. Only release 0.3.0 puts such marks into one segment.
fn is_repeated(marks: &[Mark], ms: u64) -> bool {
    marks
        .windows(2)
        .any(|it| (it[1].ms..it[0].ms).contains(&ms) && it[0].ms - it[1].ms > TOLERANCE_MS)
}

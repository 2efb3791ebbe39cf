//! Opens an archive, and restores a state from it into a store file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use indicatif::ProgressBar;
use tempfile::NamedTempFile;

use super::choose::show;

use crate::archive::dates::DatedBucket;
use crate::archive::{
    Catalog, Chain, Identities, Manifest, Plan, Replay, SegmentName, SnapshotName, Source, Target,
    Timeline, Workspace, segment_requests, shared_points,
};
use crate::shell::archive::{Location, ObjectBucket};
use crate::shell::commands::snapshot::{source, unpack};
use crate::shell::disk::files;
use crate::shell::disk::store_file::{self, StoreFile, StoreWriter, Sync};
use crate::shell::progress_bar;
use crate::store::Store;

type Lister = fn(&mut dyn DatedBucket) -> io::Result<Catalog>;

pub struct Archive {
    pub bucket: ObjectBucket,
    identities: Identities,
    location: Location,
    lister: Lister,
    /// The warnings that were printed. An undo selects its moment twice.
    warned: BTreeSet<String>,
}

/// The file of the store that a restore fills.
pub struct Output {
    path: PathBuf,
    writer: StoreWriter,
    bar: ProgressBar,
}

impl Workspace for Output {
    fn spill(&mut self, store: &mut Store) -> Result<(), String> {
        self.writer.checkpoint(store).map_err(|error| format!("{}: {error}", self.path.display()))
    }

    fn imported(&mut self, bytes: u64) {
        self.bar.inc(bytes);
    }
}

impl Output {
    /// Makes `store` durable.
    pub fn finish(self, store: &mut Store) -> Result<(), String> {
        self.writer.finish(store).map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

/// Where a restore puts its store.
#[derive(Clone, Copy)]
pub enum Place<'a> {
    /// The empty store file of a new member.
    Member(&'a Path),
    /// A file without a name, so that nothing stays after an interruption. It is in this folder, or else in TMPDIR.
    Temporary(Option<&'a Path>),
}

impl Place<'_> {
    fn folder(&self) -> Option<&Path> {
        match self {
            Place::Member(path) => path.parent(),
            Place::Temporary(folder) => *folder,
        }
    }

    fn open(self) -> Result<(StoreFile, PathBuf), String> {
        if let Place::Member(path) = self {
            return Ok((StoreFile::open(path, false, Sync::Once)?, path.to_owned()));
        }
        let folder = self.folder().map_or_else(std::env::temp_dir, Path::to_owned);
        let file = NamedTempFile::new_in(&folder).and_then(|mut file| {
            let image = store_file::initial_store(u64::from_be_bytes(files::random()?));
            file.write_all(&image).map(|()| file)
        });
        let file = file.map_err(|error| {
            format!("cannot make a temporary file in {}: {error}", folder.display())
        })?;
        Ok((StoreFile::open(file.path(), false, Sync::Once)?, folder))
    }
}

/// A snapshot whose backup is in a temporary file.
pub struct Downloaded {
    name: SnapshotName,
    pub manifest: Manifest,
    backup: source::Source,
}

impl Downloaded {
    pub fn import(self, place: Place<'_>, compresses: bool) -> Result<(Replay, Output), String> {
        let (StoreFile { store, writer }, path) = place.open()?;
        let database = self.backup.database();
        let bar = progress_bar::of_step("importing it", database.len() as u64);
        let mut output = Output { path, writer, bar };
        let replay =
            Replay::import(store, &mut output, (&self.name, &self.manifest, database), compresses);
        output.bar.finish_and_clear();
        Ok((replay?, output))
    }
}

/// An undo may open its archive twice, but a pipe can be read only once.
fn read_identity(path: &Path) -> io::Result<Vec<u8>> {
    static PIPES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());
    if path.is_file() {
        return std::fs::read(path);
    }
    let mut pipes = PIPES.lock().unwrap_or_else(PoisonError::into_inner);
    let content = pipes.get(path).cloned().map_or_else(|| std::fs::read(path), Ok)?;
    pipes.insert(path.to_owned(), content.clone());
    Ok(content)
}

impl Archive {
    /// Lists the archive at `url`. `identities` are files with secret keys.
    pub fn open(url: &str, identities: &[PathBuf]) -> Result<(Archive, Catalog), String> {
        Archive::open_with(url, identities, Catalog::list_dated)
    }

    pub fn open_with(
        url: &str,
        identities: &[PathBuf],
        lister: Lister,
    ) -> Result<(Archive, Catalog), String> {
        let location = Location::parse(url).map_err(|error| format!("URL: {error}"))?;
        let bucket = ObjectBucket::for_reading(&location);
        let mut archive = Archive {
            bucket,
            identities: Identities::default(),
            location: location.clone(),
            lister,
            warned: BTreeSet::new(),
        };
        for path in identities {
            if path.to_string_lossy().contains("AGE-SECRET-KEY") {
                return Err("--identity takes the name of a file, not the key itself".to_owned());
            }
            let file = read_identity(path).map_err(|error| {
                format!("identity file {}: {error}", crate::redact::secret_path(path))
            })?;
            let added = archive.identities.add(&file);
            added.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        let catalog = archive.list()?;
        if catalog.timelines().is_empty() {
            return Err(format!(
                "{location} has no backup; the URL must be that of --ringd-backup-url"
            ));
        }
        Ok((archive, catalog))
    }

    /// Prints a warning, unless it was printed before.
    pub fn warn(&mut self, text: &str) {
        if self.warned.insert(text.to_owned()) {
            eprintln!("warning: {text}");
        }
    }

    pub fn list(&mut self) -> Result<Catalog, String> {
        self.bucket
            .while_throttled(|bucket| (self.lister)(bucket))
            .map_err(|error| format!("cannot list {}: {error}", self.location))
    }

    /// Begins to fetch `segments`, which must then be read in this order.
    pub fn expect(&mut self, segments: &[SegmentName]) {
        self.bucket.expect(segment_requests(segments.to_vec()));
    }

    pub fn read<T>(&mut self, read: impl FnOnce(&mut Source<'_>) -> T) -> T {
        self.reading(ProgressBar::hidden(), read)
    }

    fn reading<T>(&mut self, bar: ProgressBar, read: impl FnOnce(&mut Source<'_>) -> T) -> T {
        let progress = &|bytes| bar.inc(bytes);
        let result =
            read(&mut Source { bucket: &mut self.bucket, identities: &self.identities, progress });
        bar.finish_and_clear();
        result
    }

    /// Downloads the snapshot of `plan`, and begins with its segments.
    pub fn download(&mut self, plan: &Plan, place: Place<'_>) -> Result<Downloaded, String> {
        let name = &plan.snapshot;
        self.bucket.expect(plan.requests());
        let file = unpack::temporary_file(place.folder())?;
        let mut out = BufWriter::with_capacity(1 << 20, &file);
        let bar = progress_bar::of_step("downloading the snapshot", name.bytes);
        let manifest = self.reading(bar, |source| source.download(name, &mut out))?;
        out.into_inner().map_err(|error| format!("temporary file: {}", error.error()))?;
        Ok(Downloaded { name: *name, manifest, backup: source::Source::map(&file)? })
    }

    pub fn apply(
        &mut self,
        plan: &Plan,
        replay: &mut Replay,
        output: &mut Output,
    ) -> Result<(), String> {
        let bar = progress_bar::of_step("applying entries", plan.bytes() - plan.snapshot.bytes);
        self.reading(bar, |source| replay.run(source, output, plan))
    }

    /// Like [`Archive::download`]. If the snapshot cannot be read, returns an earlier one of `chain`, with its plan.
    pub fn download_any(
        &mut self,
        chain: &Chain,
        plan: &Plan,
        place: Place<'_>,
    ) -> Result<(Downloaded, Plan), String> {
        let (mut plan, mut first_error) = (plan.clone(), None);
        let snapshot = loop {
            match self.download(&plan, place) {
                Ok(snapshot) => break snapshot,
                Err(error) => {
                    let error = first_error.get_or_insert(error);
                    plan = plan.from_previous(chain).ok_or(&*error)?;
                }
            }
        };
        if let Some(error) = first_error {
            eprintln!("warning: {error}; using a previous snapshot, and more entries");
        }
        Ok((snapshot, plan))
    }

    /// Restores the target of `plan`.
    pub fn restore(
        &mut self,
        (chain, plan): &(Chain, Plan),
        place: Place<'_>,
        compresses: bool,
    ) -> Result<(Replay, Output), String> {
        let (snapshot, plan) = self.download_any(chain, plan, place)?;
        let (mut replay, mut output) = snapshot.import(place, compresses)?;
        self.apply(&plan, &mut replay, &mut output).map_err(|error| {
            let (index, revision, ms) = replay.last_good;
            format!("{error}\nIf that object is lost, the last good moment is {} at revision {revision}: use --to-index {index}.", show(ms))
        })?;
        if let Target::Time(ms) = plan.target
            && let Some(next_ms) = replay.doubt(ms)
        {
            let (before, after) = (show(replay.exact_ms), show(next_ms));
            let revision = replay.applier.mvcc.current_revision();
            if replay.ms() > ms {
                return Err(format!(
                    "the times of the last writes before {after} are unknown, because a leader without a majority has \
                     uploaded them; choose revision {revision}, which has these writes, or another time"
                ));
            }
            let index = replay.applier.applied_index();
            let (span, choice) = match self.read(|source| source.end_of_late_marks(chain, index)) {
                Some(ms) => {
                    (format!("between {before} and {}", show(ms)), "one of these two times")
                }
                None => (format!("after {before}"), "that time"),
            };
            return Err(format!(
                "the times of the writes {span} are unknown, because a member that was down or behind has uploaded \
                 them; choose {choice}, or a revision from `ringd backup log`"
            ));
        }
        if replay.is_unchecked && !self.check_next_mark(chain, &plan, place.folder())? {
            self.warn("no checksum confirms the last writes of this state");
        }
        Ok((replay, output))
    }

    /// Warns and returns true if release 0.3.0 may have continued another log in `chain`.
    pub fn check_takeovers(
        &mut self,
        timeline: &Timeline,
        (chain, plan): &(Chain, Plan),
        place: Place<'_>,
    ) -> bool {
        let plans = self.read(|it| shared_points::unproven_takeovers(it, timeline, (chain, plan)));
        let doubt =
            plans.iter().find_map(|plan| match self.check_next_mark(chain, plan, place.folder()) {
                Ok(true) => None,
                Ok(false) => {
                    Some("no checksum can be read after a change of the leader".to_owned())
                }
                Err(error) => Some(error),
            });
        let text = "a part of this range may be from a copy of a data directory";
        doubt.map(|why| self.warn(&format!("{text}: {why}"))).is_some()
    }

    /// Restores `plan` into a temporary store for [`Replay::check_next_mark`], because a replay cannot go back.
    fn check_next_mark(
        &mut self,
        chain: &Chain,
        plan: &Plan,
        folder: Option<&Path>,
    ) -> Result<bool, String> {
        let place = Place::Temporary(folder);
        let (mut replay, mut output) = self.download(plan, place)?.import(place, true)?;
        self.apply(plan, &mut replay, &mut output)?;
        self.read(|source| replay.check_next_mark(source, &mut output, chain))
    }
}

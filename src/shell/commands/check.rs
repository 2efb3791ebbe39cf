//! `ringd check DATA-DIR`: verifies that a member's files on disk are not corrupt.
//!
//! The whole log and the whole store are read and verified, and then loaded together as at startup. Nothing is written,
//! and no member can start meanwhile. Where the system allows it, the files are first evicted from the page cache, so
//! that the check sees the data on disk.
//!
//! This file reads and counts. The checks themselves are `wal::verify`, the store's scrub and check, and `Node::new`.
//! `report.rs` prints the findings.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use indicatif::ProgressBar;
use wal::SegmentSource;

use crate::apply;
use crate::member::open::LOST_CHECKPOINT;
use crate::mvcc::{HashKv, Mvcc, MvccError};
use crate::node;
use crate::shell::commands::offline::{Log, PartialMember};
use crate::shell::disk::data_dir::DataDir;
use crate::shell::limits::ZERO_CHUNK_BYTES;
use crate::shell::progress_bar;
use crate::store::{self, Corruption, Map, PAGE_SIZE, PageId, Store};
use report::{Finding, Report};

mod report;

/// Exit code if nothing was checked, because the command line is invalid or the directory cannot be used.
const EXIT_USAGE: u8 = 2;
const EXIT_DAMAGED: u8 = 1;

const USAGE: &str = "\
Usage:
  ringd check [--wal-dir DIR] [--json] DATA-DIR

Verifies every byte of a member's log and store, and that the two fit together. The member must not
be running; nothing is written. Exit code 0: sound; 1: damaged, with file and offset of each finding;
2: nothing was checked.
";

/// Number of pages of the store file whose checksums are verified between two updates of the progress bar.
const PAGES_PER_STEP: u32 = 1024;

struct Arguments {
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
    json: bool,
}

/// Runs the check, prints the report and returns the exit code. `args`: the arguments after `check`.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    let arguments = match parse(args) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            super::out::print(USAGE);
            return ExitCode::SUCCESS;
        }
        Err(line) => {
            super::out::error(line);
            return ExitCode::from(EXIT_USAGE);
        }
    };
    match check(&arguments) {
        Ok(report) => {
            let text = if arguments.json { report.json() } else { report.text() };
            // `out::print` would exit with the code for damage.
            if let Err(error) = io::stdout().write_all(text.as_bytes()) {
                super::out::error(format!("cannot write the report: {error}"));
            }
            ExitCode::from(if report.is_sound() { 0 } else { EXIT_DAMAGED })
        }
        Err(line) => {
            super::out::error(line);
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Parses the command line. Returns `None` for `--help`.
fn parse(args: impl Iterator<Item = OsString>) -> Result<Option<Arguments>, String> {
    let (mut data_dir, mut wal_dir, mut json) = (None, None, false);
    let mut args = args;
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("--help" | "-h") => return Ok(None),
            Some("--json") => json = true,
            Some("--wal-dir") => {
                let dir = args.next().ok_or("flag needs an argument: --wal-dir")?;
                wal_dir = Some(PathBuf::from(dir));
            }
            Some(flag) if flag.starts_with('-') => {
                return Err(format!("flag provided but not defined: {flag} (ringd check --help)"));
            }
            _ if data_dir.is_none() => data_dir = Some(PathBuf::from(arg)),
            _ => return Err(format!("{arg:?} is one directory too many (ringd check --help)")),
        }
    }
    let data_dir = data_dir.ok_or("which data directory? ringd check DATA-DIR")?;
    Ok(Some(Arguments { data_dir, wal_dir, json }))
}

/// Checks the store file and the WAL of a stopped member for corruption, and returns the findings as a report. An error
/// means that the check itself could not run.
fn check(arguments: &Arguments) -> Result<Report, String> {
    let data_dir = DataDir::inspect(&arguments.data_dir, arguments.wal_dir.as_deref())
        .map_err(|error| error.to_string())?;
    if data_dir.is_retired() {
        eprintln!("warning: {}", super::offline::RETIRED);
    }
    let mut report = Report::new(&data_dir);
    let store_path = data_dir.store_path();
    let in_store = |error: &dyn std::fmt::Display| format!("{}: {error}", store_path.display());
    let store_file = File::open(&store_path).map_err(|error| in_store(&error))?;
    let store_bytes = store_file.metadata().map_err(|error| in_store(&error))?.len();
    let dir = data_dir.wal_path().to_owned();
    let mut log = Log { dir, bar: ProgressBar::hidden(), before: evict_from_page_cache };
    let log_bytes: u64 = log
        .list()
        .map_err(|error| format!("{}: {error}", log.dir.display()))?
        .iter()
        .map(|&(_, bytes)| bytes)
        .sum();
    // The store is read twice: once through the file, and once for its checksums.
    let bar = progress_bar::of_bytes(log_bytes + 2 * store_bytes);
    log.bar = bar.clone();

    let store = check_store(&store_path, &store_file, store_bytes, &bar, &mut report);
    let store = store.filter(|store| {
        let is_incomplete = apply::may_be_incomplete(store).unwrap_or(false);
        if is_incomplete {
            report.finding(Finding::at(&store_path, None, LOST_CHECKPOINT.to_owned()));
        }
        !is_incomplete
    });
    if log_bytes == 0 && store.as_ref().is_some_and(Store::may_have_lost_checkpoint) {
        report.finding(Finding::at(&log.dir, None, super::offline::MISSING_LOG.to_owned()));
    }
    let start = store.map(|store| PartialMember::new(&data_dir, store)).transpose()?.flatten();
    let mut recovered = match &start {
        Some(start) => start.recovered(),
        // The log is verified even if the store is damaged or has no member yet. All entries count as applied, so that
        // a log whose beginning was released has no gap.
        None => node::Recovered::new((u64::MAX, 0), 0, 0),
    };
    let verified = wal::verify(&mut log, &mut |record| {
        recovered.visit(record.kind, record.index, record.bytes());
    });
    bar.finish_and_clear();
    let verified = verified.map_err(|error| format!("{}: {error}", log.dir.display()))?;
    report.log(&verified, &recovered);
    let newest = verified.recovered.segments.last().map_or(0, |last| last.segment.0);
    // Loading damaged files would only report the same damage again.
    if let Some(start) = start
        && report.is_sound()
    {
        report.together(start.into_node(verified.recovered, recovered).map(drop));
    }
    if let Some(loss) =
        super::offline::lost_segment(&data_dir, newest).filter(|_| report.is_sound())
    {
        report.finding(Finding::at(&log.dir, None, loss));
    }
    Ok(report)
}

/// Verifies the store file. Returns the opened store if it is not corrupt.
fn check_store(
    path: &Path,
    file: &File,
    bytes: u64,
    bar: &ProgressBar,
    report: &mut Report,
) -> Option<Store> {
    evict_from_page_cache(file);
    // Read the file before mapping it, so that a disk error is reported as a finding instead of raising SIGBUS.
    if let Err((offset, error)) = read_through(file, bytes, bar) {
        report.finding(Finding::at(path, Some(offset), format!("cannot be read: {error}")));
        return None;
    }
    // A mapping cannot be empty. `Store::open` reports a file that is too short.
    let opened = Map::open(file, bytes.max(PAGE_SIZE as u64))
        .map_err(|error| format!("cannot be mapped: {error}"))
        .and_then(|map| {
            Store::open(map, bytes, store::Options::default()).map_err(|error| error.to_string())
        });
    let store = match opened {
        Ok(store) => store,
        Err(what) => {
            report.finding(Finding::at(path, None, what));
            return None;
        }
    };
    let before = report.findings();
    let mut from = PageId::NONE;
    loop {
        match store.scrub_step(from, PAGES_PER_STEP) {
            Ok(progress) => {
                bar.inc(u64::from(progress.verified_pages) * PAGE_SIZE as u64);
                match progress.next {
                    Some(next) => from = next,
                    None => break,
                }
            }
            Err(damage) => {
                report.finding(Finding::of_page(path, &damage));
                // Continue after the damaged page, to report all of them. `max` guarantees progress.
                from = PageId(damage.page.0.max(from.0) + 1);
            }
        }
    }
    // The check of the structure would only stop at a page that is already reported.
    if report.findings() > before {
        return None;
    }
    match store.check() {
        Ok(pages) => {
            if let Err(damage) = check_indexes(&store) {
                report.finding(Finding::at(path, None, damage.what.to_owned()));
                return None;
            }
            report.store(&store, &pages);
            Some(store)
        }
        Err(damage) => {
            report.finding(Finding::of_page(path, &damage));
            None
        }
    }
}

/// A hash checks the indexes against each change.
fn check_indexes(store: &Store) -> Result<(), Corruption> {
    let hash = || {
        let mvcc = Mvcc::open(store)?;
        let reader = mvcc.reader(store.view());
        let mut hash = HashKv::begin(&reader, 0)?;
        while hash.step(&reader, usize::MAX)?.is_none() {}
        Ok(())
    };
    hash().map_err(MvccError::into_corruption)
}

/// Asks the kernel to evict the file's clean pages from the page cache.
fn evict_from_page_cache(file: &File) {
    // SAFETY: the only argument is an open descriptor. The call is a hint, so its result is ignored.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

fn read_through(file: &File, bytes: u64, bar: &ProgressBar) -> Result<(), (u64, io::Error)> {
    let mut buffer = vec![0; ZERO_CHUNK_BYTES];
    let mut offset = 0;
    while offset < bytes {
        let wanted = usize::try_from(bytes - offset).unwrap_or(usize::MAX).min(buffer.len());
        let chunk = buffer.get_mut(..wanted).unwrap_or_default();
        file.read_exact_at(chunk, offset).map_err(|error| (offset, error))?;
        offset += wanted as u64;
        bar.inc(wanted as u64);
    }
    Ok(())
}

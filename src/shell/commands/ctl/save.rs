//! `snapshot save`: writes a backup of one member to a file.
//!
//! The data goes into `FILE.part`, which is renamed to FILE once it is complete, its hash is verified and it is synced.
//! One thread receives, and another hashes and writes. The queue between them is bounded, so memory use does not depend
//! on the size of the backup. Standard output, a pipe or a device gets the data as it arrives; then only the exit code
//! tells whether the backup is complete.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Instant;

use indicatif::ProgressBar;
use prost::Message;
use prost::bytes::Bytes;
use sha2::{Digest, Sha256};

use super::Ended;
use super::context::{Context, failure};
use super::signals::Signals;
use crate::client::Method;
use crate::ctl::failure::{EXIT_INTERRUPTED, Failure};
use crate::proto::etcdserverpb as pb;
use crate::shell::client::error::reason;
use crate::shell::commands::out;
use crate::shell::progress_bar;

/// Capacity of the queue of chunks waiting to be written. Servers send chunks of 32 to 64 KiB.
const QUEUED_CHUNKS_MAX: usize = 64;
/// Number of bytes of the backup to write between two requests to the kernel to start flushing the file. Flushing early
/// leaves little for the final sync to do.
const WRITE_BACK_BYTES: u64 = 8 << 20;
/// Length of the SHA-256 hash at the end of the stream.
const HASH_BYTES: usize = 32;
/// The length of a bbolt database is always a multiple of this. A complete backup has 32 bytes more, its SHA-256 hash.
const SECTOR_BYTES: u64 = 512;

pub fn run(args: &[OsString], context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let [path] = args else {
        return Err(Failure::arguments("snapshot save expects one argument <filename>"));
    };
    let mut context = context()?;
    let interrupted = |text: String| Failure::new(EXIT_INTERRUPTED, text);
    let endpoints = &context.client.settings().endpoints;
    if endpoints.len() != 1 {
        let names: Vec<_> = endpoints.iter().map(|endpoint| endpoint.text.as_str()).collect();
        let text = "snapshot must be requested to one selected node, not multiple";
        return Err(interrupted(format!("{text} [{}]", names.join(" ")))
            .with_hint("name one member with --endpoints"));
    }
    let mut report = format!("Snapshot saved at {}\n", path.to_string_lossy());
    let path = Path::new(path);
    let stream = open_stream(path).map_err(interrupted)?;
    let version = match &stream {
        Some(stream) => receive(&mut context, stream)?,
        None => {
            // Catch signals, so that an interrupted command removes its partial file.
            Signals::register(&context.client.settings().stop)?;
            let part = PartialFile::create(path).map_err(interrupted)?;
            let version = receive(&mut context, &part.file)?;
            part.finish(path).map_err(interrupted)?;
            version
        }
    };
    if !version.is_empty() {
        report += &format!("Server version {version}\n");
    }
    // The backup may have gone to standard output or standard error, so print nothing else.
    if stream.is_none() {
        out::print(report);
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens the backup's destination `path` if it is not a regular file: standard output, a pipe, a device or `/dev/fd/N`.
/// Returns `None` for a regular file, which the caller writes under a temporary name and then renames.
fn open_stream(path: &Path) -> Result<Option<File>, String> {
    // These paths may resolve to a regular file, but a rename would not reach the file that the descriptor has open.
    let is_descriptor = ["/dev/stderr", "/dev/fd", "/proc"].iter().any(|it| path.starts_with(it));
    let opened = if path == "-" || path == "/dev/stdout" {
        io::stdout().as_fd().try_clone_to_owned().map(File::from)
    } else if is_descriptor || path.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir()) {
        OpenOptions::new().write(true).truncate(true).open(path)
    } else {
        return Ok(None);
    };
    match opened {
        Ok(file) if file.is_terminal() => {
            Err("a snapshot is not written to a terminal; redirect the output".to_owned())
        }
        Ok(file) => Ok(Some(file)),
        Err(error) => Err(format!("could not open {}: {}", path.display(), reason(&error))),
    }
}

/// The temporary file `FILE.part` that `snapshot save FILE` downloads into. It is deleted on drop unless `finish` has
/// renamed it to `FILE`.
struct PartialFile {
    path: PathBuf,
    file: File,
}

impl PartialFile {
    fn create(path: &Path) -> Result<PartialFile, String> {
        let mut name = path.as_os_str().to_owned();
        name.push(".part");
        let path = PathBuf::from(name);
        // A backup contains all secrets, so only the owner may read it.
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path);
        match file {
            Ok(file) => Ok(PartialFile { path, file }),
            Err(error) => {
                let path = path.display();
                Err(format!("could not open {path} (open {path}: {})", reason(&error)))
            }
        }
    }

    fn finish(self, path: &Path) -> Result<(), String> {
        fs::rename(&self.path, path).map_err(|error| {
            format!("could not rename {} to {} ({error})", self.path.display(), path.display())
        })?;
        // Sync the directory to make the rename durable.
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let synced = File::open(folder.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all());
        synced.map_err(|error| format!("could not fsync the folder of the snapshot: {error}"))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After `finish`, the file no longer exists under this name.
        let _ = fs::remove_file(&self.path);
    }
}

/// Streams the backup into `target`. Returns the server's version, which is empty for servers before 3.6.
fn receive(context: &mut Context, target: &File) -> Result<String, Failure> {
    let file = target.try_clone();
    let file = file.map_err(|error| Failure::new(EXIT_INTERRUPTED, error.to_string()))?;
    // Without --command-timeout there is no deadline.
    let until = context.global.command_timeout.map(|timeout| Instant::now() + timeout);
    let stop = context.client.settings().stop.clone();
    let (sender, chunks) = sync_channel::<Bytes>(QUEUED_CHUNKS_MAX);
    let writer = std::thread::spawn(move || write(file, &chunks));
    let mut bar: Option<ProgressBar> = None;
    let mut version = String::new();
    let mut has_given_up = false;
    let result = context.client.stream(Method::Snapshot, &[], until, &mut |message| {
        let chunk = pb::SnapshotResponse::decode(Bytes::copy_from_slice(message));
        let Ok(chunk) = chunk else { return stop.store(true, Ordering::Relaxed) };
        let length = chunk.blob.len() as u64;
        bar.get_or_insert_with(|| progress_bar::of_bytes(length + chunk.remaining_bytes))
            .inc(length);
        if !chunk.version.is_empty() {
            version = chunk.version;
        }
        // The writer has failed, so stop receiving.
        if sender.send(chunk.blob).is_err() {
            has_given_up = true;
            stop.store(true, Ordering::Relaxed);
        }
    });
    // Closing the queue ends the writer's loop. Without this, the join would wait forever.
    drop(sender);
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    let written = writer.join().unwrap_or_else(|_| Err("the writer has failed".to_owned()));
    match result {
        // An aborted stream also lacks its hash, but the stream error is the more useful one.
        Err(error) if !has_given_up => Err(failure(EXIT_INTERRUPTED, &error)),
        _ => written.map(|()| version).map_err(|error| Failure::new(EXIT_INTERRUPTED, error)),
    }
}

/// Writes all chunks to `file`, verifies the trailing hash, and syncs.
fn write(mut file: File, chunks: &Receiver<Bytes>) -> Result<(), String> {
    let mut hash = Sha256::new();
    // The last bytes received. They are not hashed yet, because they may be the hash itself.
    let mut tail: Vec<u8> = Vec::new();
    let (mut size, mut given) = (0, 0);
    for chunk in chunks {
        file.write_all(&chunk).map_err(|error| format!("could not write snapshot: {error}"))?;
        size += chunk.len() as u64;
        let (body, end) = chunk.split_at(chunk.len().saturating_sub(HASH_BYTES));
        // The chunk has more than a hash's length, so nothing before its end can be part of the hash.
        if !body.is_empty() {
            hash.update(&tail);
            hash.update(body);
            tail.clear();
        }
        tail.extend_from_slice(end);
        let surplus = tail.len().saturating_sub(HASH_BYTES);
        hash.update(&tail[..surplus]);
        tail.drain(..surplus);
        if size - given >= WRITE_BACK_BYTES {
            write_back(&file, given, size - given);
            given = size;
        }
    }
    if size % SECTOR_BYTES != HASH_BYTES as u64 {
        return Err(format!("sha256 checksum not found [bytes: {size}]"));
    }
    if tail != hash.finalize()[..] {
        return Err("the snapshot has changed on its way: its hash is wrong".to_owned());
    }
    match file.sync_all() {
        // Pipes and most devices cannot be synced.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced.map_err(|error| format!("could not fsync snapshot: {error}")),
    }
}

fn write_back(file: &File, from: u64, length: u64) {
    // SAFETY: the descriptor is open. The call is only a hint: the final sync provides durability.
    unsafe {
        libc::sync_file_range(
            file.as_raw_fd(),
            from as i64,
            length as i64,
            libc::SYNC_FILE_RANGE_WRITE,
        )
    };
}

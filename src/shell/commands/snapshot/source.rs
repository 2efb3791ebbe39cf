//! Opens a backup file. A backup ends with the SHA-256 of its content, whereas a plain copy of a member's database has
//! no hash. The file length tells the two apart.

use super::{Failure, unpack};
use crate::bbolt::read;
use crate::shell::commands::{export, offline};
use crate::shell::disk::data_dir::{DataDir, DataDirError};
use memmap2::Mmap;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const HASH_BYTES: usize = 32;
/// The length of a bbolt database is always a multiple of this. A backup with 32 bytes more has a SHA-256 hash
/// appended.
const SECTOR_BYTES: usize = 512;
const HASHED_AT_ONCE: usize = 1 << 20;
const STANDARD_INPUT: &str = "-";

pub struct Source {
    map: Option<Mmap>,
}

impl Source {
    /// Opens a backup like [`Source::open`], but fails with etcdutl's error message if the file does not exist.
    pub fn find(path: &Path) -> Result<Source, Failure> {
        match path.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && path != STANDARD_INPUT => {
                Err(format!("stat {}: no such file or directory", path.display()).into())
            }
            _ => Source::open(path),
        }
    }

    /// Opens a backup, which may be compressed. `path` is a file, a pipe, or `-` for standard input.
    pub fn open(path: &Path) -> Result<Source, Failure> {
        Source::open_using(path, None)
    }

    /// Opens a backup like [`Source::open`]. Compressed or piped input is unpacked into a temporary file, in `folder`
    /// if possible.
    pub(crate) fn open_using(path: &Path, folder: Option<&Path>) -> Result<Source, Failure> {
        let source = plain_file(path, folder).and_then(|file| Source::map(&file));
        let checked = source.and_then(|source| source.check_length().map(|()| source));
        checked.map_err(|line| format!("{}: {line}", path.display()).into())
    }

    /// Builds a temporary backup from the data directory of a stopped ringd member, with all committed entries applied.
    /// Unlike a saved backup, it has no SHA-256 hash at its end.
    pub(crate) fn of_member(
        data_dir: &Path,
        wal_dir: Option<&Path>,
        folder: Option<&Path>,
    ) -> Result<Source, Failure> {
        let dir = DataDir::inspect(data_dir, wal_dir).map_err(|error| match error {
            DataDirError::Locked { dir } => {
                format!("{} is in use; stop its member, or save a backup from it", dir.display())
            }
            DataDirError::Mismatch { wal, what, .. } => {
                format!("{}: {what}; name the member's log with --source-wal-dir", wal.display())
            }
            other => other.to_string(),
        })?;
        let mut node = offline::member(&dir)?;
        if let Some(loss) = offline::lost_segment(&dir, node.durable_segment()) {
            eprintln!("warning: the log's file {loss}, so the last writes may be missing");
        }
        // Empty entries, such as that of a new leader, hold no client's write.
        let left_out = node.raft().unapplied().filter(|entry| !entry.data.is_empty()).count();
        if left_out > 0 {
            eprintln!(
                "warning: the last {left_out} entries of the log are left out, because the member has not recorded them \
                 as committed; some may have been acknowledged"
            );
        }
        let file = unpack::temporary_file(folder)?;
        export::write_database(&mut node.applier, &mut &file, "temporary file")?;
        Ok(Source::map(&file)?)
    }

    pub(crate) fn map(file: &File) -> Result<Source, String> {
        // An empty file cannot be mapped. `check_length` reports it.
        if file.metadata().map_err(|error| error.to_string())?.len() == 0 {
            return Ok(Source { map: None });
        }
        // SAFETY: if another process truncates the file, this process dies by SIGBUS. Nothing writes to a backup, and
        // the mapping does not outlive this command.
        let map = unsafe { Mmap::map(file) }.map_err(|error| error.to_string())?;
        Ok(Source { map: Some(map) })
    }

    /// Checks that the backup is a bbolt database and is not truncated, by comparing its length with its bbolt header.
    /// This runs before the SHA-256 check, which would report only a hash mismatch and not the cause.
    fn check_length(&self) -> Result<(), String> {
        let length = self.bytes().len();
        match read::File::stated_bytes(self.bytes()) {
            Some(stated) if stated <= length as u64 => Ok(()),
            Some(stated) => {
                Err(format!("the file is truncated at offset {length} of at least {stated} bytes"))
            }
            None if length == 0 => Err("the file is empty: it is truncated at offset 0".to_owned()),
            None if length < SECTOR_BYTES => {
                Err(format!("the file is truncated at offset {length}, or is no backup"))
            }
            None => Err(unpack::other_format(self.bytes()).unwrap_or_else(|| {
                "the file is no backup: no meta page of a bbolt database at offset 0".to_owned()
            })),
        }
    }

    fn bytes(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }

    /// The SHA-256 hash at the end of the backup. `None` if the file has none, like a plain copy of etcd's database.
    pub fn hash(&self) -> Option<&[u8]> {
        let bytes = self.bytes();
        let at = bytes.len().checked_sub(HASH_BYTES)?;
        (bytes.len() % SECTOR_BYTES == HASH_BYTES).then(|| bytes.get(at..))?
    }

    /// The bbolt database in the backup: the whole file, except any SHA-256 hash at its end.
    pub fn database(&self) -> &[u8] {
        let hash_bytes = self.hash().map_or(0, <[u8]>::len);
        let bytes = self.bytes();
        // This cannot underflow, because `hash` returns a part of `bytes`.
        bytes.get(..bytes.len() - hash_bytes).unwrap_or_default()
    }

    /// Verifies the SHA-256 hash at the end of the backup. A plain copy of etcd's database has no hash, and is
    /// accepted.
    pub(crate) fn verify_unless_plain(&self) -> Result<(), Failure> {
        if self.bytes().len().is_multiple_of(SECTOR_BYTES) { Ok(()) } else { self.verify() }
    }

    /// Verifies that the SHA-256 hash at the end of the backup matches the content. A file without a hash is an error.
    pub fn verify(&self) -> Result<(), Failure> {
        match self.bytes().len() % SECTOR_BYTES {
            0 | HASH_BYTES => {}
            ..HASH_BYTES => return Err("the snapshot is truncated within its hash".into()),
            _ => return Err("the snapshot is truncated, or has other data after its end".into()),
        }
        let hash = self.hash().ok_or("snapshot missing hash but --skip-hash-check=false")?;
        let mut sha = Sha256::new();
        self.database().chunks(HASHED_AT_ONCE).for_each(|chunk| sha.update(chunk));
        let found = sha.finalize();
        if found[..] == *hash {
            return Ok(());
        }
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        Err(format!("expected sha256 {}, got {}: the snapshot is damaged", hex(hash), hex(&found))
            .into())
    }
}

/// Opens `path` as a file that can be mapped. Compressed or piped input is first unpacked into a temporary file.
fn plain_file(path: &Path, folder: Option<&Path>) -> Result<File, String> {
    if path == STANDARD_INPUT {
        return unpack::to_file(io::stdin().lock(), folder);
    }
    if DataDir::resolve(path).is_some() {
        return Err(
            "this is ringd's data directory, which has no member/snap/db; save a backup with \
                    `ringd ctl snapshot save`, or examine it with `ringd check`"
                .to_owned(),
        );
    }
    let file = File::open(path).map_err(|error| error.to_string())?;
    let kind = file.metadata().map_err(|error| error.to_string())?.file_type();
    if kind.is_dir() {
        return Err("this is a directory; of etcd's data directory, give member/snap/db".to_owned());
    }
    let mut head = [0; 4];
    // A positioned read consumes nothing, and fails on a pipe. `to_file` detects the compression of a pipe itself.
    let is_compressed = file.read_exact_at(&mut head, 0).is_ok() && unpack::is_compressed(&head);
    if kind.is_file() && !is_compressed { Ok(file) } else { unpack::to_file(file, folder) }
}

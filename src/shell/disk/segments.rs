//! The log's segment files: naming, creation, removal, and reading at startup. All calls block.
//!
//! Creation protocol. A segment gets its final name only when it is complete:
//!
//! 1. Create a temporary file and preallocate it (`fallocate`). A full disk is detected here.
//! 2. Fill it with zeros. The blocks then count as written, so a later `O_DSYNC` write changes no metadata and needs no
//!    journal commit. This step ends early if the log is about to need the segment. Preallocated blocks read as zeros
//!    too, and a busy log has large batches, for which a journal commit matters little.
//! 3. Sync the file, rename it, sync the directory. A crash before the rename leaves a temporary file, which the next
//!    start removes. A crash after it leaves either name; both are fine, since the segment is still empty.
//!
//! Zeroing would double the bytes written, so it is only done for the first few segments. An obsolete segment is
//! renamed to a *spare* and later reused as a new segment. Its old content stays; the log recognizes stale data by its
//! stamps. The order of reuse is:
//!
//! 1. Rename the segment to the spare's name and sync the directory. After a crash it is either still the oldest
//!    segment, or gone from the log.
//! 2. Only then rename the spare to the new segment's name and sync the directory. After a crash it is either a spare
//!    or an unwritten segment.
//! 3. Only then write to it. Otherwise a crash could leave new content under an old name.

use crate::shell::disk::files;
use crate::shell::fatal;
use crate::shell::limits::{DIRECT_ALIGN, ZERO_CHUNK_BYTES, ZERO_PAUSE_MAX, ZERO_PAUSES};
use bytes::Bytes;
use memmap2::Mmap;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;
use wal::{Content, Position, SegmentId, SegmentSource};

const SUFFIX: &str = ".log";
/// Suffix of a segment that is still being created. Such files are removed at startup.
const TEMP_SUFFIX: &str = ".log.tmp";
/// Suffix of an obsolete segment that is kept for reuse.
const SPARE_SUFFIX: &str = ".log.spare";

/// The size of a new segment. Test builds read it from a variable, because their hundreds of servers would otherwise
/// spend most of their time writing zeros.
pub(crate) fn usual_bytes() -> u64 {
    #[cfg(feature = "internals")]
    if let Some(bytes) =
        std::env::var("RINGD_TEST_SEGMENT_BYTES").ok().and_then(|it| it.parse().ok())
    {
        return bytes;
    }
    wal::SEGMENT_BYTES_DEFAULT
}

/// Parses a segment's file name. Returns `None` for any other file.
pub fn parse(name: &OsStr) -> Option<SegmentId> {
    let digits = name.to_str()?.strip_suffix(SUFFIX)?;
    let lower_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    // `from_str_radix` also accepts a sign and upper case, which would give one segment several names.
    if digits.len() != 16 || !digits.bytes().all(lower_hex) {
        return None;
    }
    u64::from_str_radix(digits, 16).ok().map(SegmentId)
}

fn temp_name(segment: SegmentId) -> String {
    format!("{:016x}{TEMP_SUFFIX}", segment.0)
}

/// Writes `content` to a temporary file in `dir` and returns its path. The caller tests O_DIRECT support on that file.
pub fn write_probe(dir: &Path, content: &[u8]) -> io::Result<PathBuf> {
    let path = dir.join(format!("probe{TEMP_SUFFIX}"));
    files::write_synced(&path, content)?;
    Ok(path)
}

/// Durably creates a WAL segment of `len` zero bytes. It is written under a temporary name, which is removed on any
/// error. `direct` writes the zeros with O_DIRECT.
pub fn create(dir: &Path, segment: SegmentId, len: u64, direct: bool) -> io::Result<()> {
    create_unless(dir, segment, len, direct, &|| false)
}

/// Like [`create`], but stops writing zeros once `is_urgent` returns true, if the file's blocks are preallocated.
pub fn create_unless(
    dir: &Path,
    segment: SegmentId,
    len: u64,
    direct: bool,
    is_urgent: &dyn Fn() -> bool,
) -> io::Result<()> {
    let temp = dir.join(temp_name(segment));
    // Only the first segment is needed at once. Later ones are zeroed slowly, to leave the disk to log writes.
    let paced = segment != SegmentId::FIRST;
    let made = fill(&temp, len, direct, paced, is_urgent)
        .and_then(|()| std::fs::rename(&temp, dir.join(segment.file_name())))
        .and_then(|()| files::sync_dir(dir));
    if made.is_err() {
        // Best effort: the next start removes any leftover.
        let _ = std::fs::remove_file(&temp);
    }
    made
}

fn fill(
    temp: &Path,
    len: u64,
    direct: bool,
    paced: bool,
    is_urgent: &dyn Fn() -> bool,
) -> io::Result<()> {
    let file = files::create(temp)?;
    // Without `fallocate`, writing the zeros allocates the blocks, so `false` is no error.
    let is_allocated = files::reserve(&file, 0..len)?;
    let may_stop = &|| is_allocated && is_urgent();
    let zeroed = if direct {
        // Bypass the page cache: the log's direct writes would never use these pages.
        let direct = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(temp)?;
        write_zeros(&direct, len, paced, may_stop)
    } else {
        write_zeros(&file, len, paced, may_stop)
    };
    zeroed?;
    file.sync_all()
}

fn write_zeros(file: &File, len: u64, paced: bool, may_stop: &dyn Fn() -> bool) -> io::Result<()> {
    // O_DIRECT needs an aligned address, so allocate extra and skip to the first one.
    let memory = vec![0; ZERO_CHUNK_BYTES + DIRECT_ALIGN];
    let skip = memory.as_ptr().align_offset(DIRECT_ALIGN);
    let mut offset = 0;
    while offset < len && !may_stop() {
        let chunk = usize::try_from(len - offset).unwrap_or(usize::MAX).min(ZERO_CHUNK_BYTES);
        let zeros = memory.get(skip..skip + chunk).ok_or(io::ErrorKind::InvalidInput)?;
        let started = Instant::now();
        file.write_all_at(zeros, offset)?;
        offset += chunk as u64;
        if paced {
            std::thread::sleep((started.elapsed() * ZERO_PAUSES).min(ZERO_PAUSE_MAX));
        }
    }
    Ok(())
}

/// Reuses `spare`, the file of an obsolete segment, as the new WAL segment `segment`, by renaming it durably.
pub fn reuse(dir: &Path, spare: &Path, segment: SegmentId) -> io::Result<()> {
    std::fs::rename(spare, dir.join(segment.file_name()))?;
    files::sync_dir(dir)
}

/// Removes an obsolete segment from the WAL but keeps its file for reuse, by durably renaming it to `*.log.spare`.
pub fn retire(dir: &Path, segment: SegmentId) -> io::Result<Spare> {
    let path = dir.join(format!("{:016x}{SPARE_SUFFIX}", segment.0));
    std::fs::rename(dir.join(segment.file_name()), &path)?;
    files::sync_dir(dir)?;
    let bytes = std::fs::metadata(&path)?.len();
    Ok(Spare { path, bytes })
}

/// Durably copies consecutive segments, each up to its position in `ends`. A crash leaves the first few of them.
pub(super) fn copy(from: &Path, to: &Path, ends: &[Position]) -> io::Result<()> {
    for &Position { segment, offset } in ends {
        let temp = to.join(temp_name(segment));
        let copied = copy_beginning(&from.join(segment.file_name()), &temp, offset);
        copied.inspect_err(|_| _ = std::fs::remove_file(&temp))?;
        std::fs::rename(&temp, to.join(segment.file_name()))?;
        files::sync_dir(to)?;
    }
    Ok(())
}

/// The copy has the length of the original, and a hole after its first `bytes`.
fn copy_beginning(from: &Path, to: &Path, bytes: u64) -> io::Result<()> {
    let (from, mut to) = (File::open(from)?, files::create(to)?);
    io::copy(&mut (&from).take(bytes), &mut to)?;
    to.set_len(from.metadata()?.len())?;
    to.sync_all()
}

/// The file of an obsolete segment, kept for reuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spare {
    pub path: PathBuf,
    pub bytes: u64,
}

/// Lists the obsolete segment files in `dir` that are kept for reuse (`*.log.spare`), oldest first.
pub fn spares(dir: &Path) -> io::Result<Vec<Spare>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if of_spare(&entry.file_name()).is_some() {
            found.push(Spare { path: entry.path(), bytes: entry.metadata()?.len() });
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

/// Parses the name of an obsolete segment file kept for reuse (`*.log.spare`) into its former segment id. Returns
/// `None` for any other name.
fn of_spare(name: &OsStr) -> Option<SegmentId> {
    parse(OsStr::new(&format!("{}{SUFFIX}", name.to_str()?.strip_suffix(SPARE_SUFFIX)?)))
}

/// Whether `name` is the file name of a WAL segment, either one in use or an obsolete one kept for reuse.
pub fn is_of_log(name: &OsStr) -> bool {
    parse(name).or_else(|| of_spare(name)).is_some()
}

/// Removes a segment durably. Each removal is synced, because removals that reach the disk out of order would leave a
/// gap in the log.
pub fn remove(dir: &Path, segment: SegmentId) -> io::Result<()> {
    std::fs::remove_file(dir.join(segment.file_name()))?;
    files::sync_dir(dir)
}

/// Removes the temporary files that a crash has left in the WAL directory.
///
/// Also removes any spare (an obsolete segment file kept for reuse) that is not older than all segments of the WAL.
/// Such a spare exists if the WAL was replaced with an older copy. If it were reused, its old content could be mistaken
/// for valid records.
pub fn remove_leftovers(dir: &Path) -> io::Result<()> {
    let oldest = list(dir)?.into_iter().map(|(segment, _)| segment).min();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let unfinished = name.to_str().is_some_and(|name| name.ends_with(TEMP_SUFFIX));
        let foreign =
            of_spare(&name).is_some_and(|spare| oldest.is_none_or(|oldest| spare >= oldest));
        if unfinished || foreign {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Reads up to `bytes` bytes of a WAL segment at `offset`; fewer at the end of the file. `bytes` and `offset` must be
/// multiples of the block size. `direct` bypasses the page cache, which should not be filled with data that is read
/// only once.
pub fn read_part(
    dir: &Path,
    segment: SegmentId,
    offset: u64,
    bytes: usize,
    direct: bool,
) -> io::Result<Bytes> {
    let mut options = OpenOptions::new();
    if direct {
        options.custom_flags(libc::O_DIRECT);
    }
    let file = options.read(true).open(dir.join(segment.file_name()))?;
    // O_DIRECT needs an aligned address, so allocate extra and skip to the first one.
    let mut memory = vec![0; bytes + DIRECT_ALIGN];
    let skip = memory.as_ptr().align_offset(DIRECT_ALIGN);
    let mut end = skip;
    while let Some(missing) = memory.get_mut(end..skip + bytes).filter(|rest| !rest.is_empty()) {
        match file.read_at(missing, offset + (end - skip) as u64) {
            Ok(0) => break,
            Ok(read) => end += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Bytes::from(memory).slice(skip..end))
}

/// Lists the segments in a directory, with their lengths.
pub fn list(dir: &Path) -> io::Result<Vec<(SegmentId, u64)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if let Some(segment) = parse(&entry.file_name()) {
            found.push((segment, entry.metadata()?.len()));
        }
    }
    Ok(found)
}

/// The Unix times in milliseconds at which the segments in `dir` were last modified, as far as they are known.
pub(crate) fn dates_ms(dir: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let segments = entries.filter(|it| parse(&it.file_name()).is_some());
    let dates = segments.filter_map(|it| it.metadata().ok()?.modified().ok());
    let since_epoch = dates.filter_map(|it| it.duration_since(std::time::UNIX_EPOCH).ok());
    since_epoch.filter_map(|it| it.as_millis().try_into().ok()).collect()
}

/// Reads the WAL's segment files during recovery at startup. Each file is synced with [`files::settle`] before it is
/// read.
#[derive(Debug)]
pub struct Segments {
    dir: PathBuf,
    unclean: bool,
}

impl Segments {
    /// Opens the WAL directory for recovery, after removing the leftovers of a crash. `unclean` means that the previous
    /// process did not stop cleanly, so the page cache is not trusted.
    pub fn open(dir: &Path, unclean: bool) -> io::Result<Segments> {
        remove_leftovers(dir)?;
        // Make the removals durable, and also any rename that the previous process did not get to sync.
        files::sync_dir(dir)?;
        Ok(Segments { dir: dir.to_owned(), unclean })
    }
}

/// Maps a file into memory. First reads the whole file with ordinary reads, so that a disk error is returned here
/// instead of raising SIGBUS when the mapping is accessed.
fn content(file: &File) -> io::Result<Mmap> {
    let mut chunk = vec![0; ZERO_CHUNK_BYTES];
    let mut offset = 0;
    loop {
        match file.read_at(&mut chunk, offset)? {
            0 => break,
            read => offset += read as u64,
        }
    }
    // SAFETY: the file does not change while it is mapped. This process has locked the directory, and writes to
    // segments only after recovery has dropped its mappings.
    unsafe { Mmap::map(file) }
}

impl SegmentSource for Segments {
    fn list(&mut self) -> io::Result<Vec<(SegmentId, u64)>> {
        list(&self.dir)
    }

    /// Maps a whole WAL segment into memory, after syncing any writes to it from before the restart.
    fn read(&mut self, segment: SegmentId) -> io::Result<Content> {
        let path = self.dir.join(segment.file_name());
        let file = files::open_to_read(&path)?;
        files::settle(&file, self.unclean.then_some(0..0))?;
        Ok(Box::new(content(&file)?))
    }
}

/// Outcome of creating a segment. The caller must handle a full disk; any other failure ends the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Created {
    Done,
    NoSpace,
}

/// Classifies the result of creating a segment. Ends the process on any error other than a full disk.
pub fn judge(dir: &Path, segment: SegmentId, made: io::Result<()>) -> Created {
    match made {
        Ok(()) => Created::Done,
        Err(error) if files::is_no_space(&error) => Created::NoSpace,
        Err(error) => {
            fatal::disk("create log segment", &dir.join(segment.file_name()), None, &error)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 3 * ZERO_CHUNK_BYTES as u64 / 2;

    fn names(dir: &Path) -> Vec<String> {
        let name = |entry: io::Result<std::fs::DirEntry>| {
            entry.unwrap().file_name().into_string().unwrap()
        };
        let mut names: Vec<_> = std::fs::read_dir(dir).unwrap().map(name).collect();
        names.sort();
        names
    }

    #[test]
    fn segment_names_round_trip_and_other_names_are_rejected() {
        for segment in [0, 1, 0xdead_beef, u64::MAX].map(SegmentId) {
            assert_eq!(parse(OsStr::new(&segment.file_name())), Some(segment));
            assert_eq!(parse(OsStr::new(&temp_name(segment))), None);
            assert!(!is_of_log(OsStr::new(&temp_name(segment))));
            let spare = format!("{}{SPARE_SUFFIX}", &segment.file_name()[..16]);
            assert_eq!(
                (parse(OsStr::new(&spare)), of_spare(OsStr::new(&spare))),
                (None, Some(segment))
            );
        }
        for other in [
            "format",
            ".log",
            "1.log",
            "000000000000000g.log",
            "000000000000000A.log",
            "+000000000000001.log",
            "0000000000000001.wal",
            "00000000000000001.log",
        ] {
            assert_eq!(parse(OsStr::new(other)), None, "{other}");
        }
    }

    #[test]
    fn urgently_needed_segment_reads_as_zeros_without_being_filled() {
        let (temp, asked) = (tempfile::tempdir().unwrap(), std::cell::Cell::new(0));
        let is_urgent = || asked.replace(asked.get() + 1) >= 1;
        create_unless(temp.path(), SegmentId(5), 8 * LEN, false, &is_urgent).unwrap();
        assert_eq!(asked.get(), 2, "only one chunk is written");
        let content = Segments::open(temp.path(), true).unwrap().read(SegmentId(5)).unwrap();
        assert!(content.len() as u64 == 8 * LEN && content.iter().all(|byte| *byte == 0));
    }

    #[test]
    fn new_segment_is_zeroed_and_fully_allocated() {
        use std::os::unix::fs::MetadataExt;
        let temp = tempfile::tempdir().unwrap();
        create(temp.path(), SegmentId(5), LEN, false).unwrap();
        let mut segments = Segments::open(temp.path(), true).unwrap();
        assert_eq!(segments.list().unwrap(), [(SegmentId(5), LEN)]);
        assert!(segments.read(SegmentId(5)).unwrap().iter().all(|byte| *byte == 0));
        let blocks =
            std::fs::metadata(temp.path().join(SegmentId(5).file_name())).unwrap().blocks();
        assert!(blocks * 512 >= LEN, "{blocks} blocks");
    }

    #[test]
    fn opening_the_wal_directory_removes_only_temporary_files() {
        let temp = tempfile::tempdir().unwrap();
        create(temp.path(), SegmentId(1), 4096, false).unwrap();
        std::fs::write(temp.path().join(temp_name(SegmentId(2))), b"half").unwrap();
        write_probe(temp.path(), b"").unwrap();
        std::fs::write(temp.path().join("format"), b"").unwrap();
        let mut segments = Segments::open(temp.path(), false).unwrap();
        assert_eq!(segments.list().unwrap(), [(SegmentId(1), 4096)]);
        assert_eq!(names(temp.path()), [SegmentId(1).file_name().as_str(), "format"]);
    }

    #[test]
    fn creating_a_segment_overwrites_a_stale_temporary_file() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join(temp_name(SegmentId(1))), [0xff; 9000]).unwrap();
        create(temp.path(), SegmentId(1), 4096, false).unwrap();
        let mut segments = Segments::open(temp.path(), false).unwrap();
        assert_eq!(segments.read(SegmentId(1)).unwrap()[..], [0; 4096]);
    }

    #[test]
    fn mapped_segment_matches_the_whole_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("segment");
        let len = 2 * ZERO_CHUNK_BYTES + 4096;
        for at in [None, Some(0), Some(ZERO_CHUNK_BYTES + 77), Some(len - 1)] {
            let mut content = vec![0; len];
            if let Some(at) = at {
                content[at] = 1;
            }
            std::fs::write(&path, &content).unwrap();
            assert!(super::content(&File::open(&path).unwrap()).unwrap()[..] == content, "{at:?}");
        }
    }

    #[test]
    fn partial_segment_read_stops_at_end_of_file() {
        let temp = tempfile::tempdir().unwrap();
        let content: Vec<u8> = (0..5 * 4096_u32).map(|at| (at / 7) as u8).collect();
        std::fs::write(temp.path().join(SegmentId(1).file_name()), &content).unwrap();
        for direct in [false, true] {
            for (offset, bytes) in [(0, 4096), (4096, 8192), (3 * 4096, 1 << 20), (5 * 4096, 4096)]
            {
                let end = (offset + bytes).min(content.len());
                match read_part(temp.path(), SegmentId(1), offset as u64, bytes, direct) {
                    Ok(part) => assert!(part == content[offset..end], "{offset} {bytes} {direct}"),
                    // Not every file system supports O_DIRECT.
                    Err(error) => assert!(direct && error.raw_os_error() == Some(libc::EINVAL)),
                }
            }
        }
        let gone = read_part(temp.path(), SegmentId(2), 0, 4096, false).unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn remove_deletes_only_the_given_segment() {
        let temp = tempfile::tempdir().unwrap();
        for segment in [1, 2, 3].map(SegmentId) {
            create(temp.path(), segment, 4096, false).unwrap();
        }
        remove(temp.path(), SegmentId(1)).unwrap();
        assert_eq!(names(temp.path()), [SegmentId(2).file_name(), SegmentId(3).file_name()]);
    }

    #[test]
    fn obsolete_segment_file_keeps_its_content_when_reused() {
        let temp = tempfile::tempdir().unwrap();
        for segment in [1, 2, 3].map(SegmentId) {
            create(temp.path(), segment, 4096, false).unwrap();
        }
        std::fs::write(temp.path().join(SegmentId(1).file_name()), [7; 4096]).unwrap();
        let first = retire(temp.path(), SegmentId(1)).unwrap();
        let second = retire(temp.path(), SegmentId(2)).unwrap();
        let mut segments = Segments::open(temp.path(), true).unwrap();
        assert_eq!(segments.list().unwrap(), [(SegmentId(3), 4096)], "a spare is no segment");
        assert_eq!(spares(temp.path()).unwrap(), [first.clone(), second.clone()]);
        reuse(temp.path(), &first.path, SegmentId(4)).unwrap();
        assert_eq!(spares(temp.path()).unwrap(), [second]);
        assert_eq!(segments.read(SegmentId(4)).unwrap()[..], [7; 4096]);
    }

    #[test]
    fn startup_deletes_recycled_segments_unless_they_predate_the_wal() {
        let temp = tempfile::tempdir().unwrap();
        for segment in [4, 5, 6].map(SegmentId) {
            create(temp.path(), segment, 4096, false).unwrap();
            retire(temp.path(), segment).unwrap();
        }
        create(temp.path(), SegmentId(5), 4096, false).unwrap();
        Segments::open(temp.path(), false).unwrap();
        let left: Vec<_> =
            spares(temp.path()).unwrap().into_iter().map(|spare| spare.path).collect();
        assert_eq!(left, [temp.path().join("0000000000000004.log.spare")]);
        retire(temp.path(), SegmentId(5)).unwrap();
        Segments::open(temp.path(), false).unwrap();
        assert_eq!(spares(temp.path()).unwrap(), [], "there is no log that it could be of");
    }

    #[test]
    fn segment_creation_on_a_full_disk_cleans_up_and_is_not_fatal() {
        let temp = tempfile::tempdir().unwrap();
        // No file system has this much space, though the errno varies.
        create(temp.path(), SegmentId(1), 1 << 62, false).unwrap_err();
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0);
        let full = Err(io::Error::from_raw_os_error(libc::ENOSPC));
        assert_eq!(judge(temp.path(), SegmentId(1), full), Created::NoSpace);
        assert_eq!(judge(temp.path(), SegmentId(1), Ok(())), Created::Done);
    }
}

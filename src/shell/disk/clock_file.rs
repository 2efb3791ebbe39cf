//! The file in which a member with a backup saves the times that its clock has shown (`node/backup/clock_record.rs`).
//!
//! The file is overwritten in place, which needs no free space and no commit of the file system's journal. A member
//! works without it, so it goes on if it cannot open the file, or if the disk is full.

use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::files;
use crate::node::CLOCK_RECORD_BYTES;
use crate::shell::fatal;

#[derive(Clone)]
pub(crate) struct ClockFile {
    pub(crate) path: PathBuf,
    pub(crate) unsafe_no_fsync: bool,
}

impl ClockFile {
    /// Returns `None` if no process has saved a record, or if it cannot be read.
    pub(crate) fn read(&self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let file = std::fs::File::open(&self.path);
        match file.and_then(|it| it.take(CLOCK_RECORD_BYTES as u64).read_to_end(&mut bytes)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "cannot read the record of the clock");
                None
            }
            _ => Some(bytes).filter(|it| !it.is_empty()),
        }
    }

    pub(crate) fn write(&self, record: &[u8]) -> io::Result<()> {
        let is_new = std::fs::metadata(&self.path).map_or(true, |it| it.len() == 0);
        let file = if is_new { files::create } else { files::open_or_create }(&self.path)?;
        let sync = |()| if self.unsafe_no_fsync { Ok(()) } else { file.sync_data() };
        match file.write_all_at(record, 0).and_then(sync) {
            Err(error) if !files::is_no_space(&error) => {
                fatal::disk("write", &self.path, None, &error)
            }
            Ok(()) if is_new && !self.unsafe_no_fsync => {
                files::sync_dir(self.path.parent().unwrap_or(Path::new(".")))
            }
            result => result,
        }
    }
}

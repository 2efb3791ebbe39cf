//! Writes the ringd log of an adopted member: its term, its vote, and all entries that are not in its database yet,
//! committed or not. The first start applies them, as after a crash.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::source::EtcdMember;
use crate::node::FoundedLog;
use crate::shell::disk::segments::{self, Segments};

/// Maximum bytes of WAL records to buffer while etcd's WAL is converted. Beyond it, the records are written to disk.
const PENDING_BYTES_MAX: usize = 4 << 20;

/// Copies the term, the vote and the unapplied entries of the member `etcd` into a ringd WAL in `dir`. The WAL in `dir`
/// must be empty.
pub fn write(dir: &Path, etcd: &EtcdMember) -> Result<(), String> {
    let in_log = |error: &dyn std::fmt::Display| format!("{}: {error}", dir.display());
    let mut segments = Segments::open(dir, false).map_err(|error| in_log(&error))?;
    // Recovering the empty log yields the state from which a writer starts.
    let empty = wal::recover(&mut segments, &mut |_| {}).map_err(|error| in_log(&error))?;
    let log = wal::Writer::new(wal::Options::default(), empty);
    let mut founded = FoundedLog::begin(log, etcd.metadata, &etcd.state, etcd.position);
    etcd.entries(&mut |entry| {
        founded.entry(&entry);
        match founded.log.pending_bytes() > PENDING_BYTES_MAX {
            true => write_pending(dir, &mut founded.log).map_err(|error| in_log(&error)),
            false => Ok(()),
        }
    })?;
    write_pending(dir, &mut founded.log).map_err(|error| in_log(&error))
}

fn write_pending(dir: &Path, log: &mut wal::Writer) -> io::Result<()> {
    while let Some((id, op)) = log.next_op() {
        match op {
            wal::Op::Create { segment, bytes } => segments::create(dir, segment, bytes, false)?,
            wal::Op::Write { segment, offset, data } => {
                let file = File::options().write(true).open(dir.join(segment.file_name()))?;
                file.write_all_at(&data, offset)?;
                file.sync_data()?;
            }
            wal::Op::Remove { segment } => segments::remove(dir, segment)?,
        }
        log.op_done(id);
    }
    Ok(())
}

//! Finds the disk that holds a folder, and counts the bytes written to it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fmt, fs};

/// The unit of the sizes in `/proc/diskstats`, whatever the disk's real sector size is.
const SECTOR_BYTES: u64 = 512;

/// A whole disk, identified as `MAJOR:MINOR`.
pub struct Device(String);

impl Device {
    /// Returns `None` if the folder's file system has no block device, as with tmpfs.
    pub fn of(folder: &Path) -> Option<Device> {
        let id = fs::metadata(folder).ok()?.dev();
        let path = format!("/sys/dev/block/{}:{}", libc::major(id), libc::minor(id));
        let path = Path::new(&path);
        // A cgroup can limit only a whole disk, which is the parent of its partitions.
        let file = if path.join("partition").exists() { "../dev" } else { "dev" };
        Some(Device(fs::read_to_string(path.join(file)).ok()?.trim().to_owned()))
    }

    /// Bytes that all processes have written to the disk since the machine started.
    pub fn written_bytes(&self) -> Option<u64> {
        fs::read_to_string("/proc/diskstats").ok()?.lines().find_map(|line| {
            // The line begins with the major and minor number. Field 10 counts the written sectors.
            let fields: Vec<_> = line.split_whitespace().collect();
            let sectors: u64 = fields.get(9)?.parse().ok()?;
            (fields[..2].join(":") == self.0).then_some(sectors * SECTOR_BYTES)
        })
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

//! Limits a member's disk to the speed of a cloud's default volume, with a cgroup that exists only for one run.
//!
//! cgroup v1 limits only the I/O that a process submits itself: direct writes, and the pages that it syncs. It does not
//! limit the kernel's background writeback.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::device::Device;

const BYTES_PER_SECOND: u64 = 125 << 20;
const WRITES_PER_SECOND: u64 = 3_000;
const ROOT_V1: &str = "/sys/fs/cgroup/blkio";
const ROOT_V2: &str = "/sys/fs/cgroup";

/// A cgroup that limits the writes to one disk. Dropping it removes the cgroup, so its processes must end first.
pub struct CloudDisk(PathBuf);

impl CloudDisk {
    /// Creates a cgroup for the member with this `number`, which limits the disk that holds `folder`.
    pub fn create(folder: &Path, number: usize) -> Result<CloudDisk, String> {
        let device = Device::of(folder)
            .ok_or_else(|| format!("{} is not on a block device", folder.display()))?;
        let is_v1 = Path::new(ROOT_V1).is_dir();
        let root = Path::new(if is_v1 { ROOT_V1 } else { ROOT_V2 });
        let path = root.join(format!("ringd-compare-{}-{number}", std::process::id()));
        fs::create_dir(&path).map_err(|error| failed(&path, &error))?;
        let disk = CloudDisk(path);
        if is_v1 {
            disk.set("blkio.throttle.write_bps_device", &format!("{device} {BYTES_PER_SECOND}"))?;
            disk.set("blkio.throttle.write_iops_device", &format!("{device} {WRITES_PER_SECOND}"))?;
        } else {
            let limits = format!("{device} wbps={BYTES_PER_SECOND} wiops={WRITES_PER_SECOND}");
            disk.set("io.max", &limits)?;
        }
        Ok(disk)
    }

    /// Moves a process with all its threads into the cgroup.
    pub fn add(&self, pid: u32) -> Result<(), String> {
        self.set("cgroup.procs", &pid.to_string())
    }

    fn set(&self, file: &str, value: &str) -> Result<(), String> {
        let path = self.0.join(file);
        fs::write(&path, value).map_err(|error| failed(&path, &error))
    }
}

impl Drop for CloudDisk {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("compare: cannot remove {}", failed(&self.0, &error));
        }
    }
}

fn failed(path: &Path, error: &io::Error) -> String {
    format!("{}: {error}", path.display())
}

//! A small private file system for disk-full tests.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// Disk size: small enough to fill quickly, and large enough for a member's initial files.
pub const DISK_MIB: usize = 300;

/// A mounted file system, which is unmounted on drop.
pub struct Disk {
    home: TempDir,
    /// Directory of the image file, if the file system is loop-mounted.
    _image: Option<TempDir>,
}

impl Disk {
    pub fn mount() -> Option<Disk> {
        let home = TempDir::new().expect("a temporary directory");
        let disk = Disk { home, _image: None };
        let size = format!("size={DISK_MIB}m,mode=0700");
        mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], disk.path()).then_some(disk)
    }

    /// Creates a file system of type `kind` in an image file, and mounts it. Returns `None` if its `mkfs` is missing,
    /// or if this user may not mount it.
    pub fn make(kind: &str, mib: usize) -> Option<Disk> {
        let home = TempDir::new().expect("a temporary directory");
        let image = TempDir::new().expect("a temporary directory");
        let path = image.path().join("image");
        File::create(&path).expect("a file").set_len((mib as u64) << 20).expect("a sparse file");
        let made = Command::new(format!("mkfs.{kind}")).arg("-q").arg(&path).output();
        if !made.is_ok_and(|output| output.status.success()) {
            return None;
        }
        let options = ["-t", kind, "-o", "loop", path.to_str().expect("ASCII")];
        let disk = Disk { home, _image: Some(image) };
        mount(&options, disk.path()).then_some(disk)
    }

    pub fn path(&self) -> &Path {
        self.home.path()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.path().join("data.etcd")
    }

    /// Uses up all free space with a file named `ballast`.
    pub fn fill_up(&self) -> File {
        let mut file = File::create(self.path().join("ballast")).expect("a file");
        let chunk = vec![1; 64 << 10];
        while file.write_all(&chunk).is_ok() {}
        file
    }

    pub fn grow(&self) {
        let size = format!("remount,size={}m", DISK_MIB * 4);
        assert!(mount(&["-o", &size], self.path()), "the disk grows");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Ignore errors: if mounting failed, unmounting fails too.
        let _ = Command::new("umount").arg(self.path()).output();
    }
}

fn mount(options: &[&str], at: &Path) -> bool {
    let output = Command::new("mount").args(options).arg(at).output();
    output.is_ok_and(|output| output.status.success())
}

//! A file that gets its name only when it is complete. An interrupted command then leaves nothing behind, unless the file
//! system cannot have files without a name.

use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use tempfile::{NamedTempFile, TempPath};

pub(crate) struct NewFile {
    pub file: File,
    /// The hidden name of a file that could not be created without one.
    hidden: Option<TempPath>,
}

impl NewFile {
    /// Creates a file in `folder` that only its owner can read.
    pub(crate) fn create(folder: &Path) -> io::Result<NewFile> {
        let mut options = OpenOptions::new();
        match options.read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(folder)
        {
            Ok(file) if Path::new(&path_in_proc(&file)).exists() => {
                Ok(NewFile { file, hidden: None })
            }
            _ => NewFile::hidden(folder),
        }
    }

    fn hidden(folder: &Path) -> io::Result<NewFile> {
        let (file, path) = NamedTempFile::new_in(folder)?.into_parts();
        Ok(NewFile { file, hidden: Some(path) })
    }

    /// Syncs the file, and names it `path` unless that exists. The name is durable only after a sync of its directory.
    pub(crate) fn finish(mut self, path: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        if let Some(hidden) = self.hidden {
            return match hidden.persist_noclobber(path) {
                // That needs hard links or `RENAME_NOREPLACE`.
                Err(failed) if path.symlink_metadata().is_err() => Ok(failed.path.persist(path)?),
                result => Ok(result?),
            };
        }
        let from = CString::new(path_in_proc(&self.file))?;
        let (to, cwd) = (CString::new(path.as_os_str().as_encoded_bytes())?, libc::AT_FDCWD);
        // SAFETY: both strings end with a zero, and outlive the call.
        if unsafe { libc::linkat(cwd, from.as_ptr(), cwd, to.as_ptr(), libc::AT_SYMLINK_FOLLOW) }
            == 0
        {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        let Some(folder) = path.parent().filter(|_| error.kind() != io::ErrorKind::AlreadyExists)
        else {
            return Err(error);
        };
        let mut copy = NewFile::hidden(folder)?;
        self.file.rewind()?;
        io::copy(&mut self.file, &mut copy.file)?;
        copy.finish(path)
    }
}

fn path_in_proc(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn new_file_is_private_and_replaces_no_other() {
        // A file that has lost its name cannot be linked again.
        let unlinkable = |folder: &Path| Ok(NewFile { hidden: None, ..NewFile::hidden(folder)? });
        for create in [NewFile::create, NewFile::hidden, unlinkable] {
            let temp = tempfile::tempdir().unwrap();
            let path = temp.path().join("a");
            let results = ["first", "second"].map(|content| {
                let mut new = create(temp.path()).unwrap();
                new.file.write_all(content.as_bytes()).unwrap();
                new.finish(&path).map_err(|error| error.kind())
            });
            assert_eq!(results, [Ok(()), Err(io::ErrorKind::AlreadyExists)]);
            assert_eq!(std::fs::read(&path).unwrap(), b"first");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 1);
        }
    }
}

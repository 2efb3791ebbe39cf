//! Removes the files that a crash during an upload leaves in an archive's directory. The crate `object_store` writes
//! `NAME#NUMBER`, and renames it when it is complete. Its listings hide such files.

use std::fs;
use std::path::Path;
use std::time::Duration;

/// An upload that still runs writes more often. If its file is removed all the same, it fails and is repeated.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// The depth of `v1/TIMELINE/entries`.
const DEPTH_MAX: usize = 3;

/// Removes the staging files below `folder` that were not written for `age`, and returns their number.
pub(super) fn remove(folder: &Path, age: Duration) -> usize {
    remove_below(folder, age, DEPTH_MAX)
}

fn remove_below(folder: &Path, age: Duration, depth: usize) -> usize {
    let mut removed = 0;
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if depth > 1 && entry.file_type().is_ok_and(|it| it.is_dir()) {
            removed += remove_below(&entry.path(), age, depth - 1);
        } else if entry.file_name().to_str().is_some_and(is_staging) {
            let written = entry.metadata().and_then(|it| it.modified());
            let is_old = written.is_ok_and(|it| it.elapsed().is_ok_and(|since| since >= age));
            removed += usize::from(is_old && fs::remove_file(entry.path()).is_ok());
        }
    }
    removed
}

fn is_staging(name: &str) -> bool {
    name.split_once('#').is_some_and(|(object, number)| {
        // An object begins with an index, and a probe with a member ID or a number.
        let first = object.split_once('-').unwrap_or_default().0;
        first.len() >= 16
            && first.bytes().all(|it| it.is_ascii_hexdigit())
            && number.parse::<u32>().is_ok()
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn files_of_people_are_no_staging_files() {
        let names = ["00000000000000000007-ab.zst#1", "case#4711", "2027-01-02#1"];
        assert_eq!(names.map(super::is_staging), [true, false, false]);
    }
}

//! Records file and directory operations, so that tests can simulate a power loss. The journal is per thread, and is
//! only kept during [`record`].
//!
//! [`simulate_crash`] builds a possible disk state after a crash: all durable steps, plus the other steps that `kept`
//! selects. A name is durable after a sync of its directory, and content after a sync of its file. A file whose content
//! was lost is left empty or truncated.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    MakeDir(PathBuf),
    Write(PathBuf, Vec<u8>),
    SyncFile(PathBuf),
    Rename(PathBuf, PathBuf),
    SyncDir(PathBuf),
}

thread_local! {
    static STEPS: RefCell<Option<Vec<Step>>> = const { RefCell::new(None) };
}

pub fn note(step: Step) {
    STEPS.with_borrow_mut(|steps| {
        if let Some(steps) = steps {
            steps.push(step);
        }
    });
}

/// Runs `work` and returns its result together with the file operations that it performed.
pub fn record<T>(work: impl FnOnce() -> T) -> (T, Vec<Step>) {
    STEPS.set(Some(Vec::new()));
    let result = work();
    (result, STEPS.take().unwrap_or_default())
}

/// Maps each path to the content of its file, or to `None` for a directory.
type Tree = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// Whether the recorded file operation `steps[nth]` was made durable by a later sync in `steps`.
fn is_durable(steps: &[Step], nth: usize) -> bool {
    let parent = |path: &Path| path.parent().map(Path::to_owned);
    let mut later = steps[nth + 1..].iter();
    match &steps[nth] {
        Step::MakeDir(path) | Step::Rename(_, path) => {
            let parent = parent(path);
            later.any(|step| matches!(step, Step::SyncDir(dir) if Some(dir) == parent.as_ref()))
        }
        Step::Write(path, _) => later.any(|step| *step == Step::SyncFile(path.clone())),
        Step::SyncFile(_) | Step::SyncDir(_) => true,
    }
}

/// Builds in the directory `to` the files that a power loss could leave after the file operations `steps`. The
/// operations were recorded in the directory `from`. `kept` decides for each unsynced change whether it survives.
pub fn simulate_crash(steps: &[Step], from: &Path, to: &Path, kept: &mut dyn FnMut() -> bool) {
    let mut tree = Tree::new();
    for (nth, step) in steps.iter().enumerate() {
        let durable = is_durable(steps, nth);
        match step {
            Step::MakeDir(path) if durable || kept() => drop(tree.insert(path.clone(), None)),
            Step::Write(path, content) => {
                let named = path.parent().is_some_and(|dir| {
                    let synced = Step::SyncDir(dir.to_owned());
                    steps[nth..].contains(&synced)
                });
                // A file that is renamed later must exist until then.
                let renamed = steps[nth..]
                    .iter()
                    .any(|step| matches!(step, Step::Rename(old, _) if old == path));
                if !(named || renamed || kept()) {
                    continue;
                }
                let content = match (durable, kept()) {
                    (true, _) | (false, true) => content.clone(),
                    (false, false) => content[..content.len() / 2 * usize::from(kept())].to_vec(),
                };
                tree.insert(path.clone(), Some(content));
            }
            Step::Rename(old, new) if durable || kept() => {
                let moved: Vec<PathBuf> =
                    tree.keys().filter(|path| path.starts_with(old)).cloned().collect();
                for path in moved {
                    let content = tree.remove(&path).expect("it is there");
                    let rest = path.strip_prefix(old).expect("below it");
                    let renamed =
                        if rest.as_os_str().is_empty() { new.clone() } else { new.join(rest) };
                    tree.insert(renamed, content);
                }
            }
            _ => {}
        }
    }
    for (path, content) in tree {
        // If a directory entry was lost, so is everything below it.
        let place = to.join(path.strip_prefix(from).expect("made below it"));
        if !place.parent().is_some_and(Path::is_dir) {
            continue;
        }
        match content {
            None if place.is_dir() => {}
            None => std::fs::create_dir(&place).expect("made"),
            Some(content) => std::fs::write(&place, content).expect("written"),
        }
    }
}

//! The files with which a process joins a cluster, for the first time or again.
//!
//! ```text
//! <data-dir>/member/ringd/peers   the IDs and the other members' URLs, for when the store cannot be read
//! <data-dir>/member/joining       the ID that the process asks to join with
//! <data-dir>/member/aside/        the previous data, as a data directory of its own
//! <wal-dir>/aside/                its log, with --wal-dir
//! ```
//!
//! Invariants: old data stays in place until the cluster has admitted the new ID. `joining` is durably gone before a
//! member runs with its ID, so the ID in it has never voted.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::data_dir::{Paths, remove_tree};
use super::{files, segments};
use crate::autopilot::Former;

/// The content of `peers`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPeers {
    pub cluster: u64,
    pub id: u64,
    pub history: u64,
    pub urls: Vec<String>,
}

/// The content of `joining`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    pub id: u64,
    /// The name for which the ID was drawn. A copy of the directory under another name needs its own ID.
    pub name: String,
    pub former: Option<Former>,
    /// Whether [`Rejoin::discard`] has yet to finish.
    pub is_discarding: bool,
    /// The URLs of the former member's peers.
    pub urls: Vec<String>,
}

pub struct Rejoin(Paths);

impl Rejoin {
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Rejoin {
        Rejoin(Paths::new(data_dir, wal_dir))
    }

    pub fn known_peers(&self) -> Option<KnownPeers> {
        read(&self.0.root.join("peers"))
    }

    pub fn set_known_peers(&self, peers: &KnownPeers) -> Result<(), String> {
        write(&self.0.root.join("peers"), peers)
    }

    pub fn joining(&self) -> Option<Joining> {
        read(&self.0.member.join("joining"))
    }

    pub fn set_joining(&self, joining: &Joining) -> Result<(), String> {
        write(&self.0.member.join("joining"), joining)
    }

    /// Must be called before the member `id` runs.
    pub fn joined(&self, id: u64) -> Result<(), String> {
        let path = self.0.member.join("joining");
        if self.joining().is_some_and(|joining| joining.id == id) {
            std::fs::remove_file(&path).map_err(at(&path))?;
        }
        // An earlier process may have removed the file without a sync.
        files::sync_dir(&self.0.member).map_err(at(&path))
    }

    /// Whether a restore by hand was interrupted here. Joining or founding would hide that.
    pub fn has_interrupted_restore(&self) -> bool {
        !self.0.root.exists() && self.0.restoring.exists() && self.joining().is_none()
    }

    /// Locks the directory for as long as the result lives. Fails if a member could not be created in it.
    pub fn lock(&self) -> Result<File, String> {
        self.0.reject_etcd_data().map_err(|error| error.to_string())?;
        let has_own_log = self.0.root.exists()
            || self.joining().is_some_and(|it| it.former.is_some() || it.is_discarding);
        if !has_own_log {
            self.0.reject_existing_log().map_err(|error| {
                format!("{error}, or empty the log directory too if the data directory was lost")
            })?;
        }
        self.0.lock().map_err(|error| error.to_string())
    }

    /// Whether data of a cluster is here, in place or aside.
    pub fn has_data(&self) -> bool {
        self.0.root.exists() || self.aside().exists()
    }

    pub fn aside(&self) -> PathBuf {
        self.0.member.join("aside")
    }

    /// Moves the member's data aside, in place of any older copy. After a crash, a second call finishes the work.
    pub fn set_aside(&self) -> Result<(), String> {
        let (Paths { root, wal, wal_is_separate, .. }, aside) = (&self.0, self.aside());
        let log_aside = wal.join("aside");
        if root.exists() {
            let member = aside.join("member");
            remove_tree(&aside).and_then(|()| remove_tree(&log_aside)).map_err(at(&aside))?;
            let moved = files::create_dir_durably(&member)
                .and_then(|()| files::write_synced(&member.join("lock"), b""))
                .and_then(|()| files::rename(root, &member.join("ringd")))
                .and_then(|()| files::sync_dir(&member))
                .and_then(|()| files::sync_dir(&self.0.member));
            moved.map_err(at(&aside))?;
        }
        if *wal_is_separate && aside.exists() {
            move_log(wal, &log_aside).map_err(at(&log_aside))?;
        }
        Ok(())
    }

    /// Deletes the files of a member that has never had any data. After a crash, a second call finishes the work.
    pub fn discard(&self) -> Result<(), String> {
        let Paths { root, member, wal, wal_is_separate, .. } = &self.0;
        if root.exists() {
            // The rename makes the deletion atomic. Creating the next member clears this directory.
            let trash = member.join("ringd.tmp");
            let moved = remove_tree(&trash).and_then(|()| files::rename(root, &trash));
            moved.and_then(|()| files::sync_dir(member)).map_err(at(root))?;
        }
        if *wal_is_separate && wal.exists() {
            let trash = wal.join("discarded");
            move_log(wal, &trash).and_then(|()| remove_tree(&trash)).map_err(at(wal))?;
        }
        Ok(())
    }
}

/// Moves the files of the log in `from` to `to`, if it has segments.
fn move_log(from: &Path, to: &Path) -> io::Result<()> {
    let names = std::fs::read_dir(from)?.map(|entry| Ok(entry?.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| segments::is_of_log(name));
    if names.is_empty() {
        return Ok(());
    }
    files::create_dir_durably(to)?;
    for name in ["format".into()].into_iter().chain(names).filter(|name| from.join(name).exists()) {
        files::rename(&from.join(&name), &to.join(&name))?;
    }
    files::sync_dir(to).and_then(|()| files::sync_dir(from))
}

fn at(path: &Path) -> impl Fn(io::Error) -> String + use<'_> {
    move |error| format!("{}: {error}", path.display())
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

fn write(path: &Path, content: &impl Serialize) -> Result<(), String> {
    let json = serde_json::to_vec(content).map_err(io::Error::from);
    json.and_then(|json| files::replace_durably(path, &json)).map_err(at(path))
}

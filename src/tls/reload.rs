//! Decides when to reload changed TLS files.
//!
//! The files are polled, and reloaded when two consecutive polls show the same change, so that files still being
//! written are not read. A set of files that failed to load is not read again until it changes.

/// The inode number, size in bytes and modification time in nanoseconds of a file, which are compared to detect a
/// change. `None` if the file is missing.
pub type Stamp = Option<(u64, u64, i128)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Wait,
    /// The TLS files have changed, and the caller must load them now. The caller must then report success with
    /// [`Reload::took`] or failure with [`Reload::refused`].
    Read,
}

#[derive(Debug)]
pub struct Reload {
    /// The metadata (inode, size, modification time) of the TLS files that are currently in use.
    taken: Vec<Stamp>,
    seen: Vec<Stamp>,
    /// The metadata of the TLS files when they last failed to load. Files with this metadata are not read again.
    refused: Option<Vec<Stamp>>,
}

impl Reload {
    /// Starts tracking changes of the TLS files. `taken` is the files' metadata from just before they were first
    /// loaded.
    pub fn new(taken: Vec<Stamp>) -> Reload {
        Reload { seen: taken.clone(), taken, refused: None }
    }

    pub fn look(&mut self, stamps: Vec<Stamp>) -> Step {
        let is_quiet = stamps == self.seen;
        let is_new = stamps != self.taken && self.refused.as_ref() != Some(&stamps);
        self.seen = stamps;
        if is_quiet && is_new { Step::Read } else { Step::Wait }
    }

    /// Records that the TLS files were reloaded successfully. `after` is the files' metadata (inode, size, modification
    /// time) from just after they were read. If the files changed while they were being read, they will be reloaded
    /// again.
    pub fn took(&mut self, after: Vec<Stamp>) {
        // Record the stamps from before the read. If `after` differs, the files then still count as changed.
        self.taken = self.seen.clone();
        self.seen = after;
        self.refused = None;
    }

    pub fn refused(&mut self) {
        self.refused = Some(self.seen.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(time: i128) -> Vec<Stamp> {
        vec![Some((1, 1, time)), None]
    }

    #[test]
    fn tls_files_are_reloaded_once_they_stop_changing() {
        let mut reload = Reload::new(at(1));
        assert_eq!(reload.look(at(1)), Step::Wait);
        assert_eq!(reload.look(at(2)), Step::Wait, "the files may still be changing");
        assert_eq!(reload.look(at(3)), Step::Wait, "the files changed again");
        assert_eq!(reload.look(at(3)), Step::Read);
        reload.took(at(3));
        assert_eq!(reload.look(at(3)), Step::Wait);
    }

    #[test]
    fn file_change_during_reload_triggers_another_reload() {
        let mut reload = Reload::new(at(1));
        reload.look(at(2));
        assert_eq!(reload.look(at(2)), Step::Read);
        reload.took(at(3));
        assert_eq!(reload.look(at(3)), Step::Read);
    }

    #[test]
    fn failed_reload_is_retried_only_after_the_files_change_again() {
        let mut reload = Reload::new(at(1));
        reload.look(at(2));
        assert_eq!(reload.look(at(2)), Step::Read);
        reload.refused();
        assert_eq!(reload.look(at(2)), Step::Wait);
        reload.look(at(4));
        assert_eq!(reload.look(at(4)), Step::Read);
        reload.took(at(4));
        assert_eq!(reload.look(at(1)), Step::Wait);
        assert_eq!(reload.look(at(1)), Step::Read, "reverting to older files is a change too");
    }
}

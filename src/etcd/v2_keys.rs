//! Finds keys of the v2 API in the files of etcd up to 3.5. ringd cannot serve them, and must not drop them unnoticed.
//!
//! Conditions and times to live are ignored, so a key may be reported that no longer exists.

use std::collections::BTreeSet;

use super::entries;
use super::messages::Entry;

/// The directory of the v2 store that holds the keys of clients.
pub(super) const ROOT: &str = "/1";

#[derive(Debug, Default)]
pub(crate) struct V2Keys(pub(super) BTreeSet<String>);

impl V2Keys {
    /// Follows one entry of the log.
    pub fn apply(&mut self, entry: &Entry) {
        let Some(request) = entries::v2_request_in(entry) else { return };
        let path = String::from_utf8_lossy(&request.path);
        let Some(key) = path.strip_prefix(ROOT).filter(|key| key.starts_with('/')) else { return };
        match request.method.as_slice() {
            b"PUT" | b"POST" => drop(self.0.insert(key.to_owned())),
            b"DELETE" => {
                // `0` is the character after `/`.
                let below = self.0.range(format!("{key}/")..format!("{key}0")).cloned();
                for removed in below.chain([key.to_owned()]).collect::<Vec<_>>() {
                    self.0.remove(&removed);
                }
            }
            _ => {}
        }
    }

    /// Names the keys in a few words; `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let first = self.0.first()?;
        Some(match self.0.len() {
            1 => format!("the key {first:?} of the v2 API"),
            count => format!("{count} keys of the v2 API, such as {first:?}"),
        })
    }
}

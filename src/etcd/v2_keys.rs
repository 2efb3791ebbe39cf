//! Finds keys of the v2 API in the files of etcd up to 3.5. ringd cannot serve them, and must not drop them unnoticed.
//!
//! TTLs and conditional deletes are ignored, so a reported key may no longer exist.

use std::collections::BTreeSet;

use prost::Message;

use super::entries;
use super::messages::Entry;

/// The directory in etcd's v2 key tree under which all keys written by clients are stored.
pub(super) const ROOT: &str = "/1";

/// The fields of an etcd v2 API request that show which key it writes or deletes, and whether a delete is conditional
/// or recursive.
#[derive(Message)]
struct Request {
    #[prost(bytes = "vec", tag = "2")]
    method: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "6")]
    previous_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
}

#[derive(Debug, Default)]
pub(crate) struct V2Keys(pub(super) BTreeSet<String>);

impl V2Keys {
    /// Updates this set of keys stored through etcd's v2 API with one log entry: a v2 write adds its key, and a v2
    /// delete removes keys. All other entries are ignored.
    pub fn apply(&mut self, entry: &Entry) {
        let Some(request) = entries::v2_request_in::<Request>(entry) else { return };
        let path = String::from_utf8_lossy(&request.path);
        let Some(key) = path.strip_prefix(ROOT).filter(|key| key.starts_with('/')) else { return };
        match request.method.as_slice() {
            b"PUT" | b"POST" => drop(self.0.insert(key.to_owned())),
            // The condition may have failed, so assume that the key still exists.
            b"DELETE" if !request.previous_value.is_empty() || request.previous_index != 0 => {}
            b"DELETE" if !request.is_recursive => drop(self.0.remove(key)),
            b"DELETE" => {
                // `0` is the character after `/`, so this range holds exactly the keys below `key`.
                let below = self.0.range(format!("{key}/")..format!("{key}0")).cloned();
                for removed in below.chain([key.to_owned()]).collect::<Vec<_>>() {
                    self.0.remove(&removed);
                }
            }
            _ => {}
        }
    }

    /// Describes the v2 keys for a message to the operator, by their count and one example. Returns `None` if there are
    /// no keys.
    pub fn describe(&self) -> Option<String> {
        let first = self.0.first()?;
        Some(match self.0.len() {
            1 => format!("the key {first:?} of the v2 API"),
            count => format!("{count} keys of the v2 API, such as {first:?}"),
        })
    }
}

//! The durable steps of a member's life, and the small files beside its store and log.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::bootstrap::InitialMembership;
use super::failure::Failure;
use crate::apply;
use crate::apply::terms::Committed;
use crate::archive::Catalog;
use crate::autopilot::Former;
use crate::membership::Cluster;
use crate::store::Store;

/// A small file. All except `Joining` belong to the data, and move with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum File {
    /// The ID with which the process asks to join. It is durably gone before a member runs with that ID.
    Joining,
    /// The IDs and the other members' URLs, for when the store cannot be read, and the log's newest segment.
    Peers,
    /// What the member needs to run without its store.
    Outline,
    /// The outline for the time between a restart of the log and the next write of `Outline`.
    NextOutline,
    /// The tokens of the latest starts.
    Starts,
    /// Exists if the member must never vote again.
    Retired,
    /// The writes that a leader has replaced in the log, or that were undecided when the member left.
    Dropped,
}

/// What a data directory holds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contents {
    pub has_data: bool,
    /// The number of the last copy that was set aside, counted from 1; 0 if there is none.
    pub last_aside: usize,
    /// Whether the creation of the data, or a restore by hand, was interrupted.
    pub is_half_made: bool,
}

/// The disk space of a data directory, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    pub free: u64,
    pub store: u64,
    /// The free space for the log, if it is on another file system.
    pub log_free: Option<u64>,
}

/// Whether a store that is set aside gets a copy of the log up to `ends`. The store and the log need room to grow, so the
/// copy may take only a small part of the `free` bytes.
pub fn has_room_for_log_copy(free: u64, ends: &[wal::Position], segment_bytes: u64) -> bool {
    let bytes: u64 = ends.iter().map(|end| end.offset).sum();
    ends.is_empty() || free >= 10 * bytes + 2 * segment_bytes
}

/// A member's data directory and backup. Each change is durable when its call returns. A crash may come between any two
/// calls, and an interrupted call can be repeated.
pub trait Volume {
    fn contents(&self) -> Contents;
    fn space(&self) -> Space;
    /// Opens the store for reading. Returns `None` if that fails.
    fn store(&self) -> Option<Store>;
    /// Whether the store belongs to a member that was created to join a cluster, and has never received the state.
    fn has_stateless_store(&self) -> bool {
        self.store().is_some_and(|store| {
            store.committed_mark() == 0
                && apply::is_half_filled(&store).is_ok_and(|it| !it)
                && apply::identity(&store).is_ok_and(|it| it.is_some())
        })
    }
    /// Returns `None` if the file does not exist.
    fn read(&self, file: File) -> Result<Option<Vec<u8>>, Failure>;
    /// [`File::Retired`] is created even on a full disk, but may then be empty.
    fn write(&mut self, file: File, content: &[u8]) -> Result<(), Failure>;
    fn remove(&mut self, file: File) -> Result<(), Failure>;

    /// Moves the data aside as the copy `number`.
    fn set_aside(&mut self, number: usize) -> Result<(), Failure>;
    fn discard(&mut self) -> Result<(), Failure>;
    /// Creates the data. `fill` gets an empty store, and returns it with its first records.
    fn create(&mut self, fill: &dyn Fn(Store) -> Result<Store, Failure>) -> Result<(), Failure>;

    /// Lists the continuous backup. Returns `None` if its directory does not exist.
    fn list_backup(&mut self) -> Result<Option<Catalog>, Failure>;
    /// Creates the data of the member `id` from the timeline whose ID begins with `timeline`. Returns a summary.
    fn restore(&mut self, timeline: &str, cluster: &Cluster, id: u64) -> Result<String, Failure>;

    /// Returns a member ID that has never been used.
    fn new_member_id(&mut self) -> Result<u64, Failure>;
}

/// The store and the log of a data directory that this process has locked.
pub trait Data {
    fn open_store(&mut self) -> Result<Store, Failure>;
    fn log(&mut self) -> Result<&mut dyn wal::SegmentSource, Failure>;
    /// The members that the flags name, for a store that has none yet.
    fn initial_membership(&mut self) -> Result<InitialMembership, Failure>;
    /// The names of the store and of the log in messages.
    fn names(&self) -> (String, String);
}

/// The content of [`File::Peers`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPeers {
    pub cluster: u64,
    pub id: u64,
    pub history: u64,
    pub urls: Vec<String>,
    /// A segment of the log that has been written. The log itself cannot show that its newest files are gone.
    #[serde(default)]
    pub segment: u64,
    /// The CRC-32C of `segment`. A flipped bit must not make a whole log look short.
    #[serde(default)]
    pub segment_crc: u32,
    /// The ID of the last store that was no uncompared copy, or 0. Earlier releases do not write it.
    #[serde(default)]
    pub store: Option<u64>,
    /// Whether the member has met a fork or set aside a store that may have been right, and no alarm says so yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_split_alarm_due: bool,
    /// The members that have last connected with etcd, or with release 0.3.0 or an earlier one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub earlier_members: BTreeSet<u64>,
    /// Whether release 0.3.0 has written an earlier version of this file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_upgraded: bool,
}

impl KnownPeers {
    pub(super) fn with_segment(self, segment: u64) -> KnownPeers {
        KnownPeers { segment, segment_crc: crc_of(segment), ..self }
    }

    /// Describes the loss, if the log has had a later segment than `newest`.
    pub fn lost_segment(&self, newest: u64) -> Option<String> {
        (self.segment_crc == crc_of(self.segment) && newest < self.segment)
            .then(|| format!("{} is missing or empty", wal::SegmentId(self.segment)))
    }
}

fn crc_of(segment: u64) -> u32 {
    crc32c::crc32c(&segment.to_le_bytes())
}

/// The content of [`File::Joining`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    pub id: u64,
    /// The name for which the ID was drawn. A copy of the directory under another name needs its own ID.
    pub name: String,
    pub former: Option<Former>,
    /// Whether [`Volume::discard`] has yet to finish.
    pub is_discarding: bool,
    /// The URLs of the former member's peers.
    pub urls: Vec<String>,
    /// The entries of a former member that has given way to a forced cluster. It must not serve its old data again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) given_way: Option<Committed>,
}

/// The last field of [`File::Joining`]: the CRC-32C of the bytes before it. Release 0.3.0 neither writes nor reads it.
const CRC_FIELD: &str = ",\"crc\":";

impl Joining {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut file = to_json(self);
        file.pop();
        file.extend(format!("{CRC_FIELD}{}}}", crc32c::crc32c(&file)).bytes());
        file
    }
}

fn has_right_crc(file: &[u8]) -> bool {
    memchr::memmem::rfind(file, CRC_FIELD.as_bytes()).is_none_or(|at| {
        file[at..] == *format!("{CRC_FIELD}{}}}", crc32c::crc32c(&file[..at])).as_bytes()
    })
}

/// Reads [`File::Peers`]. One that is missing or damaged gives `None`, but a read error may pass, and must decide nothing.
pub fn read_peers(volume: &dyn Volume) -> Result<Option<KnownPeers>, Failure> {
    Ok(volume.read(File::Peers)?.and_then(|file| serde_json::from_slice(&file).ok()))
}

/// Reads [`File::Joining`]. It may be all that keeps old data or old flags from being used, so damage is an error.
pub fn read_joining(volume: &dyn Volume) -> Result<Option<Joining>, Failure> {
    let Some(file) = volume.read(File::Joining)? else { return Ok(None) };
    let joining = serde_json::from_slice(&file).ok().filter(|_| has_right_crc(&file));
    joining.map(Some).ok_or_else(|| {
        Failure::refused(
            "the file member/joining in the data directory is damaged; move the directory away, or delete the \
             file if the cluster needs this data",
        )
    })
}

pub(super) fn to_json(content: &impl Serialize) -> Vec<u8> {
    // This cannot fail: there are only strings, numbers and lists.
    serde_json::to_vec(content).unwrap_or_default()
}

/// Appends a CRC-32C, for the files in which a flipped bit would lead to a wrong decision.
pub(super) fn with_checksum(mut content: Vec<u8>) -> Vec<u8> {
    content.extend(crc32c::crc32c(&content).to_le_bytes());
    content
}

/// Reads a file from [`with_checksum`]. One that is missing or damaged gives `None`.
pub(super) fn read_checked(volume: &dyn Volume, file: File) -> Result<Option<Vec<u8>>, Failure> {
    let bytes = volume.read(file)?.unwrap_or_default();
    let parts = bytes.split_last_chunk::<4>();
    let sound = parts.filter(|(content, sum)| crc32c::crc32c(content).to_le_bytes() == **sum);
    Ok(sound.map(|(content, _)| content.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_the_log_leaves_room_for_the_store_and_for_two_segments() {
        let ends = [(1, 50), (2, 20)]
            .map(|(segment, offset)| wal::Position { segment: wal::SegmentId(segment), offset });
        assert!(has_room_for_log_copy(800, &ends, 50));
        assert!(!has_room_for_log_copy(799, &ends, 50));
        assert!(has_room_for_log_copy(0, &[], 50));
    }

    #[test]
    fn no_flipped_bit_changes_a_request_to_join_unnoticed() {
        let joining =
            Joining { id: 12, given_way: Some(Committed::default()), ..Joining::default() };
        let read = |file: &[u8]| serde_json::from_slice(file).ok().filter(|_| has_right_crc(file));
        assert_eq!(
            [read(&joining.encode()), read(&to_json(&joining))],
            [(); 2].map(|()| Some(joining.clone()))
        );
        for bit in 0..joining.encode().len() * 8 {
            let mut file = joining.encode();
            file[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&file).is_none_or(|found: Joining| found == joining), "bit {bit}");
        }
    }

    #[test]
    fn no_flipped_bit_makes_a_whole_log_look_short() {
        let known = KnownPeers::default().with_segment(12);
        assert!(known.lost_segment(11).is_some());
        let file = to_json(&known);
        for bit in 0..file.len() * 8 {
            let mut file = file.clone();
            file[bit / 8] ^= 1 << (bit % 8);
            let known: KnownPeers = serde_json::from_slice(&file).unwrap_or_default();
            assert_eq!(known.lost_segment(12), None, "bit {bit}");
        }
    }
}

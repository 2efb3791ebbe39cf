//! The records that the applier keeps in the store besides the keys, with accessors for each.
//!
//! ```text
//! META tree   "apply/index"            applied index, u64 BE ++ its term, u64 BE
//!             "cluster"                cluster id, u64 BE ++ this member's id, u64 BE
//!             "member/" ++ member id, lower-case hexadecimal    JSON, as in etcd's members bucket
//!             "removed/" ++ id, as above           empty; marks a removed member
//!             "raft/configuration"     voters and learners, as encoded by raft; absent before the
//!                                      first change, when the members above apply
//!             "downgrade"              target version of a downgrade; absent without one
//!             "cluster-version"        the cluster version; absent until a downgrade or an import
//!                                      sets it (default: this server's version)
//!             "version-goal"           the version that the cluster may rise to; absent until
//!                                      a downgrade is cancelled
//!             "unchecked"              present while etcd 3.5 members check no permissions, after NOSPACE
//!             "level"                  the cluster level (src/version.rs), u16 BE; default 1
//!             "release"                the first release of ringd that supports this level
//!             "proposals"              upper bound of the proposal ids that this member has used, u64 BE
//!             "history"                origin ++ history id ++ index of its marker, u64 BE each. With id 0:
//!                                      the index up to which only empty entries were applied
//!             "history/parent"         the history id before a restore from an archive or --force-new-cluster, u64 BE;
//!                                      a hash of the new id if the forced data had none
//!             "history/restored-into"  the id of the store file that a restore has created, u64 BE
//!             "checksum"               base index ++ applied index ++ sum, u64 BE each
//!             "autopilot"              the wanted members and recent repairs, JSON (src/autopilot/spec.rs)
//!             "starts"                 the latest start of each member, JSON (starts.rs)
//!             "terms"                  where the latest terms begin, JSON (terms.rs)
//!             "backup/encrypted"       index of its entry, u64 BE ++ 1 if the continuous backup must be encrypted, else 0
//!             "differed"               the last index with a CORRUPT alarm that no checksum has raised, u64 BE,
//!                                      ++ 1 once all members have had equal hashes
//!             "alarm/" ++ member BE ++ alarm BE    1 if only a failed checksum has raised it, else empty
//!             "auth/enabled"           1 or 0, one byte; absent until auth is first enabled
//!             "auth/revision"          u64 BE; absent before the first change (default 1)
//!             "auth/user/" ++ name     authpb.User
//!             "auth/role/" ++ name     authpb.Role
//! LEASE tree  lease id, 8 bytes BE     leasepb.Lease
//! ```

use bytes::Bytes;
use prost::Message;

use crate::membership::{Cluster, Member};
use crate::mvcc::MvccError;
use crate::proto::{authpb, leasepb};
use crate::store::{Corruption, Store, TREES, Tree, View};

pub const META: Tree = Tree(2);
pub const LEASE: Tree = Tree(3);

const APPLIED: &[u8] = b"apply/index";
const CLUSTER: &[u8] = b"cluster";
const MEMBER: &[u8] = b"member/";
const REMOVED: &[u8] = b"removed/";
pub(super) const AUTH: &[u8] = b"auth/";
const DOWNGRADE: &[u8] = b"downgrade";
const CLUSTER_VERSION: &[u8] = b"cluster-version";
const VERSION_GOAL: &[u8] = b"version-goal";
pub(super) const UNCHECKED: &[u8] = b"unchecked";
const LEVEL: &[u8] = b"level";
const RELEASE: &[u8] = b"release";
const PROPOSALS: &[u8] = b"proposals";
const CONFIGURATION: &[u8] = b"raft/configuration";

/// The index and term of the last applied entry; zeros in a new store.
pub fn applied(store: &Store) -> Result<(u64, u64), MvccError> {
    let Some(record) = store.view().get(META, APPLIED)? else { return Ok((0, 0)) };
    words(record).ok_or_else(|| MvccError::damaged("apply/index"))
}

pub fn set_applied(store: &mut Store, index: u64, term: u64) -> Result<(), Corruption> {
    store.put(META, APPLIED, &two_words(index, term), false)
}

/// Writes the applied index to the store again, with the same value. The store then counts as modified, so that it can
/// be written to disk (checkpointed) without a new entry.
pub fn touch(store: &mut Store) -> Result<(), MvccError> {
    let (index, term) = applied(store)?;
    Ok(set_applied(store, index, term)?)
}

fn two_words(first: u64, second: u64) -> [u8; 16] {
    (u128::from(first) << 64 | u128::from(second)).to_be_bytes()
}

fn words(record: &[u8]) -> Option<(u64, u64)> {
    let both = u128::from_be_bytes(record.try_into().ok()?);
    Some(((both >> 64) as u64, both as u64))
}

/// The membership and this member's ID. `None` in a new store.
pub fn identity(store: &Store) -> Result<Option<(Cluster, u64)>, MvccError> {
    let Some(record) = store.view().get(META, CLUSTER)? else { return Ok(None) };
    let (id, own) = words(record).ok_or_else(|| MvccError::damaged("the cluster's id"))?;
    let view = store.view();
    Ok(Some((Cluster::restore(id, members(view)?).with_removed(removed(view)?), own)))
}

/// Whether the store has opened with a checkpoint from the middle of a restore or a transfer. Those have the mark 0. So
/// does the store of a member that waits for the state, but it has nothing besides its identity.
pub(crate) fn is_half_filled(store: &Store) -> Result<bool, MvccError> {
    if store.committed_mark() > 0 {
        return Ok(false);
    }
    let mut has_state = applied(store)?.0 > 0;
    for tree in (0..TREES as u8).map(Tree).filter(|tree| *tree != META) {
        has_state |= store.view().cursor(tree).first()?;
    }
    Ok(has_state)
}

/// Whether the store may lack data. Offline commands refuse such a store, because only the server checks it against the log.
pub(crate) fn may_be_incomplete(store: &Store) -> Result<bool, MvccError> {
    Ok(is_half_filled(store)? || (identity(store)?.is_none() && may_have_lost_content(store)))
}

/// Whether a store that opens as empty may have had content. A meta page of zeros looks like one that a crash has kept from
/// being written, so the other pages decide: a founder's first checkpoint has only records about the cluster.
pub(crate) fn may_have_lost_content(store: &Store) -> bool {
    let (history, checksum) = (super::history::RECORD, super::checksum::RECORD);
    let of_founder = [APPLIED, CLUSTER, LEVEL, RELEASE, PROPOSALS, history, checksum];
    let is_content = |(tree, key): (Tree, Vec<u8>)| {
        tree != META || !(key.starts_with(MEMBER) || of_founder.contains(&key.as_slice()))
    };
    store.may_have_lost_checkpoint() || store.keys_in_file().any(is_content)
}

/// Reads the cluster's members from a view of the store.
pub fn members(view: View<'_>) -> Result<Vec<Member>, MvccError> {
    let mut members = Vec::new();
    let mut cursor = view.cursor(META);
    let mut more = cursor.seek(MEMBER)?;
    while more && let Some(key) = cursor.key().strip_prefix(MEMBER) {
        let member = Member::decode(key, cursor.value()?);
        members.push(member.map_err(|_| MvccError::damaged("a member's record"))?);
        more = cursor.next()?;
    }
    Ok(members)
}

/// The IDs of removed members.
pub fn removed(view: View<'_>) -> Result<Vec<u64>, MvccError> {
    let mut removed = Vec::new();
    let mut cursor = view.cursor(META);
    let mut more = cursor.seek(REMOVED)?;
    while more && let Some(key) = cursor.key().strip_prefix(REMOVED) {
        let id = std::str::from_utf8(key).ok().and_then(|hex| u64::from_str_radix(hex, 16).ok());
        removed.push(id.ok_or_else(|| MvccError::damaged("a removed member's record"))?);
        more = cursor.next()?;
    }
    Ok(removed)
}

/// Makes a Raft snapshot that was received from another member usable as this member's store. Replaces the sender's
/// member ID with `own`, and the sender's last proposal ID with `last_proposal`. Returns false if the snapshot belongs
/// to another cluster, or if its applied (index, term) is not `at`.
pub fn adopt(
    store: &mut Store,
    cluster: u64,
    own: u64,
    at: (u64, u64),
    last_proposal: u64,
) -> bool {
    let fits = matches!(identity(store), Ok(Some((found, _))) if found.id == cluster)
        && matches!(applied(store), Ok(found) if found == at);
    fits && store.put(META, CLUSTER, &two_words(cluster, own), false).is_ok()
        && set_proposals(store, last_proposal).is_ok()
}

/// Whether the stored record `key` is the same on all members at the same applied index. The exceptions are the
/// member's own ID, the upper bound of its proposal IDs, its running checksum, its parent history, the file that it was restored
/// into, its compaction progress, and the flag that says etcd members are skipping permission checks.
pub fn is_replicated(tree: Tree, key: &[u8]) -> bool {
    tree != META
        || (![CLUSTER, PROPOSALS, UNCHECKED, super::checksum::RECORD, super::history::PARENT]
            .contains(&key)
            && key != super::history::RESTORED_INTO
            // Earlier releases do not keep these.
            && ![super::starts::RECORD, super::terms::RECORD, super::alarm::DIFFERED].contains(&key)
            && key != super::encryption::RECORD
            && !key.starts_with(b"mvcc/"))
}

/// Reads the cluster feature level (the version of the rules for applying entries), and the first ringd release that
/// supports it.
pub fn level(store: &Store) -> Result<(u16, String), MvccError> {
    let Some(record) = store.view().get(META, LEVEL)? else { return Ok((1, String::new())) };
    let level = record.try_into().map_err(|_| MvccError::damaged("the cluster's level"))?;
    let release = store.view().get(META, RELEASE)?.unwrap_or_default();
    Ok((u16::from_be_bytes(level), String::from_utf8_lossy(release).into_owned()))
}

pub fn set_level(store: &mut Store, level: u16, release: &str) -> Result<(), Corruption> {
    store.put(META, LEVEL, &level.to_be_bytes(), false)?;
    store.put(META, RELEASE, release.as_bytes(), false)
}

/// Upper bound of the proposal IDs that this member has used.
pub fn proposals(store: &Store) -> Result<u64, MvccError> {
    let Some(record) = store.view().get(META, PROPOSALS)? else { return Ok(0) };
    let bytes = record.try_into().map_err(|_| MvccError::damaged("the ids of proposals"))?;
    Ok(u64::from_be_bytes(bytes))
}

pub fn set_proposals(store: &mut Store, last_id: u64) -> Result<(), Corruption> {
    store.put(META, PROPOSALS, &last_id.to_be_bytes(), false)
}

/// The target version of a downgrade in progress.
pub fn downgrade(store: &Store) -> Result<Option<String>, MvccError> {
    let record = store.view().get(META, DOWNGRADE)?;
    Ok(record.map(|version| String::from_utf8_lossy(version).into_owned()))
}

pub fn set_downgrade(store: &mut Store, to: Option<&str>) -> Result<(), Corruption> {
    match to {
        Some(version) => store.put(META, DOWNGRADE, version.as_bytes(), false),
        None => store.delete(META, DOWNGRADE).map(drop),
    }
}

pub(super) fn version_goal(store: &Store) -> Result<Option<String>, MvccError> {
    let record = store.view().get(META, VERSION_GOAL)?;
    Ok(record.map(|version| String::from_utf8_lossy(version).into_owned()))
}

pub(super) fn set_version_goal(store: &mut Store, version: &str) -> Result<(), Corruption> {
    store.put(META, VERSION_GOAL, version.as_bytes(), false)
}

/// A hash of all users and roles. They are few enough to be held in memory, so one call hashes them all. Passwords are
/// excluded, because each etcd 3.4 member has salted them differently.
pub fn hash_of_users(view: View<'_>) -> Result<u32, Corruption> {
    const USERS: &[u8] = b"auth/user/";
    let mut hash = 0;
    for kind in [USERS, b"auth/role/"] {
        let mut cursor = view.cursor(META);
        let mut more = cursor.seek(kind)?;
        while more && cursor.key().starts_with(kind) {
            let user = authpb::User::decode(cursor.value()?).ok().filter(|_| kind == USERS);
            let user = user.map(|user| authpb::User { password: Bytes::new(), ..user });
            let user = user.map(|user| user.encode_to_vec());
            for part in [cursor.key(), user.as_deref().unwrap_or(cursor.value()?)] {
                // The length keeps bytes from moving between a key and its value without changing the hash.
                hash = crc32c::crc32c_append(hash, &(part.len() as u64).to_be_bytes());
                hash = crc32c::crc32c_append(hash, part);
            }
            more = cursor.next()?;
        }
    }
    Ok(hash)
}

/// The cluster version, if a downgrade or an import has ever set it.
pub fn cluster_version(store: &Store) -> Result<Option<String>, MvccError> {
    let record = store.view().get(META, CLUSTER_VERSION)?;
    Ok(record.map(|version| String::from_utf8_lossy(version).into_owned()))
}

pub fn set_cluster_version(store: &mut Store, version: &str) -> Result<(), Corruption> {
    store.put(META, CLUSTER_VERSION, version.as_bytes(), false)
}

/// The encoded Raft configuration at the applied index. `None` before the first membership change.
pub fn configuration(store: &Store) -> Result<Option<&[u8]>, Corruption> {
    store.view().get(META, CONFIGURATION)
}

pub fn set_configuration(store: &mut Store, encoded: &[u8]) -> Result<(), Corruption> {
    store.put(META, CONFIGURATION, encoded, false)
}

pub fn remove_member(store: &mut Store, id: u64) -> Result<(), Corruption> {
    forget_member(store, id)?;
    put_removed(store, id)
}

/// Deletes a member record without marking the ID as removed, so that the member can be added again.
pub fn forget_member(store: &mut Store, id: u64) -> Result<(), Corruption> {
    store.delete(META, &[MEMBER, Member::key(id).as_bytes()].concat()).map(drop)
}

fn put_removed(store: &mut Store, id: u64) -> Result<(), Corruption> {
    store.put(META, &[REMOVED, Member::key(id).as_bytes()].concat(), b"", false)
}

pub fn set_identity(store: &mut Store, cluster: &Cluster, own: u64) -> Result<(), Corruption> {
    store.put(META, CLUSTER, &two_words(cluster.id, own), false)?;
    cluster.members().try_for_each(|member| put_member(store, member))?;
    cluster.removed().try_for_each(|id| put_removed(store, id))
}

/// Deletes the records that describe the cluster rather than its data: members, alarms, level and history.
pub(super) fn forget_cluster(store: &mut Store) -> Result<(), Corruption> {
    let mut keys = Vec::new();
    for prefix in [MEMBER, REMOVED, super::alarm::PREFIX] {
        let mut cursor = store.view().cursor(META);
        let mut more = cursor.seek(prefix)?;
        while more && cursor.key().starts_with(prefix) {
            keys.push(cursor.key().to_vec());
            more = cursor.next()?;
        }
    }
    let own = [CONFIGURATION, DOWNGRADE, VERSION_GOAL, UNCHECKED, LEVEL, RELEASE, PROPOSALS];
    let all = own.into_iter().chain([
        super::history::RECORD,
        super::checksum::RECORD,
        super::spec::RECORD,
        super::starts::RECORD,
        super::terms::RECORD,
        super::alarm::DIFFERED,
        super::encryption::RECORD,
    ]);
    all.chain(keys.iter().map(Vec::as_slice)).try_for_each(|key| store.delete(META, key).map(drop))
}

pub fn put_member(store: &mut Store, member: &Member) -> Result<(), Corruption> {
    let key = [MEMBER, Member::key(member.id).as_bytes()].concat();
    store.put(META, &key, &member.encode(), false)
}

pub fn put_lease(store: &mut Store, lease: &leasepb::Lease) -> Result<(), Corruption> {
    store.put(LEASE, &lease.id.to_be_bytes(), &lease.encode_to_vec(), false)
}

pub fn delete_lease(store: &mut Store, id: i64) -> Result<(), Corruption> {
    store.delete(LEASE, &id.to_be_bytes()).map(drop)
}

/// Calls `visit` for every persisted lease.
pub fn leases(store: &Store, visit: &mut dyn FnMut(leasepb::Lease)) -> Result<(), MvccError> {
    let mut cursor = store.view().cursor(LEASE);
    let mut more = cursor.first()?;
    while more {
        let lease = leasepb::Lease::decode(cursor.value()?)
            .map_err(|_| MvccError::damaged("a lease record"))?;
        visit(lease);
        more = cursor.next()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{MemoryDisk, Options};

    #[test]
    fn store_with_the_mark_0_is_half_filled_unless_it_only_waits_for_the_state() {
        let cases =
            [(0, false, 0, false), (0, true, 0, true), (7, false, 0, true), (7, true, 7, false)];
        for (index, has_lease, mark, expected) in cases {
            let disk = MemoryDisk::new(16 << 20, &Options::default());
            let mut store = disk.open().unwrap();
            set_identity(&mut store, &Cluster::restore(1, []), 1).unwrap();
            set_applied(&mut store, index, 0).unwrap();
            if has_lease {
                store.put(LEASE, b"id", b"ttl", false).unwrap();
            }
            store.commit(mark);
            assert_eq!(is_half_filled(&store).unwrap(), expected, "{index}, {has_lease}, {mark}");
        }
    }
}

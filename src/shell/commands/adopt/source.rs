//! Reads the files of a stopped etcd member.
//!
//! etcd commits its database ten times a second, so the log is ahead of it. `consistent_index` is the last entry
//! applied to the database. All later entries are copied to ringd's log, committed or not, because the member has
//! acknowledged them. A snapshot just received from another member lies next to the database, in a file named after its
//! last entry.

use std::fs::{File, TryLockError};
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use memmap2::Mmap;
use prost::Message;

use super::snap_files;
use crate::apply::import::{Origin, Versions};
use crate::bbolt::read;
use crate::etcd::messages::{self, Record};
use crate::etcd::replay::{self, Replay, Roles};
use crate::etcd::v2_keys::V2Keys;
use crate::etcd::{entries, log};
use crate::membership::Cluster;
use crate::node::Metadata;
use crate::raft::{Configuration, Entry, HardState, LogIndex, LogPosition, NodeId, Term};
use crate::version::minor_of;

/// The buckets of etcd's bbolt database that hold the membership and other metadata. All of them are small.
const METADATA_BUCKETS: [&[u8]; 4] = [b"cluster", b"members", b"members_removed", b"meta"];

/// The first etcd storage version, as `(major, minor)`, whose database alone tells which members are voters and which
/// are learners. For older versions, the membership is rebuilt from the `.snap` files and the WAL.
const RECORDS_ARE_CONFIGURATION: (u16, u16) = (3, 7);

/// A memory-mapped file of etcd. The file stays locked until this value is dropped.
struct Mapped {
    path: PathBuf,
    map: Mmap,
    _file: File,
}

/// Position of an entry in the log files.
#[derive(Clone, Copy)]
struct EntryLocation {
    index: u64,
    term: u64,
    file: usize,
    offset: u64,
}

pub struct EtcdMember {
    pub metadata: Metadata,
    pub state: HardState,
    /// Index and term of the last Raft entry that etcd has applied to its database.
    pub position: LogPosition,
    /// The cluster membership as of the last entry that etcd has applied to its database.
    pub cluster: Cluster,
    pub versions: Versions,
    /// Warnings for the user, about differences between etcd's stored member list and the actual Raft membership.
    pub warnings: Vec<String>,
    pub v2_keys: V2Keys,
    /// File lock that keeps etcd from starting.
    _lock: File,
    database: Mapped,
    log: Vec<Mapped>,
    /// File and offset of each WAL entry that etcd has not yet applied to its database, in index order and without
    /// gaps.
    kept: Vec<EntryLocation>,
}

/// Whether a directory holds the database of an etcd member.
pub fn has_etcd_data(data_dir: &Path) -> bool {
    data_dir.join("member/snap/db").is_file()
}

/// Whether a running etcd has locked the database in `data_dir`.
pub fn is_in_use(data_dir: &Path) -> bool {
    let file = File::open(data_dir.join("member/snap/db"));
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Lists etcd's WAL files in `dir`, oldest first.
pub fn log_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().and_then(log::parse_name).is_some() {
            found.push(entry.path());
        }
    }
    // The names begin with a sequence number of fixed width.
    found.sort_unstable();
    Ok(found)
}

impl EtcdMember {
    pub fn open(data_dir: &Path, wal_dir: Option<&Path>) -> Result<EtcdMember, String> {
        let snap = data_dir.join("member/snap");
        let path = snap.join("db");
        if !path.is_file() {
            let dir = data_dir.display();
            return Err(format!(
                "{dir} holds no data of an etcd member: there is no member/snap/db"
            ));
        }
        // Lock before reading anything, so that etcd cannot change the files in between.
        let lock = lock_database(&path)?;
        let wal = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned);
        let log = open_log(&wal)?;
        let known = WalSummary::read(&log)?;
        let mut database = map(&path)?;
        let (mut origin, mut roles) = origin(&database)?;
        // etcd was stopped after it had received a snapshot, but before it replaced its database with it.
        if let Some(arrived) = known.snapshots.last()
            && arrived.index > origin.index
        {
            database = map(&snap.join(format!("{:016x}.snap.db", arrived.index)))?;
            (origin, roles) = self::origin(&database)?;
        }
        if origin.index == 0 {
            let path = path.display();
            return Err(format!("{path}: the member has not got through its first start"));
        }
        // With an older log, the member would forget its vote and entries that it has acknowledged.
        if origin.index > known.last_index || origin.term > known.state.term {
            return Err(format!(
                "the log in {} is older than the database: it ends at entry {} in term {}, the database at entry {} in \
                 term {}; give --wal-dir as etcd had it. If that is its log, start etcd, wait until it is healthy, and \
                 stop it with SIGTERM",
                wal.display(),
                known.last_index,
                known.state.term,
                origin.index,
                origin.term
            ));
        }
        let mut member = EtcdMember {
            metadata: known
                .metadata
                .ok_or_else(|| format!("{}: the log does not say whose it is", wal.display()))?,
            state: HardState::default(),
            position: LogPosition::default(),
            cluster: Cluster::default(),
            versions: origin.versions.clone(),
            warnings: Vec::new(),
            v2_keys: V2Keys::default(),
            _lock: lock,
            database,
            log,
            kept: Vec::new(),
        };
        let (term, membership_entries) = member.select(&origin)?;
        member.find_members(&origin, roles.as_ref(), &known, &snap, &membership_entries)?;
        member.position = LogPosition { index: LogIndex(origin.index), term: Term(term) };
        let messages::HardState { term, vote, commit } = known.state;
        member.state = HardState {
            term: Term(term.max(member.position.term.0)),
            vote: (vote != 0).then_some(NodeId(vote)),
            // etcd does not sync every change of the commit index, but an applied entry is certainly committed.
            commit: LogIndex(commit.max(origin.index)),
        };
        let own = member.metadata.member_id;
        if member.cluster.member(own).is_none() {
            return Err(format!(
                "member {own:x} is none of the cluster's {} members: it was removed, or has not joined yet",
                member.cluster.members().len()
            ));
        }
        Ok(member)
    }

    pub fn database(&self) -> &[u8] {
        &self.database.map
    }

    pub fn database_path(&self) -> &Path {
        &self.database.path
    }

    /// The encoded Raft configuration (voters and learners).
    pub fn configuration(&self) -> bytes::Bytes {
        let ids = |is_learner: bool| {
            let members =
                self.cluster.members().filter(move |member| member.is_learner == is_learner);
            members.map(|member| NodeId(member.id))
        };
        let configuration =
            Configuration { learners: ids(true).collect(), ..Configuration::of_voters(ids(false)) };
        configuration.encode()
    }

    /// Calls `visit` with each WAL entry that etcd has not yet applied to its database, converted to ringd's format.
    pub fn entries(
        &self,
        visit: &mut dyn FnMut(Entry) -> Result<(), String>,
    ) -> Result<(), String> {
        // Converting a membership change needs the members before it, so replay the changes on a copy.
        let mut cluster = self.cluster.clone();
        for location in &self.kept {
            let entry =
                self.entry(location).ok_or_else(|| self.damaged(location, "it has changed"))?;
            let entry = entries::take_over(&entry, &mut cluster);
            visit(entry.map_err(|error| self.damaged(location, &error.to_string()))?)?;
        }
        Ok(())
    }

    fn entry(&self, location: &EntryLocation) -> Option<messages::Entry> {
        let record = log::record_at(&self.log.get(location.file)?.map, location.offset)?;
        messages::Entry::decode(record.data?.as_slice()).ok()
    }

    fn damaged(&self, location: &EntryLocation, what: &str) -> String {
        let path = self.log.get(location.file).map(|file| file.path.display().to_string());
        format!("{}: {what} at offset {}", path.unwrap_or_default(), location.offset)
    }

    /// Scans etcd's WAL, and stores the locations of the entries that are not yet applied in `self.kept`. Returns the
    /// term of the last applied entry, and the locations of all entries that change the membership or the v2 store.
    fn select(&mut self, origin: &Origin) -> Result<(u64, Vec<EntryLocation>), String> {
        let mut term = origin.term;
        let (mut kept, mut membership_entries) =
            (Vec::<EntryLocation>::new(), Vec::<EntryLocation>::new());
        read_log(&self.log, &mut |file, offset, record| {
            if record.kind != log::ENTRY {
                return Ok(());
            }
            let entry = entry_of(&record)?;
            let location = EntryLocation { index: entry.index, term: entry.term, file, offset };
            // An entry replaces all earlier ones from its index on.
            for locations in [&mut kept, &mut membership_entries] {
                while locations.pop_if(|last| last.index >= location.index).is_some() {}
            }
            if entries::is_of_members(&entry) {
                membership_entries.push(location);
            }
            if location.index > origin.index {
                if location.index != kept.last().map_or(origin.index, |last| last.index) + 1 {
                    return Err("entries are missing before this one");
                }
                kept.push(location);
            } else if location.index == origin.index {
                term = location.term;
            }
            Ok(())
        })?;
        self.kept = kept;
        Ok((term, membership_entries))
    }

    /// Determines the membership as of the database's last applied entry, and finds any v2 API keys.
    fn find_members(
        &mut self,
        origin: &Origin,
        roles: Option<&Roles>,
        known: &WalSummary,
        snap: &Path,
        membership_entries: &[EntryLocation],
    ) -> Result<(), String> {
        let stored = Cluster::restore(self.metadata.cluster_id, origin.members.iter().cloned())
            .with_removed(origin.removed.iter().copied());
        let version = origin.storage_version.as_deref();
        if version.and_then(minor_of).is_some_and(|version| version >= RECORDS_ARE_CONFIGURATION) {
            self.cluster = stored;
            return Ok(());
        }
        // Only etcd 3.6 and later record a storage version. Before that, the v2 store has the authoritative member
        // records.
        let is_authority = version.is_some();
        let snapshot = snap_files::choose(snap, &known.snapshots, &known.entries, !is_authority)?;
        let (from, mut v2_keys) = (snapshot.known.index, snapshot.v2_keys);
        let database = replay::Database { members: &stored, is_authority, roles };
        let mut replay = Replay::new(snapshot.known, snapshot.roles, database);
        for location in membership_entries.iter().filter(|location| location.index > from) {
            let entry =
                self.entry(location).ok_or_else(|| self.damaged(location, "it has changed"))?;
            // The v2 keys of all entries count, because ringd could not apply the later ones either. The membership
            // must be that of the database, because ringd applies the later changes itself.
            v2_keys.apply(&entry);
            if location.index <= origin.index {
                replay.apply(&entry).map_err(|error| self.damaged(location, &error.to_string()))?;
            }
        }
        // Later versions have dropped these keys already, or refused to start.
        if !is_authority {
            self.v2_keys = v2_keys;
            self.versions.cluster = replay.version.take().or(self.versions.cluster.take());
        }
        let members = replay.finish().map_err(|error| format!("{}: {error}", snap.display()))?;
        (self.cluster, self.warnings) = (members.cluster, members.warnings);
        Ok(())
    }
}

/// Summary of etcd's WAL: everything except the payloads of the entries.
struct WalSummary {
    metadata: Option<Metadata>,
    state: messages::HardState,
    /// The WAL's snapshot records whose index is committed, oldest first.
    snapshots: Vec<messages::Position>,
    /// Index range of the contiguous entries at the end of the log.
    entries: RangeInclusive<u64>,
    /// Index of the last entry or snapshot, whichever is higher.
    last_index: u64,
}

impl WalSummary {
    fn read(files: &[Mapped]) -> Result<WalSummary, String> {
        let (mut metadata, mut state) = (None, messages::HardState::default());
        let mut snapshots = Vec::<messages::Position>::new();
        let (mut first, mut last) = (1, 0_u64);
        read_log(files, &mut |_, _, record| {
            let data = record.data.as_deref().unwrap_or_default();
            match record.kind {
                log::METADATA => {
                    let messages::Metadata { member_id, cluster_id } = decode(data)?;
                    metadata = Some(Metadata { cluster_id, member_id });
                }
                log::STATE => state = decode(data)?,
                log::SNAPSHOT => snapshots.push(decode(data)?),
                log::ENTRY => {
                    let index = entry_of(&record)?.index;
                    // An index within the range overwrites a suffix, as Raft does after a conflict. Any other one
                    // starts a new range.
                    if !(first..=last.saturating_add(1)).contains(&index) {
                        first = index;
                    }
                    last = index;
                }
                _ => {}
            }
            Ok(())
        })?;
        // etcd ignores a snapshot beyond the commit index too: a crash came before the hard state was written.
        snapshots.retain(|snapshot| snapshot.index <= state.commit);
        snapshots.sort_by_key(|snapshot| snapshot.index);
        let last_index = snapshots.last().map_or(last, |snapshot| snapshot.index.max(last));
        Ok(WalSummary { metadata, state, snapshots, entries: first..=last, last_index })
    }
}

fn decode<M: Message + Default>(data: &[u8]) -> Result<M, &'static str> {
    M::decode(data).map_err(|_| "a record is not readable")
}

fn entry_of(record: &Record) -> Result<messages::Entry, &'static str> {
    decode(record.data.as_deref().unwrap_or_default())
}

/// Calls `visit` with the file index, the offset and the content of each WAL record.
fn read_log(
    files: &[Mapped],
    visit: &mut dyn FnMut(usize, u64, Record) -> Result<(), &'static str>,
) -> Result<(), String> {
    let mut reader = log::Reader::default();
    for (number, file) in files.iter().enumerate() {
        // Only the newest file may end in a torn write.
        let is_newest = number + 1 == files.len();
        reader
            .file(&file.map, is_newest, &mut |offset, record| visit(number, offset, record))
            .map_err(|damage| format!("{}: {damage}", file.path.display()))?;
    }
    Ok(())
}

/// Reads the metadata of an etcd member from its bbolt database: the applied index, the member list and the versions.
/// Also returns Raft's voters and learners, if the database records them.
fn origin(database: &Mapped) -> Result<(Origin, Option<Roles>), String> {
    let in_file = |error: &dyn std::fmt::Display| format!("{}: {error}", database.path.display());
    let file = read::File::open(&database.map).map_err(|damage| in_file(&damage))?;
    let (mut origin, mut roles) = (Origin::default(), None);
    for name in METADATA_BUCKETS {
        let Some(mut entries) = file.bucket(name).map_err(|damage| in_file(&damage))? else {
            continue;
        };
        while let Some(entry) = entries.next().map_err(|damage| in_file(&damage))? {
            if name == b"meta" && entry.key == b"confState" {
                roles = replay::roles_of_json(entry.value);
            }
            origin
                .entry(name, entry.key, entry.value)
                .map_err(|error| in_file(&format!("{error} at offset {}", entry.offset)))?;
        }
    }
    Ok((origin, roles))
}

fn open_log(dir: &Path) -> Result<Vec<Mapped>, String> {
    let paths = log_files(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    if paths.is_empty() {
        return Err(format!(
            "{} holds no log of etcd; give --wal-dir as etcd had it, or restore the database alone with \
             `ringd snapshot restore --skip-hash-check`",
            dir.display()
        ));
    }
    let number = |path: &Path| Some(log::parse_name(path.file_name()?.to_str()?)?.0);
    for (path, next) in paths.iter().zip(paths.iter().skip(1)) {
        if number(path).map(|number| number + 1) != number(next) {
            return Err(format!("{}: the file before it is missing", next.display()));
        }
    }
    paths.iter().map(|path| map(path)).collect()
}

fn map(path: &Path) -> Result<Mapped, String> {
    let in_file = |error: io::Error| format!("{}: {error}", path.display());
    let file = File::open(path).map_err(in_file)?;
    lock_range(&file).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => in_use(path),
        _ => in_file(error),
    })?;
    // SAFETY: the file does not change while it is mapped: its member is stopped, and kept from starting by locks.
    let map = unsafe { Mmap::map(&file) }.map_err(in_file)?;
    Ok(Mapped { path: path.to_owned(), map, _file: file })
}

fn in_use(path: &Path) -> String {
    format!("{} is in use: stop etcd first", path.display())
}

/// Takes a shared lock on the database file. It conflicts with bbolt's lock, so this fails if etcd is running.
fn lock_database(path: &Path) -> Result<File, String> {
    let file = File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(in_use(path)),
        Err(TryLockError::Error(error)) => Err(format!("{}: {error}", path.display())),
    }
}

/// Takes an `fcntl` read lock on the whole file. This fails if a running etcd has locked the file as part of its WAL.
fn lock_range(file: &File) -> io::Result<()> {
    // SAFETY: the struct has only integer fields, so all zeros is a valid value.
    let mut range: libc::flock = unsafe { std::mem::zeroed() };
    range.l_type = libc::F_RDLCK as libc::c_short;
    range.l_whence = libc::SEEK_SET as libc::c_short;
    // SAFETY: the descriptor is open, and the structure lives until the call returns.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &range) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

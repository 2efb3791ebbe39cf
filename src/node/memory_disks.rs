//! The disks and threads of one member, in memory, for the unit tests of `node` and `rpc`.
//!
//! All work completes at once, except log writes: the test decides when the write in flight becomes durable.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use wal::{SegmentId, SegmentSource};

use super::io::{Done, Io, Now, Queue, SnapshotDone, Work};
use super::{LogRead, SnapshotOp};
use crate::store::{self, MemoryDisk};

const SECTOR: usize = 512;
const STORE_BYTES_MAX: u64 = 256 << 20;

/// An in-memory disk for the WAL segments in tests. At most one write is in flight.
#[derive(Default)]
pub struct LogDisk {
    pub files: BTreeMap<SegmentId, Vec<u8>>,
    pub in_flight: Option<(wal::OpId, SegmentId, u64, Vec<u8>)>,
    /// Simulates a full disk: creating a segment fails.
    pub is_full: bool,
    /// Number of segment creations that failed because `is_full` was set.
    pub refused: u32,
    /// If true, the disk discards all written data, to save time and memory. The member then cannot restart.
    pub discards: bool,
    /// If set, collects the bytes of all writes.
    pub written: Option<Vec<u8>>,
}

impl SegmentSource for LogDisk {
    fn list(&mut self) -> io::Result<Vec<(SegmentId, u64)>> {
        Ok(self.files.iter().map(|(id, file)| (*id, file.len() as u64)).collect())
    }

    fn read(&mut self, segment: SegmentId) -> io::Result<wal::Content> {
        Ok(Box::new(self.files[&segment].clone()))
    }
}

impl LogDisk {
    fn perform(&mut self, id: wal::OpId, op: wal::Op) -> Option<Done> {
        match op {
            wal::Op::Create { .. } if self.is_full => {
                self.refused += 1;
                return Some(Done::LogNoSpace(id));
            }
            wal::Op::Create { .. } if self.discards => {}
            wal::Op::Create { segment, bytes } => {
                self.files.insert(segment, vec![0; bytes as usize]);
            }
            wal::Op::Write { segment, offset, data } => {
                assert!(self.in_flight.is_none(), "one write at a time");
                if let Some(written) = &mut self.written {
                    written.extend_from_slice(&data);
                }
                let kept = if self.discards { Vec::new() } else { data.to_vec() };
                self.in_flight = Some((id, segment, offset, kept));
                return None;
            }
            wal::Op::Remove { segment } => {
                self.files.remove(&segment);
            }
        }
        Some(Done::Log(id))
    }

    fn write(&mut self, segment: SegmentId, offset: u64, data: &[u8]) {
        if !self.discards {
            let file = self.files.get_mut(&segment).expect("created before it is written");
            file[offset as usize..][..data.len()].copy_from_slice(data);
        }
    }

    fn read_part(&self, LogRead { segment, offset, bytes }: LogRead) -> Option<Bytes> {
        let rest = &self.files.get(&segment)?[offset as usize..];
        Some(Bytes::copy_from_slice(&rest[..bytes.min(rest.len())]))
    }

    /// Makes the write in flight durable, if there is one, and tells `member`.
    pub fn finish_write(&mut self, member: &mut impl Io, now: Now) {
        if let Some((id, segment, offset, data)) = self.in_flight.take() {
            self.write(segment, offset, &data);
            member.handle_io(Done::Log(id), now);
        }
    }

    /// Simulates a crash: all, some or none of the sectors of the write in flight reach the disk. `below(n)` returns a
    /// random number below `n`.
    pub fn crash(&mut self, mut below: impl FnMut(u64) -> u64) {
        let Some((_, segment, offset, data)) = self.in_flight.take() else { return };
        let kind = below(3);
        for (index, sector) in data.chunks(SECTOR).enumerate() {
            if kind == 0 || (kind == 1 && below(2) == 0) {
                self.write(segment, offset + (index * SECTOR) as u64, sector);
            }
        }
    }
}

pub struct MemoryDisks {
    pub log: LogDisk,
    pub store: MemoryDisk,
    /// The file of an incoming snapshot.
    pub incoming: Option<MemoryDisk>,
    /// Simulates a full disk: the file of an incoming snapshot cannot grow.
    pub is_incoming_full: bool,
    member_id: u64,
}

impl MemoryDisks {
    pub fn new(member_id: u64) -> MemoryDisks {
        let store = MemoryDisk::new(STORE_BYTES_MAX, &store::Options { store_id: member_id });
        MemoryDisks {
            log: LogDisk::default(),
            store,
            incoming: None,
            is_incoming_full: false,
            member_id,
        }
    }

    /// Performs all pending I/O operations in the given `queues` of `member` on these in-memory disks.
    pub fn drive(&mut self, member: &mut impl Io, queues: &[Queue], now: Now) {
        member.drive(queues, now, |work| self.perform(work, now));
    }

    /// Performs the next I/O operation in the given `queue` of `member`. Returns false if there is none.
    pub fn drive_one(&mut self, member: &mut impl Io, queue: Queue, now: Now) -> bool {
        member.drive_one(queue, now, |work| self.perform(work, now))
    }

    /// Performs an I/O operation on the in-memory disks, and returns its result. A WAL write returns `None`: it stays
    /// in flight until the test completes it.
    pub fn perform(&mut self, work: Work, now: Now) -> Option<Done> {
        Some(match work {
            Work::Log(id, op) | Work::LogAhead(id, op) => return self.log.perform(id, op),
            Work::LogRead(read) => Done::LogRead(self.log.read_part(read)),
            Work::PageLoad(load) => {
                load.parts.into_iter().for_each(|part| self.store.set_cached(part, true));
                Done::PageLoad(load.number)
            }
            Work::Store(id, op) => {
                self.store.apply(&op);
                Done::Store(id)
            }
            Work::Scrub(_) => Done::Scrub,
            Work::Memory => Done::Memory(None),
            Work::Snapshot(op) => Done::Snapshot(self.perform_snapshot(op, now)),
            Work::Password(number, op) => Done::Password(number, op.run(&[number as u8; 80])),
            Work::Job(job) => {
                job();
                Done::Job
            }
            Work::Archive(_) => unreachable!("a test with a backup runs these jobs itself"),
        })
    }

    fn perform_snapshot(&mut self, op: SnapshotOp, now: Now) -> SnapshotDone {
        match op {
            SnapshotOp::Import(_) => unreachable!("there are no etcd members"),
            SnapshotOp::Create => {
                // A new store ID seeds the checksums differently from those of the store that is being replaced.
                let options = store::Options { store_id: self.member_id << 32 | now.ms };
                let disk = self.incoming.insert(MemoryDisk::new(STORE_BYTES_MAX, &options));
                SnapshotDone::Created(Box::new(disk.open().unwrap()))
            }
            SnapshotOp::Store(id, store::Op::Grow { .. }) if self.is_incoming_full => {
                SnapshotDone::NoSpace(Some(id))
            }
            SnapshotOp::Store(id, op) => {
                self.incoming.as_ref().expect("created before").apply(&op);
                SnapshotDone::Store(id)
            }
            SnapshotOp::Install => {
                self.store = self.incoming.take().expect("created before");
                SnapshotDone::Installed
            }
            SnapshotOp::Discard => {
                self.incoming = None;
                SnapshotDone::Discarded
            }
        }
    }
}

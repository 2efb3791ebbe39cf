//! The names of the objects. They hold everything that is needed to choose objects, without reading any.

use std::fmt;

use crate::apply::checksum::mix;
use crate::apply::envelope;

/// The folder of this version of the format.
pub(crate) const ROOT: &str = "v1";
/// This folder is listed first, so a listing that has an annotation also has the objects from before it.
const ANNOTATIONS: &str = "annotations";
const ENTRIES: &str = "entries";
const SNAPSHOTS: &str = "snapshots";
/// A bucket lists this folder last, so a listing that lacks a pruned object has its tombstone.
const TOMBSTONES: &str = "tombstones";
/// The bits of an even tag that may be from the log's fingerprint, and from the writer.
const LOG_BITS: u64 = 0x0000_0fff_ffff_0000;
const SALT_BITS: u64 = 0x0000_0000_0000_fffe;

/// A place in the log, at which objects begin and end.
///
/// The tag tells apart members that run on copies of one data directory, and so write different entries at the same
/// index. It is derived from the entry if that has a unique proposal ID, and otherwise from the log before it too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    pub index: u64,
    tag: u64,
}

impl Point {
    /// The point after a proposal. Release 0.3.0 uses it for all entries.
    pub(crate) fn after(index: u64, term: u64, data: &[u8]) -> Point {
        let tag = mix(mix(term, data.len() as u64), crc32c::crc32c(data).into());
        Point { index, tag: tag & !1 }
    }

    /// The point after any entry of the log with the fingerprint `log`. Two logs can have the same entry without a
    /// proposal ID, so a part of its tag identifies the log.
    pub(crate) fn in_log(index: u64, term: u64, data: &[u8], log: u64) -> Point {
        let point = Point::after(index, term, data);
        if envelope::id_of(data) == 0 { point.with_bits(LOG_BITS, log) } else { point }
    }

    /// Keeps this point apart from that of another writer. Otherwise a chain could change from the segments of one to the other.
    pub(crate) fn salted(self, writer: u32) -> Point {
        self.with_bits(SALT_BITS, u64::from(writer) << 1)
    }

    /// Whether this point is after such an entry in some log.
    pub(crate) fn is_after(self, term: u64, data: &[u8]) -> bool {
        self.is_in_log(term, data, self.tag)
    }

    /// Whether this point is after such an entry in the log with the fingerprint `log`.
    pub(crate) fn is_in_log(self, term: u64, data: &[u8], log: u64) -> bool {
        self.salted(0) == Point::in_log(self.index, term, data, log).salted(0)
    }

    fn with_bits(self, mask: u64, bits: u64) -> Point {
        Point { tag: self.tag & !mask | bits & mask, ..self }
    }

    /// The point of a snapshot that no entries lead to. The member may no longer have the entry, so `log` identifies its log.
    pub(crate) fn root(index: u64, log: u64) -> Point {
        Point { index, tag: mix(index, log) | 1 }
    }

    /// Puts `writer` into the lower half of a root's tag. An old disk can have the state of an old root, at another time.
    pub(crate) fn of_writer(self, writer: u32) -> Point {
        self.with_bits(u32::MAX.into(), (writer << 1 | 1).into())
    }

    pub(crate) fn is_root(self) -> bool {
        self.tag & 1 == 1
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:016x}", self.index, self.tag)
    }
}

/// Describes an object with the entries after `from`, up to and including `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct SegmentName {
    pub to: Point,
    pub from: Point,
    /// The revision at the last time mark. Entries after that mark may have raised it.
    pub revision: i64,
    /// When the first and the last entry were committed, in Unix milliseconds.
    pub first_ms: u64,
    pub last_ms: u64,
    /// Whether the first entry may be much older than `first_ms`; see `Mark::is_late`.
    pub is_late: bool,
    /// The retention that the uploader has promised, in seconds.
    pub retention_s: u32,
    /// Identifies one run of uploads of one process, during which its clock was not changed.
    pub writer: u32,
    /// Identifies the recipients that the object is encrypted to; 0 if it is not encrypted.
    pub key: u32,
    pub timeline: u64,
    /// The size of the object. It comes from the listing, and is 0 before the upload.
    pub bytes: u64,
}

/// Describes an object with the whole state at the point `at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct SnapshotName {
    pub at: Point,
    pub revision: i64,
    pub ms: u64,
    pub cluster: u64,
    /// The timeline that the cluster was restored or forced from; 0 if there is none.
    pub parent: u64,
    pub retention_s: u32,
    pub writer: u32,
    pub key: u32,
    pub timeline: u64,
    pub bytes: u64,
}

/// An object whose name is its whole message: the state at `at` was current from `since_ms` to `until_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Annotation {
    pub at: Point,
    pub writer: u32,
    pub until_ms: u64,
    pub since_ms: u64,
    pub event: Event,
    pub timeline: u64,
}

/// The event that an annotation records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// The writer has begun, or has uploaded its last objects. It measures its clock, unlike one of release 0.3.0.
    Start,
    Idle,
    Stop,
    /// The clock jumped to this time. Later objects have the next writer number.
    Jump(u64),
    /// The clock jumped from the first to the second time, and no `Jump` may show that. It was before the next segment.
    EarlierJump(u64, u64),
    /// The writer has not led a majority in this time, so it does not count towards the retention.
    Outage,
    /// A snapshot was made. This annotation shows its loss.
    Snapshot,
    /// The same for a snapshot whose writer has no annotations, as one of release 0.3.0.
    OldSnapshot,
    /// A leader's log has another entry at this index. The times say when it has found that.
    Fork,
    /// The writer's clock was at least this far behind that of the store; a negative value means ahead. The times are those
    /// of the last measurement that was right, and of this one.
    Skew(i64),
    /// The writer's clock agrees with that of the store, for the first time or after a skew.
    Sync,
}

impl Annotation {
    pub(super) fn of_snapshot(name: &SnapshotName) -> Annotation {
        let SnapshotName { at, ms, writer, timeline, .. } = *name;
        Annotation { at, writer, since_ms: ms, until_ms: ms, event: Event::Snapshot, timeline }
    }

    pub(super) fn is_of_snapshot(&self) -> bool {
        matches!(self.event, Event::Snapshot | Event::OldSnapshot)
    }

    /// Whether a confirmed leader states that nothing was written.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.event, Event::Idle | Event::Stop)
    }

    /// Whether this annotation is only about the clock of its writer, and says nothing about the state.
    pub(super) fn is_about_writer(&self) -> bool {
        self.is_measurement()
            || matches!(self.event, Event::Start | Event::Outage | Event::EarlierJump(..))
    }

    pub(crate) fn is_measurement(&self) -> bool {
        matches!(self.event, Event::Skew(_) | Event::Sync)
    }

    pub(super) fn jumped_to(&self) -> Option<u64> {
        if let Event::Jump(ms) = self.event { Some(ms) } else { None }
    }
}

impl fmt::Display for Annotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Annotation { at, since_ms, until_ms, writer, .. } = self;
        write!(
            f,
            "{}/{at}-{since_ms}-{until_ms}-{writer:08x}-",
            annotations_folder(self.timeline)
        )?;
        match self.event {
            Event::Start => f.write_str("start"),
            Event::Outage => f.write_str("outage"),
            Event::Idle => f.write_str("idle"),
            Event::Stop => f.write_str("stop"),
            Event::Jump(ms) => write!(f, "jump-{ms}"),
            Event::EarlierJump(from_ms, to_ms) => write!(f, "jumped-{from_ms}-{to_ms}"),
            Event::Fork => f.write_str("fork"),
            Event::Skew(ms @ 0..) => write!(f, "behind-{ms}"),
            Event::Skew(ms) => write!(f, "ahead-{}", ms.unsigned_abs()),
            Event::Sync => f.write_str("sync"),
            Event::Snapshot => f.write_str("snapshot"),
            Event::OldSnapshot => f.write_str("old-snapshot"),
        }
    }
}

/// An object whose name says that the objects of `writer` have expired, up to this index and this Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tombstone {
    pub writer: u32,
    pub index: u64,
    pub ms: u64,
    pub timeline: u64,
}

impl Tombstone {
    pub fn parse(text: &str) -> Option<Tombstone> {
        let [ROOT, timeline, TOMBSTONES, file] = text.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let mut fields = Fields(file.split('-'));
        let name = Tombstone {
            index: fields.number(10)?,
            ms: fields.number(10)?,
            writer: fields.number(16)?,
            timeline: u64::from_str_radix(timeline, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Tombstone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tombstone { writer, index, ms, timeline } = *self;
        write!(f, "{}/{index:020}-{ms}-{writer:08x}", tombstones_folder(timeline))
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SegmentName { to, from, revision, first_ms, last_ms, writer, key, .. } = self;
        write!(f, "{}/{to}-{from}-{revision}-{first_ms}-{last_ms}", entries_folder(self.timeline))?;
        write!(f, "-{}-{}", u8::from(self.is_late), self.retention_s)?;
        write!(f, "-{writer:08x}-{key:08x}{}", extension(*key))
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SnapshotName { at, revision, ms, cluster, parent, writer, key, .. } = self;
        write!(f, "{}/{at}-{revision}-{ms}", snapshots_folder(self.timeline))?;
        write!(f, "-{cluster:016x}-{parent:016x}-{}", self.retention_s)?;
        write!(f, "-{writer:08x}-{key:08x}.db{}", extension(*key))
    }
}

fn extension(key: u32) -> &'static str {
    if key == 0 { ".zst" } else { ".zst.age" }
}

pub(super) fn timeline_folder(timeline: u64) -> String {
    format!("{ROOT}/{timeline:016x}")
}

pub(super) fn annotations_folder(timeline: u64) -> String {
    format!("{}/{ANNOTATIONS}", timeline_folder(timeline))
}

/// A pattern for the name of the object that leads to `point`.
pub(super) fn leading_to(timeline: u64, point: Point) -> String {
    let folder = if point.is_root() { snapshots_folder } else { entries_folder };
    format!("{}/{point}-*", folder(timeline))
}

pub(super) fn entries_folder(timeline: u64) -> String {
    format!("{}/{ENTRIES}", timeline_folder(timeline))
}

pub(super) fn snapshots_folder(timeline: u64) -> String {
    format!("{}/{SNAPSHOTS}", timeline_folder(timeline))
}

pub(super) fn tombstones_folder(timeline: u64) -> String {
    format!("{}/{TOMBSTONES}", timeline_folder(timeline))
}

/// The object with which a member tests that it may write. Each test has a new `number`.
pub(super) fn probe(member: u64, number: u64) -> String {
    format!("{ROOT}/probes/{member:016x}-{number:016x}")
}

/// The test object of a command. It needs no new folder, which would belong to the command's user.
pub(super) fn clock_probe(number: u64) -> String {
    format!("{ROOT}/{number:016x}-probe")
}

pub(super) enum Name {
    Segment(SegmentName),
    Snapshot(SnapshotName),
    Annotation(Annotation),
}

impl Name {
    /// The writer, and the last time that its clock has shown before the upload.
    pub fn reading(&self) -> (u32, u64) {
        match self {
            // A last time before the first may be from before a jump of the clock.
            Name::Segment(it) => (it.writer, it.last_ms.max(it.first_ms)),
            Name::Snapshot(it) => (it.writer, it.ms),
            Name::Annotation(it) => (it.writer, it.until_ms),
        }
    }

    /// Parses the name of an object with `bytes` bytes. Returns `None` for a tombstone, and for a foreign object.
    pub fn parse(text: &str, bytes: u64) -> Option<Name> {
        let [ROOT, timeline, folder, file] = text.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let timeline = u64::from_str_radix(timeline, 16).ok()?;
        let mut fields = Fields(file.split('.').next()?.split('-'));
        let (name, written) = if folder == ENTRIES {
            let name = SegmentName {
                to: fields.point()?,
                from: fields.point()?,
                revision: fields.number(10)?,
                first_ms: fields.number(10)?,
                last_ms: fields.number(10)?,
                is_late: fields.number::<u8>(10)? == 1,
                retention_s: fields.number(10)?,
                writer: fields.number(16)?,
                key: fields.number(16)?,
                timeline,
                bytes,
            };
            // A segment that does not lead forwards would make a walk along the segments endless.
            ((name.from.index < name.to.index).then_some(Name::Segment(name))?, name.to_string())
        } else if folder == ANNOTATIONS {
            let name = Annotation {
                at: fields.point()?,
                since_ms: fields.number(10)?,
                until_ms: fields.number(10)?,
                writer: fields.number(16)?,
                event: match fields.0.next()? {
                    "start" => Event::Start,
                    "outage" => Event::Outage,
                    "idle" => Event::Idle,
                    "stop" => Event::Stop,
                    "jump" => Event::Jump(fields.number(10)?),
                    "jumped" => Event::EarlierJump(fields.number(10)?, fields.number(10)?),
                    "fork" => Event::Fork,
                    "behind" => Event::Skew(fields.number(10)?),
                    "ahead" => Event::Skew(-fields.number::<i64>(10)?),
                    "sync" => Event::Sync,
                    "snapshot" => Event::Snapshot,
                    "old" => Event::OldSnapshot,
                    _ => return None,
                },
                timeline,
            };
            (Name::Annotation(name), name.to_string())
        } else {
            let name = SnapshotName {
                at: fields.point()?,
                revision: fields.number(10)?,
                ms: fields.number(10)?,
                cluster: fields.number(16)?,
                parent: fields.number(16)?,
                retention_s: fields.number(10)?,
                writer: fields.number(16)?,
                key: fields.number(16)?,
                timeline,
                bytes,
            };
            (Name::Snapshot(name), name.to_string())
        };
        (written == text).then_some(name)
    }
}

struct Fields<'a>(std::str::Split<'a, char>);

impl Fields<'_> {
    fn number<T: TryFrom<u64>>(&mut self, radix: u32) -> Option<T> {
        u64::from_str_radix(self.0.next()?, radix).ok()?.try_into().ok()
    }

    fn point(&mut self) -> Option<Point> {
        // Half of the range leaves room to count on from any index.
        let index = self.number::<i64>(10)? as u64;
        Some(Point { index, tag: self.number(16)? })
    }
}

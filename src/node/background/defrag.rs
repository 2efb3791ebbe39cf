//! Online defragmentation. It repacks leaves that deletions have left half empty, moves pages from the end of the store
//! file to free pages near the start, and lets checkpoints truncate the file. It runs in slices, and blocks only the
//! client that requested it.
//!
//! A run starts on request, or automatically when the unused share of the file exceeds the threshold. After a run, the
//! next automatic one waits until the store has changed or some time has passed, because it could not free what the
//! last run left behind.

use crate::apply::Applier;
use crate::store::{Corruption, DefragState, PAGE_SIZE, PackPosition, Store};

use super::checkpoint::CheckpointPolicy;

/// Number of B-tree leaves that one defragmentation step inspects or repacks. A step takes about 200 microseconds.
const LEAVES_PER_SLICE: u32 = 24;
/// Packing ends after this many visits for each page that was in use at its beginning, because clients may add leaves faster.
/// A leaf that is repacked takes about two visits.
const VISITS_PER_PAGE: u64 = 3;
/// Number of pages that one defragmentation step moves towards the start of the store file.
const PAGES_PER_SLICE: u32 = 16;
/// Maximum number of rounds in one defragmentation. A round moves pages and then waits for a checkpoint. The old
/// location of a moved page becomes free two checkpoints later, which lets more pages move. After a few rounds the
/// remaining gain is small.
const ROUNDS_MAX: u32 = 12;
/// Number of checkpoints that a defragmentation needs after its last page move to shrink the store file. The first
/// frees the old locations of the moved pages, and the second truncates the file.
const CHECKPOINTS_TO_SHRINK: u32 = 2;
/// Maximum time that a defragmentation waits for readers of older store versions to release their pages. It then gives
/// up.
const PINNED_MAX_MS: u64 = 10_000;
/// Minimum unused space in the store file, in bytes. With less, no automatic defragmentation starts.
const UNUSED_BYTES_MIN: u64 = 4 << 20;
/// Interval for checking whether an automatic defragmentation is due. The check needs no timer of its own, because
/// Raft's ticks wake the event loop.
const CHECK_INTERVAL_MS: u64 = 500;
/// Minimum time between two automatic defragmentations. It does not apply if the unused space in the store file has
/// grown clearly since the last one.
const RETRY_MS: u64 = 60_000;
/// Factor by which the threshold for automatically repacking sparse B-tree leaves rises while clients are writing. With
/// a threshold of 10 %, an idle store is repacked when its leaves are 10 % emptier than usual, and a busy store at 30
/// %. Under load, full leaves would soon split again.
const PACK_UNDER_LOAD: u64 = 3;

enum Stage {
    Idle,
    Packing(PackPosition),
    Moving,
    /// The defragmentation has moved pages, and waits until the store checkpoint that it requested is durable. `ticket`
    /// identifies that request. `done` means that no pages are left to move.
    Settling {
        ticket: u64,
        done: bool,
    },
}

/// A step of defragmentation that reads store pages.
pub enum Step {
    Pack(PackPosition),
    Move,
}

impl Step {
    /// Does a dry run of the step's reads, to find the store pages that must first be loaded from disk.
    pub fn try_on(&self, store: &Store) {
        match self {
            Step::Pack(at) => store.try_pack_step(at, LEAVES_PER_SLICE),
            Step::Move => store.try_defrag_step(PAGES_PER_SLICE),
        }
    }
}

/// Defragmentation counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DefragCounts {
    pub moved_pages: u64,
    pub packed_pages: u64,
    pub returned_bytes: u64,
    /// Number of defragmentations that ended because nothing was left to do.
    pub done: u64,
    /// Number of defragmentations that stopped early, because they had used all `ROUNDS_MAX` rounds of moving pages, or
    /// writes had added more than they could free.
    pub exhausted: u64,
    /// Number of defragmentations that gave up because readers of older store versions kept pages in use.
    pub pinned: u64,
    /// For how long the running defragmentation has been blocked by readers that keep old pages in use.
    pub pinned_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum Reason {
    Done,
    Exhausted,
    Pinned,
}

/// The unused bytes that the last defragmentation left in the store file, and the time at which it ended.
#[derive(Clone, Copy)]
struct LastRun {
    holes_bytes: u64,
    ended_ms: u64,
}

pub struct Defrag {
    threshold_percent: u64,
    stage: Stage,
    /// The visits of leaves that packing has left.
    visits: u64,
    rounds: u32,
    wanted: u64,
    /// The highest ticket number whose defragmentation has finished. Each defragmentation request (`request_run`) gets
    /// the next ticket number.
    met: u64,
    running_for: u64,
    /// Number of store checkpoints that have completed since the defragmentation moved its last page. The
    /// defragmentation ends when this reaches `CHECKPOINTS_TO_SHRINK`.
    settled: u32,
    file_before: u64,
    extent_before: u64,
    /// The time since which the defragmentation has been blocked only by readers that keep old pages in use.
    pinned_since_ms: Option<u64>,
    next_check_ms: u64,
    left: Option<LastRun>,
    /// How full the store's pages were right after the B-tree leaves were last repacked, in parts per million.
    packed_fill: Option<u64>,
    pub counts: DefragCounts,
}

impl Defrag {
    pub fn new(threshold_percent: u32, now_ms: u64) -> Defrag {
        Defrag {
            threshold_percent: threshold_percent.into(),
            stage: Stage::Idle,
            visits: 0,
            rounds: 0,
            wanted: 0,
            met: 0,
            running_for: 0,
            settled: 0,
            file_before: 0,
            extent_before: 0,
            pinned_since_ms: None,
            next_check_ms: now_ms + CHECK_INTERVAL_MS,
            left: None,
            packed_fill: None,
            counts: DefragCounts::default(),
        }
    }

    /// Requests a defragmentation that begins after this call. Returns a ticket number; `is_past(ticket)` tells when
    /// that defragmentation has finished.
    pub fn request_run(&mut self) -> u64 {
        self.wanted += 1;
        self.wanted
    }

    pub fn is_past(&self, ticket: u64) -> bool {
        self.met >= ticket
    }

    /// Whether a request waits for a defragmentation.
    pub(super) fn is_awaited(&self) -> bool {
        self.wanted > self.met
    }

    /// Whether a requested defragmentation is waiting for a checkpoint.
    pub(super) fn has_client_at_checkpoint(&self) -> bool {
        self.is_awaited() && matches!(self.stage, Stage::Settling { .. })
    }

    /// Whether a defragmentation has work that it can do now, without waiting for a checkpoint.
    pub fn is_moving(&self) -> bool {
        match self.stage {
            Stage::Packing(_) | Stage::Moving => true,
            Stage::Idle => self.is_awaited(),
            Stage::Settling { .. } => false,
        }
    }

    /// Returns the step that the next call of `run` will take, or `None` if that call reads no store pages.
    pub fn next_step(&self) -> Option<Step> {
        match &self.stage {
            Stage::Packing(at) => Some(Step::Pack(at.clone())),
            Stage::Moving => Some(Step::Move),
            Stage::Idle | Stage::Settling { .. } => None,
        }
    }

    /// Runs one short step of defragmentation, or starts a defragmentation if one is due. `idle` means that no client
    /// is writing.
    pub fn run(
        &mut self,
        applier: &mut Applier,
        checkpoints: &mut CheckpointPolicy,
        now_ms: u64,
        idle: bool,
    ) -> Result<(), Corruption> {
        match &mut self.stage {
            Stage::Idle => {
                if self.is_awaited() {
                    self.begin(&applier.store, true);
                } else if self.threshold_percent > 0 && now_ms >= self.next_check_ms {
                    self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
                    let pack = self.wants_packing(&applier.store, idle);
                    if pack || self.wants_moving(&applier.store, now_ms, idle) {
                        self.begin(&applier.store, pack);
                    }
                }
            }
            Stage::Settling { ticket, done } => {
                let done = *done;
                if checkpoints.is_past(*ticket) {
                    self.settle(&applier.store, done, now_ms);
                }
            }
            // Only the stages below dirty pages. The ones above must run even while background work is paused.
            _ if !checkpoints.allows_background_work(&applier.store) => {}
            Stage::Packing(at) => {
                let progress = applier.store.pack_step(at, LEAVES_PER_SLICE)?;
                self.counts.packed_pages += u64::from(progress.saved_pages);
                self.visits = self.visits.saturating_sub(progress.visited_pages.into());
                if progress.wrapped || self.visits == 0 {
                    self.packed_fill = Some(fill(&applier.store));
                    self.stage = Stage::Moving;
                }
            }
            Stage::Moving => {
                let progress = applier.store.defrag_step(PAGES_PER_SLICE)?;
                self.counts.moved_pages += u64::from(progress.moved_pages);
                let done = match progress.state {
                    DefragState::More => return Ok(()),
                    DefragState::Done => true,
                    DefragState::Waiting { .. } => false,
                };
                let pinned = matches!(progress.state, DefragState::Waiting { readers: 1.. });
                let since_ms = pinned.then(|| self.pinned_since_ms.unwrap_or(now_ms));
                self.pinned_since_ms = since_ms;
                self.counts.pinned_ms = since_ms.map_or(0, |since_ms| now_ms - since_ms);
                if self.counts.pinned_ms >= PINNED_MAX_MS {
                    self.end(&applier.store, Reason::Pinned, now_ms);
                    return Ok(());
                }
                // The file shrinks only in a checkpoint, and a checkpoint needs a committed change.
                applier.commit()?;
                self.stage = Stage::Settling { ticket: checkpoints.request_run(), done };
            }
        }
        Ok(())
    }

    fn begin(&mut self, store: &Store, pack: bool) {
        // Requests that arrive later need another run, because this one may already have passed their pages.
        self.running_for = self.wanted;
        self.visits = VISITS_PER_PAGE * store.in_use_bytes() / PAGE_SIZE as u64;
        self.rounds = 0;
        self.settled = 0;
        (self.file_before, self.extent_before) = (store.file_len(), store.extent_bytes());
        self.pinned_since_ms = None;
        self.stage = if pack { Stage::Packing(PackPosition::default()) } else { Stage::Moving };
    }

    fn settle(&mut self, store: &Store, done: bool, now_ms: u64) {
        // Rounds that only waited for read views do not count. `PINNED_MAX_MS` limits those.
        if self.pinned_since_ms.is_none() {
            self.rounds += 1;
        }
        self.settled = if done { self.settled + 1 } else { 0 };
        // Beside a flood each checkpoint leaves new holes, although the file can no longer get smaller than it was.
        let is_outgrown = !done && store.in_use_bytes() > self.extent_before;
        if self.settled == CHECKPOINTS_TO_SHRINK {
            self.end(store, Reason::Done, now_ms);
        } else if self.rounds >= ROUNDS_MAX || is_outgrown {
            self.end(store, Reason::Exhausted, now_ms);
        } else {
            self.stage = Stage::Moving;
        }
    }

    fn end(&mut self, store: &Store, reason: Reason, now_ms: u64) {
        match reason {
            Reason::Done => self.counts.done += 1,
            Reason::Exhausted => self.counts.exhausted += 1,
            Reason::Pinned => self.counts.pinned += 1,
        }
        self.counts.returned_bytes += self.file_before.saturating_sub(store.file_len());
        self.met = self.running_for;
        self.counts.pinned_ms = 0;
        self.left = Some(LastRun { holes_bytes: holes_bytes(store), ended_ms: now_ms });
        self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        self.stage = Stage::Idle;
    }

    fn wants_moving(&self, store: &Store, now_ms: u64, idle: bool) -> bool {
        let holes = holes_bytes(store);
        let extent = store.extent_bytes();
        let threshold = if idle { self.threshold_percent } else { self.threshold_percent * 2 };
        if holes < UNUSED_BYTES_MIN || holes * 100 < extent * threshold {
            return false;
        }
        self.left.is_none_or(|left| {
            // A new run cannot free what the last one left, so require half a threshold more, or a long pause.
            let more = left.holes_bytes + extent * self.threshold_percent / 200;
            holes > more || now_ms >= left.ended_ms + RETRY_MS
        })
    }

    fn wants_packing(&self, store: &Store, idle: bool) -> bool {
        if store.in_use_bytes() < UNUSED_BYTES_MIN {
            return false;
        }
        let factor = if idle { 1 } else { PACK_UNDER_LOAD };
        // How full a leaf can get depends on the sizes of its entries, so compare with the result of the last
        // repacking.
        let usual = self.packed_fill.unwrap_or(FILL_UNKNOWN);
        fill(store) * 100 < usual * (100_u64).saturating_sub(self.threshold_percent * factor)
    }
}

/// How full repacked B-tree leaves are assumed to be, in parts per million, until a defragmentation has measured it.
const FILL_UNKNOWN: u64 = 850_000;

/// Fill factor of the pages in use, in parts per million.
fn fill(store: &Store) -> u64 {
    store.entry_bytes().saturating_mul(1_000_000) / store.in_use_bytes().max(1)
}

/// Total bytes of the free pages that lie before the last used page of the store file.
fn holes_bytes(store: &Store) -> u64 {
    store.extent_bytes().saturating_sub(store.in_use_bytes())
}

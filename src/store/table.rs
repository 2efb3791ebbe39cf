//! The page table, which gives the state of each page in one load. Reader threads share it.

use super::frames::FrameId;
use super::page::PageId;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Where a page is, and what is known about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// In the file, and not read since startup.
    Unread,
    /// In the file. Its structure was validated, or this process has written it.
    Validated,
    /// Like `Validated`, and a client's read has verified it at this time.
    Marked(Tick),
    Dirty(FrameId),
}

/// A time in units of [`MARK_TICK_MS`](super::limits::MARK_TICK_MS). It wraps around after three years.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Tick(u32);

impl Tick {
    pub fn new(ticks: u64) -> Tick {
        Tick((ticks % u64::from(MARKED)) as u32)
    }

    /// The ticks that have passed since `earlier`. A large number if that lies in the future.
    #[inline]
    pub fn since(self, earlier: Tick) -> u32 {
        self.0.wrapping_sub(earlier.0) % MARKED
    }
}

const UNREAD: u32 = 0;
const VALIDATED: u32 = 1;
const FRAMES: u32 = 2;
/// No frame's number has this bit: a store has fewer pages.
const MARKED: u32 = 1 << 30;

impl State {
    #[inline]
    fn decode(word: u32) -> State {
        match word {
            _ if word & MARKED != 0 => State::Marked(Tick(word - MARKED)),
            UNREAD => State::Unread,
            VALIDATED => State::Validated,
            _ => State::Dirty(FrameId(word - FRAMES)),
        }
    }

    fn encode(self) -> u32 {
        match self {
            State::Unread => UNREAD,
            State::Validated => VALIDATED,
            State::Marked(tick) => MARKED + tick.0,
            State::Dirty(frame) => {
                assert!((frame.0 + FRAMES) & MARKED == 0, "too many frames");
                frame.0 + FRAMES
            }
        }
    }
}

/// The table is allocated in chunks, so that growing it copies nothing.
#[derive(Clone, Default)]
pub(super) struct Table {
    chunks: Vec<Arc<[AtomicU32]>>,
}

const CHUNK: usize = 1 << 14;

impl Table {
    #[inline]
    pub fn get(&self, page: PageId) -> State {
        self.cell(page).map_or(State::Unread, |cell| State::decode(cell.load(Acquire)))
    }

    #[inline]
    fn cell(&self, page: PageId) -> Option<&AtomicU32> {
        self.chunks.get(page.0 as usize / CHUNK)?.get(page.0 as usize % CHUNK)
    }

    pub fn set(&mut self, page: PageId, state: State) {
        let chunk = page.0 as usize / CHUNK;
        while self.chunks.len() <= chunk {
            self.chunks.push((0..CHUNK).map(|_| AtomicU32::new(UNREAD)).collect());
        }
        self.chunks[chunk][page.0 as usize % CHUNK].store(state.encode(), Release);
    }

    /// Changes the state of `page` from `old` to `new`, unless another thread has changed it first.
    pub fn replace(&self, page: PageId, old: State, new: State) {
        if let Some(cell) = self.cell(page) {
            let _ = cell.compare_exchange(old.encode(), new.encode(), Release, Relaxed);
        }
    }

    /// Makes clients' reads verify `page` again.
    pub fn remove_mark(&self, page: PageId) {
        if let marked @ State::Marked(_) = self.get(page) {
            self.replace(page, marked, State::Validated);
        }
    }
}

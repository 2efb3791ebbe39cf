//! Sorts the keys of a large range request that does not use key order.
//!
//! This is an incremental merge sort. Keys arrive in key order and are sorted in batches into runs, which are merged
//! only as far as the response needs. A sort by value looks the values up again in each step: the read view is pinned,
//! but no reference into it can be kept between steps.
//!
//! Keys that compare equal stay in key order.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::error::MvccError;
use super::range::{COMPARED_AT_ONCE_MAX_BYTES, Sort};
use super::reader::{Entry, MessageLookup, Reader};
use super::revision::Revision;
use super::stored::Stored;
use crate::proto::etcdserverpb::range_request::SortTarget;

/// Sets the maximum length of a run, which is a batch of keys that is sorted on its own before merging: `2^RUN_BITS`
/// keys. It is also the number of bits that an index within a run needs. Smaller in tests, which have few keys.
const RUN_BITS: u32 = if cfg!(test) { 2 } else { 11 };
const RUN_ROWS: usize = 1 << RUN_BITS;
/// Converts the work of sorting by value into the unit that limits each step: comparing this many bytes of values
/// counts as much as scanning one key.
const BYTES_PER_STEP: u64 = 4 << 10;

/// One key of a range response that is being sorted. The key's bytes are not held here; they are looked up by the
/// revision at which the key was written.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// The number by which this key is sorted, such as its version or mod revision, negated for descending order. 0
    /// when sorting by value.
    rank: i64,
    ordinal: u32,
    /// The main revision of the key version that the response returns.
    main: i64,
    sub: u32,
    /// Encoded length in bytes of this key-value pair in the response.
    pub len: u32,
}

impl Row {
    pub fn revision(&self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }
}

#[derive(Clone, Debug)]
pub struct Rows {
    sort: Sort,
    /// The range request's `limit`: only this many keys of the sorted order are needed.
    wanted: usize,
    /// The keys that were added since the last batch was sorted. When sorting by value, `open_bytes` is the total size
    /// of their values.
    open: Vec<Row>,
    open_bytes: u64,
    runs: Vec<Run>,
    /// The indices of the sorted runs that are not fully merged, as a min-heap ordered by each run's next element.
    heap: Vec<u32>,
    /// The keys merged so far, in response order. Each is given as its run's number and its index in that run, packed
    /// into one integer.
    merged: Vec<u32>,
}

#[derive(Clone, Debug)]
struct Run {
    rows: Box<[Row]>,
    next: usize,
}

/// A key to be sorted, together with its value. The value is empty unless the sort is by value.
type Keyed<'a> = (Row, Cow<'a, [u8]>);

/// The next key of a sorted run. A merge holds one for every run, so a large compressed value is not kept whole.
#[derive(Clone)]
struct Head<'a> {
    keyed: Keyed<'a>,
    /// Set if `keyed` has only the beginning of the value.
    whole: Option<Stored<'a>>,
}

impl<'a> Head<'a> {
    fn compare(&self, sort: Sort, other: &Head<'a>) -> Result<Ordering, MvccError> {
        let (own, others) = (&self.keyed.1, &other.keyed.1);
        let is_cut = self.whole.is_some() || other.whole.is_some();
        if is_cut && (own.starts_with(others) || others.starts_with(own)) {
            return Ok(compare(sort, &self.completed()?, &other.completed()?));
        }
        Ok(compare(sort, &self.keyed, &other.keyed))
    }

    fn completed(&self) -> Result<Keyed<'a>, MvccError> {
        self.whole
            .map_or_else(|| Ok(self.keyed.clone()), |whole| Ok((self.keyed.0, whole.value()?)))
    }
}

impl Rows {
    pub fn new(sort: Sort, wanted: u64) -> Rows {
        Rows {
            sort,
            wanted: usize::try_from(wanted).unwrap_or(usize::MAX),
            open: Vec::new(),
            open_bytes: 0,
            runs: Vec::new(),
            heap: Vec::new(),
            merged: Vec::new(),
        }
    }

    /// Adds a key to be sorted. `ordinal` is its position in key order, and `len` its encoded length in the response.
    /// Returns the work done beyond scanning the key, in units of one scanned key.
    pub fn add(
        &mut self,
        reader: &Reader<'_>,
        entry: &Entry<'_>,
        ordinal: u32,
        len: u32,
    ) -> Result<u64, MvccError> {
        let rank = match self.sort.target {
            // Keys arrive in key order, so their position stands in for the key.
            SortTarget::Key => i64::from(ordinal),
            SortTarget::Version => entry.meta.version,
            SortTarget::Create => entry.meta.create,
            SortTarget::Mod => entry.revision.main,
            SortTarget::Value => 0,
        };
        let rank = if self.sort.descending { -rank } else { rank };
        let Revision { main, sub } = entry.revision;
        self.open.push(Row { rank, ordinal, main, sub, len });
        if !self.sort.by_value() {
            if self.open.len() == RUN_ROWS {
                self.close_run(reader)?;
            }
            return Ok(0);
        }
        self.open_bytes += entry.meta.value_len;
        // A run is sorted in one step, so large values must end it early.
        if self.open.len() == RUN_ROWS || self.open_bytes >= COMPARED_AT_ONCE_MAX_BYTES {
            self.close_run(reader)?;
        }
        Ok(1 + entry.meta.value_len / BYTES_PER_STEP)
    }

    /// Sorts the keys that were added since the last call, and keeps them as a new sorted run for the merge.
    pub fn close_run(&mut self, reader: &Reader<'_>) -> Result<(), MvccError> {
        if self.open.is_empty() {
            return Ok(());
        }
        self.open_bytes = 0;
        let messages = reader.messages();
        let mut rows = Vec::with_capacity(self.open.len());
        for row in self.open.drain(..) {
            rows.push((row, value(self.sort, &messages, &row)?));
        }
        // An unstable sort is enough, because `compare` breaks ties by position in key order.
        rows.sort_unstable_by(|a, b| compare(self.sort, a, b));
        // No row beyond the limit of its own run can be within the limit of the response.
        rows.truncate(self.wanted);
        if rows.is_empty() {
            return Ok(());
        }
        let rows = rows.into_iter().map(|(row, _)| row).collect();
        self.runs.push(Run { rows, next: 0 });
        self.heap.push(self.runs.len() as u32 - 1);
        // Sift up by hand: `BinaryHeap` cannot use a comparison that reads the store and may fail.
        let mut at = self.heap.len() - 1;
        while at > 0 {
            let above = (at - 1) / 2;
            let head = |at: usize| self.head(&messages, self.heap[at]);
            if head(at)?.compare(self.sort, &head(above)?)?.is_ge() {
                break;
            }
            self.heap.swap(at, above);
            at = above;
        }
        Ok(())
    }

    fn head<'a>(&self, messages: &MessageLookup<'a>, run: u32) -> Result<Head<'a>, MvccError> {
        let run = &self.runs[run as usize];
        let row = run.rows[run.next];
        if !self.sort.by_value() {
            return Ok(Head { keyed: (row, Cow::default()), whole: None });
        }
        let stored = messages.stored(row.revision())?;
        let (value, is_whole) = stored.value_beginning(1)?;
        Ok(Head { keyed: (row, value), whole: (!is_whole).then_some(stored) })
    }

    /// Merges about `steps_max` more keys from the sorted runs. Returns true once all keys that the response needs are
    /// merged.
    pub fn merge(&mut self, reader: &Reader<'_>, steps_max: u64) -> Result<bool, MvccError> {
        let messages = reader.messages();
        // The next row of each run. Its value is looked up once per call.
        let mut heads: Vec<Option<Head<'_>>> = vec![None; self.runs.len()];
        for run in &self.heap {
            heads[*run as usize] = Some(self.head(&messages, *run)?);
        }
        // Loading the heads cost one lookup per run, so merge at least that many rows.
        let steps_max = steps_max.max(self.heap.len() as u64);
        let mut steps = 0;
        while self.merged.len() < self.wanted && steps < steps_max {
            let Some(&first) = self.heap.first() else { return Ok(true) };
            let run = &mut self.runs[first as usize];
            self.merged.push(first << RUN_BITS | run.next as u32);
            run.next += 1;
            let is_empty = run.next == run.rows.len();
            if is_empty {
                self.heap.swap_remove(0);
            } else {
                let head = self.head(&messages, first)?;
                let bytes = head.whole.map_or(head.keyed.1.len(), |whole| whole.encoded_len());
                steps += bytes as u64 / BYTES_PER_STEP;
                heads[first as usize] = Some(head);
            }
            self.sift_down(&heads)?;
            steps += 1;
        }
        Ok(self.merged.len() == self.wanted || self.heap.is_empty())
    }

    /// Restores the min-heap of sorted runs after the run at its top has advanced or was removed. `heads` holds each
    /// run's next element.
    fn sift_down(&mut self, heads: &[Option<Head<'_>>]) -> Result<(), MvccError> {
        let less = |a: u32, b: u32| match (&heads[a as usize], &heads[b as usize]) {
            (Some(a), Some(b)) => a.compare(self.sort, b).map(Ordering::is_lt),
            _ => Ok(false),
        };
        let mut at = 0;
        loop {
            let mut least = at;
            for below in [2 * at + 1, 2 * at + 2] {
                if below < self.heap.len() && less(self.heap[below], self.heap[least])? {
                    least = below;
                }
            }
            if least == at {
                return Ok(());
            }
            self.heap.swap(at, least);
            at = least;
        }
    }

    /// The keys that will probably be merged next: the first few unmerged keys of each sorted run.
    pub fn upcoming(&self) -> impl Iterator<Item = &Row> {
        let depths = 0..=RUN_ROWS / self.runs.len().max(1);
        depths.flat_map(|depth| {
            self.runs.iter().filter_map(move |run| run.rows.get(run.next + depth))
        })
    }

    /// Number of keys that the merge has put in their final order so far.
    pub fn len(&self) -> usize {
        self.merged.len()
    }

    pub fn memory_bytes(&self) -> usize {
        let of_runs: usize = self.runs.iter().map(|run| size_of_val(&*run.rows)).sum();
        of_runs
            + self.open.capacity() * size_of::<Row>()
            + self.merged.capacity() * size_of::<u32>()
    }

    /// The key at index `at` of the sorted response. `None` if the merge has not reached that index.
    pub fn get(&self, at: usize) -> Option<&Row> {
        let place = *self.merged.get(at)? as usize;
        self.runs.get(place >> RUN_BITS)?.rows.get(place & (RUN_ROWS - 1))
    }
}

fn value<'a>(
    sort: Sort,
    messages: &MessageLookup<'a>,
    row: &Row,
) -> Result<Cow<'a, [u8]>, MvccError> {
    if !sort.by_value() {
        return Ok(Cow::default());
    }
    messages.stored(row.revision())?.value()
}

fn compare(sort: Sort, (a, a_value): &Keyed<'_>, (b, b_value): &Keyed<'_>) -> Ordering {
    // Other sorts have empty values. Comparing even those is slow in glibc's `memcmp` for AVX-512.
    let by_value = || match (sort.by_value(), sort.descending) {
        (false, _) => Ordering::Equal,
        (true, false) => a_value.cmp(b_value),
        (true, true) => b_value.cmp(a_value),
    };
    a.rank.cmp(&b.rank).then_with(by_value).then(a.ordinal.cmp(&b.ordinal))
}

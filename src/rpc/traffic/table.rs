//! The loads of the busiest names in the last seconds, in fixed memory.
//!
//! A name's hash selects a bucket of a few rows. If all are taken, a request for another name lowers the weight of the
//! lightest row, and takes its place at zero (Misra and Gries). So a name that keeps coming gets a row and keeps it.
//! Its load is exact from then on, and never too high.

use crate::proto::ringdpb;

const BUCKET_ROWS: usize = 4;
/// The number of windows: the current one, and the complete ones before it.
pub const WINDOWS: usize = 6;

/// The requests of one row in one window; see [`ringdpb::Load`].
#[derive(Clone, Copy, Default)]
pub struct Load {
    pub requests: u32,
    pub finished: u32,
    pub errors: u32,
    pub max_us: u32,
    pub total_us: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

impl Load {
    /// The latencies of `sum` are in microseconds.
    pub fn add_to(&self, sum: &mut ringdpb::Load) {
        sum.requests += u64::from(self.requests);
        sum.finished += u64::from(self.finished);
        sum.errors += u64::from(self.errors);
        sum.max_ms = sum.max_ms.max(self.max_us.into());
        sum.total_ms += self.total_us;
        sum.received_bytes += self.received_bytes;
        sum.sent_bytes += self.sent_bytes;
    }
}

/// A row, and enough of its name's hash to notice that another name has taken it.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    index: u16,
    check: u16,
}

impl Row {
    pub const NONE: Row = Row { index: u16::MAX, check: 0 };
}

#[derive(Clone, Copy, Default)]
struct Head {
    hash: u64,
    weight: u64,
}

pub struct Table<Name> {
    heads: Vec<Head>,
    names: Vec<Name>,
    /// The loads of each window, the current one first.
    windows: [Vec<Load>; WINDOWS],
}

impl<Name: Clone + Default> Table<Name> {
    /// `rows` must be a power of two.
    pub fn new(rows: usize) -> Table<Name> {
        let windows = std::array::from_fn(|_| vec![Load::default(); rows]);
        Table { heads: vec![Head::default(); rows], names: vec![Name::default(); rows], windows }
    }

    /// Finds the row for a request with the name `hash`. `rename` is called if the name gets a new row.
    #[inline]
    pub fn find(&mut self, hash: u64, bytes: usize, rename: impl FnOnce(&mut Name)) -> Row {
        let start = ((hash >> 32) as usize * BUCKET_ROWS) & (self.heads.len() - 1);
        let (bucket, weight) = (&mut self.heads[start..start + BUCKET_ROWS], 1 + weight_of(bytes));
        let row = |at: usize| Row { index: (start + at) as u16, check: hash as u16 };
        if let Some(at) = bucket.iter().position(|head| head.hash == hash) {
            bucket[at].weight += weight;
            return row(at);
        }
        // A row that was never used comes before one that only has no recent requests.
        let lightest = (0..BUCKET_ROWS)
            .min_by_key(|at| (bucket[*at].weight, bucket[*at].hash != 0))
            .unwrap_or(0);
        if bucket[lightest].weight >= weight {
            bucket[lightest].weight -= weight;
            return Row::NONE;
        }
        bucket[lightest] = Head { hash, weight };
        rename(&mut self.names[start + lightest]);
        self.windows.iter_mut().for_each(|loads| loads[start + lightest] = Load::default());
        row(lightest)
    }

    /// The row's load in the current window, if its name still has it. `sent_bytes` add to its weight.
    #[inline]
    pub fn load(&mut self, row: Row, sent_bytes: usize) -> Option<&mut Load> {
        let head =
            self.heads.get_mut(usize::from(row.index)).filter(|it| it.hash as u16 == row.check)?;
        head.weight += weight_of(sent_bytes);
        self.windows[0].get_mut(usize::from(row.index))
    }

    /// Begins a new window.
    pub fn advance(&mut self) {
        self.windows.rotate_right(1);
        self.windows[0].fill(Load::default());
        self.heads.iter_mut().for_each(|head| {
            head.weight -= head.weight.div_ceil(4).min(head.weight.saturating_sub(1))
        });
    }

    /// The rows that have a load in the latest `windows`.
    pub fn rows(&self, windows: usize) -> impl Iterator<Item = (&Name, ringdpb::Load)> {
        self.names.iter().enumerate().filter_map(move |(at, name)| {
            let mut sum = ringdpb::Load::default();
            self.windows[..windows].iter().for_each(|loads| loads[at].add_to(&mut sum));
            (sum.requests + sum.finished + sum.sent_bytes > 0).then_some((name, sum))
        })
    }
}

/// A kilobyte weighs as much as a request.
fn weight_of(bytes: usize) -> u64 {
    bytes as u64 >> 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_name_keeps_its_row_among_any_number_of_others() {
        let mut table = Table::<u64>::new(64);
        let mut request = |name: u64| {
            let row = table.find(name.wrapping_mul(0x9e37_79b9_7f4a_7c15), 0, |own| *own = name);
            table.load(row, 0).into_iter().for_each(|load| load.requests += 1);
        };
        for other in 2..100_000 {
            request(other);
            if other > 50_000 && other % 10 == 0 {
                request(1);
            }
        }
        let (name, load) = table.rows(1).max_by_key(|(_, load)| load.requests).unwrap();
        assert!(*name == 1 && (4_900..5_000).contains(&load.requests), "{name}: {load:?}");
        (0..WINDOWS).for_each(|_| table.advance());
        assert_eq!(table.rows(WINDOWS).count(), 0);
    }
}

//! How a person names a chain. Its number changes when another chain gets a later write; its ID stays valid.

use std::fmt;
use std::str::FromStr;

use super::branches::Branch;
use super::catalog::Chain;

/// How long a person may take from `ringd backup list` to the next command.
const READING_MS: u64 = 3_600_000;

/// The last writer and the last index that a chain had at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeId {
    writer: u32,
    index: u64,
}

impl RangeId {
    pub(crate) fn of(chain: &Chain) -> RangeId {
        RangeId {
            writer: chain.segments.last().map_or(chain.root().writer, |it| it.writer),
            index: chain.last_index(),
        }
    }

    /// The position of that chain among `chains`. `None` if it is gone, or if several branches may continue it.
    pub(super) fn position(self, branches: &[Branch], chains: &[Chain]) -> Option<usize> {
        // A copy shares the earlier objects of this writer, but neither its later ones nor its end.
        let reach = |branch: &Branch| {
            let last = branch
                .objects
                .states()
                .filter(|it| it.writer == self.writer)
                .map(|it| it.at)
                .max()?;
            Some((last.index, last == branch.tip))
        };
        let best =
            branches.iter().filter_map(reach).max().filter(|(index, _)| *index >= self.index)?;
        let [branch] = Vec::from_iter(branches.iter().filter(|it| reach(it) == Some(best)))[..]
        else {
            return None;
        };
        let has_it = |it: &Chain| {
            branch.points.contains(&it.end())
                && (it.root().at.index..=it.last_index()).contains(&self.index)
        };
        // The chain after a gap may begin at this index.
        let rank = |it: &Chain| {
            (it.root().at.index < self.index || it.root().writer == self.writer, it.last_index())
        };
        (0..chains.len()).filter(|at| has_it(&chains[*at])).max_by_key(|at| rank(&chains[*at]))
    }
}

impl fmt::Display for RangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}", self.writer, self.index)
    }
}

impl FromStr for RangeId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<RangeId, Self::Err> {
        let id = text.split_once('-').and_then(|(writer, index)| {
            Some(RangeId {
                writer: u32::from_str_radix(writer, 16).ok()?,
                index: index.parse().ok()?,
            })
        });
        id.ok_or("`ringd backup list` shows the IDs")
    }
}

/// Whether the numbers of `chains` may have changed since a person has read them. `now_ms` is the Unix time.
pub(crate) fn may_be_renumbered(chains: &[Chain], now_ms: u64) -> bool {
    let overtakes = |pair: &[Chain]| {
        pair[1].root().ms < pair[0].written_ms()
            && pair[1].written_ms().saturating_add(READING_MS) > now_ms
    };
    chains.windows(2).any(overtakes)
}

//! The first proposal id of a start.

/// A proposal id has 16 bits of the member's id and a counter of 48 bits. The first release takes the counter from
/// the clock, and its leaders drop ids that are lower than former ones of the same member. So the counter begins
/// beyond all values that the first release makes until 2030.
const COUNT_BITS: u32 = 48;
const COUNT_FIRST: u64 = 3 << (COUNT_BITS - 2);
/// From here on the next start begins at `COUNT_FIRST` again. The ids that were used there are long forgotten.
const COUNT_LAST: u64 = 15 << (COUNT_BITS - 4);

/// The first proposal id of a start: beyond this member's ids in `known`. Ids of proposals that were on their way to
/// the leader when the process ended may be missing there. So a gap is left, wider than the number of proposals that
/// a member can have open. It is random, since a process may end before its ids are on the disk.
pub(super) fn first_id(member_id: u64, known: impl Iterator<Item = u64>, random: u64) -> u64 {
    let member = member_id << COUNT_BITS;
    let own = known.filter(|id| id >> COUNT_BITS << COUNT_BITS == member).map(|id| id - member);
    let count = match own.max() {
        Some(last) if (COUNT_FIRST..COUNT_LAST).contains(&last) => {
            last + (1 << 20) + (random >> (64 - 34))
        }
        // Two members may have the same 16 bits. They begin so far apart that they never meet.
        _ => COUNT_FIRST + (random >> (64 - 45)),
    };
    member | count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_begins_beyond_all_ids_that_were_used() {
        let of = |known: &[u64], random| first_id(0xabcd_1234, known.iter().copied(), random);
        let first = of(&[], 0);
        assert_eq!(first >> 48, 0x1234);
        assert!(of(&[], u64::MAX) - first > 1 << 44, "two members do not meet");
        // What the first release made of the time in 2029.
        let by_clock = 0x1234 << 48 | (1_880_000_000_000 & ((1 << 40) - 1)) << 8;
        assert!(of(&[by_clock], 0) > by_clock);
        let mut last = first;
        for random in [0, u64::MAX, 7, 1 << 63] {
            let next = of(&[last + 500, by_clock, 0x1235 << 48 | 0xffff_ffff_ffff], random);
            assert!(next > last + 500 + 10_000, "{next:x} after {last:x}");
            assert_eq!(next >> 48, 0x1234);
            last = next;
        }
        assert_eq!(of(&[0x1234 << 48 | 0xffff_ffff_ffff], 0), first, "all are used up");
    }
}

//! The first proposal id of a start. Later ids count up from it, and ids of leases are taken from the same counter.
//!
//! An id has 16 bits of the member's id and a counter of 48 bits. No id may be used twice. While a cluster can contain
//! members of 0.1.0, a member's ids also have to rise from start to start: such a leader drops lower ones without an
//! answer, until it is restarted. 0.1.0 begins each start at the time of the clock.
//!
//! | case | the counter begins | the member can go back to 0.1.0 |
//! |---|---|---|
//! | the clock is ahead of all used ids, and the cluster has level 1 | at the clock: [`by_clock`] | yes |
//! | any other, such as a clock that was set back, or a member that has run 0.2.0 | far ahead of it: [`first_id`] | only if those leaders are restarted |

use crate::membership::Cluster;

const COUNT_BITS: u32 = 48;
/// The clock reaches this value at the end of 2030.
const COUNT_FIRST: u64 = 3 << (COUNT_BITS - 2);
/// From here on the next start begins at `COUNT_FIRST` again. The ids that were used there are long forgotten.
const COUNT_LAST: u64 = 15 << (COUNT_BITS - 4);

/// 0.1.0 puts 40 bits of the milliseconds since 1970 above 8 bits of zeros. So the clock stays ahead of a member that
/// makes fewer than 256,000 proposals per second.
const IDS_PER_MS: u64 = 1 << 8;
/// Distance of the clock from the known ids: more than a member can have open (`Options::pending_max` is 10,000).
const CLOCK_GAP: u64 = 1 << 15;
/// A start waits at most this long for the clock to get ahead. The store's bound and the gap amount to 384 ms, so a member waits
/// only if it was started twice within that time, or if its clock was set back.
const CLOCK_WAIT_MS_MAX: u64 = 1_000;

/// A first id that follows the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockId {
    pub id: u64,
    /// The clock reaches the id after this time. The member must not start earlier.
    pub wait_ms: u64,
}

/// Whether the ids of a member should follow the clock. Two members with the same 16 bits would use the same ids then.
pub(super) fn needs_clock(member_id: u64, cluster: &Cluster, level: u16) -> bool {
    let is_twin = |id: u64| id != member_id && id << COUNT_BITS == member_id << COUNT_BITS;
    level == 1 && !cluster.members().any(|member| is_twin(member.id))
}

/// The id with which 0.1.0 would begin. `None` if the clock is not ahead of this member's ids in `known`.
pub(super) fn by_clock(
    member_id: u64,
    known: impl Iterator<Item = u64>,
    unix_ms: u64,
) -> Option<ClockId> {
    let clock = unix_ms % ((1 << COUNT_BITS) / IDS_PER_MS) * IDS_PER_MS;
    let unused = last_count(member_id, known).unwrap_or(0) + CLOCK_GAP;
    let wait_ms = unused.saturating_sub(clock).div_ceil(IDS_PER_MS);
    let count = clock + wait_ms * IDS_PER_MS;
    let id = member_id << COUNT_BITS | count;
    (wait_ms <= CLOCK_WAIT_MS_MAX && count < COUNT_LAST).then_some(ClockId { id, wait_ms })
}

/// The first id without a clock: beyond this member's ids in `known`. Ids of proposals that were on their way to
/// the leader when the process ended may be missing there. So a gap is left, wider than the number of proposals that
/// a member can have open. It is random, since a process may end before its ids are on the disk.
pub(super) fn first_id(member_id: u64, known: impl Iterator<Item = u64>, random: u64) -> u64 {
    let count = match last_count(member_id, known) {
        Some(last) if (COUNT_FIRST..COUNT_LAST).contains(&last) => {
            last + (1 << 20) + (random >> (64 - 34))
        }
        // Two members may have the same 16 bits. They begin so far apart that they never meet.
        _ => COUNT_FIRST + (random >> (64 - 45)),
    };
    member_id << COUNT_BITS | count
}

/// The highest counter among this member's ids in `known`.
fn last_count(member_id: u64, known: impl Iterator<Item = u64>) -> Option<u64> {
    let member = member_id << COUNT_BITS;
    known.filter(|id| id >> COUNT_BITS << COUNT_BITS == member).map(|id| id - member).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Member;

    const MEMBER: u64 = 0xabcd_1234;
    /// In January 2027.
    const NOW_MS: u64 = 1_800_000_000_000;

    /// The first id of a start of 0.1.0.
    fn of_first_release(unix_ms: u64) -> u64 {
        (MEMBER & 0xffff) << 48 | (unix_ms & ((1 << 40) - 1)) << 8
    }

    fn at(unix_ms: u64, known: &[u64]) -> Option<ClockId> {
        by_clock(MEMBER, known.iter().copied(), unix_ms)
    }

    #[test]
    fn ids_rise_through_upgrades_and_returns_to_the_first_release() {
        let (mut now_ms, mut last) = (NOW_MS, 0);
        for is_upgraded in [false, true, true, false, true, false] {
            let first = if is_upgraded {
                let start = at(now_ms, &[last + (1 << 16), 0x1235 << 48]).unwrap();
                now_ms += start.wait_ms;
                start.id
            } else {
                of_first_release(now_ms)
            };
            assert!(first > last, "{first:x} after {last:x}");
            (now_ms, last) = (now_ms + 100, first + 20_000);
        }
    }

    #[test]
    fn a_start_waits_for_a_clock_that_is_slightly_behind() {
        let last = of_first_release(NOW_MS);
        let ClockId { id, wait_ms } = at(NOW_MS - 500, &[last]).unwrap();
        assert!(id > last + 10_000);
        assert_eq!(id, of_first_release(NOW_MS - 500 + wait_ms));
        assert_eq!(at(NOW_MS + 500, &[last]).unwrap().wait_ms, 0);
    }

    #[test]
    fn the_clock_is_not_used_if_it_is_far_behind_the_used_ids() {
        let last = of_first_release(NOW_MS);
        assert_eq!(at(NOW_MS - 60_000, &[last]), None, "it was set back");
        let without_clock = first_id(MEMBER, [last].into_iter(), 0);
        assert!(without_clock > last);
        assert_eq!(at(NOW_MS + 60_000, &[last, without_clock]), None, "0.2.0 has run");
        assert_eq!(at((1 << 41) - 1, &[last]), None, "the counter is about to overflow");
    }

    #[test]
    fn the_clock_is_used_only_at_level_one_and_with_distinct_member_bits() {
        let cluster = |other| {
            Cluster::restore(1, [MEMBER, other].map(|id| Member { id, ..Default::default() }))
        };
        assert!(needs_clock(MEMBER, &cluster(0xabcd_1235), 1));
        assert!(!needs_clock(MEMBER, &cluster(0xabcd_1235), 2));
        assert!(!needs_clock(MEMBER, &cluster(0x7777_1234), 1));
    }

    #[test]
    fn a_start_begins_beyond_all_ids_that_were_used() {
        let of = |known: &[u64], random| first_id(0xabcd_1234, known.iter().copied(), random);
        let first = of(&[], 0);
        assert_eq!(first >> 48, 0x1234);
        assert!(of(&[], u64::MAX) - first > 1 << 44, "two members do not meet");
        // An id that the first release derives from the clock in 2029.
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

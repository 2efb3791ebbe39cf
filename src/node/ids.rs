//! Chooses the first proposal ID at startup. Later IDs count up from it, and lease IDs come from the same counter.
//!
//! An ID consists of 16 bits of the member ID and a 48-bit counter. No ID may be used twice. While the cluster can
//! contain members that run 0.1.0, a member's IDs also have to increase across restarts: a 0.1.0 leader silently drops
//! lower IDs until it is restarted. 0.1.0 derives its first ID from the wall clock.
//!
//! | case | the counter begins | the member can downgrade to 0.1.0 |
//! |---|---|---|
//! | the clock is ahead of all used ids, and the cluster has level 1 | at the clock: [`by_clock`] | yes |
//! | otherwise (clock set back, or 0.2.0 has run) | far ahead: [`first_id`] | only if 0.1.0 leaders restart |

use crate::membership::Cluster;

const COUNT_BITS: u32 = 48;
/// Start of the counter range for IDs that do not follow the clock. Clock-based IDs reach it at the end of 2030.
const COUNT_FIRST: u64 = 3 << (COUNT_BITS - 2);
/// If the counter has reached this value, the next start wraps around to `COUNT_FIRST`. Those IDs are long forgotten.
const COUNT_LAST: u64 = 15 << (COUNT_BITS - 4);

/// 0.1.0 uses 40 bits of the milliseconds since 1970, shifted left by 8 bits. So the clock stays ahead of a member that
/// makes fewer than 256,000 proposals per second.
const IDS_PER_MS: u64 = 1 << 8;
/// Minimum gap between the known IDs and the clock-based ID: more than a member can have pending
/// (`Options::pending_max` is 10,000).
const CLOCK_GAP: u64 = 1 << 15;
/// Maximum wait at startup for the clock to pass the used IDs. The ID bound in the store and the gap add up to 384 ms,
/// so a member waits only if it was started twice within that time, or if its clock was set back.
const CLOCK_WAIT_MS_MAX: u64 = 1_000;

/// A first proposal ID that is derived from the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockId {
    pub id: u64,
    /// Time until the clock reaches `id`. The member must not start earlier.
    pub wait_ms: u64,
}

/// Whether a member should derive its IDs from the clock. Never if another member has the same low 16 bits in its
/// member ID, because both would then use the same IDs.
pub(super) fn needs_clock(member_id: u64, cluster: &Cluster, level: u16) -> bool {
    // The shift keeps the 16 bits of a member ID that go into a proposal ID.
    let is_twin = |id: u64| id != member_id && id << COUNT_BITS == member_id << COUNT_BITS;
    level == 1 && !cluster.members().any(|member| is_twin(member.id))
}

/// The first ID that 0.1.0 would choose. `None` if the clock is too far behind this member's IDs in `known`.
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

/// Chooses a first ID without the clock, above this member's IDs in `known`. `known` may lack proposals that were in
/// flight to the leader when the process exited, so a gap is left that exceeds the limit on pending proposals. The gap
/// is random, because a process may exit before any of its IDs reach the disk.
pub(super) fn first_id(member_id: u64, known: impl Iterator<Item = u64>, random: u64) -> u64 {
    let count = match last_count(member_id, known) {
        Some(last) if (COUNT_FIRST..COUNT_LAST).contains(&last) => {
            // The gap is at least 2^20, plus a random number below 2^34.
            last + (1 << 20) + (random >> (64 - 34))
        }
        // Two members may share the same 16 bits. A random start puts them so far apart that they never collide.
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

    /// The first ID that 0.1.0 chooses when it starts at `unix_ms`.
    fn of_first_release(unix_ms: u64) -> u64 {
        (MEMBER & 0xffff) << 48 | (unix_ms & ((1 << 40) - 1)) << 8
    }

    fn at(unix_ms: u64, known: &[u64]) -> Option<ClockId> {
        by_clock(MEMBER, known.iter().copied(), unix_ms)
    }

    #[test]
    fn proposal_ids_increase_across_upgrades_and_downgrades() {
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
    fn startup_waits_if_the_clock_is_slightly_behind_the_used_ids() {
        let last = of_first_release(NOW_MS);
        let ClockId { id, wait_ms } = at(NOW_MS - 500, &[last]).unwrap();
        assert!(id > last + 10_000);
        assert_eq!(id, of_first_release(NOW_MS - 500 + wait_ms));
        assert_eq!(at(NOW_MS + 500, &[last]).unwrap().wait_ms, 0);
    }

    #[test]
    fn the_clock_is_not_used_if_it_is_far_behind_the_used_ids() {
        let last = of_first_release(NOW_MS);
        assert_eq!(at(NOW_MS - 60_000, &[last]), None, "the clock was set back");
        let without_clock = first_id(MEMBER, [last].into_iter(), 0);
        assert!(without_clock > last);
        assert_eq!(at(NOW_MS + 60_000, &[last, without_clock]), None, "0.2.0 has run");
        assert_eq!(at((1 << 41) - 1, &[last]), None, "the counter is about to overflow");
    }

    #[test]
    fn clock_based_ids_need_cluster_level_one_and_distinct_member_id_bits() {
        let cluster = |other| {
            Cluster::restore(1, [MEMBER, other].map(|id| Member { id, ..Default::default() }))
        };
        assert!(needs_clock(MEMBER, &cluster(0xabcd_1235), 1));
        assert!(!needs_clock(MEMBER, &cluster(0xabcd_1235), 2));
        assert!(!needs_clock(MEMBER, &cluster(0x7777_1234), 1));
    }

    #[test]
    fn first_proposal_id_is_above_all_used_ids() {
        let of = |known: &[u64], random| first_id(0xabcd_1234, known.iter().copied(), random);
        let first = of(&[], 0);
        assert_eq!(first >> 48, 0x1234);
        assert!(of(&[], u64::MAX) - first > 1 << 44, "two members must not collide");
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
        assert_eq!(of(&[0x1234 << 48 | 0xffff_ffff_ffff], 0), first, "the counter wraps around");
    }
}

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
/// The lowest value at which the 48-bit counter in proposal IDs starts, when the start is not derived from the wall
/// clock. Values derived from the clock stay below this one until the end of 2030, so the two kinds do not collide.
const COUNT_FIRST: u64 = 3 << (COUNT_BITS - 2);
/// Threshold at which the 48-bit counter in proposal IDs wraps around: the next process start resets the counter to
/// about `COUNT_FIRST`. The IDs that are then reused are so old that no member remembers them.
const COUNT_LAST: u64 = 15 << (COUNT_BITS - 4);

/// Number of proposal IDs per millisecond, when a process derives its first proposal ID from the wall clock. The value
/// comes from ringd 0.1.0, which shifts the low 40 bits of the Unix time in milliseconds left by 8 bits. A restart thus
/// gets unused IDs if the member made fewer than 256,000 proposals per second.
const IDS_PER_MS: u64 = 1 << 8;
/// Minimum number of proposal IDs that a restart skips after the highest ID found on disk, when it derives its first ID
/// from the wall clock. Proposals that were pending at the exit may have used IDs that never reached the disk. The gap
/// exceeds their maximum number (`Options::pending_max`, 10,000).
const CLOCK_GAP: u64 = 1 << 15;
/// Maximum time that startup waits for the wall clock to advance, so that a proposal ID derived from the clock is
/// higher than all IDs used before. A restart skips as many IDs as the clock yields in 384 ms. So a member waits only
/// if it is started twice within 384 ms, or if its clock was set back.
const CLOCK_WAIT_MS_MAX: u64 = 1_000;

/// The first proposal ID of a process, derived from the wall clock as in ringd 0.1.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockId {
    pub id: u64,
    /// How long the member must wait before it starts, so that the wall clock reaches the time that `id` encodes.
    pub wait_ms: u64,
}

/// Whether a member should derive its first proposal ID from the wall clock. A leader that runs ringd 0.1.0 silently
/// drops a member's proposals if their IDs are lower than before that member's restart. 0.1.0 itself starts its IDs
/// from the clock, so using the clock keeps the IDs increasing even if the member is downgraded to 0.1.0.
///
/// Returns true if both of these hold:
/// - The cluster feature level is 1, so members may still run 0.1.0.
/// - No other member's ID has the same low 16 bits. Two such members would generate the same proposal IDs.
pub(in crate::node) fn needs_clock(member_id: u64, cluster: &Cluster, level: u16) -> bool {
    // The shift keeps the 16 bits of a member ID that go into a proposal ID.
    let is_twin = |id: u64| id != member_id && id << COUNT_BITS == member_id << COUNT_BITS;
    level == 1 && !cluster.members().any(|member| is_twin(member.id))
}

/// Derives the first proposal ID of this process from the wall clock, as ringd 0.1.0 does. `known` has the proposal IDs
/// that were used before. Returns `None` if the clock would need more than `CLOCK_WAIT_MS_MAX` to pass this member's
/// highest used ID, or if the ID's counter is about to overflow.
pub(in crate::node) fn by_clock(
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

/// Chooses the first proposal ID of this process without using the wall clock. The result is higher than all of this
/// member's IDs in `known`, the IDs found on disk.
///
/// The result leaves a large gap after those IDs, because proposals that were in flight at the last exit may be missing
/// on disk. The gap is random, so that two starts differ even if the first one wrote no ID to disk.
pub(in crate::node) fn first_id(
    member_id: u64,
    known: impl Iterator<Item = u64>,
    random: u64,
) -> u64 {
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

/// The highest counter (the low 48 bits) among the proposal IDs in `known` that belong to this member.
fn last_count(member_id: u64, known: impl Iterator<Item = u64>) -> Option<u64> {
    let member = member_id << COUNT_BITS;
    known.filter(|id| id >> COUNT_BITS << COUNT_BITS == member).map(|id| id - member).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Member;

    const MEMBER: u64 = 0xabcd_1234;
    /// The Unix time that the tests use as the present, in January 2027.
    const NOW_MS: u64 = 1_800_000_000_000;

    /// The first proposal ID that ringd 0.1.0 chooses when it starts at `unix_ms`.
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
    fn startup_waits_for_the_clock_to_avoid_reusing_proposal_ids() {
        let last = of_first_release(NOW_MS);
        let ClockId { id, wait_ms } = at(NOW_MS - 500, &[last]).unwrap();
        assert!(id > last + 10_000);
        assert_eq!(id, of_first_release(NOW_MS - 500 + wait_ms));
        assert_eq!(at(NOW_MS + 500, &[last]).unwrap().wait_ms, 0);
    }

    #[test]
    fn proposal_ids_are_not_derived_from_a_clock_that_was_set_far_back() {
        let last = of_first_release(NOW_MS);
        assert_eq!(at(NOW_MS - 60_000, &[last]), None, "the clock was set back");
        let without_clock = first_id(MEMBER, [last].into_iter(), 0);
        assert!(without_clock > last);
        assert_eq!(at(NOW_MS + 60_000, &[last, without_clock]), None, "0.2.0 has run");
        assert_eq!(at((1 << 41) - 1, &[last]), None, "the counter is about to overflow");
    }

    #[test]
    fn clock_based_proposal_ids_require_feature_level_1_and_distinct_id_prefixes() {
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

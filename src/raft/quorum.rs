//! Quorum arithmetic: simple majorities and, for joint consensus (thesis, section 4.3), majorities of both the old and
//! the new voters.
//!
//! Invariant: any two quorums of one configuration share a voter. An empty voter set agrees to everything. This module
//! deliberately knows no roles or logs, so that tests can compare it exhaustively with a naive implementation.

use smallvec::SmallVec;

use super::configuration::NodeSet;
use super::types::NodeId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VoteResult {
    Pending,
    Won,
    Lost,
}

/// The quorum size for this number of voters.
pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns the highest number that a majority of `voters` has reached or exceeded. `value` gives each voter's number.
/// With match indexes, for example, the result is the highest index stored on a majority. Returns `u64::MAX` if there
/// are no voters.
pub(super) fn reached(voters: &NodeSet, value: impl Fn(NodeId) -> u64) -> u64 {
    if voters.is_empty() {
        // Outside a joint configuration `outgoing` is empty, and must not limit the minimum over both halves.
        return u64::MAX;
    }
    let mut values: SmallVec<[u64; 8]> = voters.iter().map(value).collect();
    values.sort_unstable();
    // In ascending order, this value and those after it belong to a majority.
    values[values.len() - majority(values.len())]
}

pub(super) fn vote_result(voters: &NodeSet, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
    let needed = if voters.is_empty() { 0 } else { majority(voters.len()) };
    let granted = voters.iter().filter(|&id| vote(id) == Some(true)).count();
    let refused = voters.iter().filter(|&id| vote(id) == Some(false)).count();
    if granted >= needed {
        VoteResult::Won
    // Even if all outstanding votes were granted, they would not be enough.
    } else if voters.len() - refused < needed {
        VoteResult::Lost
    } else {
        VoteResult::Pending
    }
}

/// The highest number that both a majority of the old voters and a majority of the new voters have reached. `halves`
/// holds the two voter sets, and `value` gives each voter's number, such as its match index.
pub(super) fn joint_reached(halves: [&NodeSet; 2], value: impl Fn(NodeId) -> u64) -> u64 {
    reached(halves[0], &value).min(reached(halves[1], &value))
}

/// Counts the votes in a joint configuration, whose new and old voters are `halves`. The election is won with a
/// majority in both sets, and lost once either set can no longer give a majority.
pub(super) fn joint_vote_result(
    halves: [&NodeSet; 2],
    vote: impl Fn(NodeId) -> Option<bool>,
) -> VoteResult {
    match (vote_result(halves[0], &vote), vote_result(halves[1], &vote)) {
        (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
        (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        _ => VoteResult::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists every majority of `voters` by brute force, as a reference for the tests.
    fn quorums(voters: &[u64]) -> Vec<Vec<u64>> {
        (0..1u32 << voters.len())
            .map(|mask| {
                let picked = voters.iter().enumerate().filter(|(i, _)| mask & 1 << i != 0);
                picked.map(|(_, &id)| id).collect::<Vec<_>>()
            })
            .filter(|picked| voters.is_empty() || picked.len() > voters.len() - picked.len())
            .collect()
    }

    fn simple_reached(halves: [&[u64]; 2], values: &[u64]) -> u64 {
        let holds = |bar: u64| {
            halves.iter().all(|half| {
                quorums(half).iter().any(|q| q.iter().all(|&id| values[id as usize - 1] >= bar))
            })
        };
        if halves.iter().all(|half| half.is_empty()) {
            return u64::MAX;
        }
        (0..=values.iter().copied().max().unwrap_or(0)).rev().find(|&bar| holds(bar)).unwrap_or(0)
    }

    fn simple_votes(halves: [&[u64]; 2], votes: &[Option<bool>]) -> VoteResult {
        let all = |half: &[u64], wanted: &dyn Fn(Option<bool>) -> bool| {
            quorums(half).iter().any(|q| q.iter().all(|&id| wanted(votes[id as usize - 1])))
        };
        if halves.iter().all(|half| all(half, &|vote| vote == Some(true))) {
            VoteResult::Won
        } else if halves.iter().all(|half| all(half, &|vote| vote != Some(false))) {
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }

    fn subsets(members: u64) -> Vec<Vec<u64>> {
        (0..1u32 << members)
            .map(|mask| (1..=members).filter(|id| mask & 1 << (id - 1) != 0).collect())
            .collect()
    }

    fn set(ids: &[u64]) -> NodeSet {
        ids.iter().map(|&id| NodeId(id)).collect()
    }

    /// Calls `visit` with every possible list of `length` digits, each in `0..base`.
    fn all_digits(length: u32, base: u64, mut visit: impl FnMut(&[u64])) {
        let mut digits = vec![0; length as usize];
        for number in 0..base.pow(length) {
            let mut rest = number;
            for digit in &mut digits {
                *digit = rest % base;
                rest /= base;
            }
            visit(&digits);
        }
    }

    #[test]
    fn quorum_index_matches_naive_implementation_for_five_members() {
        let all = subsets(5);
        // 1,024 joint configurations, 3,125 logs each: the same 3.2 million cases at every run.
        for incoming in &all {
            for outgoing in &all {
                let halves = [set(incoming), set(outgoing)];
                let lists = [incoming.as_slice(), outgoing.as_slice()];
                // Values of members outside the configuration cannot matter; they are left at 0.
                let inside: Vec<u64> =
                    (1..=5).filter(|id| incoming.contains(id) || outgoing.contains(id)).collect();
                let quorums = lists.map(quorums);
                all_digits(inside.len() as u32, 5, |digits| {
                    let mut values = [0; 5];
                    for (&id, &digit) in inside.iter().zip(digits) {
                        values[id as usize - 1] = digit;
                    }
                    let got =
                        joint_reached([&halves[0], &halves[1]], |id| values[id.0 as usize - 1]);
                    let expected = if inside.is_empty() {
                        u64::MAX
                    } else {
                        let holds = |bar: u64| {
                            quorums.iter().all(|half| {
                                half.iter()
                                    .any(|q| q.iter().all(|&id| values[id as usize - 1] >= bar))
                            })
                        };
                        (0..5).rev().find(|&bar| holds(bar)).unwrap_or(0)
                    };
                    assert_eq!(got, expected, "{incoming:?} {outgoing:?} {values:?}");
                });
            }
        }
    }

    #[test]
    fn vote_result_matches_naive_implementation_for_five_members() {
        let all = subsets(5);
        for incoming in &all {
            for outgoing in &all {
                let halves = [set(incoming), set(outgoing)];
                all_digits(5, 3, |digits| {
                    let votes: Vec<Option<bool>> = digits
                        .iter()
                        .map(|&d| [None, Some(false), Some(true)][d as usize])
                        .collect();
                    let got =
                        joint_vote_result([&halves[0], &halves[1]], |id| votes[id.0 as usize - 1]);
                    assert_eq!(
                        got,
                        simple_votes([incoming, outgoing], &votes),
                        "{incoming:?} {outgoing:?} {votes:?}"
                    );
                });
            }
        }
    }

    #[test]
    fn quorum_index_matches_naive_implementation_for_random_joint_configurations() {
        let mut random = crate::raft::random::Random::new(6);
        let mut cases = 0;
        while cases < 1_000_000 {
            let pick = |random: &mut crate::raft::random::Random| -> Vec<u64> {
                let mask = random.below(1 << 9);
                (1..=9).filter(|id| mask & 1 << (id - 1) != 0).take(5).collect()
            };
            let (incoming, outgoing) = (pick(&mut random), pick(&mut random));
            let halves = [set(&incoming), set(&outgoing)];
            // Check many logs per configuration, because building the subsets is slow.
            for _ in 0..1000 {
                let values: Vec<u64> = (0..9).map(|_| random.below(12)).collect();
                let got = joint_reached([&halves[0], &halves[1]], |id| values[id.0 as usize - 1]);
                if cases % 50 == 0 {
                    assert_eq!(got, simple_reached([&incoming, &outgoing], &values));
                } else if got != u64::MAX {
                    let at_least = |half: &[u64], bar| {
                        half.iter().filter(|&&id| values[id as usize - 1] >= bar).count() * 2
                            > half.len()
                            || half.is_empty()
                    };
                    assert!(at_least(&incoming, got) && at_least(&outgoing, got));
                    assert!(!(at_least(&incoming, got + 1) && at_least(&outgoing, got + 1)));
                }
                cases += 1;
            }
        }
    }

    #[test]
    fn any_two_quorums_intersect() {
        for voters in subsets(7).iter().filter(|voters| !voters.is_empty()) {
            let all = quorums(voters);
            for a in &all {
                assert!(a.len() >= majority(voters.len()));
                assert!(all.iter().all(|b| a.iter().any(|id| b.contains(id))), "{voters:?}");
            }
        }
    }
}

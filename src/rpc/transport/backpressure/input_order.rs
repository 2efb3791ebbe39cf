//! Orders the sockets that wait to be read, because a turn may end before all of them are.

use std::hash::Hash;

use rustc_hash::FxHashMap;

use crate::rpc::limits;

/// A socket that has waited gets about this much time for its next read. That is enough for a hundred small calls.
const READ_US: u64 = 250;
/// With more waiting sockets of one kind, their reads are shorter, so that one pass over all of them still takes about 100 ms.
const FULL_READS_MAX: usize = 400;
/// The cost of a short read, such as a handshake, says little about the bytes that follow it.
const READ_GROWTH_MAX: usize = 4;
/// A call of up to this many bytes takes a few microseconds to decode.
const SMALL_CALL_BYTES: usize = 512;
/// Unfinished headers or bodies of these sizes can take about [`READ_US`] once their last byte arrives.
const SHORT_HEADER_BYTES: usize = 8 << 10;
const SHORT_BODY_BYTES: usize = 64 << 10;
const KINDS: usize = 8;

/// The input of a socket that is buffered, and that a read of one more byte can make the server decode.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Unfinished {
    pub header_bytes: usize,
    pub body_bytes: usize,
}

/// The last read of a socket.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastRead {
    /// Equal for the connections of one user, or else of one certificate, or else of one host.
    pub client: u64,
    pub at_us: u64,
    /// The time that handling its input took, or 0 if that was not measured.
    pub took_us: u64,
    pub bytes: usize,
    pub bytes_per_call: usize,
    pub unfinished: Unfinished,
    /// The calls of its short reads, less those of its long ones since.
    pub credit: usize,
    /// The sockets of its kind that were waiting when it was last resumed.
    pub waiting: usize,
    /// The bytes that had arrived since, when it was paused.
    pub arrived_bytes: Option<usize>,
}

impl LastRead {
    /// Adds this read to the credit of the earlier ones.
    pub fn with_credit(self) -> LastRead {
        let calls = self.bytes.div_ceil(self.bytes_per_call.max(1));
        let credit = match calls <= limits::FEW_CALLS / 4 {
            true => (self.credit + calls).min(limits::CREDIT_CALLS_MAX.into()),
            false => self.credit.saturating_sub(calls),
        };
        LastRead { credit, ..self }
    }

    /// One of [`KINDS`]. A probe needs only one read, so the sockets that have had none are a kind.
    fn kind(&self) -> usize {
        if self.bytes == 0 {
            return KINDS - 1;
        }
        if self.unfinished.header_bytes > SHORT_HEADER_BYTES {
            return KINDS - 2;
        }
        let has_long_body = self.unfinished.body_bytes > SHORT_BODY_BYTES;
        // The earlier reads of a flood's socket may have been as cheap as those of a modest client.
        let is_short = self.arrived_bytes.is_some_and(|bytes| bytes <= SMALL_CALL_BYTES);
        let size = match is_short && !has_long_body {
            true => 0,
            false => 1 + usize::from(self.bytes_per_call > SMALL_CALL_BYTES || has_long_body),
        };
        2 * size + usize::from(self.credit > limits::FEW_CALLS)
    }

    /// The size of the read after a pause. `usual_bytes` of any input take about [`READ_US`].
    pub fn next_bytes(self, usual_bytes: usize) -> usize {
        let fair = (self.bytes as u64 * READ_US).checked_div(self.took_us).unwrap_or(0) as usize;
        let parts = self.waiting.div_ceil(FULL_READS_MAX).max(1);
        (fair / parts).min(READ_GROWTH_MAX * self.bytes).max(usual_bytes / parts)
    }

    /// Whether another such read fits into [`READ_US`], after this many in a row. One read is too short for large values.
    pub fn may_repeat(self, reads: u64) -> bool {
        (1..=READ_US).contains(&(self.took_us * (reads + 1)))
    }
}

/// Clients take turns. The sockets of each are ordered by the time at which their last read would have ended, had all of them
/// shared the processor. So cheap input passes expensive input, but no socket waits longer than one pass over all of them.
///
/// The sockets with small calls and the others have one such order each, and alternate. So do those with and without credit.
/// Otherwise 200 small calls a second would be more than an equal share among thousands of sockets. One read can take
/// a whole turn, so the first kind changes with the number of the `turn`.
pub(crate) fn in_reading_order<T>(
    sockets: Vec<(LastRead, T)>,
    turn: u64,
) -> impl Iterator<Item = (LastRead, T)> {
    let count = sockets.len() as u64;
    let pass_us: u64 = sockets.iter().map(|(last, _)| last.took_us).sum();
    let mut sockets = Vec::from_iter(sockets.into_iter().map(|(last, socket)| (0, last, socket)));
    let end_us = |last: &LastRead| last.at_us + pass_us.min(last.took_us * count);
    sockets.sort_by_key(|(_, last, _)| end_us(last));
    // A turn may read only one socket. So a client that has just been read goes after the others, however long its sockets have waited.
    let mut latest_us = FxHashMap::<_, u64>::default();
    for (_, last, _) in &sockets {
        let latest_us = latest_us.entry((last.client, last.kind())).or_default();
        *latest_us = last.at_us.max(*latest_us);
    }
    sockets.sort_by_cached_key(|(_, last, _)| {
        end_us(last).max(latest_us[&(last.client, last.kind())])
    });
    take_turns(&mut sockets, |last| (last.client, last.kind()));
    take_turns(&mut sockets, LastRead::kind);
    let mut waiting = [0; KINDS];
    sockets.iter().for_each(|(_, last, _)| waiting[last.kind()] += 1);
    let kinds = waiting.iter().filter(|it| **it > 0).count();
    sockets[..kinds].sort_by_key(|(_, last, _)| last.kind());
    sockets[..kinds].rotate_left(turn.checked_rem(kinds as u64).unwrap_or(0) as usize);
    let counted = move |last: LastRead| LastRead { waiting: waiting[last.kind()], ..last };
    sockets.into_iter().map(move |(_, last, socket)| (counted(last), socket))
}

/// Reorders the sockets so that their groups take turns, and keeps the order within each group.
fn take_turns<T, G: Hash + Eq>(sockets: &mut [(u32, LastRead, T)], group: impl Fn(&LastRead) -> G) {
    let mut earlier = FxHashMap::<G, u32>::default();
    for (round, last, _) in sockets.iter_mut() {
        *round = *earlier.entry(group(last)).and_modify(|it| *it += 1).or_default();
    }
    sockets.sort_by_key(|(round, ..)| *round);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads sockets of these clients and costs for 6 ms in each turn. Returns the most turns between two reads of each.
    fn longest_waits(sockets: &[(u64, u64)]) -> Vec<usize> {
        let new = |(client, _): &(u64, u64)| LastRead { client: *client, ..LastRead::default() };
        let mut reads = Vec::from_iter(sockets.iter().map(new));
        let (mut now_us, mut waits) = (0, vec![(0, 0); sockets.len()]);
        for turn in 0..400 {
            let end_us = now_us + 6_000;
            for (_, at) in in_reading_order(reads.iter().copied().zip(0..).collect(), turn as u64) {
                let (last, longest) = &mut waits[at];
                // All sockets are new at first, and then each must be read once.
                *longest = if turn < 100 { 0 } else { (turn - *last).max(*longest) };
                if now_us < end_us {
                    let (client, took_us) = sockets[at];
                    (reads[at], *last) =
                        (LastRead { client, at_us: now_us, took_us, ..LastRead::default() }, turn);
                    now_us += took_us;
                }
            }
        }
        waits.into_iter().map(|(_, longest)| longest).collect()
    }

    #[test]
    fn other_clients_and_cheap_input_pass_a_flood_that_still_goes_on() {
        let waits = longest_waits(&[&[(1, 500); 500][..], &[(2, 500), (1, 5)]].concat());
        assert_eq!(waits[500], 1);
        assert!(waits[501] <= 5 && waits.iter().all(|it| *it < 50), "{waits:?}");
    }

    #[test]
    fn clients_take_turns_although_each_turn_reads_only_one_socket() {
        // An I/O worker does not see how long the main thread needs for a read.
        let read = |client, at_us| LastRead { client, at_us, bytes: 9, ..LastRead::default() };
        let mut reads = Vec::from_iter((0..500).map(|at| read(u64::from(at == 499), at)));
        let clients = Vec::from_iter((500..506).map(|turn| {
            let sockets = reads.iter().copied().zip(0..).collect();
            let (last, at): (_, usize) = in_reading_order(sockets, turn).next().unwrap();
            reads[at].at_us = turn;
            last.client
        }));
        assert_eq!(clients, [0, 1, 0, 1, 0, 1]);
    }

    #[test]
    fn one_expensive_read_delays_its_socket_by_one_pass_at_most() {
        let flood = (1..500).map(|client| (client, 500));
        let waits = longest_waits(&Vec::from_iter([(0, 3_000)].into_iter().chain(flood)));
        assert!(waits[0] < 50, "{}", waits[0]);
    }

    #[test]
    fn next_read_is_longer_for_bytes_that_are_cheap() {
        let read = |took_us| LastRead { bytes: 40_000, took_us, ..LastRead::default() };
        let sizes = [0, 100, 250, 1_000].map(|took_us| read(took_us).next_bytes(4_000));
        assert_eq!(sizes, [4_000, 100_000, 40_000, 10_000]);
    }

    #[test]
    fn cheap_handshake_earns_no_long_read() {
        let handshake = LastRead { bytes: 1_500, took_us: 5, ..LastRead::default() };
        assert_eq!(handshake.next_bytes(4_000), 6_000);
    }

    #[test]
    fn reads_are_shorter_while_thousands_of_their_kind_wait() {
        for (took_us, full) in [(0, 4_000), (250, 40_000)] {
            let read = |credit| LastRead { bytes: 40_000, took_us, credit, ..LastRead::default() };
            let sockets = [vec![(read(0), full / 10); 4_000], vec![(read(100), full)]].concat();
            for (last, expected) in in_reading_order(sockets, 0) {
                assert_eq!(last.next_bytes(4_000), expected);
            }
        }
    }

    #[test]
    fn small_and_large_calls_alternate_whatever_their_clients() {
        for (clients, many, one) in [(1, 2_000, 100), (1_000, 2_000, 100), (1_000, 100, 2_000)] {
            let read = |at: u64| {
                let bytes_per_call = if at == 999 { one } else { many };
                let (client, bytes) = (at % clients, bytes_per_call);
                LastRead { client, at_us: at, bytes, bytes_per_call, ..LastRead::default() }
            };
            let order = in_reading_order((0..1_000).map(|at| (read(at), at)).collect(), 0);
            assert!(order.take(2).any(|(_, at)| at == 999));
        }
    }

    #[test]
    fn socket_that_is_behind_for_a_while_passes_those_that_always_are() {
        let after = |at: u64, calls: &[usize]| {
            let first = LastRead { at_us: at, bytes_per_call: 50, ..LastRead::default() };
            calls.iter().fold(first, |last, it| LastRead { bytes: 50 * it, ..last }.with_credit())
        };
        for (long_reads, passes) in [(20, true), (40, false)] {
            let modest = after(999, &[vec![1; 1_000], vec![32; long_reads]].concat());
            let flood = (0..999).map(|at| (after(at, &[1, 1, 1 + 31 * (at as usize % 2)]), at));
            let order = in_reading_order(flood.chain([(modest, 999)]).collect(), 0);
            assert_eq!(order.take(2).any(|(_, at)| at == 999), passes);
        }
    }

    #[test]
    fn new_socket_passes_thousands_that_have_been_read() {
        let read =
            |at| LastRead { at_us: at, bytes: 150, bytes_per_call: 150, ..LastRead::default() };
        let new = LastRead { at_us: 5_000, ..LastRead::default() };
        let sockets = (0..5_000).map(read).chain([new]).zip(0..).collect();
        assert!(in_reading_order::<u32>(sockets, 0).take(2).any(|(_, at)| at == 5_000));
    }

    #[test]
    fn one_call_passes_the_long_input_of_sockets_that_were_as_modest_so_far() {
        let read = |at_us, arrived| LastRead {
            at_us,
            bytes: 9,
            bytes_per_call: 9,
            arrived_bytes: Some(arrived),
            ..LastRead::default()
        };
        let sockets = (0..500).map(|at| read(at, 13_000)).chain([read(500, 40)]).zip(0..).collect();
        assert!(in_reading_order::<u32>(sockets, 0).take(2).any(|(_, at)| at == 500));
    }

    #[test]
    fn small_call_is_first_in_one_of_two_turns_beside_much_unfinished_input() {
        let modest = LastRead { at_us: 5_000, bytes: 9, bytes_per_call: 9, ..LastRead::default() };
        for (header_bytes, body_bytes) in [(500_000, 0), (0, 500_000)] {
            let unfinished = Unfinished { header_bytes, body_bytes };
            let flood = (1..600).map(|client| LastRead { client, at_us: 0, unfinished, ..modest });
            let sockets = Vec::from_iter(flood.chain([modest]).map(|it| (it, it.client)));
            let first = |turn| in_reading_order(sockets.clone(), turn).next().unwrap().1;
            assert_eq!([6, 7].map(first), [0, 1]);
        }
    }

    #[test]
    fn measured_reads_repeat_until_their_time_is_used() {
        let reads =
            |took_us| (1..).find(|it| !LastRead { took_us, ..LastRead::default() }.may_repeat(*it));
        assert_eq!([0, 50, 200].map(reads), [1, 5, 1].map(Some));
    }

    #[test]
    fn cheap_input_of_many_sockets_does_not_starve_expensive_input() {
        let waits = longest_waits(&[&[(1, 50); 500][..], &[(1, 200)]].concat());
        assert!(waits[500] < 25, "{}", waits[500]);
    }
}

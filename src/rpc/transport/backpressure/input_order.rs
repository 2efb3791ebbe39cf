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
const KINDS: usize = 9;
/// The order remembers this many groups that have no waiting socket.
const IDLE_GROUPS_MAX: usize = 1_024;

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
    /// The bytes that had arrived since, when it was paused. `None` unless it waits for its turn.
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

    /// One of [`KINDS`]. A probe needs only one read, so the sockets that have had none are kinds of their own.
    fn kind(&self) -> usize {
        // The earlier reads of a flood's socket may have been as cheap as those of a modest client.
        let is_short = self.arrived_bytes.is_some_and(|bytes| bytes <= SMALL_CALL_BYTES);
        if self.bytes == 0 {
            return KINDS - 1 - usize::from(is_short);
        }
        if self.unfinished.header_bytes > SHORT_HEADER_BYTES {
            return KINDS - 3;
        }
        let has_long_body = self.unfinished.body_bytes > SHORT_BODY_BYTES;
        let size = match is_short && !has_long_body {
            true => 0,
            false => 1 + usize::from(self.bytes_per_call > SMALL_CALL_BYTES || has_long_body),
        };
        2 * size + usize::from(self.credit > limits::FEW_CALLS)
    }

    fn group(&self) -> Group {
        (self.client, self.kind())
    }

    fn span(&self) -> Span {
        Span { at_us: self.at_us, took_us: self.took_us }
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

/// The sockets of one client and kind.
type Group = (u64, usize);

/// When a read began, and how long it took.
#[derive(Clone, Copy)]
struct Span {
    at_us: u64,
    took_us: u64,
}

/// One read of each of some sockets.
struct Pass {
    reads: u64,
    took_us: u64,
}

impl Pass {
    fn of(spans: impl ExactSizeIterator<Item = Span>) -> Pass {
        Pass { reads: spans.len() as u64, took_us: spans.map(|it| it.took_us).sum() }
    }

    /// When one of the reads would have ended, had all of them shared the processor. In that order, cheap input passes
    /// expensive input, but none waits longer than one pass.
    fn end_us(&self, span: Span) -> u64 {
        span.at_us + self.took_us.min(span.took_us * self.reads)
    }
}

/// Kinds of sockets take turns, then the clients within each kind, and then the sockets of each client. Without kinds, 200 small
/// calls a second would be more than an equal share among thousands of sockets.
///
/// One read can take a whole turn, so only the first place counts. The order therefore remembers whom it has served. The waiting
/// sockets do not show that, because a socket may change its kind with its read, or stop waiting.
#[derive(Default)]
pub(crate) struct InputOrder {
    /// The time of the last read of each kind.
    kinds: [u64; KINDS],
    groups: FxHashMap<Group, Span>,
}

impl InputOrder {
    /// Notes the first read of a socket since [`InputOrder::sort`] has returned it with `last`.
    pub fn note_read(&mut self, last: &LastRead, at_us: u64, took_us: u64) {
        self.kinds[last.kind()] = at_us;
        self.groups.insert(last.group(), Span { at_us, took_us });
    }

    pub fn sort<T>(&mut self, mut sockets: Vec<(LastRead, T)>) -> Vec<(LastRead, T)> {
        if sockets.is_empty() {
            return sockets;
        }
        let pass = Pass::of(sockets.iter().map(|(last, _)| last.span()));
        sockets.sort_by_key(|(last, _)| pass.end_us(last.span()));

        let mut groups = FxHashMap::<Group, Span>::default();
        for (last, _) in &sockets {
            let served = || self.groups.get(&last.group()).copied().unwrap_or(last.span());
            groups.entry(last.group()).or_insert_with(served);
        }
        let pass = Pass::of(groups.values().copied());
        sockets = take_turns(sockets, LastRead::group, |last| pass.end_us(groups[&last.group()]));
        sockets = take_turns(sockets, LastRead::kind, |last| self.kinds[last.kind()]);
        if self.groups.len() > groups.len() + IDLE_GROUPS_MAX {
            self.groups = groups;
        }

        let mut waiting = [0; KINDS];
        sockets.iter().for_each(|(last, _)| waiting[last.kind()] += 1);
        sockets.iter_mut().for_each(|(last, _)| last.waiting = waiting[last.kind()]);
        sockets
    }
}

/// Reorders the sockets so that their groups take turns, by `rank` in each round. It keeps the order within each group.
fn take_turns<T, G: Hash + Eq>(
    sockets: Vec<(LastRead, T)>,
    group: impl Fn(&LastRead) -> G,
    rank: impl Fn(&LastRead) -> u64,
) -> Vec<(LastRead, T)> {
    let mut earlier = FxHashMap::<G, u32>::default();
    let mut round = |last| *earlier.entry(group(last)).and_modify(|it| *it += 1).or_default();
    let keys = Vec::from_iter(sockets.iter().map(|(last, _)| (round(last), rank(last))));
    let mut keyed = Vec::from_iter(keys.into_iter().zip(sockets));
    keyed.sort_by_key(|(key, _)| *key);
    keyed.into_iter().map(|(_, socket)| socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The order of sockets that have not waited before.
    fn in_reading_order<T>(sockets: Vec<(LastRead, T)>) -> impl Iterator<Item = (LastRead, T)> {
        InputOrder::default().sort(sockets).into_iter()
    }

    /// Reads sockets of these clients and costs for 6 ms in each turn. Returns the most turns between two reads of each.
    fn longest_waits(sockets: &[(u64, u64)]) -> Vec<usize> {
        let new = |(client, _): &(u64, u64)| LastRead { client: *client, ..LastRead::default() };
        let mut reads = Vec::from_iter(sockets.iter().map(new));
        let (mut now_us, mut waits) = (0, vec![(0, 0); sockets.len()]);
        let mut order = InputOrder::default();
        for turn in 0..400 {
            let end_us = now_us + 6_000;
            for (_, at) in order.sort(reads.iter().copied().zip(0..).collect()) {
                let (last, longest) = &mut waits[at];
                // All sockets are new at first, and then each must be read once.
                *longest = if turn < 100 { 0 } else { (turn - *last).max(*longest) };
                if now_us < end_us {
                    let (client, took_us) = sockets[at];
                    order.note_read(&reads[at], now_us, took_us);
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

    /// The clients that are read in six turns, each of which reads only one socket. A read changes its socket with `change`.
    fn first_clients(mut reads: Vec<LastRead>, change: fn(&mut LastRead)) -> Vec<u64> {
        let mut order = InputOrder::default();
        Vec::from_iter((1..=6).map(|turn| {
            let (last, at): (_, usize) = order.sort(reads.iter().copied().zip(0..).collect())[0];
            reads[at].at_us = turn * 100_000;
            order.note_read(&last, reads[at].at_us, last.took_us);
            change(&mut reads[at]);
            last.client
        }))
    }

    #[test]
    fn clients_take_turns_although_each_turn_reads_only_one_socket() {
        // An I/O worker does not see how long the main thread needs for a read.
        let read = |client, at_us| LastRead { client, at_us, bytes: 9, ..LastRead::default() };
        let reads = Vec::from_iter((0..500).map(|at| read(u64::from(at == 499), at)));
        assert_eq!(first_clients(reads, |_| ()), [0, 1, 0, 1, 0, 1]);
    }

    #[test]
    fn clients_take_turns_although_sockets_change_their_kind_with_their_read() {
        let read = |at_us| {
            let client = u64::from(at_us == 499);
            LastRead { client, at_us, bytes: 9, credit: 45, ..LastRead::default() }
        };
        let spend_credit = |read: &mut LastRead| read.credit *= read.client as usize;
        assert!(first_clients((0..500).map(read).collect(), spend_credit)[..4].contains(&1));
    }

    #[test]
    fn client_with_one_slow_read_waits_for_no_pass_over_the_sockets_of_another() {
        let read = |at_us| {
            let client = u64::from(at_us == 499);
            LastRead { client, at_us, took_us: 20_000, bytes: 9, ..LastRead::default() }
        };
        assert_eq!(first_clients((0..500).map(read).collect(), |_| ()), [0, 1, 0, 1, 0, 1]);
    }

    #[test]
    fn order_forgets_clients_that_no_longer_wait() {
        let mut order = InputOrder::default();
        for client in 0..10_000 {
            let (last, ()) = order.sort(vec![(LastRead { client, ..LastRead::default() }, ())])[0];
            order.note_read(&last, client, 1);
        }
        assert!(order.groups.len() <= IDLE_GROUPS_MAX + 2);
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
            for (last, expected) in in_reading_order(sockets) {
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
            let order = in_reading_order((0..1_000).map(|at| (read(at), at)).collect());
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
            let order = in_reading_order(flood.chain([(modest, 999)]).collect());
            assert_eq!(order.take(2).any(|(_, at)| at == 999), passes);
        }
    }

    #[test]
    fn new_socket_passes_thousands_that_have_been_read() {
        let read =
            |at| LastRead { at_us: at, bytes: 150, bytes_per_call: 150, ..LastRead::default() };
        let new = LastRead { at_us: 5_000, ..LastRead::default() };
        let sockets = (0..5_000).map(read).chain([new]).zip(0..).collect();
        assert!(in_reading_order::<u32>(sockets).take(2).any(|(_, at)| at == 5_000));
    }

    #[test]
    fn probe_passes_thousands_of_new_sockets_with_long_input() {
        let new = |at_us, arrived| LastRead {
            client: at_us,
            at_us,
            arrived_bytes: Some(arrived),
            ..LastRead::default()
        };
        let sockets =
            (0..2_000).map(|at| new(at, 2_800)).chain([new(2_000, 90)]).zip(0..).collect();
        assert!(in_reading_order::<u32>(sockets).take(2).any(|(_, at)| at == 2_000));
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
        assert!(in_reading_order::<u32>(sockets).take(2).any(|(_, at)| at == 500));
    }

    #[test]
    fn small_call_is_first_in_one_of_two_turns_beside_much_unfinished_input() {
        let modest = LastRead { at_us: 5_000, bytes: 9, bytes_per_call: 9, ..LastRead::default() };
        for (header_bytes, body_bytes) in [(500_000, 0), (0, 500_000)] {
            let unfinished = Unfinished { header_bytes, body_bytes };
            let flood = (1..600).map(|client| LastRead { client, at_us: 0, unfinished, ..modest });
            assert_eq!(first_clients(flood.chain([modest]).collect(), |_| ()), [1, 0, 2, 0, 3, 0]);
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

//! When checkpoints begin, how fast they write, and when they throttle clients.

use super::*;
use crate::store::{MemoryDisk, Op, Options, Tree};
use std::ops::Range;

const MIB: usize = 1 << 20;

struct Fixture {
    disk: MemoryDisk,
    store: Store,
    policy: CheckpointPolicy,
    mark: u64,
    now_ms: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let disk = MemoryDisk::new(1 << 30, &Options::default());
        let store = disk.open().unwrap();
        Fixture { disk, store, policy: CheckpointPolicy::new(0), mark: 0, now_ms: 0 }
    }

    fn write(&mut self, mib: usize) {
        for _ in 0..mib {
            self.mark += 1;
            let key = self.mark.to_be_bytes();
            self.store.put(Tree(0), &key, &vec![7; MIB], false).unwrap();
        }
        self.store.commit(self.mark);
    }

    /// Writes enough keys to fill one MiB of leaf pages for each number in `mib`. The same number always gives the
    /// same keys, so repeating `put(0..10)` overwrites the same 10 MiB.
    fn put(&mut self, mib: Range<u64>) {
        const PER_MIB: u64 = 128 * 4;
        for key in mib.start * PER_MIB..mib.end * PER_MIB {
            self.store.put(Tree(1), &key.to_be_bytes(), &[7; 2000], false).unwrap();
        }
        self.mark += 1;
        self.store.commit(self.mark);
    }

    fn is_choked(&self) -> bool {
        self.policy.is_choked(&self.store)
    }

    /// Lets the checkpoint policy start or advance a checkpoint, and executes the disk operations that its rate
    /// limit allows. Returns the MiB written. `idle` means that no client is writing.
    fn run(&mut self, idle: bool) -> usize {
        self.policy.run(&mut self.store, self.now_ms, idle);
        let mut bytes = 0;
        while self.policy.permits(&self.store) {
            let Some((id, op)) = self.store.next_op() else { break };
            if let Op::Write { data, .. } = &op {
                bytes += data.len();
            }
            self.disk.apply(&op);
            self.store.op_done(id);
            if !self.store.checkpoint_running() {
                self.policy.finished(self.now_ms);
            }
        }
        bytes / MIB
    }
}

#[test]
fn checkpoint_writes_are_spread_over_time() {
    let mut fixture = Fixture::new();
    fixture.write(32);
    let ticket = fixture.policy.request_run();
    let mut written = fixture.run(false);
    assert_eq!(written, 0);
    for tenth in 1..10 {
        fixture.now_ms = SPREAD_MS / 10 * tenth;
        written += fixture.run(false);
        let due = 32 * tenth as usize / 10;
        assert!(due.abs_diff(written) < 3, "{written} MiB at {tenth} tenths");
        assert!(!fixture.policy.is_past(ticket));
    }
    fixture.now_ms = SPREAD_MS;
    fixture.run(false);
    assert!(fixture.policy.is_past(ticket));
}

#[test]
fn long_iteration_hands_out_more_writes_unless_earlier_ones_are_in_flight() {
    let mut fixture = Fixture::new();
    fixture.write(32);
    fixture.policy.request_run();
    for now_ms in [0, 100] {
        fixture.now_ms = now_ms;
        fixture.run(false);
    }
    let Fixture { store, policy, now_ms, .. } = &mut fixture;
    policy.hurry();
    let mut in_flight = Vec::new();
    let kib = [(1, true), (4, false), (4, true), (100, true)].map(|(turn_ms, is_written)| {
        in_flight.extract_if(.., |_| is_written).for_each(|id| store.op_done(id));
        *now_ms += turn_ms;
        policy.run(store, *now_ms, false);
        let mut bytes = 0;
        while let Some((id, Op::Write { data, .. })) = store.next_op() {
            bytes += data.len();
            in_flight.push(id);
        }
        bytes >> 10
    });
    assert_eq!(kib, [256, 0, 1_024, 2_048]);
}

#[test]
fn checkpoint_that_is_far_behind_hands_out_the_most_writes_in_each_iteration() {
    let mut fixture = Fixture::new();
    fixture.write(32);
    fixture.policy.request_run();
    for now_ms in [0, 100] {
        fixture.now_ms = now_ms;
        fixture.run(false);
    }
    fixture.write(60);
    fixture.policy.run(&mut fixture.store, fixture.now_ms + 1, false);
    assert_eq!(std::iter::from_fn(|| fixture.store.next_op()).count(), 2_048 / 64);
}

#[test]
fn checkpoint_speeds_up_as_more_pages_get_dirty() {
    let mut fixture = Fixture::new();
    fixture.write(32);
    fixture.policy.request_run();
    fixture.run(false);
    fixture.write(16);
    let written = fixture.run(false);
    assert!((15..18).contains(&written), "{written} MiB for half of what may get dirty");
    fixture.write(17);
    fixture.run(false);
    assert!(!fixture.store.checkpoint_running());
}

#[test]
fn writers_wait_if_the_log_gets_far_ahead_of_the_checkpoint() {
    let mut fixture = Fixture::new();
    fixture.write(8);
    fixture.policy.request_run();
    fixture.run(false);
    fixture.now_ms = SPREAD_MS / 2;
    assert_eq!(fixture.run(false), 4);
    fixture.policy.applied(REPLAY_BYTES as usize / 8 * 9, 0, 0);
    assert!(!fixture.is_choked());
    fixture.policy.applied(REPLAY_BYTES as usize / 4, 0, 0);
    assert!(fixture.is_choked());
    fixture.run(false);
    assert!(!fixture.is_choked());
}

#[test]
fn small_memory_budget_starts_checkpoints_and_holds_back_writers_sooner() {
    for (limit_mib, is_small) in [(1_024, false), (256, true)] {
        let mut fixture = Fixture::new();
        fixture.policy.memory.limit_bytes = limit_mib << 20;
        fixture.write(12);
        fixture.run(false);
        assert_eq!((fixture.store.checkpoint_running(), fixture.is_choked()), (is_small, false));
        fixture.write(8);
        assert_eq!(fixture.is_choked(), is_small);
    }
}

#[test]
fn small_memory_budget_holds_back_nothing_on_a_full_disk() {
    let mut fixture = Fixture::new();
    fixture.policy.memory.limit_bytes = 128 << 20;
    fixture.write(60);
    assert!(fixture.is_choked() && !fixture.policy.allows_background_work(&fixture.store));
    fixture.policy.run(&mut fixture.store, 0, false);
    let (id, _) = fixture.store.next_op().unwrap();
    fixture.store.no_space(id);
    assert!(!fixture.is_choked() && fixture.policy.allows_background_work(&fixture.store));
}

/// A lower limit would stop all writers until the checkpoint has written the difference.
#[test]
fn limit_on_dirty_pages_never_falls_during_a_checkpoint() {
    let mut fixture = Fixture::new();
    fixture.put(0..1);
    fixture.write(45);
    fixture.run(false);
    fixture.put(0..1);
    let mut limits = Vec::new();
    for _ in 0..24 {
        limits.push(fixture.policy.total(&fixture.store));
        fixture.write(1);
    }
    assert!(fixture.store.checkpoint_running() && limits.is_sorted(), "{limits:?}");
}

#[test]
fn long_log_starts_and_speeds_up_a_checkpoint_with_few_dirty_pages() {
    let mut fixture = Fixture::new();
    fixture.write(8);
    fixture.policy.applied(REPLAY_BYTES as usize - 1, 0, 0);
    fixture.run(false);
    assert!(!fixture.store.checkpoint_running());
    fixture.policy.applied(1, 0, 0);
    assert_eq!(fixture.run(false), 0);
    fixture.policy.applied(REPLAY_BYTES as usize / 4, 0, 0);
    assert_eq!(fixture.run(false), 4);
    fixture.policy.applied(REPLAY_BYTES as usize / 4, 0, 0);
    fixture.run(false);
    assert!(fixture.store.is_durable());
}

#[test]
fn checkpoint_starts_earlier_for_inserts_than_for_overwrites() {
    let mut fixture = Fixture::new();
    let mib = |fixture: &Fixture| fixture.store.dirty_bytes() / MIB as u64;
    fixture.put(0..20);
    fixture.policy.hurry();
    fixture.run(true);
    let mut fixture = Fixture { policy: CheckpointPolicy::new(0), ..fixture };
    fixture.put(20..58);
    fixture.policy.run(&mut fixture.store, 0, false);
    assert!(!fixture.store.checkpoint_running() && mib(&fixture) < 40);
    fixture.put(58..62);
    fixture.policy.run(&mut fixture.store, 0, false);
    assert!(fixture.store.checkpoint_running() && mib(&fixture) >= 40);
    fixture.now_ms = SPREAD_MS;
    fixture.run(false);
    assert_eq!((mib(&fixture), fixture.store.rewritten_bytes()), (0, 0));

    // The first 4 MiB are rewritten, so a checkpoint now needs sixteen times as many dirty bytes.
    fixture.put(0..4);
    let changed = fixture.store.rewritten_bytes();
    fixture.put(0..4);
    assert_eq!(fixture.store.rewritten_bytes(), changed, "they were dirty already");
    fixture.put(62..116);
    fixture.policy.run(&mut fixture.store, fixture.now_ms, false);
    assert!(!fixture.store.checkpoint_running() && (54..64).contains(&mib(&fixture)));
    fixture.put(116..142);
    fixture.policy.run(&mut fixture.store, fixture.now_ms, false);
    assert!(fixture.store.checkpoint_running());
    fixture.now_ms += SPREAD_MS;
    fixture.run(false);

    // If more than one page in sixteen is rewritten, the higher bounds apply.
    fixture.put(0..10);
    fixture.put(142..230);
    fixture.policy.run(&mut fixture.store, fixture.now_ms, false);
    assert!(!fixture.store.checkpoint_running() && (92..104).contains(&mib(&fixture)));
    fixture.put(230..242);
    fixture.policy.run(&mut fixture.store, fixture.now_ms, false);
    assert!(fixture.store.checkpoint_running());
}

#[test]
fn large_checkpoint_does_not_throttle_clients_while_the_disk_keeps_up() {
    let mut fixture = Fixture::new();
    fixture.write(128);
    fixture.policy.run(&mut fixture.store, 0, false);
    for _ in 0..120 {
        fixture.write(1);
        fixture.run(false);
        assert!(!fixture.is_choked());
    }
}

#[test]
fn outdated_pages_kept_only_for_readers_do_not_count_as_dirty() {
    let mut fixture = Fixture::new();
    fixture.put(0..10);
    let reader = fixture.store.read_view();
    fixture.put(0..10);
    let (dirty, kept) = (fixture.store.dirty_bytes(), fixture.store.kept_bytes());
    assert!(dirty.abs_diff(10 << 20) < 1 << 20, "{dirty}");
    assert!(kept.abs_diff(10 << 20) < 1 << 20, "{kept}");
    fixture.policy.hurry();
    fixture.run(true);
    assert_eq!((fixture.store.dirty_bytes(), fixture.store.kept_bytes()), (0, kept));
    drop(reader);
    while fixture.store.kept_bytes() > 0 {
        fixture.store.let_go();
    }
}

#[test]
fn pages_that_readers_keep_throttle_writes_and_are_written_at_once_while_memory_is_tight() {
    for (used_mib, is_written) in [(100, false), (200, true)] {
        let mut fixture = Fixture::new();
        fixture.policy.memory = MemoryBudget { limit_bytes: 256 << 20, used_bytes: used_mib << 20 };
        let _readers = Vec::from_iter((0..12).map(|_| {
            fixture.put(0..4);
            fixture.store.read_view()
        }));
        assert!(fixture.store.kept_bytes() > 43 << 20);
        assert_eq!(fixture.is_choked(), is_written);
        fixture.run(false);
        assert_eq!(fixture.store.kept_bytes() < 1 << 20, is_written);
    }
}

/// Compaction and defragmentation change the store without advancing the applied index. Their changes must still
/// trigger a checkpoint. Otherwise they would pause forever once they have dirtied too many pages.
#[test]
fn background_changes_are_checkpointed_even_without_client_writes() {
    for (mib, after_ms) in [(1, INTERVAL_MS), (130, 0)] {
        let mut fixture = Fixture::new();
        fixture.write(1);
        fixture.policy.request_run();
        fixture.run(true);
        fixture.now_ms += SPREAD_MS;
        fixture.run(true);
        assert!(fixture.store.is_durable());
        assert_eq!(fixture.policy.next_deadline(&fixture.store, fixture.now_ms), u64::MAX);
        let value = vec![7; mib * MIB];
        fixture.store.put(Tree(1), b"in the background", &value, false).unwrap();
        fixture.store.commit(fixture.mark);
        assert_eq!(fixture.store.committed_mark(), fixture.store.durable_mark());
        assert_eq!(fixture.policy.allows_background_work(&fixture.store), mib == 1);
        fixture.now_ms += after_ms;
        assert!(fixture.policy.next_deadline(&fixture.store, fixture.now_ms) < u64::MAX);
        fixture.run(true);
        fixture.now_ms += SPREAD_MS;
        fixture.run(true);
        assert!(
            fixture.store.is_durable() && fixture.policy.allows_background_work(&fixture.store),
            "{mib} MiB"
        );
    }
}

#[test]
fn writes_are_throttled_to_the_speed_of_the_disk() {
    let mut fixture = Fixture::new();
    fixture.write(40);
    fixture.policy.run(&mut fixture.store, 0, false);
    fixture.write(30);
    assert!(fixture.store.checkpoint_running() && !fixture.is_choked());
    fixture.write(3);
    assert!(fixture.is_choked(), "nothing has been written");
    // Each MiB that is written admits some new writes, but not an unlimited amount.
    fixture.policy.run(&mut fixture.store, 0, false);
    let mut let_in = 0;
    for _ in 0..16 {
        for _ in 0..16 {
            let (id, op) = fixture.store.next_op().unwrap();
            fixture.disk.apply(&op);
            fixture.store.op_done(id);
        }
        while !fixture.is_choked() {
            fixture.write(1);
            let_in += 1;
        }
    }
    assert!((8..32).contains(&let_in), "{let_in} MiB for about 16");
}

#[test]
fn checkpoint_of_one_huge_entry_does_not_block_small_writes() {
    let mut fixture = Fixture::new();
    fixture.put(0..200);
    fixture.policy.run(&mut fixture.store, 0, false);
    let mut writes = 0_u64;
    while let Some((id, op)) = fixture.store.next_op() {
        writes += u64::from(matches!(op, Op::Write { .. }));
        fixture.disk.apply(&op);
        fixture.store.op_done(id);
        assert!(writes == 0 || !fixture.is_choked(), "after {writes} writes");
        // Dirty half a page for every eight writes.
        if writes % 8 == 7 {
            fixture.mark += 1;
            fixture.store.put(Tree(2), &fixture.mark.to_be_bytes(), &[7; 4000], false).unwrap();
            fixture.store.commit(fixture.mark);
        }
    }
    assert!(writes > 3_000, "{writes}");
}

/// Writes 400 batches of 1 MiB to the store, faster than the disk can follow, and returns the peak size of the
/// dirty pages in MiB. `place(n)` chooses which MiB of the key space batch `n` writes.
fn most_dirty(fixture: &mut Fixture, mut place: impl FnMut(u64) -> u64) -> u64 {
    let (mut puts, mut most, mut idle) = (0, 0, 0);
    while puts < 400 {
        if !fixture.is_choked() {
            let at = place(puts);
            fixture.put(at..at + 1);
            puts += 1;
            idle = 0;
        }
        most = most.max(fixture.store.dirty_bytes() / MIB as u64);
        fixture.policy.run(&mut fixture.store, fixture.now_ms, false);
        // The disk is an eighth as fast: two writes of 64 KiB per MiB put.
        for _ in 0..2 {
            let next = fixture.policy.permits(&fixture.store).then(|| fixture.store.next_op());
            let Some((id, op)) = next.flatten() else { break };
            fixture.disk.apply(&op);
            fixture.store.op_done(id);
        }
        idle += 1;
        assert!(idle < 1000, "no progress at {most} MiB");
    }
    most
}

#[test]
fn dirty_pages_stay_bounded_on_a_slow_disk() {
    let mut fixture = Fixture::new();
    let most = most_dirty(&mut fixture, |puts| puts);
    assert!((64..76).contains(&most), "{most} MiB of new pages");
    fixture.policy.request_run();
    fixture.now_ms += SPREAD_MS;
    fixture.run(true);
    let most = most_dirty(&mut fixture, |puts| puts * 7 % 400);
    assert!((136..148).contains(&most), "{most} MiB of pages that were written before");
}

#[test]
fn large_store_allows_more_dirty_pages_when_pages_are_rewritten() {
    let mut fixture = Fixture::new();
    fixture.policy.large_bytes = 0;
    fixture.policy.set_memory(8 * (50 << 20));
    let most = most_dirty(&mut fixture, |puts| puts);
    assert!(most < 76, "{most} MiB of new pages");
    fixture.policy.request_run();
    fixture.now_ms += SPREAD_MS;
    fixture.run(true);
    let most = most_dirty(&mut fixture, |puts| puts * 7 % 400);
    assert!((186..198).contains(&most), "{most} MiB of pages that were written before");
}

#[test]
fn clients_are_throttled_before_proposals_are_rejected() {
    let mut fixture = Fixture::new();
    let is_overrun = |fixture: &Fixture| fixture.policy.is_overrun(&fixture.store);
    fixture.put(0..60);
    fixture.policy.run(&mut fixture.store, fixture.now_ms, false);
    assert!(fixture.store.checkpoint_running() && !fixture.is_choked() && !is_overrun(&fixture));
    fixture.put(60..80);
    assert!(fixture.is_choked() && !is_overrun(&fixture));
    fixture.put(80..104);
    assert!(fixture.is_choked() && is_overrun(&fixture));
    fixture.policy.request_run();
    fixture.now_ms += SPREAD_MS;
    fixture.run(true);
    fixture.run(true);
    assert!(!fixture.is_choked() && !is_overrun(&fixture));
}

#[test]
fn background_work_pauses_at_its_dirty_page_limit() {
    let mut fixture = Fixture::new();
    fixture.write(32);
    fixture.policy.request_run();
    fixture.policy.run(&mut fixture.store, 0, false);
    fixture.write(62);
    assert!(fixture.policy.allows_background_work(&fixture.store));
    fixture.write(3);
    assert!(!fixture.policy.allows_background_work(&fixture.store));
}

#[test]
fn requested_checkpoints_are_retried_after_a_full_disk() {
    let mut fixture = Fixture::new();
    fixture.write(8);
    let first = fixture.policy.request_run();
    fixture.policy.run(&mut fixture.store, 0, true);
    let (id, op) = fixture.store.next_op().unwrap();
    assert!(matches!(op, Op::Grow { .. }));
    let second = fixture.policy.request_run();
    fixture.store.no_space(id);
    fixture.policy.postponed(0);
    assert_eq!(fixture.run(true), 0, "the retry must wait");
    fixture.now_ms = RETRY_MS;
    fixture.policy.hurry();
    fixture.run(true);
    assert!(fixture.policy.is_past(first) && fixture.policy.is_past(second));
    assert_eq!(fixture.store.durable_mark(), fixture.mark);
}

#[test]
fn checkpoint_that_fits_in_the_file_succeeds_on_a_full_disk() {
    let mut fixture = Fixture::new();
    fixture.write(8);
    fixture.policy.hurry();
    fixture.run(true);
    let file = fixture.store.file_len();
    // Less than the reserve is left now, so the store tries to grow the file, and fails.
    let reserve = fixture.store.reserve_bytes();
    while fixture.store.extent_bytes() + reserve / 2 < file {
        fixture.mark += 1;
        fixture.store.put(Tree(0), &fixture.mark.to_be_bytes(), &[7; 9000], false).unwrap();
    }
    fixture.store.commit(fixture.mark);
    fixture.policy.request_run();
    fixture.policy.run(&mut fixture.store, 0, true);
    let (id, op) = fixture.store.next_op().unwrap();
    assert!(matches!(op, Op::Grow { .. }));
    fixture.store.no_space(id);
    assert!(fixture.store.is_short_of_space() && fixture.store.checkpoint_running());
    fixture.run(true);
    assert_eq!(fixture.store.durable_mark(), fixture.mark);
    assert_eq!(fixture.store.file_len(), file);
}

/// Applies a small entry every 200 ms for `seconds`, and lets `also` add to each one. Returns the seconds in which
/// checkpoints were made.
fn checkpoints_of_light_load(seconds: u64, mut also: impl FnMut(&mut Fixture)) -> Vec<u64> {
    let (mut fixture, mut made) = (Fixture::new(), Vec::new());
    for now_ms in (200..=400_000).step_by(200) {
        fixture.now_ms = now_ms;
        if now_ms <= seconds * 1_000 {
            fixture.mark += 1;
            fixture.store.put(Tree(0), b"lease", &[7; 500], false).unwrap();
            fixture.store.commit(fixture.mark);
            fixture.policy.applied(500, 2_000, now_ms);
            also(&mut fixture);
        }
        let (begun, deadline_ms) =
            (fixture.policy.begun_mark, fixture.policy.next_deadline(&fixture.store, now_ms));
        fixture.run(true);
        if fixture.policy.begun_mark > begun {
            assert!(deadline_ms <= now_ms, "nothing would have woken the member");
            made.push(now_ms / 1_000);
        }
    }
    made
}

#[test]
fn light_load_postpones_checkpoints_until_it_ends_or_for_three_minutes() {
    assert_eq!(checkpoints_of_light_load(400, |_| {}), [180, 360]);
    assert_eq!(checkpoints_of_light_load(25, |_| {}), [35]);
}

#[test]
fn checkpoint_is_not_postponed_if_replay_would_be_long_or_pages_wait_to_be_reused() {
    let reasons: [fn(&mut Fixture); 4] = [
        |it| it.policy.applied(LIGHT_BYTES as usize, 0, it.now_ms),
        |it| it.policy.applied(0, LIGHT_COST, it.now_ms),
        |it| it.write(LIGHT_BYTES as usize / MIB),
        |it| it.policy.compacted(),
    ];
    for reason in reasons {
        let once = |it: &mut Fixture| _ = (it.now_ms == 30_000).then(|| reason(it));
        assert_eq!(checkpoints_of_light_load(400, once), [30, 210, 390]);
    }
}

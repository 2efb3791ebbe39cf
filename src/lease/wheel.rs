//! A hierarchical timing wheel. It holds integer tokens, each due at a time in milliseconds.
//!
//! ```text
//! level 0    64 slots of     1 ms   one token list per millisecond of the current 64 ms
//! level 1    64 slots of    64 ms
//! level 2    64 slots of     4 s
//!  ...
//! level 7    64 slots of   139 years
//! ```
//!
//! A time is treated as eight digits of six bits. A token is stored on the level of the highest digit in which its time
//! differs from the wheel's time, in the slot for that digit. When the wheel's time enters a slot of a higher level,
//! the tokens in that slot cascade down, each to the level of its next differing digit.
//!
//! Invariants:
//! - On each level, tokens are only in slots at or after the wheel's current digit: slots never wrap around.
//! - The current slot of a higher level is being emptied, and nothing is inserted into it.
//!
//! Inserting and removing cost a few instructions, and a token cascades at most seven times. The caller limits the
//! moves per call, so that a million tokens in one slot do not block the thread.

/// The null link in the linked lists of timers: no timer has this ID.
const NONE: u32 = u32::MAX;
/// The value of `Node::slot` for a timer that is not scheduled in the wheel.
const NO_SLOT: u16 = u16::MAX;

const DIGIT_BITS: u32 = 6;
const SLOTS: usize = 1 << DIGIT_BITS;
const LEVELS: usize = 8;
/// The latest time in milliseconds that the timing wheel can represent, about 8,900 years. Later times are clamped to
/// it.
const TIME_MAX: u64 = (1 << (DIGIT_BITS * LEVELS as u32)) - 1;

/// One timer of the timing wheel. It is a node in the circular linked list of the timers that share a slot.
#[derive(Clone, Copy)]
struct Node {
    when_ms: u64,
    prev: u32,
    next: u32,
    slot: u16,
}

pub struct Wheel {
    now_ms: u64,
    /// The timers, indexed by their integer ID (`token`).
    nodes: Vec<Node>,
    /// The ID of the first timer in each slot's linked list, indexed by `wheel level * SLOTS + slot within that level`.
    heads: Box<[u32; LEVELS * SLOTS]>,
    /// For each level of the hierarchical timing wheel, a bitmap of the slots that contain timers.
    occupied: [u64; LEVELS],
}

impl Wheel {
    pub fn new(now_ms: u64) -> Wheel {
        Wheel {
            now_ms: now_ms.min(TIME_MAX),
            nodes: Vec::new(),
            heads: Box::new([NONE; LEVELS * SLOTS]),
            occupied: [0; LEVELS],
        }
    }

    /// Schedules a timer with the ID `token`, which must not be scheduled already. IDs should be small, because memory
    /// grows with the largest one.
    pub fn insert(&mut self, token: u32, when_ms: u64) {
        let index = token as usize;
        if index >= self.nodes.len() {
            let free = Node { when_ms: 0, prev: NONE, next: NONE, slot: NO_SLOT };
            self.nodes.resize(index + 1, free);
        }
        assert!(self.nodes[index].slot == NO_SLOT, "token {token} is in the wheel");
        // A time in the past goes into the current slot, because earlier slots are never visited again.
        let place_ms = when_ms.clamp(self.now_ms, TIME_MAX);
        // The highest differing bit selects the level. `| 1` keeps `ilog2` from panicking when the times are equal.
        let level = ((place_ms ^ self.now_ms) | 1).ilog2() / DIGIT_BITS;
        let slot = level as usize * SLOTS + digit(place_ms, level);
        let first = self.heads[slot];
        let (prev, next) = if first == NONE {
            self.heads[slot] = token;
            self.occupied[level as usize] |= 1 << digit(place_ms, level);
            (token, token)
        } else {
            // Append at the tail, so that tokens with the same time pop in insertion order.
            let last = self.nodes[first as usize].prev;
            self.nodes[last as usize].next = token;
            self.nodes[first as usize].prev = token;
            (last, first)
        };
        self.nodes[index] = Node { when_ms, prev, next, slot: slot as u16 };
    }

    /// Cancels the timer with the ID `token`. Returns false if it is not scheduled.
    pub fn remove(&mut self, token: u32) -> bool {
        let Some(node) = self.nodes.get_mut(token as usize) else { return false };
        let Node { prev, next, slot, .. } = *node;
        if slot == NO_SLOT {
            return false;
        }
        node.slot = NO_SLOT;
        let slot = usize::from(slot);
        // The list is circular, so a token that is its own successor is the only one in its slot.
        if next == token {
            self.heads[slot] = NONE;
            self.occupied[slot / SLOTS] &= !(1 << (slot % SLOTS));
        } else {
            self.nodes[prev as usize].next = next;
            self.nodes[next as usize].prev = prev;
            if self.heads[slot] == token {
                self.heads[slot] = next;
            }
        }
        true
    }

    /// The time at which the timer with the ID `token` is due. `None` if it is not scheduled.
    pub fn when_ms(&self, token: u32) -> Option<u64> {
        self.nodes.get(token as usize).filter(|node| node.slot != NO_SLOT).map(|node| node.when_ms)
    }

    /// Removes the earliest timer that is due at `now_ms`, and returns its ID. `moves` is a work budget: it is
    /// decremented for each timer that moves down to a finer level of the wheel. Once it is 0, this may return `None`
    /// although a timer is due.
    pub fn pop(&mut self, now_ms: u64, moves: &mut u32) -> Option<u32> {
        loop {
            let Some((slot, start_ms)) =
                self.earliest().filter(|&(_, start_ms)| start_ms <= now_ms)
            else {
                // No occupied slot starts by `now_ms`, so the wheel can jump there without passing a token.
                self.now_ms = self.now_ms.max(now_ms.min(TIME_MAX));
                return None;
            };
            // A slot that is being emptied may have started before the wheel's time.
            self.now_ms = self.now_ms.max(start_ms);
            let token = self.heads[slot];
            // A slot of level 0 spans one millisecond, so all its tokens are due.
            if slot < SLOTS {
                self.remove(token);
                return Some(token);
            }
            *moves = moves.checked_sub(1)?;
            let when_ms = self.nodes[token as usize].when_ms;
            // The wheel's time is now inside this slot, so the token lands on a lower level.
            self.remove(token);
            self.insert(token, when_ms);
        }
    }

    /// The time in milliseconds at which the caller should next check for due timers with `pop`. No timer is due before
    /// then. `pop` may find none even then, if it only has to move timers to a finer level of the timing wheel.
    pub fn next_deadline(&self) -> Option<u64> {
        self.earliest().map(|(_, start_ms)| start_ms)
    }

    /// Returns the index and start time of the earliest slot that contains timers. On a tie the coarsest level of the
    /// wheel wins, because its timers were inserted before those on finer levels.
    fn earliest(&self) -> Option<(usize, u64)> {
        let mut earliest = None;
        for (level, occupied) in self.occupied.iter().enumerate() {
            let own = digit(self.now_ms, level as u32);
            // Slots never wrap around, so the shift drops no occupied slot.
            let ahead = occupied >> own;
            if ahead == 0 {
                continue;
            }
            let digit = own + ahead.trailing_zeros() as usize;
            let shift = DIGIT_BITS * level as u32;
            // The slot starts at the wheel's higher digits, followed by its own digit and zeros.
            let before = self.now_ms >> shift >> DIGIT_BITS << DIGIT_BITS;
            let start_ms = (before | digit as u64) << shift;
            if earliest.is_none_or(|(_, so_far_ms)| start_ms <= so_far_ms) {
                earliest = Some((level * SLOTS + digit, start_ms));
            }
        }
        earliest
    }
}

fn digit(time_ms: u64, level: u32) -> usize {
    (time_ms >> (DIGIT_BITS * level)) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use seeded::Random;
    use std::collections::BTreeMap;

    use super::*;

    /// Returns a random duration in milliseconds. All orders of magnitude are equally likely.
    fn span_ms(random: &mut Random) -> u64 {
        let bits = random.below(44);
        random.below(1 << bits)
    }

    /// Pops all due timers from the timing wheel and from the reference model, and checks that they are the same.
    fn pop_all(
        wheel: &mut Wheel,
        model: &mut BTreeMap<(u64, u32), ()>,
        now_ms: u64,
        moves_max: u32,
    ) {
        let mut due_ms = 0;
        loop {
            let mut moves = moves_max;
            match wheel.pop(now_ms, &mut moves) {
                Some(token) => {
                    let when_ms = wheel.nodes[token as usize].when_ms;
                    assert!(
                        when_ms >= due_ms && when_ms <= now_ms,
                        "the earliest first, and none too early"
                    );
                    due_ms = when_ms;
                    assert!(model.remove(&(when_ms, token)).is_some());
                }
                None if moves == 0 && wheel.next_deadline().is_some_and(|at| at <= now_ms) => {}
                None => break,
            }
        }
        if let Some((&(when_ms, _), ())) = model.first_key_value() {
            assert!(when_ms > now_ms, "a due token was not popped");
            let deadline = wheel.next_deadline().expect("the wheel is not empty");
            assert!(deadline <= when_ms && deadline > now_ms);
        } else {
            assert_eq!(wheel.next_deadline(), None);
        }
    }

    #[test]
    fn the_wheel_agrees_with_a_sorted_map() {
        for seed in 0..30 {
            let mut rng = Random::new(seed);
            let mut now_ms = span_ms(&mut rng);
            let mut wheel = Wheel::new(now_ms);
            let mut model = BTreeMap::new();
            for _ in 0..3000 {
                let token = rng.below(300) as u32;
                match rng.below(8) {
                    0..4 => {
                        // Never in the past, so that tokens are popped in the order of their times.
                        let when_ms = now_ms + span_ms(&mut rng);
                        if let Some(before_ms) = wheel.when_ms(token) {
                            assert!(model.remove(&(before_ms, token)).is_some());
                            assert!(wheel.remove(token));
                        }
                        wheel.insert(token, when_ms);
                        model.insert((when_ms, token), ());
                    }
                    4 => {
                        let before_ms = wheel.when_ms(token);
                        assert_eq!(wheel.remove(token), before_ms.is_some());
                        if let Some(before_ms) = before_ms {
                            assert!(model.remove(&(before_ms, token)).is_some());
                        }
                    }
                    kind => {
                        now_ms += if kind == 5 { rng.below(200) } else { span_ms(&mut rng) / 64 };
                        let moves_max = if rng.below(2) == 0 { 1 } else { 1000 };
                        pop_all(&mut wheel, &mut model, now_ms, moves_max);
                    }
                }
            }
            pop_all(&mut wheel, &mut model, u64::MAX >> 8, 5);
            assert!(model.is_empty());
        }
    }

    #[test]
    fn timer_due_in_the_past_fires_immediately() {
        let mut wheel = Wheel::new(1_000_000);
        wheel.insert(3, 5);
        assert_eq!(wheel.next_deadline(), Some(1_000_000));
        assert_eq!(wheel.pop(1_000_000, &mut 0), Some(3));
    }

    #[test]
    fn timer_beyond_the_wheels_range_fires_at_the_latest_representable_time() {
        let mut wheel = Wheel::new(0);
        wheel.insert(0, u64::MAX);
        assert_eq!(wheel.pop(TIME_MAX - 1, &mut 100), None);
        assert_eq!(wheel.pop(u64::MAX, &mut 100), Some(0));
        wheel.insert(0, u64::MAX);
        assert_eq!(wheel.pop(u64::MAX, &mut 100), Some(0));
    }

    #[test]
    fn many_timers_in_one_wheel_slot_are_processed_over_several_calls() {
        let mut wheel = Wheel::new(0);
        for token in 0..1000 {
            wheel.insert(token, 70_000 + u64::from(token));
        }
        let (mut popped, mut calls) = (0, 0);
        while popped < 1000 {
            let mut moves = 100;
            while wheel.pop(80_000, &mut moves).is_some() {
                popped += 1;
            }
            calls += 1;
        }
        assert!((10..=60).contains(&calls), "{calls} calls");
    }

    #[test]
    fn timers_due_at_the_same_time_fire_in_insertion_order() {
        let mut wheel = Wheel::new(0);
        for token in [5, 1, 9, 3] {
            wheel.insert(token, 5000);
        }
        assert!(wheel.remove(9));
        let popped: Vec<u32> = std::iter::from_fn(|| wheel.pop(5000, &mut 100)).collect();
        assert_eq!(popped, [5, 1, 3]);
    }
}

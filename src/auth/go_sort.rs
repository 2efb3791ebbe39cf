//! The order in which etcd keeps the permissions of a role that begin at the same key.
//!
//! etcd appends a new permission, and sorts with `sort.Sort` of Go. In Go 1.24 to 1.27 that is a pattern-defeating quicksort
//! (Peters, 2021), which does not keep the order of equal keys. That order decides which permission a later grant changes,
//! so it must be the same in a cluster with etcd members. This module has the steps that such a list reaches. It lacks the
//! heapsort that follows four to six uneven splits: a search for the worst lists stayed three splits short of that.

use std::ops::RangeInclusive;

/// The lengths for which the sort is not stable. Other lists that are sorted up to their last item get an insertion sort.
pub const UNSTABLE: RangeInclusive<usize> = 13..=49;

/// Sorts `items`, of which only the last one may be out of place.
pub fn sort<T, K: Ord + Clone>(items: &mut [T], key: impl Fn(&T) -> K) {
    if !UNSTABLE.contains(&items.len()) {
        return items.sort_by_key(key);
    }
    quicksort(items, &key, None);
}

/// No item is less than `floor`.
fn quicksort<T, K: Ord + Clone>(mut items: &mut [T], key: &impl Fn(&T) -> K, mut floor: Option<K>) {
    let (mut was_even, mut was_split) = (true, true);
    while UNSTABLE.contains(&items.len()) {
        if !was_even {
            shuffle_middle(items);
        }
        let quarter = items.len() / 4;
        let mut samples = [quarter, 2 * quarter, 3 * quarter];
        samples.sort_by_key(|at| key(&items[*at]));
        if was_even && was_split && items.is_sorted_by_key(key) {
            return;
        }
        let pivot = key(&items[samples[1]]);
        items.swap(0, samples[1]);
        if floor.as_ref().is_some_and(|floor| pivot <= *floor) {
            // The items that equal the pivot are the least ones, so they are done.
            let (equal, _) = split(&mut items[1..], |it| key(it) <= pivot);
            items = &mut items[1 + equal..];
            continue;
        }
        let less;
        (less, was_split) = split(&mut items[1..], |it| key(it) < pivot);
        items.swap(0, less);
        let least_len = items.len() / 8;
        let (left, right) = items.split_at_mut(less);
        let [mut short, mut long] = [(left, floor), (&mut right[1..], Some(pivot))];
        // The right side counts with the pivot.
        let lens = [short.0.len(), long.0.len() + 1];
        if lens[0] >= lens[1] {
            std::mem::swap(&mut short, &mut long);
        }
        was_even = lens[0].min(lens[1]) >= least_len;
        quicksort(short.0, key, short.1);
        (items, floor) = long;
    }
    items.sort_by_key(key);
}

/// Moves the items that are `low` to the front. Returns their number, and whether they were there already.
fn split<T>(items: &mut [T], is_low: impl Fn(&T) -> bool) -> (usize, bool) {
    let count = items.iter().filter(|it| is_low(it)).count();
    let (front, back) = items.split_at_mut(count);
    let misplaced = front.iter_mut().filter(|it| !is_low(it));
    let pairs = misplaced.zip(back.iter_mut().rev().filter(|it| is_low(it)));
    let swaps = pairs.map(|(high, low)| std::mem::swap(high, low)).count();
    (count, swaps == 0)
}

/// Exchanges three items in the middle with others, which a xorshift generator picks.
fn shuffle_middle<T>(items: &mut [T]) {
    let (len, mut random) = (items.len(), items.len() as u64);
    let middle = len / 4 * 2;
    for at in middle - 1..=middle + 1 {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        items.swap(at, (random % (2 << len.ilog2())) as usize % len);
    }
}

//! Tests of the whole store.

mod bulk;
mod crash;
mod defrag;
mod disk;
mod mutants;
mod open;
mod read_ahead;
mod read_guards;
mod rot;
mod simulation;
mod trees;

use super::*;
pub use seeded::Random;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::rc::Rc;

/// The expected content of a tree. It maps each key to its value, and to whether range counts include the entry. Keys
/// and values are reference-counted, because the tests clone the map at every commit.
pub type Model = BTreeMap<Rc<[u8]>, (Rc<[u8]>, bool)>;

/// Returns a random key, in one of several formats and lengths. There are few enough possible keys that they repeat.
pub fn random_key(random: &mut Random, space: u64) -> Vec<u8> {
    let number = random.below(space);
    // Long keys, many of which share a prefix.
    match number % 13 {
        5 => {
            return [&vec![b'k'; 3400 + number as usize % 200][..], &number.to_be_bytes()].concat();
        }
        9 => {
            let len =
                if number.is_multiple_of(5) { number * 37 % 20_000 } else { number * 37 % 500 };
            return [&[b'l'; 3600][..], &vec![b'a' + (number % 3) as u8; len as usize]].concat();
        }
        _ => {}
    }
    match number % 7 {
        0 => format!("/registry/pods/namespace-{}/pod-{number}", number % 5).into_bytes(),
        1 => number.to_be_bytes().to_vec(),
        2 => vec![(number % 251) as u8; (number % 40) as usize],
        3 => [&[b'x'; 700][..], &number.to_be_bytes()].concat(),
        4 => vec![b'k'; (number * 37 % 4001) as usize],
        5 => format!("{number}").into_bytes(),
        _ => [&number.to_le_bytes()[..], &[0; 9]].concat(),
    }
}

pub fn random_value(random: &mut Random) -> Vec<u8> {
    let length = match random.below(20) {
        0 => random.below(60_000),
        1 => random.below(5000),
        2..=5 => random.below(1500),
        _ => random.below(60),
    };
    let byte = random.next_u64() as u8;
    (0..length).map(|index| byte.wrapping_add(index as u8)).collect()
}

/// Compares a tree with its model, through every read method.
pub fn assert_equal(view: View<'_>, tree: Tree, model: &Model, random: &mut Random) {
    let mut cursor = view.cursor(tree);
    for (key, (value, is_counted)) in model {
        assert!(cursor.next().unwrap(), "an entry is missing");
        assert_eq!(cursor.key(), &key[..]);
        assert_eq!(cursor.value().unwrap(), &value[..]);
        assert_eq!(cursor.is_counted(), *is_counted);
    }
    assert!(!cursor.next().unwrap() && !cursor.next().unwrap());
    for key in model.keys().rev() {
        assert!(cursor.prev().unwrap());
        assert_eq!(cursor.key(), &key[..]);
    }
    assert!(!cursor.prev().unwrap() && !cursor.prev().unwrap());
    for (key, _) in model.iter().filter(|(_, (_, is_counted))| *is_counted) {
        assert!(cursor.next_counted().unwrap());
        assert_eq!(cursor.key(), &key[..]);
    }
    assert!(!cursor.next_counted().unwrap());
    assert_looked_up(view, tree, model, random);
    let counted = model.values().filter(|(_, is_counted)| *is_counted).count() as u64;
    assert_eq!((view.counted(tree), view.entries(tree)), (counted, model.len() as u64));
    for _ in 0..50 {
        let mut key = random_key(random, 4000);
        if random.one_in(3) {
            key.push(random.next_u64() as u8);
        }
        assert_found(view, tree, model, &key);
    }
}

/// Asserts that the tree agrees with its expected content, `model`, when `key` is looked up, when the entries before
/// `key` are counted, and when a cursor seeks to `key`.
pub fn assert_found(view: View<'_>, tree: Tree, model: &Model, key: &[u8]) {
    let mut cursor = view.cursor(tree);
    assert_eq!(view.get(tree, key).unwrap(), model.get(key).map(|(value, _)| &value[..]));
    let rank = model
        .range::<[u8], _>((Unbounded, Excluded(key)))
        .filter(|(_, (_, is_counted))| *is_counted)
        .count() as u64;
    assert_eq!(view.rank(tree, key).unwrap(), rank);
    let wanted = model.range::<[u8], _>((Included(key), Unbounded)).next().map(|(key, _)| &key[..]);
    assert_eq!(cursor.seek(key).unwrap(), wanted.is_some());
    assert_eq!(cursor.key(), wanted.unwrap_or_default());
    let wanted =
        model.range::<[u8], _>((Included(key), Unbounded)).find(|(_, (_, is_counted))| *is_counted);
    assert_eq!(cursor.seek_counted(key).unwrap(), wanted.is_some());
    assert_eq!(cursor.key(), wanted.map(|(key, _)| &key[..]).unwrap_or_default());
    let wanted =
        model.range::<[u8], _>((Unbounded, Excluded(key))).next_back().map(|(key, _)| &key[..]);
    assert_eq!(cursor.seek_before(key).unwrap(), wanted.is_some());
    assert_eq!(cursor.key(), wanted.unwrap_or_default());
}

/// Checks [`Lookup`] with keys in ascending, descending and random order, with gaps, and with missing keys.
fn assert_looked_up(view: View<'_>, tree: Tree, model: &Model, random: &mut Random) {
    let keys: Vec<&[u8]> = model.keys().map(|key| &key[..]).collect();
    let lookup = view.lookup(tree);
    let expect = |key: &[u8]| {
        let wanted = model.get(key).map(|(value, _)| &value[..]);
        assert_eq!(lookup.get(key).unwrap(), wanted);
    };
    for key in keys.iter().chain(keys.iter().rev()) {
        expect(key);
        if random.one_in(3) {
            expect(&[key, &[random.next_u64() as u8][..]].concat());
        }
    }
    let mut at = 0;
    for _ in 0..keys.len() {
        at += [0, 1, 1, 2, 5, 40, 1000][random.below(7) as usize];
        expect(keys[at % keys.len()]);
    }
    expect(b"");
    expect(&[0xff; 40]);
}

//! Bulk changes give the same result as changing the entries one by one.

use super::*;

/// Builds a store with `keys` random puts, and returns it with a map of its expected content. Most entries are flagged
/// to be included in range counts. If `long` is set, some keys are too long to be stored in full in a tree node.
fn filled(random: &mut Random, keys: u64, long: bool) -> (Store, Model) {
    let disk = MemoryDisk::new(64 << 20, &Options::default());
    let mut store = disk.open().unwrap();
    let mut model = Model::new();
    for _ in 0..keys {
        let number = random.below(keys * 4);
        let mut key = format!("/registry/{}/{number:07}", number % 3).into_bytes();
        if long && number.is_multiple_of(97) {
            key.extend_from_slice(&[b'l'; 4_000]);
        }
        key.extend_from_slice(&[200, (number % 5) as u8]);
        let value = vec![7; random.below(60) as usize];
        let is_counted = random.below(4) > 0;
        store.put(Tree(0), &key, &value, is_counted).unwrap();
        model.insert(key.into(), (value.into(), is_counted));
    }
    store.commit(1);
    (store, model)
}

/// Returns the key of a newer version of the entry `key`. Newer versions sort first, so the result sorts directly
/// before `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    let mut successor = key.to_vec();
    let at = successor.len() - 2;
    successor[at] -= 1;
    successor
}

#[test]
fn bulk_update_gives_the_same_result_as_single_puts() {
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let keys = [3, 300, 4_000][seed as usize % 3];
        let (mut store, mut model) = filled(&mut random, keys, seed % 4 == 3);
        let before = store.read_view();
        let model_before = model.clone();
        let all: Vec<Rc<[u8]>> = model.keys().cloned().collect();
        let from = all[random.below(all.len() as u64) as usize].clone();
        let until = random.one_in(2).then(|| all[random.below(all.len() as u64) as usize].clone());
        let mut at = from.to_vec();
        let mut superseded = 0;
        loop {
            let mut last = Vec::new();
            let swept = store
                .supersede(Tree(0), &at, until.as_deref(), b"gone", &mut |key, value, name| {
                    assert_eq!(&*model[key].0, value);
                    name.extend(successor(key));
                    last = key.to_vec();
                    true
                })
                .unwrap();
            match swept {
                Swept::End => break,
                Swept::Some(count) => {
                    superseded += count;
                    at = last;
                }
                Swept::Long => {
                    let view = store.view();
                    let mut cursor = view.cursor(Tree(0));
                    assert!(cursor.seek_counted(&at).unwrap());
                    let key = cursor.key().to_vec();
                    drop(cursor);
                    assert!(
                        store.put_before(Tree(0), &successor(&key), b"gone", false, &key).unwrap()
                    );
                    superseded += 1;
                    at = key;
                }
            }
        }
        let mut expected = 0;
        for key in all {
            let is_inside = key >= from && until.as_ref().is_none_or(|until| key < *until);
            let entry = model.get_mut(&key).unwrap();
            if is_inside && std::mem::take(&mut entry.1) {
                expected += 1;
                model.insert(successor(&key).into(), (b"gone".as_slice().into(), false));
            }
        }
        assert_eq!(superseded, expected, "seed {seed}");
        assert_equal(store.view(), Tree(0), &model, &mut random);
        store.commit(2);
        store.check().unwrap();
        assert_equal(store.view_at(&before), Tree(0), &model_before, &mut random);
    }
}

#[test]
fn delete_range_removes_exactly_the_keys_in_range() {
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let keys = [3, 300, 4_000][seed as usize % 3];
        let (mut store, mut model) = filled(&mut random, keys, seed % 4 == 3);
        let all: Vec<Rc<[u8]>> = model.keys().cloned().collect();
        let mut bounds = [0, 1].map(|_| all[random.below(all.len() as u64) as usize].clone());
        bounds.sort();
        let [from, until] = bounds;
        let before = model.len();
        model.retain(|key, _| *key < from || *key >= until);
        let deleted = store.delete_range(Tree(0), &from, &until).unwrap();
        assert_eq!(deleted, (before - model.len()) as u64, "seed {seed}");
        assert_equal(store.view(), Tree(0), &model, &mut random);
        store.commit(2);
        store.check().unwrap();
    }
}

#[test]
fn append_gives_the_same_result_as_put() {
    let mut random = Random::new(7);
    let (mut store, mut model) = filled(&mut random, 300, false);
    let mut edge = Store::edge(Tree(0));
    for number in 0..5_000u64 {
        let key = [b"z", &number.to_be_bytes()[..]].concat();
        let value = vec![number as u8; if number % 50 == 0 { 3_000 } else { 20 }];
        store
            .append_with(&mut edge, &key, value.len(), |place| place.copy_from_slice(&value))
            .unwrap();
        model.insert(key.into(), (value.into(), false));
    }
    assert_equal(store.view(), Tree(0), &model, &mut random);
    store.commit(2);
    store.check().unwrap();
}

//! A map from small integers to values, backed by a vector. It is fast, because every step looks up a member many
//! times.

use std::ops::Index;

pub struct Table<T> {
    slots: Vec<Option<(u64, T)>>,
}

impl<T> Table<T> {
    pub fn get(&self, key: &u64) -> Option<&T> {
        self.slots.get(*key as usize)?.as_ref().map(|(_, value)| value)
    }

    pub fn get_mut(&mut self, key: &u64) -> Option<&mut T> {
        self.slots.get_mut(*key as usize)?.as_mut().map(|(_, value)| value)
    }

    pub fn insert(&mut self, key: u64, value: T) {
        if self.slots.len() <= key as usize {
            self.slots.resize_with(key as usize + 1, || None);
        }
        self.slots[key as usize] = Some((key, value));
    }

    pub fn remove(&mut self, key: &u64) {
        self.slots.get_mut(*key as usize).and_then(Option::take);
    }

    pub fn len(&self) -> usize {
        self.values().count()
    }

    /// Iterates over the keys and values in ascending key order.
    pub fn iter(&self) -> impl Iterator<Item = (&u64, &T)> {
        self.slots.iter().flatten().map(|(key, value)| (key, value))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&u64, &mut T)> {
        self.slots.iter_mut().flatten().map(|(key, value)| (&*key, value))
    }

    pub fn keys(&self) -> impl Iterator<Item = &u64> {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.iter_mut().map(|(_, value)| value)
    }
}

impl<T> Index<&u64> for Table<T> {
    type Output = T;

    fn index(&self, key: &u64) -> &T {
        self.get(key).expect("a key of the table")
    }
}

impl<T> FromIterator<(u64, T)> for Table<T> {
    fn from_iter<I: IntoIterator<Item = (u64, T)>>(pairs: I) -> Table<T> {
        let mut table = Table { slots: Vec::new() };
        pairs.into_iter().for_each(|(key, value)| table.insert(key, value));
        table
    }
}

//! The reference history: all key changes in order, recorded as soon as any member has applied them.

use bytes::Bytes;

use crate::mvcc::Revision;
use crate::proto::mvccpb::{Event, KeyValue, event::EventType};
use crate::rpc::tests::fixture::Fixture;

#[derive(Default)]
pub struct History {
    pub changes: Vec<Event>,
    /// The revision up to which all key changes have been recorded.
    pub revision: i64,
}

pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

pub fn key_of(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

impl History {
    /// Records the key changes that the member `fixture` has applied, and that are not yet recorded from any member.
    pub fn note(&mut self, fixture: &Fixture) {
        let applier = &fixture.server.node().applier;
        if applier.mvcc.current_revision() <= self.revision {
            return;
        }
        let reader = applier.mvcc.reader(applier.store.view());
        let mut changes = reader.changes(Revision::new(self.revision + 1, 0));
        while let Some(change) = changes.next().unwrap() {
            let mut kv: KeyValue = prost::Message::decode(&*change.kv.whole().unwrap()).unwrap();
            kv.mod_revision = change.revision.main;
            let kind = if change.delete { EventType::Delete } else { EventType::Put };
            self.changes.push(Event { r#type: kind as i32, kv: Some(kv), prev_kv: None });
        }
        self.revision = applier.mvcc.current_revision();
    }

    /// Index of the first change at or after `revision`.
    pub fn from(&self, revision: i64) -> usize {
        self.changes.partition_point(|event| revision_of(event) < revision)
    }

    /// For each of the given revisions, returns the key with this prefix that had the lowest create revision at that
    /// point. For an election, that key is the leader.
    pub fn oldest(&self, prefix: &[u8], revisions: std::ops::RangeInclusive<i64>) -> Vec<KeyValue> {
        let mut there: std::collections::BTreeMap<Bytes, KeyValue> = Default::default();
        let mut found = Vec::new();
        let mut note = |there: &std::collections::BTreeMap<Bytes, KeyValue>| {
            found.extend(there.values().min_by_key(|kv| kv.create_revision).cloned());
        };
        for (at, event) in self.changes.iter().enumerate() {
            let revision = revision_of(event);
            if revision > *revisions.end() {
                break;
            }
            if let Some(kv) = event.kv.as_ref().filter(|kv| kv.key.starts_with(prefix)) {
                match event.r#type() {
                    EventType::Put => _ = there.insert(kv.key.clone(), kv.clone()),
                    EventType::Delete => _ = there.remove(&kv.key),
                }
            }
            let is_whole = self.changes.get(at + 1).is_none_or(|next| revision_of(next) > revision);
            if is_whole && revisions.contains(&revision) {
                note(&there);
            }
        }
        found
    }
}

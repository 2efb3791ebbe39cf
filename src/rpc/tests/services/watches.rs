//! Checks the watchers of one stream: each must receive every matching change once, in order, and in whole revisions.

use std::collections::BTreeMap;

use super::history::{History, key_of, revision_of};
use crate::mvcc::watch::{KeyRange, watch_key};
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion,
};
use crate::proto::mvccpb::{Event, event::EventType};

struct Watcher {
    create: WatchCreateRequest,
    range: KeyRange,
    /// The watcher's start revision; 0 until its creation is confirmed.
    first: i64,
    /// Position in the test's record of all key changes, just after the last change that this watcher has received.
    heard: usize,
}

#[derive(Default)]
pub struct Watches {
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}

impl Watcher {
    fn wants(&self, event: &Event) -> bool {
        let filter = match event.r#type() {
            EventType::Put => FilterType::Noput,
            EventType::Delete => FilterType::Nodelete,
        };
        revision_of(event) >= self.first
            && !self.create.filters.contains(&(filter as i32))
            && self.range.contains(key_of(event))
    }

    /// Position, in the test's record of all key changes, of the next change that this watcher should receive.
    fn next(&self, history: &History) -> Option<usize> {
        let rest = history.changes.get(self.heard..).unwrap_or_default();
        rest.iter().position(|event| self.wants(event)).map(|at| self.heard + at)
    }
}

impl Watches {
    pub fn create(&mut self, mut create: WatchCreateRequest) -> WatchRequest {
        self.next_id += 1;
        create.watch_id = self.next_id;
        let range = KeyRange::new(watch_key(create.key.clone()), create.range_end.clone());
        let watcher = Watcher { create: create.clone(), range, first: 0, heard: 0 };
        self.watchers.insert(self.next_id, watcher);
        request(RequestUnion::CreateRequest(create))
    }

    /// The request that cancels the oldest watcher.
    pub fn cancel(&self) -> Option<WatchRequest> {
        let watch_id = *self.watchers.first_key_value()?.0;
        Some(request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })))
    }

    pub fn ask_progress(&self) -> WatchRequest {
        request(RequestUnion::ProgressRequest(WatchProgressRequest {}))
    }

    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Checks a watch response against `history`, the test's record of all key changes.
    pub fn hear(&mut self, response: WatchResponse, history: &History) -> Result<(), String> {
        let told = response.header.as_ref().map_or(0, |header| header.revision);
        let id = response.watch_id;
        if id == -1 {
            let is_missing = |watcher: &Watcher| {
                let next = watcher.next(history).map(|at| revision_of(&history.changes[at]));
                // The watcher may not have existed when this progress notification was sent.
                watcher.first > 0 && next.is_some_and(|next| next <= told)
            };
            let missing = self.watchers.iter().find(|(_, watcher)| is_missing(watcher));
            return match missing {
                Some((id, _)) => Err(format!("watcher {id} lacks events up to {told}")),
                None => Ok(()),
            };
        }
        let Some(watcher) = self.watchers.get_mut(&id) else {
            if response.canceled {
                // The client cancelled the watcher while a cancellation for compaction was already on its way.
                return Ok(());
            }
            return Err(format!("there is no watcher {id}: {response:?}"));
        };
        if response.canceled {
            if response.compact_revision != 0 && response.compact_revision <= watcher.first {
                return Err(format!("watcher {id} needs no compacted revision"));
            }
            self.watchers.remove(&id);
            return Ok(());
        }
        if response.created {
            let start = watcher.create.start_revision;
            watcher.first = if start == 0 { told + 1 } else { start };
            watcher.heard = history.from(watcher.first);
            return Ok(());
        }
        for event in &response.events {
            let revision = revision_of(event);
            let Some(at) = watcher.next(history) else {
                return Err(format!("watcher {id} got a duplicate of {revision}"));
            };
            let due = &history.changes[at];
            if (&due.kv, due.r#type) != (&event.kv, event.r#type) {
                let due = revision_of(due);
                return Err(format!("watcher {id} got {revision}, expected {due}"));
            }
            watcher.heard = at + 1;
        }
        let last = response.events.last().map_or(0, revision_of);
        let next = watcher.next(history).map(|at| revision_of(&history.changes[at]));
        if response.events.is_empty() && next.is_some_and(|next| next <= told) {
            return Err(format!("watcher {id} lacks events up to {told}"));
        }
        if last > told || (!response.fragment && next == Some(last)) {
            return Err(format!(
                "watcher {id} got only a part of {last}, with header revision {told}"
            ));
        }
        Ok(())
    }

    /// Checks that all remaining watchers have received all their events.
    pub fn check_end(&self, history: &History) -> Result<(), String> {
        for (id, watcher) in &self.watchers {
            if watcher.first == 0 {
                return Err(format!("watcher {id} was never created"));
            }
            if let Some(at) = watcher.next(history) {
                let revision = revision_of(&history.changes[at]);
                return Err(format!("watcher {id} never got {revision}"));
            }
        }
        Ok(())
    }
}

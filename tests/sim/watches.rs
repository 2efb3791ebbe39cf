//! Checks etcd's watch guarantees against the history of committed changes:
//!
//! - *Ordered, Unique, Reliable*: the events are exactly the next changes of the watched keys.
//! - *Atomic*: a response never ends in the middle of a revision.
//! - *Bookmarkable*: a reported revision implies that all events up to it were delivered. This includes the header of a
//!   response with events, unless the watcher may be catching up over several responses.
//! - *Resumable*: a watch from any revision that is not compacted sees all events from that revision on.
//! - Filters drop exactly the event types that they name. `prev_kv` is the value one revision earlier. An event shows
//!   correctly whether it creates its key.

use bytes::Bytes;
use ringd::proto::mvccpb::{Event, KeyValue, event::EventType};

use crate::committed::Check;
use crate::model::{Change, Model, in_interval};

/// The key range and options of a watch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchSpec {
    pub key: Bytes,
    pub range_end: Bytes,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
}

impl WatchSpec {
    fn wants(&self, change: &Change) -> bool {
        let filtered = if change.delete { self.no_delete } else { self.no_put };
        !filtered && in_interval(&change.kv.key, &self.key, &self.range_end)
    }
}

/// One watch as its client sees it, across all members on which it was resumed.
#[derive(Clone, Debug)]
pub struct Watch {
    pub wanted: WatchSpec,
    /// The next revision whose events the client expects. For a watch without a start revision, it is 0 until the
    /// server confirms that the watch was created.
    pub next: i64,
    pub events: u64,
}

impl Watch {
    pub fn new(wanted: WatchSpec, start: i64) -> Watch {
        Watch { wanted, next: start, events: 0 }
    }

    /// Records that the server created the watch at `revision`.
    pub fn created(&mut self, revision: i64) {
        if self.next == 0 {
            self.next = revision + 1;
        }
    }

    /// Checks a response with events. `header_revision` is the revision in its header.
    pub fn events(&mut self, events: &[Event], header_revision: i64, model: &Model) -> Check {
        let mut expected =
            model.changes_from(self.next).iter().filter(|change| self.wanted.wants(change));
        let mut last = self.next - 1;
        for event in events {
            let change = expected.next().ok_or_else(|| {
                format!(
                    "an event of nothing that is committed, or a repeated one: {event:?}; {self:?}"
                )
            })?;
            self.is_event_of(event, change, model)?;
            last = change.main;
        }
        if let Some(change) = expected.next().filter(|change| change.main == last) {
            return Err(format!("not Atomic: {change:?} is left out at the end of its revision"));
        }
        if !(last..=model.current).contains(&header_revision) {
            return Err(format!(
                "events up to revision {last} have {header_revision} in their header"
            ));
        }
        self.events += events.len() as u64;
        self.next = last + 1;
        self.progress(header_revision, model)
    }

    fn is_event_of(&self, event: &Event, change: &Change, model: &Model) -> Check {
        let wrong = |what: &str| {
            Err(format!("{what}: {event:?} in the place of {change:?}; {:?}", self.wanted))
        };
        let kind = if change.delete { EventType::Delete } else { EventType::Put };
        let kv = match change.delete {
            true => KeyValue { mod_revision: change.main, ..change.kv.clone() },
            false => change.kv.clone(),
        };
        if event.r#type != kind as i32 || event.kv.as_ref() != Some(&kv) {
            return wrong("not the next expected event (Ordered, Unique, Reliable)");
        }
        let before = model.key_at(&change.kv.key, change.main - 1);
        if !change.delete && before.is_none() != (kv.create_revision == kv.mod_revision) {
            return wrong("create_revision disagrees with whether the key existed");
        }
        match &event.prev_kv {
            Some(_) if !self.wanted.prev_kv => wrong("prev_kv that nobody asked for"),
            Some(prev) if before != Some(prev) => wrong("a wrong prev_kv"),
            None if self.wanted.prev_kv
                && before.is_some()
                && change.main > model.compact.max(0) =>
            {
                wrong("prev_kv is missing")
            }
            _ => Ok(()),
        }
    }

    /// Checks a progress notification: all events up to `revision` must have been delivered.
    pub fn progress(&mut self, revision: i64, model: &Model) -> Check {
        if revision > model.current {
            return Err(format!("progress up to {revision}, which is not committed; {self:?}"));
        }
        let missed = model
            .changes_from(self.next)
            .iter()
            .take_while(|change| change.main <= revision)
            .find(|change| self.wanted.wants(change));
        if let Some(change) = missed {
            return Err(format!(
                "not Bookmarkable, or not Reliable: progress reported up to {revision}, but {self:?} never got \
                 {change:?}"
            ));
        }
        if self.next > 0 {
            self.next = self.next.max(revision + 1);
        }
        Ok(())
    }

    /// Checks a response that cancels the watch because of a compaction at revision `compact`. The next revision that
    /// the watch needs must really have been compacted.
    pub fn compacted(&mut self, compact: i64, model: &Model) -> Check {
        if self.next >= compact {
            return Err(format!(
                "ended by the compaction at {compact}, and it needs {}",
                self.next
            ));
        }
        if compact > model.compact {
            return Err(format!("ended by a compaction at {compact} that is not committed"));
        }
        // The client resumes at the compaction revision, as it should.
        self.next = compact;
        Ok(())
    }

    /// Checks that the watch has received all committed events.
    pub fn is_complete(&self, model: &Model) -> Check {
        let mut rest = model.changes_from(self.next).iter();
        match rest.find(|change| self.next > 0 && self.wanted.wants(change)) {
            Some(change) => Err(format!("not Reliable: {self:?} never got {change:?}")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringd::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
    use ringd::proto::etcdserverpb::{RequestOp, request_op::Request};

    fn put_op(key: &'static str, value: &'static str) -> PutRequest {
        PutRequest { key: key.into(), value: value.into(), ..Default::default() }
    }

    /// A model in which revision 2 puts `a`, 3 puts `a` and `b`, 4 deletes `a`, and 5 puts `c`.
    fn model() -> Model {
        let mut model = Model::new(1, 2);
        model.put(&put_op("a", "1")).unwrap();
        let puts = [put_op("a", "2"), put_op("b", "1")];
        let success =
            puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }).to_vec();
        model.txn(&TxnRequest { success, ..Default::default() }).unwrap();
        model.delete_range(&DeleteRangeRequest { key: "a".into(), ..Default::default() });
        model.put(&put_op("c", "1")).unwrap();
        model
    }

    fn event(model: &Model, nth: usize, prev_kv: bool) -> Event {
        let change = &model.changes_from(0)[nth];
        let kind = if change.delete { EventType::Delete } else { EventType::Put };
        let mut kv = change.kv.clone();
        kv.mod_revision = change.main;
        let prev_kv = model.prev_kv(change, model.compact).filter(|_| prev_kv).cloned();
        Event { r#type: kind as i32, kv: Some(kv), prev_kv }
    }

    fn all(prev_kv: bool) -> WatchSpec {
        WatchSpec { key: "a".into(), range_end: "\0".into(), prev_kv, ..Default::default() }
    }

    fn events(model: &Model, which: &[usize]) -> Vec<Event> {
        which.iter().map(|nth| event(model, *nth, false)).collect()
    }

    #[test]
    fn checker_accepts_complete_and_ordered_events() {
        let model = model();
        for prev_kv in [false, true] {
            let mut watch = Watch::new(all(prev_kv), 2);
            let all: Vec<_> = (0..5).map(|nth| event(&model, nth, prev_kv)).collect();
            watch.events(&all[..1], 2, &model).unwrap();
            watch.events(&all[1..4], 4, &model).unwrap();
            watch.events(&all[4..], 5, &model).unwrap();
            watch.is_complete(&model).unwrap();
            assert_eq!((watch.next, watch.events), (6, 5));
        }
    }

    #[test]
    fn checker_detects_missing_duplicate_or_reordered_events() {
        let model = model();
        for which in [&[1, 2][..], &[0, 3], &[0, 0], &[0, 2, 1], &[0, 1, 2, 4]] {
            let mut watch = Watch::new(all(false), 2);
            assert!(watch.events(&events(&model, which), 2, &model).is_err(), "{which:?}");
        }
        let mut watch = Watch::new(all(false), 4);
        assert!(watch.events(&events(&model, &[0]), 4, &model).is_err(), "before its start");
        let mut watch = Watch::new(all(false), 6);
        assert!(watch.events(&events(&model, &[4]), 5, &model).is_err(), "of the past");
    }

    #[test]
    fn checker_detects_a_response_that_splits_a_revision() {
        let model = model();
        let mut watch = Watch::new(all(false), 2);
        let half = watch.events(&events(&model, &[0, 1]), 3, &model);
        assert!(half.unwrap_err().contains("not Atomic"));
    }

    #[test]
    fn checker_detects_a_progress_notification_that_skips_undelivered_events() {
        let model = model();
        let mut watch = Watch::new(all(false), 2);
        assert!(watch.progress(2, &model).unwrap_err().contains("Bookmarkable"));
        assert!(watch.events(&events(&model, &[0]), 3, &model).is_err());
        let mut watch = Watch::new(all(false), 5);
        watch.progress(4, &model).unwrap();
        assert!(watch.progress(6, &model).unwrap_err().contains("not committed"));
    }

    #[test]
    fn checker_detects_a_header_revision_that_skips_events_or_is_below_them() {
        let mut model = model();
        (0..100).for_each(|_| _ = model.put(&put_op("c", "2")));
        let mut watch = Watch::new(all(false), 2);
        assert!(watch.clone().events(&events(&model, &[0]), model.current, &model).is_err());
        watch.events(&events(&model, &[0]), 2, &model).unwrap();
        assert!(watch.events(&events(&model, &[1, 2]), 2, &model).unwrap_err().contains("header"));
    }

    #[test]
    fn checker_detects_wrongly_filtered_events() {
        let model = model();
        let wanted = WatchSpec { no_delete: true, ..all(false) };
        let mut watch = Watch::new(wanted.clone(), 4);
        assert!(watch.events(&events(&model, &[3]), 4, &model).is_err());
        let mut watch = Watch::new(wanted, 4);
        watch.events(&events(&model, &[4]), 5, &model).unwrap();
        let wanted = WatchSpec { no_put: true, ..all(false) };
        let mut watch = Watch::new(wanted, 2);
        watch.events(&events(&model, &[3]), 4, &model).unwrap();
        watch.is_complete(&model).unwrap();
        let mut watch = Watch::new(WatchSpec { key: "b".into(), ..Default::default() }, 2);
        assert!(watch.is_complete(&model).is_err());
        watch.events(&events(&model, &[2]), 3, &model).unwrap();
        watch.is_complete(&model).unwrap();
    }

    #[test]
    fn checker_detects_a_wrong_or_missing_prev_kv() {
        let model = model();
        let mut watch = Watch::new(all(true), 4);
        assert!(watch.events(&events(&model, &[3]), 4, &model).unwrap_err().contains("missing"));
        let mut wrong = event(&model, 3, true);
        wrong.prev_kv.as_mut().unwrap().value = "1".into();
        assert!(watch.events(&[wrong], 4, &model).unwrap_err().contains("wrong prev_kv"));
        let mut watch = Watch::new(all(false), 4);
        let unasked = event(&model, 3, true);
        assert!(watch.events(&[unasked], 4, &model).unwrap_err().contains("nobody asked"));
    }

    #[test]
    fn watch_event_may_lack_prev_kv_if_the_previous_revision_is_compacted() {
        let mut model = model();
        model.compact(4).unwrap();
        let mut watch = Watch::new(all(true), 4);
        watch.events(&events(&model, &[3]), 4, &model).unwrap();
    }

    #[test]
    fn checker_detects_a_wrong_create_revision() {
        let model = model();
        let mut watch = Watch::new(all(false), 5);
        let mut wrong = event(&model, 4, false);
        wrong.kv.as_mut().unwrap().create_revision = 4;
        assert!(watch.events(&[wrong], 5, &model).is_err());
    }

    #[test]
    fn checker_detects_a_watch_wrongly_cancelled_as_compacted() {
        let mut model = model();
        assert!(Watch::new(all(false), 2).compacted(4, &model).is_err());
        model.compact(4).unwrap();
        assert!(Watch::new(all(false), 4).compacted(4, &model).is_err());
        Watch::new(all(false), 3).compacted(4, &model).unwrap();
    }
}

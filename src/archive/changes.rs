//! Lists the changes of keys that a replay makes, and sums up large deletions.

use prost::Message;

use super::branches::Branch;
use super::kubernetes::State;
use super::{Chain, Plan, SegmentName, Target};
use crate::apply::Applier;
use crate::mvcc::{Change, MvccError, Revision};
use crate::proto::mvccpb::Event;

/// More deletions than this are summed up, if they are in one revision, or each follows the last within `PAUSE_MS`.
const LISTED_MAX: u64 = 20;
const PAUSE_MS: u64 = 1_000;
/// Maximum number of rows that wait for the end of such a series.
const WAITING_MAX: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Create,
    Update,
    /// An update of a Kubernetes object that is marked for deletion.
    Terminate,
    Delete,
}

/// The change of one key, or the deletion of many.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub action: Action,
    /// The key, or the common prefix of all keys.
    pub key: Vec<u8>,
    pub keys: u64,
    /// The first and the last revision and Unix time.
    pub revisions: (i64, i64),
    pub ms: (u64, u64),
    /// Whether the change may be much older than its time.
    pub is_late: bool,
}

/// Rows whose deletions become one row once there are many.
#[derive(Default)]
struct Series {
    rows: Vec<Row>,
    sum: Option<Row>,
}

impl Series {
    fn is_large(&self) -> bool {
        self.sum.as_ref().is_some_and(|sum| sum.keys > LISTED_MAX)
    }

    fn push(&mut self, row: Row) {
        match &mut self.sum {
            _ if row.action != Action::Delete => return self.rows.push(row),
            None => self.sum = Some(row.clone()),
            Some(sum) => {
                sum.key.truncate(sum.key.iter().zip(&row.key).take_while(|(a, b)| a == b).count());
                (sum.keys, sum.revisions.1, sum.ms.1) = (sum.keys + 1, row.revisions.1, row.ms.1);
            }
        }
        if !self.is_large() {
            self.rows.push(row);
        }
    }

    fn take(&mut self) -> impl Iterator<Item = Row> + use<> {
        let (is_large, Series { rows, sum }) = (self.is_large(), std::mem::take(self));
        let others = rows.into_iter().filter(move |row| !is_large || row.action != Action::Delete);
        sum.filter(|_| is_large).into_iter().chain(others)
    }
}

pub(crate) struct ChangeLog<'a> {
    is_wanted: &'a dyn Fn(&Change<'_>) -> bool,
    sums_up: bool,
    out: &'a mut dyn FnMut(Row),
    series: Series,
}

impl<'a> ChangeLog<'a> {
    pub fn new(
        is_wanted: &'a dyn Fn(&Change<'_>) -> bool,
        sums_up: bool,
        out: &'a mut dyn FnMut(Row),
    ) -> Self {
        ChangeLog { is_wanted, sums_up, out, series: Series::default() }
    }

    /// Adds the changes of the last revision of `applier`.
    pub fn add(&mut self, applier: &Applier, ms: u64, is_late: bool) -> Result<(), MvccError> {
        let (revision, mut found) = (applier.mvcc.current_revision(), Series::default());
        let mut changes =
            applier.mvcc.reader(applier.store.view()).changes(Revision::new(revision, 0));
        while let Some(change) = changes.next()? {
            if (self.is_wanted)(&change) {
                let (action, key) = (action_of(&change)?, change.key.to_vec());
                let row = Row {
                    action,
                    key,
                    keys: 1,
                    revisions: (revision, revision),
                    ms: (ms, ms),
                    is_late,
                };
                if self.sums_up { found.push(row) } else { (self.out)(row) }
            }
        }
        self.add_revision(found, ms);
        Ok(())
    }

    fn add_revision(&mut self, mut found: Series, ms: u64) {
        let has_ended = self.series.sum.as_ref().is_none_or(|sum| sum.ms.1.abs_diff(ms) > PAUSE_MS);
        // Routine deletions in one folder must not hide the beginning of others.
        let leaves_folder =
            self.series.sum.as_ref().zip(found.sum.as_ref()).is_some_and(|(sum, next)| {
                !next
                    .key
                    .starts_with(&sum.key[..memchr::memrchr(b'/', &sum.key).map_or(0, |at| at + 1)])
            });
        if has_ended
            || (leaves_folder && self.series.is_large())
            || found.is_large()
            || self.series.rows.len() >= WAITING_MAX
        {
            self.flush();
        }
        match found.is_large() {
            true => found.take().for_each(&mut self.out),
            false => found.take().for_each(|row| self.series.push(row)),
        }
    }

    pub fn flush(&mut self) {
        self.series.take().for_each(&mut self.out);
    }
}

fn action_of(change: &Change<'_>) -> Result<Action, MvccError> {
    if change.delete || change.create {
        return Ok(if change.delete { Action::Delete } else { Action::Create });
    }
    let mut event = Vec::new();
    change.put_event(&mut event, 1, None)?;
    // The first byte is the field's tag.
    let state = event
        .get(1..)
        .and_then(|it| Event::decode_length_delimited(it).ok())
        .and_then(|it| Some(State::of(&it.kv?.value)));
    Ok(if state == Some(State::Terminating) { Action::Terminate } else { Action::Update })
}

/// Plans the replay of all entries of `chain` between two Unix times. `None` if it has none, or if one of `others` has them.
pub(crate) fn plan(
    branches: &[Branch],
    chain: &Chain,
    others: &[Chain],
    (since_ms, until_ms): (u64, u64),
) -> Option<Plan> {
    let has_time = |it: &&SegmentName| {
        it.first_ms.max(it.last_ms) >= since_ms
            && (it.is_late || it.first_ms.min(it.last_ms) <= until_ms)
    };
    let (first, last) =
        (chain.segments.iter().find(has_time)?, chain.segments.iter().rfind(has_time)?);
    let mut earlier = others.iter().filter(|it| it.root().at.index <= first.from.index);
    let continues = |other: &Chain| {
        other.end() > chain.end()
            && branches
                .iter()
                .any(|it| [chain, other].iter().all(|chain| it.points.contains(&chain.end())))
    };
    if earlier.any(continues) {
        return None;
    }
    let snapshot = chain.snapshots().iter().rfind(|it| it.at.index <= first.from.index)?;
    Some(Plan::between(chain, snapshot, last.to.index, Target::Index(last.to.index)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_deletions_are_summed_up_until_they_pause_or_leave_their_folder() {
        let mut rows = Vec::new();
        let mut out = |row: Row| rows.push((row.key, row.keys, row.revisions));
        let mut log = ChangeLog::new(&|_| true, true, &mut out);
        for revision in (1..=60).chain([70]) {
            let folder = if revision <= 30 { "a" } else { "b" };
            let (mut found, ms, key) =
                (Series::default(), revision as u64 * 500, format!("/{folder}/{revision}").into());
            found.push(Row {
                action: Action::Delete,
                key,
                keys: 1,
                revisions: (revision, revision),
                ms: (ms, ms),
                is_late: false,
            });
            log.add_revision(found, ms);
        }
        log.flush();
        assert_eq!(
            rows,
            [
                ("/a/".into(), 30, (1, 30)),
                ("/b/".into(), 30, (31, 60)),
                ("/b/70".into(), 1, (70, 70))
            ]
        );
    }
}

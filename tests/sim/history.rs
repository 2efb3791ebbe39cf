//! Checks that the responses that clients saw are linearizable.
//!
//! Each response is assigned a log index: a write gets the index of its entry, and a read gets the first index at which
//! the model gives the same response. That index must not precede any state that a client had seen when the request was
//! sent, and must already be committed. A request without a response may have been executed once or not at all.
//!
//! This is sufficient even for multi-key transactions: the indexes form a total order in which each operation has the
//! same effect and response as if it ran alone.

use prost::Message;
use ringd::proto::etcdserverpb::{
    DeleteRangeResponse, LeaseGrantResponse, PutResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use rustc_hash::FxHashMap;

use crate::committed::{Check, CommittedHistory, FOUNDING, ModelResponse};
use crate::model::{At, Refused, may_refuse_stream};

/// Identifies a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

#[derive(Clone, Debug)]
pub enum Read {
    Range(RangeRequest),
    Stream(RangeRequest),
    Txn(TxnRequest),
}

/// The result that a client received for a request.
#[derive(Clone, Debug)]
pub enum Completion {
    /// The response to a write that was proposed with ID `id`: the revision and the encoded response, or the error.
    Applied { id: u64, result: Result<(i64, Vec<u8>), Refused> },
    /// The result of a read: the revision and the encoded response.
    Read(Result<(i64, Vec<u8>), Refused>),
}

struct Pending {
    /// The highest log index whose effect any client had seen when this request was sent. A linearizable response must
    /// not reflect an older state.
    floor: u64,
    read: Option<(Read, bool)>,
}

#[derive(Default)]
pub struct History {
    /// The highest log index whose effect any client has seen in a response so far. Linearizable requests sent from now
    /// on must not see an older state.
    floor: u64,
    pending: FxHashMap<OpId, Pending>,
    pub writes: u64,
    pub reads: u64,
    pub refused: u64,
    pub unknown: u64,
}

impl History {
    /// Forgets which log index the clients have seen. Called after a restore from backup or a loss of disks has
    /// replaced the cluster's log.
    pub fn restart(&mut self) {
        self.floor = 0;
    }

    pub fn wrote(&mut self, op: OpId) {
        self.pending.insert(op, Pending { floor: self.floor, read: None });
    }

    pub fn asked(&mut self, op: OpId, read: Read, serializable: bool) {
        self.pending.insert(op, Pending { floor: self.floor, read: Some((read, serializable)) });
    }

    /// Records that the client will never learn the outcome of this request.
    pub fn gave_up(&mut self, op: OpId) {
        self.unknown += u64::from(self.pending.remove(&op).is_some());
    }

    /// Records that the server refused request `op`, which therefore must never take effect.
    pub fn refused(&mut self, op: OpId) {
        self.pending.remove(&op);
    }

    /// Stops tracking call `op`, whose response the caller checks itself. Returns the highest log index whose effect
    /// any client had seen when the call was sent.
    pub fn finish(&mut self, op: OpId) -> u64 {
        self.pending.remove(&op).expect("a call ends once").floor
    }

    /// Stops tracking the write call `op`, which was proposed with ID `id`, and returns the log index of its entry.
    /// Returns an error if the entry is not committed, or is not newer than all that clients had seen when the call was
    /// sent.
    pub fn finish_write(
        &mut self,
        op: OpId,
        id: u64,
        committed_history: &CommittedHistory,
    ) -> Result<u64, String> {
        let floor = self.finish(op);
        self.linearize_write(floor, id, committed_history)
    }

    fn linearize_write(
        &mut self,
        floor: u64,
        id: u64,
        committed_history: &CommittedHistory,
    ) -> Result<u64, String> {
        let applied = committed_history.index_of(id);
        let applied =
            applied.ok_or_else(|| format!("proposal {id:x} was answered, and is not committed"))?;
        if applied <= floor {
            return Err(format!(
                "not linearizable: proposal {id:x} has index {applied}, but {floor} had been seen when it was sent"
            ));
        }
        self.writes += 1;
        self.floor = self.floor.max(applied);
        Ok(applied)
    }

    pub fn completed(
        &mut self,
        op: OpId,
        completion: &Completion,
        committed_history: &CommittedHistory,
    ) -> Check {
        let Some(Pending { floor, read }) = self.pending.remove(&op) else { return Ok(()) };
        match (completion, read) {
            (Completion::Applied { id, result }, None) => {
                let applied = self.linearize_write(floor, *id, committed_history)?;
                self.refused += u64::from(result.is_err());
                check_write_result(applied, result, committed_history)
            }
            (Completion::Read(result), Some((read, serializable))) => {
                let index = linearize_read(
                    if serializable { 0 } else { floor },
                    &read,
                    result,
                    committed_history,
                )?;
                self.reads += 1;
                self.refused += u64::from(result.is_err());
                if !serializable {
                    self.floor = self.floor.max(index);
                }
                Ok(())
            }
            (completion, read) => Err(format!("{completion:?} is no answer to {read:?}")),
        }
    }
}

fn check_write_result(
    index: u64,
    got: &Result<(i64, Vec<u8>), Refused>,
    committed_history: &CommittedHistory,
) -> Check {
    let applied = committed_history.applied(index).expect("it has an index");
    let revision = applied.summary.at.current;
    let same = match (got, &applied.result) {
        (Err(got), Err(wanted)) => got == wanted,
        (Ok((got_revision, body)), Ok(wanted)) => {
            let body = &body[..];
            let bodies = match wanted {
                ModelResponse::Put(wanted) => {
                    PutResponse::decode(body).is_ok_and(|got| got == bare_put(wanted))
                }
                ModelResponse::DeleteRange(wanted) => DeleteRangeResponse::decode(body)
                    .is_ok_and(|got| got == DeleteRangeResponse { header: None, ..wanted.clone() }),
                ModelResponse::Txn(wanted) => {
                    TxnResponse::decode(body).is_ok_and(|got| got == *wanted)
                }
                ModelResponse::LeaseGrant { id, ttl } => LeaseGrantResponse::decode(body)
                    .is_ok_and(|got| (got.id, got.ttl) == (*id, *ttl)),
                ModelResponse::Nothing => true,
            };
            bodies && *got_revision == revision
        }
        _ => false,
    };
    if same {
        return Ok(());
    }
    Err(format!(
        "the entry at {index} was answered with {}, which should be {:?} at revision {revision}",
        show(got, &applied.result),
        applied.result
    ))
}

fn bare_put(wanted: &PutResponse) -> PutResponse {
    PutResponse { header: None, prev_kv: wanted.prev_kv.clone() }
}

fn show(got: &Result<(i64, Vec<u8>), Refused>, wanted: &Result<ModelResponse, Refused>) -> String {
    match got {
        Ok((revision, body)) => match wanted {
            Ok(ModelResponse::Txn(_)) => {
                format!("{:?} at revision {revision}", TxnResponse::decode(&body[..]))
            }
            Ok(ModelResponse::DeleteRange(_)) => {
                format!("{:?} at revision {revision}", DeleteRangeResponse::decode(&body[..]))
            }
            _ => format!("{:?} at revision {revision}", PutResponse::decode(&body[..])),
        },
        Err(refused) => format!("{refused:?}"),
    }
}

/// Returns the first log index, at or after `floor`, at which the reference model answers `read` with `got`, the
/// response that the client received. Returns an error if there is none: the read was not linearizable.
fn linearize_read(
    floor: u64,
    read: &Read,
    got: &Result<(i64, Vec<u8>), Refused>,
    committed_history: &CommittedHistory,
) -> Result<u64, String> {
    let revision = got.as_ref().ok().map(|(revision, _)| *revision);
    let body = got.as_ref().map(|(_, body)| &body[..]).map_err(Refused::clone);
    let first =
        floor.max(revision.map_or(FOUNDING, |revision| committed_history.first_with(revision)));
    let mut states: Vec<(u64, At)> = (first..=committed_history.committed())
        .map(|index| (index, committed_history.at(index)))
        .take_while(|(_, at)| revision.is_none_or(|revision| at.current == revision))
        .collect();
    match got {
        // For a plain range, this error depends only on the compaction revision. In a transaction, the comparisons
        // matter too.
        Err(Refused::Compacted) if matches!(read, Read::Range(_)) => {
            states.dedup_by_key(|(_, at)| at.compact)
        }
        _ => states.dedup_by_key(|(_, at)| *at),
    }
    let placed = match read {
        Read::Range(request) => first_matching(&states, body, |at| {
            committed_history
                .model
                .range(request, at)
                .map(|it| RangeResponse { header: None, ..it })
        }),
        Read::Stream(request) => {
            // A stream keeps the revision at which it began, so a later compaction can end it.
            let (is_current, committed) = (request.revision <= 0, committed_history.committed());
            let pinned = committed_history.at(floor.clamp(FOUNDING, committed)).current;
            let stream = |at: At| match got {
                Err(Refused::Compacted) if is_current && pinned < at.compact => {
                    Err(Refused::Compacted)
                }
                Err(Refused::Unsupported) if may_refuse_stream(request) => {
                    Err(Refused::Unsupported)
                }
                _ => committed_history.model.range(request, at),
            };
            first_matching(&states, body, |at| {
                stream(at).map(|it| RangeResponse { header: None, ..it })
            })
        }
        Read::Txn(request) => {
            first_matching(&states, body, |at| committed_history.model.read_txn(request, at))
        }
    };
    placed.map_err(|why| {
        format!(
            "not linearizable: {read:?}, sent after index {floor}, at revision {revision:?}: {why}"
        )
    })
}

fn first_matching<M: Message + Default + PartialEq + std::fmt::Debug>(
    states: &[(u64, At)],
    body: Result<&[u8], Refused>,
    model: impl Fn(At) -> Result<M, Refused>,
) -> Result<u64, String> {
    let got = body.map(M::decode);
    let found = states.iter().find(|(_, at)| model(*at).map(Ok) == got);
    found
        .map(|(index, _)| *index)
        .ok_or_else(|| format!("{got:?} should be {:?}", states.first().map(|(_, at)| model(*at))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::committed::tests::{normal, put};
    use ringd::proto::mvccpb::KeyValue;

    /// Returns a committed log with two puts: key `k` gets value `a` at index 2 (revision 2), and value `b` at index 3
    /// (revision 3).
    fn committed_history() -> CommittedHistory {
        let mut committed_history = CommittedHistory::new(1, 2);
        for (index, id, value) in [(2, 1, "a"), (3, 2, "b")] {
            committed_history.logged(index, 1, normal(put(id, "k", value), 1)).unwrap();
            committed_history.commit(index, 1).unwrap();
        }
        committed_history
    }

    fn get(value: &'static str, mod_revision: i64) -> Vec<u8> {
        let kv = KeyValue {
            key: "k".into(),
            value: value.into(),
            create_revision: 2,
            mod_revision,
            version: mod_revision - 1,
            lease: 0,
        };
        RangeResponse { kvs: vec![kv], count: 1, ..Default::default() }.encode_to_vec()
    }

    fn ask(revision: i64) -> Read {
        Read::Range(RangeRequest { key: "k".into(), revision, ..Default::default() })
    }

    fn applied(id: u64, revision: i64) -> Completion {
        Completion::Applied { id, result: Ok((revision, Vec::new())) }
    }

    fn read(revision: i64, body: Vec<u8>) -> Completion {
        Completion::Read(Ok((revision, body)))
    }

    #[test]
    fn checker_accepts_a_linearizable_history() {
        let (committed_history, mut history) = (committed_history(), History::default());
        history.wrote(OpId(1));
        history.wrote(OpId(2));
        history.completed(OpId(2), &applied(2, 3), &committed_history).unwrap();
        history.completed(OpId(1), &applied(1, 2), &committed_history).unwrap();
        history.asked(OpId(3), ask(0), false);
        history.completed(OpId(3), &read(3, get("b", 3)), &committed_history).unwrap();
        history.asked(OpId(4), ask(2), false);
        history.completed(OpId(4), &read(3, get("a", 2)), &committed_history).unwrap();
        history.asked(OpId(5), ask(0), true);
        history.completed(OpId(5), &read(2, get("a", 2)), &committed_history).unwrap();
        assert_eq!((history.writes, history.reads), (2, 3));
    }

    #[test]
    fn checker_detects_a_stale_read() {
        let (committed_history, mut history) = (committed_history(), History::default());
        history.wrote(OpId(1));
        history.completed(OpId(1), &applied(2, 3), &committed_history).unwrap();
        history.asked(OpId(2), ask(0), false);
        let stale = history.completed(OpId(2), &read(2, get("a", 2)), &committed_history);
        assert!(stale.unwrap_err().contains("not linearizable"));
    }

    #[test]
    fn read_concurrent_with_a_write_may_see_either_state() {
        let (committed_history, mut history) = (committed_history(), History::default());
        history.asked(OpId(2), ask(0), false);
        history.asked(OpId(3), ask(0), false);
        history.wrote(OpId(1));
        history.completed(OpId(1), &applied(2, 3), &committed_history).unwrap();
        history.completed(OpId(2), &read(2, get("a", 2)), &committed_history).unwrap();
        history.completed(OpId(3), &read(3, get("b", 3)), &committed_history).unwrap();
    }

    #[test]
    fn checker_detects_non_monotonic_reads() {
        let (committed_history, mut history) = (committed_history(), History::default());
        history.asked(OpId(1), ask(0), false);
        history.completed(OpId(1), &read(3, get("b", 3)), &committed_history).unwrap();
        history.asked(OpId(2), ask(0), false);
        let back = history.completed(OpId(2), &read(2, get("a", 2)), &committed_history);
        assert!(back.unwrap_err().contains("not linearizable"));
    }

    #[test]
    fn checker_detects_wrong_read_results() {
        let (committed_history, mut history) = (committed_history(), History::default());
        for (completion, what) in [
            (read(3, get("a", 2)), "an old value"),
            (read(2, get("b", 3)), "a wrong revision"),
            (read(3, Vec::new()), "nothing"),
            (read(4, get("b", 3)), "a state that is not committed"),
            (Completion::Read(Err(Refused::Compacted)), "an error"),
        ] {
            history.asked(OpId(1), ask(0), false);
            assert!(history.completed(OpId(1), &completion, &committed_history).is_err(), "{what}");
        }
    }

    #[test]
    fn checker_detects_an_acknowledged_uncommitted_write() {
        let (committed_history, mut history) = (committed_history(), History::default());
        history.wrote(OpId(1));
        let lost = history.completed(OpId(1), &applied(7, 3), &committed_history);
        assert!(lost.unwrap_err().contains("not committed"));
    }

    #[test]
    fn checker_detects_writes_committed_out_of_real_time_order() {
        let (committed_history, mut history) = (committed_history(), History::default());
        history.wrote(OpId(1));
        history.completed(OpId(1), &applied(2, 3), &committed_history).unwrap();
        history.wrote(OpId(2));
        let early = history.completed(OpId(2), &applied(1, 2), &committed_history);
        assert!(early.unwrap_err().contains("not linearizable"));
    }

    #[test]
    fn checker_detects_a_wrong_write_response() {
        let (committed_history, mut history) = (committed_history(), History::default());
        let with_prev = PutResponse { header: None, prev_kv: Some(KeyValue::default()) };
        for result in
            [Ok((2, Vec::new())), Ok((3, with_prev.encode_to_vec())), Err(Refused::LeaseNotFound)]
        {
            history.wrote(OpId(1));
            let completion = Completion::Applied { id: 2, result };
            assert!(
                history.completed(OpId(1), &completion, &committed_history).is_err(),
                "{completion:?}"
            );
            history = History::default();
        }
    }
}

//! The replay workload: sends recorded writes in the order of their file, and then repeats the file under other keys.
//!
//! One pass through the file is a *round*. A key consists of `--prefix`, the number of the round, and the recorded key.
//! A write's *position* counts the writes before it, over all rounds.
//!
//! Invariant: a write is sent only after the previous write to its key has ended. Writes to other keys overtake it
//! meanwhile.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::super::limits::REPLAY_WAITING_MAX;
use super::super::options::Options;
use super::super::schedule::Until;
use super::super::wire;
use super::super::writes::Write;
use super::keys::{decimal, put};
use super::{Request, RequestContext, SlotId, Via, Workload};
use crate::client::{Method, Want};

const PUT: usize = 0;
const DELETE: usize = 1;
const ROUND_DIGITS: usize = 8;

pub struct Replay {
    writes: Arc<[Write]>,
    prefix: Vec<u8>,
    /// Position of the first write that has not been queued yet.
    next: u64,
    /// Position at which the run ends. No later write may overtake, or the run would leave out an earlier one.
    end: u64,
    /// Positions of the writes that can be sent now.
    ready: VecDeque<u64>,
    /// The keys that have a write ready or in flight, by round and key number. Each has the positions of the writes
    /// that wait for that write.
    busy: FxHashMap<(u64, usize), VecDeque<u64>>,
    /// Total number of positions in `busy`.
    waiting: usize,
    key: Vec<u8>,
}

impl Replay {
    /// `writes` must not be empty.
    pub fn new(options: &Options, writes: Arc<[Write]>) -> Replay {
        let end = match options.until() {
            Until::Total(total) if options.warmup == 0 => total,
            _ => u64::MAX,
        };
        let mut replay = Replay {
            writes,
            prefix: options.prefix.as_bytes().to_vec(),
            next: 0,
            end,
            ready: VecDeque::new(),
            busy: FxHashMap::default(),
            waiting: 0,
            key: Vec::new(),
        };
        replay.look_ahead();
        replay
    }

    /// Queues further writes until one of them can be sent.
    fn look_ahead(&mut self) {
        while self.ready.is_empty() && self.next < self.end && self.waiting < REPLAY_WAITING_MAX {
            let (round, write) = write_at(&self.writes, self.next);
            match self.busy.entry((round, write.key_id)) {
                Entry::Occupied(mut key) => {
                    key.get_mut().push_back(self.next);
                    self.waiting += 1;
                }
                Entry::Vacant(key) => {
                    key.insert(VecDeque::new());
                    self.ready.push_back(self.next);
                }
            }
            self.next += 1;
        }
    }
}

/// Returns the round and the write at a position.
fn write_at(writes: &[Write], position: u64) -> (u64, &Write) {
    let len = writes.len() as u64;
    (position / len, &writes[(position % len) as usize])
}

impl Workload for Replay {
    fn operations(&self) -> &'static [&'static str] {
        &["put", "delete"]
    }

    fn prepare(&mut self, _: RequestContext<'_>) -> Option<Request> {
        None
    }

    fn has_request(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Encodes a `PutRequest` or a `DeleteRangeRequest`. In both, `key` has the protobuf field number 1.
    fn next(&mut self, _: SlotId, draw: RequestContext<'_>) -> Request {
        let position = self.ready.pop_front().expect("the engine has checked `has_request`");
        self.look_ahead();
        let (round, write) = write_at(&self.writes, position);
        self.key.clone_from(&self.prefix);
        decimal(round, ROUND_DIGITS, &mut self.key);
        self.key.extend_from_slice(&write.key);
        let (method, operation) = match &write.value {
            Some(value) => {
                put(&self.key, value, draw.message);
                (Method::Put, PUT)
            }
            None => {
                wire::bytes(1, &self.key, draw.message);
                (Method::DeleteRange, DELETE)
            }
        };
        Request { via: Via::Unary(method), operation, want: Want::Nothing, tag: position }
    }

    fn finished(&mut self, _: SlotId, position: u64, _: bool) {
        let (round, write) = write_at(&self.writes, position);
        let key = (round, write.key_id);
        match self.busy.get_mut(&key).and_then(VecDeque::pop_front) {
            Some(position) => {
                self.waiting -= 1;
                self.ready.push_back(position);
            }
            None => drop(self.busy.remove(&key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::bench::random::Random;
    use crate::bench::{Invocation, parse, writes};
    use crate::proto::etcdserverpb as pb;

    fn replay(line: &str, file: &str) -> Replay {
        let Ok(Invocation::Run(mut options)) = parse(line.split(' ').map(Into::into)) else {
            panic!("{line}")
        };
        options.set_writes(writes::encode(file)).unwrap();
        Replay::new(&options, options.writes.clone().unwrap())
    }

    /// Takes all requests that can be sent now. Returns them as `key=value`, or as `key` for a deletion.
    fn send(replay: &mut Replay) -> Vec<String> {
        let mut sent = Vec::new();
        while replay.has_request() {
            let (mut random, mut message) = (Random::new(1), Vec::new());
            let draw = RequestContext { random: &mut random, start_ns: 0, message: &mut message };
            let via = replay.next(0, draw).via;
            let put = pb::PutRequest::decode(&message[..]).unwrap();
            let equals = if via == Via::Unary(Method::Put) { "=" } else { "" };
            sent.push(format!("{}{equals}{}", put.key.escape_ascii(), put.value.escape_ascii()));
        }
        sent
    }

    #[test]
    fn write_waits_only_for_the_previous_write_to_its_key() {
        let mut replay = replay("replay -", "/a=1 /a=2 /b=3 /a");
        assert_eq!(send(&mut replay), ["bench/00000000/a=1", "bench/00000000/b=3"]);
        replay.finished(0, 2, true);
        assert!(!replay.has_request());
        replay.finished(0, 0, true);
        assert_eq!(send(&mut replay), ["bench/00000000/a=2"]);
        replay.finished(0, 1, false);
        assert_eq!(send(&mut replay), ["bench/00000000/a"]);
        replay.finished(0, 3, true);
        assert!(!replay.has_request() && replay.busy.is_empty());
    }

    #[test]
    fn longer_run_repeats_the_file_under_other_keys() {
        let mut replay = replay("replay - -n 3 --only-prefix /a --prefix p", "/a=1 /b=2");
        assert_eq!(send(&mut replay), ["p00000000/a=1", "p00000001/a=1", "p00000002/a=1"]);
    }

    #[test]
    fn number_of_waiting_writes_is_limited() {
        let mut replay = replay("replay - -d 1s", &"/a=1 ".repeat(1_001));
        assert_eq!(send(&mut replay).len(), REPLAY_WAITING_MAX / 1_000);
        assert_eq!(replay.waiting, REPLAY_WAITING_MAX);
    }
}

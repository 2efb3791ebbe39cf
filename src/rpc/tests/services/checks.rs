//! Checks every response that the clients receive.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::client::StreamItem;
use super::contender::State;
use super::history::{History, key_of, revision_of};
use super::world::{Call, Check, Session, World};
use crate::mvcc::watch::KeyRange;
use crate::proto::etcdserverpb::{CompactionResponse, RangeRequest, RangeResponse};
use crate::proto::mvccpb::{KeyValue, event::EventType};
use crate::proto::v3electionpb::LeaderResponse;
use crate::rpc::tests::fixture::REQUEST_TIMEOUT_MS;

/// The time by which a call may exceed its deadline before the test fails.
const SLACK_MS: u64 = 500;

fn decode<M: prost::Message + Default>(message: Bytes) -> M {
    M::decode(message).expect("a message as its schema says")
}

impl World {
    /// Lets all simulated clients read what the servers have sent them, and checks these responses.
    pub fn hear(&mut self) -> Check {
        let now_ms = self.net.now_ms;
        let mut heard = Vec::new();
        for (id, session) in &mut self.sessions {
            let client = &mut session.client;
            let machine = &mut self.net.machines[client.at];
            if client.is_lost(machine) || !machine.runs(now_ms) || client.slow_until_ms > now_ms {
                client.served_since_ms = now_ms;
                continue;
            }
            let new = client.hear(&mut machine.fixture);
            heard.extend(new.into_iter().map(|(stream, what)| (*id, stream, what)));
        }
        for (id, stream, what) in heard {
            self.listen(id, stream, what).map_err(|error| format!("at {now_ms} ms: {error}"))?;
        }
        Ok(())
    }

    fn listen(&mut self, id: u64, stream: u32, what: StreamItem) -> Check {
        let Some(Session { calls, .. }) = self.sessions.get_mut(&id) else { return Ok(()) };
        let (message, is_over) = match what {
            StreamItem::Message(message) => (Ok(message), false),
            StreamItem::End(status, text) => {
                let Some((_, call)) = calls.get(&stream) else { return Ok(()) };
                if matches!(call, Call::Watch(_)) {
                    return Err(format!("a watch ends with {status} {text}"));
                }
                (Err(text), true)
            }
        };
        let Some((_, call)) = calls.get_mut(&stream) else {
            return Err(format!("an answer to no call on stream {stream}"));
        };
        let result = match (call, message) {
            (Call::Contender(index), message) => {
                let index = *index;
                let until_ms = self.net.now_ms + self.random.below(1_500);
                match self.contenders.get_mut(index) {
                    // Only the first item is the response. The call's status follows it.
                    Some(contender) if contender.asked == Some((id, stream)) => {
                        let message = message.as_ref().cloned().map_err(String::as_str);
                        contender.hear(message, &mut self.holders, until_ms, &mut self.last_lease)
                    }
                    _ => Ok(()),
                }
            }
            (_, Err(_)) => Ok(()),
            (Call::Write, Ok(message)) => {
                // The header has the same field number in all write responses.
                let header = decode::<CompactionResponse>(message).header.unwrap_or_default();
                self.acknowledged = self.acknowledged.max(header.revision);
                Ok(())
            }
            (Call::Range(request, floor), Ok(message)) => {
                self.history.check_range(request, *floor, &decode(message))
            }
            (Call::Watch(watches), Ok(message)) => watches.hear(decode(message), &self.history),
            (Call::Observe(told), Ok(message)) => {
                let answer: LeaderResponse = decode(message);
                let revision = answer.header.unwrap_or_default().revision;
                let kv = answer.kv.unwrap_or_default();
                *told = kv.value.clone();
                let leaders = self.history.oldest(b"e/", kv.mod_revision..=revision);
                match leaders.contains(&kv) {
                    true => Ok(()),
                    false => Err(format!("{:?} did not lead at {revision}", kv.key)),
                }
            }
            (Call::Any | Call::KeepAlive, Ok(_)) => Ok(()),
        };
        if is_over && let Some(session) = self.sessions.get_mut(&id) {
            session.calls.remove(&stream);
        }
        result
    }

    /// Checks that no call has been pending for longer than its deadline allows.
    pub fn check_deadlines(&self) -> Check {
        for session in self.sessions.values() {
            for (since_ms, call) in session.calls.values() {
                let waits_for_others = match call {
                    Call::Contender(index) => {
                        self.contenders.get(*index).is_none_or(|one| one.state == State::Waits)
                    }
                    call => call.is_endless(),
                };
                let since_ms = *since_ms.max(&session.client.served_since_ms);
                let waited_ms = self.net.now_ms - since_ms;
                if !waits_for_others && waited_ms > REQUEST_TIMEOUT_MS + SLACK_MS {
                    let what = match call {
                        Call::Write => "a write",
                        Call::Range(..) => "a range",
                        Call::Contender(_) => "a step of a lock or an election",
                        _ => "a call",
                    };
                    return Err(format!("{what} is not answered after {waited_ms} ms"));
                }
            }
        }
        Ok(())
    }
}

impl History {
    /// Checks a Range response against the test's record of all key changes. `floor` is the highest revision of any
    /// write that was acknowledged before the request was sent. The response must reflect all writes up to `floor`.
    fn check_range(&self, request: &RangeRequest, floor: i64, found: &RangeResponse) -> Check {
        let revision = found.header.as_ref().map_or(0, |header| header.revision);
        if revision < floor {
            return Err(format!("a range shows {revision}, and {floor} was acknowledged before"));
        }
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let mut there: BTreeMap<&[u8], &KeyValue> = BTreeMap::new();
        for event in self.changes.iter().take_while(|event| revision_of(event) <= revision) {
            match event.r#type() {
                _ if !range.contains(key_of(event)) => {}
                EventType::Put => {
                    there.extend(event.kv.as_ref().map(|kv| (&kv.key[..], kv)));
                }
                EventType::Delete => _ = there.remove(key_of(event)),
            }
        }
        match found.kvs.iter().eq(there.into_values()) {
            true => Ok(()),
            false => Err(format!("a range differs from the history at {revision}")),
        }
    }
}

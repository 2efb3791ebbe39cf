//! Watchers that outlive their connections: after a loss they go on at another member, behind the last change that
//! they have told.
//!
//! All watchers share one stream. Their ids are their places in the list, counted from 1, so that they mean the same
//! on every connection. etcd's proxy assigns ids of its own, which are noted when it confirms a watcher.
//!
//! Invariant: each change is told once and in order, however often the connection is lost. What the server cannot tell
//! any more, because it was compacted, ends the watcher with a response that says so.

use std::time::{Duration, Instant};

use prost::Message;
use prost::bytes::Bytes;

use super::error::Error;
use super::link::Link;
use super::{Client, Settings, dial};
use crate::client::{Event, Method, Outcome, Want};
use crate::proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

/// The stream of all watchers, and the only one of its connection.
const STREAM: u32 = 1;
const REOPEN_INTERVAL: Duration = Duration::from_millis(100);

pub struct Watcher {
    client: Client,
    watches: Vec<Watch>,
    open: Option<Open>,
    /// When the last connection was made.
    opened: Option<Instant>,
    /// Why the last connection ended, until somebody asks.
    lost: Option<String>,
}

struct Watch {
    /// What is to be asked for on the next connection.
    create: pb::WatchCreateRequest,
    /// The server has not said that this connection has it.
    is_awaited: bool,
    /// Its id on this connection, once it is confirmed.
    id: Option<i64>,
    has_ended: bool,
}

struct Open {
    link: Link,
    /// Name of the stream, for sending.
    stream: usize,
}

/// A response, and whose it is.
pub struct Told {
    pub watch: usize,
    pub response: pb::WatchResponse,
}

impl Watcher {
    pub fn new(settings: Settings) -> Watcher {
        Watcher {
            client: Client::new(settings),
            watches: Vec::new(),
            open: None,
            opened: None,
            lost: None,
        }
    }

    /// Begins to watch; the number is that in [`Told`].
    pub fn add(&mut self, mut create: pb::WatchCreateRequest) -> usize {
        let is_awaited = self.open.is_some();
        self.watches.push(Watch { create: create.clone(), is_awaited, id: None, has_ended: false });
        create.watch_id = self.watches.len() as i64;
        self.send(RequestUnion::CreateRequest(create));
        self.watches.len() - 1
    }

    /// Asks up to which revision all has been told.
    pub fn ask_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    /// Every watcher was ended by the server.
    pub fn has_ended(&self) -> bool {
        self.watches.iter().all(|watch| watch.has_ended)
    }

    /// Why the connection was lost since this was last asked. The watchers go on.
    pub fn take_loss(&mut self) -> Option<String> {
        self.lost.take()
    }

    /// What the server tells within a short time, and by `until` at the latest; nothing is no mistake. Without a
    /// connection it takes as long as connecting may take.
    pub fn next(&mut self, until: Instant) -> Result<Vec<Told>, Error> {
        if self.open.is_none() && !self.reopen()? {
            return Ok(Vec::new());
        }
        let Some(open) = &mut self.open else { return Ok(Vec::new()) };
        let (mut responses, mut ended) = (Vec::new(), None);
        let heard = open.link.listen(Some(until), &mut |event| match event {
            Event::Message { message, .. } => {
                responses.push(pb::WatchResponse::decode(Bytes::copy_from_slice(message)));
            }
            Event::End { outcome, .. } => ended = Some(outcome),
        });
        let end = match (heard, ended) {
            (Ok(()) | Err(Error::Deadline(_)), None) => None,
            (_, Some(Outcome::Ok)) => {
                Some(Error::Lost("the server has ended the watch".to_owned()))
            }
            (_, Some(outcome)) => Some(Error::of(outcome, self.client.settings().answer_bytes_max)),
            (Err(error), None) => Some(error),
        };
        let mut told = Vec::new();
        for response in responses {
            match response {
                Ok(response) => self.take(response, &mut told),
                Err(error) => self.lose(&error.to_string()),
            }
        }
        match end {
            None => {}
            Some(error) if error.is_unavailable() => self.lose(&error.to_string()),
            Some(error) if error.is_of_learner() && self.client.settings().endpoints.len() > 1 => {
                self.lose(&error.to_string());
            }
            Some(error) if error.wants_new_token() && self.client.has_password() => {
                self.lose(&error.to_string());
            }
            Some(error) if told.is_empty() => return Err(error),
            // Said again when the next connection is asked.
            Some(error) => self.lose(&error.to_string()),
        }
        Ok(told)
    }

    fn take(&mut self, response: pb::WatchResponse, told: &mut Vec<Told>) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let only = |at: Option<usize>| at.map_or(0..0, |at| at..at + 1);
        let targets = match (response.watch_id, response.created) {
            // Answers come in the order of the requests. A watcher that was refused has no id.
            (_, true) => only(self.watches.iter().position(|watch| watch.is_awaited)),
            // Progress that was asked for is everybody's.
            (-1, false) => 0..self.watches.len(),
            (id, false) => only(self.watches.iter().position(|watch| watch.id == Some(id))),
        };
        for at in targets {
            let Some(watch) = self.watches.get_mut(at).filter(|watch| !watch.has_ended) else {
                continue;
            };
            if response.created {
                (watch.is_awaited, watch.id) = (false, Some(response.watch_id));
            }
            if response.canceled {
                if response.cancel_reason.ends_with("no leader") {
                    // Another member may know one.
                    return self.lose(&response.cancel_reason);
                }
                watch.has_ended = true;
            } else if response.created {
                // From here on a new connection begins, though nothing may have happened until then.
                if watch.create.start_revision == 0 {
                    watch.create.start_revision = revision + 1;
                }
                continue;
            } else if let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) {
                watch.create.start_revision = last.mod_revision + 1;
            } else {
                watch.create.start_revision = watch.create.start_revision.max(revision + 1);
            }
            told.push(Told { watch: at, response: response.clone() });
        }
    }

    fn lose(&mut self, why: &str) {
        if self.open.take().is_some() {
            self.client.pass_over(&Error::Lost(why.to_owned()));
            // The token may have expired long ago, or be unknown to the next member.
            self.client.forget_token();
            self.lost = Some(why.to_owned());
        }
    }

    /// False if there is no connection yet. A member that is far away needs more time to connect than to tell something.
    fn reopen(&mut self) -> Result<bool, Error> {
        // Members that accept connections and refuse the watch are not asked without a pause.
        if let Some(opened) = self.opened {
            std::thread::sleep(REOPEN_INTERVAL.saturating_sub(opened.elapsed()));
        }
        let until = Instant::now() + dial::attempt_timeout(self.client.settings());
        let mut link = match self.client.connect(Some(until)) {
            Ok(link) => link,
            // Only the first login has to succeed in time.
            Err(error @ Error::Login(_)) if self.opened.is_none() => return Err(error),
            Err(error) if error.is_deadline() => {
                self.lost = error.trouble().map(str::to_owned).or(self.lost.take());
                return Ok(false);
            }
            Err(error) => return Err(error),
        };
        self.opened = Some(Instant::now());
        link.connection.require_leader();
        let stream = link.connection.open_stream(Method::Watch, Want::Message, STREAM);
        self.open = Some(Open { link, stream });
        for at in 0..self.watches.len() {
            self.watches[at].id = None;
            self.watches[at].is_awaited = !self.watches[at].has_ended;
            if self.watches[at].is_awaited {
                let watch_id = at as i64 + 1;
                let create = pb::WatchCreateRequest { watch_id, ..self.watches[at].create.clone() };
                self.send(RequestUnion::CreateRequest(create));
            }
        }
        Ok(true)
    }

    /// Nothing is sent without a connection: all watchers are asked for when there is one.
    fn send(&mut self, request: RequestUnion) {
        if let Some(Open { link, stream }) = &mut self.open {
            let request = pb::WatchRequest { request_union: Some(request) };
            link.connection.send(*stream, &request.encode_to_vec(), false);
        }
    }
}

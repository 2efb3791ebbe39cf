//! Watches that survive a lost connection: they resume on another member, after the last event that they delivered.
//!
//! All watches share one stream. A watch's id is its index in the list plus 1, so it is the same on every connection.
//! etcd's proxy assigns its own ids, which are recorded when it confirms a watch.
//!
//! Invariant: each event is delivered exactly once and in order, however often the connection is lost. If the next
//! event was compacted, the watch ends with a response that reports the compaction.

use std::time::{Duration, Instant};

use prost::Message;
use prost::bytes::Bytes;

use super::error::Error;
use super::link::Link;
use super::{Client, Settings, dial};
use crate::client::{Event, Method, Outcome, Want};
use crate::grpc::Code;
use crate::proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

/// The id that the client gives its gRPC watch stream; the HTTP/2 layer repeats it in the stream's response events. One
/// id is enough, because the connection has no other stream.
const STREAM: u32 = 1;
const REOPEN_INTERVAL: Duration = Duration::from_millis(100);

pub struct Watcher {
    client: Client,
    watches: Vec<Watch>,
    open: Option<Open>,
    /// The time of the latest successful connect. `None` before the first one.
    opened: Option<Instant>,
    /// Why the last connection was lost. Cleared by [`Watcher::take_loss`].
    lost: Option<String>,
}

struct Watch {
    /// The request that recreates this watch on the next connection.
    create: pb::WatchCreateRequest,
    /// The server has not yet confirmed this watch on the current connection.
    is_unconfirmed: bool,
    /// The watch id on the current connection, once the server has confirmed it.
    id: Option<i64>,
    has_ended: bool,
}

struct Open {
    link: Link,
    /// Handle of the watch stream, for sending requests.
    stream: usize,
}

/// A watch response and the index of the watch that it belongs to.
pub struct WatchUpdate {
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

    /// Adds a watch and returns its index. Each response for this watch carries that index in [`WatchUpdate::watch`].
    pub fn add(&mut self, mut create: pb::WatchCreateRequest) -> usize {
        // Without a connection nothing is sent now. `reopen` creates the watch later.
        let is_unconfirmed = self.open.is_some();
        self.watches.push(Watch {
            create: create.clone(),
            is_unconfirmed,
            id: None,
            has_ended: false,
        });
        create.watch_id = self.watches.len() as i64;
        self.send(RequestUnion::CreateRequest(create));
        self.watches.len() - 1
    }

    /// Requests a progress notification: the revision up to which all events have been delivered.
    pub fn request_progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    /// Whether the server has cancelled all watches.
    pub fn has_ended(&self) -> bool {
        self.watches.iter().all(|watch| watch.has_ended)
    }

    /// Returns why the connection was lost, or `None` if it was not lost since the previous call of this method. The
    /// reason is only for reporting: the watches resume automatically.
    pub fn take_loss(&mut self) -> Option<String> {
        self.lost.take()
    }

    /// Waits briefly for watch responses and returns them, possibly none. The wait ends by the time `until`. Without a
    /// connection, the method first reconnects, which can take up to the dial timeout.
    pub fn next(&mut self, until: Instant) -> Result<Vec<WatchUpdate>, Error> {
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
            // Reaching `until` only means that no response has arrived.
            (Ok(()) | Err(Error::Deadline(_)), None) => None,
            (_, Some(Outcome::Ok)) => {
                Some(Error::Lost("the server has ended the watch".to_owned()))
            }
            (_, Some(outcome)) => {
                Some(Error::of(outcome, self.client.settings().response_bytes_max))
            }
            (Err(error), None) => Some(error),
        };
        let mut updates = Vec::new();
        // Handle the responses before the end of the stream, so that a reconnect resumes after them.
        for response in responses {
            match response {
                Ok(response) => self.take(response, &mut updates),
                Err(error) => self.disconnect(&error.to_string()),
            }
            // Later responses could advance a watch beyond events that it has not got.
            if self.open.is_none() {
                return Ok(updates);
            }
        }
        match end {
            None => {}
            Some(error) if error.is_unavailable() => self.disconnect(&error.to_string()),
            Some(error)
                if error.is_learner_rejection() && self.client.settings().endpoints.len() > 1 =>
            {
                self.disconnect(&error.to_string());
            }
            Some(error) if error.wants_new_token() && self.client.has_password() => {
                self.disconnect(&error.to_string());
            }
            Some(error) if updates.is_empty() => return Err(error),
            // Deliver the responses first. The next connection will report the error again.
            Some(error) => self.disconnect(&error.to_string()),
        }
        Ok(updates)
    }

    fn take(&mut self, response: pb::WatchResponse, updates: &mut Vec<WatchUpdate>) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let only = |at: Option<usize>| at.map_or(0..0, |at| at..at + 1);
        let targets = match (response.watch_id, response.created) {
            // Confirmations arrive in request order. A rejected watch has no id to match by.
            (_, true) => only(self.watches.iter().position(|watch| watch.is_unconfirmed)),
            // A requested progress notification applies to all watches that the server knew by then.
            (-1, false) => 0..self.watches.len(),
            (id, false) => only(self.watches.iter().position(|watch| watch.id == Some(id))),
        };
        for at in targets {
            let is_target =
                |it: &&mut Watch| !it.has_ended && (response.created || it.id.is_some());
            let Some(watch) = self.watches.get_mut(at).filter(is_target) else { continue };
            if response.created {
                watch.is_unconfirmed = false;
                watch.id = (!response.canceled).then_some(response.watch_id);
            }
            if response.canceled {
                let error = Error::status(Code::Unknown, &*response.cancel_reason);
                let may_log_in = response.created && self.client.has_password();
                // Another member may have a leader, and each connection begins with a login.
                if error.has_message("no leader") || (may_log_in && error.wants_new_token()) {
                    return self.disconnect(&response.cancel_reason);
                }
                watch.has_ended = true;
            } else if response.created {
                // Record the start revision, so that a reconnect misses no events even if none has arrived yet.
                if watch.create.start_revision == 0 {
                    watch.create.start_revision = revision + 1;
                }
                continue;
            } else if let Some(last) = response.events.last().and_then(|event| event.kv.as_ref()) {
                // Fragments are not requested, so a response holds whole revisions and the watch can resume at the next
                // one.
                watch.create.start_revision = last.mod_revision + 1;
            } else {
                // A progress notification: nothing up to `revision` is missing. Resuming there avoids compacted
                // revisions.
                watch.create.start_revision = watch.create.start_revision.max(revision + 1);
            }
            updates.push(WatchUpdate { watch: at, response: response.clone() });
        }
    }

    fn disconnect(&mut self, why: &str) {
        if self.open.take().is_some() {
            self.client.fail_over(&Error::Lost(why.to_owned()));
            // The token may have expired long ago, or be unknown to the next member.
            self.client.forget_token();
            self.lost = Some(why.to_owned());
        }
    }

    /// Reconnects and recreates the watches. Returns false if no member was reachable within the dial timeout. The
    /// deadline of `Watcher::next` does not apply, because it may be too short for connecting to a distant member.
    fn reopen(&mut self) -> Result<bool, Error> {
        // Avoid a busy loop if members accept the connection but reject the watch.
        if let Some(opened) = self.opened {
            std::thread::sleep(REOPEN_INTERVAL.saturating_sub(opened.elapsed()));
        }
        let until = Instant::now() + dial::attempt_timeout(self.client.settings());
        let mut link = match self.client.connect(Some(until)) {
            Ok(link) => link,
            // Only the first login has to succeed in time.
            Err(error @ Error::Login(_)) if self.opened.is_none() => return Err(error),
            Err(error) if error.is_deadline() => {
                self.lost = error.cause().map(str::to_owned).or(self.lost.take());
                return Ok(false);
            }
            Err(error) => return Err(error),
        };
        self.opened = Some(Instant::now());
        // Otherwise a partitioned member would keep the stream open and never send an event.
        link.connection.require_leader();
        let stream = link.connection.open_stream(Method::Watch, Want::Message, STREAM);
        self.open = Some(Open { link, stream });
        for at in 0..self.watches.len() {
            self.watches[at].id = None;
            self.watches[at].is_unconfirmed = !self.watches[at].has_ended;
            if self.watches[at].is_unconfirmed {
                let watch_id = at as i64 + 1;
                let create = pb::WatchCreateRequest { watch_id, ..self.watches[at].create.clone() };
                self.send(RequestUnion::CreateRequest(create));
            }
        }
        Ok(true)
    }

    /// Sends a request on the watch stream. Does nothing while disconnected, since reconnecting recreates all watches.
    fn send(&mut self, request: RequestUnion) {
        if let Some(Open { link, stream }) = &mut self.open {
            let request = pb::WatchRequest { request_union: Some(request) };
            link.connection.send(*stream, &request.encode_to_vec(), false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::client::Login;

    /// A watcher that has sent two watches from revision 2.
    fn with_watches(settings: Settings) -> Watcher {
        let mut watcher = Watcher::new(settings);
        for _ in 0..2 {
            let at =
                watcher.add(pb::WatchCreateRequest { start_revision: 2, ..Default::default() });
            watcher.watches[at].is_unconfirmed = true;
        }
        watcher
    }

    #[test]
    fn progress_does_not_advance_a_watch_that_the_server_has_not_confirmed() {
        let (mut watcher, mut updates) = (with_watches(Settings::new(Vec::new())), Vec::new());
        let header = Some(pb::ResponseHeader { revision: 9, ..Default::default() });
        for (watch_id, created) in [(1, true), (-1, false)] {
            let response = pb::WatchResponse { header, watch_id, created, ..Default::default() };
            watcher.take(response, &mut updates);
        }
        let starts = Vec::from_iter(watcher.watches.iter().map(|it| it.create.start_revision));
        assert_eq!((starts, updates.len()), (vec![10, 2], 1));
    }

    #[test]
    fn watch_with_an_outdated_token_is_created_again_if_a_login_is_possible() {
        let password = || Login::Password { name: "u".to_owned(), password: "p".to_owned() };
        for (login, reason, has_ended) in [
            (password(), "revision of auth store is old", false),
            (password(), "permission denied", true),
            (Login::Anonymous, "revision of auth store is old", true),
        ] {
            let mut watcher = with_watches(Settings { login, ..Settings::new(Vec::new()) });
            let (created, canceled, cancel_reason) = (true, true, format!("etcdserver: {reason}"));
            let refusal =
                pb::WatchResponse { created, canceled, cancel_reason, ..Default::default() };
            watcher.take(refusal, &mut Vec::new());
            assert_eq!(watcher.watches[0].has_ended, has_ended, "{reason}");
            let header = Some(pb::ResponseHeader { revision: 9, ..Default::default() });
            let progress = pb::WatchResponse { header, watch_id: -1, ..Default::default() };
            watcher.take(progress, &mut Vec::new());
            assert_eq!(watcher.watches[0].create.start_revision, 2, "{reason}");
        }
    }
}

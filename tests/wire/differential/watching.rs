//! Watch streams of the differential test. Each stream has many watchers, and exists once per server.
//!
//! Servers may batch events into responses differently, so only each watcher's sequence of events is compared. Each
//! server is also checked on its own: responses arrive in revision order, contain whole revisions, and have a header
//! revision that is not older than their events.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use ringd::proto::etcdserverpb as pb;
use ringd::proto::mvccpb;

use crate::client::{Client, Stream};
use crate::server::TIMEOUT;

/// Retry interval for progress requests. A server ignores such a request while a watcher is unsynced.
const PROGRESS_RETRY: Duration = Duration::from_millis(150);

/// One watch stream to one server.
pub struct WatchStream {
    pub stream: Stream,
    pub watchers: BTreeMap<i64, Watcher>,
    /// Control responses received so far: created, canceled and progress.
    pub responses: Vec<pb::WatchResponse>,
    /// From then on, ringd may send early progress to each watcher.
    has_requested_progress: bool,
}

pub struct Watcher {
    pub request: pb::WatchCreateRequest,
    /// The first revision that this watcher must receive.
    from: i64,
    /// Events that have not been compared yet.
    pub events: Vec<mvccpb::Event>,
    pub received: usize,
    pub last_revision: i64,
    last_was_fragment: bool,
    /// The revision of its last progress notification. No event up to that one may follow.
    notified: i64,
    /// Number of events that this watcher must receive, out of the first `counted` events of the history.
    pub expected: usize,
    counted: usize,
}

impl WatchStream {
    pub async fn open(client: &Client) -> WatchStream {
        let stream = client.open("/etcdserverpb.Watch/Watch").await;
        let (watchers, responses) = (BTreeMap::new(), Vec::new());
        WatchStream { stream, watchers, responses, has_requested_progress: false }
    }

    pub fn create(&mut self, request: &pb::WatchCreateRequest) {
        self.ask(pb::watch_request::RequestUnion::CreateRequest(request.clone()));
    }

    pub fn cancel(&mut self, watch_id: i64) {
        self.ask(pb::watch_request::RequestUnion::CancelRequest(pb::WatchCancelRequest {
            watch_id,
        }));
    }

    pub fn progress(&mut self) {
        self.has_requested_progress = true;
        self.ask(pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    fn ask(&mut self, union: pb::watch_request::RequestUnion) {
        self.stream.send(&pb::WatchRequest { request_union: Some(union) });
    }

    pub fn add(&mut self, watch_id: i64, request: &pb::WatchCreateRequest, current: i64) {
        let from = match request.start_revision {
            0 => current + 1,
            start => start,
        };
        self.watchers.insert(
            watch_id,
            Watcher {
                request: request.clone(),
                from,
                events: Vec::new(),
                received: 0,
                // The first event must have a greater revision than this.
                last_revision: from - 1,
                last_was_fragment: false,
                notified: 0,
                expected: 0,
                counted: 0,
            },
        );
    }

    /// Records that the server has canceled a watcher because its start revision is compacted. Until the client cancels
    /// it too, its ID stays in use and the server ignores progress requests.
    pub fn end(&mut self, watch_id: i64) {
        let watcher = self.watchers.get_mut(&watch_id).expect("it was created");
        watcher.request.start_revision = i64::MAX;
        watcher.from = i64::MAX;
    }

    /// Whether a watcher starts at a future revision. The server ignores progress requests in that case.
    pub fn waits_for_future(&self, current: i64) -> bool {
        self.watchers.values().any(|watcher| watcher.request.start_revision > current)
    }

    /// Waits for one response and processes it.
    pub async fn receive(&mut self) -> Result<(), String> {
        match self.stream.next().await {
            Some(bytes) => self.absorb(&bytes),
            None => Err(format!("the stream ended: {:?}", self.stream.reply().status())),
        }
    }

    /// Processes all buffered responses, without waiting.
    pub fn receive_ready(&mut self) -> Result<(), String> {
        while let Some(bytes) = self.stream.try_next() {
            self.absorb(&bytes)?;
        }
        Ok(())
    }

    /// Waits for the next created or canceled response, which must satisfy `fits`. Skips progress responses, because
    /// retried progress requests may produce them at any time.
    pub async fn control_response(
        &mut self,
        fits: impl Fn(&pb::WatchResponse) -> bool,
    ) -> Result<pb::WatchResponse, String> {
        loop {
            self.responses.retain(|response| response.created || response.canceled);
            if self.responses.is_empty() {
                self.receive().await?;
                continue;
            }
            let response = self.responses.remove(0);
            return if fits(&response) {
                Ok(response)
            } else {
                Err(format!("unexpected response: {response:?}"))
            };
        }
    }

    /// Sends progress requests until the server responds to one.
    pub async fn until_progress(&mut self, current: i64) -> Result<(), String> {
        self.responses.retain(|response| response.created || response.canceled);
        let asked = tokio::time::timeout(TIMEOUT, async {
            loop {
                self.progress();
                let response = tokio::time::timeout(PROGRESS_RETRY, async {
                    while !self.responses.iter().any(is_progress) {
                        self.receive().await?;
                    }
                    Ok::<_, String>(())
                });
                if let Ok(outcome) = response.await {
                    break outcome;
                }
            }
        });
        match asked.await {
            Err(_) => Err("no response to a progress request".to_owned()),
            Ok(outcome) => outcome.and_then(|()| self.check_progress(current)),
        }
    }

    /// Creates a watcher that starts in the past, waits until it has caught up, and cancels it.
    pub async fn settle(&mut self, current: i64) -> Result<(), String> {
        let request = pb::WatchCreateRequest {
            key: Bytes::from_static(b"\0nobody writes this"),
            start_revision: current,
            ..Default::default()
        };
        self.create(&request);
        let id = self
            .control_response(|response| response.created && !response.canceled)
            .await?
            .watch_id;
        self.add(id, &request, current);
        self.until_progress(current).await?;
        self.cancel(id);
        self.control_response(|response| response.canceled && response.watch_id == id).await?;
        self.watchers.remove(&id);
        Ok(())
    }

    /// Checks that every progress response reports exactly the revision `current`, and has no other content.
    pub fn check_progress(&self, current: i64) -> Result<(), String> {
        let expected = pb::WatchResponse { watch_id: -1, ..Default::default() };
        for response in self.responses.iter().filter(|response| is_progress(response)) {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            let bare = pb::WatchResponse { header: None, ..response.clone() };
            if revision != current || bare != expected {
                return Err(format!("expected progress to {current}: {response:?}"));
            }
        }
        Ok(())
    }

    fn absorb(&mut self, bytes: &[u8]) -> Result<(), String> {
        let mut response =
            pb::WatchResponse::decode(bytes).map_err(|err| format!("undecodable: {err}"))?;
        if response.encode_to_vec() != bytes {
            return Err(format!("not encoded as the schema says: {bytes:?}"));
        }
        let header = response.header.get_or_insert_default();
        header.raft_term = 0;
        let at = header.revision;
        if response.created || response.canceled || response.watch_id == -1 {
            if !response.events.is_empty() {
                return Err(format!("a control response with events: {response:?}"));
            }
            self.responses.push(response);
            return Ok(());
        }
        let Some(watcher) = self.watchers.get_mut(&response.watch_id) else {
            return Err(format!("unknown watch ID: {response:?}"));
        };
        for (index, event) in response.events.iter().enumerate() {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let continues = index > 0 || watcher.last_was_fragment;
            if revision < watcher.last_revision
                || (!continues && revision == watcher.last_revision)
                || revision <= watcher.notified
                || revision > at
                || revision < watcher.from
            {
                return Err(format!(
                    "event {index} is out of order: after {}, from {}: {response:?}",
                    watcher.last_revision, watcher.from
                ));
            }
            watcher.last_revision = revision;
        }
        if response.events.is_empty() {
            if !watcher.request.progress_notify && !self.has_requested_progress {
                return Err(format!("unrequested progress notification: {response:?}"));
            }
            watcher.notified = at;
        }
        watcher.last_was_fragment = response.fragment;
        watcher.received += response.events.len();
        watcher.events.append(&mut response.events);
        Ok(())
    }

    pub fn lacks_events(&self) -> bool {
        self.watchers.values().any(|watcher| watcher.received < watcher.expected)
    }
}

fn is_progress(response: &pb::WatchResponse) -> bool {
    response.watch_id == -1 && !response.created
}

impl Watcher {
    /// Adds this watcher's matching events among the new entries of `history` to `expected`.
    pub fn count(&mut self, history: &[mvccpb::Event]) {
        let new = history.get(self.counted..).unwrap_or_default();
        self.expected += new.iter().filter(|event| self.wants(event)).count();
        self.counted = history.len();
    }

    fn wants(&self, event: &mvccpb::Event) -> bool {
        let Some(kv) = &event.kv else { return false };
        let key: &[u8] = if self.request.key.is_empty() { b"\0" } else { &self.request.key };
        let end = self.request.range_end.as_ref();
        let within = match end {
            b"" => kv.key == key,
            b"\0" => *kv.key >= *key,
            _ => *kv.key >= *key && *kv.key < *end,
        };
        within && kv.mod_revision >= self.from && !self.request.filters.contains(&event.r#type)
    }
}

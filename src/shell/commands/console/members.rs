//! Asks all members for their status and their statistics.
//!
//! It asks the given endpoints and the URLs in the member list, because either may be out of reach, as behind a tunnel.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::client::{Endpoint, Method};
use crate::proto::etcdserverpb as pb;
use crate::proto::ringdpb::TopRequest;
use crate::proto::top::Top;
use crate::shell::client::Client;
use crate::shell::commands::ctl::Context;
use crate::shell::commands::ctl::inspect::{self, TOP_SECONDS};
use crate::shell::runtime::clock::unix_ms;
use crate::text;

/// A member that does not respond in this time is shown as down.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// The period of one point in the plots.
const PLOT_SECONDS: u32 = 2;
const TOP_ROWS: u32 = 8;

pub struct Members {
    context: Context,
    /// The latest member list.
    list: Vec<pb::Member>,
    /// One for each endpoint.
    clients: Vec<Client>,
}

struct Sample {
    status: pb::StatusResponse,
    list: Option<Vec<pb::Member>>,
    /// The statistics for the lists and for the plots.
    top: Result<[Top; 2], String>,
}

impl Sample {
    fn id(&self) -> u64 {
        self.status.header.unwrap_or_default().member_id
    }
}

fn endpoint(client: &Client) -> &Endpoint {
    &client.settings().endpoints[0]
}

impl Members {
    pub fn new(context: Context) -> Members {
        Members { context, list: Vec::new(), clients: Vec::new() }
    }

    fn endpoints_of(&self, member: &pb::Member) -> Vec<Endpoint> {
        self.context.global.read_endpoints(&member.client_urls).unwrap_or_default()
    }

    /// Keeps a client for each endpoint. Returns whether there is a new one.
    fn update_clients(&mut self) -> bool {
        let given = self.context.client.settings().endpoints.iter().cloned();
        let wanted: Vec<Endpoint> =
            given.chain(self.list.iter().flat_map(|it| self.endpoints_of(it))).collect();
        self.clients.retain(|client| wanted.iter().any(|it| it.text == endpoint(client).text));
        let before = self.clients.len();
        for wanted in wanted {
            if self.clients.iter().all(|client| endpoint(client).text != wanted.text) {
                self.clients.extend(self.context.settings_for(vec![wanted]).map(Client::new));
            }
        }
        self.clients.len() > before
    }

    fn ask(&mut self, request: &TopRequest) -> Vec<Result<Sample, String>> {
        let until = Instant::now() + TIMEOUT;
        let results = inspect::ask_all(&mut self.clients, |client| {
            let status = client
                .call(Method::Status, &pb::StatusRequest {}, until)
                .map_err(|it| inspect::describe(&it))?;
            let list = client.call(Method::MemberList, &pb::MemberListRequest::default(), until);
            let mut top =
                |seconds| inspect::fetch_top(client, &TopRequest { seconds, ..*request }, until);
            let top = top(TOP_SECONDS).and_then(|lists| Ok([lists, top(PLOT_SECONDS)?]));
            Ok(Sample { status, list: list.ok().map(|it: pb::MemberListResponse| it.members), top })
        });
        let samples = results.iter().flatten().filter(|it| it.list.is_some());
        if let Some(newest) = samples.max_by_key(|it| it.status.raft_applied_index) {
            self.list = newest.list.clone().unwrap_or_default();
        }
        results
    }

    pub fn overview(&mut self, order: i32) -> Value {
        let request = TopRequest { seconds: TOP_SECONDS, limit: TOP_ROWS, order };
        self.update_clients();
        let mut results = self.ask(&request);
        if self.update_clients() {
            results = self.ask(&request);
        }
        let samples: Vec<&Sample> = results.iter().flatten().collect();
        let newest = samples.iter().max_by_key(|it| (it.status.raft_term, it.status.leader != 0));
        let leader = newest.map_or(0, |it| it.status.leader);
        let committed = samples.iter().map(|it| it.status.raft_index).max().unwrap_or(0);
        let escape = |text: &String| text::escape(text.as_bytes());
        let member = |member: &pb::Member| {
            let sample = samples.iter().find(|it| it.id() == member.id);
            let own = self.endpoints_of(member);
            let mut asked = self
                .clients
                .iter()
                .zip(&results)
                .filter(|(it, _)| own.iter().any(|own| own.text == endpoint(it).text));
            let error = asked.find_map(|(_, result)| result.as_ref().err());
            let status = sample.map(|Sample { status, .. }| {
                json!({
                    "version": escape(&status.version),
                    "lag": committed.saturating_sub(status.raft_applied_index),
                    "size_bytes": status.db_size,
                    "used_bytes": status.db_size_in_use,
                    "quota_bytes": status.db_size_quota,
                    "errors": Vec::from_iter(status.errors.iter().map(escape)),
                })
            });
            json!({
                "id": format!("{:x}", member.id),
                "name": escape(&member.name),
                "urls": Vec::from_iter(member.client_urls.iter().map(escape)),
                "is_learner": member.is_learner,
                "is_leader": member.id == leader,
                "status": status,
                "error": error.filter(|_| sample.is_none()),
            })
        };
        let tops = || samples.iter().filter_map(|it| it.top.as_ref().ok());
        let mut top = inspect::merge(&request, tops().map(|[lists, _]| lists));
        let failed =
            samples.iter().filter(|it| !it.status.is_learner).find_map(|it| it.top.as_ref().err());
        top.notes.extend(failed.cloned());
        // The leader uploads, so it knows best.
        let backups = samples
            .iter()
            .filter_map(|it| Some((it.id() == leader, it.top.as_ref().ok()?[0].response.backup?)));
        let backup = backups.max_by_key(|(leads, _)| *leads).map(|(_, backup)| {
            json!({
                "newest_unix_ms": unix_ms().saturating_sub(backup.age_ms),
                "oldest_unix_ms": (backup.oldest_unix_ms > 0).then_some(backup.oldest_unix_ms),
                "age_ms": backup.age_ms,
            })
        });
        json!({
            "members": Vec::from_iter(self.list.iter().map(member)),
            "revision": samples.iter().map(|it| it.status.header.unwrap_or_default().revision).max(),
            "problem": results.iter().find_map(|it| it.as_ref().err()).filter(|_| samples.is_empty()),
            "top": top,
            "recent": tops().next().map(|_| json!(inspect::merge(&request, tops().map(|[_, recent]| recent)))["total"].take()),
            "backup": backup,
        })
    }
}

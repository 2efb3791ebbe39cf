//! The output of `top`: the lists of several members, added up.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::{columns, shown};
use crate::ctl::print::size;
use crate::proto::prefix_end;
use crate::proto::ringdpb::{self, Load, TopRequest, TopResponse};
use crate::proto::top;
use crate::text;

/// The members' periods differ a little, so their counts are scaled to this one before they are added.
const PERIOD_MS: u64 = 1_000_000;

#[derive(Serialize)]
pub struct Report {
    members: usize,
    seconds: f64,
    total: Row,
    prefixes: Vec<Row>,
    clients: Vec<Row>,
    methods: Vec<Row>,
    watchers: Vec<Watcher>,
    waiting: Vec<Waiting>,
    /// What the numbers lack.
    pub notes: Vec<String>,
}

#[derive(Serialize)]
struct Row {
    name: String,
    #[serde(flatten)]
    client: Option<Client>,
    requests_per_second: f64,
    errors_per_second: f64,
    received_bytes_per_second: f64,
    sent_bytes_per_second: f64,
    /// `None` if no call has ended.
    mean_ms: Option<f64>,
    /// Rounded up.
    max_ms: Option<u64>,
    max_us: Option<u64>,
}

#[derive(Serialize)]
struct Client {
    user: String,
    certificate: String,
    address: String,
}

#[derive(Serialize)]
struct Watcher {
    /// The watched keys in one text.
    name: String,
    key: String,
    range_end: String,
    client: String,
    revisions_behind: u64,
    unsent_bytes: u64,
}

#[derive(Serialize)]
struct Waiting {
    client: String,
    resource: String,
    calls: u64,
    longest_ms: u64,
}

impl Waiting {
    fn new(row: &top::Waiting) -> Waiting {
        Waiting {
            client: Client::new(&row.client.clone().unwrap_or_default()).name(),
            resource: text::escape(row.resource.as_bytes()),
            calls: row.calls,
            longest_ms: row.longest_ms,
        }
    }

    fn cells(&self) -> [String; 4] {
        [
            self.calls.to_string(),
            format!("{} ms", self.longest_ms),
            self.resource.clone(),
            self.client.clone(),
        ]
    }
}

impl Client {
    fn new(client: &ringdpb::Client) -> Client {
        let [user, certificate, address] = [&client.user, &client.certificate, &client.address]
            .map(|it| text::escape(it.as_bytes()));
        Client { user, certificate, address }
    }

    fn name(&self) -> String {
        let address = if self.address.is_empty() { "Unix socket" } else { &self.address };
        let parts = [("user ", &self.user), ("certificate ", &self.certificate)];
        let parts = parts.iter().filter(|(_, name)| !name.is_empty());
        parts.fold(address.to_owned(), |all, (what, name)| format!("{all}, {what}{name}"))
    }
}

impl Row {
    /// The latencies of `load` are in microseconds.
    fn new(load: &Load) -> Row {
        let (client, rate) = (load.client.as_ref().map(Client::new), |count: u64| {
            count as f64 * 1e3 / PERIOD_MS as f64
        });
        Row {
            name: client.as_ref().map_or_else(|| text::escape(&load.name), Client::name),
            client,
            requests_per_second: rate(load.requests),
            errors_per_second: rate(load.errors),
            received_bytes_per_second: rate(load.received_bytes),
            sent_bytes_per_second: rate(load.sent_bytes),
            mean_ms: (load.finished > 0).then(|| load.mean().round() / 1e3),
            max_ms: (load.finished > 0).then(|| load.max_ms.div_ceil(1_000)),
            max_us: (load.finished > 0).then_some(load.max_ms),
        }
    }

    fn cells(&self) -> [String; 7] {
        let rate = |rate: f64| format!("{rate:.*}", usize::from(rate > 0.0 && rate < 100.0));
        [
            rate(self.requests_per_second),
            rate(self.errors_per_second),
            size(self.received_bytes_per_second as u64),
            size(self.sent_bytes_per_second as u64),
            self.mean_ms.map_or("-".to_owned(), |ms| format!("{ms:.2} ms")),
            self.max_us.map_or("-".to_owned(), |us| format!("{:.2} ms", us as f64 / 1e3)),
            shown(&self.name),
        ]
    }
}

impl Watcher {
    fn new(watcher: &ringdpb::Watcher) -> Watcher {
        let (key, range_end) = (text::escape(&watcher.key), text::escape(&watcher.range_end));
        let name = match &watcher.range_end[..] {
            b"" => key.clone(),
            end if end == prefix_end(&watcher.key) => format!("{key} (prefix)"),
            b"\0" => format!("from {key}"),
            _ => format!("from {key} to {range_end}"),
        };
        let client = Client::new(&watcher.client.clone().unwrap_or_default()).name();
        let ringdpb::Watcher { revisions_behind, unsent_bytes, .. } = *watcher;
        Watcher { name, key, range_end, client, revisions_behind, unsent_bytes }
    }
}

fn scaled(load: &Load, period_ms: u64) -> Load {
    let mut load = load.clone();
    let Load { requests, received_bytes, sent_bytes, finished, total_ms, errors, .. } = &mut load;
    for count in [requests, received_bytes, sent_bytes, finished, total_ms, errors] {
        *count = (*count as f64 * PERIOD_MS as f64 / period_ms.max(1) as f64) as u64;
    }
    load
}

impl Report {
    /// Adds up one response of each member.
    pub(crate) fn with_waiting(request: &TopRequest, tops: &[&top::Top]) -> Report {
        let mut waiting = Vec::from_iter(tops.iter().flat_map(|it| &it.waiting).map(Waiting::new));
        waiting.sort_by_key(|it| Reverse(it.calls));
        waiting.truncate(request.rows_max());
        Report {
            waiting,
            ..Report::of_micros(request, &Vec::from_iter(tops.iter().map(|it| it.in_micros())))
        }
    }

    fn of_micros(request: &TopRequest, responses: &[TopResponse]) -> Report {
        let rows = |list: fn(&TopResponse) -> &[Load]| {
            let mut sums = BTreeMap::<_, Load>::new();
            for load in responses
                .iter()
                .flat_map(|it| list(it).iter().map(|load| scaled(load, it.period_ms)))
            {
                let name = (
                    load.name.clone(),
                    load.client.clone().map(|it| (it.user, it.certificate, it.address)),
                );
                sums.entry(name).and_modify(|sum| sum.add(&load)).or_insert(load);
            }
            request.best(sums.into_values()).iter().map(Row::new).collect::<Vec<Row>>()
        };
        let total =
            rows(|it| it.total.as_slice()).pop().unwrap_or_else(|| Row::new(&Load::default()));
        let mut watchers: Vec<Watcher> =
            responses.iter().flat_map(|it| &it.watchers).map(Watcher::new).collect();
        watchers.sort_by_key(|watcher| Reverse(watcher.revisions_behind));
        watchers.truncate(request.rows_max());
        let notes = [
            (
                responses.iter().any(|it| it.is_partial),
                "Only your own requests and watchers are counted.",
            ),
            (
                responses.iter().any(|it| it.is_off),
                "A member counts nothing, because of --ringd-statistics=false.",
            ),
        ];
        Report {
            members: responses.len(),
            seconds: responses.iter().map(|it| it.period_ms).max().unwrap_or(0) as f64 / 1e3,
            total: Row { name: "total".to_owned(), ..total },
            prefixes: rows(|it| &it.prefixes),
            clients: rows(|it| &it.clients),
            methods: rows(|it| &it.methods),
            watchers,
            waiting: Vec::new(),
            notes: notes
                .into_iter()
                .filter(|(applies, _)| *applies)
                .map(|(_, note)| note.to_owned())
                .collect(),
        }
    }

    pub fn text(&self) -> String {
        let titles = |name| ["REQUESTS/S", "ERRORS/S", "IN/S", "OUT/S", "MEAN", "MAX", name];
        let members = if self.members == 1 { "member" } else { "members" };
        let mut total = self.total.cells();
        total[6] = format!("total of {} {members} in the last {:.0} s", self.members, self.seconds);
        // One table, so that the columns of all lists align.
        let mut rows: Vec<[String; 7]> = self.prefixes.iter().map(Row::cells).collect();
        for (title, list) in [("CLIENT", &self.clients), ("METHOD", &self.methods)] {
            rows.extend([Default::default(), titles(title).map(str::to_owned)]);
            rows.extend(list.iter().map(Row::cells));
        }
        let table = columns(titles("PREFIX"), rows.into_iter().chain([total]));
        let mut out: String = table
            .lines()
            .map(|line| if line.trim().is_empty() { "\n".to_owned() } else { format!("{line}\n") })
            .collect();
        if !self.watchers.is_empty() {
            let row = |it: &Watcher| {
                [
                    it.revisions_behind.to_string(),
                    size(it.unsent_bytes),
                    format!("{}: {}", it.client, it.name),
                ]
            };
            out = out
                + "\n"
                + &columns(
                    ["REVISIONS BEHIND", "UNSENT", "SLOWEST WATCHERS"],
                    self.watchers.iter().map(row),
                );
        }
        if !self.waiting.is_empty() {
            let rows = self.waiting.iter().map(Waiting::cells);
            out = out + "\n" + &columns(["WAITING CALLS", "LONGEST", "FOR", "CLIENT"], rows);
        }
        self.notes.iter().fold(out, |out, note| format!("{out}\n{note}\n"))
    }
}

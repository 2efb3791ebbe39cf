//! The debug endpoints on client ports. etcd's flags enable `/debug/pprof/` and `/debug/requests`. ringd has no Go
//! runtime, so a request for a profile gets status 501 and the name of a tool to use instead.

use std::collections::VecDeque;
use std::fmt::Write;

use super::{Request, Response};
use crate::grpc::Code;
use crate::raft::Role;
use crate::redact;
use crate::rpc::Core;
use crate::rpc::limits::{TRACES_LAST_MAX, TRACES_SLOWEST_MAX};
use crate::rpc::method::Method;

const HTML: &str = "text/html; charset=utf-8";

/// The names of the pprof profiles that etcd serves below `/debug/pprof/`, each paired with advice. This server cannot
/// produce Go profiles, so each page shows the advice instead: which tool or metric to use.
const PROFILES: &[(&str, &str)] = &[
    ("allocs", MEMORY),
    ("block", WAITING),
    ("goroutine", THREADS),
    ("heap", MEMORY),
    ("mutex", WAITING),
    ("profile", "perf record -g -p $(pidof ringd) -- sleep 30, then perf report"),
    ("symbol", "perf report names the addresses of perf record"),
    ("threadcreate", THREADS),
    ("trace", "perf trace -p $(pidof ringd), or strace -f -p $(pidof ringd)"),
];
const MEMORY: &str = "process_resident_memory_bytes and ringd_store_dirty_bytes in /metrics; heaptrack -p $(pidof ringd)";
const WAITING: &str = "there are no locks; see ringd_turn_duration_seconds and ringd_turn_longest_seconds in /metrics";
const THREADS: &str =
    "gdb -p $(pidof ringd) -batch -ex 'thread apply all bt', or ls /proc/$(pidof ringd)/task";

/// The record of one completed call, for the `/debug/requests` page. The content of its request and response is not
/// kept.
struct Trace {
    method: Method,
    since_ms: u64,
    took_ms: u64,
    code: Code,
    bytes: usize,
}

/// The most recent and the slowest calls, for `/debug/requests`.
#[derive(Default)]
pub struct Traces {
    last: VecDeque<Trace>,
    /// The slowest calls so far, in order of decreasing duration.
    slowest: Vec<Trace>,
}

impl Traces {
    pub fn add(&mut self, method: Method, since_ms: u64, took_ms: u64, code: Code, bytes: usize) {
        let trace = || Trace { method, since_ms, took_ms, code, bytes };
        if self.last.len() == TRACES_LAST_MAX {
            self.last.pop_front();
        }
        self.last.push_back(trace());
        let at = self.slowest.partition_point(|slower| slower.took_ms >= took_ms);
        if at < TRACES_SLOWEST_MAX {
            self.slowest.truncate(TRACES_SLOWEST_MAX - 1);
            self.slowest.insert(at, trace());
        }
    }

    fn page(&self, now_ms: u64) -> String {
        let mut page = "<html><head><title>/debug/requests</title></head><body>\n".to_owned();
        let mut table = |title: &str, traces: &mut dyn Iterator<Item = &Trace>| {
            let _ = writeln!(page, "<h1>{title}</h1>\n<pre>");
            let _ = writeln!(page, "seconds ago   took ms  code              bytes  method");
            for Trace { method, since_ms, took_ms, code, bytes } in traces {
                let ago = now_ms.saturating_sub(*since_ms) as f64 / 1e3;
                let (code, path) = (code.name(), method.describe().path);
                let _ = writeln!(page, "{ago:>11.3} {took_ms:>9}  {code:<16} {bytes:>6}  {path}");
            }
            page.push_str("</pre>\n");
        };
        table("Answered last", &mut self.last.iter().rev());
        table("Slowest", &mut self.slowest.iter());
        page + "</body></html>\n"
    }
}

impl Core {
    /// Serves a page below `/debug/`. Returns `None` if the page does not exist or is disabled.
    pub(crate) fn debug_page(&self, request: &Request) -> Option<Response> {
        let page = request.path.strip_prefix("/debug/")?;
        match page {
            "requests" if self.options.traces => {
                Some(Response::of(HTML, self.traces.page(self.now_ms)))
            }
            "events" if self.options.traces => Some(Response::of(
                HTML,
                "<html><head><title>events</title></head><body>Events are in the log.</body></html>\n",
            )),
            "pprof" if self.options.pprof => {
                let link = "<a href=\"/debug/pprof/\">Temporary Redirect</a>.\n\n";
                let mut response = Response { status: 307, ..Response::of(HTML, link) };
                response.fields.push(("Location", "/debug/pprof/".into()));
                Some(response)
            }
            page if self.options.pprof => Some(self.profile(page.strip_prefix("pprof/")?)),
            _ => None,
        }
    }

    fn profile(&self, name: &str) -> Response {
        if name.is_empty() {
            let mut index = "<html><head><title>/debug/pprof/</title></head><body>\n<p>ringd does not create profiles itself. Use these commands instead:</p>\n<pre>\n"
                .to_owned();
            let _ = writeln!(index, "{:<13} <a href=\"cmdline\">how it was started</a>", "cmdline");
            for (name, instead) in PROFILES {
                let _ = writeln!(index, "{name:<13} {instead}");
            }
            let mut response = Response::of(HTML, index + "</pre></body></html>\n");
            response.fields.push(("X-Content-Type-Options", "nosniff".into()));
            return response;
        }
        if name == "cmdline" {
            return Response::text(
                200,
                redact::command_line(&self.options.command_line).join("\0"),
            );
        }
        match PROFILES.iter().find(|(known, _)| *known == name) {
            Some((_, instead)) => Response::text(
                501,
                format!("ringd has no profile {name}. Use instead: {instead}\n"),
            ),
            None => {
                let mut response = Response::text(404, "Unknown profile\n");
                response.fields.push(("X-Go-Pprof", "1".into()));
                response
            }
        }
    }

    /// `/debug/vars`: etcd's expvar page, without the Go-specific values.
    pub(super) fn debug_vars(&self) -> String {
        let raft = self.node.raft();
        let state = match raft.role() {
            Role::Follower => "StateFollower",
            Role::PreCandidate => "StatePreCandidate",
            Role::Candidate => "StateCandidate",
            Role::Leader => "StateLeader",
        };
        let hex = |id: Option<u64>| format!("{:x}", id.unwrap_or(0));
        let status = serde_json::json!({
            "id": hex(Some(raft.id().0)),
            "term": raft.term().0,
            "commit": raft.commit_index().0,
            "lead": hex(raft.leader().map(|leader| leader.0)),
            "raftState": state,
            "applied": self.node.applier.applied_index(),
            "leadtransferee": hex(raft.transfer_target().map(|target| target.0)),
        });
        let command_line = serde_json::json!(redact::command_line(&self.options.command_line));
        let fds_max = self.options.fds_max;
        format!(
            "{{\n\"cmdline\": {command_line},\n\"file_descriptor_limit\": {fds_max},\n\"raft.status\": {status}\n}}\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_requests_page_keeps_only_recent_and_slowest_calls() {
        let mut traces = Traces::default();
        for n in 0..10_000 {
            // The first calls are the slowest.
            traces.add(Method::Put, n, 10_000 - n, Code::Ok, 1);
        }
        assert_eq!(
            (traces.last.len(), traces.slowest.len()),
            (TRACES_LAST_MAX, TRACES_SLOWEST_MAX)
        );
        assert_eq!(traces.last.back().unwrap().since_ms, 9_999);
        let slowest: Vec<u64> = traces.slowest.iter().map(|trace| trace.since_ms).collect();
        assert_eq!(slowest, (0..TRACES_SLOWEST_MAX as u64).collect::<Vec<_>>());
        assert!(traces.page(10_000).contains("/etcdserverpb.KV/Put"));
    }
}

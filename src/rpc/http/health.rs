//! The health endpoints: `/health`, `/livez` and `/readyz`.

use std::fmt::Write;

use super::{Request, Response};
use crate::autopilot::{REPAIRS_ALARM, SPLIT_ALARM};
use crate::proto::etcdserverpb::{AlarmType, RangeRequest};
use crate::rpc::error::{self, RpcError};
use crate::rpc::metrics::Count;
use crate::rpc::{Core, limits};

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;

/// The names of the checks that `/livez` runs, in the order in which it reports them.
pub(super) const LIVEZ: &[&str] = &["serializable_read"];

/// The names of the checks that `/readyz` runs, in the order in which it reports them.
pub(super) const READYZ: &[&str] =
    &["data_corruption", "serializable_read", "linearizable_read", "non_learner"];

/// Whether this HTTP request is a health check that must do a linearizable read, to prove that the cluster has a
/// quorum.
pub(super) fn needs_linearizable_read(request: &Request) -> bool {
    let is_said = |name: &str, wanted: &str| request.values(name).any(|value| value == wanted);
    match request.path.as_str() {
        _ if request.method != "GET" => false,
        "/health" => !is_said("serializable", "true"),
        "/readyz" => !is_said("exclude", "linearizable_read"),
        "/readyz/linearizable_read" => true,
        _ => false,
    }
}

impl Core {
    pub(super) fn health(
        &mut self,
        request: &Request,
        read_result: Result<(), RpcError>,
    ) -> Response {
        let excluded = |name: &str| request.values("exclude").any(|value| value == name);
        let alarm = self.node.applier.alarms.all().iter().find_map(|raised| {
            match AlarmType::try_from(raised.alarm) {
                Ok(AlarmType::Nospace) => (!excluded("NOSPACE")).then_some("ALARM NOSPACE"),
                Ok(AlarmType::Corrupt) => (!excluded("CORRUPT")).then_some("ALARM CORRUPT"),
                // These alarms stop no request. A probe must not restart all members for them.
                _ if [REPAIRS_ALARM, SPLIT_ALARM].contains(&raised.alarm) => None,
                _ => Some("ALARM UNKNOWN"),
            }
        });
        // The order decides which reason is reported. As in etcd, alarms come first.
        let reason = match alarm {
            Some(alarm) => alarm.to_owned(),
            None if let Some(catch_up_status) = self.catch_up_status() => catch_up_status,
            None if read_result.is_err()
                && let Some(refusal) = self.other_histories().next() =>
            {
                refusal
            }
            None => match read_result.and_then(|()| self.probe()) {
                Ok(()) => String::new(),
                Err(error) if error == error::NO_LEADER => "RAFT NO LEADER".to_owned(),
                // In etcd, the deadline of the health check expires just before the deadline of its read.
                Err(error) if error == error::TIMEOUT => {
                    format!("RANGE ERROR:{}", error::DEADLINE_EXCEEDED.message)
                }
                Err(error) => format!("RANGE ERROR:{}", error.message),
            },
        };
        let is_well = reason.is_empty();
        let counted = if is_well { Count::HealthSuccess } else { Count::HealthFailure };
        self.metrics.count(counted, 1);
        if reason.is_empty() {
            return Response::of("text/plain; charset=utf-8", HEALTHY);
        }
        let reason = reason.replace('\\', r"\\").replace('"', "\\\"");
        Response::text(503, format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n"))
    }

    /// Checks that the store can be read, by running a Range request for one key.
    fn probe(&mut self) -> Result<(), RpcError> {
        // The key `\0` stands in for etcd's empty key. Whether it exists does not matter.
        let request =
            RangeRequest { key: "\0".into(), limit: 1, keys_only: true, ..Default::default() };
        self.range_up_to(&request, limits::RANGE_AT_ONCE_BYTES).map(drop)
    }

    pub(super) fn checks(
        &mut self,
        request: &Request,
        all: &[&str],
        only: &str,
        read_result: Result<(), RpcError>,
    ) -> Response {
        if !only.is_empty() && !all.contains(&only) {
            return Response::not_found();
        }
        let excluded = |name: &str| request.values("exclude").any(|value| value == name);
        let text = |error: RpcError| error.message.into_owned();
        let mut report = String::new();
        let mut healthy = true;
        let catch_up_status = self.catch_up_status().filter(|_| only.is_empty());
        if let Some(catch_up_status) = &catch_up_status {
            // A member that is catching up is live but not ready. It must not be restarted for that.
            healthy = all == LIVEZ;
            let _ = match healthy {
                true => writeln!(report, "[+]state {catch_up_status}"),
                false => writeln!(report, "[-]state failed: {catch_up_status}"),
            };
        }
        if let Some(loss) = self.node.lost_majority().filter(|_| only.is_empty() && all != LIVEZ) {
            healthy = false;
            let _ = writeln!(report, "[-]majority failed: {loss}");
        }
        for name in all {
            if (!only.is_empty() && *name != only) || (only.is_empty() && excluded(name)) {
                continue;
            }
            let result = match *name {
                "data_corruption" if self.node.applier.alarms.active(AlarmType::Corrupt) => {
                    Err("alarm activated: CORRUPT".to_owned())
                }
                "linearizable_read" => {
                    read_result.clone().and_then(|()| self.probe()).map_err(text)
                }
                "serializable_read" => self.probe().map_err(text),
                "non_learner" if self.node.is_learner() => {
                    Err("not supported for learner".to_owned())
                }
                _ => Ok(()),
            };
            let _ = match &result {
                Ok(()) => writeln!(report, "[+]{name} ok"),
                Err(error) => writeln!(report, "[-]{name} failed: {error}"),
            };
            healthy &= result.is_ok();
            let kind = if all == LIVEZ { "livez" } else { "readyz" };
            self.metrics.checked_health(kind, name, result.is_ok());
        }
        if !healthy {
            return Response::text(503, report + "\n");
        }
        let is_shown = request.has("verbose") || catch_up_status.is_some();
        let shown = if is_shown { report } else { String::new() };
        Response::text(200, shown + "ok\n")
    }
}

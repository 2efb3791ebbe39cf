//! The simple GET endpoints that etcd members use, such as the member list and the versions.

use bytes::{Bytes, BytesMut};

use super::http::{Body, HeaderParser, Headers, Malformed};
use super::limits::PAGE_BYTES_MAX;
use crate::membership::{Cluster, Member};
use crate::peer::Roster;
use crate::version::VERSION;

/// The parts of the local member's state that are needed to answer HTTP requests from etcd members, such as the cluster
/// version and the current revision.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalState<'a> {
    /// The cluster version, or empty if it is not known yet.
    pub cluster_version: &'a str,
    pub is_downgrading: bool,
    pub has_leader: bool,
    /// Whether this member is the leader.
    pub leads: bool,
    /// The current revision of this member's key-value store.
    pub revision: i64,
    pub compacted: i64,
    /// The ID of the inbound connection on which the etcd member's request arrived.
    pub connection: u64,
    /// The Unix time in milliseconds.
    pub wall_ms: u64,
}

/// An HTTP response: status, content type and body.
pub type Page = (u16, &'static str, Vec<u8>);

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

pub fn text(status: u16, line: &str) -> Page {
    (status, TEXT, format!("{line}\n").into_bytes())
}

pub fn members(cluster: &Cluster) -> Page {
    let records = cluster.members().map(Member::encode);
    let records: Vec<_> =
        records.map(|record| String::from_utf8_lossy(&record).into_owned()).collect();
    (200, JSON, format!("[{}]\n", records.join(",")).into_bytes())
}

/// Returns the HTTP response to an etcd member's GET request for `path`, such as `/members` or `/version`. An unknown
/// path gets a 404.
pub fn page(path: &str, roster: Roster<'_>) -> Page {
    let LocalState { cluster_version, is_downgrading, has_leader, wall_ms, .. } = roster.told;
    let json = |content: String| (200, JSON, content.into_bytes());
    match path {
        "/members" => members(roster.cluster),
        "/version" => {
            let of_cluster = if has_leader { cluster_version } else { "not_decided" };
            json(format!(
                r#"{{"etcdserver":"{VERSION}","etcdcluster":"{of_cluster}","storage":"{of_cluster}"}}"#
            ))
        }
        // etcd members probe this path periodically, and read the clock from the response.
        "/raft/probing" => json(format!("{{\"OK\":true,\"Now\":\"{}\"}}\n", date_of(wall_ms))),
        "/downgrade/enabled" if has_leader => (200, TEXT, is_downgrading.to_string().into_bytes()),
        "/downgrade/enabled" => text(500, "etcdserver: no leader"),
        _ => text(404, "404 page not found"),
    }
}

fn date_of(wall_ms: u64) -> String {
    let seconds = i64::try_from(wall_ms / 1000).unwrap_or_default();
    let at = time::OffsetDateTime::from_unix_timestamp(seconds);
    let at = at.unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let (date, (hour, minute, second)) = (at.date(), at.to_hms());
    let (year, month, day) = (date.year(), u8::from(date.month()), date.day());
    let ms = wall_ms % 1000;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

/// Fetches the member list from an etcd member.
#[derive(Debug, Default)]
pub struct MembersQuery {
    header_parser: HeaderParser,
    body: Option<(Headers, Body)>,
    content: BytesMut,
}

impl MembersQuery {
    pub const REQUEST: &'static [u8] =
        b"GET /members HTTP/1.1\r\nHost: member\r\nConnection: close\r\n\r\n";

    /// Processes response bytes. Returns the cluster ID and the members once the response is complete.
    pub fn receive(&mut self, chunk: Bytes) -> Result<Option<(u64, Vec<Member>)>, Malformed> {
        let mut input = chunk;
        if self.body.is_none() {
            let Some(response) = self.header_parser.response(&mut input)? else { return Ok(None) };
            if response.status != 200 {
                return Err(Malformed);
            }
            let body = Body::of(&response.fields, true)?;
            self.body = Some((response.fields, body));
        }
        let Some((fields, body)) = &mut self.body else { return Ok(None) };
        while let Some(chunk) = body.next(&mut input)? {
            if self.content.len() + chunk.len() > PAGE_BYTES_MAX {
                return Err(Malformed);
            }
            self.content.extend_from_slice(&chunk);
        }
        // Without a declared length, the body is complete once it ends like a JSON list.
        let is_list =
            matches!(body, Body::UntilClose) && self.content.trim_ascii_end().ends_with(b"]");
        if !body.is_over() && !is_list {
            return Ok(None);
        }
        let cluster = fields.id("X-Etcd-Cluster-ID").ok_or(Malformed)?;
        let members = serde_json::from_slice(&self.content).map_err(|_| Malformed)?;
        Ok(Some((cluster, members)))
    }
}

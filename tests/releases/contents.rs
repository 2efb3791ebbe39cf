//! Dumps all client-visible data of a member as text. The dumps are committed next to the archived data directories.

use std::fmt::Write;

use ringd::proto::etcdserverpb as pb;

use super::admin::Admin;

/// Keys and values longer than this are abbreviated to a prefix, their length and a checksum.
const SHOWN_BYTES: usize = 64;
/// Number of revisions at which the dump lists all keys.
const LISTS: i64 = 4;
/// Number of revisions at which the dump records the hash.
const HASHES: i64 = 16;

/// Dumps a member's data up to `revision`. The dump stays the same later, as long as only keys change and there is no
/// further compaction.
pub async fn describe(admin: &Admin, revision: i64) -> String {
    let mut out = String::new();
    let compacted = hash(admin, revision).await.compact_revision;
    let _ = writeln!(out, "revision {revision}, compacted at {compacted}");
    members(admin, &mut out).await;
    leases(admin, &mut out).await;
    users(admin, &mut out).await;
    for at in between(compacted, revision, LISTS) {
        keys(admin, at, &mut out).await;
    }
    for at in between(compacted, revision, HASHES) {
        let _ = writeln!(out, "hash at {at}: {:08x}", hash(admin, at).await.hash);
    }
    out
}

/// Parses the revision from the first line of a dump.
pub fn revision(text: &str) -> i64 {
    let number = text.strip_prefix("revision ").and_then(|rest| rest.split_once(','));
    number.and_then(|(number, _)| number.parse().ok()).expect("the first line names a revision")
}

/// Describes the first differing line of two dumps, with some context. Returns `None` if they are equal.
pub fn difference(found: &str, expected: &str) -> Option<String> {
    let [found, expected] = [found, expected].map(|text| text.lines().collect::<Vec<_>>());
    if found == expected {
        return None;
    }
    let at = found.iter().zip(&expected).take_while(|(found, expected)| found == expected).count();
    let part = |lines: &[&str]| {
        let lines = &lines[at.saturating_sub(2)..lines.len().min(at + 5)];
        lines.join("\n")
    };
    Some(format!("line {}:\n{}\n\nis expected to be\n{}", at + 1, part(&found), part(&expected)))
}

fn between(first: i64, last: i64, count: i64) -> impl Iterator<Item = i64> {
    (0..count).map(move |step| first + (last - first) * step / (count - 1))
}

async fn hash(admin: &Admin, revision: i64) -> pb::HashKvResponse {
    let request = pb::HashKvRequest { revision };
    admin.call("/etcdserverpb.Maintenance/HashKV", &request).await
}

async fn members(admin: &Admin, out: &mut String) {
    let request = pb::MemberListRequest::default();
    let list: pb::MemberListResponse =
        admin.call("/etcdserverpb.Cluster/MemberList", &request).await;
    for member in list.members {
        let pb::Member { id, name, peer_urls, client_urls, is_learner } = member;
        let _ = writeln!(
            out,
            "member {id:x} {name} {peer_urls:?} {client_urls:?}{}",
            if is_learner { " learner" } else { "" }
        );
    }
}

async fn leases(admin: &Admin, out: &mut String) {
    let path = "/etcdserverpb.Lease/LeaseLeases";
    let list: pb::LeaseLeasesResponse = admin.call(path, &pb::LeaseLeasesRequest {}).await;
    let mut ids: Vec<i64> = list.leases.iter().map(|lease| lease.id).collect();
    ids.sort_unstable();
    for id in ids {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let mut lease: pb::LeaseTimeToLiveResponse =
            admin.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
        lease.keys.sort();
        let keys: Vec<_> = lease.keys.iter().map(|key| shown(key)).collect();
        let _ = writeln!(out, "lease {id} for {} s: {}", lease.granted_ttl, keys.join(" "));
    }
}

async fn users(admin: &Admin, out: &mut String) {
    let path = "/etcdserverpb.Auth/AuthStatus";
    let status: pb::AuthStatusResponse = admin.call(path, &pb::AuthStatusRequest {}).await;
    let _ = writeln!(out, "auth {} at revision {}", status.enabled, status.auth_revision);
    let path = "/etcdserverpb.Auth/UserList";
    let list: pb::AuthUserListResponse = admin.call(path, &pb::AuthUserListRequest {}).await;
    for name in list.users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let user: pb::AuthUserGetResponse =
            admin.call("/etcdserverpb.Auth/UserGet", &request).await;
        let _ = writeln!(out, "user {name}: {:?}", user.roles);
    }
    let path = "/etcdserverpb.Auth/RoleList";
    let list: pb::AuthRoleListResponse = admin.call(path, &pb::AuthRoleListRequest {}).await;
    for role in list.roles {
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let found: pb::AuthRoleGetResponse =
            admin.call("/etcdserverpb.Auth/RoleGet", &request).await;
        let permissions = found.perm.iter().map(|permission| {
            let (from, to) = (shown(&permission.key), shown(&permission.range_end));
            format!("{:?} {from}..{to}", permission.perm_type())
        });
        let _ = writeln!(out, "role {role}: {}", permissions.collect::<Vec<_>>().join(", "));
    }
}

async fn keys(admin: &Admin, revision: i64, out: &mut String) {
    let request = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..Default::default()
    };
    let range: pb::RangeResponse = admin.call("/etcdserverpb.KV/Range", &request).await;
    let _ = writeln!(out, "{} keys at {revision}", range.count);
    for kv in range.kvs {
        let _ = writeln!(
            out,
            "  {} {} {} {} {} {}",
            shown(&kv.key),
            kv.create_revision,
            kv.mod_revision,
            kv.version,
            kv.lease,
            shown(&kv.value)
        );
    }
}

fn shown(bytes: &[u8]) -> String {
    if bytes.len() <= SHOWN_BYTES {
        return format!("\"{}\"", bytes.escape_ascii());
    }
    let head = bytes[..8].escape_ascii();
    format!("\"{head}\"..({} bytes, {:08x})", bytes.len(), crc32c::crc32c(bytes))
}

//! The checks that run after each round, and at the end of the test.

use std::collections::BTreeMap;

use ringd::proto::etcdserverpb as pb;
use serde_json::Value;

use super::clients::{Acknowledged, key_of, number_of};
use super::operator;
use super::site::{MEMBERS, Site};
use crate::autopilot::{output, ringd};
use crate::block_on;
use crate::client::Client;
use crate::server::{Kind, Server};

/// Returns an error if the hashes cannot be compared yet, and panics if they differ.
pub fn compare_hashes(site: &Site, revision: i64) -> Result<(), String> {
    let hash = |at| -> Result<(i64, u32), String> {
        // A linearizable read waits until the member has the revision.
        let read = pb::RangeRequest { key: "probe".into(), ..Default::default() };
        site.call::<pb::RangeResponse>(at, "KV/Range", &read)?;
        let response: pb::HashKvResponse =
            site.call(at, "Maintenance/HashKV", &pb::HashKvRequest { revision })?;
        Ok((response.compact_revision, response.hash))
    };
    let hashes = [hash(0)?, hash(1)?, hash(2)?];
    if hashes.iter().any(|(compacted, _)| *compacted != hashes[0].0) {
        return Err(format!("the compacted revisions differ: {hashes:?}"));
    }
    assert_eq!(hashes, [hashes[0]; 3], "the members differ at revision {revision}");
    Ok(())
}

/// Runs `ringd check` on a stopped member.
pub fn check_files(site: &Site, at: usize) -> Result<String, String> {
    output(ringd().arg("check").arg(site.cluster.data_dir(at)))
}

/// Only a member that may have forgotten writes gets a new ID.
pub fn expect_same_members(site: &Site, before: [u64; 3], after: [u64; 3]) {
    for at in MEMBERS.into_iter().filter(|at| !site.harm[*at].may_be_replaced) {
        assert_eq!(before[at], after[at], "the member {at} was replaced without need");
    }
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "key/".into(), range_end: "key0".into(), ..Default::default() }
}

fn expect_writes(acknowledged: &Acknowledged, response: &pb::RangeResponse, place: &str) {
    let found: BTreeMap<&[u8], _> = response.kvs.iter().map(|it| (&it.key[..], it)).collect();
    for (key, written) in acknowledged {
        let found = found.get(key_of(*key).as_bytes());
        let found = found.map(|it| (it.mod_revision, number_of(*key, it)));
        let is_kept = matches!(found, Some((revision, Some(number)))
            if revision > written.0 || (revision, number) == *written);
        assert!(is_kept, "{place} has {found:?} for the key {key}; {written:?} was acknowledged");
    }
}

pub fn expect_writes_on_all_members(site: &mut Site) {
    let acknowledged = site.clients.acknowledged();
    for at in MEMBERS {
        let response =
            site.until("all keys are read", |site| site.call(at, "KV/Range", &all_keys()));
        expect_writes(&acknowledged, &response, &format!("the member {at}"));
    }
}

/// Checks the history, the files of all members, and the backup.
pub fn finish(mut site: Site) {
    let operations = site.clients.finish();
    expect_writes_on_all_members(&mut site);
    let revision = site.until("a last write", |site| operator::write(site, 0));
    site.until("the last write is archived", |site| is_archived(site, revision));
    MEMBERS.into_iter().for_each(|at| site.stop(at, libc::SIGKILL));
    for at in MEMBERS {
        check_files(&site, at).expect("sound files");
    }
    let (url, dir) = (site.backup_url(), site.path("restored"));
    output(ringd().args(["backup", "verify", &url])).expect("a sound backup");
    output(ringd().args(["backup", "restore", &url, "--bump-revision=0", "--data-dir"]).arg(&dir))
        .expect("a restore");
    let restored = Server::start_at(Kind::Ringd, &[], &dir);
    let reply = block_on(async {
        Client::connect(restored.client).await.call("/etcdserverpb.KV/Range", &all_keys()).await
    });
    expect_writes(&site.clients.acknowledged(), &reply.message(), "the backup");
    site.note(format!("passed, with {} writes in {operations} operations", site.clients.writes()));
}

fn is_archived(site: &Site, revision: i64) -> Result<(), String> {
    let text = output(ringd().args(["backup", "list", &site.backup_url(), "--json"]))?;
    let list: Value = serde_json::from_str(&text).expect("JSON");
    let mut ranges = list["timelines"][0]["ranges"].as_array().into_iter().flatten();
    if ranges.any(|it| it["last_revision"].as_i64() >= Some(revision)) { Ok(()) } else { Err(text) }
}

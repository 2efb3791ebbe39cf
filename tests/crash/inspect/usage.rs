//! `usage` and `history`.

use std::collections::BTreeMap;

use serde_json::json;

use super::*;
use crate::server::{Server, etcd_or_skip};

/// Writes and deletes keys at several depths, and compacts the first half. Returns the compact and the last revision.
fn write_history(at: SocketAddr) -> (i64, i64) {
    let key = |number: usize| match number % 37 {
        0 => "top".to_owned(),
        own @ 1..9 => format!("/a/{own}"),
        own => format!("/{}/n{}/deep/k{own}", ["a", "b"][own % 2], own % 3),
    };
    for round in 0..6 {
        put(
            at,
            (0..30)
                .map(|step| (key(round * 11 + step * step), "v".repeat((round + 1) * step * 37))),
        );
        ctl(at, &format!("del {}", key(round * 7)));
        ctl(at, &format!("del --prefix /b/n{}/", round % 3));
    }
    let last = json(at, "get top")["header"]["revision"].as_i64().expect("a revision");
    ctl(at, &format!("compaction {}", last / 2));
    (last / 2, last)
}

/// Reads every revision, and returns the keys, live bytes and bytes of history of each prefix with two levels.
fn scan(at: SocketAddr, (first, last): (i64, i64)) -> BTreeMap<String, [u64; 3]> {
    let all = |revision| pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..Default::default()
    };
    let states: Vec<pb::RangeResponse> = call(at, "Range", (first..=last).map(all));
    let mut rows = BTreeMap::<String, [u64; 3]>::new();
    for (position, state) in states.iter().enumerate() {
        for kv in &state.kvs {
            let key = std::str::from_utf8(&kv.key).expect("text");
            let end = key.match_indices('/').take(3).last().map_or(0, |(at, _)| at + 1);
            let (row, bytes) = (
                rows.entry(key[..end].to_owned()).or_default(),
                (key.len() + kv.value.len()) as u64,
            );
            match states.get(position + 1).map(|next| next.kvs.iter().find(|it| it.key == kv.key)) {
                None => (row[0], row[1]) = (row[0] + 1, row[1] + bytes),
                Some(Some(next)) if next == kv => {}
                Some(Some(_)) => row[2] += bytes,
                // A deletion has the size of its key.
                Some(None) => row[2] += bytes + key.len() as u64,
            }
        }
    }
    rows
}

fn rows_of(report: &Value) -> BTreeMap<String, [u64; 3]> {
    let row = |row: &Value| {
        let numbers =
            ["keys", "live_bytes", "history_bytes"].map(|name| row[name].as_u64().unwrap_or(0));
        (row["name"].as_str().expect("a name").to_owned(), numbers)
    };
    report["prefixes"].as_array().expect("rows").iter().map(row).collect()
}

fn usage_of_backup(at: SocketAddr) -> Value {
    let dir = tempfile::TempDir::new().expect("a directory");
    let file = dir.path().join("backup.db");
    ctl(at, &format!("snapshot save {}", file.display()));
    json(at, &format!("usage --depth 2 --file {}", file.display()))
}

#[test]
fn usage_of_a_server_and_of_its_backup_equals_a_scan_by_a_client() {
    let (_cluster, at) = single(&[]);
    let empty = json(at, "usage");
    assert_eq!((&empty["total"]["keys"], &empty["prefixes"]), (&json!(0), &json!([])));
    let revisions = write_history(at);
    let report = json(at, "usage --depth 2");
    assert_eq!(rows_of(&report), scan(at, revisions));
    assert_eq!(usage_of_backup(at), report);
    let size =
        |row: &Value| row["live_bytes"].as_u64().unwrap() + row["history_bytes"].as_u64().unwrap();
    for list in ["prefixes", "largest"] {
        assert!(report[list].as_array().unwrap().iter().rev().map(size).is_sorted(), "{list}");
    }
    let most = &report["most_versions"][0];
    let history = json(at, &format!("history --limit 1000 {}", most["name"].as_str().unwrap()));
    assert_eq!(json!(history["versions"].as_array().unwrap().len()), most["versions"]);
    let part = json(at, "usage /a/ --depth 1 --limit 2");
    assert_eq!((part["prefixes"].as_array().unwrap().len(), &part["prefix_count"]), (2, &json!(4)));
}

#[test]
fn usage_continues_over_many_steps() {
    let (_cluster, at) = single(&[]);
    let bench = format!(
        "bench put --endpoints={at} --prefix=many/ --value-size=7 --prefill=40000 --total=1 --quiet"
    );
    assert!(ringd().args(bench.split(' ')).output().unwrap().status.success());
    let report = json(at, "usage --depth 2");
    assert_eq!(report["total"]["keys"], json(at, "get many/ --prefix --limit 1")["count"]);
    assert_eq!(usage_of_backup(at), report);
}

#[test]
fn usage_and_history_work_against_etcd() {
    if etcd_or_skip("usage_and_history_work_against_etcd").is_none() {
        return;
    }
    let etcd = Server::start(Kind::Etcd, &[]);
    let mut expected = scan(etcd.client, write_history(etcd.client));
    assert_eq!(rows_of(&usage_of_backup(etcd.client)), expected);
    expected.retain(|_, [keys, ..]| *keys > 0);
    expected.values_mut().for_each(|[.., history]| *history = 0);
    let report = json(etcd.client, "usage --depth 2");
    assert_eq!((rows_of(&report), &report["total"]["history_bytes"]), (expected, &Value::Null));

    put(etcd.client, [("k", "1"), ("other", ""), ("k", "2")]);
    assert_eq!(column(&json(etcd.client, "history k")["versions"], "value"), ["2\n", "1\n"]);
    assert!(try_ctl(etcd.client, &["top"]).unwrap_err().contains("keeps no statistics"));
}

#[test]
fn history_shows_the_kept_versions_with_their_differences() {
    let (_cluster, at) = single(&[]);
    put(at, [("k", "gone"), ("k", r#"{"a":1,"b":[2]}"#), ("k", r#"{"a":1,"b":[3]}"#)]);
    ctl(at, "del k");
    put(at, [("k", "one\ntwo\x1b[2J"), ("k2", "other")]);
    ctl(at, "compaction 3");
    let expected = r#"revision 6: created, 11 B, text
    one
    two\x1b[2J

revision 5: deleted

revision 4: version 3, 15 B, JSON
    @@ -2,5 +2,5 @@
       "a": 1,
       "b": [
    -    2
    +    3
       ]
     }

revision 3: version 2, 15 B, JSON
    {
      "a": 1,
      "b": [
        2
      ]
    }

Older versions were compacted.
"#;
    assert_eq!(ctl(at, "history k"), expected);
    let page = json(at, "history k --rev 5 --limit 2");
    assert_eq!(
        (column(&page["versions"], "revision"), &page["next_revision"]),
        (vec![json!(5), json!(4)], &json!(3))
    );
    assert_eq!(json(at, "history k --rev 2")["versions"], json!([]));
    assert!(try_ctl(at, &["history", "k", "--rev=99"]).unwrap_err().contains("future revision"));
}

#[test]
fn hostile_keys_stay_text_and_can_be_given_back() {
    let (_cluster, at) = single(&[]);
    put(at, [(HOSTILE.0, HOSTILE.0)]);
    assert_eq!(json(at, "usage")["largest"][0]["name"], HOSTILE.1);
    for args in [&["usage"][..], &["top"], &["history", HOSTILE.1]] {
        let text = try_ctl(at, args).unwrap();
        assert!(
            text.contains("/app/") && !text.replace('\n', "").contains(char::is_control),
            "{text}"
        );
    }
}

#[test]
fn users_see_only_the_keys_that_they_may_read() {
    let (_cluster, at) = single(&[]);
    put(at, ["/app/a", "/app0", "/other/one", "/other/one2", "/secret/big"].map(|key| (key, "1")));
    add_users(at);
    let report = json(at, &format!("{ALICE} usage"));
    assert_eq!(column(&report["largest"], "name"), ["/other/one", "/app/a"]);
    assert_eq!(
        (&report["total"]["live_bytes"], report["notes"].as_array().unwrap().len()),
        (&json!(18), 1)
    );
    assert_eq!(json(at, &format!("{ALICE} usage /app/"))["notes"], json!([]));
    assert_eq!(json(at, &format!("{ALICE} usage /secret/"))["total"]["keys"], 0);
    assert_eq!(json(at, &format!("{ROOT} usage"))["total"]["keys"], 5);
    assert!(ctl(at, &format!("{ALICE} history /other/one")).contains("created"));
    assert!(
        try_ctl(at, &[ALICE, "history", "/secret/big"]).unwrap_err().contains("permission denied")
    );
    for args in [&["usage"][..], &["top"], &["history", "/app/a"]] {
        assert!(try_ctl(at, args).unwrap_err().contains("user name is empty"));
    }
}

#[test]
fn log_names_the_three_largest_prefixes_when_the_store_is_full() {
    let (cluster, at) = single(&["--quota-backend-bytes=4000000", "--ringd-compression=false"]);
    put(
        at,
        [("/a/k", 1), ("/b/k", 2_000), ("/c/k", 3_000)].map(|(key, len)| (key, "v".repeat(len))),
    );
    let value = "v".repeat(100_000);
    eventually("NOSPACE", || try_ctl(at, &["put", "/full/k", &value]).err());
    cluster.wait_for_line(0, r#""rank":3"#);
    let lines = cluster.log(0).into_iter().filter(|line| line.contains("largest prefixes"));
    let prefixes =
        lines.map(|line| serde_json::from_str::<Value>(&line).unwrap()["prefix"].clone());
    assert_eq!(Vec::from_iter(prefixes), ["/full/", "/c/", "/b/"]);
}

#[test]
fn value_counts_as_unchanged_only_if_its_bytes_are() {
    let (_cluster, at) = single(&[]);
    put(at, [("k", "[1]"), ("k", "[ 1]"), ("k", "[ 1]")]);
    let differences = column(&json(at, "history k")["versions"], "difference");
    assert!(
        differences[0] == "" && differences[1].as_str().unwrap().contains("+000000  5b 20 31 5d"),
        "{differences:?}"
    );
}

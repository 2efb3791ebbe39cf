//! `ringd backup log`.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, SystemTime};

use super::faults::wait_for_line;
use super::{Lab, RECIPIENT, json, moment};
use crate::server::{Kind, Server};

#[test]
fn log_names_the_moment_before_a_large_deletion() {
    let lab = Lab::new();
    let server = lab.server(&[]);
    lab.wait_for(1);
    (0..30).for_each(|number| _ = lab.put(&server, &format!("/app/{number}"), "1"));
    let since = moment();
    let revision = lab.put(&server, "/app/1", "2");
    let before = lab.dump(&server);
    lab.ctl(&server, "del --prefix /app/");
    lab.ctl(&server, &format!("compaction {}", revision + 1));
    lab.wait_for(lab.put(&server, "/other", "1"));
    let log = format!("backup log URL --prefix /app/ --since {since}");
    let listed = json(&lab.run(&format!("{log} -w json")));
    let rows = listed["changes"].as_array().expect("changes").iter();
    let rows: Vec<_> = rows
        .map(|it| {
            ["revision", "action", "keys", "key", "prefix"]
                .map(|name| it[name].to_string())
                .join(" ")
        })
        .collect();
    assert_eq!(rows, [r#"32 "update" 1 "/app/1" null"#, r#"33 "delete" 30 null "/app/""#]);
    let text = lab.run(&log);
    let flag = text.lines().find_map(|it| it.split_once("before that: ")).expect("a hint").1;
    assert_eq!(lab.dump(&lab.restore(flag, &[])), before);
    assert_eq!(lab.run("backup log URL --deleted-only --all-keys").matches(" delete ").count(), 30);
    assert_eq!(lab.run(&format!("backup log URL --until {since}")).matches(" create ").count(), 30);
    lab.refuses(&format!("backup log URL --since now --until {since}"), "later than --until");
}

#[test]
fn log_goes_on_after_a_damaged_segment_and_says_that_it_is_incomplete() {
    let lab = Lab::new();
    let start = |recipients: &str| {
        let flag = format!("--ringd-backup-recipients={recipients}");
        Server::start_at(Kind::Ringd, &[&lab.flag(), &flag], &lab.path("data"))
    };
    let mut server = start("none");
    lab.wait_for(1);
    ["first", "damaged"].iter().for_each(|key| _ = lab.wait_for(lab.put(&server, key, "1")));
    server.stop();
    std::fs::write(lab.objects("entries").pop().expect("a segment"), "damaged").expect("a file");
    // New recipients cause a snapshot.
    let server = start(RECIPIENT);
    wait_for_line(&server, "uploaded a snapshot");
    lab.wait_for(lab.put(&server, "last", "1"));
    for text in ["create \"first\"", "create \"last\"", "may lack changes"] {
        lab.refuses("backup log URL -i key", text);
    }
}

#[test]
fn log_shows_when_kubernetes_has_marked_an_object_for_deletion() {
    let lab = Lab::new();
    let server = lab.server(&[]);
    lab.wait_for(1);
    for metadata in ["{}", r#"{"deletionTimestamp":"x"}"#] {
        let value = format!(r#"'{{"kind":"K","metadata":{metadata}}}'"#);
        lab.wait_for(lab.put(&server, "/registry/claims/n/a", &value));
    }
    let text = lab.run("backup log URL");
    assert!(text.contains("revision 3  terminate") && text.contains("first `terminate`"), "{text}");
}

#[test]
fn log_warns_that_a_wrong_clock_can_hide_changes() {
    let lab = Lab::new();
    let mut server = lab.server(&[]);
    lab.wait_for(1);
    lab.wait_for(lab.put(&server, "a", "1"));
    crate::eventually("the clock is confirmed", || {
        lab.objects("annotations").into_iter().find(|it| it.to_string_lossy().ends_with("-sync"))
    });
    server.stop();
    let warns = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
        let output = command.args(["backup", "log", &lab.url, "--since", "1m ago"]).output();
        String::from_utf8_lossy(&output.expect("a process").stderr).contains("may hide changes")
    };
    assert!(!warns());
    for path in lab.objects("entries") {
        let date = SystemTime::now() - Duration::from_secs(3_600);
        File::open(path).and_then(|it| it.set_modified(date)).expect("a file");
    }
    assert!(warns());
}

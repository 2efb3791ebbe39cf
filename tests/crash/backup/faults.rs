//! Stores that fail, objects that are damaged, and flags that are wrong.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::Arc;

use super::stores::{self, Fault, Proxy, Seaweed};
use super::{IDENTITY, Lab, RECIPIENT, eventually};
use crate::server::{Server, skip, tool};

pub fn metric(server: &Server, name: &str) -> f64 {
    let text = stores::http(server.client, "GET /metrics").expect("a response");
    let value = text.lines().find_map(|line| line.strip_prefix(&format!("ringd_backup_{name} ")));
    value.and_then(|it| it.parse().ok()).expect("the metric")
}

#[track_caller]
pub fn wait_for_line(server: &Server, text: &str) {
    eventually(&format!("the log has {text:?}"), || {
        server.log().into_iter().find(|line| line.contains(text))
    });
}

#[test]
fn writes_continue_and_the_backup_recovers_whatever_the_store_does() {
    let Some(seaweed) = Seaweed::start("a failing S3 server") else { return };
    let (mut lab, proxy) = (Lab::new(), Proxy::start(seaweed.s3));
    lab.url = stores::s3_url(proxy.address, "faults");
    let wrong_secret = |command: &mut Command| {
        stores::authorize(command);
        command.env("AWS_SECRET_ACCESS_KEY", "wrong");
    };
    let mut refused = Server::start_prepared("http", &[&lab.flag()], Arc::new(wrong_secret));
    wait_for_line(&refused, "SignatureDoesNotMatch");
    lab.put(&refused, "a", "1");
    assert!(refused.stop().success());

    // The first snapshot is large enough for an upload in parts.
    proxy.set(Fault::Down);
    let server = lab.server(&[]);
    lab.run(&format!(
        "bench put --endpoints={} --total=200 --value-size=100000 --quiet",
        server.endpoint()
    ));
    wait_for_line(&server, "the backup cannot");
    proxy.set(Fault::None);
    lab.wait_for(lab.put(&server, "a", "1"));
    let full = Fault::Refuses(507, "QuotaExceeded");
    let mut revision = 0;
    for fault in [Fault::Hangs, Fault::Refuses(403, "AccessDenied"), full, Fault::Down] {
        let failures = metric(&server, "failures_total");
        proxy.set(fault);
        eventually("the fault is noticed", || {
            revision = lab.put(&server, "a", "2");
            let is_noticed = fault == Fault::Hangs || metric(&server, "failures_total") > failures;
            (is_noticed && metric(&server, "age_seconds") > 1.5).then_some(())
        });
        proxy.set(Fault::None);
        eventually("the backup has caught up", || {
            (metric(&server, "age_seconds") == 0.0).then_some(())
        });
    }
    assert_eq!(lab.wait_for(revision)["ranges"].as_array().map(Vec::len), Some(1));
    let restored = lab.restore("--bump-revision 0", &[]);
    let hash = |server| lab.ctl(server, "endpoint hashkv").split(", ").nth(1).map(str::to_owned);
    assert_eq!(hash(&restored), hash(&server));
}

#[test]
fn stopping_leader_waits_for_its_uploads_or_says_that_they_are_missing() {
    let Some(seaweed) = Seaweed::start("a stop during an upload") else { return };
    let (mut lab, proxy) = (Lab::new(), Proxy::start(seaweed.s3));
    let refuses = Fault::Refuses(403, "AccessDenied");
    for (name, fault) in [("slow", Fault::Hangs), ("recovered", refuses), ("down", refuses)] {
        lab.url = stores::s3_url(proxy.address, name);
        let mut server = lab.server(&[]);
        lab.wait_for(lab.put(&server, "a", "1"));
        proxy.set(fault);
        lab.put(&server, "a", "2");
        eventually("the pauses are long", || (metric(&server, "age_seconds") > 5.0).then_some(()));
        lab.put(&server, "a", "3");
        if name == "down" {
            server.begin_stop();
            let log = server.wait().log.concat();
            assert!(log.contains("the backup lacks the last writes"), "{log}");
            continue;
        }
        proxy.set(Fault::Hangs);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                std::thread::sleep(std::time::Duration::from_secs(2));
                proxy.set(Fault::None);
            });
            server.stop();
        });
        assert_eq!(lab.dump(&lab.restore("", &[])), "a 3", "{name}");
    }
}

#[test]
fn emptied_archive_is_noticed_and_gets_a_new_snapshot() {
    let lab = Lab::new();
    let server = lab.server(&["--ringd-backup-retention=7s"]);
    // The first snapshot is never the last one, so it must not have the last revision.
    lab.wait_for(lab.put(&server, "a", "0"));
    let revision = lab.put(&server, "a", "1");
    lab.wait_for(revision);
    // A snapshot that is still due would refill the archive before the member looks.
    let children = |dir: &std::path::Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    eventually("the last snapshot is uploaded", || {
        let timelines = children(&lab.path("archive/v1"));
        let mut names = timelines.flat_map(|it| children(&it.path().join("snapshots")));
        names.find(|it| {
            let name = it.file_name().to_string_lossy().into_owned();
            name.ends_with(".zst") && name.split('-').nth(2) == Some(&revision.to_string())
        })
    });
    std::fs::rename(lab.path("archive"), lab.path("gone")).expect("the archive is moved");
    eventually("the gap is counted", || (metric(&server, "gaps_total") > 0.0).then_some(()));
    lab.wait_for(revision);
    assert_eq!(lab.dump(&lab.restore("", &[])), "a 1");
    assert_eq!(lab.dump(&lab.restore("--to-time now", &[])), "a 1");
    assert_eq!(lab.path("archive/v1").metadata().expect("a folder").mode() & 0o077, 0);
}

#[test]
fn crash_of_a_sole_member_with_a_large_log_leaves_no_gap() {
    let lab = Lab::new();
    let start = |flags: &[&str]| {
        let url = lab.flag();
        let flags = [&[url.as_str()], flags].concat();
        Server::start_at(crate::server::Kind::Ringd, &flags, &lab.path("data"))
    };
    let mut server = start(&["--ringd-backup-interval=5m"]);
    lab.wait_for(1);
    lab.run(&format!(
        "bench put --endpoints={} --total=10 --keys=1 --value-size=1000000 --quiet",
        server.endpoint()
    ));
    let revision = lab.put(&server, "a", "1");
    server.kill();
    let server = start(&[]);
    lab.wait_for(revision);
    assert_eq!(metric(&server, "gaps_total"), 0.0);
}

#[test]
fn writes_without_the_flag_leave_a_gap_that_is_listed() {
    let lab = Lab::new();
    let start =
        |flags: &[&str]| Server::start_at(crate::server::Kind::Ringd, flags, &lab.path("data"));
    let mut server = start(&[&lab.flag()]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    // These writes are more than the log that a restart keeps.
    let mut server = start(&[]);
    lab.run(&format!(
        "bench put --endpoints={} --total=80 --keys=1 --value-size=1000000 --quiet",
        server.endpoint()
    ));
    let revision = lab.put(&server, "a", "2");
    lab.ctl(&server, &format!("compaction --physical {revision}"));
    server.stop();
    let server = start(&[&lab.flag()]);
    lab.wait_for(revision);
    assert_eq!(metric(&server, "gaps_total"), 1.0);
    assert!(lab.run("backup list URL").contains("  gap: "));
    lab.refuses("backup restore URL --to-revision 40", "in no range");
    lab.run("backup restore URL --output latest.db");
    assert_eq!(lab.dump(&lab.restore("--to-revision 2", &[])), "a 1");
}

#[test]
fn damaged_and_missing_objects_are_named() {
    for flags in [vec![], vec![format!("--ringd-backup-recipients={RECIPIENT}")]] {
        let lab = Lab::new();
        let mut server = lab.server(&flags.iter().map(String::as_str).collect::<Vec<_>>());
        lab.wait_for(1);
        (0..3).for_each(|value| _ = lab.wait_for(lab.put(&server, "a", &format!("plain-{value}"))));
        server.stop();
        let (segments, snapshots) = (lab.objects("entries"), lab.objects("snapshots"));
        let [middle, last] = [2, 1].map(|back| &segments[segments.len() - back]);
        for path in [&snapshots[0], middle, last] {
            let (name, sound) = (
                path.file_name().expect("a name").to_string_lossy(),
                std::fs::read(path).expect("read"),
            );
            let flipped = [20, sound.len() / 2, sound.len() - 1].map(|at| {
                let mut bytes = sound.clone();
                bytes[at] ^= 4;
                bytes
            });
            let other = std::fs::read(if path == last { middle } else { last }).expect("read");
            for bytes in
                flipped.into_iter().chain([Vec::new(), sound[..sound.len() - 3].to_vec(), other])
            {
                std::fs::write(path, bytes).expect("written");
                lab.refuses("backup verify URL -i key", &name);
                lab.refuses("backup restore URL -i key --output never.db", &name);
            }
            std::fs::write(path, sound).expect("written");
        }
        if !flags.is_empty() {
            lab.refuses("backup verify URL", "--identity");
        }
        lab.run("backup verify URL -i key");
        std::fs::remove_file(middle).expect("removed");
        let beginning = &middle.file_name().expect("a name").to_string_lossy()[..37];
        lab.refuses("backup verify URL -i key", beginning);
        let error = lab.attempt("backup restore URL -i key").expect_err("it would end early");
        let flag = error.rsplit_once("add ").expect("a hint").1.trim().trim_end_matches('.');
        assert!(error.contains(beginning) && !lab.path("never.db").exists(), "{error}");
        assert_eq!(lab.dump(&lab.restore(&format!("-i key {flag}"), &[])), "a plain-0");
    }
}

#[test]
fn wrong_settings_are_reported_at_the_start() {
    let lab = Lab::new();
    for (flags, cause) in [
        ("--ringd-backup-url=/var/backups".to_owned(), "--ringd-backup-url: must be s3://"),
        (format!("{} --ringd-backup-retention=7", lab.flag()), "such as 7d"),
        (format!("{} --ringd-backup-recipients={IDENTITY}", lab.flag()), "this is a secret key"),
        (format!("--ringd-backup-recipients={RECIPIENT}"), "needs --ringd-backup-url"),
    ] {
        let error = lab.attempt(&flags).expect_err(&flags);
        assert!(error.contains(cause) && !error.contains(IDENTITY), "{error}");
    }
    let server =
        Server::start(crate::server::Kind::Ringd, &[&format!("{}/not/mounted", lab.flag())]);
    wait_for_line(&server, "not/mounted: No such file");
    lab.refuses("backup list URL", "No such file");
}

#[test]
fn malformed_credentials_do_not_end_the_member() {
    let (lab, [nobody, _]) = (Lab::new(), crate::ports::free_ports());
    let account = serde_json::json!({
        "gcs_base_url": format!("http://{nobody}/a b"),
        "disable_oauth": true, "client_email": "", "private_key": "", "private_key_id": "",
    });
    for (url, variable, value, cause) in [
        (
            stores::s3_url(nobody, ""),
            "AWS_ACCESS_KEY_ID",
            "id\n".to_owned(),
            "AWS_ACCESS_KEY_ID contains",
        ),
        (
            "gs://backups".to_owned(),
            "GOOGLE_SERVICE_ACCOUNT_KEY",
            account.to_string(),
            "Invalid URI",
        ),
    ] {
        let prepare = Arc::new(move |command: &mut Command| {
            stores::authorize(command);
            command.env(variable, &value);
        });
        let server =
            Server::start_prepared("http", &[&format!("--ringd-backup-url={url}")], prepare);
        wait_for_line(&server, cause);
        lab.put(&server, "a", "1");
        eventually("the age rises", || (metric(&server, "age_seconds") > 0.0).then_some(()));
    }
}

#[test]
fn alert_rule_fires_when_the_backup_is_behind() {
    let Some(promtool) = tool("promtool") else { return skip("the alert rules", "no promtool") };
    let lab = Lab::new();
    let test = format!(
        r#"
rule_files: [{}/docs/deploy/backup-alerts.yaml]
tests:
- interval: 1m
  input_series:
  - {{ series: 'ringd_backup_age_seconds{{job="etcd",instance="a"}}', values: 1x10 60+60x20 }}
  - {{ series: 'ringd_backup_gaps_total{{job="etcd",instance="a"}}', values: 0x20 1x10 }}
  - {{ series: 'ringd_backup_snapshot_age_seconds{{job="etcd",instance="a"}}', values: 106000+60x100 }}
  - {{ series: 'ringd_backup_clock_error_seconds{{job="etcd",instance="a"}}', values: 0x50 -9x50 }}
  promql_expr_test:
  - {{ expr: 'count(ALERTS{{alertstate="firing",alertname=~".*ClockWrong"}})', eval_time: 60m, exp_samples: [{{ value: 1 }}] }}
  - {{ expr: 'count(ALERTS{{alertstate="firing",alertname=~".*SnapshotOld"}})', eval_time: 100m, exp_samples: [{{ value: 1 }}] }}
  - {{ expr: count(ALERTS), eval_time: 10m, exp_samples: [] }}
  - {{ expr: 'count(ALERTS{{alertstate="firing"}})', eval_time: 30m, exp_samples: [{{ value: 2 }}] }}
- interval: 1m
  input_series:
  - {{ series: 'ringd_backup_gaps_total{{job="early"}}', values: 1x90 }}
  - {{ series: 'process_start_time_seconds{{job="early"}}', values: 0x90 }}
  - {{ series: 'ringd_backup_gaps_total{{job="restarted"}}', values: 0x4 1x4 0x80 }}
  - {{ series: 'process_start_time_seconds{{job="restarted"}}', values: 0x9 600x80 }}
  promql_expr_test:
  - {{ expr: count(ALERTS), eval_time: 20m, exp_samples: [{{ value: 2 }}] }}
  - {{ expr: count(ALERTS), eval_time: 80m, exp_samples: [] }}
"#,
        env!("CARGO_MANIFEST_DIR")
    );
    std::fs::write(lab.path("test.yaml"), test).expect("a file");
    let output = Command::new(promtool).args(["test", "rules"]).arg(lab.path("test.yaml")).output();
    assert!(output.as_ref().is_ok_and(|it| it.status.success()), "{output:?}");
}

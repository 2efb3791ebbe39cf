//! The audit log.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tempfile::TempDir;

use super::*;

/// Waits until the file has `last`, and returns its lines.
#[track_caller]
fn lines_until(path: &Path, last: &str) -> Vec<Value> {
    let text = eventually(last, || {
        std::fs::read_to_string(path).ok().filter(|it| it.contains(last) && it.ends_with('\n'))
    });
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Each line as its operation and some of its fields.
fn summaries(lines: &[Value]) -> Vec<String> {
    let fields = ["operation", "method", "key", "name", "role", "cause", "user"];
    lines
        .iter()
        .map(|line| Vec::from_iter(fields.iter().filter_map(|name| line[name].as_str())).join(" "))
        .collect()
}

#[test]
fn changes_and_refusals_are_logged_without_values_or_passwords() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("audit.log");
    let (_cluster, at) = single(&[&format!("--ringd-audit-log={}", path.display())]);
    put(at, [(HOSTILE.0, "confidential"), (b"/app/b", "confidential")]);
    add_users(at);
    ctl(at, &format!("{ALICE} del --prefix /app/"));
    ctl(at, &format!("{ALICE} get /app/b"));
    for args in [
        &[ALICE, "put", "/secret/a", "confidential"][..],
        &[ALICE, "get", "/secret/b"],
        &[ALICE, "watch", "/secret/c"],
        &[ALICE, "user", "add", "mallory:confidential"],
        &["--user=root:confidential", "get", "a"],
        &["put", "/app/c", "confidential"],
    ] {
        try_ctl(at, args).unwrap_err();
    }
    let member =
        json(at, &format!("{ROOT} member add new --learner --peer-urls=http://127.0.0.1:1"));
    let lines = lines_until(&path, "member add");
    let expected = [
        &format!("put {}", HOSTILE.1),
        "put /app/b",
        "user add root",
        "user grant-role root root",
        "user add alice",
        "role add app",
        "role grant-permission /app/ app",
        "role grant-permission /other/one app",
        "user grant-role alice app",
        "auth enable",
        &format!("delete {} alice", HOSTILE.1),
        "delete /app/b alice",
        "refused Put /secret/a alice",
        "refused Range /secret/b alice",
        "refused Watch /secret/c alice",
        "refused UserAdd mallory alice",
        "refused Authenticate root",
        "refused Put /app/c",
        "member add root",
    ];
    assert_eq!(summaries(&lines), expected);
    for line in &lines {
        assert!(line["address"].as_str().is_some_and(|it| it.starts_with("127.0.0.1:")), "{line}");
        assert!(
            line["time"].as_str().unwrap().parse::<jiff::Timestamp>().is_ok()
                && line["revision"].is_u64()
        );
        assert!(
            ["confidential", "sesame", "wonderland", "$2"]
                .iter()
                .all(|it| !line.to_string().contains(it))
        );
    }
    assert_eq!(column(&Value::from(&lines[..2]), "revision"), [2, 3]);
    assert_eq!(
        lines.last().unwrap()["member"],
        format!("{:x}", member["member"]["ID"].as_u64().unwrap())
    );
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn every_member_logs_each_change_once_and_names_an_expired_lease() {
    let (dir, mut cluster) =
        (TempDir::new().unwrap(), Cluster::stopped(3, &["--ringd-audit-prefixes=/a/,/b/"]));
    let path = |at: usize| dir.path().join(format!("{at}.log"));
    for at in 0..3 {
        cluster.members[at].own_args.push(format!("--ringd-audit-log={}", path(at).display()));
        cluster.launch(at);
    }
    (0..3).for_each(|at| cluster.wait_ready(at));
    let at = cluster.members[0].client;
    let grant =
        |ttl: u32| format!("{:x}", json(at, &format!("lease grant {ttl}"))["ID"].as_u64().unwrap());
    let revoked = grant(600);
    ctl(at, &format!("put /a/revoked 1 --lease={revoked}"));
    ctl(at, &format!("put /ignored 1 --lease={revoked}"));
    ctl(at, &format!("lease revoke {revoked}"));
    let lease = grant(4);
    ctl(at, &format!("put /b/expired 1 --lease={lease}"));
    lines_until(&path(2), "lease expired");
    // The member applies these entries again, since no checkpoint has them.
    cluster.kill(2);
    eventually("a write", || try_ctl(at, &["del", "/none"]).ok());
    ctl(at, "put /a/last 1");
    cluster.run(2);
    for member in 0..3 {
        let lines = lines_until(&path(member), "/a/last");
        let expected = [
            "put /a/revoked",
            "delete /a/revoked lease revoked",
            "put /b/expired",
            "delete /b/expired lease expired",
            "put /a/last",
        ];
        assert_eq!(summaries(&lines), expected);
        assert_eq!(
            (lines[0]["address"].is_string(), &lines[3]["lease"]),
            (member == 0, &Value::from(&*lease))
        );
    }
}

#[test]
fn log_rotates_and_loses_no_line_at_a_stop() {
    let dir = TempDir::new().unwrap();
    let log = format!("--ringd-audit-log={}", dir.path().join("audit.log").display());
    let (mut cluster, at) = single(&[&log, r#"--ringd-audit-rotation-json={"maxsize":1}"#]);
    put(at, (0..600).map(|number| (format!("{number:04000}"), "")));
    cluster.signal(0, libc::SIGTERM);
    assert!(cluster.wait_end(0).success());
    let files = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|it| std::fs::read_to_string(it.unwrap().path()).unwrap());
    let files: Vec<String> = files.collect();
    assert!(
        files.len() >= 3 && files.iter().all(|text| text.starts_with('{') && text.ends_with("}\n"))
    );
    assert_eq!(files.iter().map(|text| text.lines().count()).sum::<usize>(), 600);
}

#[test]
fn output_that_nobody_reads_blocks_no_request_and_counts_its_dropped_lines() {
    let cluster = Cluster::stopped(1, &["--ringd-audit-log=stdout"]);
    let (mut command, at) = (cluster.command(0), cluster.members[0].client);
    let mut server = command
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    eventually("the server is ready", || try_ctl(at, &["get", "a"]).ok());
    // Each backslash takes four bytes in a line.
    let keys = format!("--prefix={} --key-size=4000", "\\".repeat(3_990));
    let bench = format!("bench put --endpoints={at} {keys} --value-size=1 --total=3000 --quiet");
    let is_written = ringd().args(bench.split(' ')).output().unwrap().status.success();
    let (mut written, mut dropped) = (0, 0);
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(server.stdout.take().unwrap()));
    while is_written && written + dropped < 3_000 {
        match serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap()["lines"]
            .as_u64()
        {
            Some(count) => dropped += count,
            None => written += 1,
        }
    }
    let counted = cluster.counted(0, "ringd_audit_lines_dropped_total");
    server.kill().and_then(|()| server.wait()).unwrap();
    assert!(
        dropped > 0 && written + dropped == 3_000 && counted == dropped as f64,
        "{written} {dropped} {counted}"
    );
}

#[test]
fn lock_calls_are_logged_with_their_user_and_not_as_root() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("audit.log");
    let (_cluster, at) = single(&[&format!("--ringd-audit-log={}", path.display())]);
    put(at, [("/app/lock/holder", "")]);
    add_users(at);
    block_on(async {
        let client = Client::connect(at).await;
        let login = pb::AuthenticateRequest { name: "alice".into(), password: "wonderland".into() };
        let token = client
            .call("/etcdserverpb.Auth/Authenticate", &login)
            .await
            .message::<pb::AuthenticateResponse>()
            .token;
        for (path, name) in [
            ("v3lockpb.Lock/Lock", "/secret"),
            ("v3electionpb.Election/Observe", "/secret"),
            ("v3lockpb.Lock/Lock", "/app/lock"),
        ] {
            let request = ringd::proto::v3lockpb::LockRequest { name: name.into(), lease: 0 };
            let mut stream = client.open_with(&format!("/{path}"), &[("token", &token)]).await;
            stream.send(&request);
            stream.finish();
            if name == "/secret" {
                stream.end().await;
            } else {
                // The call is cancelled once it waits behind the holder.
                while ctl(at, &format!("{ROOT} get --prefix /app/lock/ --keys-only"))
                    .split_whitespace()
                    .count()
                    < 2
                {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
    });
    let lines = summaries(&lines_until(&path, "election ended"));
    let [lock, observe, put, delete] = &lines[lines.len() - 4..] else { unreachable!() };
    assert_eq!([lock, observe], ["refused Lock /secret alice", "refused Observe /secret alice"]);
    assert!(put.ends_with(" alice") && delete.ends_with(" ended"), "{put}; {delete}");
}

#[test]
fn gap_is_logged_only_where_lines_may_be_missing() {
    let (dir, mut cluster) = (TempDir::new().unwrap(), Cluster::stopped(1, &[]));
    let (path, at) = (dir.path().join("audit.log"), cluster.members[0].client);
    for (key, has_flag) in [("a", true), ("b", true), ("c", false), ("d", true)] {
        cluster.members[0].own_args =
            Vec::from_iter(has_flag.then(|| format!("--ringd-audit-log={}", path.display())));
        cluster.run(0);
        put(at, [(key, "")]);
        cluster.signal(0, libc::SIGTERM);
        assert!(cluster.wait_end(0).success());
    }
    assert_eq!(
        summaries(&lines_until(&path, "\"d\"")),
        ["put a", "put b", "gap changes before this start", "put d"]
    );
    cluster.run(0);
    std::fs::remove_file(&path).unwrap();
    put(at, [("e", "")]);
    assert_eq!(summaries(&lines_until(&path, "\"e\"")), ["put e"]);
}

//! `top`. It covers only the last seconds, so the tests repeat their requests until it shows them.

use super::*;

#[test]
fn top_adds_up_the_members_and_names_the_busiest_prefix_first() {
    let cluster = Cluster::start_direct(3, &[]);
    let at = cluster.endpoints();
    eventually("the lists are in order", || {
        put(
            at[0],
            (0..30).map(|number| (format!("/registry/pods/calm/{number}"), "v".repeat(5_000))),
        );
        for at in &at[1..] {
            put(*at, (0..20).map(|number| (format!("/registry/events/wild/{number}"), "")));
        }
        let [by_requests, by_bytes] = ["requests", "bytes"]
            .map(|order| json(at[0], &format!("top --cluster --sort {order}")));
        assert_eq!(by_requests["members"], 3);
        let firsts =
            ["prefixes", "clients", "methods"].map(|list| by_requests[list][0]["name"].clone());
        (firsts == ["/registry/events/wild/", "127.0.0.1", "Put"]
            && by_bytes["prefixes"][0]["name"] == "/registry/pods/calm/")
            .then_some(())
    });
    let twice =
        ctl(at[0], &format!("top --endpoints={} --count 2 --interval 100ms -w json", at[0]));
    assert_eq!(twice.lines().filter(|line| line.starts_with(r#"{"members":1,"#)).count(), 2);
}

#[test]
fn users_see_only_their_own_requests() {
    let (_cluster, at) = single(&[]);
    add_users(at);
    eventually("root sees both users", || {
        ctl(at, &format!("{ROOT} put /secret/plan 1"));
        ctl(at, &format!("{ROOT} del /app/by-root/a"));
        ctl(at, &format!("{ALICE} put /app/own/a 1"));
        let (own, all) = (json(at, &format!("{ALICE} top")), json(at, &format!("{ROOT} top")));
        let text = own.to_string();
        assert!(
            ["secret", "root", "DeleteRange"].iter().all(|word| !text.contains(word)),
            "{text}"
        );
        let users = column(&all["clients"], "user");
        let has_both = ["root", "alice"].iter().all(|user| users.contains(&Value::from(*user)));
        (has_both && column(&own["prefixes"], "name") == ["/app/own/"]).then_some(())
    });
}

#[test]
fn watcher_that_does_not_read_is_listed() {
    let (_cluster, at) = single(&[]);
    let mut watch = ringd()
        .args(["ctl", &format!("--endpoints={at}"), "watch", "--prefix", "/w/", "--rev=1"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    // Nobody reads the pipe, so the command stops reading too.
    let watcher = eventually("the watcher is behind", || {
        put(at, (0..20).map(|_| ("/w/k", vec![b'v'; 500_000])));
        let watcher = json(at, "top")["watchers"][0].take();
        (watcher["revisions_behind"].as_u64()? > 20).then_some(watcher)
    });
    watch.kill().and_then(|()| watch.wait()).unwrap();
    assert_eq!(watcher["name"], "/w/ (prefix)");
    assert!(watcher["client"].as_str().unwrap().starts_with("127.0.0.1:"));
}

#[test]
fn flag_turns_the_statistics_off() {
    let (_cluster, at) = single(&["--ringd-statistics=false"]);
    put(at, [("/a/k", "1")]);
    let text = ctl(at, "top");
    assert!(text.contains("--ringd-statistics=false") && !text.contains("/a/"), "{text}");
}

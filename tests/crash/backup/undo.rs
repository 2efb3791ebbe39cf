//! `ringd backup undo`, from a cluster's own history and from an archive.

use super::{Lab, moment};
use crate::server::{Kind, Server, kinds};

fn grant(lab: &Lab, server: &Server) -> String {
    lab.ctl(server, "lease grant 1000").split(' ').nth(1).expect("an ID").to_owned()
}

#[test]
fn undo_shows_the_changes_and_never_overwrites_a_later_one() {
    for kind in kinds() {
        let (lab, server) = (Lab::new(), Server::start(kind, &[]));
        let [alive, gone] = [(); 2].map(|()| grant(&lab, &server));
        for (key, lease) in [("/p/alive", &alive), ("/p/gone", &gone)] {
            lab.ctl(&server, &format!("put {key} old --lease {lease}"));
        }
        let keys = ["/p/changed", "/p/deleted", "/p/raced", "/p/recreated", "/p/same", "/q"];
        let revision = keys.map(|key| lab.put(&server, key, "old"))[5];
        for line in ["put /p/changed new", "put /p/raced new", "put /p/added new", "put /q new"] {
            lab.ctl(&server, line);
        }
        for line in
            ["del /p/deleted", "del /p/recreated", "del /p/alive", &format!("lease revoke {gone}")]
        {
            lab.ctl(&server, line);
        }
        let undo = format!(
            "backup undo --endpoints {} --prefix /p/ --to-revision {revision}",
            server.endpoint()
        );
        let (before, shown) = (lab.dump(&server), lab.run(&undo));
        assert_eq!(lab.dump(&server), before);
        for line in [
            "3 to create, 2 to update, 1 to delete",
            &format!("\"/p/gone\": its lease {} is gone", gone.trim_start_matches('0')),
        ] {
            assert!(shown.contains(line), "{kind}: {shown}");
        }
        lab.put(&server, "/p/raced", "later");
        lab.put(&server, "/p/recreated", "later");
        let flags = shown.split_once("run it with: ").expect("a hint").1;
        // The second run finds its own writes.
        (0..2).for_each(|_| lab.refuses(&format!("{undo} {flags}"), "applied 4 of 6 changes"));
        let wanted = "/p/alive old /p/changed old /p/deleted old /p/raced later /p/recreated later /p/same old /q new";
        assert_eq!(lab.dump(&server), wanted, "{kind}");
        assert!(lab.ctl(&server, &format!("lease timetolive {alive} --keys")).contains("/p/alive"));
        let rest = lab.run(&format!("{undo} --deleted-only --drop-lost-leases --yes"));
        assert!(
            rest.contains("applied 1 of 1") && lab.dump(&server).contains("/p/gone old"),
            "{rest}"
        );
    }
}

#[test]
fn undo_brings_back_many_keys_from_the_archive_after_a_compaction() {
    let lab = Lab::new();
    let start =
        |limit: &str| Server::start_at(Kind::Ringd, &[&lab.flag(), limit], &lab.path("data"));
    let mut server = start("--max-txn-ops=128");
    lab.wait_for(1);
    lab.run(&format!(
        "bench put --endpoints={} --keys=450 --prefill=450 --total=1 --quiet",
        server.endpoint()
    ));
    // The transactions of the undo are too large for this server at first.
    server.stop();
    let server = start("--max-txn-ops=50");
    let hashed = |server: &Server| lab.ctl(server, "get '' --from-key --hex");
    let (before, time) = (hashed(&server), moment());
    lab.ctl(&server, "del '' --from-key");
    let revision = lab.put(&server, "later", "1");
    lab.ctl(&server, &format!("compaction {revision}"));
    lab.wait_for(revision);
    let undo = format!("backup undo --endpoints {} --prefix ''", server.endpoint());
    lab.refuses(&format!("{undo} --to-revision 5"), "the URL of an archive is needed");
    assert!(
        lab.run(&format!("{undo} URL --to-revision {}", revision - 2)).contains("450 to create")
    );
    assert!(
        lab.run(&format!("{undo} URL --to-time {time} --containing lat"))
            .contains("0 to create, 0 to update, 1 to delete")
    );
    lab.run(&format!("{undo} URL --to-time {time} --yes"));
    assert!(hashed(&server) == before);
}

#[test]
fn undo_creates_keys_in_their_first_order() {
    let (lab, server) = (Lab::new(), Server::start(Kind::Ringd, &[]));
    lab.put(&server, "owner", "1");
    lab.run(&format!(
        "bench put --endpoints={} --keys=200 --prefill=200 --total=1 --quiet",
        server.endpoint()
    ));
    let revision = lab.put(&server, "other", "1");
    lab.ctl(&server, "del '' --from-key");
    lab.run(&format!(
        "backup undo --endpoints {} --prefix '' --to-revision {revision} --yes",
        server.endpoint()
    ));
    let first =
        super::json(&lab.ctl(&server, "get owner -w json"))["kvs"][0]["create_revision"].clone();
    assert_eq!(first, revision + 2);
}

#[test]
fn repeated_undo_to_a_relative_time_does_not_revert_the_first() {
    let lab = Lab::new();
    let server = lab.server(&[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    let before = moment();
    lab.ctl(&server, "del a");
    let deleted = std::time::Instant::now();
    std::thread::sleep(std::time::Duration::from_secs(4));
    let undo = format!("backup undo URL --endpoints {} --prefix a --yes", server.endpoint());
    lab.run(&format!("{undo} --to-time {before}"));
    let ago = deleted.elapsed().as_millis() - 200;
    lab.refuses(&format!("{undo} --to-time '{ago}ms ago'"), "an earlier undo");
    assert_eq!(lab.dump(&server), "a 1");
    // The archive has none of the writes of another cluster.
    let other = Server::start(Kind::Ringd, &[]);
    let listed = lab.run("backup list URL");
    let (timeline, endpoint) = (listed.split(' ').nth(1).expect("an ID"), other.endpoint());
    let undo =
        format!("backup undo URL --timeline {timeline} --endpoints {endpoint} --prefix a --yes");
    lab.run(&format!("{undo} --to-time {before}"));
    let ago = deleted.elapsed().as_millis() - 200;
    lab.refuses(&format!("{undo} --to-time '{ago}ms ago'"), "ahead of this cluster");
}

#[test]
fn undo_leaves_locks_alone_unless_it_is_asked() {
    let (lab, server) = (Lab::new(), Server::start(Kind::Ringd, &[]));
    let [released, held] =
        [(); 2].map(|()| grant(&lab, &server).trim_start_matches('0').to_owned());
    let lock =
        |lease: &str| lab.put(&server, &format!("/job/{lease}"), &format!("x --lease {lease}"));
    let revision = lock(&released);
    lab.ctl(&server, "del --prefix /job/");
    lock(&held);
    lab.put(&server, "/migrate.lock", &format!("x --lease {held}"));
    let undo = format!(
        "backup undo --endpoints {} --prefix / --to-revision {revision} --yes",
        server.endpoint()
    );
    assert!(lab.run(&undo).contains("3 skipped, because they belong to locks"));
    assert_eq!(lab.dump(&server), format!("/job/{held} x /migrate.lock x"));
    lab.run(&format!("{undo} --include-locks"));
    assert_eq!(lab.dump(&server), format!("/job/{released} x"));
}

#[test]
fn value_at_the_size_limit_holds_up_no_other_key() {
    for kind in kinds() {
        let (lab, server) = (Lab::new(), Server::start(kind, &["--max-request-bytes=2000"]));
        let (key, value) = ("k".repeat(200), "v".repeat(1_700));
        lab.put(&server, &key, &value);
        let revision = lab.put(&server, "later", "1");
        lab.ctl(&server, "del '' --from-key");
        let undo = format!(
            "backup undo --endpoints {} --prefix '' --to-revision {revision} --yes",
            server.endpoint()
        );
        lab.refuses(&undo, "too large for a transaction");
        assert_eq!(lab.dump(&server), "later 1", "{kind}");
        lab.run(&format!("{undo} --put-large-values"));
        assert_eq!(lab.dump(&server), format!("{key} {value} later 1"), "{kind}");
    }
}

/// `tests/packaging/undo-namespace` does this with a real API server.
#[test]
fn objects_of_a_terminating_namespace_come_back_only_together_with_it() {
    let lab = Lab::new();
    let server = lab.server(&[]);
    lab.wait_for(1);
    let put = |key: &str, metadata: &str| {
        lab.put(
            &server,
            &format!("/registry/{key}"),
            &format!(r#"'{{"kind":"K","metadata":{{{metadata}}}}}'"#),
        )
    };
    let revision =
        ["namespaces/shop", "pods/shop/gone", "pods/shop/slow"].map(|key| put(key, ""))[2];
    let before = lab.dump(&server);
    let marked =
        ["namespaces/shop", "pods/shop/slow"].map(|key| put(key, r#""deletionTimestamp":"x""#))[0];
    let delete = || lab.ctl(&server, "del /registry/pods/shop/gone");
    delete();
    let undo = format!("backup undo URL --endpoints {} --yes --to-revision", server.endpoint());
    lab.refuses(
        &format!("{undo} {revision} --prefix /registry/ --deleted-only"),
        "use --namespace shop",
    );
    lab.run(&format!("{undo} {revision} --prefix /registry/ --deleted-only --ignore-terminating"));
    assert_eq!(delete(), "1\n");
    lab.refuses(&format!("{undo} {marked} --namespace shop"), "was already terminating");
    std::thread::scope(|scope| {
        scope.spawn(|| lab.run(&format!("{undo} {revision} --namespace shop --wait 17s")));
        crate::eventually("it is back", || (lab.dump(&server) == before).then_some(()));
        // A webhook holds up the controller.
        std::thread::sleep(std::time::Duration::from_secs(8));
        delete();
        lab.ctl(&server, &format!("compaction {marked}"));
    });
    assert_eq!(lab.dump(&server), before);
    // A second run has nothing to write at first, but watches all the same.
    std::thread::scope(|scope| {
        scope.spawn(|| lab.run(&format!("{undo} {revision} --namespace shop --wait 1s")));
        std::thread::sleep(std::time::Duration::from_secs(2));
        delete();
    });
    assert_eq!(lab.dump(&server), before);
}

#[test]
fn namespace_stays_frozen_until_owners_and_then_their_dependents_are_back() {
    let (lab, server) = (Lab::new(), Server::start(Kind::Ringd, &[]));
    let put = |key: &str, metadata: &str| {
        let kind = if key.starts_with("namespaces") { "Namespace" } else { "K" };
        lab.put(
            &server,
            &format!("/registry/{key}"),
            &format!(r#"'{{"kind":"{kind}","metadata":{{{metadata}}}}}'"#),
        )
    };
    let get = |key: &str| {
        super::json(&lab.ctl(&server, &format!("get /registry/{key} -w json")))["kvs"][0].clone()
    };
    let revision_of = |key: &str| get(key)["mod_revision"].as_i64().expect("a key");
    put("namespaces/n", "");
    put("a.io/roots/root", r#""uid":"0""#);
    // The owner has adopted an older object.
    put("pods/n/dependent", r#""uid":"2","ownerReferences":[{"name":"owner","uid":"1"}]"#);
    let owner = r#""uid":"1","ownerReferences":[{"name":"root","uid":"0"}]"#;
    let (revision, before) = (put("replicasets/n/owner", owner), lab.dump(&server));
    let command = format!(
        "backup undo --endpoints {} --namespace n --wait 1s --to-revision",
        server.endpoint()
    );
    let objects_are_back = || {
        crate::eventually("the objects are back", || {
            lab.dump(&server).contains("dependent").then_some(())
        })
    };
    for is_gone in [false, true] {
        put("namespaces/n", r#""deletionTimestamp":"x""#);
        lab.ctl(&server, &format!("del /registry/{} /registry/s", if is_gone { "n" } else { "p" }));
        let shown = lab.run(&format!("{command} {revision}"));
        let undo = format!(
            "{command} {revision} {}",
            shown.split_once("run it with: ").expect("a hint").1
        );
        let mut interrupted = std::process::Command::new(Kind::Ringd.binary().expect("the binary"));
        let mut interrupted = interrupted.args(undo.split_whitespace()).spawn().expect("a process");
        objects_are_back();
        interrupted.kill().and_then(|()| interrupted.wait()).expect("it runs");
        let frozen = lab.ctl(&server, "get /registry/namespaces/n");
        assert!(
            frozen.contains(r#""phase":"Terminating""#) && !frozen.contains("deletion"),
            "{frozen}"
        );
        assert!(
            ["namespaces/n", "replicasets/n/owner", "pods/n/dependent"]
                .map(revision_of)
                .is_sorted_by(|a, b| a < b)
        );
        lab.refuses(
            &format!("{command} {} --yes", revision_of("pods/n/dependent")),
            "was frozen by an earlier undo",
        );
        lab.run(&format!(
            "backup undo --endpoints {} --prefix / --to-revision 1 --deleted-only --yes",
            server.endpoint()
        ));
        assert_eq!(lab.ctl(&server, "get /registry/namespaces/n"), frozen);
        // Somebody labels it meanwhile.
        lab.put(
            &server,
            "/registry/namespaces/n",
            r#"'{"kind":"Namespace","a":1,"status":{"phase":"Terminating"}}'"#,
        );
        lab.run(&undo);
        assert_eq!(lab.dump(&server), before);
    }
    let deleted = put("namespaces/n", r#""deletionTimestamp":"x""#);
    put("pods/n/dependent", r#""uid":"2","deletionTimestamp":"x""#);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let error = lab.attempt(&format!("{command} {revision} --yes")).expect_err("a failure");
            assert!(
                error.contains("has compacted revision") && error.contains("Restart kube-"),
                "{error}"
            );
        });
        crate::eventually("the pod is live", || {
            (get("pods/n/dependent")["version"] == 3).then_some(())
        });
        lab.ctl(&server, &format!("compaction {deleted}"));
    });
    assert_eq!(lab.dump(&server), before);
}

#[test]
fn namespace_is_restored_below_exactly_the_given_prefix() {
    let (lab, server) = (Lab::new(), Server::start(Kind::Ringd, &[]));
    let revision = ["/k/a/namespaces/n", "/k/a/pods/n/p", "/k/ab/pods/n/p"]
        .map(|key| lab.put(&server, key, "1"))[2];
    lab.ctl(&server, "del --prefix /");
    lab.run(&format!(
        "backup undo --endpoints {} --prefix /k/a --namespace n --to-revision {revision} --yes",
        server.endpoint()
    ));
    assert_eq!(lab.dump(&server), "/k/a/namespaces/n 1 /k/a/pods/n/p 1");
}

#[test]
fn namespace_is_incomplete_if_an_object_is_new_or_may_be_terminating() {
    let (lab, server) = (Lab::new(), Server::start(Kind::Ringd, &[]));
    let put = |key: &str, value: &str| lab.put(&server, &format!("/registry/{key}"), value);
    let object = |metadata: &str| format!(r#"'{{"kind":"K","metadata":{{{metadata}}}}}'"#);
    put("namespaces/n", &object(""));
    put("configmaps/n/a", &object(r#""uid":"1""#));
    let (revision, before) = (put("secrets/n/a", "k8s:enc:1"), lab.dump(&server));
    let undo = format!(
        "backup undo --endpoints {} --namespace n --to-revision {revision} --wait 1s --yes",
        server.endpoint()
    );
    for (key, value, cause) in [
        ("secrets/n/a", "k8s:enc:2", "it may be terminating"),
        ("configmaps/n/a", &object(r#""uid":"2""#), "it was created again"),
    ] {
        put("secrets/n/a", "k8s:enc:1");
        put("namespaces/n", &object(r#""deletionTimestamp":"x""#));
        std::thread::scope(|scope| {
            scope.spawn(|| lab.refuses(&undo, cause));
            crate::eventually("it is back", || (lab.dump(&server) == before).then_some(()));
            put(key, value);
        });
    }
    lab.refuses(&undo, "it was created again");
}

#[test]
fn undo_refuses_the_archive_of_another_cluster() {
    let lab = Lab::new();
    let (_own, other) =
        (lab.server(&[]), Server::start(Kind::Ringd, &["--initial-cluster-token=other"]));
    lab.wait_for(1);
    lab.put(&other, "a", "1");
    let undo = format!(
        "backup undo URL --endpoints {} --prefix a --to-revision 1 --yes",
        other.endpoint()
    );
    lab.refuses(&undo, "no timeline of cluster");
}

#[test]
fn empty_timeline_does_not_choose_the_archive_of_another_cluster() {
    let lab = Lab::new();
    let archived = lab.server(&[]);
    lab.wait_for(lab.put(&archived, "a", "1"));
    let other = Server::start(Kind::Ringd, &["--initial-cluster-token=other"]);
    let flags = format!("--endpoints {} --prefix a", other.endpoint());
    lab.refuses(
        &format!("backup undo URL {flags} --to-time now --timeline ''"),
        "no timeline of cluster",
    );
    ["2", "3"].iter().for_each(|value| _ = lab.put(&other, "a", value));
    lab.run(&format!("backup undo {flags} --to-revision 2 --timeline '' --yes"));
    assert_eq!(lab.dump(&other), "a 2");
}

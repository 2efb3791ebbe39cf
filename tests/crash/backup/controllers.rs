//! `ringd backup undo` reckons with the deletions of Kubernetes that have other causes than a missing owner.

use serde_json::json;

use super::owners::Cluster;
use super::stores::{Fault, Proxy};

const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/dbs.a.io";

fn put_spec(cluster: &Cluster, key: &str, spec: serde_json::Value) -> i64 {
    let value = json!({"kind": "K", "metadata": {"uid": key}, "spec": spec});
    cluster.lab.put(&cluster.server, &format!("/registry/{key}"), &format!("'{value}'"))
}

/// Writes the default namespace of an API server with the prefix `root`.
fn put_root(cluster: &Cluster, root: &str) -> i64 {
    let value = r#"'{"kind":"Namespace","metadata":{"uid":"1"}}'"#;
    cluster.lab.put(&cluster.server, &format!("{root}/namespaces/default"), value)
}

#[test]
fn object_that_was_already_terminating_is_not_written() {
    let (cluster, _) = Cluster::with(&[]);
    let marked = cluster.write("claims/n/data", json!({"uid": "1", "deletionTimestamp": "x"}));
    cluster.replace("claims/n/data");
    let before = cluster.lab.dump(&cluster.server);
    cluster.refuses(marked, "--prefix /", "it was already terminating");
    assert_eq!(cluster.lab.dump(&cluster.server), before);
    cluster.undo(marked, "--prefix / --ignore-terminating").expect("it is forced");
}

#[test]
fn custom_resources_come_back_only_together_with_their_terminating_definition() {
    let (cluster, revision) = Cluster::with(&[
        ("teams/team", &[]),
        (DEFINITION, &["team"]),
        ("a.io/dbs/global", &[]),
        ("a.io/dbs/n/local", &[]),
    ]);
    cluster.delete("");
    cluster.write(DEFINITION, json!({"uid": "dbs.a.io", "deletionTimestamp": "x"}));
    // The second prefix has the definition, but not its owner.
    for prefix in ["/registry/a.io/", "/registry/a"] {
        cluster.refuses(revision, &format!("--prefix {prefix}"), "its definition is terminating");
        assert_eq!(cluster.keys(), "dbs.a.io");
    }
    cluster.undo(revision, "--prefix /").expect("all come back");
    cluster.delete("a");
    let report = cluster.undo(revision, "--prefix /registry/a.io/").expect("nothing deletes them");
    assert!(report.contains("dbs.a.io\" is gone"), "{report}");
}

#[test]
fn undo_fails_if_any_object_is_deleted_right_after_it() {
    for (key, cause) in [("written", "has not stayed"), ("late", "was deleted during this undo")] {
        let (cluster, revision) = Cluster::with(&[("jobs/n/written", &[]), ("jobs/n/late", &[])]);
        cluster.delete("jobs/n/written");
        std::thread::scope(|scope| {
            scope.spawn(|| cluster.refuses(revision, "--prefix /", &format!("{key}\" {cause}")));
            crate::eventually("it is back", || cluster.keys().contains("written").then_some(()));
            cluster.delete(&format!("jobs/n/{key}"));
        });
    }
}

#[test]
fn volume_loses_its_claim_only_on_request() {
    let (cluster, revision) = Cluster::with(&[
        ("persistentvolumes/volume", &[]),
        ("persistentvolumeclaims/n/deleted", &[]),
        ("persistentvolumeclaims/n/replaced", &[]),
    ]);
    let before = cluster.lab.dump(&cluster.server);
    cluster.delete("");
    ["new", "replaced"]
        .iter()
        .for_each(|it| _ = cluster.replace(&format!("persistentvolumeclaims/n/{it}")));
    cluster.put("teams/owner", &[]);
    cluster.put("persistentvolumeclaims/n/owned", &["owner"]);
    cluster.refuses(revision, "--prefix / --ignore-owners", "add --include-volumes");
    cluster.refuses(revision, "--prefix /", "1 to create, 0 to update, 0 to delete");
    cluster.undo(revision, "--prefix / --include-volumes").expect("no skip");
    assert_eq!(cluster.lab.dump(&cluster.server), before);
}

#[test]
fn volume_comes_back_with_a_policy_that_keeps_its_data() {
    let (cluster, _) = Cluster::with(&[]);
    let revision = put_spec(
        &cluster,
        "persistentvolumes/a",
        json!({"persistentVolumeReclaimPolicy": "Delete"}),
    );
    cluster.delete("");
    let report = cluster.undo(revision, "--prefix / --include-volumes").expect("no skip");
    assert!(report.contains("with the reclaim policy Retain"), "{report}");
    assert!(cluster.lab.dump(&cluster.server).contains(r#"Policy":"Retain""#));
}

#[test]
fn no_indirect_change_releases_a_volume() {
    let (cluster, _) = Cluster::with(&[]);
    let policy = json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}});
    put_spec(&cluster, "statefulsets/n/scaled", policy);
    let revision = put_spec(&cluster, "persistentvolumeclaims/n/bound", json!({}));
    put_spec(&cluster, "statefulsets/n/scaled", json!({"replicas": 2}));
    put_spec(&cluster, "persistentvolumeclaims/n/bound", json!({"volumeName": "new"}));
    cluster.write("persistentvolumeclaims/n/held", json!({"uid": "2", "deletionTimestamp": "x"}));
    put_spec(&cluster, "persistentvolumes/new", json!({"persistentVolumeReclaimPolicy": "Delete"}));
    for key in ["teams/a", "teams/b"] {
        cluster.put(key, &[]);
    }
    cluster.put("namespaces/n", &["a"]);
    cluster.put(DEFINITION, &["b"]);
    let flags = "--prefix /registry/p --prefix /registry/s --prefix /registry/t";
    cluster.refuses(revision, flags, "0 to create, 0 to update, 0 to delete");
    cluster.delete("persistentvolumes/");
    cluster.refuses(revision, "--prefix /registry/t", "0 to delete");
    cluster.refuses(revision, "--prefix /registry/t --ignore-owners", "add --include-volumes");
}

#[test]
fn encrypted_volume_is_written_only_by_an_undo_of_its_own() {
    let (cluster, _) = Cluster::with(&[]);
    let revision = cluster.encrypt("persistentvolumes/a", "1");
    cluster.delete("");
    for flags in ["--prefix / --include-volumes", "--prefix /registry/persistentvolumes/a"] {
        cluster.refuses(revision, flags, "its reclaim policy is encrypted");
    }
    let report = cluster.undo(revision, "--prefix /registry/persistentvolumes/a --include-volumes");
    assert!(report.expect("no skip").contains("with its earlier reclaim policy"));
}

#[test]
fn newer_namespace_stays_if_one_of_its_objects_does() {
    let (cluster, revision) = Cluster::with(&[("teams/old", &[])]);
    for key in ["namespaces/empty", "namespaces/n", "persistentvolumeclaims/n/a"] {
        cluster.put(key, &[]);
    }
    cluster.refuses(revision, "--prefix /", "some of its objects stay");
    assert_eq!(cluster.keys(), "n a old");
}

#[test]
fn encrypted_volume_waits_for_the_claims_that_it_may_have_had() {
    let (cluster, _) = Cluster::with(&[("persistentvolumeclaims/n/claim", &[])]);
    let revision = cluster.encrypt("persistentvolumes/a", "1");
    cluster.delete("");
    let flags = "--prefix /registry/persistentvolumes/a --include-volumes";
    cluster.refuses(revision, flags, "its claim may be \"/registry/persistentvolumeclaims/n/claim");
    cluster.undo(revision, "--prefix /registry/persistentvolumeclaims/").expect("no skip");
    cluster.undo(revision, flags).expect("the claim is back");
}

#[test]
fn only_passive_objects_change_near_a_volume_without_retain() {
    let claim = "persistentvolumeclaims/n/claim";
    let active = [
        "a.io/dbs/n/db",
        "clusterroles/system:controller",
        "deployments/n/app",
        "horizontalpodautoscalers/n/scaler",
        "statefulsets/n/set",
    ];
    let (cluster, _) = Cluster::with(&[("configmaps/n/map", &[]), ("pods/n/pod", &[])]);
    let gone =
        [&active[..], &["clusterroles/role", "deployments/other/far", "secrets/n/secret"]].concat();
    gone.iter().for_each(|key| _ = cluster.put(key, &[]));
    let revision = put_spec(&cluster, claim, json!({"volumeName": "volume"}));
    gone.iter().for_each(|key| cluster.delete(key));
    for key in ["minions/node", "secrets/other/newer", "secrets/n/newer"] {
        cluster.put(key, &[]);
    }
    cluster.write("configmaps/n/map", json!({"uid": "map"}));
    cluster.write("pods/n/pod", json!({"uid": "pod", "deletionTimestamp": "x"}));
    let set_policy = |it: &str| {
        put_spec(&cluster, "persistentvolumes/volume", json!({"persistentVolumeReclaimPolicy": it}))
    };
    let flags = ["a", "c", "d", "h", "m", "n", "po", "s"]
        .map(|it| format!("--prefix /registry/{it}"))
        .join(" ");
    set_policy("Delete");
    let report = cluster.undo(revision, &flags).expect_err("some objects are active");
    assert!(report.contains("0 to create, 0 to update, 0 to delete"), "{report}");
    let waiting = report.lines().filter(|it| it.ends_with("it waits for the other objects"));
    let others = Vec::from_iter(waiting.filter_map(|it| it.split('"').nth(1))).join(" --prefix ");
    let report = cluster.undo(revision, &format!("--prefix {others}")).expect("no skip");
    assert!(report.contains("3 to create, 1 to update, 1 to delete"), "{report}");
    assert_eq!(cluster.keys(), "role map far node claim volume pod newer secret");
    for key in ["persistentvolumes/volume", claim] {
        cluster.encrypt(key, "1");
        cluster.refuses(revision, &flags, "0 to create, 0 to update, 0 to delete");
        set_policy("Retain");
    }
    put_spec(&cluster, claim, json!({"volumeName": "volume"}));
    cluster.undo(revision, &flags).expect("the data stays in any case");
}

#[test]
fn passive_kinds_that_can_release_a_volume_wait_for_retain_too() {
    let claim = "persistentvolumeclaims/n/claim";
    let (cluster, revision) = Cluster::with(&[
        (DEFINITION, &[]),
        ("a.io/services/n/custom", &[]),
        ("clusterrolebindings/system:controller", &[]),
        ("namespaces/n", &[]),
        (claim, &[]),
    ]);
    ["a", "c", "n"].iter().for_each(|prefix| cluster.delete(prefix));
    cluster.put("namespaces/newer", &[]);
    let bound = json!({"kind": "K", "metadata": {"uid": "claim", "deletionTimestamp": "x"}, "spec": {"volumeName": "a"}});
    cluster.lab.put(&cluster.server, &format!("/registry/{claim}"), &format!("'{bound}'"));
    put_spec(&cluster, "persistentvolumes/a", json!({"persistentVolumeReclaimPolicy": "Delete"}));
    let before = cluster.lab.dump(&cluster.server);
    cluster.refuses(revision, "--prefix /", "namespaces/n\": it endangers");
    assert_eq!(cluster.lab.dump(&cluster.server), before);
    cluster.refuses(revision, "--prefix /registry/p", "claim\": a volume may lose its claim");
}

#[test]
fn objects_are_recognised_below_any_prefix_of_an_api_server() {
    let (cluster, _) = Cluster::with(&[]);
    let put = |key: &str| {
        cluster.lab.put(
            &cluster.server,
            &format!("/clusters/{key}"),
            r#"'{"kind":"K","metadata":{"uid":"1"}}'"#,
        )
    };
    let revision = ["/clusters", "/clusters/a", "/clusters/ab"].map(|it| put_root(&cluster, it))[2];
    put("ab/persistentvolumeclaims/n/data");
    for flags in ["--prefix /", "--prefix /clusters/", "--prefix /clusters/a"] {
        cluster.refuses(revision, flags, "a volume may lose its claim");
    }
    _ = ["a/teams/new", "ab/teams/new"].map(put);
    cluster.refuses(revision, "--prefix /", "several API servers");
}

#[test]
fn other_keys_are_not_taken_for_a_second_api_server() {
    let keys =
        ["namespaces/default", "namespaces/namespaces", "serviceaccounts/namespaces/default"];
    let (cluster, _) = Cluster::with(&keys.map(|key| (key, &[][..])));
    let custom = r#"'{"apiVersion":"a.io/v1","kind":"Namespace"}'"#;
    for name in ["default", "kube-system"] {
        cluster.lab.put(&cluster.server, &format!("/registry/a.io/namespaces/{name}"), custom);
    }
    let revision = cluster.lab.put(&cluster.server, "/app/a", r#"'{"kind":"K"}'"#);
    cluster.lab.put(&cluster.server, "/app/a", "changed");
    _ = ["a.io/dbs/n/new", "secrets/n/new", "serviceaccounts/n/new"]
        .map(|key| cluster.put(key, &[]));
    cluster.undo(revision, "--prefix /registry/ --prefix /app/").expect("one API server");
}

#[test]
fn prefix_of_an_api_server_is_not_guessed_after_a_deletion_or_a_failed_read() {
    let (cluster, _) = Cluster::with(&[("a/persistentvolumes/volume", &[])]);
    let revision = put_root(&cluster, "/registry/a");
    cluster.delete("");
    cluster.refuses(revision, "--prefix /registry/a/p", "a volume may lose its claim");
    cluster.lab.put(&cluster.server, "/registry/a/namespaces/default", "overwritten");
    cluster.refuses(revision, "--prefix /registry/a/p", "a volume may lose its claim");
    cluster.delete("");
    let proxy = Proxy::start(cluster.server.client);
    proxy.set(Fault::ClosesAt("a/namespaces/default"));
    let flags = format!("--endpoints {} --to-revision {revision}", proxy.address);
    cluster.lab.refuses(&format!("backup undo {flags} --prefix /registry/a/p --yes"), "Error");
    assert_eq!(cluster.keys(), "");
}

#[test]
fn claims_that_the_user_may_not_read_count_as_unprotected() {
    let (cluster, _) = Cluster::with(&[("statefulsets/n/set", &[])]);
    let revision = cluster.lab.put(&cluster.server, "/registry/settings", r#"'{"kind":"K"}'"#);
    cluster.delete("");
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "user add limited:pw",
        "role add limited",
        "role grant-permission limited --prefix readwrite /registry/s",
        "user grant-role limited limited",
        "auth enable",
    ] {
        cluster.lab.ctl(&cluster.server, line);
    }
    let flags = "--user limited:pw --prefix /registry/s";
    cluster.undo(revision, &format!("{flags}ettings")).expect("no API server has written it");
    cluster.refuses(revision, flags, "it endangers \"/registry/persistentvolumeclaims/n/");
    cluster.undo(revision, &format!("{flags} --include-volumes")).expect("it is forced");
}

#[test]
fn preview_says_that_skipped_changes_may_be_made() {
    let (cluster, revision) = Cluster::with(&[("persistentvolumes/a", &[]), ("secrets/n/a", &[])]);
    cluster.delete("");
    let flags = format!("--endpoints {} --to-revision {revision}", cluster.server.endpoint());
    for (prefix, has_skips) in [("/", true), ("/registry/s", false)] {
        let report = cluster.lab.run(&format!("backup undo {flags} --prefix {prefix}"));
        assert_eq!(report.contains("if its cause is gone"), has_skips, "{report}");
    }
}

#[test]
fn namespace_of_a_nested_api_server_is_left_alone() {
    let deleted =
        ["a.io/secrets/n/revoked", "b.io/dbs/n/db", "namespaces/n", "services/specs/n/web"];
    let (cluster, _) = Cluster::with(&deleted.map(|key| (key, &[][..])));
    // These two only have the key of a default namespace.
    cluster.put("services/specs/namespaces/default", &[]);
    cluster.encrypt("b.io/namespaces/default", "1");
    let revision = put_root(&cluster, "/registry/a.io");
    deleted.iter().for_each(|key| cluster.delete(key));
    cluster.undo(revision, "--namespace n").expect("no skip");
    assert_eq!(cluster.keys().replace("default", "-"), "- db - n web -");
}

#[test]
fn other_objects_wait_while_a_volume_is_about_to_be_deleted() {
    let (claim, namespace) = ("persistentvolumeclaims/n/claim", "namespaces/n");
    let objects: [(&str, &[&str]); 7] = [
        (DEFINITION, &[]),
        (namespace, &["org"]),
        (claim, &["team"]),
        ("services/specs/far/webhook", &[]),
        ("teams/n/parent", &[]),
        ("teams/n/team", &["parent"]),
        ("a.io/dbs/org", &[]),
    ];
    let (cluster, revision) = Cluster::with(&objects);
    let set_policy = |it: &str| {
        let claim = json!({"namespace": "n", "name": "claim", "uid": "claim"});
        put_spec(
            &cluster,
            "persistentvolumes/a",
            json!({"persistentVolumeReclaimPolicy": it, "claimRef": claim}),
        )
    };
    let waits = |flags: &str| {
        let endpoint = cluster.server.endpoint();
        let line = format!(
            "backup undo --endpoints {endpoint} --to-revision {revision} --prefix /registry/s {flags}"
        );
        cluster
            .lab
            .attempt(&line)
            .is_err_and(|it| it.contains("the deletion of \"/registry/persistentvolumes/a"))
    };
    let terminate = |key: &str| {
        _ = cluster.write(key, json!({"uid": key.rsplit('/').next(), "deletionTimestamp": "x"}))
    };
    let released = r#"'{"kind":"K","status":{"phase":"Released"}}'"#;
    let faults: [&dyn Fn(); 10] = [
        &|| _ = cluster.lab.put(&cluster.server, "/registry/persistentvolumes/a", released),
        &|| cluster.delete(claim),
        &|| _ = cluster.replace(claim),
        &|| _ = cluster.encrypt(claim, "1"),
        &|| terminate(claim),
        &|| cluster.delete("teams/n/parent"),
        &|| cluster.delete("a.io/dbs/org"),
        &|| _ = cluster.encrypt("teams/n/parent", "1"),
        &|| terminate(DEFINITION),
        &|| terminate(namespace),
    ];
    terminate(&DEFINITION.replace("dbs", "unrelated"));
    for (number, fault) in faults.iter().enumerate() {
        objects.iter().for_each(|(key, owners)| _ = cluster.put(key, owners));
        cluster.delete("services/");
        set_policy("Delete");
        assert!(!waits(""), "before fault {number}");
        fault();
        assert!(waits("") && !waits("--ignore-pending-deletions"), "fault {number}");
        set_policy("Retain");
        assert!(!waits(""), "fault {number} with Retain");
    }
}

#[test]
fn waiting_undo_only_stops_deletions_and_leaves_the_namespace_frozen() {
    let (cluster, _) = Cluster::with(&[("namespaces/n", &[]), ("secrets/n/secret", &[])]);
    let put_claim = |metadata: serde_json::Value| {
        let value = json!({"kind": "K", "metadata": metadata, "spec": {"volumeName": "a"}});
        cluster.lab.put(
            &cluster.server,
            "/registry/persistentvolumeclaims/n/claim",
            &format!("'{value}'"),
        )
    };
    let revision = put_claim(json!({"uid": "1"}));
    put_spec(
        &cluster,
        "persistentvolumes/a",
        json!({"claimRef": {"namespace": "n", "name": "claim", "uid": "1"}}),
    );
    put_claim(json!({"uid": "1", "deletionTimestamp": "x"}));
    cluster.delete("secrets/");
    let terminate = |field: &str, value: serde_json::Value| {
        cluster.write("namespaces/n", json!({"uid": "n", "deletionTimestamp": "x", field: value}))
    };
    let shown = terminate("name", json!("n"));
    let keep = json!({"keep": "yes"});
    for (field, value) in [
        ("finalizers", json!(["foregroundDeletion", "orphan"])),
        ("labels", keep.clone()),
        ("annotations", keep),
    ] {
        terminate(field, value);
        cluster.refuses(revision, "--namespace n", "0 to create, 0 to update");
    }
    cluster.refuses(revision, &format!("--namespace n --shown-at {shown}"), "changed since");
    assert_eq!(cluster.lab.dump(&cluster.server).matches("deletionTimestamp").count(), 2);
    terminate("name", json!("n"));
    let found = || {
        let dump = cluster.lab.dump(&cluster.server);
        ["deletionTimestamp", "Terminating", "secret"].map(|it| dump.contains(it))
    };
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.refuses(revision, "--namespace n", "stays frozen"));
        // The namespace controller finishes its pass.
        crate::eventually("the deletion has stopped", || (!found()[0]).then_some(()));
        put_claim(json!({"uid": "1", "deletionTimestamp": "x"}));
    });
    assert_eq!(found(), [false, true, false]);
    cluster.undo(revision, "--namespace n").expect("no deletion is pending");
    assert_eq!(found(), [false, false, true]);
    cluster.delete("persistentvolumeclaims/");
    let report = cluster.undo(revision, "--prefix /registry/persistentvolumeclaims/");
    assert!(report.expect("it may rescue its volume").contains("may be pending"));
}

#[test]
fn claim_does_not_come_back_if_it_may_bind_a_free_volume_without_retain() {
    let (cluster, _) = Cluster::with(&[
        ("persistentvolumes/free", &[]),
        ("persistentvolumeclaims/n/unbound", &[]),
    ]);
    for name in ["free", "other"] {
        put_spec(
            &cluster,
            &format!("persistentvolumeclaims/n/of-{name}"),
            json!({"volumeName": name}),
        );
    }
    let revision = cluster.encrypt("persistentvolumeclaims/n/encrypted", "1");
    cluster.delete("persistentvolumeclaims/");
    cluster.refuses(revision, "--prefix /", "it endangers");
    assert_eq!(cluster.keys(), "of-other free");
    put_spec(
        &cluster,
        "persistentvolumes/free",
        json!({"persistentVolumeReclaimPolicy": "Retain"}),
    );
    let report = cluster.undo(revision, "--prefix /registry/persistentvolumeclaims/");
    assert!(report.expect("the data stays").contains("kubectl get pvc"));
}

#[test]
fn watch_ends_if_the_namespace_cannot_be_frozen_again() {
    let (cluster, revision) = Cluster::with(&[("namespaces/n", &[]), ("secrets/n/secret", &[])]);
    let terminate = |labels: serde_json::Value| {
        cluster
            .write("namespaces/n", json!({"uid": "n", "deletionTimestamp": "x", "labels": labels}));
        cluster.delete("secrets/");
    };
    terminate(json!(null));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            cluster.refuses(revision, "--namespace n", "is terminating, and has changed")
        });
        crate::eventually("it is back", || cluster.keys().contains("secret").then_some(()));
        terminate(json!({"keep": "yes"}));
    });
    assert_eq!(cluster.keys(), "n");
}

#[test]
fn freeze_overwrites_only_the_labels_that_were_shown() {
    let (cluster, revision) = Cluster::with(&[("namespaces/n", &[])]);
    let [first, second] = ["1", "2"].map(|it| {
        cluster.write(
            "namespaces/n",
            json!({"uid": "n", "deletionTimestamp": "x", "labels": {"a": it}}),
        )
    });
    cluster.refuses(revision, &format!("--namespace n --shown-at {first}"), "changed since");
    cluster.undo(revision, &format!("--namespace n --shown-at {second}")).expect("it was shown");
}

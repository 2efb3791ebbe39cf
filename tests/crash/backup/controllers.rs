//! `ringd backup undo` reckons with the deletions of Kubernetes that have other causes than a missing owner.

use serde_json::json;

use super::owners::Cluster;

const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/dbs.a.io";

fn put_spec(cluster: &Cluster, key: &str, spec: serde_json::Value) -> i64 {
    let value = json!({"kind": "K", "metadata": {"uid": key}, "spec": spec});
    cluster.lab.put(&cluster.server, &format!("/registry/{key}"), &format!("'{value}'"))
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
    put_spec(&cluster, "statefulsets/other/scaled", policy);
    let revision = put_spec(&cluster, "persistentvolumeclaims/n/bound", json!({}));
    put_spec(&cluster, "statefulsets/other/scaled", json!({"replicas": 2}));
    put_spec(&cluster, "persistentvolumeclaims/n/bound", json!({"volumeName": "new"}));
    cluster.write("persistentvolumeclaims/n/held", json!({"uid": "2", "deletionTimestamp": "x"}));
    for key in ["persistentvolumes/new", "teams/a", "teams/b"] {
        cluster.put(key, &[]);
    }
    cluster.put("namespaces/n", &["a"]);
    cluster.put(DEFINITION, &["b"]);
    let flags = "--prefix /registry/p --prefix /registry/s --prefix /registry/t";
    cluster.refuses(revision, flags, "0 to create, 0 to update, 0 to delete");
    cluster.refuses(revision, "--prefix /registry/t --ignore-owners", "add --include-volumes");
}

#[test]
fn newer_or_terminating_claim_holds_up_the_changes_that_could_end_it() {
    let (cluster, revision) = Cluster::with(&[
        ("a.io/dbs/new/db", &[]),
        ("configmaps/new/map", &[]),
        ("statefulsets/new/set", &[]),
        ("persistentvolumeclaims/held/a", &[]),
        ("persistentvolumeclaims/same/b", &[]),
    ]);
    ["a", "c", "s"].iter().for_each(|prefix| cluster.delete(prefix));
    cluster.write("persistentvolumeclaims/held/a", json!({"uid": "a", "deletionTimestamp": "x"}));
    for key in ["persistentvolumeclaims/new/c", "pods/held/holder", "pods/same/other"] {
        cluster.put(key, &[]);
    }
    let flags = ["a", "c", "po", "s"].map(|it| format!("--prefix /registry/{it}")).join(" ");
    cluster.refuses(
        revision,
        &flags,
        "set\": it endangers \"/registry/persistentvolumeclaims/new/c",
    );
    assert_eq!(cluster.keys(), "map a c b holder");
    cluster.undo(revision, "--prefix / --containing /held/").expect("the claim is live again");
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
fn no_pod_is_ended_while_a_claim_stays_terminating() {
    let claim = "persistentvolumeclaims/n/a";
    let (cluster, revision) =
        Cluster::with(&[("deployments/n/app", &[]), ("teams/n/db", &[]), (claim, &["db"])]);
    cluster.delete("deployments/");
    cluster.put("pods/n/holder", &[]);
    let shown =
        ["x", "y"].map(|it| cluster.write(claim, json!({"uid": "a", "deletionTimestamp": it})))[0];
    for flags in [&format!("--prefix / --shown-at {shown}"), "--prefix /registry/deployments/"] {
        cluster.refuses(revision, flags, "applied 0 of");
    }
}

#[test]
fn claim_that_must_wait_for_its_owner_holds_up_the_workloads() {
    let claim = "persistentvolumeclaims/n/a";
    let (cluster, revision) =
        Cluster::with(&[("deployments/n/app", &[]), ("statefulsets/n/db", &[]), (claim, &["db"])]);
    ["deployments/", "statefulsets/"].iter().for_each(|prefix| cluster.delete(prefix));
    cluster.write(claim, json!({"uid": "a", "deletionTimestamp": "x"}));
    cluster.refuses(revision, "--prefix /", "app\": it endangers");
    cluster.undo(revision, "--prefix /").expect("the claim is live again");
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
fn terminating_claim_holds_up_unknown_kinds_and_objects_outside_of_namespaces() {
    let (cluster, revision) =
        Cluster::with(&[("clusterroles/role", &[]), ("horizontalpodautoscalers/n/scaler", &[])]);
    cluster.delete("");
    cluster.put("minions/node", &[]);
    cluster.write("persistentvolumeclaims/n/a", json!({"uid": "a", "deletionTimestamp": "x"}));
    cluster.refuses(revision, "--prefix /", "node\": it endangers");
    assert_eq!(cluster.keys(), "role node a");
}

//! `ringd backup undo` writes no object that Kubernetes would delete again for lack of an owner.

use serde_json::json;

use super::Lab;
use crate::server::{Kind, Server};

/// A store with objects whose names and IDs are the last segments of their keys.
pub(super) struct Cluster {
    pub lab: Lab,
    pub server: Server,
}

impl Cluster {
    /// Writes the `objects`, each with the names of its owners. Returns the revision after that.
    pub fn with(objects: &[(&str, &[&str])]) -> (Cluster, i64) {
        let cluster = Cluster { lab: Lab::new(), server: Server::start(Kind::Ringd, &[]) };
        let revision = objects.iter().fold(0, |_, (key, owners)| cluster.put(key, owners));
        (cluster, revision)
    }

    pub fn put(&self, key: &str, owners: &[&str]) -> i64 {
        let owners =
            Vec::from_iter(owners.iter().map(|it| json!({"kind": "Team", "name": it, "uid": it})));
        let kind = if key.starts_with("namespaces/") { "Namespace" } else { "K" };
        let uid = key.rsplit('/').next();
        let value = json!({"kind": kind, "metadata": {"uid": uid, "ownerReferences": owners}});
        self.lab.put(&self.server, &format!("/registry/{key}"), &format!("'{value}'"))
    }

    pub fn write(&self, key: &str, metadata: serde_json::Value) -> i64 {
        let value = json!({"kind": "K", "metadata": metadata});
        self.lab.put(&self.server, &format!("/registry/{key}"), &format!("'{value}'"))
    }

    /// Creates the object `key` anew, with the ID `another`.
    pub fn replace(&self, key: &str) -> i64 {
        self.delete(key);
        let value = r#"'{"kind":"K","metadata":{"uid":"another"}}'"#;
        self.lab.put(&self.server, &format!("/registry/{key}"), value)
    }

    pub fn encrypt(&self, key: &str, text: &str) -> i64 {
        self.lab.put(&self.server, &format!("/registry/{key}"), &format!("k8s:enc:{text}"))
    }

    pub fn delete(&self, prefix: &str) {
        self.lab.ctl(&self.server, &format!("del --prefix /registry/{prefix}"));
    }

    pub fn keys(&self) -> String {
        let keys = self.lab.ctl(&self.server, "get --prefix / --keys-only");
        Vec::from_iter(keys.split_whitespace().filter_map(|it| it.rsplit('/').next())).join(" ")
    }

    pub fn undo(&self, revision: i64, flags: &str) -> Result<String, String> {
        let endpoint = self.server.endpoint();
        self.lab.attempt(&format!(
            "backup undo --endpoints {endpoint} --to-revision {revision} --wait 1s --yes {flags}"
        ))
    }

    #[track_caller]
    pub fn refuses(&self, revision: i64, flags: &str, cause: &str) {
        let error = self.undo(revision, flags).expect_err(flags);
        assert!(error.contains(cause), "{flags}: {error}");
    }
}

#[test]
fn namespace_comes_back_only_with_its_whole_chain_of_owners() {
    let (cluster, revision) = Cluster::with(&[
        ("a.io/teams/org", &[]),
        ("b.io/teams/team", &["org"]),
        ("namespaces/shop", &["team"]),
        ("secrets/shop/secret", &[]),
        ("clusterroles/role", &["shop"]),
    ]);
    cluster.delete("");
    let but_owners = "--prefix /registry/namespaces/ --prefix /registry/secrets/";
    for flags in ["--namespace shop", but_owners] {
        cluster.refuses(revision, flags, "the Team \"team\" is gone");
    }
    cluster.refuses(revision, "--prefix /registry/b.io/", "the Team \"org\" is gone");
    assert_eq!(cluster.keys(), "");
    cluster.undo(revision, "--prefix /registry/b.io/ --ignore-owners").expect("it is forced");
    cluster.refuses(revision, "--namespace shop", "the Team \"org\" is gone");
    cluster.undo(revision, "--prefix /registry/a.io/").expect("it has no owner");
    cluster.undo(revision, "--namespace shop").expect("all owners are back");
    assert_eq!(cluster.keys(), "org team role shop secret");
}

#[test]
fn owner_counts_if_it_exists_after_the_undo() {
    let (cluster, revision) = Cluster::with(&[
        ("pods/n/circle-a", &["circle-b"]),
        ("pods/n/circle-b", &["circle-a"]),
        ("pods/n/of-encrypted", &["encrypted"]),
        ("pods/n/of-new", &["new"]),
        ("pods/n/of-terminating", &["terminating"]),
        ("pods/n/of-two", &["gone", "live"]),
        ("pods/n/released", &["gone"]),
        ("secrets/n/gone", &[]),
        ("teams/n/encrypted", &[]),
        ("teams/n/live", &[]),
    ]);
    cluster.delete("pods/");
    // A deletion with --cascade=orphan has removed the reference.
    let released = cluster.put("pods/n/released", &[]);
    for (name, value) in [
        ("encrypted", "k8s:enc:1"),
        ("new", r#"'{"kind":"K","metadata":{"uid":"another"}}'"#),
        (
            "terminating",
            r#"'{"kind":"K","metadata":{"uid":"terminating","deletionTimestamp":"x"}}'"#,
        ),
    ] {
        cluster.lab.put(&cluster.server, &format!("/registry/teams/n/{name}"), value);
    }
    cluster.encrypt("secrets/n/gone", "1");
    cluster.refuses(
        revision,
        "--prefix /registry/pods/ --controllers-stopped",
        "4 to create, 0 to update",
    );
    let wanted =
        "circle-a circle-b of-encrypted of-two released gone encrypted live new terminating";
    assert_eq!(cluster.keys(), wanted);
    let kept = cluster.lab.ctl(&cluster.server, "get /registry/pods/n/released -w json");
    assert_eq!(super::json(&kept)["kvs"][0]["mod_revision"], released);
}

#[test]
fn undo_fails_if_an_owner_disappears_meanwhile_and_names_an_owned_namespace() {
    let (cluster, revision) = Cluster::with(&[
        ("teams/team", &[]),
        ("namespaces/shop", &[]),
        ("secrets/shop/secret", &["team"]),
        ("namespaces/child", &["shop"]),
    ]);
    ["namespaces/", "secrets/"].iter().for_each(|prefix| cluster.delete(prefix));
    cluster.refuses(revision, "--namespace shop", "child\": the namespace has owned it");
    cluster.undo(revision, "--namespace child").expect("its owner is back");
    ["namespaces/shop", "secrets/"].iter().for_each(|prefix| cluster.delete(prefix));
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.refuses(revision, "--namespace shop", "the Team \"team\" is gone"));
        crate::eventually("it is back", || cluster.keys().contains("secret").then_some(()));
        // One request deletes the secret and its owner.
        cluster.lab.ctl(&cluster.server, "del /registry/s /registry/u");
    });
    assert_eq!(cluster.keys(), "child shop");
}

#[test]
fn chain_of_owners_is_written_in_stages_and_watched() {
    let (cluster, revision) = Cluster::with(&[
        ("pods/n/last", &["middle"]),
        ("replicasets/n/middle", &["first"]),
        ("deployments/n/first", &[]),
    ]);
    cluster.delete("");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            cluster.refuses(revision, "--prefix /", "last\" has not stayed: another object")
        });
        crate::eventually("all are back", || cluster.keys().contains("last").then_some(()));
        let all = super::json(&cluster.lab.ctl(&cluster.server, "get --prefix / -w json"));
        let compacted = cluster.replace("pods/n/last");
        cluster.lab.ctl(&cluster.server, &format!("compaction {compacted}"));
        let revisions = [0, 1, 2].map(|at| all["kvs"][at]["mod_revision"].as_i64());
        assert_eq!(revisions, [2, 3, 2].map(|it| Some(revision + it)));
    });
}

#[test]
fn all_that_a_namespace_has_owned_comes_back_or_is_named() {
    let (cluster, revision) = Cluster::with(&[
        ("namespaces/shop", &[]),
        ("clusterroles/kept", &["shop"]),
        ("clusterroles/late", &["kept"]),
        ("clusterroles/new", &["shop"]),
        ("configmaps/other/elsewhere", &["shop"]),
    ]);
    ["namespaces/", "configmaps/"].iter().for_each(|prefix| cluster.delete(prefix));
    let shown = cluster.put("teams/unrelated", &[]);
    cluster.delete("clusterroles/late");
    cluster.replace("clusterroles/new");
    let flags = format!("--namespace shop --shown-at {shown}");
    cluster.refuses(revision, &flags, "new\": it was created again");
    assert_eq!(cluster.keys(), "kept late new elsewhere shop unrelated");
}

#[test]
fn refused_write_of_an_owner_or_a_dependent_destroys_no_live_object() {
    let (cluster, revision) = Cluster::with(&[
        ("teams/n/owner", &[]),
        ("pods/n/released", &["owner"]),
        ("pods/n/adopted", &[]),
    ]);
    cluster.delete("teams/");
    cluster.put("teams/n/new", &[]);
    cluster.put("pods/n/adopted", &["new"]);
    let shown = cluster.put("pods/n/released", &[]);
    cluster.replace("teams/n/owner");
    cluster.put("pods/n/adopted", &["new"]);
    let before = cluster.lab.dump(&cluster.server);
    cluster.refuses(
        revision,
        &format!("--prefix / --controllers-stopped --shown-at {shown}"),
        "applied 0 of 3 changes",
    );
    assert_eq!(cluster.lab.dump(&cluster.server), before);
}

#[test]
fn owner_is_neither_replaced_nor_deleted_while_it_owns_what_must_stay() {
    let (cluster, revision) =
        Cluster::with(&[("teams/n/owner", &[]), ("claims/n/a", &["owner"]), ("claims/n/b", &[])]);
    cluster.replace("teams/n/owner");
    for (key, owners) in [
        ("claims/n/a", &["another"][..]),
        ("teams/n/adopter", &[]),
        ("sets/n/set", &["adopter"]),
        ("claims/n/b", &["set"]),
        ("teams/n/mistake", &[]),
        ("pods/n/pod", &["mistake"]),
    ] {
        cluster.put(key, owners);
    }
    let error = cluster.undo(revision, "--prefix /registry/teams/").expect_err("two skips");
    for line in [
        r#"owner": its current object may own "/registry/claims/n/a""#,
        r#"adopter": its current object may own "/registry/claims/n/b""#,
        "0 to update, 1 to delete\nKubernetes then deletes 1 objects",
    ] {
        assert!(error.contains(line), "{error}");
    }
    cluster
        .undo(revision, "--prefix /registry/ --controllers-stopped")
        .expect("the claims change too");
    assert_eq!(cluster.keys(), "a b owner");
}

#[test]
fn encrypted_objects_are_watched_and_a_live_one_gets_its_value_back() {
    let (cluster, _) = Cluster::with(&[]);
    let put = |name: &str, value: &str| {
        cluster.lab.put(&cluster.server, &format!("/registry/secrets/n/{name}"), value)
    };
    let revision = ["deleted", "live"].map(|name| put(name, "k8s:enc:old"))[1];
    cluster.delete("secrets/n/deleted");
    put("live", "k8s:enc:new");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            cluster.refuses(
                revision,
                "--prefix / --overwrite-encrypted",
                "deleted\" has not stayed: Kubernetes",
            )
        });
        crate::eventually("it is back", || cluster.keys().contains("deleted").then_some(()));
        cluster.delete("secrets/n/deleted");
        // The garbage collector is slow, and reaches this one after the first look.
        std::thread::sleep(std::time::Duration::from_secs(8));
        cluster.delete("secrets/n/live");
    });
    assert_eq!(cluster.lab.dump(&cluster.server), "/registry/secrets/n/live k8s:enc:new");
}

#[test]
fn owner_stays_if_a_dependent_has_changed_since_it_was_shown_or_is_encrypted() {
    let (cluster, revision) = Cluster::with(&[("teams/n/owner", &[]), ("claims/n/a", &["owner"])]);
    let encrypt =
        |key: &str| cluster.lab.put(&cluster.server, &format!("/registry/{key}"), "k8s:enc:1");
    cluster.replace("teams/n/owner");
    let shown = cluster.put("claims/n/a", &["another"]);
    cluster.put("claims/n/a", &["another"]);
    cluster.refuses(
        revision,
        &format!("--prefix / --controllers-stopped --shown-at {shown}"),
        "0 to update",
    );
    let revision = ["secrets/m/adopted", "secrets/other/edited"].map(encrypt)[1];
    cluster.put("teams/m/adopter", &[]);
    cluster.put("teams/o/harmless", &[]);
    for key in ["secrets/m/adopted", "secrets/other/edited", "secrets/o/younger"] {
        encrypt(key);
    }
    cluster.refuses(revision, "--prefix /registry/teams/", "may own \"/registry/secrets/m/adopted");
    assert_eq!(cluster.keys(), "a adopted younger edited adopter owner");
}

#[test]
fn dependents_of_an_encrypted_owner_are_found_by_its_name_and_namespace() {
    let (cluster, _) = Cluster::with(&[
        ("claims/a/adopted", &[]),
        ("claims/b/indirect", &[]),
        ("claims/c/moved", &["anew"]),
        ("claims/d/orphan", &["anew"]),
    ]);
    let revision = ["teams/other/anew", "teams/c/anew"].map(|key| cluster.encrypt(key, "1"))[1];
    ["teams/", "claims/d/"].iter().for_each(|prefix| cluster.delete(prefix));
    ["sets/b/top", "sets/e/harmless"].iter().for_each(|key| _ = cluster.put(key, &[]));
    for key in ["teams/a/adopter", "teams/b/middle", "teams/c/anew", "teams/e/adopter"] {
        cluster.encrypt(key, "2");
    }
    cluster.encrypt("teams/other/anew", "1");
    cluster.put("claims/a/adopted", &["adopter"]);
    cluster.put("claims/b/indirect", &["middle"]);
    for (flags, cause) in [
        ("teams/a/", "may own \"/registry/claims/a/adopted"),
        ("sets/b/", "may own \"/registry/claims/b/indirect"),
        ("teams/c/ --overwrite-encrypted", "may own \"/registry/claims/c/moved"),
        ("claims/d/", "the Team \"anew\" is gone"),
    ] {
        cluster.refuses(revision, &format!("--prefix /registry/{flags}"), cause);
    }
    let report = cluster.undo(revision, "--prefix /registry/sets/e/").expect("nothing older goes");
    assert!(report.contains("may also delete 1 encrypted objects"), "{report}");
}

#[test]
fn adopted_object_stays_although_an_earlier_undo_has_created_it_after_its_owner() {
    let (cluster, revision) = Cluster::with(&[("claims/n/data", &[])]);
    cluster.delete("");
    cluster.put("teams/n/adopter", &[]);
    cluster.put("claims/n/data", &["adopter"]);
    cluster.refuses(revision, "--prefix /registry/teams/", "may own \"/registry/claims/n/data");
}

#[test]
fn live_object_is_put_at_risk_only_on_request_and_a_returning_one_needs_a_restart() {
    let (cluster, _) = Cluster::with(&[("teams/n/a", &[]), ("claims/n/moved", &["a"])]);
    let (revision, before) =
        (cluster.encrypt("secrets/m/s", "1"), cluster.lab.dump(&cluster.server));
    cluster.encrypt("secrets/m/s", "2");
    cluster.put("teams/n/b", &[]);
    cluster.put("claims/n/moved", &["b"]);
    cluster.delete("teams/n/a");
    let error = cluster.undo(revision, "--prefix /").expect_err("three skips");
    for text in [
        "1 to create, 0 to update, 0 to delete",
        "add --controllers-stopped",
        "--overwrite-encrypted",
        "Restart kube-controller-manager",
    ] {
        assert!(error.contains(text), "{error}");
    }
    cluster
        .undo(revision, "--prefix / --controllers-stopped --overwrite-encrypted")
        .expect("no skip");
    assert_eq!(cluster.lab.dump(&cluster.server), before);
}

#[test]
fn ignoring_owners_leaves_no_object_with_an_owner_that_is_deleted() {
    let (cluster, revision) = Cluster::with(&[("teams/n/a", &[]), ("claims/n/moved", &["a"])]);
    let before = cluster.lab.dump(&cluster.server);
    cluster.put("teams/n/b", &[]);
    cluster.put("claims/n/moved", &["b"]);
    cluster.undo(revision, "--prefix / --ignore-owners").expect("no skip");
    assert_eq!(cluster.lab.dump(&cluster.server), before);
}

#[test]
fn terminating_owner_stays_while_it_owns_an_older_object() {
    let (cluster, revision) = Cluster::with(&[("claims/n/data", &[])]);
    let value = r#"'{"kind":"K","metadata":{"uid":"adopter","deletionTimestamp":"x"}}'"#;
    cluster.lab.put(&cluster.server, "/registry/teams/n/adopter", value);
    cluster.put("claims/n/data", &["adopter"]);
    cluster.refuses(revision, "--prefix /registry/teams/", "may own \"/registry/claims/n/data");
}

#[test]
fn encrypted_namesake_is_not_the_earlier_owner() {
    let (cluster, _) = Cluster::with(&[("claims/n/data", &["owner"])]);
    let revision = cluster.encrypt("teams/n/owner", "1");
    cluster.delete("teams/");
    let shown = cluster.put("claims/n/data", &[]);
    cluster.encrypt("teams/n/owner", "2");
    let claims = "--controllers-stopped --prefix /registry/claims/";
    cluster.refuses(revision, claims, "the Team \"owner\" is encrypted and has changed");
    let all = format!("--controllers-stopped --prefix / --shown-at {shown}");
    cluster.refuses(revision, &all, "data\": its owner has not come back");
    cluster.encrypt("teams/n/owner", "1");
    cluster.undo(revision, claims).expect("the owner has its earlier value");
}

#[test]
fn changed_encrypted_owner_gains_no_live_object_and_is_not_replaced_under_one() {
    let (cluster, _) =
        Cluster::with(&[("claims/n/data", &["owner"]), ("pods/n/deleted", &["owner"])]);
    let revision = cluster.encrypt("teams/n/owner", "1");
    cluster.delete("pods/");
    // Another undo has replaced the owner with a put.
    cluster.encrypt("teams/n/owner", "2");
    let owner = json!({"kind": "Team", "name": "owner", "uid": "another"});
    cluster.write("claims/n/data", json!({"uid": "data", "ownerReferences": [owner]}));
    let flags = "--controllers-stopped --overwrite-encrypted --prefix /registry";
    cluster.refuses(revision, &format!("{flags}/claims/"), "is encrypted and has changed");
    cluster.refuses(revision, &format!("{flags}/teams/"), "may own \"/registry/claims/n/data");
    let report = cluster.undo(revision, &format!("{flags}/pods/")).expect("it risks nothing");
    assert!(report.contains("cannot check the encrypted owner \"/registry/teams/n/"), "{report}");
    cluster.undo(revision, flags).expect("both return together");
}

#[test]
fn refused_write_holds_up_only_encrypted_objects_that_may_lose_their_owner() {
    let (cluster, _) = Cluster::with(&[("teams/b/owner", &[])]);
    let keys = ["a/refused", "a/written", "b/kept", "c/written"].map(|it| format!("secrets/{it}"));
    let encrypt = |text: &str| keys.iter().fold(0, |_, key| cluster.encrypt(key, text));
    let revision = encrypt("1");
    cluster.delete("teams/");
    let shown = encrypt("2");
    cluster.encrypt(&keys[0], "3");
    cluster.replace("teams/b/owner");
    let flags = format!("--prefix / --overwrite-encrypted --shown-at {shown}");
    cluster.refuses(revision, &flags, "kept\": it is encrypted, and its owner may not");
    assert_eq!(cluster.lab.dump(&cluster.server).matches("written k8s:enc:1").count(), 2);
}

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

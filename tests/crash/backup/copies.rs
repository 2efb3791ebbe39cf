//! Undos and restores with the archive of a copy or a predecessor.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::twins::release_0_3;
use super::{Lab, moment};
use crate::server::{Kind, Server};

pub(super) fn copy(lab: &Lab, from: &str, to: &str) {
    let status = Command::new("cp").arg("-aT").args([lab.path(from), lab.path(to)]).status();
    assert!(status.expect("cp").success());
}

fn rename(lab: &Lab, from: &str, to: &str) {
    std::fs::rename(lab.path(from), lab.path(to)).expect("it is moved");
}

/// Runs a member in `dir` for one put, and returns a time after that.
fn write(lab: &Lab, dir: &str, value: &str) -> String {
    let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path(dir));
    lab.wait_for(lab.put(&server, "a", value));
    let time = moment();
    server.stop();
    time
}

/// Returns the refusal of an undo in the member `data`, during which the objects in the folder `late` arrive.
fn refusal_after_late_uploads(lab: &Lab, flags: &[&str]) -> String {
    let server = Server::start_at(Kind::Ringd, &[], &lab.path("data"));
    let mut undo = Command::new(Kind::Ringd.binary().expect("the binary"));
    undo.args(["backup", "undo", &lab.url, "--prefix=a", "--yes"]).args(flags);
    undo.args(["--endpoints", &server.endpoint()]);
    let mut undo = undo.stderr(Stdio::piped()).spawn().expect("a process");
    let mut lines =
        BufReader::new(undo.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let has_selected = lines.any(|it| it.contains("timeline"));
    copy(lab, "late", "archive");
    let (rest, status) = (String::from_iter(lines), undo.wait().expect("it ends"));
    assert!(has_selected && !status.success(), "{rest}");
    assert_eq!(lab.dump(&server), "a own");
    rest
}

#[test]
fn undo_takes_no_other_history_for_that_of_the_archive() {
    let lab = Lab::new();
    let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("data"));
    lab.wait_for(1);
    let (revision, before) = (lab.put(&server, "a", "1"), moment());
    lab.ctl(&server, "del a");
    let deleted = std::time::Instant::now();
    std::thread::sleep(std::time::Duration::from_secs(4));
    let undo = |server: &Server, flags: &str| {
        format!("backup undo URL --endpoints {} --prefix a {flags} --yes", server.endpoint())
    };
    let relative = || format!("--to-time '{}ms ago'", deleted.elapsed().as_millis() - 200);
    lab.put(&server, "another", "1");
    let warns = |lab: &Lab, line: &str| lab.outputs(line).expect(line).1.contains("a predecessor");
    assert!(!warns(&lab, &undo(&server, &relative())));
    assert_eq!(lab.dump(&server), "");
    server.stop();
    // The new cluster has the same ID, and reaches the same revision. Its backup goes elsewhere.
    std::fs::remove_dir_all(lab.path("data")).expect("the data is lost");
    std::fs::rename(lab.path("archive"), lab.path("first")).expect("the archive is moved");
    let lab = Lab { url: format!("file://{}", lab.path("first").display()), ..lab };
    server.run().expect("it starts again");
    assert_eq!(["1", "2", "3"].map(|value| lab.put(&server, "b", value))[2], 4);
    assert!(warns(&lab, &undo(&server, &format!("--to-time {before}"))));
    for flags in [relative(), format!("--to-revision {revision}")] {
        lab.refuses(&undo(&server, &flags), "other keys than this cluster");
    }
    let compacted = undo(&server, "--to-revision 3");
    lab.ctl(&server, "compaction 4");
    lab.refuses(&compacted, "other keys than this cluster");
    assert_eq!(lab.dump(&server), "a 1 b 3");
    // This prefix is empty in both histories.
    assert!(warns(&lab, &compacted.replace("--prefix a", "--prefix c")));
}

#[test]
fn undo_to_a_revision_says_if_that_may_be_from_another_history() {
    let lab = Lab::new();
    let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("data"));
    lab.wait_for(1);
    lab.wait_for(lab.put(&server, "a", "1"));
    let undo =
        format!("backup undo URL --endpoints {} --prefix a --to-revision 2", server.endpoint());
    let messages = || lab.outputs(&undo).expect(&undo).1;
    assert!(!messages().contains("warning"));
    server.stop();
    let first_segments = lab.objects("entries");
    std::fs::remove_dir_all(lab.path("data")).expect("the data is lost");
    server.run().expect("it starts again");
    lab.wait_for(1);
    server.kill();
    let mut lagging = Server::start_at(Kind::Ringd, &[], &lab.path("data"));
    let last = ["2", "3"].map(|value| lab.put(&lagging, "a", value))[1];
    let line = undo.replace(&server.endpoint(), &lagging.endpoint());
    assert!(
        lab.outputs(&line).expect(&line).1.contains("another timeline or range has other keys")
    );
    lagging.stop();
    server.run().expect("it starts again");
    lab.wait_for(last);
    assert!(messages().contains("another timeline or range has other keys"));
    first_segments.iter().for_each(|it| std::fs::remove_file(it).expect("it is lost"));
    assert!(messages().contains("the archive lacks"));
    let _other = lab.server(&["--initial-cluster-token=other"]);
    crate::eventually("it has a timeline", || (lab.timelines().len() == 3).then_some(()));
    assert!(messages().contains("timelines of other clusters"));
    lab.objects("snapshots").iter().for_each(|it| _ = std::fs::remove_file(it));
    assert!(messages().contains("the archive lacks"));
}

#[test]
fn undo_from_the_own_history_gives_up_on_a_store_that_hangs() {
    let (mut lab, server) = (Lab::new(), Server::start(Kind::Ringd, &[]));
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    lab.url = format!("s3://backups?endpoint=http://{}", silent.local_addr().expect("bound"));
    let [revision, last] = ["1", "2"].map(|value| lab.put(&server, "a", value));
    let flags = format!("--endpoints {} --prefix a --to-revision {revision}", server.endpoint());
    silent.set_nonblocking(true).expect("a socket");
    let (_, messages) = std::thread::scope(|scope| {
        let undo = scope.spawn(|| lab.outputs(&format!("backup undo URL {flags} --yes")));
        let _request = crate::eventually("the undo lists the archive", || silent.accept().ok());
        lab.ctl(&server, &format!("compaction {last}"));
        undo.join().expect("no panic").expect("an undo")
    });
    assert!(messages.contains("the comparison takes too long"), "{messages}");
    assert!(messages.contains(&format!("writes after revision {last} stay")), "{messages}");
    assert_eq!(lab.dump(&server), "a 1");
}

#[test]
fn marker_beyond_a_gap_does_not_prove_the_range_before_it() {
    let lab = Lab::new();
    let server = lab.server(&[]);
    lab.wait_for(1);
    ["1", "2", "3"].iter().for_each(|value| _ = lab.wait_for(lab.put(&server, "a", value)));
    lab.ctl(&server, "compaction 4");
    let undo =
        format!("backup undo URL --endpoints {} --prefix a --to-revision 2", server.endpoint());
    let warns = || lab.outputs(&undo).expect(&undo).1.contains("has not reached this range");
    assert!(!warns());
    std::fs::remove_file(lab.objects("entries").last().expect("a segment")).expect("it is lost");
    assert!(warns());
}

#[test]
fn undo_stops_if_the_range_of_its_cluster_appears_beside_the_selected_one() {
    let lab = Lab::new();
    write(&lab, "data", "shared");
    copy(&lab, "data", "clone");
    copy(&lab, "archive", "shared");
    write(&lab, "data", "own");
    rename(&lab, "archive", "late");
    rename(&lab, "shared", "archive");
    let (time, timelines) = (write(&lab, "clone", "foreign"), lab.timelines());
    // A timeline does not name one of its ranges.
    let flags = ["--to-time", &time, "--timeline", timelines[0]["id"].as_str().expect("an ID")];
    let refusal = refusal_after_late_uploads(&lab, &flags);
    assert!(refusal.contains("have different writes"), "{refusal}");
}

#[test]
fn undo_stops_if_the_timeline_of_its_cluster_appears_beside_the_selected_one() {
    let lab = Lab::new();
    let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("data"));
    lab.wait_for(lab.put(&server, "a", "foreign"));
    let time = moment();
    server.stop();
    rename(&lab, "archive", "first");
    rename(&lab, "data", "lost");
    server.run().expect("it starts again");
    lab.wait_for(lab.put(&server, "a", "own"));
    server.stop();
    rename(&lab, "archive", "late");
    rename(&lab, "first", "archive");
    let refusal = refusal_after_late_uploads(&lab, &["--to-time", &time]);
    assert!(refusal.contains("several timelines"), "{refusal}");
}

#[test]
fn undo_takes_a_compacted_revision_from_the_past_that_a_copy_shares() {
    let lab = Lab::new();
    ["1", "2"].iter().for_each(|value| _ = write(&lab, "data", value));
    copy(&lab, "data", "clone");
    write(&lab, "data", "foreign");
    let server = Server::start_at(Kind::Ringd, &[], &lab.path("clone"));
    lab.put(&server, "a", "own");
    lab.ctl(&server, "compaction 3");
    let undo = format!("backup undo URL --endpoints {} --prefix a --yes", server.endpoint());
    lab.run(&format!("{undo} --to-revision 2"));
    assert_eq!(lab.dump(&server), "a 1");
    let line = format!("{undo} --to-revision 4 --range 1");
    assert!(lab.outputs(&line).expect(&line).1.contains("may be that of a copy"));
}

#[test]
fn undo_keeps_what_a_moved_cluster_has_written_while_its_original_was_idle() {
    // With the longer interval, the last segment covers the idle time instead of an annotation.
    ["1s", "8s"].into_iter().for_each(move_and_undo);
}

fn move_and_undo(interval: &str) {
    let lab = Lab::new();
    let flags = [&lab.flag(), "--ringd-backup-interval", interval];
    let mut original = Server::start_at(Kind::Ringd, &flags, &lab.path("data"));
    lab.wait_for(1);
    lab.wait_for(lab.put(&original, "a", "first"));
    let shared = lab.put(&original, "a", "shared");
    if interval == "1s" {
        lab.wait_for(shared);
    }
    copy(&lab, "data", "moved");
    let mut moved = Server::start_at(Kind::Ringd, &[], &lab.path("moved"));
    let (revision, time) = (lab.put(&moved, "a", "own"), moment());
    lab.wait_for(shared);
    original.stop();
    let undo = |server: &Server, flags: &str| {
        format!("backup undo URL --endpoints {} --prefix a {flags} --yes", server.endpoint())
    };
    let id = lab.timelines()[0]["id"].as_str().expect("an ID").to_owned();
    let to_time = format!("--to-time {time} --timeline {id}");
    lab.refuses(&undo(&moved, &to_time), "may lack this cluster's next writes");
    moved.stop();
    let moved = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("moved"));
    lab.wait_for(revision);
    let refusal = lab.outputs(&undo(&moved, &to_time)).expect_err("a refusal");
    assert!(refusal.contains("the next writes have no times"), "{refusal}");
    assert_eq!(lab.dump(&moved), "a own");
    let index = refusal.split(' ').skip_while(|it| *it != "--to-index").nth(1).expect("an index");
    lab.run(&undo(&moved, &format!("--to-index {index}")));
    assert_eq!(lab.dump(&moved), "a shared");
}

#[test]
fn entry_without_a_revision_does_not_date_the_writes_of_a_copy() {
    let lab = Lab::new();
    let mut original = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("data"));
    lab.wait_for(lab.put(&original, "a", "shared"));
    copy(&lab, "data", "moved");
    let moved = Server::start_at(Kind::Ringd, &[], &lab.path("moved"));
    lab.put(&moved, "a", "own");
    let flags = format!("--endpoints {} --prefix a --to-time {}", moved.endpoint(), moment());
    lab.ctl(&original, "lease grant 100");
    original.stop();
    lab.refuses(&format!("backup undo URL {flags} --yes"), "may lack this cluster's next writes");
    // A restore can give the successor another cluster ID.
    let (other, timelines) =
        (Server::start(Kind::Ringd, &["--initial-cluster-token=other"]), lab.timelines());
    let flags = flags.replace(&moved.endpoint(), &other.endpoint());
    let id = timelines[0]["id"].as_str().expect("an ID");
    lab.refuses(
        &format!("backup undo URL {flags} --timeline {id}"),
        "may lack this cluster's next writes",
    );
}

#[test]
fn copy_of_release_0_3_does_not_silently_replace_the_original_that_it_has_overtaken() {
    let Some(prepare) = release_0_3() else { return };
    for elections in [1, 4] {
        let lab = Lab::new();
        let start = |dir: &str, flags: &[&str]| {
            Server::start_in(
                Kind::Ringd,
                "http",
                flags,
                Some(&lab.path(dir)),
                Some(prepare.clone()),
            )
        };
        let upload = |dir: &str| {
            let mut server = start(dir, &[&lab.flag()]);
            let timeline = lab.wait_for(lab.put(&server, "a", dir));
            server.stop();
            timeline
        };
        upload("original");
        copy(&lab, "original", "copy");
        (0..elections).for_each(|_| _ = upload("original"));
        let mut server = start("copy", &[]);
        (0..30).for_each(|_| _ = lab.put(&server, "a", "copy"));
        server.stop();
        let timeline = upload("copy");
        let restore = "backup restore URL --output latest.db";
        if elections == 1 {
            assert!(lab.outputs(restore).expect(restore).1.contains("warning: no snapshot shows"));
            assert!(lab.run("backup verify URL").contains("note: no snapshot shows"));
            let [id, end] = [&timeline["id"], &timeline["ranges"][0]["last_time"]];
            let prune = format!("backup prune URL --timeline {id} --range-ending {end} --force");
            lab.refuses(&prune, "--without-comparing");
            let server = start("copy", &[]);
            lab.ctl(&server, "compaction 30");
            let undo =
                format!("backup undo URL --endpoints {} --prefix a --yes", server.endpoint());
            lab.refuses(&format!("{undo} --to-revision 3"), "may have the keys of a copy");
        } else {
            lab.refuses(restore, "have different writes");
        }
        let id = timeline["ranges"][0]["id"].as_str().expect("an ID");
        assert_eq!(lab.dump(&lab.restore(&format!("--range-id {id}"), &[])), "a original");
    }
}

#[test]
fn snapshot_of_a_copy_at_the_same_index_and_term_is_neither_continued_nor_restored() {
    for keeps_entries in [true, false] {
        let lab = Lab::new();
        let run = |dir: &str| {
            let mut server = Server::start_at(Kind::Ringd, &[], &lab.path(dir));
            lab.put(&server, "b", dir);
            server.stop();
        };
        run("data");
        copy(&lab, "data", "clone");
        ["data", "clone"].into_iter().for_each(run);
        let upload = |dir: &str, value: &str, snapshots: usize| {
            let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path(dir));
            crate::eventually("it has its own snapshot", || {
                (lab.objects("snapshots").len() == snapshots).then_some(())
            });
            lab.wait_for(lab.put(&server, "a", value));
            server.stop();
        };
        upload("clone", "foreign", 1);
        if !keeps_entries {
            lab.objects("entries")
                .iter()
                .for_each(|it| std::fs::remove_file(it).expect("it is lost"));
            run("data");
        }
        upload("data", "own", 2);
        let timeline = lab.timelines().remove(0);
        let restore = |range: &serde_json::Value| {
            let (id, last) = (range["id"].as_str().expect("an ID"), &range["last_revision"]);
            lab.dump(&lab.restore(&format!("--range-id {id} --to-revision {last}"), &[]))
        };
        let found =
            Vec::from_iter(timeline["ranges"].as_array().expect("ranges").iter().map(restore));
        let foreign = if keeps_entries { "a foreign b clone" } else { "b clone" };
        assert_eq!(found, [foreign, "a own b data"]);
    }
}

#[test]
fn old_disk_with_the_state_of_the_first_snapshot_leaves_the_times_of_that_range_alone() {
    let lab = Lab::new();
    let mut server = Server::start_at(Kind::Ringd, &[], &lab.path("data"));
    lab.put(&server, "a", "shared");
    server.stop();
    copy(&lab, "data", "old");
    for (snapshots, dir) in [(1, "data"), (2, "old")] {
        let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path(dir));
        crate::eventually("it has a snapshot", || {
            (lab.objects("snapshots").len() == snapshots).then_some(())
        });
        server.stop();
    }
    let ranges = lab.timelines().remove(0)["ranges"].take();
    assert_eq!(ranges.as_array().map(Vec::len), Some(2), "{ranges}");
    assert_ne!(ranges[0]["first_time"], ranges[1]["first_time"], "{ranges}");
}

/// Returns the segments of `data`, which a copy has continued, and the time of the value 3. A short range overlaps them.
fn write_after_overlap(lab: &Lab) -> (Vec<PathBuf>, String) {
    write(lab, "data", "1");
    copy(lab, "archive", "first");
    write(lab, "data", "2");
    // The next run does not see that upload, like the successor of a slow leader.
    rename(lab, "archive", "overlap");
    rename(lab, "first", "archive");
    let time = write(lab, "data", "3");
    write(lab, "data", "4");
    let segments = lab.objects("entries");
    copy(lab, "overlap", "archive");
    copy(lab, "data", "clone");
    write(lab, "clone", "foreign");
    (segments, time)
}

#[test]
fn prune_of_a_copy_keeps_the_shared_past_that_the_original_has_uploaded_again() {
    let lab = Lab::new();
    let (segments, _) = write_after_overlap(&lab);
    let timeline = lab.timelines().remove(0);
    rename(&lab, "archive", "whole");
    rename(&lab, "overlap", "archive");
    write(&lab, "data", "own");
    copy(&lab, "whole", "archive");
    let [id, end] = [&timeline["id"], &timeline["ranges"][1]["last_time"]];
    lab.run(&format!("backup prune URL --timeline {id} --range-ending {end} --force --yes"));
    assert!(segments.iter().all(|it| it.exists()));
    assert_eq!(lab.dump(&lab.restore("", &[])), "a own");
}

#[test]
fn original_continues_no_overlap_after_a_copy_has_taken_its_end() {
    let lab = Lab::new();
    let (_, time) = write_after_overlap(&lab);
    let timeline = lab.timelines().remove(0);
    write(&lab, "data", "own");
    assert_eq!(lab.objects("snapshots").len(), 2);
    assert_eq!(lab.dump(&lab.restore("--range 3", &[])), "a own");
    let [id, end] = [&timeline["id"], &timeline["ranges"][1]["last_time"]];
    lab.run(&format!("backup prune URL --timeline {id} --range-ending {end} --force --yes"));
    assert_eq!(lab.dump(&lab.restore(&format!("--to-time {time}"), &[])), "a 3");
}

#[test]
fn overlap_does_not_let_a_prune_delete_the_shared_writes_after_it() {
    let lab = Lab::new();
    let write_without_backup = |value: &str| {
        let mut server = Server::start_at(Kind::Ringd, &[], &lab.path("data"));
        lab.put(&server, "a", value);
        server.stop();
    };
    write(&lab, "data", "1");
    copy(&lab, "archive", "first");
    write(&lab, "data", "2");
    rename(&lab, "archive", "overlap");
    write_without_backup("shared");
    copy(&lab, "data", "rolled-back");
    write_without_backup("mistake");
    write(&lab, "rolled-back", "own");
    rename(&lab, "archive", "later");
    rename(&lab, "first", "archive");
    write(&lab, "data", "abandoned");
    let timeline = lab.timelines().remove(0);
    ["overlap", "later"].iter().for_each(|it| copy(&lab, it, "archive"));
    let [id, end] = [&timeline["id"], &timeline["ranges"][0]["last_time"]];
    let prune = format!("backup prune URL --timeline {id} --range-ending {end} --force --yes");
    lab.refuses(&prune, "--give-up-shared");
}

#[test]
fn overlap_with_the_only_times_of_some_writes_is_pruned_only_on_request() {
    let lab = Lab::new();
    write_after_overlap(&lab);
    let timeline = lab.timelines().remove(0);
    let [id, end] = [&timeline["id"], &timeline["ranges"][0]["last_time"]];
    let prune = format!("backup prune URL --timeline {id} --range-ending {end} --force --yes");
    lab.refuses(&prune, "is the past of a later one");
    let last = timeline["ranges"][1]["last_time"].to_string();
    lab.refuses(&prune.replace(&end.to_string(), &last), "it has the latest state");
    lab.run(&format!("{prune} --give-up-shared"));
    assert_eq!(lab.timelines()[0]["ranges"].as_array().map(Vec::len), Some(1));
    assert_eq!(lab.dump(&lab.restore("--to-revision 3", &[])), "a 2");
}

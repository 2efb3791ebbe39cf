//! Two copies of a data directory reach the same index and term with different writes, and use one URL with release 0.3.0.

use std::process::Command;
use std::sync::Arc;

use super::copies::copy;
use super::{Lab, moment};
use crate::server::{Kind, Prepare, Server};
use crate::upgrade::binary_or_skip;

/// Makes a server run release 0.3.0.
pub(super) fn release_0_3() -> Option<Prepare> {
    let release = binary_or_skip("a copy of 0.3.0", "b46aeed")?;
    Some(Arc::new(move |command| {
        let current = std::mem::replace(command, Command::new(&release));
        command.args(current.get_args());
        command.envs(current.get_envs().filter_map(|(name, value)| Some((name, value?))));
    }))
}

/// The directories `a` and `b`, which begin with the same content.
struct Twins {
    lab: Lab,
    release: Prepare,
}

impl Twins {
    fn new() -> Option<Twins> {
        let twins = Twins { lab: Lab::new(), release: release_0_3()? };
        twins.write("a", "shared");
        copy(&twins.lab, "a", "b");
        Some(twins)
    }

    fn start(&self, dir: &str, flags: &[&str]) -> Server {
        Server::start_in(
            Kind::Ringd,
            "http",
            flags,
            Some(&self.lab.path(dir)),
            Some(self.release.clone()),
        )
    }

    /// Runs a member without a backup for two puts, and returns their revisions.
    fn write(&self, dir: &str, key: &str) -> [i64; 2] {
        let mut server = self.start(dir, &[]);
        let revisions = ["1", "2"].map(|value| self.lab.put(&server, key, value));
        server.stop();
        revisions
    }

    /// Starts a member with the backup, and waits until the archive has this many snapshots.
    fn back_up(&self, dir: &str, snapshots: usize) -> Server {
        let server = self.start(dir, &[&self.lab.flag()]);
        crate::eventually("it has a snapshot", || {
            (self.lab.objects("snapshots").len() == snapshots).then_some(())
        });
        server
    }

    /// Leaves an archive with only a snapshot of `a`. The log of `b` has its index and term, and then the returned revisions.
    fn overtake_snapshot(&self) -> [i64; 2] {
        ["a", "b"].iter().for_each(|dir| _ = self.write(dir, dir));
        self.back_up("a", 1).stop();
        for segment in self.lab.objects("entries") {
            std::fs::remove_file(segment).expect("it is lost");
        }
        self.write("b", "c")
    }
}

#[test]
fn restore_gives_no_mixture_if_release_0_3_has_continued_the_snapshot_of_a_copy() {
    let Some(twins) = Twins::new() else { return };
    let (lab, [first, last]) = (&twins.lab, twins.overtake_snapshot());
    let server = twins.back_up("b", 1);
    lab.wait_for(last);
    let restore = format!("backup restore URL --output mixed.db --to-revision {first}");
    lab.refuses(&restore, "differs from the cluster's");
    // The snapshot alone has the keys of the copy.
    let moment = format!("--to-revision {}", first - 1);
    let restore = format!("backup restore URL --output copy.db {moment}");
    assert!(lab.outputs(&restore).expect(&restore).1.contains("may be from a copy"));
    lab.ctl(&server, &format!("compaction {last}"));
    let undo = format!("backup undo URL --endpoints {} --prefix b --yes", server.endpoint());
    lab.refuses(&format!("{undo} {moment}"), "may have the keys of a copy");
}

#[test]
fn release_0_3_that_has_continued_its_own_snapshot_causes_no_warning() {
    let Some(twins) = Twins::new() else { return };
    twins.overtake_snapshot();
    let (lab, [first, last]) = (&twins.lab, twins.write("a", "c"));
    let _server = twins.back_up("a", 1);
    lab.wait_for(last);
    for revision in first - 1..=last {
        let restore = format!("backup restore URL --output {revision}.db --to-revision {revision}");
        let messages = lab.outputs(&restore).expect(&restore).1;
        assert!(!messages.contains("warning"), "{messages}");
    }
}

#[test]
fn old_disk_of_release_0_3_leaves_the_times_of_the_original_alone() {
    let Some(twins) = Twins::new() else { return };
    let (lab, mut server) = (&twins.lab, twins.back_up("a", 1));
    let (_, between) = (lab.put(&server, "a", "1"), moment());
    lab.wait_for(lab.put(&server, "a", "2"));
    server.stop();
    let (after, segments) = (moment(), lab.objects("entries"));
    twins.back_up("b", 2).stop();
    // With the same addresses as before, a member proposes nothing at its start.
    for segment in lab.objects("entries").iter().filter(|it| !segments.contains(it)) {
        std::fs::remove_file(segment).expect("it is lost");
    }
    assert_eq!(lab.dump(&lab.restore(&format!("--to-time {between}"), &[])), "a 1 shared 2");
    assert!(lab.run("backup verify URL").contains("note: two uploaders"));
    let restore = format!("backup restore URL --output old.db --range 1 --to-time {after}");
    lab.refuses(&restore, "the archive ends");
    let server = Server::start_at(Kind::Ringd, &[], &lab.path("a"));
    let undo = format!("backup undo URL --endpoints {} --prefix a --yes", server.endpoint());
    lab.refuses(&format!("{undo} --to-time {between}"), "may have the keys of a copy");
    lab.run(&format!("{undo} --to-time {between} --range 1"));
    assert_eq!(lab.dump(&server), "a 1 shared 2");
}

#[test]
fn takeover_is_checked_beside_the_destination() {
    let Some(twins) = Twins::new() else { return };
    twins.overtake_snapshot();
    let (lab, [_, last]) = (&twins.lab, twins.write("a", "c"));
    let _server = twins.back_up("a", 1);
    lab.wait_for(last);
    let mut restore = Command::new(Kind::Ringd.binary().expect("the binary"));
    restore.args(["backup", "restore", &lab.url, "--data-dir"]).arg(lab.path("restored"));
    let output = restore.env("TMPDIR", lab.path("missing")).output().expect("a process");
    let messages = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !messages.contains("warning"), "{messages}");
}

#[test]
fn upgrade_makes_a_gap_only_if_release_0_3_has_not_ended_with_a_write() {
    for (ends_with_write, ranges) in [(true, 1), (false, 2)] {
        let Some(twins) = Twins::new() else { return };
        let lab = &twins.lab;
        if ends_with_write {
            let mut server = twins.back_up("a", 1);
            lab.wait_for(lab.put(&server, "a", "2"));
            server.stop();
        } else {
            twins.overtake_snapshot();
        }
        let mut server = Server::start_at(Kind::Ringd, &[&lab.flag()], &lab.path("a"));
        lab.wait_for(lab.put(&server, "b", "1"));
        let timeline = lab.wait_for(lab.put(&server, "b", "2"));
        server.stop();
        assert_eq!(timeline["ranges"].as_array().map(Vec::len), Some(ranges), "{timeline}");
        assert_eq!(lab.dump(&lab.restore("", &[])), "a 2 b 2 shared 2");
        // That release can still read all objects.
        let mut verify = Command::new("ringd");
        (twins.release)(verify.args(["backup", "verify", &lab.url]));
        let output = verify.output().expect("a process");
        assert!(output.status.success(), "{output:?}");
    }
}

//! A restore gives what was asked for, or says why not. `tests/sim/archive/` has the wrong clocks.

use std::process::Command;
use std::time::{Duration, SystemTime};

use super::faults::{metric, wait_for_line};
use super::{Lab, RECIPIENT, moment};
use crate::cluster::Cluster;
use crate::eventually;
use crate::server::{Kind, Server};

const CLOCK_FILE: &str = "data/member/ringd/clock";

fn start(lab: &Lab, dir: &str, flags: &[&str]) -> Server {
    Server::start_at(Kind::Ringd, &[&[lab.flag().as_str()], flags].concat(), &lab.path(dir))
}

fn copy_original(lab: &Lab) {
    let copied =
        Command::new("cp").arg("-a").args(["original", "copy"].map(|it| lab.path(it))).status();
    assert!(copied.is_ok_and(|it| it.success()));
}

#[test]
fn idle_cluster_is_restorable_up_to_now_and_up_to_its_stop() {
    let lab = Lab::new();
    let mut server = lab.server(&[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    assert_eq!(lab.dump(&lab.restore("--to-time now", &[])), "a 1");
    let last = moment();
    server.stop();
    assert_eq!(lab.dump(&lab.restore(&format!("--to-time {last}"), &[])), "a 1");
    lab.refuses("backup restore URL --to-time now", "when the leader was stopped");
    lab.run("backup verify URL --max-age 1d");
    lab.refuses("backup verify URL --max-age 1s", "exceeds --max-age");
}

#[test]
fn damaged_or_missing_last_segment_names_the_last_good_moment() {
    let lab = Lab::new();
    let mut server = lab.server(&["--ringd-backup-interval=100ms"]);
    ["1", "2"].iter().for_each(|value| _ = lab.wait_for(lab.put(&server, "a", value)));
    moment();
    server.stop();
    let last = lab.objects("entries").pop().expect("a segment");
    for is_missing in [false, true] {
        if is_missing { std::fs::remove_file(&last) } else { std::fs::write(&last, "damaged") }
            .expect("a file");
        lab.refuses("backup verify URL", "FAILED");
        let error = lab.attempt("backup restore URL --output never.db").expect_err("a refusal");
        let flag = error[error.rfind("--to-index").expect(&error)..].trim_end_matches(['.', '\n']);
        assert_eq!(lab.dump(&lab.restore(flag, &[])), "a 1");
    }
}

#[test]
fn encrypted_timeline_gets_plain_objects_only_on_request() {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[&format!("--ringd-backup-recipients={RECIPIENT}")]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    let objects = || ["entries", "snapshots"].map(|kind| lab.objects(kind));
    let (before, mut server) = (objects(), start(&lab, "data", &[]));
    let revision = lab.put(&server, "a", "2");
    wait_for_line(&server, "has no recipients");
    server.stop();
    lab.run("backup restore URL -i key --data-dir restored");
    lab.run("backup restore URL -i key --output file.db");
    lab.run("snapshot restore file.db --data-dir from-file");
    for (dir, flags) in
        [("restored", &[][..]), ("restored", &["--force-new-cluster"]), ("from-file", &[])]
    {
        let mut server = start(&lab, dir, flags);
        wait_for_line(&server, "has no recipients");
        server.stop();
    }
    assert_eq!(objects(), before);
    let _server = start(&lab, "data", &["--ringd-backup-recipients=none"]);
    assert_eq!(lab.wait_for(revision)["ranges"][0]["encrypted"], false);
    assert!(lab.run("backup list URL").contains("partly in plain text"));
}

#[test]
fn empty_archive_does_not_end_the_encryption() {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[&format!("--ringd-backup-recipients={RECIPIENT}")]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    std::fs::rename(lab.path("archive"), lab.path("unmounted")).expect("a folder");
    let mut server = start(&lab, "data", &[]);
    lab.put(&server, "a", "2");
    server.stop();
    let objects = ["entries", "snapshots"].map(|kind| lab.objects(kind)).concat();
    assert!(objects.is_empty(), "{objects:?}");
    wait_for_line(&start(&lab, "data", &[]), "has no recipients");
    for flags in [&["--ringd-backup-recipients=none"][..], &[]] {
        let mut server = start(&lab, "data", flags);
        lab.wait_for(lab.put(&server, "a", "3"));
        server.stop();
    }
}

/// Writes more than the log that a restart keeps.
fn drop_log(lab: &Lab, dir: &str, flags: &[&str]) {
    let mut server = Server::start_at(Kind::Ringd, flags, &lab.path(dir));
    lab.run(&format!(
        "bench put --endpoints={} --total=80 --keys=1 --value-size=1000000 --quiet",
        server.endpoint()
    ));
    lab.ctl(&server, &format!("compaction --physical {}", lab.put(&server, "a", dir)));
    server.stop();
}

#[test]
fn encrypted_segments_without_their_snapshot_stop_plain_uploads() {
    let lab = Lab::new();
    for (snapshots, recipients) in [(1, "none"), (2, RECIPIENT)] {
        let mut server = start(&lab, "data", &[&format!("--ringd-backup-recipients={recipients}")]);
        lab.wait_for(lab.put(&server, "a", "1"));
        eventually("it has a snapshot", || {
            (lab.objects("snapshots").len() == snapshots).then_some(())
        });
        server.stop();
    }
    std::fs::remove_file(&lab.objects("snapshots")[1]).expect("it is lost");
    lab.run("backup restore URL -i key --data-dir restored");
    drop_log(&lab, "data", &[]);
    let before = lab.objects("snapshots");
    for dir in ["data", "restored"] {
        let mut server = start(&lab, dir, &[]);
        wait_for_line(&server, "has no recipients");
        server.stop();
        assert_eq!(lab.objects("snapshots"), before, "{dir}");
    }
    // Only the inventory finds them behind plain segments.
    let none = "--ringd-backup-recipients=none";
    let mut server = start(&lab, "data", &[none]);
    lab.wait_for(lab.put(&server, "a", "2"));
    server.stop();
    drop_log(&lab, "data", &[&lab.flag(), none]);
    wait_for_line(&start(&lab, "data", &[]), "has no recipients");
}

#[test]
fn old_disk_that_has_overtaken_the_original_needs_a_choice_until_it_is_pruned() {
    let lab = Lab::new();
    let run = |dir: &str, writes: usize| {
        let mut server = start(&lab, dir, &[]);
        lab.wait_for((0..writes).fold(0, |_, _| lab.put(&server, "a", dir)));
        server.stop();
    };
    run("original", 1);
    copy_original(&lab);
    run("original", 8);
    // The copy seems to follow after a gap.
    drop_log(&lab, "copy", &[]);
    run("copy", 1);
    lab.refuses("backup restore URL", "choose one with --range");
    let timeline = &lab.timelines()[0];
    let prune = format!(
        "backup prune URL --timeline {} --range-ending {} --force --yes",
        timeline["id"], timeline["ranges"][1]["last_time"]
    );
    lab.run(&prune);
    lab.refuses(&prune, "0 ranges");
    lab.run("backup verify URL");
    assert_eq!(lab.dump(&lab.restore("", &[])), "a original");
}

/// Makes the names and the dates of all objects an hour older.
fn backdate(lab: &Lab) {
    for path in ["snapshots", "entries", "annotations"].iter().flat_map(|it| lab.objects(it)) {
        let name = path.file_name().expect("a name").to_string_lossy();
        let fields = name.split('-').map(|field| match field.parse::<u64>() {
            Ok(ms) if field.len() == 13 => (ms - 3_600_000).to_string(),
            _ => field.to_owned(),
        });
        let file = std::fs::File::open(&path).expect("an object");
        file.set_modified(SystemTime::now() - Duration::from_secs(3_600)).expect("a time");
        std::fs::rename(&path, path.with_file_name(Vec::from_iter(fields).join("-")))
            .expect("a name");
    }
}

#[test]
fn prune_deletes_only_a_named_timeline_whose_cluster_has_ended() {
    let lab = Lab::new();
    let mut first = lab.server(&[]);
    let prune =
        format!("backup prune URL --timeline {}", lab.wait_for(lab.put(&first, "a", "1"))["id"]);
    lab.refuses(&format!("{prune} --yes"), "may still write");
    lab.refuses(&format!("{prune} --yes --force"), "nothing could be restored");
    moment();
    first.stop();
    lab.refuses(&prune, "may still write");
    let end = &lab.timelines()[0]["ranges"][0]["last_time"];
    lab.refuses(&format!("{prune} --range-ending {end} --force"), "it has the latest state");
    backdate(&lab);
    let staging = ["#1", "#2"].map(|it| format!("{}{it}", lab.objects("snapshots")[0].display()));
    let [old, _] = staging.each_ref().map(|it| std::fs::File::create(it).expect("a file"));
    old.set_modified(SystemTime::now() - Duration::from_secs(3_600)).expect("a time");
    lab.refuses(&prune, "nothing could be restored");
    let second = lab.server(&[]);
    lab.wait_for(["1", "2"].map(|value| lab.put(&second, "b", value))[1]);
    eventually("only the abandoned file is gone", || {
        (staging.each_ref().map(|it| lab.path(it).exists()) == [false, true]).then_some(())
    });
    lab.run(&prune);
    assert_eq!(lab.timelines().len(), 2);
    lab.run(&format!("{prune} --yes"));
    assert_eq!(lab.dump(&lab.restore("", &[])), "b 2");
}

#[test]
fn copy_with_as_many_writes_and_restarts_as_the_original_is_told_apart() {
    let lab = Lab::new();
    let run = |dir: &str, writes: usize| {
        let mut server = start(&lab, dir, &[]);
        let uploaded = || {
            eventually("all is uploaded", || {
                (metric(&server, "uploaded_bytes_total") > 0.0
                    && metric(&server, "age_seconds") == 0.0)
                    .then_some(())
            })
        };
        uploaded();
        (0..writes).for_each(|_| _ = lab.put(&server, "a", dir));
        uploaded();
        server.stop();
    };
    run("original", 1);
    copy_original(&lab);
    for dir in ["original", "copy"] {
        run(dir, 1);
        run(dir, 0);
    }
    lab.refuses("backup restore URL", "choose one with --range");
    assert!(lab.run("backup verify URL").contains("a restore needs --range"));
    for (range, value) in [(1, "a original"), (2, "a copy")] {
        assert_eq!(lab.dump(&lab.restore(&format!("--range {range}"), &[])), value);
    }
}

#[test]
fn idle_original_tells_itself_from_a_copy_while_it_runs_and_when_it_stops() {
    for stops in [false, true] {
        let lab = Lab::new();
        let retention =
            if stops { "--ringd-backup-retention=7d" } else { "--ringd-backup-retention=35s" };
        let mut original = start(&lab, "original", &[]);
        lab.wait_for(lab.put(&original, "a", "original"));
        original.stop();
        let mut original = start(&lab, "original", &["--ringd-backup-interval=5m", retention]);
        let starts = || {
            lab.objects("annotations")
                .iter()
                .filter(|it| it.to_string_lossy().ends_with("-start"))
                .count()
        };
        eventually("it is idle", || {
            (starts() == 2 && metric(&original, "age_seconds") == 0.0).then_some(())
        });
        copy_original(&lab);
        let mut copy = start(&lab, "copy", &[]);
        lab.wait_for(lab.put(&copy, "a", "copy"));
        copy.stop();
        if stops {
            original.stop();
        }
        eventually("there are two ranges", || {
            (lab.timelines()[0]["ranges"].as_array()?.len() == 2).then_some(())
        });
        lab.refuses("backup restore URL", "choose one with --range");
        assert!(lab.run("backup verify URL").contains("a restore needs --range-id"));
    }
}

#[test]
fn writes_within_one_upload_interval_share_a_segment() {
    let lab = Lab::new();
    let mut server = lab.server(&["--ringd-backup-interval=5m"]);
    eventually("a snapshot and a segment are uploaded", || {
        (metric(&server, "snapshots_total") > 0.0 && !lab.objects("entries").is_empty())
            .then_some(())
    });
    for value in ["1", "2", "3"] {
        lab.put(&server, "a", value);
        std::thread::sleep(Duration::from_millis(1_100));
    }
    assert!(metric(&server, "snapshot_age_seconds") > 0.0);
    assert_eq!((lab.objects("entries").len(), metric(&server, "clock_jumps_total")), (1, 0.0));
    server.stop();
    assert_eq!(
        (lab.objects("entries").len(), lab.dump(&lab.restore("", &[]))),
        (2, "a 3".to_owned())
    );
}

#[test]
fn pruning_a_copy_that_has_started_first_keeps_the_past_of_the_original() {
    let lab = Lab::new();
    let run = |dir: &str, value: &str| {
        let mut server = start(&lab, dir, &[]);
        lab.put(&server, "a", value);
        eventually("it is uploaded", || (metric(&server, "age_seconds") == 0.0).then_some(()));
        server.stop();
    };
    ["first", "second"].iter().for_each(|value| run("original", value));
    copy_original(&lab);
    ["copy", "original"].iter().for_each(|dir| run(dir, dir));
    let timeline = &lab.timelines()[0];
    let (id, end) = (&timeline["id"], &timeline["ranges"][0]["last_time"]);
    lab.run(&format!("backup prune URL --timeline {id} --range-ending {end} --force --yes"));
    lab.run("backup verify URL");
    assert_eq!(
        ["--to-revision 2", ""].map(|it| lab.dump(&lab.restore(it, &[]))),
        ["a first", "a original"]
    );
}

#[test]
fn missing_key_does_not_make_the_latest_range_pass_for_a_copy() {
    let lab = Lab::new();
    let run = || {
        let mut server = start(&lab, "data", &[&format!("--ringd-backup-recipients={RECIPIENT}")]);
        let timeline = lab.wait_for(lab.put(&server, "a", "1"));
        server.stop();
        timeline["id"].to_string()
    };
    let id = run();
    drop_log(&lab, "data", &[]);
    run();
    let end = &lab.timelines()[0]["ranges"][1]["last_time"];
    let prune = format!("backup prune URL --timeline {id} --range-ending {end} --force --yes");
    lab.refuses(&format!("{prune} -i key"), "it has the latest state");
    lab.refuses(&prune, "add --without-comparing");
}

#[test]
fn range_is_not_pruned_without_a_comparison_unless_a_flag_says_so() {
    let lab = Lab::new();
    let run = |dir: &str| {
        let mut server = start(&lab, dir, &[&format!("--ringd-backup-recipients={RECIPIENT}")]);
        lab.put(&server, "a", dir);
        eventually("it is uploaded", || (metric(&server, "age_seconds") == 0.0).then_some(()));
        server.stop();
    };
    run("original");
    copy_original(&lab);
    run("original");
    // The copy has lost its part of the archive, and begins with a snapshot of its own.
    let hidden = lab.path("hidden");
    std::fs::rename(lab.path("archive"), &hidden).expect("a folder");
    let mut copy = Server::start_at(Kind::Ringd, &[], &lab.path("copy"));
    (0..20).for_each(|_| _ = lab.put(&copy, "a", "copy"));
    copy.stop();
    run("copy");
    let merged =
        Command::new("cp").arg("-a").arg(hidden.join(".")).arg(lab.path("archive")).status();
    assert!(merged.is_ok_and(|it| it.success()));
    let timeline = &lab.timelines()[0];
    let (id, end) = (&timeline["id"], &timeline["ranges"][0]["last_time"]);
    let prune = format!("backup prune URL --timeline {id} --range-ending {end} --force --yes");
    let before = lab.objects("entries");
    lab.refuses(&prune, "add --without-comparing");
    assert_eq!(lab.objects("entries"), before);
    lab.run(&format!("{prune} --without-comparing"));
    assert_eq!(lab.dump(&lab.restore("-i key", &[])), "a copy");
}

#[test]
fn copy_of_an_archive_keeps_its_times_but_dates_that_contradict_them_need_trust() {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    eventually("the clock is measured", || {
        lab.objects("annotations")
            .iter()
            .any(|it| it.to_string_lossy().ends_with("-sync"))
            .then_some(())
    });
    assert!(metric(&server, "clock_error_seconds").abs() < 2.0);
    let flag = format!("--to-time {}", moment());
    lab.wait_for(lab.put(&server, "a", "2"));
    server.stop();
    let date_all = |date: SystemTime| {
        for path in ["snapshots", "entries", "annotations"].map(|kind| lab.objects(kind)).concat() {
            std::fs::File::open(path).and_then(|it| it.set_modified(date)).expect("a file");
        }
    };
    date_all(SystemTime::now() + Duration::from_secs(3_600));
    assert_eq!(lab.dump(&lab.restore(&flag, &[])), "a 1");
    assert!(!lab.run("backup verify URL").contains("--trust-clock"));
    date_all(SystemTime::now() - Duration::from_secs(3_600));
    assert!(lab.run("backup verify URL").contains("may need --trust-clock"));
    lab.refuses(&format!("backup restore URL {flag}"), "ahead of the store's clock");
    assert_eq!(lab.dump(&lab.restore(&format!("{flag} --trust-clock"), &[])), "a 1");
}

/// Returns the saved record of the clock, once its time is after now.
fn next_clock_record(lab: &Lab) -> Vec<u8> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a time");
    eventually("the clock is saved", || {
        let record = std::fs::read(lab.path(CLOCK_FILE)).ok()?;
        let saved_ms = u64::from_le_bytes(*record.get(24..)?.first_chunk()?);
        (Duration::from_millis(saved_ms) > now).then_some(record)
    })
}

#[test]
fn damaged_record_of_the_clock_is_reported_and_replaced() {
    let lab = Lab::new();
    start(&lab, "data", &[]).stop();
    std::fs::write(lab.path(CLOCK_FILE), [0; 600]).expect("a file");
    let mut server = start(&lab, "data", &[]);
    wait_for_line(&server, "the record of the clock is damaged");
    next_clock_record(&lab);
    server.stop();
    let server = start(&lab, "data", &[]);
    assert!(!server.log().iter().any(|it| it.contains("clock")), "{:?}", server.log());
}

#[test]
fn failed_write_of_the_clock_record_ends_the_process() {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[]);
    next_clock_record(&lab);
    // A pipe refuses a write at an offset.
    let pipe = lab.path("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().is_ok_and(|it| it.success()));
    let _reader = std::fs::File::options().read(true).write(true).open(&pipe).expect("a pipe");
    std::fs::rename(pipe, lab.path(CLOCK_FILE)).expect("a pipe");
    wait_for_line(&server, "disk operation failed");
    assert!(!server.wait().status.success());
}

#[test]
fn times_up_to_the_dates_of_the_log_need_trust_if_the_record_of_the_clock_is_missing_or_old() {
    [true, false].into_iter().for_each(date_log_in_the_future);
}

fn date_log_in_the_future(is_record_missing: bool) {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    next_clock_record(&lab);
    server.stop();
    if is_record_missing {
        std::fs::remove_file(lab.path(CLOCK_FILE)).expect("a file");
    }
    date_log(&lab, SystemTime::now() + Duration::from_secs(300));
    expect_present_needs_trust(&lab);
}

fn date_log(lab: &Lab, date: SystemTime) {
    for entry in std::fs::read_dir(lab.path("data/member/ringd/wal")).expect("a log") {
        let file = std::fs::File::open(entry.expect("an entry").path());
        file.and_then(|it| it.set_modified(date)).expect("a file");
    }
}

/// Saves `record` with the Unix times `times_ms` at `offset`.
fn change_clock_record(lab: &Lab, mut record: Vec<u8>, offset: usize, times_ms: &[u64]) {
    let bytes = times_ms.iter().flat_map(|ms| ms.to_le_bytes());
    record.splice(offset..offset + 8 * times_ms.len(), bytes);
    let crc = crc32c::crc32c(&record[..508]);
    record[508..].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(lab.path(CLOCK_FILE), record).expect("a file");
}

#[test]
fn future_date_of_the_log_costs_no_time_if_the_record_of_the_clock_has_it() {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    let record = next_clock_record(&lab);
    server.stop();
    // The clock was five minutes ahead for two seconds.
    let ahead_ms = jiff::Timestamp::now().as_millisecond() as u64 + 300_000;
    change_clock_record(&lab, record, 32, &[ahead_ms - 1_000, ahead_ms + 1_000]);
    date_log(&lab, SystemTime::UNIX_EPOCH + Duration::from_millis(ahead_ms));
    assert_eq!(lab.dump(&lab.restore(&time_of_next_run(&lab), &[])), "a 2");
}

#[test]
fn restore_to_a_time_without_a_leader_warns() {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    std::thread::sleep(Duration::from_secs(2));
    let flag = format!("--to-time {}", moment());
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "2"));
    server.stop();
    let expect_warning = |name: &str| {
        let line = format!("backup restore URL {flag} --output {}", lab.path(name).display());
        let (_, warnings) = lab.outputs(&line).expect("a restore");
        assert!(warnings.contains("warning: no leader has recorded the time"), "{warnings}");
    };
    expect_warning("first.db");
    // The warning about a copy without dates does not replace it.
    let date = SystemTime::now() + Duration::from_secs(3_600);
    for path in ["snapshots", "entries", "annotations"].into_iter().flat_map(|it| lab.objects(it)) {
        std::fs::File::open(path).and_then(|it| it.set_modified(date)).expect("an object");
    }
    expect_warning("second.db");
}

#[test]
fn times_that_an_earlier_process_has_seen_need_trust() {
    let lab = Lab::new();
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    let record = next_clock_record(&lab);
    server.kill();
    // That process has run for five minutes, and the clock was then set back.
    let saved_ms = u64::from_le_bytes(record[24..32].try_into().expect("8 bytes"));
    change_clock_record(&lab, record, 24, &[saved_ms + 300_000]);
    // The next process uploads nothing, and must hand the times on.
    std::fs::write(lab.path("file"), "").expect("a file");
    let url = format!("--ringd-backup-url=file://{}", lab.path("file/archive").display());
    let mut server = Server::start_at(Kind::Ringd, &[&url], &lab.path("data"));
    wait_for_line(&server, "the clock was set since the last run");
    assert_eq!(metric(&server, "clock_jumps_total"), 1.0);
    next_clock_record(&lab);
    server.kill();
    expect_present_needs_trust(&lab);
}

/// Runs the member again, and returns the flag for a time at which `a` was 2.
fn time_of_next_run(lab: &Lab) -> String {
    let mut server = start(lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "2"));
    let flag = format!("--to-time {}", moment());
    lab.wait_for(lab.put(&server, "a", "3"));
    server.stop();
    flag
}

fn expect_present_needs_trust(lab: &Lab) {
    let flag = time_of_next_run(lab);
    lab.refuses(&format!("backup restore URL {flag}"), "may show the times");
    assert!(lab.run("backup list URL").contains("may show the times"));
    assert_eq!(lab.dump(&lab.restore(&format!("{flag} --trust-clock"), &[])), "a 2");
}

#[test]
fn verify_fails_if_only_the_start_of_a_timeline_was_uploaded() {
    let lab = Lab::new();
    let mut server = lab.server(&[]);
    lab.wait_for(1);
    server.stop();
    let objects = ["snapshots", "entries", "annotations"].map(|kind| lab.objects(kind)).concat();
    for path in objects.iter().filter(|it| !it.to_string_lossy().ends_with("-start")) {
        std::fs::remove_file(path).expect("a file");
    }
    lab.refuses("backup verify URL", "no moment can be restored");
}

#[test]
fn latest_state_needs_no_key_of_a_leader_whose_snapshot_has_failed() {
    let lab = Lab::new();
    for (recipients, snapshots) in [("none", 1), (RECIPIENT, 2), ("none", 2)] {
        let mut server = start(&lab, "data", &[&format!("--ringd-backup-recipients={recipients}")]);
        eventually("it has a snapshot", || {
            (lab.objects("snapshots").len() == snapshots).then_some(())
        });
        lab.wait_for(lab.put(&server, "a", recipients));
        server.stop();
        for name in
            lab.objects("snapshots").iter().filter(|it| it.extension() == Some("age".as_ref()))
        {
            std::fs::remove_file(name).expect("it is lost");
        }
    }
    assert_eq!(lab.dump(&lab.restore("", &[])), "a none");
}

/// Points the archive's URL to the folder `name`, in one step as a mount does.
fn mount(lab: &Lab, name: &str) {
    std::fs::create_dir_all(lab.path(name)).expect("a folder");
    std::os::unix::fs::symlink(lab.path(name), lab.path("link")).expect("a link");
    std::fs::rename(lab.path("link"), lab.path("archive")).expect("a link");
}

#[test]
fn volume_that_is_mounted_late_is_continued() {
    let lab = Lab::new();
    mount(&lab, "volume");
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    mount(&lab, "beneath");
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "b", "2"));
    mount(&lab, "volume");
    lab.put(&server, "c", "3");
    server.stop();
    assert_eq!(lab.dump(&lab.restore("", &[])), "a 1 b 2 c 3");
    lab.run("backup verify URL");
}

#[test]
fn archive_that_is_renamed_behind_its_link_is_continued() {
    let lab = Lab::new();
    mount(&lab, "old");
    let mut server = start(&lab, "data", &[]);
    lab.wait_for(lab.put(&server, "a", "1"));
    std::fs::rename(lab.path("old"), lab.path("new")).unwrap();
    mount(&lab, "new");
    lab.put(&server, "b", "2");
    server.stop();
    assert_eq!(lab.dump(&lab.restore("", &[])), "a 1 b 2");
}

/// Starts three members with an encrypted backup, of which the last one runs release 0.3.0. Also returns a write command.
fn encrypt_beside_old_release(lab: &Lab, test: &str) -> Option<(Cluster, String)> {
    let old = crate::upgrade::binary_or_skip(test, "b46aeed")?;
    let recipients = format!("--ringd-backup-recipients={RECIPIENT}");
    let mut cluster = Cluster::stopped(3, &[]);
    cluster.members.iter_mut().for_each(|it| it.own_args = vec![lab.flag(), recipients.clone()]);
    cluster.members[2].own_binary = Some(old);
    (0..2).for_each(|at| cluster.launch(at));
    (0..2).for_each(|at| cluster.wait_ready(at));
    cluster.run(2);
    let put = format!("ctl --endpoints={} put a 1", cluster.members[2].client);
    lab.run(&put);
    lab.wait_for(2);
    lab.run(&put);
    Some((cluster, put))
}

#[test]
fn member_that_is_upgraded_last_learns_that_the_backup_is_encrypted() {
    let lab = Lab::new();
    let Some((mut cluster, put)) = encrypt_beside_old_release(&lab, "encryption beside 0.3.0")
    else {
        return;
    };
    // An orderly stop leaves no entry for the next process to apply again.
    cluster.signal(2, libc::SIGTERM);
    cluster.wait_end(2);
    cluster.members[2].own_binary = None;
    cluster.run(2);
    eventually("a leader has proposed the record again", || {
        (0..3).flat_map(|at| cluster.log(at)).find(|it| it.contains("backup is encrypted"))
    });
    lab.run(&put);
    (0..3).for_each(|at| cluster.kill(at));
    cluster.members[2].own_args = vec![lab.flag() + "-other", "--force-new-cluster".to_owned()];
    cluster.run(2);
    cluster.wait_for_line(2, "has no recipients");
}

#[test]
fn leader_takes_the_record_of_the_encryption_from_a_follower() {
    let lab = Lab::new();
    let Some((mut cluster, put)) = encrypt_beside_old_release(&lab, "a leader after 0.3.0") else {
        return;
    };
    // Member 0 keeps the record, but its log is too short for it to lead.
    cluster.kill(0);
    eventually("a write", || lab.attempt(&put).ok());
    cluster.kill(1);
    cluster.signal(2, libc::SIGTERM);
    cluster.wait_end(2);
    (cluster.members[2].own_binary, cluster.members[2].own_args) =
        (None, vec![lab.flag() + "-other"]);
    cluster.launch(0);
    cluster.run(2);
    cluster.wait_for_line(2, "backup is encrypted");
    lab.run(&put);
    [0, 2].into_iter().for_each(|at| cluster.kill(at));
    cluster.members[2].own_args.push("--force-new-cluster".to_owned());
    cluster.run(2);
    cluster.wait_for_line(2, "has no recipients");
}

#[test]
fn encrypted_volume_that_is_mounted_late_gets_no_plain_objects() {
    let lab = Lab::new();
    mount(&lab, "volume");
    let mut server = start(&lab, "data", &[&format!("--ringd-backup-recipients={RECIPIENT}")]);
    lab.wait_for(lab.put(&server, "a", "1"));
    server.stop();
    lab.run("backup restore URL -i key --data-dir restored");
    let objects = || ["entries", "snapshots"].map(|kind| lab.objects(kind));
    let before = objects();
    mount(&lab, "beneath");
    let server = start(&lab, "restored", &[]);
    lab.wait_for(lab.put(&server, "a", "2"));
    mount(&lab, "volume");
    lab.put(&server, "a", "3");
    wait_for_line(&server, "has no recipients");
    assert!(metric(&server, "age_seconds") > 0.0);
    assert_eq!(objects(), before);
}

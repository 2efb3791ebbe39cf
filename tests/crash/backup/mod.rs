//! The continuous backup with real processes, on a directory and on SeaweedFS.
//!
//! Every process gets credentials and a loopback endpoint, so that none asks a cloud's metadata address.

mod buckets;
mod controllers;
mod copies;
mod emergencies;
mod faults;
mod formats;
mod log;
mod owners;
mod reads;
mod restores;
mod stores;
mod twins;
mod undo;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::eventually;
use crate::server::{Kind, Server};

/// An age key pair that protects nothing but test data.
const RECIPIENT: &str = "age1n59p6vssczz56agze72y3h9c6w8qsuhnvy40jaqvf9xxj3xkjassqknzpy";
const IDENTITY: &str = "AGE-SECRET-KEY-1D0SJN4QU75QCMVP2YKD5HRGXF209E4KZDJTGLLFKH2NNWQVCNEZQ4ZPTSD";

/// A temporary directory in which commands run, and the URL of an archive.
struct Lab {
    dir: TempDir,
    url: String,
}

impl Lab {
    /// A lab whose archive is its folder `archive`. The file `key` holds [`IDENTITY`].
    fn new() -> Lab {
        let dir = TempDir::new().expect("a temporary directory");
        std::fs::write(dir.path().join("key"), format!("# a comment\r\n{IDENTITY}\r\n"))
            .expect("a file");
        Lab { url: format!("file://{}/archive", dir.path().display()), dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn flag(&self) -> String {
        format!("--ringd-backup-url={}", self.url)
    }

    /// Starts a member that backs up to this archive.
    fn server(&self, more: &[&str]) -> Server {
        let flag = self.flag();
        Server::start_prepared(
            "http",
            &[&[flag.as_str()], more].concat(),
            Arc::new(stores::authorize),
        )
    }

    /// Runs ringd with the words of `line`, in which `URL` stands for the archive. Returns its standard output, or all its
    /// output if it fails.
    fn attempt(&self, line: &str) -> Result<String, String> {
        self.outputs(line).map(|(out, _)| out)
    }

    /// The same with the standard error output.
    fn outputs(&self, line: &str) -> Result<(String, String), String> {
        let words = shlex::split(line).expect("balanced quotes");
        let mut command = Command::new(Kind::Ringd.binary().expect("the binary"));
        command.args(words.iter().map(|word| if word == "URL" { &self.url } else { word }));
        stores::authorize(command.current_dir(self.dir.path()).env("TZ", "UTC"));
        let output = command.output().expect("a process");
        let [out, err] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).into_owned());
        assert!(output.status.code().is_some() && !err.contains("panicked"), "{line}: {err}");
        if output.status.success() { Ok((out, err)) } else { Err(out + &err) }
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.attempt(line).expect(line)
    }

    #[track_caller]
    fn refuses(&self, line: &str, cause: &str) {
        let error = self.attempt(line).expect_err(line);
        assert!(error.contains(cause), "{line}: {error}");
    }

    #[track_caller]
    fn ctl(&self, server: &Server, line: &str) -> String {
        self.run(&format!("ctl --endpoints={} {line}", server.endpoint()))
    }

    /// Puts a key, and returns the new revision.
    fn put(&self, server: &Server, key: &str, value: &str) -> i64 {
        let response = self.ctl(server, &format!("put {key} {value} -w json"));
        json(&response)["header"]["revision"].as_i64().expect("a revision")
    }

    /// All keys and values, separated by spaces.
    fn dump(&self, server: &Server) -> String {
        self.ctl(server, "get '' --from-key").split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn timelines(&self) -> Vec<Value> {
        let listed = self.attempt("backup list URL --json").map(|text| json(&text));
        listed.ok().and_then(|it| it["timelines"].as_array().cloned()).unwrap_or_default()
    }

    /// Waits until the newest range of some timeline ends at `revision`, and returns that timeline.
    #[track_caller]
    fn wait_for(&self, revision: i64) -> Value {
        let has_it = |timeline: &Value| {
            let last = timeline["ranges"].as_array().and_then(|ranges| ranges.last());
            last.is_some_and(|range| range["last_revision"] == revision)
        };
        eventually(&format!("revision {revision} is archived"), || {
            self.timelines().into_iter().find(has_it)
        })
    }

    /// Restores with `flags` into a new directory, and starts a member on it.
    #[track_caller]
    fn restore(&self, flags: &str, server_flags: &[&str]) -> Server {
        let dir = tempfile::tempdir_in(self.dir.path()).expect("a directory").keep();
        self.run(&format!("backup restore URL --data-dir {} {flags}", dir.display()));
        Server::start_at(Kind::Ringd, server_flags, &dir)
    }

    /// The files of the archive in the folders named `kind`, by name.
    fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let entries =
            |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path());
        let mut found: Vec<_> =
            entries(&self.path("archive/v1")).flat_map(|it| entries(&it.join(kind))).collect();
        found.sort();
        found
    }
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON")
}

/// The current time, with a pause before and after it that is longer than the resolution of the archive.
fn moment() -> String {
    std::thread::sleep(Duration::from_millis(150));
    let now = jiff::Timestamp::now().to_string();
    std::thread::sleep(Duration::from_millis(150));
    now
}

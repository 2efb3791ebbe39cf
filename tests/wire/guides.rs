//! Tests common ways of storing backups, and the commands from the Kubernetes page "Operating etcd clusters" and from
//! etcd's recovery and maintenance guides. The scripts run in bash, with `etcdctl` and `etcdutl` linked to ringd.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::server::{Kind, Server};

struct Shell {
    dir: TempDir,
    endpoint: String,
}

impl Shell {
    fn new(server: &Server) -> Shell {
        let dir = TempDir::new().expect("a temporary directory");
        let ringd = Kind::Ringd.binary().expect("the binary under test");
        for name in ["etcdctl", "etcdutl", "ringd"] {
            std::os::unix::fs::symlink(&ringd, dir.path().join(name)).expect("a link");
        }
        Shell { dir, endpoint: server.endpoint() }
    }

    /// Starts a server, puts the key `k`, and saves a backup as `snapshot.db`.
    fn with_backup() -> (Server, Shell) {
        let server = Server::start(Kind::Ringd, &[]);
        let shell = Shell::new(&server);
        shell.run("etcdctl --endpoints $ENDPOINT put k saved");
        shell.run("ETCDCTL_API=3 etcdctl --endpoints $ENDPOINT snapshot save snapshot.db");
        (server, shell)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn attempt(&self, script: &str) -> Result<String, String> {
        let mut bash = Command::new("bash");
        bash.args(["-e", "-o", "pipefail", "-c", script]).current_dir(self.dir.path()).env_clear();
        bash.env("PATH", format!("{}:/usr/bin:/bin", self.dir.path().display()));
        let output =
            bash.env("ENDPOINT", &self.endpoint).stdin(Stdio::null()).output().expect("bash");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.attempt(script).expect(script)
    }

    #[track_caller]
    fn refuses(&self, script: &str, reason: &str) {
        let error = self.attempt(script).expect_err(script);
        assert!(error.contains(reason) && !error.contains("skip-hash"), "{script}: {error}");
    }

    /// Starts a server on a restored directory, and checks that the key `k` has `value`.
    #[track_caller]
    fn expect_restored(&self, dir: &str, value: &str) {
        let server = Server::start_at(Kind::Ringd, &[], &self.path(dir));
        let get = format!("etcdctl --endpoints={} get k --print-value-only", server.endpoint());
        assert_eq!(self.run(&get).trim(), value, "{dir}");
    }
}

#[test]
fn backup_and_restore_commands_from_etcd_guides_work() {
    let (_server, shell) = Shell::with_backup();
    let table = shell.run("etcdutl --write-out=table snapshot status snapshot.db");
    assert!(table.contains("TOTAL KEYS"), "{table}");
    let old = "export ETCDCTL_API=3; etcdctl --write-out=table snapshot status snapshot.db";
    assert_eq!(shell.run(old), table);
    let members =
        "--initial-cluster m1=http://host1:2380 --initial-advertise-peer-urls http://host1:2380";
    for (dir, line) in [
        ("a", "etcdutl --data-dir a snapshot restore snapshot.db"),
        ("b", "ETCDCTL_API=3 etcdctl --data-dir b snapshot restore snapshot.db"),
        (
            "c",
            "etcdctl --endpoints 10.2.0.9:2379 --cacert=x snapshot restore snapshot.db --data-dir c",
        ),
        (
            "d",
            "etcdutl snapshot restore snapshot.db --bump-revision 1000000000 --mark-compacted --data-dir d",
        ),
        (
            "m1.etcd",
            &format!(
                "etcdutl snapshot restore snapshot.db --name m1 {members} --initial-cluster-token t"
            ),
        ),
    ] {
        shell.run(line);
        shell.run(&format!("etcdutl defrag --data-dir {dir}; etcdctl defrag --data-dir {dir}"));
        shell.expect_restored(dir, "saved");
    }
}

#[test]
fn nospace_recovery_from_etcd_maintenance_guide_works() {
    let server = Server::start(Kind::Ringd, &["--quota-backend-bytes=16777216"]);
    let script = format!(
        r#"export ETCDCTL_API=3 ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_ENDPOINTS=:{}
        for _ in $(seq 100); do dd if=/dev/urandom bs=1024 count=1024 | etcdctl put key || break; done
        for _ in $(seq 300); do etcdctl alarm list | grep NOSPACE && break; sleep 0.1; done
        etcdctl --write-out=table endpoint status
        rev=$(etcdctl endpoint status --write-out="json" | grep -Eo '"revision":[0-9]*' | grep -Eo '[0-9].*')
        etcdctl compact $rev
        etcdctl defrag
        etcdctl alarm disarm
        etcdctl put newkey 123
        ! etcdctl get --rev=2 key"#,
        server.client.port()
    );
    let written = Shell::new(&server).run(&script);
    assert_eq!(written.matches("alarm:NOSPACE").count(), 3, "{written}");
}

#[test]
fn backups_are_restored_from_compressed_files_and_pipes() {
    let (_server, shell) = Shell::with_backup();
    let plain = fs::read(shell.path("snapshot.db")).expect("a file");
    fs::write(shell.path("s.zst"), zstd::encode_all(&plain[..], 3).expect("zstd"))
        .expect("written");
    shell.run("gzip <snapshot.db >s.gz; (head -c 5000 snapshot.db | gzip; tail -c +5001 snapshot.db | gzip) >two");
    let status = shell.run("etcdutl snapshot status snapshot.db");
    let sources =
        ["s.gz", "s.zst", "two", "- <snapshot.db", "<(cat s.zst)", "/dev/stdin < <(cat s.gz)"];
    for (number, source) in sources.into_iter().enumerate() {
        assert_eq!(shell.run(&format!("etcdutl snapshot status {source}")), status);
        shell.run(&format!("etcdutl --data-dir d{number} snapshot restore {source}"));
        shell.expect_restored(&format!("d{number}"), "saved");
    }
    shell.run("ringd migrate check s.gz s.zst");
}

#[test]
fn a_backup_is_saved_to_the_standard_output_and_to_a_pipe() {
    let (_server, shell) = Shell::with_backup();
    let save = "etcdctl --endpoints $ENDPOINT snapshot save";
    shell.run(&format!("{save} - 2>&1 | gzip >a; {save} /dev/fd/1 >b; {save} >(cat >c); wait $!"));
    shell.run(&format!("mkfifo pipe; timeout 60 cat pipe >d & {save} pipe; wait $!"));
    assert!(fs::metadata(shell.path("pipe")).expect("it exists").file_type().is_fifo());
    for name in ["a", "b", "c", "d"] {
        shell.run(&format!("etcdutl snapshot restore {name} --data-dir {name}.etcd"));
    }
    shell.refuses(&format!("{save} - >/dev/full"), "could not write snapshot");
}

#[test]
fn invalid_backup_is_rejected_with_specific_reason() {
    let (_server, shell) = Shell::with_backup();
    let plain = fs::read(shell.path("snapshot.db")).expect("a file");
    let packed = zstd::encode_all(&plain[..], 3).expect("zstd");
    let value = plain.windows(5).position(|bytes| bytes == b"saved").expect("the value");
    let flipped = [&plain[..value], b"S", &plain[value + 1..]].concat();
    let cuts = [50, 5_000, 8_192, 8_192 + 32, plain.len() - 1];
    let cut = cuts.map(|length| (&plain[..length], "truncated"));
    let others =
        [(&packed[..packed.len() - 9], "truncated"), (&flipped, "damaged"), (b"", "empty")];
    for (content, reason) in cut.into_iter().chain(others) {
        fs::write(shell.path("bad"), content).expect("written");
        shell.refuses("etcdutl snapshot status bad", reason);
        shell.refuses("etcdutl snapshot restore bad", reason);
    }
    shell.refuses(
        "gzip <snapshot.db >s.gz; head -c -9 s.gz | etcdutl snapshot restore -",
        "truncated",
    );
    shell.refuses("tar czf s.tgz snapshot.db; etcdutl snapshot restore s.tgz", "a tar archive");
    shell.refuses("etcdutl snapshot restore /dev/zero", "no backup");
    shell.run("etcdutl snapshot restore snapshot.db");
}

#[test]
fn lost_and_found_directory_does_not_block_restore_or_export() {
    let (_server, shell) = Shell::with_backup();
    shell.run("mkdir -p {data,other,wal,exported}/lost+found");
    shell.run("etcdutl snapshot restore snapshot.db --data-dir other --wal-dir wal");
    shell.run("etcdutl snapshot restore snapshot.db --data-dir data; test -d data/lost+found");
    shell.expect_restored("data", "saved");
    shell.run("ringd export data exported");
}

#[test]
fn snapshot_restore_accepts_data_directory_as_source() {
    let (mut server, shell) = Shell::with_backup();
    let dir = server.data_dir().display().to_string();
    shell.run("etcdctl --endpoints $ENDPOINT put k newer");
    shell.refuses(&format!("etcdutl snapshot restore {dir}"), "in use");
    server.kill();
    assert!(shell.run(&format!("cat {dir}/member/snap")).contains("snapshot restore"));
    shell.run(&format!("cp -r {dir} copy"));
    for (number, source) in [&dir, "copy", "copy/member", "copy/member/snap/db"].iter().enumerate()
    {
        shell.run(&format!("etcdutl snapshot restore {source} --data-dir d{number}"));
        shell.expect_restored(&format!("d{number}"), "newer");
    }
    shell.run("cp -r copy partial; rm partial/member/ringd/wal/*.log");
    shell.refuses("etcdutl snapshot restore partial", "the files of the log are missing");
    shell.refuses("etcdutl snapshot status copy/member/snap/db", "ringd ctl snapshot save");
}

#[test]
fn bash_completes_the_commands_of_ringd() {
    let shell = Shell::new(&Server::start(Kind::Ringd, &[]));
    for (line, expected) in [
        ("ringd ctl mem", "member"),
        ("ringd ctl member add --lea", "--learner"),
        ("ringd ctl move-leader --endp", "--endpoints"),
        ("ringd ctl snapshot res", "restore"),
        ("ringd snapshot restore --skip", "--skip-hash-check"),
        ("ringd migrate ver", "verify"),
        ("ringd --ringd-io ep", "epoll"),
        ("ringd --data-d", "--data-dir"),
    ] {
        let script = format!(
            r#"compopt() {{ :; }}; source <(ringd completion bash); COMP_WORDS=({line}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
            _ringd ringd "${{COMP_WORDS[-1]}}" "${{COMP_WORDS[-2]}}"; echo "${{COMPREPLY[@]}}""#
        );
        assert_eq!(shell.run(&script).trim(), expected, "{line}");
    }
}

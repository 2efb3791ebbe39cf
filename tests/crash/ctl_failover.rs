//! Runs `ringd ctl` and etcdctl side by side while members fail. Every command of `ringd ctl` must succeed, so it is at
//! least as robust as etcdctl. Set `RINGD_SHOW` to print the results of both.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::server::{Kind, Server, TIMEOUT, skip, tool};

/// Time to live of leases and locks, in seconds.
const TTL: &str = "12";
/// Number of lease renewals that together take longer than [`TTL`].
const RENEWALS: usize = 4;

/// Runs commands with either `ringd ctl` or etcdctl, and tracks the long-running ones. `name` is the prefix of its
/// keys.
struct Operator {
    name: &'static str,
    program: Vec<PathBuf>,
    options: Vec<String>,
    dir: TempDir,
    running: BTreeMap<&'static str, Child>,
    results: BTreeMap<&'static str, bool>,
}

impl Operator {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program[0]);
        command.args(&self.program[1..]).args(&self.options).stdin(Stdio::null());
        command.args(shlex::split(&line.replace('@', self.name)).expect("words"));
        command.current_dir(self.dir.path());
        command
    }

    fn run(&self, line: &str) -> Option<String> {
        let output = self.command(line).output().expect("it runs");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn start(&mut self, job: &'static str, line: &str) {
        let file = File::create(self.dir.path().join(job)).expect("a file");
        let mut command = self.command(line);
        command.stdout(file.try_clone().expect("a copy")).stderr(file);
        self.running.insert(job, command.spawn().expect("it starts"));
    }

    fn output(&self, job: &str) -> String {
        fs::read_to_string(self.dir.path().join(job)).expect("a file")
    }

    /// Waits until `holds` shows that a command has started. Only `ringd ctl` must succeed: etcdctl may fail to start
    /// if an endpoint is a learner, which shows up later in `results`.
    fn expect(&self, what: &str, holds: impl FnMut() -> bool) {
        let is_own = self.name == "own";
        let holds = within(if is_own { TIMEOUT } else { TIMEOUT / 12 }, holds);
        assert!(holds || !is_own, "{what} has not started");
    }

    fn start_all(&mut self, mirror: &Server) {
        let granted = self.run(&format!("lease grant {TTL}")).expect("a lease");
        let lease = granted.split(' ').nth(1).expect("its ID").to_owned();
        self.run(&format!("put @/leased v --lease={lease}")).expect("a put");
        self.start("keep-alive", &format!("lease keep-alive {lease}"));
        self.start("watch", "watch @/data --rev=1");
        self.start(
            "mirror",
            &format!("make-mirror --prefix=@/data --dest-prefix=@/data {}", mirror.endpoint()),
        );
        self.start("leader", "elect @/election first");
        self.start("observer", "elect --listen @/election");
        let script = "echo held; for _ in $(seq 3000); do [ -e done ] && break; sleep 0.1; done";
        self.start("holder", &format!("lock --ttl={TTL} @/lock -- sh -c '{script}'"));
        for (job, text) in [("holder", "held"), ("observer", "first"), ("keep-alive", "keepalived")]
        {
            self.expect(job, || self.output(job).contains(text));
        }
        self.start("waiter", &format!("lock --ttl={TTL} @/lock"));
        self.start("candidate", "elect @/election second");
        for queue in ["lock", "election"] {
            let keys =
                || self.run(&format!("get --prefix --keys-only @/{queue}/")).unwrap_or_default();
            self.expect(queue, || keys().matches(queue).count() == 2);
        }
    }

    /// Records in `results` which commands still work. Waits at most `limit` for each.
    fn examine(&mut self, mirror: &Server, limit: Duration) {
        let put = self.run("put @/data after").is_some();
        let renewed = |this: &Self| this.output("keep-alive").matches("keepalived").count();
        let before = renewed(self);
        let kept = within(limit, || renewed(self) >= before + RENEWALS);
        let has_key = self.run("get @/leased").is_some_and(|found| !found.is_empty());
        let waits = !self.output("waiter").contains("/lock/");
        fs::write(self.dir.path().join("done"), "").expect("written");
        let leader = libc::pid_t::try_from(self.running["leader"].id()).expect("a process ID");
        // SAFETY: a plain call; the process is our child, and has not been waited for.
        unsafe { libc::kill(leader, libc::SIGINT) };
        let deadline = Instant::now() + limit;
        let left = || deadline.saturating_duration_since(Instant::now());
        for job in ["holder", "leader"] {
            let child = self.running.get_mut(job).expect("it was started");
            let status = || child.try_wait().expect("a child").is_some_and(|it| it.success());
            self.results.insert(job, within(left(), status));
        }
        for (job, text) in [
            ("watch", "after"),
            ("waiter", "/lock/"),
            ("candidate", "second"),
            ("observer", "second"),
        ] {
            self.results.insert(job, within(left(), || self.output(job).contains(text)));
        }
        let mut get = Command::new(Kind::Ringd.binary().expect("the binary under test"));
        get.args(["ctl", "--endpoints", &mirror.endpoint(), "get", &format!("{}/data", self.name)]);
        let mirrored = within(left(), || !get.output().expect("it runs").stdout.is_empty());
        self.results.extend([
            ("put", put),
            ("keep-alive", kept && has_key),
            ("exclusion", waits),
            ("mirror", mirrored),
            ("member list", self.run("member list").is_some()),
            ("alarm list", self.run("alarm list").is_some()),
            // A frozen member must not use up the whole command timeout.
            ("get", self.run("get @/data --dial-timeout=1m --command-timeout=30s").is_some()),
        ]);
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        let _ = fs::write(self.dir.path().join("done"), "");
        for (job, mut child) in std::mem::take(&mut self.running) {
            let _ = child.kill();
            let _ = child.wait();
            if std::thread::panicking() && self.name == "own" {
                eprintln!("{job} wrote: {}", self.output(job));
            }
        }
    }
}

fn within(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let begun = Instant::now();
    while !holds() {
        if begun.elapsed() >= limit {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}

/// Starts the long-running commands with both programs, injects `fault`, and checks that those of `ringd ctl` still
/// work. The `setup` commands run first, and `options` are added to all later commands.
fn compare(
    mut cluster: Cluster,
    setup: &[&str],
    options: &[&str],
    fault: impl FnOnce(&mut Cluster),
) {
    let Some(etcdctl) = tool("etcdctl") else {
        return skip("failover of ringd ctl", "no etcdctl (tests/tools/build makes it)");
    };
    let mirror = Server::start(Kind::Ringd, &["--unsafe-no-fsync"]);
    let endpoints: Vec<_> = cluster.endpoints().iter().rev().map(ToString::to_string).collect();
    let ringd = Kind::Ringd.binary().expect("the binary under test");
    let mut operators =
        [("own", vec![ringd, "ctl".into()]), ("etcd", vec![etcdctl])].map(|(name, program)| {
            Operator {
                name,
                program,
                options: vec![
                    format!("--endpoints={}", endpoints.join(",")),
                    "--command-timeout=20s".into(),
                ],
                dir: TempDir::new().expect("a directory"),
                running: BTreeMap::new(),
                results: BTreeMap::new(),
            }
        });
    setup.iter().for_each(|line| drop(operators[1].run(line).expect(line)));
    for operator in &mut operators {
        operator.options.extend(options.iter().map(|option| (*option).to_owned()));
        operator.start_all(&mirror);
    }
    fault(&mut cluster);
    let [own, theirs] = &mut operators;
    std::thread::scope(|scope| {
        // Use a shorter limit for etcdctl, so that its failures do not slow down the test.
        scope.spawn(|| theirs.examine(&mirror, TIMEOUT / 3));
        own.examine(&mirror, TIMEOUT);
    });
    let report = format!("ringd ctl: {:?}\netcdctl:   {:?}", own.results, theirs.results);
    if std::env::var_os("RINGD_SHOW").is_some() {
        println!("{report}");
    }
    assert!(own.results.values().all(|works| *works), "{report}");
    assert!(theirs.results.values().any(|works| *works), "the test cannot use etcdctl: {report}");
}

fn three_members() -> Cluster {
    Cluster::start_direct(3, &["--bcrypt-cost=4"])
}

#[test]
fn authenticated_ctl_commands_survive_rolling_restart() {
    let setup = ["user add root:secret", "user grant-role root root", "auth enable"];
    compare(three_members(), &setup, &["--user=root:secret"], |cluster| {
        for at in (0..3).rev() {
            cluster.signal(at, libc::SIGTERM);
            cluster.wait_end(at);
            cluster.run(at);
        }
    });
}

#[test]
fn ctl_commands_survive_killed_member() {
    compare(three_members(), &[], &[], |cluster| cluster.kill(2));
}

#[test]
fn ctl_commands_survive_frozen_member() {
    compare(three_members(), &[], &[], |cluster| {
        cluster.signal(2, libc::SIGSTOP);
        // If the frozen member was the leader, writes may fail until the others have elected a new one.
        let get =
            || crate::members::etcdctl_at(&cluster.members[0].client.to_string(), &["get", "k"]);
        assert!(tool("etcdctl").is_none() || within(TIMEOUT, || get().is_ok()));
    });
}

#[test]
fn ctl_commands_skip_learner_endpoint() {
    let mut cluster = three_members();
    let learner = cluster.add_learner(0, None);
    cluster.run(learner);
    compare(cluster, &[], &[], |_| {});
}

#[test]
fn ctl_skips_endpoint_without_leader() {
    let mut cluster = Cluster::start_direct(2, &[]);
    cluster.kill(1);
    let leaderless = || crate::block_on(cluster.status(0)).is_some_and(|it| it.leader == 0);
    assert!(within(TIMEOUT, leaderless));
    let other = Server::start(Kind::Ringd, &[]);
    let endpoints = format!("{},{}", cluster.members[0].client, other.endpoint());
    let mut put = Command::new(Kind::Ringd.binary().expect("the binary under test"));
    put.args(["ctl", "--endpoints", &endpoints, "put", "k", "v"]);
    // Retry, because the member still expects a new leader for one election timeout.
    assert!(within(TIMEOUT / 2, || put.output().expect("it runs").status.success()));
}

//! Runs `ringd bench` against a server, and follows its progress.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use ringd::bench::Report;
use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;
use crate::server::Server;

pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub fn status(server: &Server) -> pb::StatusResponse {
    block_on(async {
        let client = Client::connect(server.client).await;
        client.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await.message()
    })
}

pub fn revision(server: &Server) -> i64 {
    status(server).header.expect("a header").revision
}

/// A running `ringd bench` process, which is killed on drop.
pub struct Load(Child);

impl Load {
    pub fn start(words: &str) -> Load {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ringd"));
        command.arg("bench").args(words.split(' ')).args(["--quiet", "--json=-"]);
        Load(command.stdout(Stdio::piped()).spawn().expect("the load generator starts"))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Waits until the server has applied this many further puts.
    pub fn wait_for_puts(&mut self, server: &Server, puts: u64) {
        let wanted = revision(server) + puts as i64;
        while revision(server) < wanted {
            assert!(matches!(self.0.try_wait(), Ok(None)), "the load generator has ended");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Ends the load early, and returns its report.
    pub fn stop(self) -> Report {
        // SAFETY: plain call; the child has not been waited for, so the pid is its own.
        unsafe { libc::kill(self.0.id() as libc::pid_t, libc::SIGTERM) };
        self.wait()
    }

    /// Yields the report of each period of `--every`, and then that of the whole run.
    pub fn reports(&mut self) -> impl Iterator<Item = Report> {
        let output = std::io::BufReader::new(self.0.stdout.take().expect("a pipe"));
        serde_json::Deserializer::from_reader(output).into_iter().map(|it| it.expect("a report"))
    }

    pub fn wait(mut self) -> Report {
        let output = std::io::BufReader::new(self.0.stdout.take().expect("a pipe"));
        let report: Report = serde_json::from_reader(output).expect("a report");
        assert_eq!(report.failed, 0, "{:?}", report.errors);
        report
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

//! `make-mirror`: copies all keys at one revision to another cluster, then replicates every later change.
//!
//! Writes are batched into transactions. A transaction with an unknown outcome is retried. That is safe because nothing
//! else was written in between, so a duplicate has the same effect.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use prost::Message;
use prost::bytes::Bytes;

use super::Ended;
use super::context::{Context, failure, login};
use super::signals::Signals;
use crate::client::{Endpoint, Method};
use crate::ctl::args::{MakeMirror, bytes, prefix_range};
use crate::ctl::failure::{EXIT_ERROR, Failure};
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::event::EventType;
use crate::shell::client::watch::Watcher;
use crate::shell::client::{Client, Files, Settings};
use crate::shell::commands::out;
use pb::request_op::Request;

/// Number of keys to fetch from the source per request.
const PAGE_KEYS: i64 = 1_000;
/// Maximum bytes of keys and values in one transaction to the destination cluster. It is below etcd's default
/// `--max-request-bytes` of 1.5 MiB. A single write that is larger gets a transaction of its own.
const TXN_BYTES: usize = 1 << 20;
/// Interval for printing the number of copied keys, as in etcdctl.
const REPORT_PERIOD: Duration = Duration::from_secs(30);
const WATCH_PERIOD: Duration = Duration::from_millis(200);
/// How long the source or the destination may be unreachable before the command fails.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

pub fn run(mirror: &MakeMirror, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let [destination] = &mirror.args[..] else {
        return Err(Failure::arguments("make-mirror takes one destination argument"));
    };
    if mirror.no_dest_prefix && !mirror.dest_prefix.is_empty() {
        return Err(Failure::arguments(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    if mirror.max_txn_ops == 0 {
        return Err(Failure::arguments("--max-txn-ops must be at least 1"));
    }
    let context = context()?;
    let target = destination_settings(mirror, destination, context.client.settings())?;
    let prefix = bytes(&mirror.prefix);
    let new_prefix = match (mirror.no_dest_prefix, mirror.dest_prefix.is_empty()) {
        (true, _) => Bytes::new(),
        (false, true) => prefix.clone(),
        (false, false) => bytes(&mirror.dest_prefix),
    };
    let copier = Copier {
        source: context,
        target: Client::new(target),
        prefix,
        new_prefix,
        ops_max: mirror.max_txn_ops,
        batch: Vec::new(),
        batch_bytes: 0,
        copied: 0,
        reported: Instant::now(),
        bar: bar(),
        signals: Signals::listen()?,
    };
    copier.run(mirror.rev)
}

fn destination_settings(
    mirror: &MakeMirror,
    destination: &str,
    like: &Settings,
) -> Result<Settings, Failure> {
    let files = Files {
        cert: mirror.dest_cert.as_deref().map(Path::new),
        key: mirror.dest_key.as_deref().map(Path::new),
        cacert: mirror.dest_cacert.as_deref().map(Path::new),
        takes_any: false,
    };
    let has_files = files.cert.is_some() || files.key.is_some() || files.cacert.is_some();
    let prefers_tls = has_files || !mirror.dest_insecure_transport;
    crate::redact::note_login("address", destination);
    let endpoints = vec![Endpoint::parse(destination, prefers_tls).map_err(Failure::arguments)?];
    let tls = files.read(&endpoints).map_err(Failure::arguments)?;
    let login = login("", &mirror.dest_user, &mirror.dest_password, "Destination Password: ")?;
    // The destination is another cluster, so the source's server name must not apply to it.
    Ok(Settings { endpoints, tls, login, server_name: None, ..like.clone() })
}

/// Creates a progress bar that is shown only on a terminal.
fn bar() -> ProgressBar {
    use std::io::IsTerminal;
    let bar = ProgressBar::no_length();
    bar.set_draw_target(match std::io::stderr().is_terminal() {
        true => ProgressDrawTarget::stderr(),
        false => ProgressDrawTarget::hidden(),
    });
    if let Ok(style) = ProgressStyle::with_template("{msg}: {human_pos} writes, {per_sec}") {
        bar.set_style(style);
    }
    bar
}

struct Copier {
    source: Context,
    target: Client,
    prefix: Bytes,
    new_prefix: Bytes,
    ops_max: usize,
    batch: Vec<pb::RequestOp>,
    batch_bytes: usize,
    copied: u64,
    reported: Instant,
    bar: ProgressBar,
    signals: Signals,
}

impl Copier {
    fn run(mut self, from: i64) -> Ended {
        // With `--rev` above 1, the destination is assumed to have all earlier changes, so the copy is skipped.
        let revision = match from {
            ..=1 => {
                self.bar.set_message("copying");
                self.copy_all()?
            }
            from => from - 1,
        };
        self.bar.set_message("following");
        self.follow(revision)
    }

    /// Copies all keys under the mirrored prefix to the destination cluster, as of the source's current revision.
    /// Returns that revision.
    fn copy_all(&mut self) -> Result<i64, Failure> {
        let (mut key, range_end) = prefix_range(&self.prefix);
        let mut revision = 0;
        loop {
            let request = pb::RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                limit: PAGE_KEYS,
                revision,
                ..Default::default()
            };
            // Report wrong endpoints quickly, but once the copy has started, wait out a frozen member.
            let until =
                if revision == 0 { self.source.until() } else { Instant::now() + OUTAGE_TIMEOUT };
            let page = self.source.client.call(Method::Range, &request, until);
            let page: pb::RangeResponse = page.map_err(|error| failure(EXIT_ERROR, &error))?;
            // Read all further pages at the revision of the first, so that the copy is consistent.
            if revision == 0 {
                revision = page.header.map_or(0, |header| header.revision);
            }
            let Some(last) = page.kvs.last() else { break };
            // Appending a zero byte gives the smallest key after the last one.
            key = Bytes::from([&last.key[..], b"\0"].concat());
            for kv in page.kvs {
                self.put(&kv.key, kv.value)?;
            }
            if !page.more {
                break;
            }
        }
        self.flush()?;
        Ok(revision)
    }

    fn follow(mut self, revision: i64) -> Ended {
        let (key, range_end) = prefix_range(&self.prefix);
        let mut watcher = Watcher::new(self.source.client.settings().clone());
        watcher.add(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            ..Default::default()
        });
        while !self.signals.received() {
            let updates = watcher.next(Instant::now() + WATCH_PERIOD);
            for updates in updates.map_err(|error| failure(EXIT_ERROR, &error))? {
                let response = updates.response;
                if response.canceled {
                    self.bar.finish_and_clear();
                    let mut text = response.cancel_reason;
                    if text.is_empty() && response.compact_revision != 0 {
                        text = "etcdserver: mvcc: required revision has been compacted".to_owned();
                    }
                    return Err(Failure::error(text)
                        .with_hint("changes are missing: copy everything anew, without --rev"));
                }
                // Keep the writes of one source transaction together, as far as `--max-txn-ops` allows. Revisions must
                // not share a transaction, because etcd rejects one that writes a key twice.
                let mut written_at = 0;
                for event in response.events {
                    let kind = event.r#type();
                    let Some(kv) = event.kv else { continue };
                    if kv.mod_revision != written_at {
                        self.flush()?;
                        written_at = kv.mod_revision;
                    }
                    match kind {
                        EventType::Put => self.put(&kv.key, kv.value)?,
                        EventType::Delete => self.delete(&kv.key)?,
                    }
                }
                self.flush()?;
            }
            if let Some(loss) = watcher.take_loss() {
                self.bar.suspend(|| eprintln!("warning: source: {loss}"));
            }
            self.report();
        }
        self.bar.finish_and_clear();
        Ok(ExitCode::from(EXIT_ERROR))
    }

    fn new_key(&self, key: &[u8]) -> Bytes {
        let rest = key.strip_prefix(&self.prefix[..]).unwrap_or(key);
        [&self.new_prefix[..], rest].concat().into()
    }

    fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), Failure> {
        let bytes = key.len() + value.len();
        let put = pb::PutRequest { key: self.new_key(key), value, ..Default::default() };
        self.write(Request::RequestPut(put), bytes)
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Failure> {
        let delete = pb::DeleteRangeRequest { key: self.new_key(key), ..Default::default() };
        self.write(Request::RequestDeleteRange(delete), key.len())
    }

    fn write(&mut self, request: Request, bytes: usize) -> Result<(), Failure> {
        if self.batch.len() >= self.ops_max || self.batch_bytes + bytes > TXN_BYTES {
            self.flush()?;
        }
        self.batch.push(pb::RequestOp { request: Some(request) });
        self.batch_bytes += bytes;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let success = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        if success.is_empty() {
            return Ok(());
        }
        let written = success.len() as u64;
        let request = pb::TxnRequest { success, ..Default::default() };
        let until = Instant::now() + OUTAGE_TIMEOUT;
        loop {
            let result = self.target.call::<pb::TxnResponse>(Method::Txn, &request, until);
            match result {
                Ok(_) => break,
                Err(error) if error.is_unavailable() && !self.signals.received() => {
                    let size = request.encoded_len();
                    self.bar.suspend(|| {
                        eprintln!("warning: destination: {error}; {size} bytes are sent again");
                    });
                    std::thread::sleep(WATCH_PERIOD);
                }
                Err(error) => {
                    self.bar.finish_and_clear();
                    let mut failure = failure(EXIT_ERROR, &error);
                    failure.hint = failure.hint.map(|hint| format!("destination: {hint}"));
                    return Err(failure);
                }
            }
        }
        self.copied += written;
        self.bar.set_position(self.copied);
        self.report();
        Ok(())
    }

    fn report(&mut self) {
        if self.reported.elapsed() >= REPORT_PERIOD {
            self.reported = Instant::now();
            let copied = self.copied;
            self.bar.suspend(|| out::print(format!("{copied}\n")));
        }
    }
}

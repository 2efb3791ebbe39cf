//! The `watch` command: one watch from the command line or, in interactive mode, one per line of standard input.

use std::ffi::OsString;
use std::io::BufRead;
use std::os::unix::ffi::OsStringExt;
use std::process::Command;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use super::Ended;
use super::context::{Context, failure};
use crate::ctl::args::{Watch, read_watch};
use crate::ctl::failure::{EXIT_ARGUMENTS, EXIT_ERROR, EXIT_INTERRUPTED, Failure};
use crate::ctl::hint;
use crate::ctl::print::{CommandResult, Format};
use crate::ctl::quote::{arguments, quote};
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::event::EventType;
use crate::shell::client::watch::{WatchUpdate, Watcher};
use crate::shell::commands::out;

/// How often `watch --interactive` checks standard input for new commands while no watch events arrive.
const LINES_PERIOD: Duration = Duration::from_millis(50);
const EVENTS_PERIOD: Duration = Duration::from_secs(1);

pub fn run(watch: &Watch, context: impl FnOnce() -> Result<Context, Failure>) -> Ended {
    let env = from_environment()?;
    let first = match watch.interactive {
        true => None,
        false => Some(watch.request(&env)?),
    };
    let context = context()?;
    let mut watcher = Watcher::new(context.client.settings().clone());
    let mut running = Running { context, commands: Vec::new(), reported_loss: String::new() };
    let Some(create) = first else { return interactive(running, watcher, &env) };
    running.add(&mut watcher, create, watch.exec.clone());
    while !watcher.has_ended() {
        running.step(&mut watcher, EVENTS_PERIOD)?;
    }
    Err(Failure::new(EXIT_INTERRUPTED, "watch is canceled by the server"))
}

/// The default key and range end from `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`.
fn from_environment() -> Result<Vec<OsString>, Failure> {
    let of = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let (key, end) = (of("ETCDCTL_WATCH_KEY"), of("ETCDCTL_WATCH_RANGE_END"));
    if let (None, Some(end)) = (&key, &end) {
        let end = quote(end.as_encoded_bytes());
        let text = format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end}");
        return Err(Failure::arguments(text));
    }
    Ok([key, end].into_iter().flatten().collect())
}

/// Interactive mode: reads commands from standard input while the existing watches keep running.
fn interactive(mut running: Running, mut watcher: Watcher, env: &[OsString]) -> Ended {
    let lines = read_lines();
    loop {
        match lines.try_recv() {
            Ok(Ok(line)) => running.handle_line(&mut watcher, &line, env)?,
            Ok(Err(why)) => {
                return Err(Failure::input(format!("error reading watch request line: {why}")));
            }
            Err(TryRecvError::Disconnected) => return Err(Failure::input("EOF")),
            // `has_ended` is also true before the first watch, when there is nothing to connect for.
            Err(TryRecvError::Empty) if watcher.has_ended() => std::thread::sleep(LINES_PERIOD),
            Err(TryRecvError::Empty) => running.step(&mut watcher, LINES_PERIOD)?,
        }
    }
}

fn read_lines() -> Receiver<Result<String, String>> {
    // Reading standard input blocks, so a thread does it while this one receives events.
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            if sender.send(line.map_err(|error| error.to_string())).is_err() {
                return;
            }
        }
        let _ = sender.send(Err("EOF".to_owned()));
    });
    lines
}

struct Running {
    context: Context,
    /// For each watch, the command to run on every event. Empty if there is none.
    commands: Vec<Vec<OsString>>,
    /// The last connection error that was printed, so that repeated failures are reported only once.
    reported_loss: String,
}

impl Running {
    fn add(&mut self, watcher: &mut Watcher, create: pb::WatchCreateRequest, exec: Vec<OsString>) {
        watcher.add(create);
        self.commands.push(exec);
    }

    fn handle_line(
        &mut self,
        watcher: &mut Watcher,
        line: &str,
        env: &[OsString],
    ) -> Result<(), Failure> {
        let words = arguments(line).unwrap_or_default();
        match words.first().map(Vec::as_slice) {
            None => eprintln!("Invalid command: {line} (watch and progress supported)"),
            Some(b"progress") => watcher.request_progress(),
            Some(b"watch") if words.len() < 2 && env.is_empty() => {
                eprintln!("Invalid command {line} (command type or key is not provided)");
            }
            Some(b"watch") => {
                let words = words.into_iter().skip(1).map(OsString::from_vec).collect();
                let watch = read_watch(words)
                    .map_err(|failure| Failure { code: EXIT_ARGUMENTS, ..failure })?;
                self.add(watcher, watch.request(env)?, watch.exec);
            }
            Some(_) => eprintln!("Invalid command {line} (only support watch)"),
        }
        Ok(())
    }

    /// Waits up to `period` for responses, prints them, and runs the watches' commands.
    fn step(&mut self, watcher: &mut Watcher, period: Duration) -> Result<(), Failure> {
        let updates = watcher.next(Instant::now() + period);
        for WatchUpdate { watch, response } in
            updates.map_err(|error| failure(EXIT_ERROR, &error))?
        {
            self.reported_loss.clear();
            self.show(&response)?;
            self.execute(watch, &response);
        }
        if let Some(loss) = watcher.take_loss().filter(|loss| *loss != self.reported_loss) {
            eprintln!("warning: {loss}; watching goes on as soon as a member can be reached");
            self.reported_loss = loss;
        }
        Ok(())
    }

    fn show(&self, response: &pb::WatchResponse) -> Result<(), Failure> {
        if response.canceled {
            let reason = match (response.compact_revision, response.cancel_reason.as_str()) {
                (0, "") => "etcdserver: mvcc: required revision is a future revision",
                (_, "") => "etcdserver: mvcc: required revision has been compacted",
                (_, reason) => reason,
            };
            eprintln!("watch was canceled ({reason})");
            match response.compact_revision {
                oldest if oldest != 0 && response.cancel_reason.is_empty() => {
                    eprintln!("hint: the oldest revision that is left is {oldest}: --rev={oldest}")
                }
                _ => hint::after(reason).into_iter().for_each(|hint| eprintln!("hint: {hint}")),
            }
        } else if response.events.is_empty() {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            out::print(format!("progress notify: {revision}\n"));
        }
        if self.context.printer.format == Format::Simple && response.events.is_empty() {
            return Ok(());
        }
        self.context.show(&CommandResult::Watch(response))
    }

    /// Runs the external program that the user gave for the watch with index `watch`, once for each event in
    /// `response`. Exits the process if the program fails.
    fn execute(&self, watch: usize, response: &pb::WatchResponse) {
        let Some([program, args @ ..]) = self.commands.get(watch).map(Vec::as_slice) else {
            return;
        };
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        for event in &response.events {
            let kind = match event.r#type() {
                EventType::Put => "PUT",
                EventType::Delete => "DELETE",
            };
            let kv = event.kv.clone().unwrap_or_default();
            let status = Command::new(program)
                .args(args)
                .env("ETCD_WATCH_REVISION", revision.to_string())
                .env("ETCD_WATCH_EVENT_TYPE", quote(kind.as_bytes()))
                .env("ETCD_WATCH_KEY", quote(&kv.key))
                .env("ETCD_WATCH_VALUE", quote(&kv.value))
                .stdin(std::process::Stdio::null())
                .status();
            let why = match status {
                Ok(status) if status.success() => continue,
                Ok(status) => status.to_string().replace("exit status: ", "exit status "),
                Err(error) => error.to_string(),
            };
            let words = self.commands[watch].iter().map(|word| quote(word.as_encoded_bytes()));
            eprintln!("command [{}] error ({why})", words.collect::<Vec<_>>().join(" "));
            std::process::exit(i32::from(EXIT_ERROR));
        }
    }
}

//! Reads the log lines of the simulated members. It notes those that tell a person what to do, and prints all on request.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::{Debug, Write};

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    /// The time of the event that is being handled, and its host.
    pub static CURRENT: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    /// For each host and line with a remedy: when it was last logged.
    static REMEDIES_US: RefCell<BTreeMap<(u64, String), u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// A message with one of these tells a person what to do.
const REMEDIES: [&str; 11] = [
    " remedy=",
    "restore a backup",
    "make room",
    "replace it with",
    "remove the member, and add it again",
    "give --ringd-restore-backup",
    "give its ID in --ringd-restore-backup",
    "its own --name",
    "waiting for exactly",
    "make --ringd-peers lead to it",
    "to have the same --ringd-cluster-size",
];

pub fn has_remedy(message: &str) -> bool {
    REMEDIES.iter().any(|remedy| message.contains(remedy))
}

/// When `host` has last logged a remedy that contains `text`.
pub fn last_remedy_us(host: u64, text: &str) -> Option<u64> {
    REMEDIES_US.with_borrow(|remedies| {
        let meant = remedies.iter().filter(|((by, line), _)| *by == host && line.contains(text));
        meant.map(|(_, us)| *us).max()
    })
}

/// Reads the log lines of this thread, until the guard is dropped. With `SIM_LOG`, each is printed with its time and host.
pub fn read() -> DefaultGuard {
    REMEDIES_US.with_borrow_mut(BTreeMap::clear);
    tracing::subscriber::set_default(Reader { prints: std::env::var_os("SIM_LOG").is_some() })
}

struct Reader {
    prints: bool,
}

impl Subscriber for Reader {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && (self.prints || *metadata.level() <= Level::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        let (now_us, host) = CURRENT.get();
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        if *event.metadata().level() <= Level::WARN && has_remedy(&line) {
            REMEDIES_US.with_borrow_mut(|remedies| remedies.insert((host, line.clone()), now_us));
        }
        if self.prints {
            println!("{:8.3} host {host} logs:{line}", now_us as f64 / 1e6);
        }
    }

    // Spans are not enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

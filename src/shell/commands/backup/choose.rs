//! Chooses a timeline and a moment from the flags. Where the flags leave a doubt, the command stops.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use super::archive::Archive;
use super::list;
use crate::archive::ranges::RangeId;
use crate::archive::selection::{Refusal, Request, Selected, select};
use crate::archive::{Catalog, Chain, IDLE_INTERVAL_MS, Target, Timeline, moment};

/// A successor continues the archive within this time after the orderly stop of a leader.
const HANDOVER_MS: u64 = 5_000;
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Args)]
pub struct Access {
    /// File with the age secret key, if the archive is encrypted; may be repeated
    #[arg(long, short = 'i', value_name = "FILE")]
    pub identity: Vec<PathBuf>,
    /// The timeline, or the beginning of its ID, if the archive has several
    #[arg(long, value_name = "ID")]
    pub timeline: Option<String>,
}

#[derive(Debug, Default, Args)]
pub struct Moment {
    /// A time such as 2026-12-24T14:05:00Z, "2026-12-24 14:05" (local time), "10m ago" or "now"
    #[arg(long, group = "to", value_name = "TIME")]
    pub to_time: Option<String>,
    /// The moment right after the write that made this revision
    #[arg(long, group = "to", value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    pub to_revision: Option<i64>,
    /// The moment after this log entry, as an earlier run has printed it
    #[arg(long, group = "to", value_name = "INDEX")]
    pub to_index: Option<u64>,
    /// The range as `ringd backup list` numbers it, if several have the moment
    #[arg(long, value_name = "NUMBER")]
    pub range: Option<usize>,
    /// The range with this ID, which stays valid while clusters write. It overrides --range
    #[arg(long, value_name = "ID")]
    pub range_id: Option<RangeId>,
    /// Restore the time by the leader's clock even if that clock may have been wrong
    #[arg(long, requires = "to_time")]
    pub trust_clock: bool,
}

/// Formats a Unix time in the local zone.
pub fn show(ms: u64) -> String {
    moment::show(ms, &TimeZone::system())
}

pub fn now_ms() -> u64 {
    moment::unix_ms(&ZonedDateTime::now())
}

/// Reads the value of `flag`, and prints how it was understood.
pub fn time(flag: &str, text: &str) -> Result<u64, String> {
    let time =
        moment::parse(text, &ZonedDateTime::now()).map_err(|error| format!("{flag}: {error}"))?;
    let (ms, zone) = (moment::unix_ms(&time), time.time_zone());
    let name = zone.iana_name().map_or_else(|| time.strftime("%Z").to_string(), str::to_owned);
    eprintln!("{text:?} is {} in the time zone {name}", moment::show(ms, zone));
    Ok(ms)
}

impl Access {
    /// An unset shell variable gives an empty `--timeline`.
    pub fn names_timeline(&self) -> bool {
        self.timeline.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// The timelines that `--timeline` allows; at least one.
    pub fn timelines<'a>(&self, catalog: &'a Catalog) -> Result<Vec<&'a Timeline>, String> {
        let wanted = self.timeline.as_deref().unwrap_or_default().to_lowercase();
        let all = catalog.timelines().iter();
        let found: Vec<_> =
            all.filter(|it| format!("{:016x}", it.id()).starts_with(&wanted)).collect();
        if found.is_empty() {
            return Err(format!(
                "there is no timeline {wanted}\n{}",
                list::text(catalog.timelines())
            ));
        }
        Ok(found)
    }
}

/// Fails unless there is exactly one of `timelines`. Guessing could restore another cluster, or an empty one.
pub fn only<'a>(timelines: &[&'a Timeline]) -> Result<&'a Timeline, String> {
    match timelines {
        [only] => Ok(only),
        _ => {
            let all = list::text(timelines.iter().copied());
            Err(format!("the archive has several timelines; choose one with --timeline\n{all}"))
        }
    }
}

impl Moment {
    pub fn names_range(&self) -> bool {
        self.range.is_some() || self.range_id.is_some()
    }

    /// Whether only its number names the range.
    pub fn numbers_range(&self) -> bool {
        self.range.is_some() && self.range_id.is_none()
    }

    /// Returns the target, and prints how a time was understood.
    pub fn target(&self) -> Result<Target, String> {
        match (&self.to_time, self.to_index) {
            (Some(text), _) => time("--to-time", text).map(Target::Time),
            (_, Some(index)) => Ok(Target::Index(index)),
            _ => Ok(self.to_revision.map_or(Target::Latest, Target::Revision)),
        }
    }

    /// Chooses the chain and the objects that restore `target` in `timeline`. It waits for a time that a running cluster is
    /// about to record.
    pub fn select(
        &self,
        archive: &mut Archive,
        timeline: &Timeline,
        target: Target,
    ) -> Result<Selected, String> {
        let request = Request {
            target,
            range: self.range,
            range_id: self.range_id,
            trusts_clock: self.trust_clock,
        };
        let (mut listed, mut deadline) = (Catalog::default(), None);
        loop {
            let timeline =
                listed.timelines().iter().find(|it| it.id() == timeline.id()).unwrap_or(timeline);
            let wait_ms = wait_ms(timeline, target);
            let mut may_wait = || {
                wait_ms > 0
                    && Instant::now()
                        < *deadline.get_or_insert_with(|| {
                            eprintln!(
                                "waiting up to {} s for the cluster to record this time",
                                wait_ms.div_ceil(1_000)
                            );
                            // The next annotation may end just before the time.
                            Instant::now() + Duration::from_millis(wait_ms + IDLE_INTERVAL_MS)
                        })
            };
            match archive.read(|source| select(source, timeline, request, &ZonedDateTime::now())) {
                Ok(selected) => {
                    selected.warning.iter().chain(&selected.notes).for_each(|it| archive.warn(it));
                    return Ok(selected);
                }
                // The numbers of the ranges can change with a new listing.
                Err(Refusal::NotYet(_)) if !self.numbers_range() && may_wait() => {
                    std::thread::sleep(POLL_INTERVAL)
                }
                Err(Refusal::NotYet(why) | Refusal::Ranges(why)) => {
                    return Err(format!("{why}\n{}", list::text([timeline])));
                }
                Err(Refusal::Other(why)) => return Err(why),
            }
            listed = archive.list()?;
        }
    }
}

/// The time within which a running cluster would extend `timeline` towards `target`.
fn wait_ms(timeline: &Timeline, target: Target) -> u64 {
    let Target::Time(ms) = target else { return 0 };
    let limit_ms = |chain: &Chain| {
        let pause_ms = HANDOVER_MS + if chain.has_stopped() { 0 } else { IDLE_INTERVAL_MS };
        chain.last_ms().saturating_add(pause_ms)
    };
    let last_ms = timeline.chains().iter().map(limit_ms).max().filter(|_| ms <= now_ms());
    // A wrong clock can leave a range that ends in the future.
    last_ms.map_or(0, |ms| ms.saturating_sub(now_ms()).min(HANDOVER_MS + IDLE_INTERVAL_MS))
}

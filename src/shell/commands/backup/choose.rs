//! Chooses a timeline and a moment from the flags. Where the flags leave a doubt, the command stops.

use std::path::PathBuf;

use clap::Args;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use super::archive::Archive;
use super::list;
use crate::archive::{Catalog, Chain, Choice, Plan, Target, Timeline, moment};

#[derive(Debug, Args)]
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
    /// A time such as 2026-12-24T14:05:00Z, "2026-12-24 14:05" (local time) or "10m ago"
    #[arg(long, group = "to", value_name = "TIME")]
    pub to_time: Option<String>,
    /// The moment right after the write that made this revision
    #[arg(long, group = "to", value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    pub to_revision: Option<i64>,
    /// The range as `ringd backup list` numbers it, if several have the moment
    #[arg(long, value_name = "NUMBER")]
    pub range: Option<usize>,
}

/// Formats a Unix time in the local zone.
pub fn show(ms: u64) -> String {
    moment::show(ms, &TimeZone::system())
}

impl Access {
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
    /// Returns the target, and prints how a time was understood.
    pub fn target(&self) -> Result<Target, String> {
        let Some(text) = &self.to_time else {
            return Ok(self.to_revision.map_or(Target::Latest, Target::Revision));
        };
        let time = moment::parse(text, &ZonedDateTime::now())
            .map_err(|error| format!("--to-time: {error}"))?;
        let (ms, zone) = (moment::unix_ms(&time), time.time_zone());
        let name = zone.iana_name().map_or_else(|| time.strftime("%Z").to_string(), str::to_owned);
        eprintln!("{text:?} is {} in the time zone {name}", moment::show(ms, zone));
        Ok(Target::Time(ms))
    }

    /// Chooses the chain and the objects that restore `target` in `timeline`.
    pub fn plan(
        &self,
        archive: &mut Archive,
        timeline: &Timeline,
        target: Target,
    ) -> Result<(Chain, Plan), String> {
        let mut chains = timeline.chains();
        let stranded = timeline.stranded(&chains);
        if let Some(number) = self.range {
            chains = chains
                .into_iter()
                .zip(1..)
                .filter(|(_, it)| *it == number)
                .map(|(it, _)| it)
                .collect();
        }
        let refuse = |why: String| Err(format!("{why}\n{}", list::text([timeline])));
        let (chain, plan) = match archive.choose(&chains, target)? {
            Choice::One(at, plan) => (chains.swap_remove(at), *plan),
            Choice::None => return refuse(why_not(&chains, target)),
            Choice::Rivals(a, b) => {
                return refuse(format!(
                    "ranges {} and {} have different writes, as after a start from a copy of a data directory, or \
                     with a wrong clock; choose one with --range",
                    a + 1,
                    b + 1
                ));
            }
        };
        // The chain's times may be from a clock that was ahead. With `--range`, the other writes are known to be wrong.
        let later = (stranded.iter()).find(|run| {
            run.last.last_ms >= chain.last_ms() || (self.range.is_none() && run.goes_beyond(&chain))
        });
        if let Some(run) = later.filter(|_| target == Target::Latest) {
            let (missing, end, index) = (run.missing(), show(run.last.last_ms), chain.last_index());
            return Err(format!(
                "the archive has entries until {end}, but the object {missing} before them is missing\n\
                 To restore the last state that is complete, that of {}, add --to-index {index}.",
                show(chain.last_ms())
            ));
        }
        Ok((chain, plan))
    }
}

fn why_not(chains: &[Chain], target: Target) -> String {
    match (target, chains.last()) {
        (_, None) => "there is no such range, or no complete snapshot".to_owned(),
        (Target::Time(ms), Some(last)) if ms > last.last_ms() => format!(
            "the archive ends at {}, and does not tell whether the cluster was idle or not backed up since; \
             choose that time or an earlier one",
            show(last.last_ms())
        ),
        _ => "this moment is in no range that can be restored".to_owned(),
    }
}

//! Reads times as people type them, and shows them with their zone.

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};

const FORMS: &str = "write it like 2026-12-24T14:05:00Z, \"2026-12-24 14:05\" or \"10m ago\"";

/// Parses a time. One without a zone or a date is in those of `now`.
pub(crate) fn parse(text: &str, now: &ZonedDateTime) -> Result<ZonedDateTime, String> {
    let text = text.trim();
    let unknown = || format!("{text:?} is not a time; {FORMS}");
    let lower = text.to_ascii_lowercase();
    if lower == "now" {
        return Ok(now.clone());
    }
    if let Some(length) = lower.strip_suffix("ago") {
        let span: Span = length.trim().parse().map_err(|_| unknown())?;
        return now.checked_sub(span.abs()).map_err(|_| unknown());
    }
    if let Ok(zoned) = text.parse::<ZonedDateTime>() {
        return Ok(zoned);
    }
    // A zone may follow after a space, as `date` and Go print it: "14:05 UTC", "14:05 +0100 CET", "14:05 Europe/Rome".
    let mut words: Vec<&str> = text.split_whitespace().collect();
    let mut zone = now.time_zone().clone();
    let name = words.pop_if(|word| word.starts_with(char::is_alphabetic));
    let offset = words.pop_if(|word| word.starts_with(['+', '-'])).unwrap_or_default();
    if name.is_some_and(|name| ["am", "pm"].contains(&name.to_ascii_lowercase().as_str())) {
        return Err(format!("use the 24-hour clock; {FORMS}"));
    }
    // ISO 8601 has two digits for the hour, and no Z after a time without a date.
    let padded = words.iter().map(|word| {
        if word.find(':') == Some(1) { format!("0{word}") } else { (*word).to_owned() }
    });
    let civil = padded.collect::<Vec<_>>().join(" ");
    let (civil, name) = match civil.strip_suffix(['Z', 'z']) {
        Some(utc) => (utc.to_owned(), Some("UTC")),
        None => (civil, name),
    };
    if let Ok(exact) = format!("{civil}{offset}").parse::<Timestamp>() {
        return Ok(exact.to_zoned_datetime(zone));
    }
    if let Some(name) = name {
        zone = match name.to_ascii_uppercase().as_str() {
            "Z" | "UTC" | "GMT" => TimeZone::UTC,
            // Abbreviations such as CET name a fixed offset for people, but a region in the database.
            _ if !name.contains('/') => return Err(format!("{name:?} is ambiguous; {FORMS}")),
            _ => TimeZone::get(name).map_err(|_| format!("the time zone {name:?} is unknown"))?,
        };
    }
    // Without separators, a number could be a revision, a Unix time or a date.
    let civil = match (civil.parse::<DateTime>(), civil.parse::<Time>()) {
        _ if !offset.is_empty() || !civil.contains([':', '-']) => return Err(unknown()),
        (Ok(civil), _) => civil,
        // `Time` would also accept and drop an offset.
        (_, Ok(time)) if !civil.contains(['+', '-']) => {
            now.with_time_zone(zone.clone()).date().to_datetime(time)
        }
        _ => return Err(unknown()),
    };
    zone.to_ambiguous_zoned_datetime(civil).unambiguous().map_err(|_| {
        format!(
            "{text:?} is skipped or repeated when the clocks change; add an offset such as +01:00"
        )
    })
}

/// Whether `text` means another time whenever it is read.
pub(crate) fn is_relative(text: &str) -> bool {
    text.trim().to_ascii_lowercase().ends_with("ago")
}

/// Parses a length of time, such as `90s` or `1d12h`.
pub(crate) fn parse_length_ms(text: &str) -> Result<u64, &'static str> {
    let start = Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC);
    let end = text.trim().parse::<Span>().ok().and_then(|span| start.checked_add(span).ok());
    end.map(|end| unix_ms(&end)).filter(|ms| *ms > 0).ok_or("write it like 90s, 10m or 2d")
}

/// The Unix time in milliseconds; 0 for a time before 1970.
pub(crate) fn unix_ms(time: &ZonedDateTime) -> u64 {
    time.timestamp().as_millisecond().try_into().unwrap_or(0)
}

/// Formats a Unix time as RFC 3339 in `zone`. [`parse`] reads it back exactly.
pub(crate) fn show(unix_ms: u64, zone: &TimeZone) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let time = time.unwrap_or(Timestamp::MAX).to_zoned_datetime(zone.clone());
    time.strftime("%Y-%m-%dT%H:%M:%S%.3f%:z").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-12-24T14:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone);
        parse(text, &now).map(|time| show(unix_ms(&time), &TimeZone::UTC))
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for (text, expected) in [
            ("2026-12-24T13:05:00Z", "24T13:05:00.000"),
            ("2026-12-24t13:05:00.25z", "24T13:05:00.250"),
            ("2026-12-24T14:05:00.123+01:00", "24T13:05:00.123"),
            (" 2026-12-24  14:05 ", "24T13:05:00.000"),
            ("2026-12-24 14:05:07 UTC", "24T14:05:07.000"),
            ("2026-12-24 14:05:07 -0500 EST", "24T19:05:07.000"),
            ("2026-12-24", "23T23:00:00.000"),
            ("14:05", "24T13:05:00.000"),
            ("9:05Z", "24T09:05:00.000"),
            ("2026-12-24 2:05", "24T01:05:00.000"),
            ("Now", "24T14:00:00.000"),
            ("10m ago", "24T13:50:00.000"),
            ("1h30m ago", "24T12:30:00.000"),
            ("2 Days ago", "22T14:00:00.000"),
        ] {
            assert_eq!(read(text), Ok(format!("2026-12-{expected}+00:00")), "{text}");
        }
    }

    #[test]
    fn unclear_times_are_refused() {
        let clock_changes = ["2026-10-25 02:30", "2026-03-29 02:30"];
        let others = [
            "",
            "ago",
            "10m",
            "1405",
            "1798120800",
            "12/11/2026",
            "14:05 CET",
            "2026-12-24 02:05 +0100 PM",
            "14:05+05:00",
        ];
        for text in clock_changes.iter().chain(&others) {
            assert!(read(text).is_err(), "{text}: {:?}", read(text));
        }
    }
}

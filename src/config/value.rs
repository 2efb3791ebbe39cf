//! The types of flag values, parsed with the syntax of Go's `flag` and `time` packages.

use std::time::Duration;

use super::url::Url;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A boolean, given as the bare flag or with `=true` or `=false`. It never consumes the next argument.
    Bool,
    Uint,
    Int,
    /// An unsigned integer of at most 32 bits.
    Uint32,
    Duration,
    Text,
    /// A comma-separated list of URLs, possibly empty.
    Urls,
    OneOf(&'static [&'static str]),
    /// The flag takes any text, but only the listed words have a meaning, such as `basic` and `extensive` for
    /// `--metrics`.
    Words(&'static [&'static str]),
}

/// A parsed flag value. Different spellings of the same value compare equal.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Bool(bool),
    Uint(u64),
    Int(i64),
    /// A duration in nanoseconds. It is signed, like Go's durations.
    Duration(i64),
    Text(String),
    Urls(Vec<Url>),
}

impl Kind {
    /// Parses `text` as a value of this type. The error describes the violated rule.
    pub fn read(self, text: &str) -> Result<Value, String> {
        match self {
            Kind::Bool => read_bool(text).map(Value::Bool),
            Kind::Uint => read_uint(text, u64::MAX).map(Value::Uint),
            Kind::Uint32 => read_uint(text, u32::MAX.into()).map(Value::Uint),
            Kind::Int => read_int(text).map(Value::Int),
            Kind::Duration => read_duration(text).map(Value::Duration),
            Kind::Text | Kind::Words(_) => Ok(Value::Text(text.to_owned())),
            Kind::Urls => read_urls(text).map(Value::Urls),
            Kind::OneOf(names) if names.contains(&text) => Ok(Value::Text(text.to_owned())),
            Kind::OneOf(names) => Err(format!("must be one of {}", names.join(", "))),
        }
    }
}

fn read_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("must be true or false".to_owned()),
    }
}

fn read_uint(text: &str, max: u64) -> Result<u64, String> {
    digits(text)
        .filter(|&n| n <= u128::from(max))
        .and_then(|n| u64::try_from(n).ok())
        .ok_or_else(|| format!("must be a whole number from 0 to {max}"))
}

fn read_int(text: &str) -> Result<i64, String> {
    let (negative, rest) = sign(text);
    digits(rest)
        .and_then(|n| i128::try_from(n).ok())
        .map(|n| if negative { -n } else { n })
        .and_then(|n| i64::try_from(n).ok())
        .ok_or_else(|| format!("must be a whole number from {} to {}", i64::MIN, i64::MAX))
}

fn sign(text: &str) -> (bool, &str) {
    match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    }
}

/// Parses an unsigned integer in Go's syntax: decimal, or with the prefix `0x`, `0o`, `0b` or `0` (octal). A single
/// underscore is allowed between two digits and after the prefix.
fn digits(text: &str) -> Option<u128> {
    let lower = text.to_ascii_lowercase();
    let (radix, body) = match lower.get(..2) {
        Some("0x") => (16, &lower[2..]),
        Some("0o") => (8, &lower[2..]),
        Some("0b") => (2, &lower[2..]),
        Some(two) if two.starts_with('0') => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    let prefixed = radix != 10;
    // `from_str_radix` would accept a sign, even after a prefix.
    if body.starts_with(['+', '-']) || (!prefixed && body.starts_with('_')) {
        return None;
    }
    if body.ends_with('_') || body.contains("__") {
        return None;
    }
    u128::from_str_radix(&body.replace('_', ""), radix).ok()
}

/// Parses a Go duration such as `1h30m`, `1.5s`, `-10ms` or `0` into nanoseconds.
pub fn read_duration(text: &str) -> Result<i64, String> {
    const RULE: &str = "must be a duration such as 100ms, 10s or 1h30m";
    let (negative, mut rest) = sign(text);
    // Zero is the only duration that needs no unit.
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(RULE.to_owned());
    }
    // Sum in 128 bits and check the range after applying the sign, so that `i64::MIN` is accepted.
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, tail) = rest.split_at(end);
        let end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(end);
        let Some(unit_ns) = unit_ns(unit) else {
            let what = if unit.is_empty() {
                "missing unit".into()
            } else {
                format!("unknown unit {unit:?}")
            };
            return Err(format!("{RULE} ({what})"));
        };
        total = nanoseconds(number, unit_ns).and_then(|n| total.checked_add(n)).ok_or(RULE)?;
        rest = tail;
    }
    i64::try_from(if negative { -total } else { total }).map_err(|_| format!("{RULE} (too long)"))
}

fn unit_ns(unit: &str) -> Option<i128> {
    Some(match unit {
        "ns" => 1,
        // Go accepts both the micro sign and the Greek letter mu.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => return None,
    })
}

/// Multiplies the decimal `number` by `unit_ns`, truncating fractions of a nanosecond.
fn nanoseconds(number: &str, unit_ns: i128) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return None;
    }
    // Digits after the 18th are worth less than a nanosecond, even if the unit is hours.
    let fraction = fraction.get(..18).unwrap_or(fraction);
    let part = |s: &str| if s.is_empty() { Some(0) } else { s.parse::<i128>().ok() };
    let scale = 10i128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let whole = part(whole)?.checked_mul(unit_ns)?;
    whole.checked_add(part(fraction)?.checked_mul(unit_ns)? / scale)
}

fn read_urls(text: &str) -> Result<Vec<Url>, String> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let mut urls = text.split(',').map(Url::parse).collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    urls.dedup();
    Ok(urls)
}

/// Converts nanoseconds to milliseconds, rounding up so that a positive duration never becomes zero.
pub fn ns_to_ms(ns: i64) -> u64 {
    u64::try_from(ns).unwrap_or(0).div_ceil(1_000_000)
}

/// Formats a number of milliseconds as a duration, such as `100ms`, for messages.
pub fn show_ms(ms: u64) -> String {
    format!("{:?}", Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_parse_like_go() {
        for yes in ["1", "t", "T", "true", "TRUE", "True"] {
            assert_eq!(Kind::Bool.read(yes), Ok(Value::Bool(true)), "{yes}");
        }
        for no in ["0", "f", "F", "false", "FALSE", "False"] {
            assert_eq!(Kind::Bool.read(no), Ok(Value::Bool(false)), "{no}");
        }
        for bad in ["", "yes", "tRUE", "2"] {
            assert_eq!(Kind::Bool.read(bad), Err("must be true or false".to_owned()), "{bad}");
        }
    }

    #[test]
    fn integers_accept_go_base_prefixes() {
        let good = [
            ("0", 0),
            ("42", 42),
            ("0x10", 16),
            ("0X1F", 31),
            ("0b101", 5),
            ("0o17", 15),
            ("017", 15),
            ("0x1_000", 4096),
            ("1_000", 1000),
            ("18446744073709551615", u64::MAX),
        ];
        for (text, n) in good {
            assert_eq!(Kind::Uint.read(text), Ok(Value::Uint(n)), "{text}");
        }
        for bad in [
            "",
            "-1",
            "+1",
            "1k",
            "1.5",
            " 1",
            "_1",
            "1_",
            "1__0",
            "18446744073709551616",
            "0x",
            "09",
        ] {
            assert!(Kind::Uint.read(bad).is_err(), "{bad}");
        }
        assert!(Kind::Uint32.read("4294967295").is_ok());
        assert!(Kind::Uint32.read("4294967296").is_err());
    }

    #[test]
    fn signed_integers_cover_the_i64_range() {
        for (text, n) in [("-1", -1), ("+7", 7), ("-9223372036854775808", i64::MIN)] {
            assert_eq!(Kind::Int.read(text), Ok(Value::Int(n)), "{text}");
        }
        for bad in ["--1", "-", "9223372036854775808", "x"] {
            assert!(Kind::Int.read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn durations_parse_like_go() {
        let good = [
            ("0", 0),
            ("5s", 5_000_000_000),
            ("1h30m", 5_400_000_000_000),
            ("1.5s", 1_500_000_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("-10ms", -10_000_000),
            ("+3us", 3_000),
            ("3\u{b5}s", 3_000),
            ("3\u{3bc}s", 3_000),
            ("1m0.000000001s", 60_000_000_001),
            ("9223372036854775807ns", i64::MAX),
        ];
        for (text, ns) in good {
            assert_eq!(read_duration(text), Ok(ns), "{text}");
        }
        let bad = [
            "",
            "-",
            "5",
            "s",
            ".s",
            "1..5s",
            "5 s",
            "1d",
            "10000000h",
            "9223372036854775808ns",
            "1h-1m",
        ];
        for text in bad {
            assert!(read_duration(text).is_err(), "{text}");
        }
        assert!(read_duration("5").unwrap_err().contains("missing unit"));
        assert!(read_duration("1d").unwrap_err().contains("unknown unit \"d\""));
    }

    #[test]
    fn a_duration_above_zero_never_becomes_zero_milliseconds() {
        for (ns, ms) in [(-1, 0), (0, 0), (1, 1), (1_000_000, 1), (1_000_001, 2)] {
            assert_eq!(ns_to_ms(ns), ms);
        }
    }

    #[test]
    fn lists_of_urls_are_sorted_and_without_duplicates() {
        let urls = Kind::Urls.read("http://b:2, http://a:1,http://b:2").unwrap();
        let Value::Urls(urls) = urls else { panic!("not URLs: {urls:?}") };
        let texts: Vec<_> = urls.iter().map(Url::as_str).collect();
        assert_eq!(texts, ["http://a:1", "http://b:2"]);
        assert_eq!(Kind::Urls.read(""), Ok(Value::Urls(Vec::new())));
        assert!(Kind::Urls.read("http://a:1,").is_err());
    }
}

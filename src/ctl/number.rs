//! Parses and formats numbers and durations as Go does, with the same error messages as etcdctl.

use std::time::Duration;

/// Parses a signed integer like Go's `strconv.ParseInt`.
pub fn integer(text: &str, radix: u32) -> Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| complaint("ParseInt", text, error.kind()))
}

/// Parses an unsigned integer, such as a member ID, like Go's `strconv.ParseUint`.
pub fn unsigned(text: &str, radix: u32) -> Result<u64, String> {
    // Rust accepts a leading `+` and Go does not. An empty text produces the same "invalid syntax".
    let signed = text.starts_with(['+', '-']);
    let number = u64::from_str_radix(if signed { "" } else { text }, radix);
    number.map_err(|error| complaint("ParseUint", text, error.kind()))
}

fn complaint(function: &str, text: &str, kind: &std::num::IntErrorKind) -> String {
    let why = match kind {
        std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => {
            "value out of range"
        }
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {text:?}: {why}")
}

/// Formats a duration as Go does: `1.234567ms`, `2m3.5s`.
pub fn duration(duration: Duration) -> String {
    let ns = duration.as_nanos();
    let part = |unit: u128| {
        let (whole, rest) = (ns / unit, ns % unit);
        let digits = unit.ilog10() as usize;
        let fraction = format!("{rest:0digits$}");
        match fraction.trim_end_matches('0') {
            "" => whole.to_string(),
            fraction => format!("{whole}.{fraction}"),
        }
    };
    match ns {
        0 => "0s".to_owned(),
        1..1_000 => format!("{ns}ns"),
        1_000..1_000_000 => format!("{}\u{b5}s", part(1_000)),
        1_000_000..1_000_000_000 => format!("{}ms", part(1_000_000)),
        _ => {
            let minutes = duration.as_secs() / 60;
            let below = Duration::from_nanos((ns % 60_000_000_000) as u64);
            let seconds = format!("{}.{:09}", below.as_secs(), below.subsec_nanos());
            // Trim in two steps, so that the zeros of whole seconds, as in `10.000000000`, are kept.
            let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_as_in_go() {
        let table = [
            (0, "0s"),
            (1, "1ns"),
            (1_100, "1.1\u{b5}s"),
            (2_200_000, "2.2ms"),
            (1_234_567, "1.234567ms"),
            (3_300_000_000, "3.3s"),
            (60_000_000_000, "1m0s"),
            (245_001_000_000, "4m5.001s"),
            (3_600_000_000_001, "1h0m0.000000001s"),
        ];
        for (ns, text) in table {
            assert_eq!(duration(Duration::from_nanos(ns)), text);
        }
    }

    #[test]
    fn invalid_numbers_give_go_error_messages() {
        assert_eq!(integer("ff", 16), Ok(255));
        assert_eq!(unsigned("8e9e05c52164694d", 16), Ok(0x8e9e_05c5_2164_694d));
        let invalid = "strconv.ParseInt: parsing \"zz\": invalid syntax".to_owned();
        assert_eq!(integer("zz", 16), Err(invalid));
        let long = "strconv.ParseInt: parsing \"8e9e05c52164694d\": value out of range";
        assert_eq!(integer("8e9e05c52164694d", 16), Err(long.to_owned()));
        assert!(unsigned("-1", 16).unwrap_err().contains("invalid syntax"));
    }
}

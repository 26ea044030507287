//! Parses sizes and durations for flags and settings, and formats them and counts for messages.

use std::time::Duration;

use bytesize::ByteSize;
use humantime::DurationError;

/// Milliseconds per day.
pub const DAY_MS: u64 = 86_400_000;

/// The units of a size in bytes, largest first.
const SIZE_UNITS: [(&str, u64); 5] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// The units of a duration in milliseconds, largest first.
const TIME_UNITS: [(&str, u64); 5] =
    [("d", DAY_MS), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Parses a size: `64GiB`, `1.5 GB`, `0B`, or a whole number of bytes.
pub fn size_in_bytes(text: &str) -> Option<u64> {
    let text = text.trim().replace(char::is_whitespace, " ");
    let ByteSize(bytes) = text.parse().ok()?;
    // The library saturates, and would read `1.5` and `1.5B` as one byte.
    let amount = text.trim_end_matches(['B', 'b', ' ']);
    let is_exact = amount.parse::<u64>().is_ok();
    (is_exact || (bytes < u64::MAX && amount.ends_with(char::is_alphabetic))).then_some(bytes)
}

/// Parses a size above zero.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let bytes = size_in_bytes(text).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| format!("invalid size {text:?}: use 64GiB, 500MiB or a number of bytes"))
}

/// Parses a duration of whole milliseconds that fit a `u64`: `250ms`, `1.5h`, `1m30s`, `7 days`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let is_digit = |it: char| it.is_ascii_digit();
    // Zero needs a unit too. Months differ in length, and `5M` may be meant as minutes.
    let is_unclear = text == "0" || text.contains('M') || text.contains("month");
    // The library would join the digits of `1 5m`, and panics on a sum of 2^64 seconds.
    let words = || text.split_whitespace();
    let is_broken = text.matches(is_digit).count() > 20
        || words()
            .zip(words().skip(1))
            .any(|(a, b)| a.ends_with(is_digit) && b.starts_with(is_digit));
    let span = match (!is_unclear && !is_broken).then(|| humantime::parse_duration(text)) {
        // The library holds milliseconds as nanoseconds, which end after 584 years.
        Some(Err(DurationError::NumberOverflow)) => {
            text.strip_suffix("ms").and_then(|ms| ms.parse().ok()).map(Duration::from_millis)
        }
        parsed => parsed.and_then(Result::ok),
    };
    span.filter(|span| Duration::from_millis(span.as_millis() as u64) == *span).ok_or_else(|| {
        format!(
            "invalid duration {text:?}: use a number and a unit, such as 250ms, 30s, 5m, 12h \
             or 7d"
        )
    })
}

/// Formats a size in the largest unit that is exact: `64MiB`, `0B`.
pub fn exact_bytes(bytes: u64) -> String {
    exact(bytes, &SIZE_UNITS, "B")
}

/// Formats a setting's duration in the largest unit that is exact: `90s`, `2h`, `0ms`.
pub fn exact_ms(ms: u64) -> String {
    exact(ms, &TIME_UNITS, "ms")
}

/// Formats a command's duration in the largest unit that is exact: `90s`, `2h`, `0s`.
pub fn exact_duration(ms: u64) -> String {
    exact(ms, &TIME_UNITS, "s")
}

/// Formats a size: `512 B`, `1.5 KiB`, `23 MiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    // A value that would round to 1024 uses the next unit.
    while value >= 1023.5 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    match value < 9.95 {
        true => format!("{value:.1} {}", UNITS[unit]),
        false => format!("{value:.0} {}", UNITS[unit]),
    }
}

/// Formats a duration: `0.3 ms`, `850 ms`, `2.4 s`, `5 min`, `3 h`, `12 d`.
pub fn duration(span: Duration) -> String {
    let seconds = span.as_secs_f64();
    match span.as_secs() {
        0 => latency(span),
        1..60 => format!("{seconds:.1} s"),
        60..3_600 => format!("{} min", span.as_secs() / 60),
        3_600..86_400 => format!("{} h", span.as_secs() / 3_600),
        _ => format!("{} d", span.as_secs() / 86_400),
    }
}

/// Formats a duration of a second or more: `40 s`, `4 min 20 s`, `3 h`.
pub fn span(ms: u64) -> String {
    match (ms / 60_000, ms / 1_000 % 60) {
        (0, seconds) => format!("{seconds} s"),
        (minutes @ ..10, seconds @ 1..) => format!("{minutes} min {seconds} s"),
        (minutes @ ..60, _) => format!("{minutes} min"),
        (minutes @ ..1_440, _) => format!("{} h", minutes / 60),
        (minutes, _) => format!("{} d", minutes / 1_440),
    }
}

/// Formats a latency in milliseconds: `0.4 ms`, `12 ms`, `1 203 ms`.
pub fn latency(span: Duration) -> String {
    let ms = span.as_secs_f64() * 1e3;
    match ms < 9.95 {
        true => format!("{ms:.1} ms"),
        false => format!("{} ms", count(ms.round() as u64)),
    }
}

/// Formats a count with a space between thousands: `63 666`.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(' ');
        }
        out.push(digit);
    }
    out
}

fn exact(amount: u64, units: &[(&str, u64)], unit_of_zero: &str) -> String {
    match units.iter().find(|(_, factor)| amount > 0 && amount.is_multiple_of(*factor)) {
        Some((name, factor)) => format!("{}{name}", amount / factor),
        None => format!("0{unit_of_zero}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_durations_and_counts() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(23 << 20), "23 MiB");
        assert_eq!(bytes((1 << 20) - 1), "1.0 MiB");
        assert_eq!(bytes(u64::MAX), "16 EiB");
        assert_eq!(duration(Duration::from_micros(310)), "0.3 ms");
        assert_eq!(duration(Duration::from_millis(2_400)), "2.4 s");
        assert_eq!(duration(Duration::from_secs(90_000)), "1 d");
        assert_eq!(latency(Duration::from_millis(1_203)), "1 203 ms");
        assert_eq!(count(63_666), "63 666");
        assert_eq!(count(100), "100");
        assert_eq!(count(1_000_000), "1 000 000");
        assert_eq!([exact_bytes(0), exact_ms(0), exact_duration(0)], ["0B", "0ms", "0s"]);
    }

    #[test]
    fn sizes_keep_their_exact_value() {
        for text in ["1024", "1KiB", " 1\u{a0}KiB\n", "1kib", "1.024KB"] {
            assert_eq!(parse_size(text), Ok(1024), "{text}");
        }
        assert_eq!(parse_size("1.5GiB"), Ok(3 << 29));
        assert_eq!(parse_size("16777215TiB"), Ok(16_777_215 << 40));
        assert_eq!(parse_size("18446744073709551615B"), Ok(u64::MAX));
        assert_eq!(size_in_bytes("0B"), Some(0));
        for wrong in ["", "0", "KiB", "1.5", "1.5B", "-1", "16777216TiB", "18446744073709551616"] {
            assert!(parse_size(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn durations_need_a_unit_and_whole_milliseconds() {
        for text in ["90s", "90 s", "90000ms", "1m30s", "1.5min"] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(90)), "{text}");
        }
        assert_eq!(parse_duration("0s"), Ok(Duration::ZERO));
        assert_eq!(parse_duration("18446744073709551615ms"), Ok(Duration::from_millis(u64::MAX)));
        for wrong in ["0", "1", "1m30", "5M", "1 month", "500us", "1.5ms", "18446744073709552s"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
        for wrong in ["1 5m", "18446744073709551615s1000ms"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }
}

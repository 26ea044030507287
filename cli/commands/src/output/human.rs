//! Formats sizes, durations, dates and counts for display. JSON output uses raw numbers.

use std::time::Duration;

/// Milliseconds per day.
pub const DAY_MS: u64 = 86_400_000;

/// Formats milliseconds since 1970 as a day in UTC: `2027-01-31`.
pub fn date(ms: u64) -> String {
    // Counts from 1 March of year 0, so that a leap day ends its year. The calendar repeats every
    // 400 years, which have 146,097 days.
    let days = ms / DAY_MS + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year + year / 4 - year / 100);
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;
    let month = (months_since_march + 2) % 12 + 1;
    format!("{}-{month:02}-{day:02}", era * 400 + year + u64::from(month <= 2))
}

/// Formats milliseconds since 1970 as a second in UTC: `2027-01-31T14:03:10Z`.
pub fn timestamp(ms: u64) -> String {
    let seconds = ms % DAY_MS / 1_000;
    format!("{}T{:02}:{:02}:{:02}Z", date(ms), seconds / 3_600, seconds / 60 % 60, seconds % 60)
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

/// Formats a duration exactly, in a form that parses again: `90s`, `2h`.
pub fn exact_duration(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
    let exact_unit = units.into_iter().find(|(unit_ms, _)| ms > 0 && ms.is_multiple_of(*unit_ms));
    exact_unit.map_or_else(|| "0s".to_owned(), |(unit_ms, unit)| format!("{}{unit}", ms / unit_ms))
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

/// Formats a count with its noun: `1 move`, `3 moves`.
pub fn plural(number: usize, one: &str, many: &str) -> String {
    if number == 1 { format!("1 {one}") } else { format!("{number} {many}") }
}

/// Formats a count in groups of digits, with a regular noun: `1 record`, `63 666 records`.
pub fn count_of(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_dates() {
        assert_eq!(date(DAY_MS - 1), "1970-01-01");
        assert_eq!(date(951_782_400_000), "2000-02-29");
        assert_eq!(date(1_798_761_599_000), "2026-12-31");
        assert_eq!(timestamp(1_798_761_599_999), "2026-12-31T23:59:59Z");
        assert_eq!(date(4_107_542_400_000), "2100-03-01");
    }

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
        assert_eq!(count_of(0, "record"), "0 records");
        assert_eq!(count_of(1, "record"), "1 record");
        assert_eq!(count_of(1_001, "record"), "1 001 records");
    }
}

//! Parses points in time: versions, RFC 3339 and the shorter forms that people type.

use std::time::{SystemTime, UNIX_EPOCH};

use coracle_backup::location::At;
use coracle_proto::limits;
use coracle_proto::units::{DAY_MS, parse_duration};
use time::macros::format_description;
use time::{Date, Time, UtcOffset};

/// Digits of a version from 1975 on. A shorter number is more likely a date or a Unix time.
const VERSION_DIGITS_MIN: usize = 17;

/// Parses `latest`, a version, a distance such as `10m ago`, or a time.
pub(super) fn parse_at(text: &str) -> Result<At, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    parse_at_from(text, now.as_millis() as u64)
}

/// Like [`parse_at`], but a date alone means the first second of that day in UTC.
pub(super) fn parse_after(text: &str) -> Result<At, String> {
    match parse_day(text.trim()) {
        Some(_) => parse_at(&format!("{}T00:00Z", text.trim())),
        None => parse_at(text),
    }
}

/// Parses an expiry into milliseconds since 1970: such a number, as in an entry, or a time.
pub fn parse_expiry(text: &str) -> Result<u64, String> {
    let ms = match text.trim().parse() {
        Ok(ms) => ms,
        Err(_) => {
            let ms = parse_time_among(text, "milliseconds since 1970")?;
            // A key expires when its second begins.
            let has_whole_seconds = text.contains(':') && !text.contains('.');
            if has_whole_seconds { ms - ms % 1_000 } else { ms }
        }
    };
    limits::check_expiry(0, ms).map(|()| ms).map_err(|error| error.to_string())
}

fn parse_at_from(text: &str, now_ms: u64) -> Result<At, String> {
    let lower = text.trim().to_ascii_lowercase();
    if lower == "latest" {
        return Ok(At::Latest);
    }
    if let Some(span) = lower.strip_suffix("ago") {
        let span_ms = parse_duration(span).ok().map(|span| span.as_millis() as u64);
        let at = span_ms.and_then(|it| Some(At::Ago { span_ms: it, ms: now_ms.checked_sub(it)? }));
        return at.ok_or_else(|| {
            format!("invalid time {text:?}: use '30s ago', '10m ago', '2h ago' or '1d ago'")
        });
    }
    match lower.split_at(lower.find(|it: char| !it.is_ascii_digit()).unwrap_or(lower.len())) {
        (digits, "") if digits.len() >= VERSION_DIGITS_MIN => {
            digits.parse().map(At::Version).map_err(|_| format!("{text} is too high for a version"))
        }
        (digits, "") if !digits.is_empty() => Err(format!(
            "{text:?} is ambiguous, and too short for a version: write a time as \
             2026-12-24T14:03:10Z"
        )),
        (_, rest) if rest.starts_with(['/', '.']) => Err(format!(
            "{text:?} is ambiguous, because day and month have no common order: write year, month \
             and day, as in 2026-12-24T14:03:10Z"
        )),
        (_, rest) if rest.starts_with(':') => Err(format!(
            "{text:?} is ambiguous without a date: use 2026-12-24T14:03:10Z, or '10m ago'"
        )),
        _ => parse_time(text).map(At::Time),
    }
}

fn parse_time(text: &str) -> Result<u64, String> {
    parse_time_among(text, "'10m ago', latest, a version")
}

/// Parses a time into milliseconds since 1970. Accepts a space for the `T`, lower case, and times
/// without seconds. A time needs a zone, because a wrong guess would select the wrong data. A date
/// alone means the end of that day in UTC. An error also names the caller's `other_forms`.
fn parse_time_among(text: &str, other_forms: &str) -> Result<u64, String> {
    let invalid = || {
        format!(
            "invalid time {text:?}: use 2026-12-24T14:03:10Z, '2026-12-24 15:03+01:00', \
             {other_forms}, or 2026-12-24 for the end of that day in UTC"
        )
    };
    let upper = text.trim().to_ascii_uppercase();
    let (day, rest) = upper.split_once(['T', ' ']).unwrap_or((upper.as_str(), ""));
    let day_ms = parse_day(day).ok_or_else(invalid)?;
    if day == upper {
        return Ok(day_ms + DAY_MS - 1);
    }
    let rest = rest.trim_start();
    let begins_zone = |it: char| it.is_ascii_alphabetic() || ['+', '-', ' '].contains(&it);
    let (clock, zone) = rest.split_at(rest.find(begins_zone).unwrap_or(rest.len()));
    let clock_ms = parse_clock(clock).ok_or_else(invalid)?;
    if zone.is_empty() {
        return Err(format!(
            "{text:?} has no time zone: use {day}T{clock}Z for UTC, or an offset such as \
             {day}T{clock}+01:00"
        ));
    }
    let zone = zone.trim_start();
    let offset_ms = parse_zone(zone).ok_or_else(|| {
        match zone.bytes().all(|it| it.is_ascii_alphabetic()) && !["AM", "PM"].contains(&zone) {
            true => format!(
                "invalid time {text:?}: abbreviations of zones such as {zone} are ambiguous; use \
                 an offset such as {day}T{clock}+01:00, or UTC"
            ),
            false => invalid(),
        }
    })?;
    (day_ms + clock_ms).checked_add_signed(-offset_ms).ok_or_else(invalid)
}

/// Parses `2026-12-24` into the start of that day.
fn parse_day(text: &str) -> Option<u64> {
    let day = Date::parse(text, format_description!("[year]-[month]-[day]")).ok()?;
    u64::try_from(day.midnight().as_utc().unix_timestamp() * 1_000).ok()
}

/// Parses `14:03`, `14:03:10` or `14:03:10.25`. Whole seconds include their last millisecond, so
/// that a base's time, which is shown in whole seconds, selects that base.
fn parse_clock(text: &str) -> Option<u64> {
    let form = format_description!(
        version = 2,
        "[hour padding:none]:[minute][optional [:[second][optional [.[subsecond]]]]]"
    );
    let since_midnight = Time::parse(text, form).ok()? - Time::MIDNIGHT;
    Some(since_midnight.whole_milliseconds() as u64 + if text.contains('.') { 0 } else { 999 })
}

/// Parses `Z`, `UTC`, `+01`, `+0100` or `-05:30` into milliseconds ahead of UTC.
fn parse_zone(text: &str) -> Option<i64> {
    if matches!(text, "Z" | "UTC") {
        return Some(0);
    }
    let form = format_description!(
        version = 2,
        "[offset_hour sign:mandatory][optional [[optional [:]][offset_minute]]]"
    );
    let offset = UtcOffset::parse(text, form).ok().filter(|it| it.whole_hours().abs() < 24)?;
    Some(i64::from(offset.whole_seconds()) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-31T23:59:59Z.
    const LAST_SECOND_MS: u64 = 1_798_761_599_000;

    #[test]
    fn all_spellings_of_one_time_agree() {
        for text in [
            "2026-12-31T23:59:59Z",
            "2026-12-31t23:59:59z",
            " 2026-12-31 23:59:59 utc ",
            "2027-01-01T00:59:59+01:00",
            "2027-01-01 0:59:59 +0100",
            "2027-01-01 00:59:59+01",
            "2026-12-31T18:29:59-05:30",
            "2026-12-31T23:59:59.999999Z",
            "2026-12-31",
        ] {
            assert_eq!(parse_time(text), Ok(LAST_SECOND_MS + 999), "{text}");
        }
        assert_eq!(parse_time("2026-12-31T23:59:59.25Z"), Ok(LAST_SECOND_MS + 250));
        assert_eq!(parse_time("2026-12-31T23:59Z"), Ok(LAST_SECOND_MS - 59_000 + 999));
        assert_eq!(parse_time("2000-02-29T00:00:00.0Z"), Ok(951_782_400_000));
    }

    #[test]
    fn an_expiry_is_a_time_or_milliseconds() {
        for text in ["2026-12-31T23:59:59Z", "2027-01-01 0:59:59+01", "1798761599000"] {
            assert_eq!(parse_expiry(text), Ok(LAST_SECOND_MS), "{text}");
        }
        assert_eq!(parse_expiry("2026-12-31"), Ok(LAST_SECOND_MS + 999));
        for (text, why) in
            [("1798761599", "seconds"), ("1h", "since 1970"), ("2027-01-01 9:00", "zone")]
        {
            assert!(parse_expiry(text).unwrap_err().contains(why), "{text}");
        }
    }

    #[test]
    fn a_time_without_a_zone_is_refused_with_the_remedy() {
        let error = parse_time("2026-12-24 14:03").unwrap_err();
        assert!(error.contains("no time zone") && error.contains("2026-12-24T14:03Z"), "{error}");
    }

    #[test]
    fn versions_distances_and_latest_are_understood() {
        let parse = |text| parse_at_from(text, LAST_SECOND_MS);
        assert_eq!(parse("Latest"), Ok(At::Latest));
        assert_eq!(parse("117883645132800000"), Ok(At::Version(117_883_645_132_800_000)));
        for text in ["10m ago", "10 min ago", " 10 Minutes ago", "600s ago", "10M ago"] {
            assert_eq!(parse(text), Ok(At::Ago { span_ms: 600_000, ms: LAST_SECOND_MS - 600_000 }));
        }
        assert_eq!(parse("2026-12-31T23:59:59.0Z"), Ok(At::Time(LAST_SECOND_MS)));
        assert_eq!(At::Time(2).version(), Some(0x2_ffff));
        for text in ["ago", "10 ago", "1 month ago", "99999d ago", "99999999999999999999999", ""] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_ambiguous_time_is_refused_by_name() {
        for (text, why) in [
            ("03/04/2026", "day and month"),
            ("03.04.2026 14:03Z", "day and month"),
            ("14:03", "without a date"),
            ("1798761599", "too short for a version"),
            ("2026-12-24 14:03 CST", "such as CST"),
            ("2026-12-24T14:03ist", "such as IST"),
        ] {
            let error = parse_at_from(text, LAST_SECOND_MS).unwrap_err();
            assert!(error.contains("ambiguous") && error.contains(why), "{error}");
        }
    }

    #[test]
    fn impossible_times_are_refused() {
        for text in [
            "",
            "yesterday",
            "24.12.2026",
            "2026-02-29",
            "2026-00-10",
            "2026-12-00",
            "0000-01-01",
            "1969-12-31",
            "1970-01-01T00:00+01",
            "2026-12-24T",
            "2026-12-24T24:00Z",
            "2026-12-24T14:03:10.Z",
            "2026-12-24T14:03 CET",
            "2026-12-24T14:03+1",
            "2026-12-24T14:03+24",
            "2026-12-24T14:03+0é",
        ] {
            assert!(parse_time(text).unwrap_err().starts_with("invalid time"), "{text}");
        }
    }
}

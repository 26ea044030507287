//! Converts between milliseconds since 1970 and the calendar in UTC.

use time::{Date, Month, UtcDateTime};

use crate::units::DAY_MS;

/// Returns the year, month and day. An expiry or a damaged record beyond 9999 gets that year's end.
pub fn calendar_day(ms: u64) -> (u64, u64, u64) {
    let time = UtcDateTime::from_unix_timestamp((ms / 1_000) as i64).unwrap_or(UtcDateTime::MAX);
    (time.year() as u64, time.month() as u64, u64::from(time.day()))
}

/// Returns the start of a day, or `None` unless it exists in the years 1970 to 9999.
pub fn day_start_ms(year: u64, month: u64, day: u64) -> Option<u64> {
    let month = Month::try_from(u8::try_from(month).ok()?).ok()?;
    let date = Date::from_calendar_date(year.try_into().ok()?, month, day.try_into().ok()?).ok()?;
    u64::try_from(date.midnight().as_utc().unix_timestamp() * 1_000).ok()
}

/// Formats the day: `2027-01-31`.
pub fn date(ms: u64) -> String {
    let (year, month, day) = calendar_day(ms);
    format!("{year}-{month:02}-{day:02}")
}

/// Formats the second within the day: `14:03:10`.
pub fn time_of_day(ms: u64) -> String {
    let seconds = ms % DAY_MS / 1_000;
    format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

/// Formats the second: `2027-01-31T14:03:10Z`.
pub fn timestamp(ms: u64) -> String {
    format!("{}T{}Z", date(ms), time_of_day(ms))
}

/// Formats the millisecond: `2027-01-31T14:03:10.250Z`.
pub fn rfc3339(ms: u64) -> String {
    format!("{}T{}.{:03}Z", date(ms), time_of_day(ms), ms % 1_000)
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
        assert_eq!(date(253_402_300_800_000), "9999-12-31");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T14:25:51.615Z");
    }

    #[test]
    fn dates_follow_the_calendar() {
        let mut days = 0;
        for year in 1970..2401_u64 {
            let is_leap =
                year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
            let lengths = [31, 28 + u64::from(is_leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
            for (month, length) in (1..).zip(lengths) {
                assert_eq!(calendar_day(days * DAY_MS), (year, month, 1));
                assert_eq!(day_start_ms(year, month, 1), Some(days * DAY_MS));
                assert_eq!(day_start_ms(year, month, length + 1), None);
                days += length;
                assert_eq!(calendar_day(days * DAY_MS - 1), (year, month, length));
            }
        }
    }
}

//! Computes when open-loop operations are due and when their latency starts. Pure: the caller
//! supplies the time.

use std::time::Duration;

use tokio::time::Instant;

/// Wake-up delay attributed to timer granularity and scheduling, not to the service. A longer delay
/// means that the generator is overloaded, which must show in the latencies.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// Returns the time after the start at which operation `number` (from 0) is due, at `rate` per
/// second.
///
/// Computed from `number` alone, so that rounding errors do not accumulate.
pub fn offset(number: u64, rate: u64) -> Duration {
    assert!(rate > 0, "a closed loop has no schedule");
    let nanos = u128::from(number) * 1_000_000_000 / u128::from(rate);
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Returns the start of the latency of an operation that was `due` and starts `now`.
///
/// This is the due time, so that a delay caused by the previous operation is not hidden
/// (coordinated omission). It is `now` only if the caller `slept` and woke slightly late.
pub fn latency_start(due: Instant, now: Instant, slept: bool) -> Instant {
    if slept && now.saturating_duration_since(due) <= TIMER_SLACK { now } else { due }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_exact_and_never_drifts() {
        assert_eq!(offset(0, 3), Duration::ZERO);
        assert_eq!(offset(1, 4), Duration::from_millis(250));
        // A hundred days at rates whose interval is not a whole number of nanoseconds.
        let days = 100 * 24 * 3_600;
        assert_eq!(offset(3 * days, 3), Duration::from_secs(days));
        assert_eq!(offset(7_001 * days, 7_001), Duration::from_secs(days));
        let gaps = (0..1_000).map(|number| offset(number + 1, 7) - offset(number, 7));
        assert!(gaps.into_iter().all(|gap| gap.as_nanos().abs_diff(142_857_142) <= 1));
    }

    #[test]
    fn only_timer_slack_is_excluded_from_latency() {
        let due = Instant::now();
        let late = |ms| due + Duration::from_millis(ms);
        assert_eq!(latency_start(due, late(1), true), late(1));
        assert_eq!(latency_start(due, late(3), true), due);
        assert_eq!(latency_start(due, late(1), false), due, "delayed by the previous operation");
    }
}

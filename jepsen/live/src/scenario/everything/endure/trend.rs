//! Decides whether a series with one sample a minute has levelled off.
//!
//! After the warm-up, the series is cut into thirds. It grows if the low samples of the last third
//! exceed the high samples of the first by an allowance, and those of the second by an eighth of
//! it. The thirds of a sawtooth or of noise overlap, and after an early step the last two do.

/// Samples that are left out while budgets fill. A long series loses its first quarter.
const WARM_UP_MIN: usize = 12;
/// Samples that a verdict needs. Each third then has two faults.
pub(super) const SAMPLES_MIN: usize = 30;

/// The verdict on a series.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Trend {
    TooShort,
    Level,
    Grows { from: f64, to: f64 },
}

/// Judges a series. The allowance is a `share` of its early level, and at least `slack`.
pub(super) fn of(series: &[f64], share: f64, slack: f64) -> Trend {
    if series.len() < SAMPLES_MIN {
        return Trend::TooShort;
    }
    let len = (series.len() - WARM_UP_MIN.max(series.len() / 4)) / 3;
    let [(_, from), (_, middle), (to, _)] = [3, 2, 1].map(|back: usize| {
        let mut third = series[series.len() - back * len..][..len].to_vec();
        third.sort_by(f64::total_cmp);
        (third[len / 4], third[len - 1 - len / 4])
    });
    let allowance = slack.max(from * share);
    match to > from + allowance && to > middle + allowance / 8.0 {
        true => Trend::Grows { from, to },
        false => Trend::Level,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trend(minutes: u32, shape: fn(f64) -> f64) -> Trend {
        of(&(0..minutes).map(|at| 100.0 + shape(at.into())).collect::<Vec<_>>(), 0.05, 1.0)
    }

    #[test]
    fn bounded_series_are_level() {
        assert_eq!(trend(120, |at| 9.0 * at.min(10.0)), Trend::Level, "a warm-up");
        assert_eq!(trend(120, |at| 9.0 * (at % 37.0)), Trend::Level, "a sawtooth");
        assert_eq!(trend(120, |at| 50.0 * (at * at).sin()), Trend::Level, "noise");
        assert_eq!(trend(120, |at| 50.0 * (at / 60.0).floor()), Trend::Level, "a step");
        assert_eq!(trend(120, |at| 900.0 * (at / 100.0).floor()), Trend::Level, "a busy end");
    }

    #[test]
    fn steady_growth_is_detected() {
        let grows = |trend| matches!(trend, Trend::Grows { .. });
        assert!(grows(trend(120, |at| 0.15 * at)), "slowly");
        assert!(grows(trend(120, |at| 0.5 * at + 3.0 * (at % 7.0))), "under a sawtooth");
        assert!(grows(trend(120, |at| at.max(80.0))), "late");
        assert!(grows(trend(30, |at| at)), "in the shortest run");
    }

    #[test]
    fn a_short_series_gets_no_verdict() {
        assert_eq!([0, 29].map(|minutes| trend(minutes, |_| 0.0)), [Trend::TooShort; 2]);
    }
}

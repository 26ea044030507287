//! Summarises durations by their median, 99th percentile and maximum.

use std::time::Duration;

/// Summary of a set of durations.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Quantiles {
    /// The median.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The maximum.
    pub max: Duration,
}

impl Quantiles {
    /// Summarises `durations`; all zero if there are none.
    pub fn of(durations: &[Duration]) -> Quantiles {
        let mut sorted = durations.to_vec();
        sorted.sort_unstable();
        let at = |share: f64| {
            // Nearest rank, without interpolation: the p99 of 100 samples is the 99th.
            let rank = (share * sorted.len() as f64).ceil() as usize;
            sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
        };
        Quantiles { p50: at(0.5), p99: at(0.99), max: at(1.0) }
    }
}

impl std::fmt::Display for Quantiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = |duration: Duration| duration.as_secs_f64() * 1_000.0;
        write!(
            f,
            "p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms",
            ms(self.p50),
            ms(self.p99),
            ms(self.max)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_durations_that_were_measured() {
        let all: Vec<Duration> = (1..=100).rev().map(Duration::from_millis).collect();
        let of = Quantiles::of(&all);
        assert_eq!([of.p50, of.p99, of.max].map(|at| at.as_millis()), [50, 99, 100]);
        assert_eq!(Quantiles::of(&[]), Quantiles::default());
        let one = Quantiles::of(&all[..1]);
        assert_eq!([one.p50, one.p99, one.max].map(|at| at.as_millis()), [100; 3]);
    }
}

//! Evaluates the tour's measurements against its pass criteria and formats the result.

use std::time::Duration;

use coracle_cli_base::output::{count, count_of, duration};

use super::dataset::{Comparison, RECORDS_MIN};
use super::load::Verified;

/// Minimum number of acknowledged writes for a meaningful tour.
pub const WRITES_MIN: u64 = 2_500;

/// Measurements of a tour.
#[derive(Clone, Debug, Default)]
pub struct TourResults {
    /// Records read back after the import.
    pub imported: Comparison,
    /// Records read back after the failover.
    pub imported_after: Comparison,
    /// Result of verifying the load's ledger.
    pub verified: Verified,
    /// Reads under load that found an acknowledged write missing.
    pub lost_under_load: u64,
    /// Writes to the killed node's shards that were in flight both before and after the kill.
    pub in_flight_at_kill: usize,
    /// Shards that the killed node led.
    pub shards_led: usize,
    /// Time from the kill until the first of those shards acknowledged a write. `None` if none did.
    pub failover_first: Option<Duration>,
    /// Time until all of those shards had acknowledged a write. `None` if some never did.
    pub failover_last: Option<Duration>,
    /// Time that the killed node took to catch up after its restart.
    pub caught_up: Duration,
}

impl TourResults {
    /// Returns the number of lost acknowledged writes.
    pub fn lost(&self) -> u64 {
        self.verified.lost.len() as u64 + self.lost_under_load + self.imported_after.mismatch_count
    }

    /// Returns the unmet criteria. The tour passes if there are none.
    pub fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        let mut expect = |holds: bool, text: String| {
            if !holds {
                failures.push(text);
            }
        };
        expect(self.lost() == 0, format!("{} acknowledged writes were lost", count(self.lost())));
        let mismatches = self.imported.mismatch_count;
        expect(
            mismatches == 0,
            format!("{} not read back as written", count_of(mismatches, "record")),
        );
        expect(
            self.imported.equal >= RECORDS_MIN as u64,
            format!(
                "only {}, at least {RECORDS_MIN} are required",
                count_of(self.imported.equal, "record")
            ),
        );
        expect(
            self.verified.acknowledged >= WRITES_MIN,
            format!(
                "only {} acknowledged writes, at least {WRITES_MIN} are required",
                self.verified.acknowledged
            ),
        );
        expect(self.in_flight_at_kill > 0, "no write was in flight at the kill".to_owned());
        expect(
            self.failover_last.is_some(),
            "some shards of the killed node did not recover".to_owned(),
        );
        failures
    }

    /// Formats the final report.
    pub fn report(&self) -> String {
        let seconds = |span: Option<Duration>| {
            span.map_or_else(|| "never".to_owned(), |span| format!("{:.2} s", span.as_secs_f64()))
        };
        let Verified { keys, acknowledged, unknown, unknown_applied, .. } = self.verified;
        let mut lines = vec![
            format!("records imported and compared   {}", count(self.imported.equal)),
            format!(
                "acknowledged writes checked     {} on {} keys",
                count(acknowledged),
                count(keys)
            ),
            format!("acknowledged writes lost        {}", count(self.lost())),
            format!("writes of unknown outcome       {unknown}, {unknown_applied} of them applied"),
            format!("writes in flight at the kill    {}", self.in_flight_at_kill),
            format!(
                "failover time                   {} to the first write, {} on {}",
                seconds(self.failover_first),
                seconds(self.failover_last),
                match self.shards_led {
                    1 => "its only shard".to_owned(),
                    led => format!("all {led} shards"),
                }
            ),
            format!("caught up after the restart     {}", duration(self.caught_up)),
        ];
        lines.extend(self.verified.lost.iter().take(10).map(|loss| format!("LOST  {loss}")));
        let mismatch = self.imported.wrong.iter().chain(&self.imported_after.wrong);
        lines.extend(mismatch.map(|mismatch| format!("WRONG {mismatch}")));
        let failures = self.failures();
        lines.push(match failures.is_empty() {
            true => "PASS".to_owned(),
            false => format!("FAIL: {}", failures.join("; ")),
        });
        lines.iter().map(|line| format!("  {line}\n")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> TourResults {
        TourResults {
            imported: Comparison { equal: 1_000, ..Comparison::default() },
            verified: Verified { acknowledged: WRITES_MIN, keys: 10, ..Verified::default() },
            in_flight_at_kill: 1,
            failover_first: Some(Duration::from_millis(610)),
            failover_last: Some(Duration::from_millis(900)),
            ..TourResults::default()
        }
    }

    #[test]
    fn a_tour_that_showed_everything_passes() {
        assert_eq!(good().failures(), Vec::<String>::new());
        let report = good().report();
        assert!(report.contains("PASS") && report.contains("0.61 s"), "{report}");
    }

    #[test]
    fn each_unmet_criterion_fails_the_tour() {
        type Mutation = fn(&mut TourResults);
        let cases: [(&str, Mutation); 9] = [
            ("1 acknowledged writes were lost", |results| results.lost_under_load = 1),
            ("were lost", |results| results.verified.lost.push("key".to_owned())),
            ("were lost", |results| results.imported_after.mismatch_count = 1),
            ("read back", |results| results.imported.mismatch_count = 1),
            ("only 999 records", |results| results.imported.equal = 999),
            ("only 2499 acknowledged", |results| results.verified.acknowledged = 2_499),
            ("in flight", |results| results.in_flight_at_kill = 0),
            ("did not recover", |results| results.failover_last = None),
            ("were lost", |results| results.lost_under_load = u64::from(u32::MAX)),
        ];
        for (what, mutate) in cases {
            let mut results = good();
            mutate(&mut results);
            let failures = results.failures();
            assert!(failures.len() == 1 && failures[0].contains(what), "{failures:?}");
            assert!(results.report().contains("FAIL"));
        }
    }
}

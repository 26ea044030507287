//! Increments one counter concurrently for `checked_load`, and checks that each increment counts
//! exactly once.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_client::{Client, Outcome, Served};
use parking_lot::Mutex;

/// The counter's key, outside the ranges that the load scans.
const KEY: &str = "counter";

/// The counter and its ledger.
#[derive(Default)]
pub(super) struct CheckedCounter(Mutex<Ledger>);

#[derive(Default)]
struct Ledger {
    /// Increments that were sent and not refused.
    sent: i64,
    acknowledged: i64,
    /// The values that increments returned.
    values: BTreeSet<i64>,
}

impl CheckedCounter {
    /// Adds one. Returns the replica that served it, and the violations.
    pub(super) async fn increment(
        &self,
        client: &Client,
        deadline: Duration,
    ) -> Result<(Vec<Served>, Vec<String>), String> {
        let floor = self.0.lock().send();
        let result = client.increment(KEY, 1).timeout(deadline).await;
        let mut ledger = self.0.lock();
        match result {
            Ok(counter) => {
                let wrong = ledger.acknowledge(floor, counter.value);
                Ok((vec![counter.written.served], wrong.into_iter().collect()))
            }
            Err(error) => {
                ledger.sent -= i64::from(error.outcome() == Outcome::NotApplied);
                Err(error.to_string())
            }
        }
    }

    /// Reads the counter while no increment is in flight, and describes the violation, if any.
    pub(super) async fn read_back(
        &self,
        client: &Client,
        deadline: Duration,
    ) -> Result<Option<String>, String> {
        let entry = client.get(KEY).timeout(deadline).await;
        let entry = entry.map_err(|error| format!("read the counter back: {error}"))?;
        let text = entry.map_or("0".to_owned(), |it| String::from_utf8_lossy(&it.value).into());
        Ok(self.0.lock().check_total(&text))
    }
}

impl Ledger {
    /// Notes a new increment, and returns the value that its result must exceed.
    fn send(&mut self) -> i64 {
        self.sent += 1;
        self.values.last().copied().unwrap_or(0)
    }

    /// Notes the result of an increment, and describes the violation, if any.
    fn acknowledge(&mut self, floor: i64, value: i64) -> Option<String> {
        self.acknowledged += 1;
        if !self.values.insert(value) {
            return Some(format!("two increments returned {value}"));
        }
        let expected = floor + 1..=self.sent;
        (!expected.contains(&value))
            .then(|| format!("an increment returned {value}, expected {expected:?}"))
    }

    fn check_total(&self, text: &str) -> Option<String> {
        let expected = self.acknowledged..=self.sent;
        let is_right = text.parse().is_ok_and(|total: i64| expected.contains(&total));
        (!is_right).then(|| format!("the counter is {text}, expected {expected:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_increments_may_return_in_any_order() {
        let mut ledger = Ledger::default();
        let floors = [ledger.send(), ledger.send(), ledger.send()];
        assert_eq!(ledger.acknowledge(floors[0], 3), None);
        assert_eq!(ledger.acknowledge(floors[1], 1), None);
        let is_right = ["1", "2", "3", "4", "x"].map(|total| ledger.check_total(total).is_none());
        assert_eq!(is_right, [false, true, true, false, false], "one outcome is unknown");
    }

    #[test]
    fn lost_and_repeated_increments_are_detected() {
        let third_returns = |value| {
            let mut ledger = Ledger::default();
            let (floor, _) = (ledger.send(), ledger.send());
            assert_eq!(ledger.acknowledge(floor, 2), None);
            let floor = ledger.send();
            ledger.acknowledge(floor, value).is_none()
        };
        assert_eq!([1, 2, 3, 4].map(third_returns), [false, false, true, false]);
    }
}

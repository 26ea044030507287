//! Decides when the controller fetches each issuer's keys. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::v1;
use tokio::time::Instant;

/// Wait after a successful fetch. A key that its issuer withdraws is accepted for this long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

/// Wait after a failed fetch.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Minimum time between fetches for unknown keys, which any stranger can request. An earlier
/// request waits, and with it the holders of a key that is really new.
const UNKNOWN_KEY_INTERVAL: Duration = Duration::from_secs(3);

/// The fetch schedule of one controller. A new controller starts with a new one.
#[derive(Debug, Default)]
pub struct Refresher {
    /// The policy's issuers without fixed keys, by name.
    schedules: BTreeMap<String, Schedule>,
    /// Issuers whose fetch has no result yet, even if they were changed or removed since.
    outstanding: BTreeSet<String>,
}

#[derive(Debug)]
struct Schedule {
    /// The issuer as last seen.
    issuer: v1::Issuer,
    /// Time of the last success, or else of the schedule's creation.
    fresh_at: Instant,
    /// Time of the next regular fetch; `None` until the first one starts.
    next_at: Option<Instant>,
    /// Whether an unknown key was reported since the last fetch started.
    has_unknown_key: bool,
    /// Earliest time of the next fetch for an unknown key.
    unknown_key_at: Instant,
    /// The last fetch's error.
    failure: Option<String>,
}

impl Schedule {
    fn new(issuer: &v1::Issuer, now: Instant) -> Schedule {
        Schedule {
            issuer: issuer.clone(),
            fresh_at: now,
            next_at: None,
            has_unknown_key: false,
            unknown_key_at: now,
            failure: None,
        }
    }

    /// Starts over if an operator changed the issuer. New keys are no change, since fetches store
    /// them; removed keys are.
    fn update(&mut self, issuer: &v1::Issuer, now: Instant) {
        let lost_keys = issuer.jwks.is_empty() && !self.issuer.jwks.is_empty();
        self.issuer.jwks.clone_from(&issuer.jwks);
        if lost_keys || self.issuer != *issuer {
            *self = Schedule::new(issuer, now);
        }
    }

    /// Reports whether a fetch is due, and if so notes that it starts.
    fn start_if_due(&mut self, now: Instant) -> bool {
        if self.next_at.is_some_and(|at| now < at) {
            if !self.has_unknown_key || now < self.unknown_key_at {
                return false;
            }
            self.unknown_key_at = now + UNKNOWN_KEY_INTERVAL;
        }
        self.has_unknown_key = false;
        self.next_at = Some(now + REFRESH_INTERVAL);
        true
    }
}

impl Refresher {
    /// Returns the issuers to fetch now. The caller must [`record`](Self::record) a result for
    /// each, or it is never due again.
    ///
    /// `issuers` is the policy's whole list. `unknown_keys` names the issuers for which a node saw
    /// an unknown key since the last call.
    pub fn due(
        &mut self,
        issuers: &[v1::Issuer],
        unknown_keys: &[String],
        now: Instant,
    ) -> Vec<v1::Issuer> {
        let mut previous = std::mem::take(&mut self.schedules);
        let mut due = Vec::new();
        for issuer in issuers.iter().filter(|issuer| !issuer.fixed_keys) {
            let name = &issuer.name;
            let mut schedule = previous.remove(name).unwrap_or_else(|| Schedule::new(issuer, now));
            schedule.update(issuer, now);
            schedule.has_unknown_key |= unknown_keys.contains(name);
            if !self.outstanding.contains(name) && schedule.start_if_due(now) {
                self.outstanding.insert(name.clone());
                due.push(issuer.clone());
            }
            self.schedules.insert(name.clone(), schedule);
        }
        due
    }

    /// Ends a fetch. `Ok` means that the policy holds the fetched keys. Ignores the result if the
    /// issuer changed meanwhile.
    pub fn record(&mut self, name: &str, result: Result<(), String>, now: Instant) {
        self.outstanding.remove(name);
        let started = self.schedules.get_mut(name).filter(|schedule| schedule.next_at.is_some());
        let Some(schedule) = started else { return };
        if result.is_ok() {
            schedule.fresh_at = now;
        }
        schedule.next_at =
            Some(now + if result.is_ok() { REFRESH_INTERVAL } else { RETRY_INTERVAL });
        schedule.failure = result.err();
    }

    /// Returns each issuer's name and the time since its last successful fetch, or else since it
    /// was first seen or changed.
    pub fn ages(&self, now: Instant) -> Vec<(String, Duration)> {
        let age = |schedule: &Schedule| now.saturating_duration_since(schedule.fresh_at);
        self.schedules.iter().map(|(name, schedule)| (name.clone(), age(schedule))).collect()
    }

    /// Returns name and error of each issuer whose last fetch failed.
    pub fn failures(&self) -> Vec<(String, String)> {
        let all = self.schedules.iter();
        all.filter_map(|(name, schedule)| Some((name.clone(), schedule.failure.clone()?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// A controller whose times are seconds since its start.
    struct Controller {
        refresher: Refresher,
        issuers: Vec<v1::Issuer>,
        start: Instant,
    }

    impl Controller {
        fn new() -> Controller {
            let issuers = vec![v1::Issuer { name: "k8s".to_owned(), ..Default::default() }];
            Controller { refresher: Refresher::default(), issuers, start: Instant::now() }
        }

        fn at(&self, second: u64) -> Instant {
            self.start + Duration::from_secs(second)
        }

        fn is_due(&mut self, second: u64, has_unknown_key: bool) -> bool {
            let unknown = Vec::from_iter(has_unknown_key.then(|| "k8s".to_owned()));
            !self.refresher.due(&self.issuers, &unknown, self.at(second)).is_empty()
        }

        fn record(&mut self, second: u64, result: Result<(), &str>) {
            self.refresher.record("k8s", result.map_err(str::to_owned), self.at(second));
        }

        /// Asks every second, lets each fetch succeed with new keys, and returns their times.
        fn run(&mut self, seconds: Range<u64>, has_unknown_key: impl Fn(u64) -> bool) -> Vec<u64> {
            let mut fetches = Vec::new();
            for second in seconds {
                if self.is_due(second, has_unknown_key(second)) {
                    self.issuers[0].jwks = format!("keys of {second}");
                    self.record(second, Ok(()));
                    fetches.push(second);
                }
            }
            fetches
        }

        fn age(&self, second: u64) -> u64 {
            self.refresher.ages(self.at(second))[0].1.as_secs()
        }
    }

    #[test]
    fn fetches_at_once_and_every_ten_minutes() {
        assert_eq!(Controller::new().run(0..1_300, |_| false), [0, 600, 1_200]);
    }

    #[test]
    fn never_fetches_fixed_keys() {
        let mut controller = Controller::new();
        controller.issuers[0].fixed_keys = true;
        assert!(controller.run(0..700, |_| true).is_empty());
        assert!(controller.refresher.ages(controller.at(700)).is_empty());
    }

    #[test]
    fn unknown_keys_cause_one_fetch_in_three_seconds_and_are_not_forgotten() {
        assert_eq!(Controller::new().run(0..15, |second| second >= 5), [0, 5, 8, 11, 14]);
        assert_eq!(Controller::new().run(0..200, |second| second == 5 || second == 6), [0, 5, 8]);
    }

    #[test]
    fn an_outstanding_fetch_is_not_repeated() {
        let mut controller = Controller::new();
        assert!(controller.is_due(0, false));
        assert!(controller.run(1..700, |second| second == 1).is_empty());
        controller.record(700, Ok(()));
        assert_eq!(controller.run(701..800, |_| false), [701], "the key may be newer than the set");
    }

    #[test]
    fn a_failure_is_reported_and_retried() {
        let mut controller = Controller::new();
        assert!(controller.is_due(0, false));
        controller.record(5, Err("timed out"));
        assert_eq!(controller.refresher.failures(), [("k8s".to_owned(), "timed out".to_owned())]);
        assert_eq!(controller.age(6), 6);
        assert_eq!(controller.run(6..100, |_| false), [20]);
        assert!(controller.refresher.failures().is_empty());
        assert_eq!(controller.age(100), 80);
    }

    #[test]
    fn a_changed_issuer_is_fetched_at_once() {
        let mut controller = Controller::new();
        assert_eq!(controller.run(0..10, |_| false), [0]);
        controller.issuers[0].url = "https://new.example".to_owned();
        assert_eq!(controller.run(10..20, |_| false), [10]);
        controller.issuers[0].jwks.clear();
        assert_eq!(controller.run(20..30, |_| false), [20]);
    }

    #[test]
    fn the_result_for_a_replaced_issuer_is_ignored() {
        let mut controller = Controller::new();
        assert!(controller.is_due(0, false));
        let issuers = std::mem::take(&mut controller.issuers);
        assert!(!controller.is_due(1, true));
        assert!(controller.refresher.ages(controller.at(1)).is_empty());
        controller.issuers = issuers;
        assert!(!controller.is_due(2, false));
        controller.record(3, Err("of the old issuer"));
        assert!(controller.refresher.failures().is_empty());
        assert!(controller.is_due(4, false));
    }
}

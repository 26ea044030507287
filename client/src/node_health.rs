//! Judges a node from what happens to the attempts on it. All calls of a client share the verdict,
//! so they only report events, and one rule decides. The judge is pure: time is an input.
//!
//! `go/testdata/node_health.txt` has the cases, for this client and the Go client.

use std::time::Duration;

use tokio::time::Instant;

/// Time without any response, while one is due, after which a node counts as down. A healthy node
/// finishes its fastest request well within it.
pub(crate) const UNREACHABLE_AFTER: Duration = Duration::from_millis(500);

/// Wait before the first probe of an unreachable node. Short, because the node may only have
/// restarted.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(100);

/// Maximum wait between probes, so that a recovered node is noticed soon.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(2);

/// Something that has happened on a connection to a node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// The node has responded, if only by refusing this caller.
    Answered,
    /// The connection has failed while it owed a response, or leads to another cluster.
    Broke,
    /// An attempt has ended without a response.
    TimedOut(Timeout),
    /// A probe of a node that is down has ended.
    Probed { is_answered: bool },
}

/// The facts of an attempt that has ended without a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeout {
    /// Time since the attempt was sent.
    pub(crate) waited: Duration,
    /// Time since its stream last moved.
    pub(crate) still: Duration,
    /// The client's limit for a first attempt.
    pub(crate) attempt_timeout: Duration,
    /// The node's latest message has named a window, so it was overloaded.
    pub(crate) has_window: bool,
    /// The shard map has the address.
    pub(crate) is_in_map: bool,
}

/// What calls make of a node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    /// Nothing speaks against it.
    Serving,
    /// It has stopped responding. It still gets calls, but their retries are part of a failover.
    Silent,
    /// It has failed and answered no probe since, so calls prefer other nodes.
    Down,
}

/// The state of one node's judge.
#[derive(Debug, Default)]
pub(crate) struct NodeHealth {
    is_down: bool,
    is_silent: bool,
    /// Failed calls and probes since the last answered call.
    failures: u32,
    /// Time of the last response of any kind.
    last_response: Option<Instant>,
}

/// Returns the silence from which a timeout counts against a stream and its node. A short deadline
/// of the caller is no evidence.
pub(crate) fn silence_min(attempt_timeout: Duration) -> Duration {
    UNREACHABLE_AFTER.min(attempt_timeout)
}

impl NodeHealth {
    pub(crate) fn observe(&mut self, event: Event, now: Instant) {
        match event {
            Event::Answered => *self = NodeHealth { last_response: Some(now), ..Self::default() },
            Event::Broke => self.mark_down(),
            Event::TimedOut(timeout) => self.observe_timeout(timeout, now),
            // Keep the backoff: a node that answers probes may still fail calls.
            Event::Probed { is_answered: true } => self.is_down = false,
            // If the node is not down, it has answered a call meanwhile.
            Event::Probed { is_answered: false } => {
                self.failures = self.failures.saturating_add(u32::from(self.is_down));
            }
        }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        match (self.is_down, self.is_silent) {
            (true, _) => Verdict::Down,
            (false, true) => Verdict::Silent,
            (false, false) => Verdict::Serving,
        }
    }

    /// Returns the wait before the next probe, if the node is down.
    pub(crate) fn probe_delay(&self) -> Option<Duration> {
        let doublings = self.failures.clamp(1, 8) - 1;
        self.is_down.then(|| PROBE_DELAY_MIN.saturating_mul(1 << doublings).min(PROBE_DELAY_MAX))
    }

    pub(crate) fn last_response(&self) -> Option<Instant> {
        self.last_response
    }

    fn observe_timeout(&mut self, timeout: Timeout, now: Instant) {
        let Timeout { waited, still, attempt_timeout, has_window, is_in_map } = timeout;
        if waited.min(still) < silence_min(attempt_timeout) {
            return;
        }
        let silence = self.last_response.map_or(Duration::MAX, |at| now.duration_since(at));
        self.is_silent |= silence > attempt_timeout / 2;
        // A node that has responded during the attempt may only have a stalled shard, whose calls
        // would fill the other nodes' slots. The response that freed its slot does not count.
        let mut proof = waited.saturating_sub(Duration::from_millis(1));
        // A window may leave a client a single call, whose lateness shows no failure. If all
        // clients then avoided the node, their forwarded calls would have no window at all. But a
        // node that hangs never lifts its window, so that excuses only one attempt.
        if has_window {
            proof += attempt_timeout;
        }
        // At any other address there may be a proxy, whose next stream reaches another node.
        if is_in_map && silence > proof {
            self.mark_down();
        }
    }

    fn mark_down(&mut self) {
        // Many calls may notice the same break; count it once.
        if !self.is_down {
            (self.is_down, self.failures) = (true, self.failures.saturating_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(text: &str) -> Duration {
        Duration::from_millis(text.parse().expect("milliseconds"))
    }

    fn timeout(facts: &[&str]) -> Timeout {
        let time = |name| facts.iter().find_map(|fact| fact.strip_prefix(name)).map(millis);
        let waited = time("waited=").expect("every timeout has it");
        Timeout {
            waited,
            still: time("still=").unwrap_or(waited),
            attempt_timeout: time("limit=").unwrap_or(Duration::from_secs(1)),
            has_window: facts.contains(&"window"),
            is_in_map: !facts.contains(&"unlisted"),
        }
    }

    #[test]
    fn verdicts_follow_the_shared_table() {
        let table = include_str!("../go/testdata/node_health.txt");
        let (start, cases) = (Instant::now(), table.split("\ncase ").skip(1));
        assert!(cases.clone().count() > 10);
        for case in cases {
            let mut health = NodeHealth::default();
            for line in case.lines().skip(1).filter(|it| !it.is_empty() && !it.starts_with('#')) {
                let (given, expected) = line.split_once(" -> ").expect("a verdict");
                let words: Vec<&str> = given.split_whitespace().collect();
                let event = match &words[1..] {
                    ["answered"] => Event::Answered,
                    ["broke"] => Event::Broke,
                    ["probe-answered"] => Event::Probed { is_answered: true },
                    ["probe-failed"] => Event::Probed { is_answered: false },
                    ["timed-out", facts @ ..] => Event::TimedOut(timeout(facts)),
                    _ => panic!("unknown event in {line:?}"),
                };
                health.observe(event, start + millis(words[0]));
                let delay = health.probe_delay().map(|it| format!(" {}", it.as_millis()));
                let actual = format!("{:?}{}", health.verdict(), delay.unwrap_or_default());
                assert_eq!(actual.to_lowercase(), expected, "at {line:?} of the case {case}");
            }
        }
    }
}

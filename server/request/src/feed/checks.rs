//! Decides when a watch's check is answered. A *round* asks the leaders of all shards for their
//! versions by linearizable reads, and serves every check that arrived before it began.

use std::time::Duration;

use coracle_proto::v1;
use tokio::time::Instant;

use super::cursors::{ArcMap, Span};

/// Minimum time between the starts of rounds, and the time that leaders have to answer. Together
/// they fit in half of the lowest bound of a cached read. Later answers leave their arcs unchecked.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a check is answered although the watch has not read all that the round found.
/// Those arcs count as unchecked, so that a shard that fails after the round blocks no others.
const ANSWER_TIME: Duration = Duration::from_millis(750);

/// For each arc, a version that covers every write acknowledged before the round, if known.
type Confirmed = ArcMap<Option<u64>>;

/// The rounds of a node, numbered from 1. One runs at a time.
#[derive(Default)]
pub(super) struct Rounds {
    is_wanted: bool,
    started: u64,
    started_at: Option<Instant>,
    /// Polls of the running round that have not ended.
    polls: usize,
    running: Confirmed,
    finished: u64,
    latest: Confirmed,
}

impl Rounds {
    /// Returns when the next round should start, if a check waits for it and none is running.
    pub(super) fn due_at(&self, now: Instant) -> Option<Instant> {
        let due_at = self.started_at.map_or(now, |started_at| started_at + ROUND_INTERVAL);
        (self.is_wanted && self.polls == 0).then_some(due_at)
    }

    /// Starts a round. Call it before sending its polls.
    pub(super) fn start(&mut self, polls: usize, now: Instant) {
        self.started += 1;
        (self.is_wanted, self.started_at, self.polls) = (false, Some(now), polls);
        self.finish_if_answered();
    }

    /// Records a leader's answer to the running round.
    pub(super) fn confirm(&mut self, span: Span, version: u64) {
        self.running.update(span, |_, confirmed| *confirmed = Some(version));
    }

    /// Records the end of one poll, answered or not. Returns whether that finished the round.
    pub(super) fn end_poll(&mut self) -> bool {
        self.polls -= 1;
        self.finish_if_answered();
        self.polls == 0
    }

    fn finish_if_answered(&mut self) {
        if self.polls == 0 {
            (self.finished, self.latest) = (self.started, std::mem::take(&mut self.running));
        }
    }
}

/// The unanswered checks of one watch. An answer covers all lower numbers, so two suffice: the
/// oldest, which frequent checks must not postpone, and the newest.
#[derive(Default)]
pub(super) struct Checks {
    highest: u64,
    oldest: Option<Check>,
    newest: Option<Check>,
}

#[derive(Clone, Copy)]
struct Check {
    number: u64,
    /// The first round that began after the check arrived.
    round: u64,
    received_at: Instant,
}

impl Checks {
    /// Adds a check, unless its number does not rise. Returns whether it is the first to wait for
    /// the next round.
    pub(super) fn add(&mut self, number: u64, rounds: &mut Rounds, now: Instant) -> bool {
        if number <= self.highest {
            return false;
        }
        let check = Check { number, round: rounds.started + 1, received_at: now };
        self.oldest = self.oldest.or(Some(check));
        (self.highest, self.newest) = (number, Some(check));
        !std::mem::replace(&mut rounds.is_wanted, true)
    }

    /// Returns whether a finished round serves one of the checks.
    pub(super) fn has_round(&self, rounds: &Rounds) -> bool {
        self.oldest.is_some_and(|check| check.round <= rounds.finished)
    }

    /// Answers the highest check that can be, for a watch that has sent all changes up to
    /// `complete`. Returns its number and the unchecked arcs.
    pub(super) fn answer(
        &mut self,
        rounds: &Rounds,
        complete: &ArcMap<u64>,
        now: Instant,
    ) -> Option<(u64, Vec<v1::ArcVersion>)> {
        let oldest = self.oldest.filter(|check| check.round <= rounds.finished)?;
        let mut unchecked = Vec::new();
        for (span, sent) in complete.iter() {
            for (part, confirmed) in rounds.latest.within(span) {
                match confirmed {
                    Some(version) if version <= sent => {}
                    Some(_) if now < oldest.received_at + ANSWER_TIME => return None,
                    _ => unchecked.push((part, 0)),
                }
            }
        }
        let answered = self.newest.take_if(|check| check.round <= rounds.finished);
        self.oldest = self.newest;
        let mut unchecked = ArcMap::new(unchecked);
        unchecked.coalesce();
        let unchecked = unchecked.iter().map(|(span, zero)| span.at_version(*zero)).collect();
        Some((answered.unwrap_or(oldest).number, unchecked))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW: Span = Span { first: 0, last: 99 };

    fn complete(version: u64) -> ArcMap<u64> {
        ArcMap::new(vec![(Span::RING, version)])
    }

    #[test]
    fn a_round_serves_only_checks_that_arrived_before_it() {
        let (mut rounds, mut checks, now) = (Rounds::default(), Checks::default(), Instant::now());
        assert_eq!(rounds.due_at(now), None);
        assert!(checks.add(1, &mut rounds, now));
        rounds.start(1, now);
        assert!(checks.add(2, &mut rounds, now));
        assert!(!checks.add(3, &mut rounds, now));
        rounds.confirm(Span::RING, 10);
        assert_eq!(checks.answer(&rounds, &complete(10), now), None, "the round is running");
        assert!(rounds.end_poll());
        assert_eq!(checks.answer(&rounds, &complete(9), now), None, "a change is unsent");
        assert_eq!(checks.answer(&rounds, &complete(10), now), Some((1, vec![])));
        assert_eq!(checks.answer(&rounds, &complete(10), now), None);
        assert_eq!(rounds.due_at(now), Some(now + ROUND_INTERVAL));
        rounds.start(1, now + ROUND_INTERVAL);
        rounds.confirm(LOW, 20);
        rounds.end_poll();
        let silent = Span::new(LOW.end(), 0).at_version(0);
        assert_eq!(checks.answer(&rounds, &complete(20), now), Some((3, vec![silent])));
        assert!(!checks.has_round(&rounds));
    }

    #[test]
    fn arcs_that_stay_unread_become_unchecked() {
        let (mut rounds, mut checks, now) = (Rounds::default(), Checks::default(), Instant::now());
        checks.add(1, &mut rounds, now);
        rounds.start(1, now);
        rounds.confirm(Span::RING, 5);
        rounds.confirm(LOW, 10);
        rounds.end_poll();
        let answer = checks.answer(&rounds, &complete(5), now + ANSWER_TIME);
        assert_eq!(answer, Some((1, vec![LOW.at_version(0)])));
    }
}

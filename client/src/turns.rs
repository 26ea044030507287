//! Lets the callers of one client take turns at keys: transactions that conflict on them, or
//! waiters for a lock.
//!
//! A caller draws a ticket at its first wait, and keeps it when its keys change. It stands in the
//! lines of all its keys at once, and waits only for lower tickets. So no waits form a cycle, and
//! the oldest caller waits for nobody. Callers that only read a key do not wait for each other.
//!
//! A turn lapses after a time, because its holder may hang, or may itself wait for a later caller.
//!
//! Turns only save requests that would fail. Conditions keep transactions and locks correct, so a
//! caller may go on without its turn, and rivals in other processes need none.
//!
//! Transactions yield at their commit, since a read does not show whether its key will be written.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// The limits of a waiter for a lock, which has none of its own.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3_600);

/// A keyspace and a key.
pub(crate) type Place = (Arc<str>, Bytes);

/// A caller's keys, each with whether it writes that key.
pub(crate) type Wanted = BTreeMap<Place, bool>;

/// The lines of the keys whose turn a caller holds or awaits.
#[derive(Clone, Default)]
pub(crate) struct Turns(Arc<Mutex<Lines>>);

#[derive(Default)]
struct Lines {
    by_key: BTreeMap<Place, Line>,
    last_ticket: u64,
}

/// The callers at one key, by their tickets. `all` is never empty.
#[derive(Default)]
struct Line {
    all: BTreeMap<u64, Arc<Stay>>,
    writers: BTreeMap<u64, Arc<Stay>>,
}

/// One caller's wait, or its turn.
struct Stay {
    has_turn: bool,
    /// The time from which the others ignore it.
    until: Instant,
    ended: CancellationToken,
}

/// A caller's position in the lines. Dropping it leaves them.
pub(crate) struct Turn {
    turns: Turns,
    ticket: Option<u64>,
    wanted: Wanted,
    /// `None` while it is in no line.
    stay: Option<Arc<Stay>>,
}

/// How a wait for a turn has ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Waited {
    /// Nobody was ahead.
    NotAtAll,
    /// Those ahead have left, or their turns have lapsed.
    Enough,
    /// Somebody is still ahead.
    InVain,
}

impl Turns {
    /// Returns the position of a caller that is in no line yet.
    pub(crate) fn newcomer(&self) -> Turn {
        Turn { turns: self.clone(), ticket: None, wanted: Wanted::new(), stay: None }
    }

    /// Waits without a limit for the turn to write these keys, which lasts until it is dropped.
    pub(crate) async fn take(&self, places: Vec<Place>) -> Turn {
        let mut turn = self.newcomer();
        let wanted = places.into_iter().map(|place| (place, true)).collect();
        turn.wait(wanted, UNLIMITED, UNLIMITED).await;
        turn
    }

    /// Returns whether a caller would write a key during the turn of an older one. A caller that
    /// merely waits does not count, or a long line would hold up the other keys of its members.
    pub(crate) fn would_pass(&self, own: Option<&Turn>, wanted: impl FnOnce() -> Wanted) -> bool {
        if self.0.lock().by_key.is_empty() {
            return false;
        }
        let ticket = own.and_then(|turn| turn.ticket).unwrap_or(u64::MAX);
        let (wanted, now) = (wanted(), Instant::now());
        let lines = self.0.lock();
        let written = wanted.iter().filter(|(_, writes)| **writes);
        let mut older = written
            .filter_map(|(place, _)| lines.by_key.get(place))
            .flat_map(|line| line.all.range(..ticket));
        older.any(|(_, stay)| stay.has_turn && now < stay.until)
    }
}

impl Turn {
    /// Waits up to `patience` for the older callers, and then has the turn for up to `hold`. If
    /// `wanted` is empty, it keeps the keys of its last wait.
    pub(crate) async fn wait(
        &mut self,
        wanted: Wanted,
        patience: Duration,
        hold: Duration,
    ) -> Waited {
        let (deadline, mut waited) = (Instant::now() + patience, Waited::NotAtAll);
        self.stand(wanted, Some((false, deadline + hold)));
        while let Some(ahead) = self.ahead() {
            if Instant::now() >= deadline {
                waited = Waited::InVain;
                break;
            }
            // Whether it ends or lapses, another may be ahead.
            let _ = timeout_at(ahead.until.min(deadline), ahead.ended.cancelled()).await;
            waited = Waited::Enough;
        }
        self.stand(Wanted::new(), Some((true, Instant::now() + hold)));
        waited
    }

    /// Leaves the lines, but keeps the ticket.
    pub(crate) fn leave(&mut self) {
        self.stand(Wanted::new(), None);
    }

    /// Returns the nearest older rival in any line, so that each end of a stay wakes few callers.
    fn ahead(&self) -> Option<Arc<Stay>> {
        let (ticket, now, lines) = (self.ticket?, Instant::now(), self.turns.0.lock());
        let nearest = self.wanted.iter().filter_map(|(place, writes)| {
            let line = lines.by_key.get(place)?;
            let rivals = if *writes { &line.all } else { &line.writers };
            rivals.range(..ticket).rev().find(|(_, stay)| now < stay.until)
        });
        nearest.max_by_key(|(ticket, _)| **ticket).map(|(_, stay)| stay.clone())
    }

    /// Ends its stay, and in the same step begins the `next`, with its `has_turn` and `until`.
    fn stand(&mut self, wanted: Wanted, next: Option<(bool, Instant)>) {
        let Lines { by_key, last_ticket } = &mut *self.turns.0.lock();
        let ticket = *self.ticket.get_or_insert_with(|| {
            *last_ticket += 1;
            *last_ticket
        });
        if let Some(stay) = self.stay.take() {
            for place in self.wanted.keys() {
                let line =
                    by_key.get_mut(place).expect("a stay is in the line of each of its keys");
                line.all.remove(&ticket);
                line.writers.remove(&ticket);
                if line.all.is_empty() {
                    by_key.remove(place);
                }
            }
            stay.ended.cancel();
        }
        if !wanted.is_empty() {
            self.wanted = wanted;
        }
        let Some((has_turn, until)) = next else { return };
        let stay = Arc::new(Stay { has_turn, until, ended: CancellationToken::new() });
        for (place, writes) in &self.wanted {
            let line = by_key.entry(place.clone()).or_default();
            line.all.insert(ticket, stay.clone());
            line.writers.extend(writes.then(|| (ticket, stay.clone())));
        }
        self.stay = Some(stay);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const HOLD: Duration = Duration::from_secs(1);

    fn places(keys: &[&'static str]) -> Vec<Place> {
        keys.iter().map(|key| ("shop".into(), (*key).into())).collect()
    }

    fn wanted(keys: &[&'static str], writes: bool) -> Wanted {
        places(keys).into_iter().map(|place| (place, writes)).collect()
    }

    #[tokio::test]
    async fn only_rivals_wait_and_an_abandoned_wait_leaves_nothing() {
        let turns = Turns::default();
        let held = turns.take(places(&["b", "c"])).await;
        assert!(turns.take(places(&["a", "b"])).now_or_never().is_none());
        assert!(turns.take(places(&["a", "d"])).now_or_never().is_some());
        drop(held);
        assert!(turns.take(places(&["a", "b"])).now_or_never().is_some());
        assert!(turns.0.lock().by_key.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_a_turn_that_lapses_and_an_old_ticket_goes_first() {
        let turns = Turns::default();
        let [mut first, mut second, mut third] = [(); 3].map(|()| turns.newcomer());
        for reader in [&mut first, &mut second] {
            assert_eq!(reader.wait(wanted(&["a"], false), HOLD, HOLD).await, Waited::NotAtAll);
        }
        let passes = |writes| turns.would_pass(None, || wanted(&["a"], writes));
        assert_eq!([passes(false), passes(true)], [false, true]);
        assert_eq!(third.wait(wanted(&["a"], true), HOLD / 2, HOLD).await, Waited::InVain);
        assert_eq!(third.wait(wanted(&["a", "b"], true), HOLD, HOLD).await, Waited::Enough);
        assert_eq!(first.wait(wanted(&["b"], true), HOLD, HOLD).await, Waited::NotAtAll);
        assert!(turns.would_pass(Some(&third), || wanted(&["b"], true)));
    }
}

//! Measures how late the node's timers run.
//!
//! A late timer means that the runtime got no processor time, or that other tasks filled it. All
//! else that the node measures meanwhile includes that wait, so it says little about the disk, the
//! network or the peers' clocks.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Wait of the timer. It is the default heartbeat interval, so an idle node wakes as often anyway.
pub const TICK: Duration = Duration::from_millis(100);
/// Lateness from which the node counts as paused. Schedulers of busy machines stay below it.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Most that one pause adds to [`Lateness::total`]. A single long pause is no lasting shortage.
const COUNTED_MAX: Duration = Duration::from_secs(1);
/// Pauses kept, which cover at least two seconds. The oldest gives way.
const PAUSES_MAX: usize = 16;

/// The recent pauses of one node.
#[derive(Debug, Default)]
pub struct Lateness(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When the timer should fire; `None` while there is none.
    due: Option<Instant>,
    /// The start and end of each pause, oldest first.
    pauses: VecDeque<(Instant, Instant)>,
    total: Duration,
}

impl Lateness {
    /// Waits for [`TICK`], and returns how late the timer fired. One task must call it in a loop.
    pub async fn tick(&self) -> Duration {
        let due = Instant::now() + TICK;
        self.0.lock().due = Some(due);
        tokio::time::sleep_until(due).await;
        let (now, mut state) = (Instant::now(), self.0.lock());
        let late = now.saturating_duration_since(due);
        state.due = None;
        if late >= PAUSE_MIN {
            if state.pauses.len() == PAUSES_MAX {
                state.pauses.pop_front();
            }
            state.pauses.push_back((due, now));
            state.total += late.min(COUNTED_MAX);
        }
        late
    }

    /// Returns the time in pauses so far. It only rises.
    pub fn total(&self) -> Duration {
        self.0.lock().total
    }

    /// Returns the whole length of the pauses that reach into the last `span`. A pause that the
    /// timer has not noticed yet counts too, since the caller may be the first to run after it.
    pub fn recent_pauses(&self, span: Duration) -> Duration {
        let (now, state) = (Instant::now(), self.0.lock());
        let pauses = state.pauses.iter().copied().chain(state.due.map(|due| (due, now)));
        let recent = pauses.filter(|(_, end)| now.saturating_duration_since(*end) <= span);
        let lengths = recent.map(|(start, end)| end.saturating_duration_since(start));
        lengths.filter(|length| *length >= PAUSE_MIN).sum()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_shows_before_the_timer_fires_and_counts_up_to_a_limit() {
        let (lateness, minute) = (Lateness::default(), Duration::from_secs(60));
        assert_eq!(lateness.tick().await, Duration::ZERO);
        let mut tick = std::pin::pin!(lateness.tick());
        assert_eq!((&mut tick).now_or_never(), None);
        assert_eq!(lateness.recent_pauses(minute), Duration::ZERO);
        tokio::time::advance(TICK + minute).await;
        assert_eq!(lateness.recent_pauses(Duration::ZERO), minute);
        assert_eq!(tick.await, minute);
        lateness.tick().await;
        assert_eq!(lateness.recent_pauses(TICK), minute);
        assert_eq!(lateness.recent_pauses(TICK / 2), Duration::ZERO);
        assert_eq!(lateness.total(), COUNTED_MAX);
    }
}

//! Lets the callers of one client take turns at a key: transactions that conflict on it, or waiters
//! for its lock.
//!
//! Turns only save requests that would fail. Conditions keep transactions and locks correct, so a
//! caller may go on without its turn, and rivals in other processes need none.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A keyspace and a key.
pub(crate) type Place = (Arc<str>, Bytes);

/// The queues of the keys whose turn a caller holds or awaits.
#[derive(Clone, Default)]
pub(crate) struct Turns(Arc<Mutex<BTreeMap<Place, Queue>>>);

#[derive(Default)]
struct Queue {
    /// Tokio's mutex is granted in the order of arrival.
    front: Arc<tokio::sync::Mutex<()>>,
    length: usize,
}

/// A position in the queue of a key. Dropping it leaves the queue.
pub(crate) struct Turn {
    turns: Turns,
    pub(crate) place: Place,
    /// `None` while it waits.
    guard: Option<OwnedMutexGuard<()>>,
}

impl Turns {
    /// Waits for the turn of each key. The keys must ascend, so that no waits form a cycle.
    pub(crate) async fn take(&self, places: Vec<Place>) -> Vec<Turn> {
        let mut taken = Vec::with_capacity(places.len());
        for place in places {
            let front = {
                let mut queues = self.0.lock();
                let queue = queues.entry(place.clone()).or_default();
                queue.length += 1;
                queue.front.clone()
            };
            let mut turn = Turn { turns: self.clone(), place, guard: None };
            turn.guard = Some(front.lock_owned().await);
            taken.push(turn);
        }
        taken
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        drop(self.guard.take());
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.place) else { return };
        queue.length -= 1;
        if queue.length == 0 {
            queues.remove(&self.place);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn places(keys: &[&'static str]) -> Vec<Place> {
        keys.iter().map(|key| ("shop".into(), (*key).into())).collect()
    }

    #[tokio::test]
    async fn only_rivals_wait_and_an_abandoned_wait_leaves_nothing() {
        let turns = Turns::default();
        let held = turns.take(places(&["b", "c"])).await;
        assert!(turns.take(places(&["a", "b"])).now_or_never().is_none());
        assert!(turns.take(places(&["a", "d"])).now_or_never().is_some());
        drop(held);
        assert!(turns.take(places(&["a", "b"])).now_or_never().is_some());
        assert!(turns.0.lock().is_empty());
    }
}

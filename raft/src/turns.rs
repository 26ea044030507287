//! Provides an async lock per key.
//!
//! Work on the same key is serialized; work on different keys runs concurrently.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Locks by key. Callers that need several must take them in a consistent order.
#[derive(Debug)]
pub(crate) struct Turns<K: Ord>(Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>);

/// A guard that holds a key's lock until dropped.
pub(crate) type Turn = OwnedMutexGuard<()>;

impl<K: Ord> Default for Turns<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> Turns<K> {
    /// Acquires a key's lock, in FIFO order.
    pub(crate) async fn take(&self, name: K) -> Turn {
        let turn = {
            let mut turns = self.0.lock();
            // Remove unused locks to bound the map.
            turns.retain(|_, turn| turn.strong_count() > 0);
            match turns.get(&name).and_then(Weak::upgrade) {
                Some(turn) => turn,
                None => {
                    let turn = Arc::new(tokio::sync::Mutex::new(()));
                    turns.insert(name, Arc::downgrade(&turn));
                    turn
                }
            }
        };
        turn.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_name_waits_and_others_do_not() {
        let turns = Turns::default();
        let first = turns.take(1).now_or_never().expect("the lock is free");
        assert!(turns.take(1).now_or_never().is_none());
        let other = turns.take(2).now_or_never().expect("a different key");
        drop(first);
        let second = turns.take(1).now_or_never().expect("the lock was released");
        assert_eq!(turns.0.lock().len(), 2);
        drop((second, other));
        drop(turns.take(3).now_or_never());
        assert!(turns.0.lock().len() <= 1, "unused locks are removed");
    }
}

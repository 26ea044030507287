//! Provides an async lock per key.
//!
//! Work on the same key is serialized; work on different keys runs concurrently.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Locks by key. Callers that need several must take them in a consistent order.
#[derive(Debug)]
pub(crate) struct KeyedLock<K: Ord>(Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>);

/// A guard that holds a key's lock until dropped.
pub(crate) type KeyGuard = OwnedMutexGuard<()>;

impl<K: Ord> Default for KeyedLock<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> KeyedLock<K> {
    /// Acquires a key's lock, in FIFO order.
    pub(crate) async fn lock(&self, key: K) -> KeyGuard {
        let lock = {
            let mut locks = self.0.lock();
            // Remove unused locks to bound the map.
            locks.retain(|_, lock| lock.strong_count() > 0);
            match locks.get(&key).and_then(Weak::upgrade) {
                Some(lock) => lock,
                None => {
                    let lock = Arc::new(tokio::sync::Mutex::new(()));
                    locks.insert(key, Arc::downgrade(&lock));
                    lock
                }
            }
        };
        lock.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_the_same_key_blocks() {
        let locks = KeyedLock::default();
        let first = locks.lock(1).now_or_never().expect("the lock is free");
        assert!(locks.lock(1).now_or_never().is_none());
        let other = locks.lock(2).now_or_never().expect("a different key");
        drop(first);
        let second = locks.lock(1).now_or_never().expect("the lock was released");
        assert_eq!(locks.0.lock().len(), 2);
        drop((second, other));
        drop(locks.lock(3).now_or_never());
        assert!(locks.0.lock().len() <= 1, "unused locks are removed");
    }
}

//! Counts a node's requests by principal and kind of connection, for `coracle usage`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use coracle_proto::credentials::Sha256;
use coracle_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum callers per node, so that the reports of a large cluster fit one message. Beyond it, the
/// longest idle caller whose rights are not cached is dropped, or else new ones count as [`OTHERS`].
const CALLERS_MAX: usize = 256;
/// Length at which a principal is cut.
const PRINCIPAL_BYTES_MAX: usize = 200;
const OTHERS: &str = "(others)";

/// What distinguishes callers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallerKey {
    pub(super) principal: String,
    pub(super) plain_text: bool,
    pub(super) authority: Option<Sha256>,
}

/// The counters of one caller.
pub(super) struct Counters {
    pub(super) operations: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) refused: AtomicU64,
    epoch: Instant,
    /// Time of the last request, after `epoch`.
    seen_ms: AtomicU64,
    /// Validity of the last request's credential; 0 if unknown or unlimited.
    starts_at_ms: AtomicU64,
    expires_at_ms: AtomicU64,
}

impl Counters {
    /// Notes a call or message with a credential of this validity.
    pub(super) fn touch(&self, starts_at_ms: Option<u64>, expires_at_ms: Option<u64>) {
        self.seen_ms.store(self.epoch.elapsed().as_millis() as u64, Relaxed);
        self.starts_at_ms.store(starts_at_ms.unwrap_or(0), Relaxed);
        self.expires_at_ms.store(expires_at_ms.unwrap_or(0), Relaxed);
    }

    fn idle_ms(&self) -> u64 {
        (self.epoch.elapsed().as_millis() as u64).saturating_sub(self.seen_ms.load(Relaxed))
    }
}

/// The callers of a node.
#[derive(Default)]
pub(super) struct Usage(Mutex<BTreeMap<CallerKey, Arc<Counters>>>);

impl Usage {
    /// Returns a caller's counters.
    pub(super) fn of(&self, mut key: CallerKey) -> Arc<Counters> {
        key.principal.truncate(key.principal.floor_char_boundary(PRINCIPAL_BYTES_MAX));
        let mut callers = self.0.lock();
        if callers.len() >= CALLERS_MAX && !callers.contains_key(&key) {
            let unused = callers.iter().filter(|(_, counters)| Arc::strong_count(counters) == 1);
            match unused.max_by_key(|(_, counters)| counters.idle_ms()).map(|(key, _)| key.clone())
            {
                Some(oldest) => drop(callers.remove(&oldest)),
                // The kind of connection stays, since a migration waits for it to disappear.
                None => key.principal = OTHERS.to_owned(),
            }
        }
        let new = || Counters {
            operations: AtomicU64::default(),
            bytes: AtomicU64::default(),
            refused: AtomicU64::default(),
            epoch: Instant::now(),
            seen_ms: AtomicU64::default(),
            starts_at_ms: AtomicU64::default(),
            expires_at_ms: AtomicU64::default(),
        };
        callers.entry(key).or_insert_with(|| Arc::new(new())).clone()
    }

    /// Lists the callers, each with the start of its credential's validity, or 0.
    pub(super) fn report(&self) -> Vec<(v1::CallerUsage, u64)> {
        let report = |(key, counters): (&CallerKey, &Arc<Counters>)| {
            let usage = v1::CallerUsage {
                principal: key.principal.clone(),
                plain_text: key.plain_text,
                authority: key.authority.map_or_else(Bytes::new, |hash| hash.0.to_vec().into()),
                operations: counters.operations.load(Relaxed),
                bytes: counters.bytes.load(Relaxed),
                refused: counters.refused.load(Relaxed),
                idle_ms: counters.idle_ms(),
                expires_at_ms: counters.expires_at_ms.load(Relaxed),
            };
            (usage, counters.starts_at_ms.load(Relaxed))
        };
        self.0.lock().iter().map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_beyond_the_limit_are_counted_together() {
        let usage = Usage::default();
        let of = |index: usize| {
            let principal = format!("cert:{index}");
            usage.of(CallerKey { principal, plain_text: false, authority: None })
        };
        let mut held: Vec<_> = (0..CALLERS_MAX + 10).map(of).collect();
        held.iter().for_each(|counters| _ = counters.operations.fetch_add(1, Relaxed));
        let count = |name: &str| {
            let mut callers = usage.report().into_iter().map(|(caller, _)| caller);
            callers.find(|caller| caller.principal == name).map(|caller| caller.operations)
        };
        assert_eq!((count(OTHERS), usage.report().len()), (Some(10), CALLERS_MAX + 1));
        held.remove(0);
        of(999);
        assert_eq!((count("cert:0"), count("cert:999")), (None, Some(0)));
    }
}

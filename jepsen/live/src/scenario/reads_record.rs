//! Makes the writes and reads of `reads`, and records them for the checkers of sessions and of
//! bounded reads. Staleness is thus judged by the harness's clock, not by what a response claims.
//!
//! Each key has one writer at a time. A value is the time at which its write began, so values rise.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use coracle_client::{Client, Consistency, Entry, Read, Served};
use coracle_jepsen_check::checker::caches::{self, CacheOp};
use coracle_jepsen_check::checker::sessions::{self, SessionOp};
use coracle_jepsen_check::history::calls::{CallEnd, Calls};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::testbed::Testbed;

/// Timeout of a request; long enough for a follower to catch up.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The calls on one cluster.
pub(super) struct Traffic {
    sessions: Calls<SessionOp>,
    /// The writes and the reads that have a bound. Their values stand for versions.
    bounded: Calls<CacheOp>,
    /// The session number of the next read that may go back, and so is a session of its own.
    lone_session: AtomicU32,
    /// The replicas that have served reads since [`Traffic::take_served`].
    served: Mutex<Vec<Served>>,
    /// Failed requests, and responses that admit to being too old.
    failed: Mutex<Vec<String>>,
}

/// Parses a value; 0 for an absent key.
pub(super) fn number_of(entry: Option<&Entry>) -> u64 {
    entry.map_or(0, |entry| String::from_utf8_lossy(&entry.value).parse().unwrap_or(u64::MAX))
}

impl Traffic {
    pub(super) fn new() -> Traffic {
        let began = Instant::now();
        Traffic {
            sessions: Calls::since(began),
            bounded: Calls::since(began),
            lone_session: AtomicU32::new(u32::MAX),
            served: Mutex::default(),
            failed: Mutex::default(),
        }
    }

    /// Writes a key's next value, and returns it.
    pub(super) async fn write(
        &self,
        client: &Client,
        session: u32,
        key: u64,
        ttl: Option<Duration>,
    ) -> u64 {
        let number = self.sessions.now_us();
        let put = client.put(key.to_string(), number.to_string()).timeout(TIMEOUT);
        let put = if let Some(ttl) = ttl { put.ttl(ttl) } else { put };
        let error = put.await.err();
        let end = if error.is_none() { CallEnd::Ok } else { CallEnd::Unknown };
        self.failed.lock().extend(error.map(|error| format!("write key {key}: {error}")));
        let write = CacheOp::Write { key, is_delete: false, version: number };
        self.bounded.push(session, number, end, write);
        self.sessions.push(session, number, end, SessionOp::Write { key, number });
        number
    }

    /// Reads a key from any replica. Returns the time since its value was sent.
    pub(super) async fn read(
        &self,
        client: &Client,
        session: u32,
        key: u64,
        consistency: Consistency,
    ) -> Option<Duration> {
        let lone = || self.lone_session.fetch_sub(1, Ordering::Relaxed);
        let (session, bound) = match consistency {
            Consistency::Linearizable => (session, Some(Duration::ZERO)),
            Consistency::Session => (session, None),
            Consistency::Bounded(bound) => (lone(), Some(bound)),
            Consistency::Any => (lone(), None),
        };
        let get = client.get(key.to_string()).consistency(consistency).timeout(TIMEOUT);
        // The other levels must use the followers without being told.
        let get =
            if consistency == Consistency::Linearizable { get.from_any_replica() } else { get };
        let began_us = self.sessions.now_us();
        let Read { entry, served, .. } = match get.read().await {
            Ok(read) => read,
            Err(error) => {
                self.failed.lock().push(format!("read key {key}: {error}"));
                return None;
            }
        };
        let number = number_of(entry.as_ref());
        self.sessions.push(session, began_us, CallEnd::Ok, SessionOp::Read { key, number });
        if let Some(bound) = bound {
            let (bound_ms, version) = (bound.as_millis() as u64, Some(number));
            let read = CacheOp::Read { key, bound_ms, version };
            self.bounded.push(session, began_us, CallEnd::Ok, read);
            if served.staleness > bound {
                self.failed.lock().push(format!("key {key} is beyond {bound:?}: {served:?}"));
            }
        }
        self.served.lock().push(served);
        Some(Duration::from_micros(self.sessions.now_us().saturating_sub(number)))
    }

    /// Counts the reads since [`Traffic::take_served`].
    pub(super) fn reads(&self) -> u64 {
        self.served.lock().len() as u64
    }

    /// Returns whether there are fewer than `wanted` such reads, and nothing has failed.
    pub(super) fn wants_more(&self, wanted: u64) -> bool {
        self.reads() < wanted && self.failed.lock().is_empty()
    }

    /// Returns the replicas that have served the reads since the last call.
    pub(super) fn take_served(&self) -> Vec<Served> {
        std::mem::take(&mut *self.served.lock())
    }

    /// Checks all calls. No write may be in flight.
    pub(super) fn judge(&self, testbed: &mut Testbed) {
        testbed.check("every request succeeds", &self.failed.lock());
        let broken = sessions::check(&self.sessions.all());
        let broken = Vec::from_iter(broken.iter().map(ToString::to_string));
        testbed.check("each session reads its own writes, and never goes back", &broken);
        let verdict = caches::check(&self.bounded.all());
        let too_old = Vec::from_iter(verdict.violations.iter().map(ToString::to_string));
        let age_ms = verdict.age_us_max / 1_000;
        testbed.check(&format!("reads keep their bounds; the oldest was {age_ms} ms"), &too_old);
    }
}

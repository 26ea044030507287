//! Provides the keyspaces and assertions that the conformance checks share.

use std::fmt::{Debug, Display};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::handle::Handle;
use super::subject::{Failure, WriteResult};
use crate::admin::{Admin, NewKeyspace};
use crate::answer::{Entry, KeyValue};
use crate::error::{ErrorKind, Outcome};
use crate::topology::EntityRule;

/// The keyspace that the checks use, besides `default`: its entities end at `/`.
pub const KEYSPACE: &str = "conformance";

/// The handles that the checks use.
pub(super) struct Testbed {
    pub(super) admin: Admin,
    /// A keyspace in which each key is an entity.
    pub(super) plain: Handle,
    /// A keyspace whose entities end at `/`.
    pub(super) entities: Handle,
}

/// Describes a keyspace whose entities end at `/`.
pub(super) fn with_entities(name: &str) -> NewKeyspace {
    NewKeyspace { entity_rule: EntityRule::Delimiter(b'/'), ..NewKeyspace::new(name) }
}

/// Returns a number that differs on each run.
pub(super) fn run_id() -> u128 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.map_or(0, |since| since.as_nanos())
}

#[track_caller]
pub(super) fn ok<T>(result: Result<T, impl Display>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("the call failed: {error}"),
    }
}

#[track_caller]
pub(super) fn refused<T: Debug>(result: Result<T, impl Into<Failure>>, kind: ErrorKind) -> Failure {
    let error: Failure = result.map_err(Into::into).expect_err("the call is rejected");
    let as_expected = error.is(kind) && error.outcome == Outcome::NotApplied;
    assert!(as_expected, "expected {kind:?} and not applied: {error:?}");
    error
}

#[track_caller]
pub(super) fn mismatch(result: WriteResult) -> Option<Entry> {
    assert!(!result.applied, "the condition held: {result:?}");
    result.current
}

pub(super) async fn value(kv: &Handle, key: &str) -> Option<Bytes> {
    ok(kv.get(key.to_owned()).await).map(|entry| entry.value)
}

pub(super) async fn wait_until_expired(kv: &Handle, key: &str) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while value(kv, key).await.is_some() {
        assert!(Instant::now() < deadline, "the key never expired");
        sleep(Duration::from_millis(20)).await;
    }
}

#[track_caller]
pub(super) fn keys(pairs: &Result<Vec<KeyValue>, Failure>) -> Vec<String> {
    let pairs = pairs.as_ref().unwrap_or_else(|error| panic!("the scan failed: {error}"));
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
}

//! Provides the keyspaces and assertions that the conformance checks share.

use std::time::SystemTime;

use bytes::Bytes;

use crate::answer::{Cas, Entry, KeyValue};
use crate::client::{Client, Keyspace};
use crate::error::{Error, ErrorKind, Outcome};

/// The keyspace that the checks use, besides `default`: its entities end at `/`.
pub const KEYSPACE: &str = "conformance";

/// Returns a `Keyspace` handle for `default`.
pub(super) fn default(kv: &Client) -> Keyspace {
    kv.keyspace("default")
}

/// Returns a number that differs on each run.
pub(super) fn run_id() -> u128 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.map_or(0, |since| since.as_nanos())
}

#[track_caller]
pub(super) fn ok<T>(result: Result<T, Error>) -> T {
    result.unwrap_or_else(|error| panic!("the call failed: {error}"))
}

#[track_caller]
pub(super) fn refused<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind) -> Error {
    let error = result.expect_err("the call is rejected");
    assert_eq!((error.kind(), error.outcome()), (kind, Outcome::NotApplied), "{error}");
    error
}

#[track_caller]
pub(super) fn mismatch(cas: Cas) -> Option<Entry> {
    match cas {
        Cas::Mismatch { current, .. } => current,
        Cas::Applied(written) => panic!("the condition held: {written:?}"),
    }
}

pub(super) async fn value(kv: &Keyspace, key: &str) -> Option<Bytes> {
    ok(kv.get(key.to_owned()).await).map(|entry| entry.value)
}

#[track_caller]
pub(super) fn keys(pairs: &Result<Vec<KeyValue>, Error>) -> Vec<String> {
    let pairs = pairs.as_ref().unwrap_or_else(|error| panic!("the scan failed: {error}"));
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
}

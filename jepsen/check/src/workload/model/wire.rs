//! Translates the model's calls into those of the client, and the client's results back.

use std::time::Duration;

use bytes::Bytes;
use coracle_client::range::DeleteRange;
use coracle_client::scan::Scan;
use coracle_client::{Cas, Error, KeyValue, Keyspace, Operation, OperationOutcome, Version};

use crate::history::model::{
    Bounds, Change, Condition, Entry, Query, Reply, Step, StepResult, Ttl,
};

/// The smallest page that nodes build.
const PAGE_BYTES: u32 = 16 << 10;

/// Sends a batch, or a put or delete if one has the same effect. Also returns the mark of an
/// applied write.
pub(super) async fn write(
    keyspace: &Keyspace,
    steps: &[Step],
    timeout: Duration,
) -> Result<(Reply, Option<String>), Error> {
    let cas = match steps {
        [Step { key: name, condition, change: Change::Put(text, Ttl::Set(ttl_ms)) }] => {
            let mut put = keyspace.put(key(name), value(text)).timeout(timeout);
            if let Some(ms) = ttl_ms {
                put = put.ttl(Duration::from_millis(*ms));
            }
            match condition {
                None => Cas::Applied(put.await?),
                Some(Condition::Absent) => put.if_absent().await?,
                Some(Condition::Present) => put.if_present().await?,
                Some(Condition::Version(version)) => put.if_version(Version(*version)).await?,
                Some(Condition::Value(text)) => put.if_value(value(text)).await?,
            }
        }
        [Step { key: name, condition, change: Change::Delete }] => {
            let delete = keyspace.delete(key(name)).timeout(timeout);
            match condition {
                None => Cas::Applied(delete.await?),
                Some(Condition::Absent) => return batch(keyspace, steps, timeout).await,
                Some(Condition::Present) => delete.if_present().await?,
                Some(Condition::Version(version)) => delete.if_version(Version(*version)).await?,
                Some(Condition::Value(text)) => delete.if_value(value(text)).await?,
            }
        }
        _ => return batch(keyspace, steps, timeout).await,
    };
    Ok(match cas {
        Cas::Applied(written) => {
            (Reply::Applied(written.version.0, vec![StepResult::default()]), Some(written.mark()))
        }
        Cas::Mismatch { current, .. } => {
            let result = StepResult { failed: true, current: current.map(entry), counter: 0 };
            (Reply::Refused(vec![result]), None)
        }
    })
}

async fn batch(
    keyspace: &Keyspace,
    steps: &[Step],
    timeout: Duration,
) -> Result<(Reply, Option<String>), Error> {
    let operations: Vec<Operation> = steps.iter().map(operation).collect();
    let outcome = keyspace.batch(operations).timeout(timeout).await?;
    let (mark, results) = (outcome.mark(), outcome.results.into_iter().map(step_result).collect());
    Ok(match outcome.applied {
        Some(version) => (Reply::Applied(version.0, results), mark),
        None => (Reply::Refused(results), mark),
    })
}

fn operation(step: &Step) -> Operation {
    let key = key(&step.key);
    let (operation, ttl_ms) = match step.change {
        Change::Put(ref text, Ttl::Set(ms)) => (Operation::put(key, value(text)), ms),
        Change::Put(ref text, Ttl::Keep(ms)) => (Operation::put_keep_ttl(key, value(text)), ms),
        Change::Touch(ms) => (Operation::touch(key, ms.map(Duration::from_millis)), None),
        Change::Delete => (Operation::delete(key), None),
        Change::Increment(by) => (Operation::increment(key, by).clear_ttl(), None),
        Change::IncrementKeepTtl { by, ttl_ms, within: None } => {
            (Operation::increment(key, by), ttl_ms)
        }
        Change::IncrementKeepTtl { by, ttl_ms, within: Some([min, max]) } => {
            (Operation::increment(key, by).within(min..=max), ttl_ms)
        }
        Change::Check => (Operation::check(key), None),
        Change::Get => (Operation::get(key), None),
    };
    let operation = ttl_ms.map(Duration::from_millis).into_iter().fold(operation, Operation::ttl);
    match &step.condition {
        None => operation,
        Some(Condition::Absent) => operation.if_absent(),
        Some(Condition::Present) => operation.if_present(),
        Some(Condition::Version(version)) => operation.if_version(Version(*version)),
        Some(Condition::Value(text)) => operation.if_value(value(text)),
    }
}

fn step_result(outcome: OperationOutcome) -> StepResult {
    let mut current = outcome.current.map(entry);
    if outcome.value_left_out {
        current.iter_mut().for_each(|entry| entry.value = None);
    }
    StepResult { failed: outcome.condition_failed, current, counter: outcome.counter }
}

pub(super) fn delete_range(keyspace: &Keyspace, bounds: &Bounds) -> DeleteRange {
    let delete = match &bounds.end {
        Some(end) => keyspace.delete_range(key(&bounds.start)..key(end)).all(),
        None => keyspace.delete_range(key(&bounds.start)..).all(),
    };
    delete.prefix(key(&bounds.prefix))
}

pub(super) fn scan(keyspace: &Keyspace, query: &Query) -> Scan {
    let Query { bounds, limit, reverse, keys_only, at } = query;
    let scan = match &bounds.end {
        Some(end) => keyspace.scan(key(&bounds.start)..key(end)),
        None => keyspace.scan(key(&bounds.start)..),
    };
    let scan = scan.prefix(key(&bounds.prefix)).page_bytes(PAGE_BYTES);
    let scan = limit.iter().copied().fold(scan, Scan::limit);
    let scan = at.map(Version).into_iter().fold(scan, Scan::at);
    let scan = if *reverse { scan.reverse() } else { scan };
    if *keys_only { scan.keys_only() } else { scan }
}

pub(super) fn key(name: &str) -> Bytes {
    name.chars().map(|character| character as u8).collect()
}

fn value(text: &str) -> Bytes {
    let (text, padding) = text.split_once('+').unwrap_or((text, "0"));
    let mut bytes = text.as_bytes().to_vec();
    bytes.resize(text.len() + padding.parse::<usize>().unwrap_or(0), b'.');
    bytes.into()
}

pub(super) fn entry(found: coracle_client::Entry) -> Entry {
    let end = found.value.iter().rposition(|byte| *byte != b'.').map_or(0, |last| last + 1);
    let text = String::from_utf8_lossy(&found.value[..end]);
    let value = match found.value.len() - end {
        0 => text.into_owned(),
        padding => format!("{text}+{padding}"),
    };
    Entry { value: Some(value), version: found.version.0, expires_at_ms: found.expires_at_ms }
}

pub(super) fn key_value(found: KeyValue) -> (String, Entry) {
    let KeyValue { key, value, version, expires_at_ms } = found;
    let name = key.iter().copied().map(char::from).collect();
    (name, entry(coracle_client::Entry { value, version, expires_at_ms }))
}

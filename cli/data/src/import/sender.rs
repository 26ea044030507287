//! Sends an import's records at the cluster's pace: in batches where it can, and otherwise singly.
//!
//! Unless the import replaces, each put requires that its key is absent. A key that already has the
//! record's value counts as written, so that a put may be repeated, and an import too.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_cli_base::batcher::{Batcher, Sent};
use coracle_cli_base::failure::{Exit, exit_of};
use coracle_cli_base::pace::{Pace, Turn};
use coracle_client::{Cas, Error, ErrorKind, Keyspace, Operation, Outcome};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::record::{Lifetime, Record};

/// Backoff after the client's own retries have failed.
const BACKOFF: Duration = Duration::from_millis(250);

/// Longest backoff, whatever a node asks for. The record holds up the import meanwhile.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Minimum number of batches among which the records in flight are divided. It keeps them small
/// under a rate limit, which admits a whole batch and then refuses all who share it for a while.
const BATCHES_IN_FLIGHT_MIN: usize = 4;

/// The outcome of a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RecordStatus {
    Stored,
    /// Stored with an expiry.
    Expiring,
    /// The record expired after it was exported.
    Expired,
    /// The key has another value, which stays.
    Exists,
    /// The key's prefix is erased, so the record is not sent.
    Erased,
    /// The record is bad and has been reported.
    Bad,
}

/// A record's outcome or last error. It has no error if the import gave up before its turn.
pub(super) type RecordResult = Result<RecordStatus, Option<Error>>;

/// The writer of one run's records.
pub(super) struct Sender {
    keyspace: Keyspace,
    batcher: Batcher,
    replaces: bool,
    pub(super) pace: Pace,
}

impl Sender {
    pub(super) fn new(keyspace: &Keyspace, replaces: bool, pace: Pace) -> Sender {
        let batcher = Batcher::new(keyspace.clone());
        Sender { keyspace: keyspace.clone(), batcher, replaces, pace }
    }

    /// Writes records concurrently, and returns their results in the same order.
    pub(super) async fn write(&self, records: &[Record]) -> Vec<RecordResult> {
        match self.replaces {
            true => self.write_last(records).await,
            false => self.write_in_order(records).await,
        }
    }

    /// Sends each record after the earlier ones of its key, so that it is compared with them.
    async fn write_in_order(&self, records: &[Record]) -> Vec<RecordResult> {
        let mut counts = HashMap::with_capacity(records.len());
        let mut turns: Vec<Vec<usize>> = Vec::new();
        for (at, record) in records.iter().enumerate() {
            let count: &mut usize = counts.entry(&record.key).or_default();
            turns.resize_with(turns.len().max(*count + 1), Vec::new);
            turns[*count].push(at);
            *count += 1;
        }
        let mut results: Vec<RecordResult> = vec![Err(None); records.len()];
        for due in turns {
            for (at, result) in self.write_distinct(records, &due).await {
                results[at] = result;
            }
        }
        results
    }

    /// Writes only that record of a key which is the last that has not expired and that the cluster
    /// accepts.
    async fn write_last(&self, records: &[Record]) -> Vec<RecordResult> {
        let (mut due, previous) = last_of_each_key(records);
        let mut results: Vec<RecordResult> = vec![Err(None); records.len()];
        while !due.is_empty() {
            let written = self.write_distinct(records, &std::mem::take(&mut due)).await;
            let now_ms = now_ms(&self.keyspace);
            for (at, result) in written {
                let earlier = std::iter::successors(previous[at], |at| previous[*at]);
                match &result {
                    Ok(RecordStatus::Expired) => due.extend(previous[at]),
                    Err(Some(error)) if exit_of(error) == Exit::Usage => due.extend(previous[at]),
                    Ok(_) => earlier
                        .for_each(|at| results[at] = Ok(status_at(records[at].lifetime, now_ms).0)),
                    // The saved position must not pass a record whose replacement is missing.
                    Err(_) => earlier.for_each(|at| results[at].clone_from(&result)),
                }
                results[at] = result;
            }
        }
        results
    }

    /// Writes the records with the indexes `due`, whose keys differ. Returns each index's result.
    async fn write_distinct(
        &self,
        records: &[Record],
        due: &[usize],
    ) -> Vec<(usize, RecordResult)> {
        let records_max = self.pace.limit().div_ceil(BATCHES_IN_FLIGHT_MIN);
        let records: Vec<_> = due.iter().map(|at| (*at, &records[*at])).collect();
        let groups =
            self.batcher.group(records, records_max, |(_, it)| (&it.key[..], it.value.len()));
        let writes: Vec<_> = groups.iter().map(|group| self.write_group(group)).collect();
        let results = join_all(writes).await.into_iter().flatten();
        groups.iter().flatten().map(|(at, _)| *at).zip(results).collect()
    }

    async fn write_group(&self, group: &[(usize, &Record)]) -> Vec<RecordResult> {
        let (since, mut last_error) = (Instant::now(), None);
        if let [(_, record)] = group {
            return vec![self.put(record, since, None).await];
        }
        if let Some(turn) = self.pace.turn(group.len()).await {
            let (operations, results) = operations(group, self.replaces, now_ms(&self.keyspace));
            match self.batcher.send(operations, None).await {
                Sent::Applied => {
                    turn.acknowledged();
                    return results;
                }
                Sent::Failed(error) if is_transient(&error) => {
                    back_off(turn, since, &error).await;
                    last_error = Some(error);
                }
                Sent::Failed(_) | Sent::Mismatch | Sent::No => {}
            }
        }
        let puts: Vec<_> =
            group.iter().map(|(_, record)| self.put(record, since, last_error.clone())).collect();
        join_all(puts).await
    }

    /// Writes one record, which has been waiting `since` then. Retrying after an unknown outcome is
    /// safe because the value is the same.
    async fn put(
        &self,
        record: &Record,
        since: Instant,
        mut last_error: Option<Error>,
    ) -> RecordResult {
        while let Some(turn) = self.pace.turn(1).await {
            let (status, ttl) = status_at(record.lifetime, now_ms(&self.keyspace));
            if status == RecordStatus::Expired {
                return Ok(status);
            }
            let mut call = self.keyspace.put(record.key.clone(), record.value.clone());
            if let Some(ttl) = ttl {
                call = call.ttl(ttl);
            }
            let written = match self.replaces {
                true => call.await.map(|_| true),
                false => call.if_absent().await.map(|cas| is_stored(cas, record, ttl)),
            };
            let error = match written {
                Ok(is_stored) => {
                    turn.acknowledged();
                    return Ok(if is_stored { status } else { RecordStatus::Exists });
                }
                Err(error) => error,
            };
            if !is_transient(&error) {
                return Err(Some(error));
            }
            back_off(turn, since, &error).await;
            last_error = Some(error);
        }
        Err(last_error)
    }
}

/// Returns whether a conditional put leaves the record's value, with an expiry if it has one.
fn is_stored(cas: Cas, record: &Record, ttl: Option<Duration>) -> bool {
    let Cas::Mismatch { current, .. } = cas else { return true };
    current
        .is_some_and(|it| it.value == record.value && it.expires_at_ms.is_some() == ttl.is_some())
}

/// Returns the index of each key's last record, and for each record that of its key's previous one.
fn last_of_each_key(records: &[Record]) -> (Vec<usize>, Vec<Option<usize>>) {
    let mut last = HashMap::with_capacity(records.len());
    let previous = records.iter().enumerate().map(|(at, it)| last.insert(&it.key, at)).collect();
    let mut last: Vec<usize> = last.into_values().collect();
    last.sort_unstable();
    (last, previous)
}

/// Returns the puts of a group's live records, and each record's result if they are applied.
fn operations(
    group: &[(usize, &Record)],
    replaces: bool,
    now_ms: u64,
) -> (Vec<Operation>, Vec<RecordResult>) {
    let mut operations = Vec::with_capacity(group.len());
    let mut results = Vec::with_capacity(group.len());
    for (_, record) in group {
        let (status, ttl) = status_at(record.lifetime, now_ms);
        results.push(Ok(status));
        if status != RecordStatus::Expired {
            let put = Operation::put(record.key.clone(), record.value.clone());
            let put = if replaces { put } else { put.if_absent() };
            operations.push(ttl.into_iter().fold(put, Operation::ttl));
        }
    }
    (operations, results)
}

/// Returns the outcome and the time to live of a record that is written at `now_ms`.
fn status_at(lifetime: Lifetime, now_ms: u64) -> (RecordStatus, Option<Duration>) {
    match lifetime {
        Lifetime::Forever => (RecordStatus::Stored, None),
        Lifetime::For(ttl) => (RecordStatus::Expiring, Some(ttl)),
        Lifetime::UntilMs(ms) if ms > now_ms => {
            (RecordStatus::Expiring, Some(Duration::from_millis(ms - now_ms)))
        }
        // The record expired after the export, so it must not reappear.
        Lifetime::UntilMs(_) | Lifetime::Over => (RecordStatus::Expired, None),
    }
}

fn is_transient(error: &Error) -> bool {
    use ErrorKind::{Overloaded, RateLimited, TimedOut, Unavailable};
    matches!(error.kind(), Unavailable | Overloaded | TimedOut | RateLimited)
        || error.outcome() == Outcome::Unknown
}

async fn back_off(turn: Turn<'_>, since: Instant, error: &Error) {
    if error.kind() == ErrorKind::RateLimited {
        turn.note_rate_limit();
    }
    turn.failed(since);
    tokio::time::sleep(error.retry_after().unwrap_or(BACKOFF).min(BACKOFF_MAX)).await;
}

/// Returns the server time, which determines expiry. The local clock may be wrong.
pub(super) fn now_ms(keyspace: &Keyspace) -> u64 {
    keyspace.server_time_ms().unwrap_or_else(|| {
        // A clock before 1970 expires nothing.
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    })
}

#[cfg(test)]
mod tests {
    use coracle_client::testing::{FakeCluster, Refusal};

    use super::RecordStatus::{Expired, Expiring, Stored};
    use super::*;
    use crate::import::PATIENCE;

    async fn sender(cluster: &FakeCluster, patience: Duration) -> Sender {
        let keyspace = cluster.client().await.keyspace("default");
        keyspace.get("a").await.expect("the response carries the server time");
        cluster.take_requests();
        Sender::new(&keyspace, false, Pace::new(4_096, patience))
    }

    /// Writes the keys `0`, `1` and so on.
    async fn write(
        sender: &Sender,
        lifetimes: &[Lifetime],
    ) -> Vec<Result<RecordStatus, ErrorKind>> {
        let record = |(at, lifetime): (usize, &Lifetime)| Record {
            key: at.to_string().into(),
            value: "1".into(),
            lifetime: *lifetime,
        };
        let records: Vec<Record> = lifetimes.iter().enumerate().map(record).collect();
        let results = sender.write(&records).await.into_iter();
        results.map(|result| result.map_err(|error| error.unwrap().kind())).collect()
    }

    fn methods(cluster: &FakeCluster) -> Vec<&'static str> {
        cluster.take_requests().iter().map(|request| request.method).collect()
    }

    #[tokio::test]
    async fn records_expire_by_the_servers_time_in_a_batch() {
        let cluster = FakeCluster::shape().shards(1).start();
        cluster.advance(Duration::from_secs(10 * 365 * 24 * 3_600));
        let sender = sender(&cluster, PATIENCE).await;
        let now_ms = now_ms(&sender.keyspace);
        let [past, future] = [now_ms - 1, now_ms + 60_000].map(Lifetime::UntilMs);
        let results = write(&sender, &[past, future, Lifetime::Forever]).await;
        assert_eq!(results, [Ok(Expired), Ok(Expiring), Ok(Stored)]);
        assert_eq!(methods(&cluster), ["commit"]);
        let entries = sender.keyspace.multi_get(["0", "1", "2"]).await.unwrap();
        let expiry = |at: usize| entries[at].as_ref().map(|entry| entry.expires_at_ms);
        assert_eq!((expiry(0), expiry(2)), (None, Some(None)));
        assert!(expiry(1).flatten().unwrap().abs_diff(now_ms + 60_000) < 10_000);
    }

    #[tokio::test]
    async fn the_records_of_a_failed_batch_are_written_singly() {
        for reason in ["CROSS_ENTITY", "NOT_ALLOWED", "INTERNAL"] {
            let cluster = FakeCluster::shape().shards(1).start();
            let sender = sender(&cluster, PATIENCE).await;
            cluster.refuse(1, Refusal::new(reason));
            assert_eq!(write(&sender, &[Lifetime::Forever; 2]).await, [Ok(Stored); 2], "{reason}");
            assert_eq!(methods(&cluster), ["commit", "put", "put"], "{reason}");
        }
    }

    #[tokio::test]
    async fn only_the_bad_record_of_a_batch_fails() {
        let cluster = FakeCluster::shape().shards(1).start();
        let sender = sender(&cluster, PATIENCE).await;
        let too_long = Lifetime::For(coracle_proto::limits::TTL_MAX * 2);
        let results = write(&sender, &[Lifetime::Forever, too_long, Lifetime::Forever]).await;
        assert_eq!(results, [Ok(Stored), Err(ErrorKind::TooLarge), Ok(Stored)]);
    }

    #[tokio::test]
    async fn only_the_last_good_record_of_a_key_is_written() {
        let cluster = FakeCluster::shape().shards(1).start();
        let sender = Sender { replaces: true, ..sender(&cluster, PATIENCE).await };
        let too_long = Lifetime::For(coracle_proto::limits::TTL_MAX * 2);
        let lifetimes = [Lifetime::Forever, Lifetime::Forever, Lifetime::Over, too_long];
        let record = |(at, lifetime): (usize, Lifetime)| Record {
            key: "a".into(),
            value: at.to_string().into(),
            lifetime,
        };
        let records: Vec<Record> = lifetimes.into_iter().enumerate().map(record).collect();
        let statuses = async |records| -> Vec<_> {
            sender.write(records).await.into_iter().map(Result::ok).collect()
        };
        assert_eq!(statuses(&records[..]).await, [Some(Stored), Some(Stored), Some(Expired), None]);
        assert_eq!(methods(&cluster), ["put"]);
        assert_eq!(sender.keyspace.get("a").await.unwrap().unwrap().value, "1");
        cluster.refuse(1, Refusal::new("DISK_FULL"));
        assert_eq!(statuses(&records[..2]).await, [None, None], "neither counts as progress");
    }

    #[tokio::test]
    async fn records_outlast_refusals_while_there_is_patience() {
        let cluster = FakeCluster::shape().shards(1).start();
        let limited = Err(ErrorKind::RateLimited);
        for (patience, expected) in [(PATIENCE, Ok(Stored)), (Duration::ZERO, limited)] {
            for len in [1, 2] {
                let sender = sender(&cluster, patience).await;
                // The client itself does not wait beyond its timeout.
                cluster.refuse(1, Refusal::rate_limited(Duration::from_secs(3_600)));
                let results = write(&sender, &[Lifetime::Forever; 2][..len]).await;
                assert_eq!(results, [expected; 2][..len]);
            }
        }
    }
}

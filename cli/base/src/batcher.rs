//! Sends many records of a shard as one write, for `import` and `restore`.
//!
//! A batch gets one call. If that fails, the caller writes its records singly, which names a bad
//! record, finds the false conditions, follows a split and outlasts an outage. So batches change
//! only the speed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_client::{Error, ErrorKind, Keyspace, Operation, ShardId};
use coracle_proto::limits::check_key;

/// Maximum records of a batch. More would save little, and delay the shard's other writes.
const RECORDS_MAX: usize = 512;

/// Maximum keys and values of a batch: a quarter of a log entry, which leaves room for the writes
/// of other clients. A larger record is written singly.
const BYTES_MAX: usize = 256 << 10;

/// The batches of one run to one keyspace.
pub struct Batcher {
    keyspace: Keyspace,
    /// Whether a batch was refused for a reason that would hold for later ones.
    is_off: AtomicBool,
}

/// What became of a batch.
#[derive(Debug)]
pub enum Sent {
    /// All records are written.
    Applied,
    /// A condition is false, so nothing is written.
    Mismatch,
    /// Nothing was sent, because single writes are needed or cheaper.
    No,
    /// The call failed. Its outcome holds for all records.
    Failed(Error),
}

impl Batcher {
    /// Creates the batcher of one keyspace.
    pub fn new(keyspace: Keyspace) -> Batcher {
        Batcher { keyspace, is_off: AtomicBool::new(false) }
    }

    /// Divides records into groups that each fit a batch, and have at most `records_max`. `sizes`
    /// returns a record's key and the length of its value. Groups have no order, so the keys must
    /// differ.
    pub fn group<T>(
        &self,
        records: impl IntoIterator<Item = T>,
        records_max: usize,
        sizes: impl Fn(&T) -> (&[u8], usize),
    ) -> Vec<Vec<T>> {
        let (is_on, records_max) = (self.is_on(), records_max.min(RECORDS_MAX));
        let mut groups: Vec<Vec<T>> = Vec::new();
        // The index and the bytes of each shard's latest group.
        let mut latest: BTreeMap<ShardId, (usize, usize)> = BTreeMap::new();
        for record in records {
            let (key, value_len) = sizes(&record);
            let bytes = key.len() + value_len;
            // A bad key would fail the whole batch.
            let may_join = is_on && bytes <= BYTES_MAX && check_key(key).is_ok();
            let shard = if may_join { self.keyspace.shard_of(key) } else { None };
            if let Some(shard) = shard {
                if let Some((at, used)) = latest.get_mut(&shard)
                    && groups[*at].len() < records_max
                    && *used + bytes <= BYTES_MAX
                {
                    *used += bytes;
                    groups[*at].push(record);
                    continue;
                }
                latest.insert(shard, (groups.len(), bytes));
            }
            groups.push(vec![record]);
        }
        groups
    }

    /// Sends the operations of a group. Without `timeout`, the client's own applies.
    pub async fn send(&self, operations: Vec<Operation>, timeout: Option<Duration>) -> Sent {
        if operations.len() < 2 || !self.is_on() {
            return Sent::No;
        }
        let mut batch = self.keyspace.batch(operations).one_shard();
        if let Some(timeout) = timeout {
            batch = batch.timeout(timeout);
        }
        match batch.await {
            Ok(outcome) if outcome.applied.is_some() => Sent::Applied,
            Ok(_) => Sent::Mismatch,
            Err(error) => {
                // The keys are covered by several grants.
                if error.kind() == ErrorKind::NotAllowed {
                    self.is_off.store(true, Ordering::Relaxed);
                }
                Sent::Failed(error)
            }
        }
    }

    fn is_on(&self) -> bool {
        !self.is_off.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use coracle_client::testing::{FakeCluster, Refusal};

    use super::*;

    async fn batcher(cluster: &FakeCluster) -> Batcher {
        let keyspace = cluster.client().await.keyspace("default");
        keyspace.get("map").await.unwrap();
        Batcher::new(keyspace)
    }

    /// Returns the sizes of the groups, given each record's key and the length of its value.
    fn group_sizes(batcher: &Batcher, records: &[(&str, usize)]) -> Vec<usize> {
        let groups = batcher.group(records, usize::MAX, |(key, len)| (key.as_bytes(), *len));
        groups.iter().map(Vec::len).collect()
    }

    #[tokio::test]
    async fn a_group_has_limits_and_leaves_out_what_would_fail_it() {
        let cluster = FakeCluster::shape().shards(1).start();
        let batcher = batcher(&cluster).await;
        assert_eq!(group_sizes(&batcher, &[("a", 1); 600]), [512, 88]);
        assert_eq!(group_sizes(&batcher, &[("a", 100 << 10); 5]), [2, 2, 1]);
        let mixed = [("a", 1), ("", 1), ("b", 2 << 20), ("c", 1)];
        assert_eq!(group_sizes(&batcher, &mixed), [2, 1, 1]);
    }

    #[tokio::test]
    async fn only_a_lasting_refusal_ends_the_batches() {
        for (reason, sizes) in [("CROSS_ENTITY", &[2][..]), ("NOT_ALLOWED", &[1, 1][..])] {
            let cluster = FakeCluster::shape().shards(1).start();
            let batcher = batcher(&cluster).await;
            cluster.refuse(1, Refusal::new(reason));
            let operations = vec![Operation::put("a", "1"), Operation::put("b", "1")];
            let sent = batcher.send(operations, None).await;
            assert!(matches!(sent, Sent::Failed(_)), "{sent:?}");
            assert_eq!(group_sizes(&batcher, &[("a", 1), ("b", 1)]), sizes, "{reason}");
        }
    }
}

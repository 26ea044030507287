//! Provides the calls that fill a standby or a restored keyspace with the records of a backup.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::shard_map::{KeyspaceId, RingId};
use coracle_proto::v1;
use tokio::time::Instant;

use super::{Admin, Effect};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::route::RouteTable;

/// Bytes of records per call, so that a log entry is no larger than one of ordinary writes. A
/// larger record is sent alone.
const CALL_BYTES_MAX: usize = 1 << 20;
/// Upper bound on a record's encoded size besides key and value. It also keeps the records of a
/// call below the server's limit.
const RECORD_OVERHEAD_BYTES: usize = 40;
/// Timeout at one node, which waits for an election or a split by itself.
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum timeout of one call, which leaves time for other nodes.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(45);

impl Admin {
    /// Writes any number of records of one keyspace, and of any shards. They are sent in calls of
    /// 1 MiB, one after another. It is not atomic, and is safe to repeat after any error. Not a
    /// stable API.
    #[doc(hidden)]
    pub async fn import(&self, mut request: v1::ImportRequest) -> Result<(), Error> {
        for records in divide(std::mem::take(&mut request.records)) {
            self.send_import(v1::ImportRequest { records, ..request }).await?;
        }
        Ok(())
    }

    /// Makes every shard refuse the imports of a keyspace's earlier restores, and returns a present
    /// version. No key of the keyspace is newer. Not a stable API.
    #[doc(hidden)]
    pub async fn restore_version(&self, keyspace_id: u32, fence: u64) -> Result<u64, Error> {
        let request =
            v1::ImportRequest { keyspace_id, fence, is_restore: true, ..Default::default() };
        Ok(self.send_import(request).await?.version)
    }

    /// Lets the node at `address` read one file of a backup, and import its records. It makes one
    /// attempt, and is safe to repeat after any error. Not a stable API.
    #[doc(hidden)]
    pub async fn load(
        &self,
        address: &str,
        request: v1::LoadRequest,
        timeout: Duration,
    ) -> Result<v1::LoadResponse, Error> {
        let call = |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().import().load(request).await }
        };
        // The call's own timeout would count against the node, although the bucket may be slow.
        let sent = self.call_node(address, timeout + NODE_TIMEOUT, true, call);
        tokio::time::timeout(timeout, sent).await.unwrap_or_else(|_| {
            let message = format!("{address} has not loaded the file in {} s", timeout.as_secs());
            let fault = Fault::new(Reason::OutcomeUnknown, message).with_outcome(Outcome::Unknown);
            Err(Error::from_fault(fault, 1, true))
        })
    }

    async fn send_import(&self, request: v1::ImportRequest) -> Result<v1::ImportResponse, Error> {
        let timeout = self.timeout().max(CALL_TIMEOUT_MIN);
        let call = |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().import().import(request).await }
        };
        let ring = self.ring_of_import(KeyspaceId(request.keyspace_id)).await?;
        let nodes = self.driver.watcher.candidates_in(ring);
        self.call_in_turn(&nodes, timeout, NODE_TIMEOUT, Effect::IdempotentChange, call).await
    }

    /// Returns the ring whose nodes may get a keyspace's records; `None` if all nodes may. The
    /// keyspace may be newer than the client's map.
    async fn ring_of_import(&self, keyspace: KeyspaceId) -> Result<Option<RingId>, Error> {
        let (watcher, deadline) = (&self.driver.watcher, Instant::now() + self.timeout());
        if watcher.routes.table().ring_of_id(keyspace).is_none() {
            self.driver.refresh_map(deadline).await;
        }
        let is_known =
            |table: &RouteTable| !table.has_rings() || table.ring_of_id(keyspace).is_some();
        if !watcher.poll_until(deadline, is_known).await {
            let message =
                format!("no map shows keyspace {}: see `coracle keyspace ls`", keyspace.0);
            return Err(Error::from_fault(Fault::new(Reason::UnknownKeyspace, message), 0, true));
        }
        Ok(watcher.routes.table().ring_of_id(keyspace))
    }
}

/// Divides records into those of single calls. There is at least one call.
fn divide(records: Vec<v1::ImportRecord>) -> Vec<Vec<v1::ImportRecord>> {
    let (mut calls, mut call, mut bytes) = (Vec::new(), Vec::new(), 0);
    for record in records {
        let size = record.key.len() + record.value.len() + RECORD_OVERHEAD_BYTES;
        if bytes + size > CALL_BYTES_MAX && !call.is_empty() {
            calls.push(std::mem::take(&mut call));
            bytes = 0;
        }
        bytes += size;
        call.push(record);
    }
    calls.push(call);
    calls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_bounded_and_an_empty_import_is_sent() {
        let lens = |sizes: &[usize]| {
            let record = |size: &usize| v1::ImportRecord {
                value: vec![0; *size].into(),
                ..Default::default()
            };
            divide(sizes.iter().map(record).collect()).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(lens(&[]), [0]);
        assert_eq!(lens(&[CALL_BYTES_MAX, 400_000, 400_000, 400_000, 1]), [1, 2, 2]);
    }
}

//! Makes a change of the cluster's role effective on all nodes and shards, as restores do.
//!
//! Only the shards of `default` take part, since a standby has no others. When a marker retires a
//! cluster with several rings, one that is cut off thus delays no last delta, and each of those
//! fixes a version on its own ring.

use std::collections::BTreeSet;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::DEFAULT_RING_ID;
use coracle_proto::v1;
use v1::StandbyRecord;

use super::roles;
use crate::controller::Controller;

/// The map and the record after a step.
pub(super) type Changed = (v1::ShardMap, StandbyRecord);

impl Controller {
    /// Returns once the `responsive` nodes have stored the map, and no write that they admitted
    /// under an older one can be applied. The error is retryable.
    pub(super) async fn confirm_map(
        &self,
        map: &v1::ShardMap,
        responsive: &BTreeSet<u64>,
    ) -> Result<(), Fault> {
        let drained = self.restore.drain_older_requests(map, DEFAULT_RING_ID, responsive, 0);
        drained.await.map_err(unconfirmed)
    }

    /// Fixes a version of at least `from` on all shards. The error is retryable.
    pub(super) async fn fix_on_all_shards(&self, from: u64) -> Result<u64, Fault> {
        let data_plane = self.restore.started_data_plane().map_err(unconfirmed)?;
        let fixed = data_plane.fix_version(DEFAULT_RING_ID, Vec::new(), from).await;
        Ok(fixed.map_err(|fault| unconfirmed(fault.message))?.version)
    }

    /// Stops the writes of a retired cluster, and records a version above all of them.
    pub(super) async fn confirm_retirement(
        &self,
        map: &v1::ShardMap,
        attempt: u64,
        responsive: &BTreeSet<u64>,
    ) -> Result<Changed, Fault> {
        self.confirm_map(map, responsive).await?;
        let version = self.fix_on_all_shards(0).await?;
        tracing::warn!(version, "the cluster is retired, and serves no clients");
        self.records.change_standby(|_, it| roles::confirm(it, attempt, version)).await
    }
}

fn unconfirmed(why: String) -> Fault {
    let message = format!("not all nodes and shards have confirmed the step, so try again: {why}");
    Fault::new(Reason::OutcomeUnknown, message)
}

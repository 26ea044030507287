//! Answers requests about restores and closed keyspaces on the controller: records the decision,
//! then makes it effective on the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::RingId;
use coracle_proto::{peer, rings, v1};
use coracle_raft::clock::HybridTime;
use coracle_server_planner::record_set::RecordSet;
use futures_util::future::join_all;
use v1::RestoreStep;

use super::begin::{self, after_backup_ms};
use super::checks::{Context, check_running, named, ring_of, unknown_restore};
use super::state::RestoreControl;
use super::update;

/// Longest wait for the clock to pass a backup. One that was just taken can be ahead by the
/// difference of two clocks, and its request ids by one more clock bound.
const CLOCK_WAIT_MAX: Duration = Duration::from_millis(1_500);
/// Timeout of the second attempt to send an opened keyspace to a slow node.
const REPUBLISH_TIMEOUT: Duration = Duration::from_secs(2);

impl RestoreControl {
    /// Begins or continues a restore. Returns once only its fence can change the keyspaces.
    pub(crate) async fn begin_restore(
        &self,
        request: v1::BeginRestoreRequest,
        call: &peer::BackupCall,
    ) -> Result<v1::BeginRestoreResponse, Fault> {
        begin::check(&request)?;
        let ahead_ms = after_backup_ms(request.version).saturating_sub(self.records.now_ms());
        let ahead = Duration::from_millis(ahead_ms);
        if !ahead.is_zero() && ahead <= CLOCK_WAIT_MAX {
            tokio::time::sleep(ahead).await;
        }
        let responsive = self.responsive_nodes().await?;
        let observed = self.observed.lock().clone();
        let ctx = Context { call, responsive: &responsive, now_ms: self.records.now_ms() };
        if request.validate_only {
            let (mut records, before) = self.records.load_restores().await?;
            let index = begin::begin(&mut records, &mut before.clone(), &request, &observed, ctx)?;
            records.begin_epoch()?;
            let continued = before.list.get(index);
            return Ok(v1::BeginRestoreResponse {
                job: continued.map(|restore| restore.shown(ctx.now_ms)),
                position: continued.map(|restore| restore.position.clone()).unwrap_or_default(),
                keyspaces: Vec::new(),
            });
        }
        let published = self.publisher.publish_deletions().await;
        published.map_err(|error| Fault::new(Reason::NoQuorum, error.to_string()))?;
        let begun = self.records.change_restores(|records, restores| {
            self.check_names_are_free(records, &request)?;
            let index = begin::begin(records, restores, &request, &observed, ctx)?;
            let find = |wanted: &v1::Keyspace| named(&records.map, &wanted.name).cloned();
            let keyspaces: Vec<v1::Keyspace> = request.keyspaces.iter().filter_map(find).collect();
            Ok((restores.list[index].job.id, restores.pending_of(&keyspaces), keyspaces))
        });
        let (map, (id, fences, keyspaces)) = begun.await?;
        let is_reached = HybridTime(request.version).ms() <= ctx.now_ms;
        let version = if is_reached { request.version } else { 0 };
        self.confirm_fences(&map, &fences, &responsive, version).await?;
        // Another run or an operator may have intervened while the nodes confirmed.
        let (_, mut restores) = self.records.load_restores().await?;
        let restore = restores.find_mut(id).ok_or_else(|| unknown_restore(id))?;
        check_running(restore, request.fence)?;
        let (job, position) = (Some(restore.job.clone()), restore.position.clone());
        Ok(v1::BeginRestoreResponse { job, position, keyspaces })
    }

    /// Refuses to create a keyspace while a node may know a deleted one of its name.
    fn check_names_are_free(
        &self,
        records: &RecordSet,
        request: &v1::BeginRestoreRequest,
    ) -> Result<(), Fault> {
        let map = &records.map;
        let names = request.keyspaces.iter().map(|keyspace| keyspace.name.as_str());
        let mut missing = names.filter(|name| !request.in_place && named(map, name).is_none());
        missing.try_for_each(|name| self.publisher.check_name_is_free(map, name, &self.observed))
    }

    /// Records a run's report. After its last one, returns once the reachable nodes have the map.
    pub(crate) async fn update_restore(
        &self,
        request: v1::UpdateRestoreRequest,
        call: &peer::BackupCall,
    ) -> Result<v1::UpdateRestoreResponse, Fault> {
        let readable_from = self.fix_opening_version(&request).await?;
        let responsive = BTreeSet::new();
        let ctx = Context { call, responsive: &responsive, now_ms: self.records.now_ms() };
        let updated = self.records.change_restores(|records, restores| {
            let job = update::update(&mut records.map, restores, &request, readable_from, ctx)?;
            Ok((job, update::erasures(restores, &request)?))
        });
        let (map, (job, erasures)) = updated.await?;
        if !erasures.is_empty() {
            self.records.merge_erasures(erasures).await?;
        }
        if matches!(request.step(), RestoreStep::Finish | RestoreStep::Abandon) {
            self.publish_opened(&map).await;
        }
        Ok(v1::UpdateRestoreResponse { job: Some(job) })
    }

    /// Fixes the version from which the keyspaces that a report opens are readable; 0 if it opens
    /// none. It covers the restore's writes, and whatever the clocks show, no leader chooses a
    /// lower one for a later read or write. The error is retryable.
    async fn fix_opening_version(&self, request: &v1::UpdateRestoreRequest) -> Result<u64, Fault> {
        if request.step() != RestoreStep::Finish {
            return Ok(0);
        }
        let (records, restores) = self.records.load_restores().await?;
        if !update::opens_keyspaces(&restores, request) {
            return Ok(0);
        }
        let restore = restores.list.iter().find(|it| it.job.id == request.id);
        let first = restore.and_then(|it| it.keyspaces.first());
        let first = first.ok_or_else(|| unknown_restore(request.id))?;
        self.fix_present_version(ring_of(&records.map, first.id)).await
    }

    async fn fix_present_version(&self, ring: RingId) -> Result<u64, Fault> {
        let unfixed = |why: String| {
            let message = format!("the keyspaces stay closed until all shards respond: {why}");
            Fault::new(Reason::NoQuorum, message)
        };
        let fixing = self.started_data_plane().map_err(unfixed)?.fix_version(ring, Vec::new(), 0);
        Ok(fixing.await.map_err(|fault| unfixed(fault.message))?.version)
    }

    /// Closes a keyspace and returns once no request can change it, or opens it.
    pub(crate) async fn set_keyspace_closed(
        &self,
        request: v1::SetKeyspaceClosedRequest,
        call: &peer::BackupCall,
    ) -> Result<v1::SetKeyspaceClosedResponse, Fault> {
        let responsive = match request.closed {
            true => self.responsive_nodes().await?,
            false => BTreeSet::new(),
        };
        let ctx = Context { call, responsive: &responsive, now_ms: self.records.now_ms() };
        let fence = self.records.new_request_id();
        let readable_from = match request.closed {
            true => 0,
            false => self.stop_imports(&request, fence, ctx).await?,
        };
        let changed = self.records.change_restores(|records, restores| {
            let marks = (fence, readable_from);
            let keyspace = update::set_closed(&mut records.map, restores, &request, marks, ctx)?;
            Ok((restores.pending_of(std::slice::from_ref(&keyspace)), keyspace))
        });
        let (map, (fences, keyspace)) = changed.await?;
        match request.closed {
            true => self.confirm_fences(&map, &fences, &responsive, 0).await?,
            false => self.publish_opened(&map).await,
        }
        Ok(v1::SetKeyspaceClosedResponse { keyspace: Some(keyspace) })
    }

    /// Ends the imports of a restore into a keyspace that is about to open, and returns a version
    /// above them all; 0 if no restore has closed it. The error is retryable.
    async fn stop_imports(
        &self,
        request: &v1::SetKeyspaceClosedRequest,
        fence: u64,
        ctx: Context<'_>,
    ) -> Result<u64, Fault> {
        let stopped = self.records.change_restores(|records, restores| {
            let keyspace = update::stop_imports(&mut records.map, restores, request, fence, ctx)?;
            Ok(restores.pending_of(keyspace.as_slice()))
        });
        let (map, fences) = stopped.await?;
        let Some(first) = fences.first() else { return Ok(0) };
        let responsive = self.responsive_nodes().await?;
        self.confirm_fences(&map, &fences, &responsive, 0).await?;
        self.fix_present_version(ring_of(&map, first.keyspace)).await
    }

    /// Publishes a map with more patience than usual: clients do not retry `KEYSPACE_CLOSED`.
    async fn publish_opened(&self, map: &v1::ShardMap) {
        self.publisher.publish(map).await;
        self.publisher.broadcast_map(map, REPUBLISH_TIMEOUT).await;
        if rings::has_several(map) {
            // A ring that restarts while it is cut off has only the map on its own disks.
            join_all(rings::ids(map).map(|ring| self.nodes.store_on_ring(map, ring))).await;
        }
    }

    /// Cancels a restore unless it has ended. Returns `None` if the id names no restore.
    pub(crate) async fn cancel_restore_job(&self, id: u64) -> Result<Option<v1::Job>, Fault> {
        let now_ms = self.records.now_ms();
        let cancelled =
            self.records.change_restores(|_, restores| Ok(update::cancel(restores, id, now_ms)));
        Ok(cancelled.await?.1)
    }

    /// Records the end of the restores whose keyspaces were deleted. If this fails, every reader of
    /// the record still derives that end from the map.
    pub(crate) async fn end_orphaned_restores(&self) {
        if let Err(fault) = self.records.change_restores(|_, _| Ok(())).await {
            tracing::debug!(%fault, "failed to update the restores after a keyspace deletion");
        }
    }
}

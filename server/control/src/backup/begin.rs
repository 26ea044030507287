//! Starts scheduled bases, and begins each attempt: fixes its version and records its plan.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::{BucketUrl, layout};
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::Fault;
use coracle_proto::{formats, peer, rings, v1};
use coracle_server_planner::record_set::RecordsError;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::chain;
use super::jobs::{self, BACKOFF_MS_MAX, Failure, same_backup};
use super::plan::{self, Selection};
use super::record::{Backups, Entry};
use super::state::BackupControl;
use super::store::put_plan;
use crate::publisher::PUBLISH_TIMEOUT;

/// Timeout for fixing a version: half of the minute for which it stays readable.
const FIX_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest sleep between readings of the wall clock, which may jump.
const SLEEP_MS_MAX: u64 = 10_000;
/// Pause before a base that deltas need, after one that failed or was cancelled.
const NEEDED_PAUSE_MS: u64 = 60_000;

impl BackupControl {
    /// Makes the backups of a keyspace's ring list an erasure that was just recorded. Returns the
    /// results of [`jobs::erased`] and [`jobs::unscheduled`].
    pub(crate) async fn call_for_bases(&self, keyspace: u32) -> Result<(u64, Vec<String>), Fault> {
        let map = self.records.load().await?.map;
        let Some(keyspace) = map.keyspaces.iter().find(|it| it.id == keyspace) else {
            return Ok((0, Vec::new()));
        };
        let (ring, now_ms) = (rings::name(&map, keyspace.ring), self.records.now_ms());
        let unscheduled = jobs::unscheduled(&*self.load_backups().await?, ring);
        if map.active_version < formats::SAFE_DEFAULTS {
            return Ok((0, unscheduled));
        }
        Ok((self.change_backups(|backups| jobs::erased(backups, ring, now_ms)).await?, unscheduled))
    }

    /// Waits until the schedule or an erasure calls for the next base, and starts it.
    pub(super) async fn start_scheduled_base(&self, entry: &Entry) -> Result<(), Fault> {
        let ahead_ms_max = entry.settings.every_ms + BACKOFF_MS_MAX;
        self.sleep_until_ms(entry.next_base_ms().unwrap_or(0), ahead_ms_max).await;
        self.start_next_base(entry).await
    }

    /// Starts a base that the deltas of a continuous backup need.
    pub(super) async fn start_needed_base(&self, entry: &Entry) -> Result<(), Fault> {
        if entry.job.state() != v1::OperationState::Done {
            self.sleep_until_ms(entry.job.ended_ms + NEEDED_PAUSE_MS, 2 * NEEDED_PAUSE_MS).await;
        }
        self.start_next_base(entry).await
    }

    async fn start_next_base(&self, entry: &Entry) -> Result<(), Fault> {
        let id = self.records.next_operation_id().await?;
        let (after, now_ms) = (entry.job.id, self.records.now_ms());
        self.change_backups(|backups| jobs::start_next(backups, after, id, now_ms)).await
    }

    /// Waits out the pause after a failed attempt, then fixes a version and records the plan.
    pub(super) async fn begin_attempt(&self, entry: &Entry) -> Result<(), Fault> {
        self.sleep_until_ms(entry.not_before_ms, 2 * BACKOFF_MS_MAX).await;
        let id = entry.attempt();
        match self.plan_attempt(entry).await? {
            Ok((version, plan)) => {
                let writes = vec![put_plan(id, &plan)];
                let fixed =
                    self.change_backups_with(writes, |it| jobs::fix(it, id, version, &plan));
                fixed.await.map(drop)
            }
            Err(failure) => self.fail_attempt(id, &failure).await,
        }
    }

    /// Returns a fixed version and its plan. Only the inner error costs the job an attempt.
    async fn plan_attempt(
        &self,
        entry: &Entry,
    ) -> Result<Result<(u64, peer::BasePlan), Failure>, Fault> {
        let data_plane = self.started_data_plane()?;
        if let Err(failure) = self.recheck_if_in_doubt(entry).await {
            return Ok(Err(failure));
        }
        if let Err(why) = self.check_key(entry) {
            return Ok(Err(Failure::new(why)));
        }
        if let Err(why) = self.check_series(entry).await {
            return Ok(Err(Failure::new(why)));
        }
        // Before a standby or a restored cluster can exist.
        self.record_has_backup().await?;
        let after_loss = self.cached_loss(entry)?.lost_before;
        let mut from = entry.chain.base_needed.max(entry.last_version + 1).max(after_loss);
        if entry.settings.continuous && entry.chain.cursor == 0 {
            match self.begin_chain(entry, after_loss).await? {
                Ok(began) => from = from.max(began),
                Err(failure) => return Ok(Err(failure)),
            }
        }
        let before = self.select_keyspaces(entry).await?;
        let fixing = data_plane.fix_version(self.ring_id(entry)?, before.keyspaces.clone(), from);
        let unfixed = |why: &str| Failure::new(format!("not all shards fixed a version: {why}"));
        let ring = match timeout(FIX_TIMEOUT, fixing).await {
            Ok(Ok(ring)) => ring,
            Ok(Err(fault)) => return Ok(Err(unfixed(&fault.message))),
            Err(_) => return Ok(Err(unfixed("some did not answer in time"))),
        };
        let fixed_ms = self.records.now_ms();
        let after = self.select_keyspaces(entry).await?;
        if let Err(failure) = plan::check_selection(&before, &after) {
            return Ok(Err(failure));
        }
        let reports = self.fresh_node_reports(entry).await?;
        let keyspaces = after.keyspaces.iter().map(|it| it.encode_to_vec().into()).collect();
        let key_id = self.uploader.keys().first_id().unwrap_or_default();
        let without = after.without;
        let arcs = plan::assign(&ring.arcs, &reports, &entry.avoided);
        let plan = arcs.map(|arcs| peer::BasePlan { keyspaces, without, arcs, fixed_ms, key_id });
        Ok(plan.map(|plan| (ring.version, plan)))
    }

    /// Sets the holds, then records the version above which deltas have every change. It is at
    /// least `from`.
    async fn begin_chain(&self, entry: &Entry, from: u64) -> Result<Result<u64, Failure>, Fault> {
        if let Err(failure) = self.put_sign_of_mount(entry).await {
            return Ok(Err(failure));
        }
        self.renew_holds_on_nodes(entry).await?;
        let fixing = self.started_data_plane()?.fix_version(self.ring_id(entry)?, Vec::new(), from);
        let version = match fixing.await {
            Ok(ring) => ring.version,
            Err(fault) => {
                let why = format!("not all shards fixed a version: {}", fault.message);
                return Ok(Err(Failure::new(why)));
            }
        };
        let (keyspaces, fences) = self.records.load_keyspaces(&entry.settings.ring).await?;
        let selected = plan::select(&keyspaces, &entry.settings.without, &fences).keyspaces;
        let chain = chain::begin(version, &selected, &keyspaces);
        let record = |backups: &mut Backups| {
            let entry = same_backup(backups, entry).filter(|it| it.settings.continuous);
            if let Some(entry) = entry.filter(|it| it.chain.cursor == 0) {
                entry.chain = chain.clone();
            }
        };
        self.change_backups(record).await?;
        Ok(Ok(version))
    }

    /// Puts the object without which no delta goes to a folder. Only a check of the nodes that
    /// follows the put shows that it has not gone to this node's own disk.
    async fn put_sign_of_mount(&self, entry: &Entry) -> Result<(), Failure> {
        let bucket = self.open_bucket(entry).map_err(Failure::new)?;
        let Some(map) = self.map.current().filter(|_| bucket.url().is_folder()) else {
            return Ok(());
        };
        let sign = layout::sign_of_mount(&entry.series(map.cluster_id()));
        bucket.put(&sign, Bytes::new()).await.map_err(|error| Failure::new(error.to_string()))?;
        let checked = self.recheck_bucket(bucket.url(), entry).await;
        if checked.is_err() {
            // The next attempt checks again before any delta, so a leftover does no harm yet.
            let _ = bucket.delete(&sign).await;
        }
        checked.map_err(|fault| Failure::new(fault.message))
    }

    /// Checks the nodes again if an attempt could do harm. One that lacks the folder's mount would
    /// fill its own disk with each retry. A controller that lacks the others' key would blame them,
    /// and write the base itself, unencrypted. An erasure calls for a base at a time when nobody
    /// expects one, so the folder may not be mounted.
    async fn recheck_if_in_doubt(&self, entry: &Entry) -> Result<(), Failure> {
        let url = BucketUrl::parse(&entry.job.url).map_err(|it| Failure::new(it.to_string()))?;
        let lacks_key = entry.encrypted && self.uploader.keys().is_empty();
        let may_lack_mount = entry.failures > 0 || entry.erasures.due_ms != 0;
        let is_in_doubt = lacks_key || (url.is_folder() && may_lack_mount);
        if !is_in_doubt {
            return Ok(());
        }
        let checked = self.recheck_bucket(&url, entry).await;
        checked.map_err(|fault| Failure::new(fault.message))
    }

    async fn select_keyspaces(&self, entry: &Entry) -> Result<Selection, RecordsError> {
        let (keyspaces, restore_fences) = self.records.load_keyspaces(&entry.settings.ring).await?;
        Ok(plan::select(&keyspaces, &entry.settings.without, &restore_fences))
    }

    /// Asks the ring's nodes for their replicas. The observed state lacks how far each has applied.
    async fn fresh_node_reports(
        &self,
        entry: &Entry,
    ) -> Result<BTreeMap<u64, peer::NodeReport>, RecordsError> {
        let probes = self.reachable_in(&entry.settings.ring)?.into_iter().map(|node| async move {
            let probe = Kind::Probe(peer::Probe { node: true, ..Default::default() });
            let done = self.nodes.send(node, probe, PUBLISH_TIMEOUT).await.ok()?;
            Some((node.0, peer::NodeReport::decode(done.body).ok()?))
        });
        Ok(join_all(probes).await.into_iter().flatten().collect())
    }

    async fn sleep_until_ms(&self, at_ms: u64, ahead_ms_max: u64) {
        loop {
            match jobs::remaining_ms(at_ms, ahead_ms_max, self.records.now_ms()) {
                0 => return,
                ms => sleep(Duration::from_millis(ms.min(SLEEP_MS_MAX))).await,
            }
        }
    }
}

//! Sends each node the list of its uploads, and records what the reports show.
//!
//! A node ends every upload that an update omits. So a node without uploads gets one empty update
//! from each controller and after each of its starts, unless the cluster never had a backup.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_proto::peer;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{NodeId, ShardMap};
use coracle_server_planner::record_set::RecordsError;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::attempt::{Attempt, PAUSE_MAX, Reports, Step};
use super::jobs;
use super::plan::check_not_deleted;
use super::record::{AttemptId, Backups, Entry};
use super::state::BackupControl;
use super::store::{planned_keyspaces, put_arc};
use crate::members::serving_nodes;

/// Timeout of one node's report, which it builds from memory.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Bits of a sequence number that count rounds. The node's start count lies above them, because a
/// leader that restarts may keep its term.
const ROUND_BITS: u32 = 40;

/// What this controller remembers between rounds.
#[derive(Default)]
struct UploadRounds {
    /// The running attempts whose version is fixed.
    attempts: BTreeMap<AttemptId, Attempt>,
    /// The nodes that have confirmed an empty update, with their start counts then.
    idle: BTreeMap<u64, u64>,
}

impl BackupControl {
    /// Runs a round after each change of the record, and after each pause.
    pub(super) async fn run_upload_rounds(&self) {
        let (mut rounds, mut changes) = (UploadRounds::default(), self.record.subscribe());
        loop {
            let backups = changes.borrow_and_update().clone();
            let pause = self.upload_round(&backups, &mut rounds).await;
            let pause = pause.unwrap_or_else(|fault| {
                tracing::info!(%fault, "failed to read the plan of a base");
                PAUSE_MAX
            });
            let _ = timeout(pause, changes.changed()).await;
        }
    }

    /// Runs one round, and returns the pause before the next.
    async fn upload_round(
        &self,
        backups: &Backups,
        rounds: &mut UploadRounds,
    ) -> Result<Duration, Fault> {
        if backups.version == 0 {
            return Ok(PAUSE_MAX);
        }
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        // An update that lacks a running attempt would end its uploads, so all must be loaded.
        self.load_attempts(backups, map.cluster_id(), &mut rounds.attempts).await?;
        if !self.term.is_confirmed(&self.host) {
            return Ok(PAUSE_MAX);
        }
        let reports = self.send_upload_updates(&map, backups, rounds).await;
        let (now, mut pause) = (Instant::now(), PAUSE_MAX);
        for (id, attempt) in &mut rounds.attempts {
            let Some(entry) = backups.of_attempt(*id) else { continue };
            attempt.observe(&reports, now);
            let step = attempt.step(entry.has_checkpoints, now);
            if let Err(fault) = self.take_upload_step(*id, attempt, step).await {
                tracing::info!(id = id.job, %fault, "failed to record a step of a base");
            }
            if let Some(progress) = attempt.progress(id.attempt) {
                self.progress.lock().insert(id.job, progress);
                pause = pause.min(attempt.pause(entry.has_checkpoints, now));
            }
        }
        Ok(pause)
    }

    /// Brings `attempts` in line with the record.
    async fn load_attempts(
        &self,
        backups: &Backups,
        cluster_id: &str,
        attempts: &mut BTreeMap<AttemptId, Attempt>,
    ) -> Result<(), RecordsError> {
        let fixed: Vec<&Entry> = backups.running().filter(|it| it.job.version != 0).collect();
        self.progress.lock().retain(|id, _| fixed.iter().any(|it| it.job.id == *id));
        // The record counts more arcs after a write whose outcome was unknown.
        attempts.retain(|id, attempt| {
            backups.of_attempt(*id).is_some_and(|it| it.job.parts_done <= attempt.arcs_done())
        });
        for entry in fixed {
            let id = entry.attempt();
            if attempts.contains_key(&id) {
                continue;
            }
            let stored = self.records.load_attempt(id).await?;
            let done = stored.arcs.iter().map(|arc| arc.shard).collect();
            attempts
                .insert(id, Attempt::new(entry, cluster_id, stored.plan, &done, Instant::now()));
        }
        Ok(())
    }

    /// Updates the nodes that have uploads, or may still have ended ones.
    async fn send_upload_updates(
        &self,
        map: &ShardMap,
        backups: &Backups,
        rounds: &mut UploadRounds,
    ) -> Reports {
        let known = self.nodes.commands.known_nodes().into_iter();
        let starts: BTreeMap<u64, u64> = known.map(|it| (it.node, it.start_count)).collect();
        let start = |node: u64| starts.get(&node).copied().unwrap_or(0);
        rounds.idle.retain(|node, then| map.node(NodeId(*node)).is_some() && *then == start(*node));
        let mut uploads = BTreeMap::<u64, Vec<peer::Upload>>::new();
        for NodeId(node) in serving_nodes(map, &*self.nodes.commands) {
            if !rounds.idle.contains_key(&node)
                && self.nodes.commands.has_contact_with(NodeId(node))
            {
                uploads.insert(node, Vec::new());
            }
        }
        for (id, attempt) in &rounds.attempts {
            let may_upload = backups.of_attempt(*id).is_some_and(|entry| entry.has_checkpoints);
            for (node, of_node) in attempt.uploads(map.hash_seed(), may_upload) {
                rounds.idle.remove(&node);
                uploads.entry(node).or_default().extend(of_node);
            }
        }
        let round = self.nodes.upload_rounds.fetch_add(1, Ordering::Relaxed);
        let sequence = (self.nodes.commands.local_node().start_count << ROUND_BITS) + round;
        let exchanges = uploads.into_iter().map(|(node, uploads)| async move {
            let is_empty = uploads.is_empty();
            // The round would wait for a ring that is cut off, and with it the bases of the others.
            if map.has_rings() && !self.nodes.commands.has_contact_with(NodeId(node)) {
                return (node, is_empty, Err("the controller has no contact with it".to_owned()));
            }
            let update = peer::UploadUpdate { term: self.term.number, sequence, uploads };
            let asked = self.nodes.ask(NodeId(node), Kind::UploadUpdate(update), REPORT_TIMEOUT);
            (node, is_empty, asked.await)
        });
        let mut reports = Reports::new();
        for (node, is_empty, report) in join_all(exchanges).await {
            if is_empty && report.is_ok() {
                rounds.idle.insert(node, start(node));
            }
            reports.insert(node, report);
        }
        reports
    }

    async fn take_upload_step(
        &self,
        id: AttemptId,
        attempt: &mut Attempt,
        step: Step,
    ) -> Result<(), Fault> {
        match step {
            Step::Wait => Ok(()),
            Step::Fail(failure) => self.fail_attempt(id, &failure).await,
            Step::AllowUploads => {
                let current = self.records.load().await?.map.keyspaces;
                match check_not_deleted(&planned_keyspaces(&attempt.plan)?, &current) {
                    Ok(()) => self.change_backups(|backups| jobs::allow_uploads(backups, id)).await,
                    Err(failure) => self.fail_attempt(id, &failure).await,
                }
            }
            Step::Record(arcs, totals) => {
                let writes = arcs.iter().map(|(shard, json)| put_arc(id, *shard, json.clone()));
                let (writes, before) = (writes.collect(), attempt.arcs_done());
                let add = |backups: &mut Backups| jobs::add_arcs(backups, id, before, totals);
                if self.change_backups_with(writes, add).await? {
                    arcs.iter().for_each(|(shard, _)| attempt.close(*shard));
                }
                Ok(())
            }
        }
    }

    /// Records that an attempt has failed.
    pub(super) async fn fail_attempt(
        &self,
        id: AttemptId,
        failure: &jobs::Failure,
    ) -> Result<(), Fault> {
        let now_ms = self.records.now_ms();
        self.change_backups(|backups| jobs::fail(backups, id, failure, now_ms)).await
    }
}

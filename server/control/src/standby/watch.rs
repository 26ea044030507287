//! Runs on the controller: reports how far a standby has come, and retires a primary whose bucket
//! names a successor.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::Fault;
use coracle_proto::v1::{self, ClusterRole, StandbyRecord};
use coracle_raft::clock::HybridTime;
use coracle_server_base::metrics::Metrics;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::roles;
use crate::backup::{Backups, MARKER_WAIT};
use crate::controller::Controller;

/// Interval between rounds. It bounds how long a primary serves after a failover has begun.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time for which a search lets nodes serve: the interval, and the next one's wait for the bucket.
/// Beyond it, the controller has lacked a quorum, and they wait for a new search.
const CLEAR_MAX: Duration = INTERVAL.saturating_add(MARKER_WAIT);
/// Interval between searches in the backups that are not continuous, each of which costs a listing.
/// They are also searched whenever nodes may wait for the answer.
const RARE_INTERVAL: Duration = Duration::from_secs(60);
/// Age of the applied version after which a standby is behind: three deltas of an idle primary.
const BEHIND_AFTER_MS: u64 = 60_000;

/// What the controller of a standby reports, and what that of a primary has found.
pub(crate) struct StandbyWatch {
    metrics: Arc<Metrics>,
    warning: Mutex<Option<v1::NodeProblem>>,
    /// When the controller last found no successor or had waited long enough for the
    /// bucket. `None` once it has found one.
    cleared_at: Mutex<Option<Instant>>,
    /// When it last searched all backups.
    searched_all_at: Mutex<Option<Instant>>,
    /// Starts the next round early.
    asked: Notify,
}

impl StandbyWatch {
    pub(crate) fn new(metrics: Arc<Metrics>) -> StandbyWatch {
        let (cleared_at, asked) = (Mutex::default(), Notify::new());
        StandbyWatch {
            metrics,
            warning: Mutex::default(),
            cleared_at,
            searched_all_at: Mutex::default(),
            asked,
        }
    }

    /// Returns whether nodes may serve. If that is not known, it starts a round.
    pub(crate) fn is_clear_or_look(&self) -> bool {
        let is_clear = self.is_clear();
        if !is_clear {
            self.asked.notify_one();
        }
        is_clear
    }

    fn is_clear(&self) -> bool {
        self.cleared_at.lock().is_some_and(|at| at.elapsed() < CLEAR_MAX)
    }

    /// Returns whether a search that begins now covers all backups, and notes that.
    fn begin_search(&self) -> bool {
        let mut last = self.searched_all_at.lock();
        let in_all = !self.is_clear() || last.is_none_or(|at| at.elapsed() >= RARE_INTERVAL);
        if in_all {
            *last = Some(Instant::now());
        }
        in_all
    }

    /// Sets the gauge and the warning for the standby of a primary, or clears them.
    pub(crate) fn report(&self, standby: Option<(&str, &StandbyRecord)>, now_ms: u64) {
        let gauge = &self.metrics.standby_applied;
        gauge.retain(|_| standby.is_some());
        if let Some((primary, record)) = standby {
            gauge.with([primary]).set((HybridTime(record.applied).ms() / 1_000) as i64);
        }
        *self.warning.lock() = standby.and_then(|(_, record)| behind(record, now_ms));
    }
}

impl Controller {
    /// Returns the warning about a standby that is behind, or about a cluster that has retired
    /// without a switchover.
    pub fn standby_warning(&self) -> Option<v1::NodeProblem> {
        self.standby.warning.lock().clone()
    }

    /// Runs a round after each interval, and when a node waits for one.
    pub(crate) async fn watch_role(&self) {
        let mut has_failed = false;
        loop {
            let _ = timeout(INTERVAL, self.standby.asked.notified()).await;
            self.report_standby().await;
            let result = self.look_for_successor().await;
            self.rounds.record("check whether a standby has taken over", &result);
            if let (Err(fault), false) = (&result, has_failed) {
                tracing::warn!(%fault, "cannot check whether a standby has taken over");
            }
            has_failed = result.is_err();
        }
    }

    fn cached_role(&self) -> Option<ClusterRole> {
        self.map.current().map(|map| map.role())
    }

    async fn report_standby(&self) {
        let has_record = self.cached_role().is_some_and(|it| it != ClusterRole::Primary);
        let loaded = if has_record { self.records.load_standby().await.ok() } else { None };
        if let Some(warning) = loaded.as_ref().and_then(|(_, record)| replaced(record)) {
            *self.standby.warning.lock() = Some(warning);
            return;
        }
        let loaded = loaded.filter(|(map, _)| map.role() == ClusterRole::Standby);
        let standby = loaded.as_ref().map(|(map, record)| (map.standby_of.as_str(), record));
        self.standby.report(standby, self.records.now_ms());
    }

    async fn look_for_successor(&self) -> Result<(), Fault> {
        if self.cached_role().is_none_or(|it| it == ClusterRole::Standby) {
            return Ok(());
        }
        let backups = self.backup.record_has_backup().await?;
        let retiring = self.nodes.retiring.lock().await;
        let recorded = match self.cached_role() {
            Some(ClusterRole::Retired) => self.records.load_standby().await?.1.retirement,
            _ => None,
        };
        if let Some(retirement) = recorded.filter(|it| it.superseded) {
            return self.retire_for_good(&retirement.successor).await;
        }
        drop(retiring);
        match self.search_buckets(&backups).await? {
            Some(successor) => self.retire_for_good(&successor).await,
            None => Ok(()),
        }
    }

    /// Searches for a marker. Lets the nodes serve unless it finds one in time.
    async fn search_buckets(&self, backups: &Backups) -> Result<Option<String>, Fault> {
        let in_all = self.standby.begin_search();
        let (cleared_at, mut search) =
            (&self.standby.cleared_at, pin!(self.backup.find_successor(backups, in_all)));
        let found = loop {
            match timeout(MARKER_WAIT, &mut search).await {
                Ok(found) => break found,
                Err(_) => *cleared_at.lock() = Some(Instant::now()),
            }
        };
        *cleared_at.lock() = (!matches!(found, Ok(Some(_)))).then(Instant::now);
        found
    }

    /// Retires the cluster, stops its backups, and fixes its final version. It is idempotent.
    async fn retire_for_good(&self, successor: &str) -> Result<(), Fault> {
        let changing = self.records.change_standby(|all, record| {
            roles::supersede(&mut all.map, record, successor);
            Ok(())
        });
        let (map, record) = changing.await?;
        if self.cached_role() != Some(ClusterRole::Retired) {
            self.publisher.publish(&map).await;
        }
        self.backup.supersede(&map.cluster_id, successor).await?;
        let Some(retirement) = record.retirement.filter(|it| it.final_version == 0) else {
            return Ok(());
        };
        // The successor does not wait, so a silent node must not delay the last delta.
        let responsive = self.restore.responsive_nodes().await?;
        self.confirm_retirement(&map, retirement.attempt, &responsive).await.map(drop)
    }

    /// Reopens a superseded cluster whose markers are gone. If it stops after the backups, the next
    /// round stops those again.
    pub(super) async fn reinstate(&self) -> Result<(v1::ShardMap, StandbyRecord), Fault> {
        let _retiring = self.nodes.retiring.lock().await;
        self.backup.resume(&self.records.load().await?.map.cluster_id).await?;
        let changing = self.records.change_standby(|all, record| {
            roles::reinstate(&mut all.map, record);
            Ok(())
        });
        let changed = changing.await?;
        tracing::warn!("the cluster was superseded, and serves again");
        self.publisher.publish(&changed.0).await;
        Ok(changed)
    }
}

/// Returns the warning about a cluster that a marker has retired. Nobody has asked
/// these nodes, so it may be a mistake.
fn replaced(record: &StandbyRecord) -> Option<v1::NodeProblem> {
    record.retirement.as_ref().filter(|it| it.superseded && it.attempt == 0)?;
    Some(v1::NodeProblem {
        name: "writes_refused".to_owned(),
        detail: "the cluster has retired, because a failover, recovery or restore took it for lost"
            .into(),
        next: "coracle standby status".to_owned(),
        ..Default::default()
    })
}

/// Returns the warning about a standby that is outdated, or lacks more than the last minute.
pub(super) fn behind(record: &StandbyRecord, now_ms: u64) -> Option<v1::NodeProblem> {
    let (name, next) = ("standby_behind".to_owned(), "coracle standby status".to_owned());
    if !record.outdated.is_empty() {
        let detail = format!("the standby is outdated: {}", record.outdated);
        let cause = v1::ProblemCause::StandbyOutdated.into();
        return Some(v1::NodeProblem { name, detail, next, cause, shards: Vec::new() });
    }
    let age_ms = now_ms.saturating_sub(HybridTime(record.applied).ms());
    let mut detail = match (record.applied, age_ms / 60_000) {
        (0, _) => "the standby has no complete base yet".to_owned(),
        _ if age_ms <= BEHIND_AFTER_MS => return None,
        (_, 1) => "the standby lacks the last minute".to_owned(),
        (_, minutes) => format!("the standby lacks the last {minutes} minutes"),
    };
    if now_ms.saturating_sub(record.reported_ms) > BEHIND_AFTER_MS {
        detail.push_str(", and no follower reports");
    } else if !record.message.is_empty() {
        detail = format!("{detail}: {}", record.message);
    }
    let cause = v1::ProblemCause::StandbyLagging.into();
    Some(v1::NodeProblem { name, detail, next, cause, shards: Vec::new() })
}

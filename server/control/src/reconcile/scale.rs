//! Runs the decisions about the number of nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::v1;
use coracle_server_planner::decide::scale::{self, Inputs};
use coracle_server_planner::record_set::RecordsError;
use tokio::time::Instant;

use crate::controller::Controller;

/// Shortest pause between decisions.
const DECIDE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause in multiples of the last decision's duration, since it may include a trial plan.
const IDLE_FACTOR: u32 = 10;

impl Controller {
    /// Decides the sizes.
    pub(crate) async fn reconcile_scale(&self) {
        loop {
            let began = Instant::now();
            let is_managed = self.observed.lock().scale.is_managed;
            let decided = match is_managed {
                true => self.decide_scale().await,
                false => Ok(None),
            };
            self.note_round("decide the number of nodes", &decided);
            if !is_managed {
                self.observed.lock().scale.watches.clear();
            }
            let took = if decided.is_ok() { began.elapsed() } else { Duration::ZERO };
            // Outside the measured time, which a hung node would stretch.
            if let Some(map) = decided.ok().flatten() {
                self.publisher.publish(&map).await;
            }
            tokio::time::sleep(DECIDE_INTERVAL.max(took * IDLE_FACTOR)).await;
        }
    }

    /// Takes one decision. Returns the new map, if it wrote one.
    async fn decide_scale(&self) -> Result<Option<v1::ShardMap>, RecordsError> {
        let is_running = |job: &v1::Job| job.state() == v1::OperationState::Running;
        let has_job = self.jobs(0).await.map_or(true, |jobs| jobs.iter().any(is_running));
        let observed = self.observed.lock().clone();
        let (mut is_written, mut watches) = (false, BTreeMap::<String, scale::Watch>::new());
        let (now, now_ms) = (Instant::now(), self.records.now_ms());
        let changed = self.records.change_all(|records| {
            (is_written, watches) =
                scale::decide(records, Inputs { observed: &observed, has_job, now, now_ms });
            Ok(is_written)
        });
        let map = changed.await?.map;
        for (region, watch) in &watches {
            let v1::Scale { target, wanted, .. } = watch.status;
            let last = observed.scale.watches.get(region);
            if last.is_none_or(|it| (it.status.target, it.status.wanted) != (target, wanted)) {
                tracing::info!(
                    region = region.as_str(),
                    size = target,
                    wanted,
                    "number of nodes decided"
                );
            }
        }
        self.observed.lock().scale.watches = watches;
        Ok(is_written.then_some(map))
    }
}

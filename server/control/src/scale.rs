//! Runs the decisions about the number of nodes, and answers requests about that number and the
//! number of voters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::{self, elastic};
use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_server_planner::decide::scale::{self, Inputs};
use coracle_server_planner::decide::voters;
use coracle_server_planner::record_set::RecordsError;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::controller::Controller;
use crate::reply::{conflict, decode, encode, planner_fault};

/// Shortest pause between decisions.
const DECIDE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause in multiples of the last decision's duration, since it may include a trial plan.
const IDLE_FACTOR: u32 = 10;
/// Timeout of the read behind `/scale`. Autoscalers give up after three seconds.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node with a slot adds to its reports.
pub struct SlotReport {
    /// The setting `node.slot`.
    pub slot: u32,
    /// Returns the recent processor use in thousandths of the node's cores, if those are known.
    pub cpu_permille: Arc<dyn Fn() -> Option<u32> + Send + Sync>,
}

impl Controller {
    /// Makes the node report its slot. Later calls have no effect.
    pub fn report_slot(&self, report: SlotReport) {
        self.reporter.slot.get_or_init(|| report);
    }

    /// Notes the name of a problem for which automatic shrinking waits, or that there is none.
    pub fn note_problem(&self, problem: Option<&'static str>) {
        self.observed.lock().scale.problem = problem;
    }

    /// Returns the results of the last decision if this node is the controller.
    pub fn scales(&self) -> Vec<v1::Scale> {
        self.observed.lock().scale.watches.values().map(|it| it.status.clone()).collect()
    }

    /// Asks the controller for the size that this node's autoscaler should follow. While none is
    /// set, that is the number of slots in use, but at least `default_nodes`; with 0, it fails.
    pub async fn own_scale(&self, default_nodes: u32) -> Result<v1::Scale, String> {
        let (_, id) = self.identity_store.identity().ok_or("the node has not joined a cluster")?;
        let query = peer::ScaleQuery { node: id.0, default_nodes };
        let ask = elastic::Kind::GetScale(query.encode_to_vec().into());
        let deadline = Instant::now() + SIGNAL_TIMEOUT;
        let response = self.admin_request::<v1::GetScaleResponse>(ask, deadline).await;
        let scales = response.map_err(|fault| fault.message)?.scales;
        scales.into_iter().next().ok_or_else(|| "the controller has sent no size".to_owned())
    }

    /// Decides the sizes while this node is the controller.
    pub(crate) async fn reconcile_scale(&self, stop: &CancellationToken) {
        let rounds = async {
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
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = rounds => {}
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

    pub(crate) async fn handle_get_scale(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let query: peer::ScaleQuery = decode(bytes)?;
        let records = self.records.load().await?;
        if query.node != 0 {
            let observed = self.observed.lock().clone();
            let (now, now_ms) = (Instant::now(), self.records.now_ms());
            let inputs = Inputs { observed: &observed, has_job: true, now, now_ms };
            let own = scale::signal(&records, query, inputs);
            let own = own.map_err(conflict)?;
            return encode(&v1::GetScaleResponse { scales: vec![own] });
        }
        let decided = self.scales();
        // Only the explanations come from memory.
        let scales = records.operations.scales.into_iter().map(|scale| {
            let peer::ScaleRecord { region, min, max, target, wanted, .. } = scale;
            let last = decided.iter().find(|it| it.region == region && it.target == target);
            v1::Scale { region, min, max, target, wanted, ..last.cloned().unwrap_or_default() }
        });
        encode(&v1::GetScaleResponse { scales: scales.collect() })
    }

    pub(crate) async fn handle_set_scale(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::SetScaleRequest = decode(bytes)?;
        let observed = self.observed.lock().clone();
        let (now, now_ms) = (Instant::now(), self.records.now_ms());
        // Automatic steps are left to the loop, which knows the jobs.
        let inputs = Inputs { observed: &observed, has_job: true, now, now_ms };
        let mut response = v1::SetScaleResponse::default();
        let changed = self.records.change_or_refuse(|records| {
            response = scale::set_size(records, &request, inputs).map_err(planner_fault)?;
            Ok(!request.validate_only)
        });
        let map = changed.await?.map;
        if !request.validate_only {
            self.publisher.publish(&map).await;
        }
        encode(&response)
    }

    pub(crate) async fn handle_set_voters(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::SetVotersRequest = decode(bytes)?;
        let observed = self.observed.lock().clone();
        let mut response = v1::SetVotersResponse::default();
        let changed = self.records.change_or_refuse(|records| {
            let set = voters::set_voters(records, &observed, request.voters, Instant::now());
            response = set.map_err(planner_fault)?;
            Ok(!request.validate_only)
        });
        let map = changed.await?.map;
        if !request.validate_only {
            self.publisher.publish(&map).await;
        }
        encode(&response)
    }
}

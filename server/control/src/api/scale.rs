//! Answers requests about the number of nodes and the number of voters.

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::scale::{self, Inputs};
use coracle_server_planner::decide::voters;
use tokio::time::Instant;

use crate::api::Api;
use crate::reply::{conflict, decode, encode, planner_fault};

impl Api<'_> {
    pub(super) async fn handle_get_scale(&self, bytes: Bytes) -> Result<Bytes, Fault> {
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
        let decided = self.controller.scales();
        // Only the explanations come from memory.
        let scales = records.operations.scales.into_iter().map(|scale| {
            let peer::ScaleRecord { region, min, max, target, wanted, .. } = scale;
            let last = decided.iter().find(|it| it.region == region && it.target == target);
            v1::Scale { region, min, max, target, wanted, ..last.cloned().unwrap_or_default() }
        });
        encode(&v1::GetScaleResponse { scales: scales.collect() })
    }

    pub(super) async fn handle_set_scale(&self, bytes: Bytes) -> Result<Bytes, Fault> {
        let request: v1::SetScaleRequest = decode(bytes)?;
        // A size needs every node's slot, which a new controller does not know yet.
        self.controller.poll_unheard_nodes().await;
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

    pub(super) async fn handle_set_voters(&self, bytes: Bytes) -> Result<Bytes, Fault> {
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

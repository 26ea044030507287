//! Handles requests that change the read replica settings.
//!
//! The reply previews the resulting changes, which reconciliation then executes.

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::NodeId;
use coracle_proto::{limits, rings, v1};
use coracle_server_planner::decide::replica_records::{Constraints, plan_learners, to_proto};
use coracle_server_planner::observed::UNREACHABLE_AFTER;
use coracle_server_planner::record_set::RecordSet;
use tokio::time::Instant;

use crate::api::Api;
use crate::reply::{conflict, decode, encode};

impl Api<'_> {
    pub(crate) async fn handle_set_read_replicas(&self, body: Bytes) -> Result<Bytes, Fault> {
        let request: v1::SetReadReplicasRequest = decode(body)?;
        if request.learners > 0
            && self
                .controller
                .map
                .current()
                .is_some_and(|map| !map.default_ring().layout().is_empty())
        {
            let why = "the ring has a layout: use coracle ring set --read-replicas REGION=N";
            return Err(conflict(why));
        }
        let mut response = v1::SetReadReplicasResponse::default();
        let unreachable = |records: &RecordSet| {
            let nodes = records.map.nodes.iter().filter(|node| {
                let age = self.nodes.commands.since_contact(NodeId(node.id));
                age.is_none_or(|age| age >= UNREACHABLE_AFTER)
            });
            let unreachable = nodes.map(|node| (node.id, Instant::now())).collect();
            Constraints { unreachable, ..Constraints::default() }
        };
        let changed = self.records.change_or_refuse(|records| {
            let rules = &mut records.map.read_replicas;
            let before = rules.clone();
            rules.retain(|rule| rule.zone != request.zone);
            if request.learners > 0 {
                let (zone, learners) = (request.zone.clone(), request.learners);
                rules.push(v1::ReadReplicas { zone, learners });
            }
            rules.sort_by(|a, b| a.zone.cmp(&b.zone));
            let total = rules.iter().map(|rule| u64::from(rule.learners)).sum();
            if limits::check_learners(total).is_err() {
                let most = limits::LEARNERS_MAX;
                let why = format!("a shard has at most {most} read replicas across all zones");
                return Err(Fault::new(Reason::TooLarge, why));
            }
            let changed = before != *rules;
            response = to_proto(&plan_learners(records, rings::DEFAULT, &unreachable(records)));
            Ok(changed && !request.validate_only)
        });
        let records = changed.await?;
        if !request.validate_only {
            self.publisher.publish(&records.map).await;
        }
        encode(&response)
    }
}

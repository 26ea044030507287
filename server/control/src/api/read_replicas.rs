//! Handles requests that change the read replica settings.
//!
//! The reply previews the resulting changes, which reconciliation then executes.

use bytes::Bytes;
use coracle_proto::reason::Reason;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{limits, peer, v1};
use coracle_server_planner::decide::replica_records::{Constraints, plan_learners, to_proto};
use coracle_server_planner::observed::UNREACHABLE_AFTER;
use coracle_server_planner::record_set::{RecordSet, RecordsError};
use peer::cluster_command::Kind;
use prost::Message;
use tokio::time::Instant;

use crate::controller::Controller;
use crate::reply::{refused, refused_for};

impl Controller {
    /// Sets a zone's read replica count through the controller. Callable on any node.
    pub async fn set_read_replicas(
        &self,
        request: v1::SetReadReplicasRequest,
        deadline: Instant,
    ) -> Result<v1::SetReadReplicasResponse, peer::CommandDone> {
        let kind = Kind::SetReadReplicas(Bytes::from(request.encode_to_vec()));
        let body = self.call_controller(kind, deadline).await?;
        v1::SetReadReplicasResponse::decode(body).map_err(|error| refused(error.to_string()))
    }

    pub(crate) async fn handle_set_read_replicas(
        &self,
        request: v1::SetReadReplicasRequest,
    ) -> peer::CommandDone {
        if request.learners > 0 && self.map.current().is_some_and(|map| !map.layout().is_empty()) {
            let why =
                "the ring has a layout: use coracle ring set default --read-replicas REGION=N";
            return refused_for(Reason::Conflict, why);
        }
        let mut response = v1::SetReadReplicasResponse::default();
        let unreachable = |records: &RecordSet| {
            let nodes = records.map.nodes.iter().filter(|node| {
                let age = self.commands.since_contact(NodeId(node.id));
                age.is_none_or(|age| age >= UNREACHABLE_AFTER)
            });
            let unreachable = nodes.map(|node| (node.id, Instant::now())).collect();
            Constraints { unreachable, ..Constraints::default() }
        };
        let changed = self.records.change_all(|records| {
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
                return Err(Reason::TooLarge.as_str().to_owned());
            }
            let changed = before != *rules;
            response = to_proto(&plan_learners(records, &unreachable(records)));
            Ok(changed && !request.validate_only)
        });
        match changed.await {
            Ok(records) => {
                if !request.validate_only {
                    self.publisher.publish(&records.map).await;
                }
                let body = response.encode_to_vec().into();
                peer::CommandDone { body, ..Default::default() }
            }
            Err(RecordsError::Refused(reason)) => peer::CommandDone {
                error: format!(
                    "a shard has at most {} read replicas across all zones",
                    limits::LEARNERS_MAX
                ),
                reason,
                ..Default::default()
            },
            Err(error @ RecordsError::Invalid(_)) => peer::CommandDone {
                error: error.to_string(),
                reason: Reason::InvalidArgument.as_str().to_owned(),
                ..Default::default()
            },
            Err(error) => self.reply(Err(error)),
        }
    }
}

//! Passes each request to its handler.

use bytes::Bytes;
use coracle_proto::peer::access_call::Kind as AccessCall;
use coracle_proto::peer::backup_call::Kind as Call;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::compare::Kind as Step;
use coracle_proto::peer::elastic::Kind as Asked;
use coracle_proto::reason::Fault;
use coracle_proto::{peer, v1};

use crate::api::Api;
use crate::reply::{decode, encode, try_again, unknown_request};

/// Returns whether a command is a request for the controller, and not for the agent of a node.
pub(crate) fn is_request(command: &Kind) -> bool {
    match command {
        Kind::Join(_)
        | Kind::CreateKeyspace(_)
        | Kind::UpdateKeyspace(_)
        | Kind::DeleteKeyspace(_)
        | Kind::CreateIndex(_)
        | Kind::DropIndex(_)
        | Kind::SetReadReplicas(_)
        | Kind::Elastic(_)
        | Kind::AccessCall(_) => true,
        Kind::BackupCall(call) => !matches!(call.kind, Some(Call::RenewHolds(_))),
        Kind::Compare(call) => matches!(call.kind, Some(Step::Request(_) | Step::Rebuild(_))),
        _ => false,
    }
}

impl Api<'_> {
    /// Answers a request about access. An erasure also calls for bases, once it is recorded.
    async fn handle_access_call(&self, call: peer::AccessCall) -> Result<Bytes, Fault> {
        let answer = self.controller.access.handle_access_call(call.clone()).await?;
        let Some(AccessCall::RecordErasure(body)) = call.kind else { return Ok(answer) };
        let keyspace = decode::<v1::Erasure>(body)?.keyspace.unwrap_or_default();
        let (bases_due_ms, unscheduled_backups) =
            self.controller.backup.call_for_bases(keyspace.id).await?;
        encode(&v1::RecordErasureResponse { bases_due_ms, unscheduled_backups, ..decode(answer)? })
    }

    /// Answers a command for which [`is_request`] holds.
    pub(crate) async fn answer(&self, request: Kind) -> Result<Bytes, Fault> {
        match request {
            Kind::Join(join) => self.handle_join(join).await,
            Kind::CreateKeyspace(body) => self.handle_create_keyspace(body).await,
            Kind::UpdateKeyspace(body) => self.handle_update_keyspace(body).await,
            Kind::DeleteKeyspace(body) => self.handle_delete_keyspace(body).await,
            Kind::CreateIndex(body) => self.handle_create_index(body).await,
            Kind::DropIndex(body) => self.handle_drop_index(body).await,
            Kind::SetReadReplicas(body) => self.handle_set_read_replicas(body).await,
            Kind::Elastic(request) => self.handle_admin(request).await,
            Kind::AccessCall(call) => Box::pin(self.handle_access_call(call)).await,
            Kind::BackupCall(call) => self.handle_backup_call(call).await,
            Kind::Compare(peer::Compare { kind: Some(Step::Request(body)) }) => {
                Box::pin(self.request_comparison(body)).await
            }
            Kind::Compare(peer::Compare { kind: Some(Step::Rebuild(body)) }) => {
                Box::pin(self.request_rebuild(body)).await
            }
            _ => Err(unknown_request()),
        }
    }

    async fn handle_admin(&self, command: peer::Elastic) -> Result<Bytes, Fault> {
        let request = command.request;
        match command.kind.ok_or_else(|| try_again("request has no kind"))? {
            Asked::Plan(bytes) => self.handle_plan(bytes).await,
            Asked::Operations(bytes) => self.handle_operations(bytes).await,
            Asked::Start(bytes) => self.handle_start(bytes, request).await,
            Asked::Move(bytes) => self.handle_move(bytes, request).await,
            Asked::NodeState(bytes) => self.handle_node_state(bytes).await,
            Asked::Control(bytes) => self.handle_control(bytes, request).await,
            Asked::Balancing(bytes) => self.handle_balancing(bytes).await,
            Asked::AddNode(bytes) => self.handle_add_node(decode(bytes)?).await,
            Asked::NodeWeight(bytes) => self.handle_node_weight(bytes).await,
            Asked::SetRing(bytes) => self.handle_set_ring(bytes, request).await,
            Asked::GetScale(bytes) => self.handle_get_scale(bytes).await,
            Asked::SetScale(bytes) => self.handle_set_scale(bytes).await,
            Asked::SetVoters(bytes) => self.handle_set_voters(bytes).await,
            Asked::Split(bytes) => self.handle_split(decode(bytes)?, request).await,
            Asked::Merge(bytes) => self.handle_merge(decode(bytes)?, request).await,
            Asked::FinalizeUpgrade(bytes) => self.handle_finalize(decode(bytes)?).await,
        }
    }
}

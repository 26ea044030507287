//! Implements the gRPC recovery service, through which `coracle recover` directs each node.

use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::v1::recovery_service_server::RecoveryService;
use coracle_proto::v1::{self, Role};
use coracle_server_security::access::{Caller, Need};
use tonic::{Request, Response, Status};

use super::admin::administer;

/// The node functions behind the recovery service.
#[tonic::async_trait]
pub(crate) trait Recoverable: Send + Sync + 'static {
    /// Describes the node's replicas and contacts.
    async fn survey(&self, lost: &[u64]) -> Result<v1::SurveyNodeResponse, Fault>;

    /// Performs the node's part of one phase.
    async fn advance(
        self: Arc<Self>,
        request: v1::AdvanceRecoveryRequest,
    ) -> Result<v1::AdvanceRecoveryResponse, Fault>;
}

/// The recovery service of a node.
pub(crate) struct RecoveryApi(pub(crate) Arc<dyn Recoverable>);

#[tonic::async_trait]
impl RecoveryService for RecoveryApi {
    async fn survey_node(
        &self,
        request: Request<v1::SurveyNodeRequest>,
    ) -> Result<Response<v1::SurveyNodeResponse>, Status> {
        let act = async { self.0.survey(&request.get_ref().lost).await };
        administer(&request, Role::Admin, act).await
    }

    async fn advance_recovery(
        &self,
        request: Request<v1::AdvanceRecoveryRequest>,
    ) -> Result<Response<v1::AdvanceRecoveryResponse>, Status> {
        let mut audited = request.get_ref().clone();
        // The map is large, and the policy holds the hashes of tokens.
        if let Some(plan) = &mut audited.plan {
            (plan.map, plan.policy) = (None, None);
        }
        let act = async { self.0.clone().advance(request.get_ref().clone()).await };
        let need = Need::cluster(Role::Admin);
        Ok(Response::new(Caller::of(&request)?.administer(&need, &audited, act).await?))
    }
}

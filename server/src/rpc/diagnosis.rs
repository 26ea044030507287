//! Implements the gRPC diagnosis service: the cluster's problems, and this node's activity, log
//! level and support report. It is served from the node's start on, with or without a cluster.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1::diagnosis_service_server::DiagnosisService;
use coracle_proto::v1::{self, Role};
use coracle_server_base::activity::{Activity, log_control};
use coracle_server_security::access::Caller;
use tonic::{Request, Response, Status};

use super::admin::administer;

/// The node functions behind the diagnosis service.
#[tonic::async_trait]
pub(crate) trait Diagnosed: Send + Sync + 'static {
    /// Asks all nodes for their status and diagnoses the cluster.
    async fn diagnose(&self) -> Result<v1::DiagnoseResponse, Fault>;

    /// Returns the record of the node's requests, once it serves any.
    fn activity(&self) -> Option<Arc<Activity>>;

    /// Returns the settings in effect, as TOML.
    fn settings(&self) -> String;

    /// Returns the text of `/metrics`.
    fn metrics(&self) -> String;
}

/// The diagnosis service of a node.
pub(crate) struct DiagnosisApi(pub(crate) Arc<dyn Diagnosed>);

#[tonic::async_trait]
impl DiagnosisService for DiagnosisApi {
    async fn diagnose(
        &self,
        request: Request<v1::DiagnoseRequest>,
    ) -> Result<Response<v1::DiagnoseResponse>, Status> {
        administer(&request, Role::Monitor, self.0.diagnose()).await
    }

    async fn node_activity(
        &self,
        request: Request<v1::NodeActivityRequest>,
    ) -> Result<Response<v1::NodeActivityResponse>, Status> {
        let rights = Caller::of(&request)?.rights()?;
        let act = async {
            let may_see = |keyspace: KeyspaceId, start: &[u8]| rights.may_scan(keyspace.0, start);
            Ok(self.0.activity().map(|activity| activity.report(may_see)).unwrap_or_default())
        };
        administer(&request, Role::Monitor, act).await
    }

    async fn node_history(
        &self,
        request: Request<v1::NodeHistoryRequest>,
    ) -> Result<Response<v1::NodeHistoryResponse>, Status> {
        let is_day = request.get_ref().day;
        let act = async { Ok(self.0.activity().map(|it| it.history(is_day)).unwrap_or_default()) };
        administer(&request, Role::Monitor, act).await
    }

    async fn set_log_level(
        &self,
        request: Request<v1::SetLogLevelRequest>,
    ) -> Result<Response<v1::SetLogLevelResponse>, Status> {
        administer(&request, Role::Operate, async { set_log_level(request.get_ref()) }).await
    }

    async fn node_support(
        &self,
        request: Request<v1::NodeSupportRequest>,
    ) -> Result<Response<v1::NodeSupportResponse>, Status> {
        let act = async {
            Ok(v1::NodeSupportResponse {
                settings: self.0.settings(),
                metrics: self.0.metrics(),
                log: log_control().map(|log| log.recent_lines()).unwrap_or_default(),
            })
        };
        administer(&request, Role::Operate, act).await
    }
}

fn set_log_level(args: &v1::SetLogLevelRequest) -> Result<v1::SetLogLevelResponse, Fault> {
    let log = log_control().ok_or_else(|| {
        let message = "this node runs inside another program, which decides its log level";
        Fault::new(Reason::Unsupported, message)
    })?;
    let changed = log.set_level(&args.level, Duration::from_millis(args.for_ms));
    let configured = changed.map_err(|why| Fault::new(Reason::InvalidArgument, why))?;
    Ok(v1::SetLogLevelResponse { configured })
}

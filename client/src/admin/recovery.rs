//! Provides the calls of `coracle recover`. Each concerns one node, and needs no quorum.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::v1;

use super::Admin;
use crate::error::Error;
use crate::pipeline::Pipeline;

/// Minimum timeout of a step of a recovery, whose answer a node holds back for up to 3 s.
const ADVANCE_TIMEOUT_MIN: Duration = Duration::from_secs(10);

impl Admin {
    /// Returns a node's replicas and contacts as they were sent. Not a stable API.
    #[doc(hidden)]
    pub async fn survey_node(
        &self,
        address: &str,
        lost: &[u64],
    ) -> Result<v1::SurveyNodeResponse, Error> {
        let call = |node: Arc<Pipeline>| {
            let request = v1::SurveyNodeRequest { lost: lost.to_vec() };
            async move { node.connection().recovery().survey_node(request).await }
        };
        self.call_node(address, self.timeout(), false, call).await
    }

    /// Asks a node to do its part of a recovery's phase. Not a stable API.
    #[doc(hidden)]
    pub async fn advance_recovery(
        &self,
        address: &str,
        request: &v1::AdvanceRecoveryRequest,
    ) -> Result<v1::AdvanceRecoveryResponse, Error> {
        let call = |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().recovery().advance_recovery(request).await }
        };
        // Every phase is idempotent, so it is retried like a read.
        self.call_node(address, self.timeout().max(ADVANCE_TIMEOUT_MIN), false, call).await
    }
}

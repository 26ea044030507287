//! Provides the calls of `coracle standby`. `standby.proto` gives their order.
//!
//! A client of a standby or a retired cluster needs `Builder::any_role`.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;

use super::{Admin, Effect, Init, Initialized, Layout};
use crate::cluster_header::any_cluster;
use crate::error::Error;
use crate::pipeline::Pipeline;

/// Minimum timeout of a step that waits for all nodes. A node answers within 8 s.
const STEP_TIMEOUT_MIN: Duration = Duration::from_secs(10);

impl Admin {
    /// Like [`Admin::init`], for a standby of the cluster with this id and hash seed. Not a stable
    /// API.
    #[doc(hidden)]
    pub async fn init_standby(
        &self,
        init: Init,
        primary: &str,
        hash_seed: u64,
    ) -> Result<Initialized, Error> {
        let standby_of = primary.to_owned();
        let further = v1::InitRequest { closed: true, standby_of, hash_seed, ..Default::default() };
        self.init_with_wire(init, &Layout::default(), further).await
    }

    /// Returns the cluster's role, from any node's map. Needs no quorum. Not a stable API.
    #[doc(hidden)]
    pub async fn role(&self) -> Result<v1::ClusterRole, Error> {
        let response = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().cluster().get_map(v1::GetMapRequest {}).await
        });
        Ok(response.await?.map.unwrap_or_default().role())
    }

    /// Returns the id and the role of one node's cluster, even if it is another one. Not a stable
    /// API.
    #[doc(hidden)]
    pub async fn role_of(&self, address: &str) -> Result<(String, v1::ClusterRole), Error> {
        let response =
            self.call_node(address, self.timeout(), false, |node: Arc<Pipeline>| async move {
                node.connection().cluster().get_map(any_cluster(v1::GetMapRequest {})).await
            });
        let map = response.await?.map.unwrap_or_default();
        let role = map.role();
        Ok((super::parse_map(Some(map))?.cluster_id, role))
    }

    /// Returns the cluster's role and its record as a standby. Not a stable API.
    #[doc(hidden)]
    pub async fn standby(&self) -> Result<v1::StandbyState, Error> {
        let response = self.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().standby().get_standby(v1::GetStandbyRequest {}).await
        });
        Ok(response.await?.state.unwrap_or_default())
    }

    /// Performs a step under the follower's `fence`, and returns the state after it. Every step may
    /// be repeated. Not a stable API.
    #[doc(hidden)]
    pub async fn change_standby(&self, fence: u64, step: Step) -> Result<v1::StandbyState, Error> {
        Ok(self.send_standby_step(fence, step).await?.state.unwrap_or_default())
    }

    /// Returns the state that a follower has stored in the standby. Not a stable API.
    #[doc(hidden)]
    pub async fn stored_standby_state(&self) -> Result<Option<v1::StoredState>, Error> {
        Ok(self.send_standby_step(0, Step::Load(true)).await?.stored)
    }

    async fn send_standby_step(
        &self,
        fence: u64,
        step: Step,
    ) -> Result<v1::ChangeStandbyResponse, Error> {
        let is_quick = matches!(step, Step::Progress(_));
        let effect = match step {
            Step::CheckOpen(_) | Step::CheckBackup(_) | Step::CheckRetire(_) | Step::Load(_) => {
                Effect::Read
            }
            _ => Effect::IdempotentChange,
        };
        let request = v1::ChangeStandbyRequest { fence, step: Some(step) };
        let call = |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().standby().change_standby(request).await }
        };
        if is_quick {
            return self.call_any(Effect::IdempotentChange, call).await;
        }
        let (nodes, timeout) =
            (self.responsive_first().await, self.timeout().max(STEP_TIMEOUT_MIN));
        self.call_in_turn(&nodes, timeout, timeout, effect, call).await
    }
}

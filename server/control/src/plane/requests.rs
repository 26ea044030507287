//! Accepts operators' requests on any node, and has them forwarded to the controller.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::backup_call::Kind as Call;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::compare::Kind as Step;
use coracle_proto::peer::elastic::Kind as Asked;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{DEFAULT_KEYSPACE_NAME, RingId};
use coracle_proto::{formats, peer, v1};
use coracle_server_planner::record_set::RecordsError;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use crate::api::upgrade;
use crate::plane::ControlPlane;

/// Timeout of the read behind `/scale`. Autoscalers give up after three seconds.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to ask for the cursor of continuous backups. Beyond it, the holds stay for another round.
const CURSOR_TIMEOUT: Duration = Duration::from_secs(2);

impl ControlPlane {
    /// Creates a keyspace through the controller.
    pub async fn create_keyspace(
        &self,
        request: v1::CreateKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::Keyspace, Fault> {
        let kind = Kind::CreateKeyspace(Bytes::from(request.encode_to_vec()));
        self.call_controller(kind, deadline).await
    }

    /// Updates a keyspace's settings through the controller.
    pub async fn update_keyspace(
        &self,
        request: v1::UpdateKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::Keyspace, Fault> {
        let kind = Kind::UpdateKeyspace(Bytes::from(request.encode_to_vec()));
        self.call_controller(kind, deadline).await
    }

    /// Deletes a keyspace through the controller.
    pub async fn delete_keyspace(
        &self,
        mut request: v1::DeleteKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::Keyspace, Fault> {
        if request.id == 0 && !request.validate_only {
            // Without the id, a retried or delayed attempt could delete a new keyspace of the same
            // name.
            let lookup = v1::DeleteKeyspaceRequest { validate_only: true, ..request.clone() };
            let kind = Kind::DeleteKeyspace(Bytes::from(lookup.encode_to_vec()));
            request.id = self.call_controller::<v1::Keyspace>(kind, deadline).await?.id;
        }
        let kind = Kind::DeleteKeyspace(Bytes::from(request.encode_to_vec()));
        self.call_controller(kind, deadline).await
    }

    /// Declares an index through the controller, unless the same one exists.
    pub async fn create_index(
        &self,
        mut request: v1::CreateIndexRequest,
        deadline: Instant,
    ) -> Result<v1::Index, Fault> {
        self.prepare_index_request(&mut request.keyspace)?;
        self.call_controller(Kind::CreateIndex(request.encode_to_vec().into()), deadline).await
    }

    /// Drops an index through the controller, and returns it as it was.
    pub async fn drop_index(
        &self,
        mut request: v1::DropIndexRequest,
        deadline: Instant,
    ) -> Result<v1::Index, Fault> {
        self.prepare_index_request(&mut request.keyspace)?;
        let kind = |request: &v1::DropIndexRequest| Kind::DropIndex(request.encode_to_vec().into());
        if request.id != 0 || request.validate_only {
            return self.call_controller(kind(&request), deadline).await;
        }
        // Without the id, a retried or delayed attempt could drop a new index of the same name.
        let lookup = v1::DropIndexRequest { validate_only: true, ..request.clone() };
        let found: v1::Index = self.call_controller(kind(&lookup), deadline).await?;
        request.id = found.id;
        self.call_controller::<v1::Index>(kind(&request), deadline).await?;
        Ok(found)
    }

    /// Names the default keyspace, and checks the active version. A controller that runs an older
    /// release could not say what is wrong.
    fn prepare_index_request(&self, keyspace: &mut String) -> Result<(), Fault> {
        if keyspace.is_empty() {
            DEFAULT_KEYSPACE_NAME.clone_into(keyspace);
        }
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        formats::require(map.active_version(), formats::INDEXES, "an index")
    }

    /// Sets a zone's read replica count through the controller.
    pub async fn set_read_replicas(
        &self,
        request: v1::SetReadReplicasRequest,
        deadline: Instant,
    ) -> Result<v1::SetReadReplicasResponse, Fault> {
        let kind = Kind::SetReadReplicas(Bytes::from(request.encode_to_vec()));
        self.call_controller(kind, deadline).await
    }

    /// Sends an operator's request to the controller.
    pub async fn admin_request<A: Message + Default>(
        &self,
        command: Asked,
        deadline: Instant,
    ) -> Result<A, Fault> {
        let request = self.records.new_request_id();
        let command = peer::Elastic { kind: Some(command), request };
        self.call_controller(Kind::Elastic(command), deadline).await
    }

    /// Asks the controller for the size that this node's autoscaler should follow. While none is
    /// set, that is the number of slots in use, but at least `default_nodes`; with 0, it fails.
    pub async fn own_scale(&self, default_nodes: u32) -> Result<v1::Scale, String> {
        let (_, id) = self.identity_store.identity().ok_or("the node has not joined a cluster")?;
        let query = peer::ScaleQuery { node: id.0, default_nodes };
        let ask = Asked::GetScale(query.encode_to_vec().into());
        let deadline = Instant::now() + SIGNAL_TIMEOUT;
        let response = self.admin_request::<v1::GetScaleResponse>(ask, deadline).await;
        let scales = response.map_err(|fault| fault.message)?.scales;
        scales.into_iter().next().ok_or_else(|| "the controller has sent no size".to_owned())
    }

    /// Returns the active version of the cached map, and what each node knows.
    pub fn upgrade(&self) -> BoxFuture<'_, Result<v1::GetUpgradeResponse, Fault>> {
        Box::pin(async move {
            let map = self.map.current().ok_or(RecordsError::NoMap)?;
            Ok(upgrade::status(&self.nodes, &map).await)
        })
    }

    /// Raises the active version through the controller.
    pub fn finalize_upgrade(
        &self,
        request: v1::FinalizeUpgradeRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<v1::FinalizeUpgradeResponse, Fault>> {
        Box::pin(async move {
            // Check here too: a controller that runs an older release cannot say what is wrong.
            let map = self.map.current().ok_or(RecordsError::NoMap)?;
            let Some(version) =
                upgrade::version_to_activate(&self.nodes, &map.to_proto(), request.version).await?
            else {
                return Ok(v1::FinalizeUpgradeResponse { active_version: map.active_version() });
            };
            let request = v1::FinalizeUpgradeRequest { version }.encode_to_vec().into();
            self.admin_request(Asked::FinalizeUpgrade(request), deadline).await
        })
    }

    /// Asks the controller for a comparison, or for its result.
    pub async fn compare_replicas(
        &self,
        request: v1::CompareReplicasRequest,
        deadline: Instant,
    ) -> Result<v1::CompareReplicasResponse, Fault> {
        self.call_step(Step::Request(request.encode_to_vec().into()), deadline).await
    }

    /// Asks the controller to replace a replica.
    pub async fn rebuild_replica(
        &self,
        request: v1::RebuildReplicaRequest,
        deadline: Instant,
    ) -> Result<v1::RebuildReplicaResponse, Fault> {
        self.call_step(Step::Rebuild(request.encode_to_vec().into()), deadline).await
    }

    async fn call_step<A: Message + Default>(
        &self,
        step: Step,
        deadline: Instant,
    ) -> Result<A, Fault> {
        self.call_controller(Kind::Compare(peer::Compare { kind: Some(step) }), deadline).await
    }

    /// Sends a request about access control to the controller.
    pub async fn access_call<A: Message + Default>(
        &self,
        call: peer::AccessCall,
        deadline: Instant,
    ) -> Result<A, Fault> {
        self.call_controller(Kind::AccessCall(call), deadline).await
    }

    /// Sends a request to the controller.
    pub async fn backup_call<A: Message + Default>(
        &self,
        call: peer::BackupCall,
        deadline: Instant,
    ) -> Result<A, Fault> {
        let call = peer::BackupCall { received_ms: self.records.checked_now_ms(), ..call };
        self.call_controller(Kind::BackupCall(call), deadline).await
    }

    /// Returns the version above which a ring's continuous backups need the changes; `None` if it has
    /// no such backup.
    pub async fn backup_cursor(&self, ring: RingId) -> Result<Option<u64>, Fault> {
        let kind = Some(Call::Cursor(true));
        let call = peer::BackupCall { kind, ring: ring.0, ..Default::default() };
        let deadline = Instant::now() + self.host.timing().stretch(CURSOR_TIMEOUT, 3);
        let cursor: peer::BackupCursor = self.backup_call(call, deadline).await?;
        Ok((cursor.version != 0).then_some(cursor.version))
    }
}

//! Defines a restore's calls to the controller as a trait, because the client's in-memory cluster
//! has no jobs, fences or access policy, and implements it for real clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_backup::erasures::Known;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::retries::call;
use coracle_client::admin::access::Grant;
use coracle_client::admin::{
    BeginRestore, Job, JobKind, OperationId, OperationState, RestoreRing, RestoreStep,
    UpdateRestore,
};
use coracle_client::{Client, Error, ErrorKind, Keyspace};
use coracle_proto::credentials::Sha256;
use coracle_proto::v1;
use coracle_proto::v1::change_policy_request::Change;

use crate::loads::Cluster;

use super::position::RestorePosition;
use super::ring::TargetRing;
use super::stop::Stop;

/// A restore that the cluster has recorded.
pub(super) struct Recorded {
    pub(super) id: OperationId,
    /// What an earlier run recorded; empty if there is none.
    pub(super) position: Bytes,
    /// The ids of its keyspaces by name, which a node's map may still lack.
    pub(super) ids: BTreeMap<String, u32>,
}

impl Recorded {
    /// Decodes the position; `None` if the restore has written nothing.
    pub(super) fn decode_position(&self) -> Result<Option<RestorePosition>, Failure> {
        RestorePosition::decode(&self.position).map_err(|error| {
            let what = format!("cannot read the position of restore {}: {error}", self.id);
            Failure::failed(what).next("continue it with the release that began it")
        })
    }
}

/// The controller's part in a restore.
pub(super) trait Control {
    /// Returns the versions of the unfinished restores; `None` if the caller may not list them.
    async fn unfinished(&self) -> Result<Option<Vec<u64>>, Failure>;

    /// Begins or continues a restore. With `validate_only`, returns the one to continue, if any.
    async fn begin(
        &self,
        request: &BeginRestore,
        ring: &TargetRing,
    ) -> Result<Option<Recorded>, Failure>;

    /// Records the progress or the end of a restore.
    async fn update(&self, update: &UpdateRestore) -> Result<(), Stop>;

    /// Returns the cluster that loads fill.
    fn cluster(&self) -> Arc<dyn Cluster>;

    /// Shuts earlier runs out of a closed keyspace. Returns a version at or above all that it
    /// holds.
    async fn restore_version(&self, keyspace_id: u32, fence: u64) -> Result<u64, Failure>;

    /// Lists the cluster's erasures; `None` if the caller may not.
    async fn erasures(&self) -> Result<Option<Vec<Known>>, Failure>;

    /// Adds grants. Returns the cluster's warnings.
    async fn grant(&self, grants: &[Grant]) -> Result<Vec<String>, Failure>;

    /// Fetches the access policy; `None` if the caller may not.
    async fn policy(&self) -> Result<Option<v1::Policy>, Failure>;

    /// Changes the access policy. Returns the cluster's warnings.
    async fn change_policy(&self, change: &Change) -> Result<Vec<String>, Error>;

    /// Switches a keyspace's change log off.
    async fn switch_log_off(&self, name: &str) -> Result<(), Error>;

    /// Returns the handle of a keyspace that is closed with this fence.
    fn fenced(&self, name: &str, fence: u64) -> Keyspace;
}

impl Control for Client {
    async fn unfinished(&self) -> Result<Option<Vec<u64>>, Failure> {
        let admin = self.admin();
        let jobs = match call(|| admin.operations_and_jobs()).await {
            Ok((_, jobs)) => jobs,
            Err(error) if error.kind() == ErrorKind::NotAllowed => return Ok(None),
            Err(error) => return Err(Failure::call("list the operations", &error)),
        };
        // A cancelled restore can be continued while its keyspaces are closed.
        let is_unfinished = |job: &&Job| job.state != OperationState::Done;
        let restores = jobs.iter().filter(|job| job.kind != JobKind::Backup).filter(is_unfinished);
        Ok(Some(restores.map(|job| job.version).collect()))
    }

    async fn begin(
        &self,
        request: &BeginRestore,
        ring: &TargetRing,
    ) -> Result<Option<Recorded>, Failure> {
        let backups = self.admin().backups();
        let TargetRing { name, regions, abroad, .. } = ring.clone();
        let ring = RestoreRing { name, regions, accept_abroad: abroad.is_accepted };
        let begun = call(|| backups.begin_restore_in(&ring, request)).await;
        let begun = begun.map_err(|error| Failure::change("begin the restore", &error))?;
        let ids = begun.keyspaces.into_iter().map(|it| (it.info.name, it.info.id)).collect();
        Ok(begun.job.map(|job| Recorded { id: job.id, position: begun.position, ids }))
    }

    async fn update(&self, update: &UpdateRestore) -> Result<(), Stop> {
        let backups = self.admin().backups();
        let result = match update.step {
            // A silent restore shows as paused anyway, so the user is not kept waiting.
            RestoreStep::Pause => backups.update_restore(update).await,
            _ => call(|| backups.update_restore(update)).await,
        };
        result.map(drop).map_err(|error| match error.kind() {
            ErrorKind::Conflict => Stop::Superseded(error.display_as_change().to_string()),
            _ => Failure::change(format!("update restore {}", update.id), &error).into(),
        })
    }

    fn cluster(&self) -> Arc<dyn Cluster> {
        Arc::new(self.clone())
    }

    async fn restore_version(&self, keyspace_id: u32, fence: u64) -> Result<u64, Failure> {
        let admin = self.admin();
        let version = call(|| admin.restore_version(keyspace_id, fence)).await;
        version.map_err(|error| Failure::call("choose the version of the restored keys", &error))
    }

    async fn erasures(&self) -> Result<Option<Vec<Known>>, Failure> {
        let (access, cluster_id) = (self.admin().access(), self.admin().cached_map().cluster_id);
        let (mut known, mut token) = (Vec::new(), None::<Bytes>);
        loop {
            let page = match call(|| access.erasures(token.clone())).await {
                Ok(page) => page,
                Err(error) if error.kind() == ErrorKind::NotAllowed => return Ok(None),
                Err(error) => return Err(Failure::call("list the erasures", &error)),
            };
            known.extend(page.erasures.into_iter().filter_map(|erasure| {
                Some(Known {
                    cluster_id: cluster_id.clone(),
                    prefix_hash: Sha256::from_bytes(&erasure.prefix_hash)?,
                    keyspace: erasure.keyspace,
                    keyspace_id: erasure.keyspace_id,
                    prefix_length: erasure.prefix_length,
                    erased_at_ms: erasure.erased_at_ms,
                })
            }));
            token = page.resume_token;
            if token.is_none() {
                return Ok(Some(known));
            }
        }
    }

    async fn grant(&self, grants: &[Grant]) -> Result<Vec<String>, Failure> {
        let access = self.admin().access();
        let changed = call(|| access.grant(grants)).await.map_err(|error| {
            Failure::change("add the backup's grants", &error).next("leave out --with-grants")
        })?;
        Ok(changed.warnings)
    }

    async fn policy(&self) -> Result<Option<v1::Policy>, Failure> {
        let backups = self.admin().backups();
        match call(|| backups.policy_message()).await {
            Ok(policy) => Ok(Some(policy)),
            Err(error) if error.kind() == ErrorKind::NotAllowed => Ok(None),
            Err(error) => Err(Failure::call("read the access policy", &error)),
        }
    }

    async fn change_policy(&self, change: &Change) -> Result<Vec<String>, Error> {
        let backups = self.admin().backups();
        call(|| backups.restore_policy(change)).await
    }

    async fn switch_log_off(&self, name: &str) -> Result<(), Error> {
        let admin = self.admin();
        call(|| admin.set_change_log(name, false, false)).await.map(drop)
    }

    fn fenced(&self, name: &str, fence: u64) -> Keyspace {
        self.keyspace(format!("{name}@{fence}"))
    }
}

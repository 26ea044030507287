//! Stores in `RECOVERY` what a recovery has decided, and enforces it at every start: the lost nodes
//! stay out, and the replaced replicas stay stopped.
//!
//! The file holds a `coracle.v1.StoredRecovery`. It does not exist before the first recovery. Nodes
//! that join later find the lost nodes in the shard map.

use std::path::PathBuf;

use coracle_proto::shard_map::META_SHARD;
use coracle_proto::v1::{RecoveryPlan, StoredRecovery};
use coracle_raft::host::Host;
use coracle_raft::types::NodeId;
use coracle_server_control::recovery::Plan;
use coracle_storage::ReplicaId;
use coracle_storage_env::fs::{read_file, write_file_atomic};
use prost::Message;
use tokio::sync::oneshot;

use super::context::NodeContext;

/// Why a replaced replica does not run.
const STOPPED_REASON: &str =
    "an unfinished recovery replaces its group: repeat `coracle recover` if it is not running";

impl NodeContext {
    /// Reads the file, and shuts out the lost nodes. Call it before the transport starts.
    pub(super) fn load_recovery(&self) -> Result<(), String> {
        let (fs, path) = (&*self.parts.fs, self.recovery_path());
        let failed = |error: &dyn std::fmt::Display| {
            format!(
                "{}: {error}. Restore the file, or remove the whole data directory and start it \
                 as a new node",
                path.display()
            )
        };
        if fs.try_exists(&path).map_err(|error| failed(&error))? {
            let bytes = read_file(fs, &path).map_err(|error| failed(&error))?;
            self.adopt_recovery(StoredRecovery::decode(&*bytes).map_err(|error| failed(&error))?);
        }
        self.forget_lost_nodes();
        Ok(())
    }

    /// Replaces the file, and shuts out the lost nodes. Durable when it returns.
    pub(super) async fn store_recovery(&self, stored: StoredRecovery) -> Result<(), String> {
        let (fs, path) = (self.parts.fs.clone(), self.recovery_path());
        let (bytes, (done, written)) = (stored.encode_to_vec(), oneshot::channel());
        self.parts.exec.blocking(Box::new(move || {
            let written = write_file_atomic(&*fs, &path, &bytes);
            // The node may have stopped.
            let _ = done.send(written.map_err(|error| format!("{}: {error}", path.display())));
        }));
        written.await.map_err(|_| "the node is stopping".to_owned())??;
        self.adopt_recovery(stored);
        Ok(())
    }

    /// Shuts out the lost nodes that the shard map names, until the node stops.
    pub(super) async fn follow_lost_nodes(&self) {
        let mut changes = self.map.watch();
        loop {
            self.forget_lost_nodes();
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    fn forget_lost_nodes(&self) {
        let Some(map) = self.map.current() else { return };
        for node in map.losses().into_iter().flat_map(|losses| &losses.nodes) {
            self.transport.forget(NodeId(*node));
        }
    }

    /// Returns the plan that this node has stored and not finished.
    pub(super) fn unfinished_recovery(&self) -> Option<RecoveryPlan> {
        let stored = self.recovery.lock();
        stored.plan.clone().filter(|_| !stored.finished)
    }

    /// Stops the replicas that an unfinished recovery replaces, or keeps them from opening.
    pub(super) async fn stop_replaced_replicas(&self, host: &Host) {
        let stopped: Vec<ReplicaId> =
            self.recovery.lock().stopped.iter().map(|it| ReplicaId(it.replica)).collect();
        host.quarantine(&stopped, STOPPED_REASON).await;
    }

    /// Returns whether a recovery rebuilds the meta group, and has not yet recorded its map.
    pub(super) fn awaits_recovered_map(&self) -> bool {
        let plan = self.unfinished_recovery().and_then(|plan| Plan::new(plan).ok());
        plan.is_some_and(|plan| {
            plan.replaces(META_SHARD.0) && self.map.epoch() < plan.first_epoch()
        })
    }

    fn adopt_recovery(&self, stored: StoredRecovery) {
        for node in &stored.shut_out {
            self.transport.forget(NodeId(*node));
        }
        *self.recovery.lock() = stored;
    }

    fn recovery_path(&self) -> PathBuf {
        self.parts.config.node.data_dir.join("RECOVERY")
    }
}

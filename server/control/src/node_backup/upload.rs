//! Holds the state of one upload, which its task shares with the controller's updates.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::peer::{self, UploadState, UploadStatus};
use coracle_proto::v1;
use coracle_raft::arc_reader::{ArcAtVersion, ArcReader};
use coracle_raft::command::entity_rules::EntityRules;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::directory::{Record, UploadDir};
use super::env::Env;

/// Wait before another attempt to remove files.
const REMOVE_RETRY: Duration = Duration::from_secs(30);

/// One upload.
pub(super) struct Upload {
    pub(super) env: Arc<Env>,
    pub(super) record: Record,
    pub(super) dir: UploadDir,
    pub(super) status: Mutex<UploadStatus>,
    /// Time of the last update that listed the upload.
    pub(super) mentioned_at: Mutex<Instant>,
    /// Cancelled once the controller allows the transfer.
    pub(super) allowed: CancellationToken,
    /// Cancelled once the controller no longer lists the upload.
    pub(super) dropped: CancellationToken,
    /// Held by the job that changes the directory, which may outlive its caller.
    dir_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Upload {
    pub(super) fn new(
        env: Arc<Env>,
        record: Record,
        dir: UploadDir,
        mut status: UploadStatus,
    ) -> Arc<Upload> {
        // The controller compares the key before it allows the transfer.
        if status.state() != UploadState::Done {
            status.key_id = env.parts.keys.first_id().unwrap_or_default();
        }
        Arc::new(Upload {
            env,
            record,
            dir,
            status: Mutex::new(status),
            mentioned_at: Mutex::new(Instant::now()),
            allowed: CancellationToken::new(),
            dropped: CancellationToken::new(),
            dir_lock: Arc::default(),
        })
    }

    pub(super) fn state(&self) -> UploadState {
        self.status.lock().state()
    }

    /// Returns the time since an update listed the upload.
    pub(super) fn silence(&self) -> Duration {
        self.mentioned_at.lock().elapsed()
    }

    /// Runs a background job on the directory, after all earlier ones.
    pub(super) async fn with_dir<T: Send + 'static>(
        &self,
        job: impl FnOnce(&UploadDir) -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let (dir, guard) = (self.dir.clone(), self.dir_lock.clone().lock_owned().await);
        let job = move || {
            let _guard = guard;
            job(&dir).map_err(|error| format!("{}: {error}", dir.path().display()))
        };
        self.env.background(job).await
    }

    /// Runs a removal until it succeeds: nothing else frees the files before the next start.
    pub(super) async fn remove(&self, removal: fn(&UploadDir) -> io::Result<()>) {
        while let Err(error) = self.with_dir(removal).await {
            tracing::warn!(error, "failed to remove the checkpoint of a backup");
            tokio::time::sleep(REMOVE_RETRY).await;
        }
    }

    /// Opens the checkpoint, and checks that it holds the arc at the version.
    pub(super) async fn open_checkpoint(&self) -> Result<ArcReader, String> {
        let wanted = wanted(&self.record.request)?;
        let (engines, store) = (self.env.parts.engines.clone(), self.dir.store());
        let open = move || ArcReader::open(&*engines, &store, wanted).map_err(|e| e.to_string());
        self.env.background(open).await
    }
}

/// Returns the status of an upload that has transferred nothing.
pub(super) fn status_of(request: &peer::Upload, state: UploadState) -> UploadStatus {
    UploadStatus {
        url: request.url.clone(),
        version: request.version,
        shard: request.shard,
        state: state.into(),
        ..UploadStatus::default()
    }
}

fn wanted(request: &peer::Upload) -> Result<ArcAtVersion, String> {
    Ok(ArcAtVersion {
        arc: (request.start, request.end),
        version: request.version,
        index: request.index,
        rules: entity_rules(request.hash_seed, &request.keyspaces)?,
    })
}

/// Reads the rules from the encoded keyspaces of a controller's request.
pub(super) fn entity_rules(hash_seed: u64, listed: &[Bytes]) -> Result<EntityRules, String> {
    let mut keyspaces = BTreeMap::new();
    for encoded in listed {
        let keyspace = v1::Keyspace::decode(&encoded[..]);
        let keyspace = keyspace.map_err(|error| format!("a keyspace is malformed: {error}"))?;
        let rule = EntityRule::from_request(keyspace.entity_rule.as_ref());
        let rule = rule.map_err(|error| format!("keyspace {}: {error}", keyspace.name))?;
        keyspaces.insert(keyspace.id, rule);
    }
    Ok(EntityRules { hash_seed, keyspaces })
}

//! Keeps the node's uploads equal to the controller's list, and reports on them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coracle_backup::{Bucket, Error, Keys};
use coracle_proto::peer::{self, UploadState, UploadStatus};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::bucket_calls::BucketCalls;
use super::directory::{Record, UploadDir, find_checkpoint};
use super::env::{Env, UploaderParts};
use super::hasher::Hasher;
use super::lifecycle;
use super::upload::{Upload, status_of};

/// Uploads per node, each with a task and a checkpoint. Far more than a few backups need of a
/// node's replicas. Further ones fail.
const UPLOADS_MAX: usize = 16_384;
/// Bytes of arc entries per report, which must fit a frame. Further finished uploads are reported
/// as uploading until the controller has dropped earlier ones.
const REPORT_ARC_BYTES_MAX: usize = 4 << 20;
/// Content of the object that [`Uploader::check`] writes.
const PROBE: &[u8] = b"Coracle checked that it can write here.\n";
/// Size limit when reading another node's probe.
const PROBE_BYTES_MAX: u64 = 4_096;
/// Buckets that stay open: as many as a cluster has backups. Beyond: all are opened anew.
const KEPT_BUCKETS_MAX: usize = 32;

/// URL, version and shard.
type UploadId = (String, u64, u64);

/// The node's side of base backups, and its only way to write to a bucket. Idle without uploads.
pub struct Uploader {
    env: Arc<Env>,
    state: Mutex<State>,
    /// The latest buckets by URL, which keep their connections and credentials between commands.
    kept: Mutex<BTreeMap<String, Arc<dyn Bucket>>>,
    calls: BucketCalls,
}

#[derive(Default)]
struct State {
    /// Term and sequence number of the newest update.
    newest: (u64, u64),
    uploads: BTreeMap<UploadId, Arc<Upload>>,
}

impl Uploader {
    /// Resumes the uploads of earlier starts and removes incomplete ones. Blocks briefly on disk
    /// I/O.
    pub fn start(parts: UploaderParts) -> Result<Arc<Uploader>, String> {
        let (fs, root) = (parts.engines.fs(), parts.dir.clone());
        let names = match fs.try_exists(&root) {
            Ok(true) => fs.read_dir(&root),
            Ok(false) => Ok(Vec::new()),
            Err(error) => Err(error),
        };
        let names = names.map_err(|error| format!("{}: {error}", root.display()))?;
        let (env, mut state) = (Arc::new(Env::new(parts)), State::default());
        for name in names {
            let dir = UploadDir::new(fs.clone(), root.join(name));
            // A crash can leave the directory of a dropped upload beside that of its successor.
            let is_new = |record: &Record| !state.uploads.contains_key(&id_of(&record.request));
            let Some(record) = dir.read_record().filter(is_new) else {
                env.parts.exec.background(Box::new(move || remove_incomplete(&dir)));
                continue;
            };
            state.newest = state.newest.max((record.term, record.sequence));
            let uploading = || status_of(&record.request, UploadState::Uploading);
            let (id, status) =
                (id_of(&record.request), dir.read_result().unwrap_or_else(uploading));
            state.uploads.insert(id, spawn(&env, record, dir, status));
        }
        let (kept, calls) = (Mutex::default(), BucketCalls::default());
        Ok(Arc::new(Uploader { env, state: Mutex::new(state), kept, calls }))
    }

    /// Starts the listed uploads and ends all others, unless the update is outdated. Reports on the
    /// listed ones. Waits for no I/O.
    pub fn update(&self, update: peer::UploadUpdate) -> peer::UploadReport {
        let mut state = self.state.lock();
        let is_current = (update.term, update.sequence) >= state.newest;
        if is_current {
            state.newest = (update.term, update.sequence);
            self.apply(&mut state, &update);
        }
        let mut arc_bytes = 0;
        let report = |request: &peer::Upload| {
            let mut status = match state.uploads.get(&id_of(request)) {
                Some(upload) => upload.status.lock().clone(),
                None if is_current => UploadStatus {
                    message: format!("the node is at its limit of {UPLOADS_MAX} uploads"),
                    ..status_of(request, UploadState::Failed)
                },
                None => status_of(request, UploadState::Preparing),
            };
            if status.state() == UploadState::Done && arc_bytes >= REPORT_ARC_BYTES_MAX {
                (status.state, status.arc) = (UploadState::Uploading.into(), Bytes::new());
            }
            arc_bytes += status.arc.len();
            status
        };
        peer::UploadReport { uploads: update.uploads.iter().map(report).collect() }
    }

    fn apply(&self, state: &mut State, update: &peer::UploadUpdate) {
        let mut before = std::mem::take(&mut state.uploads);
        // Only the first upload of a base lists the keyspaces.
        let mut keyspaces: BTreeMap<(&str, u64), &Vec<Bytes>> = BTreeMap::new();
        for request in &update.uploads {
            let base = (request.url.as_str(), request.version);
            let keyspaces = *keyspaces.entry(base).or_insert(&request.keyspaces);
            let id = id_of(request);
            if state.uploads.len() >= UPLOADS_MAX || state.uploads.contains_key(&id) {
                continue;
            }
            let upload = match before.remove(&id) {
                Some(known) if has_same_target(&known.record.request, request) => known,
                replaced => {
                    if let Some(replaced) = replaced {
                        replaced.dropped.cancel();
                    }
                    let request = peer::Upload { keyspaces: keyspaces.clone(), ..request.clone() };
                    self.begin(request, state.newest)
                }
            };
            *upload.mentioned_at.lock() = Instant::now();
            if request.may_upload {
                upload.allowed.cancel();
            }
            state.uploads.insert(id, upload);
        }
        before.values().for_each(|upload| upload.dropped.cancel());
    }

    fn begin(&self, request: peer::Upload, (term, sequence): (u64, u64)) -> Arc<Upload> {
        let parts = &self.env.parts;
        // The tag keeps it apart from a directory that is still being removed.
        let name = format!("{:020}-s{}-{:016x}", request.version, request.shard, self.env.tag());
        let dir = UploadDir::new(parts.engines.fs(), parts.dir.join(name));
        let status = status_of(&request, UploadState::Preparing);
        let (created_ms, is_encrypted) = (parts.clock.now_ms(), !parts.keys.is_empty());
        let record = Record { request, term, sequence, created_ms, is_encrypted };
        spawn(&self.env, record, dir, status)
    }

    /// Checks that the settings allow a URL, then writes and reads the objects that `check` names.
    pub async fn check(&self, check: peer::CheckBucket) -> Result<peer::BucketChecked, String> {
        let key_id = self.env.parts.keys.first_id().unwrap_or_default();
        let checked = peer::BucketChecked { key_id, lacks_key: self.env.parts.lacks_key };
        if check.url.is_empty() {
            return Ok(checked);
        }
        let bucket = self.open(&check.url)?;
        if !check.write.is_empty() {
            let put = bucket.put(&check.write, Bytes::from_static(PROBE));
            put.await.map_err(|error| error.to_string())?;
        }
        if !check.read.is_empty() {
            bucket.get(&check.read, PROBE_BYTES_MAX).await.map_err(|error| match error {
                Error::Missing { object } => format!(
                    "{object} is missing, although another node wrote it: all nodes must reach \
                     the same storage at this URL"
                ),
                error => error.to_string(),
            })?;
        }
        Ok(checked)
    }

    /// Opens a bucket, if `backup.allow` covers its URL.
    pub fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, String> {
        self.env.open(url)
    }

    /// Opens a bucket like [`Uploader::open`], or returns it from an earlier call.
    pub(crate) fn open_kept(&self, url: &str) -> Result<Arc<dyn Bucket>, String> {
        let mut kept = self.kept.lock();
        if let Some(bucket) = kept.get(url) {
            return Ok(bucket.clone());
        }
        let bucket = self.open(url)?;
        if kept.len() >= KEPT_BUCKETS_MAX {
            kept.clear();
        }
        kept.insert(url.to_owned(), bucket.clone());
        Ok(bucket)
    }

    /// Calls a bucket for the controller, if `backup.allow` covers its URL.
    pub(crate) async fn relay(&self, call: peer::BucketCall) -> Result<peer::BucketAnswer, String> {
        let bucket = self.open_kept(&call.url)?;
        self.calls.answer(&*bucket, call).await
    }

    /// Returns the keys of `backup.keys`.
    pub fn keys(&self) -> Keys {
        self.env.parts.keys.clone()
    }

    /// Returns the setting `test.small_deltas`.
    pub(crate) fn has_small_deltas(&self) -> bool {
        self.env.parts.small_deltas
    }

    /// Returns a directory with a checkpoint of an upload or a comparison, or one that cannot be
    /// read. Blocks briefly on disk I/O.
    pub fn remaining_checkpoint(&self) -> Option<PathBuf> {
        find_checkpoint(&self.env.parts.engines.fs(), &self.env.parts.dir)
    }

    /// Creates a hasher that shares the uploads' directory and limits.
    pub(crate) fn hasher(&self) -> Hasher {
        Hasher::new(self.env.clone())
    }

    /// Returns a new random number.
    pub(crate) fn tag(&self) -> u64 {
        self.env.tag()
    }

    /// Returns a new random salt.
    pub fn salt(&self) -> [u8; 32] {
        self.env.salt()
    }
}

fn spawn(env: &Arc<Env>, record: Record, dir: UploadDir, status: UploadStatus) -> Arc<Upload> {
    let upload = Upload::new(env.clone(), record, dir, status);
    env.spawn(lifecycle::run(upload.clone()));
    upload
}

fn id_of(request: &peer::Upload) -> UploadId {
    (request.url.clone(), request.version, request.shard)
}

fn has_same_target(one: &peer::Upload, other: &peer::Upload) -> bool {
    (&one.folder, one.start, one.end) == (&other.folder, other.start, other.end)
}

fn remove_incomplete(dir: &UploadDir) {
    if let Err(error) = dir.remove() {
        let dir = dir.path().display();
        tracing::warn!(%dir, %error, "failed to remove the incomplete checkpoint of a backup");
    }
}

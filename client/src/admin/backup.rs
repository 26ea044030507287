//! Provides the calls that create, list and end backups, record restores, and close and open
//! keyspaces. Every change is idempotent, so the client repeats it on another node.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::{limits, v1};

use super::access::Erasure;
use super::jobs::Job;
use super::operations::OperationId;
use super::{Admin, Effect, KeyspaceState, RpcFuture};
use crate::error::Error;
use crate::pipeline::Pipeline;
use crate::topology::EntityRule;

/// Timeout per node of a call for which the controller waits for all nodes or for a bucket.
const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(45);

/// Handle for backup and restore calls, from [`Admin::backups`]. Cheap to clone.
///
/// Calls that wait for all nodes may take 45 s longer than the operation timeout. Nodes of a
/// release without backups answer [`Unsupported`](crate::ErrorKind::Unsupported).
#[derive(Clone)]
pub struct BackupAdmin {
    admin: Admin,
}

/// What a backup copies, where to, how often, and how long it is kept.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct BackupSettings {
    /// `[a-z0-9_-]{1,64}`.
    pub name: String,
    /// The bucket and prefix, under which the name is a folder. Every node's `backup.allow` must
    /// cover it.
    pub url: String,
    /// Time from the start of one base to that of the next; `None` for a single base.
    pub every: Option<Duration>,
    /// How long bases are kept; `None` if the cluster never prunes.
    pub keep: Option<Duration>,
    /// Months whose first base is kept beyond `keep`.
    pub keep_monthly: u32,
    /// Names of the keyspaces to leave out.
    pub without: Vec<String>,
    /// Whether the cluster also writes deltas, so that every moment after a base can be restored.
    pub continuous: bool,
    /// The name of the ring whose keyspaces it copies; empty means `default`.
    pub ring: String,
    /// Whether an encrypted cluster may begin the backup without a key, or an encrypted backup go on
    /// without one. The cluster does not record this, because a plain backup that exists goes on.
    pub accept_plain: bool,
}

/// How far the deltas of a continuous backup reach.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct DeltaStatus {
    /// The version up to which deltas are in the bucket.
    pub cursor: Option<u64>,
    /// The newest time at which all keyspaces with a change log can be restored, in milliseconds
    /// since 1970. It stands still during a gap.
    pub restorable_ms: Option<u64>,
    /// Names of the keyspaces without a change log, which are only in bases.
    pub unlogged: Vec<String>,
    /// Names of the keyspaces whose changes have a gap until the next base is complete.
    pub gaps: Vec<String>,
    /// Why the latest delta failed; empty if it did not.
    pub error: String,
}

/// A backup that the cluster has recorded. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Backup {
    /// Its settings.
    pub settings: BackupSettings,
    /// Time of its creation.
    pub created_ms: u64,
    /// The running base, or else the latest one.
    pub latest: Option<Job>,
    /// The latest complete base.
    pub complete: Option<Job>,
    /// When the next base is due.
    pub next_ms: Option<u64>,
    /// When `coracle backup verify` last passed, as far as the cluster knows.
    pub verified_ms: Option<u64>,
    /// When the cluster last pruned.
    pub pruned_ms: Option<u64>,
    /// Why the latest pruning failed; empty if it did not.
    pub prune_error: String,
    /// Whether the latest complete base is encrypted.
    pub encrypted: bool,
    /// The time after which it is late, unless another base completes; `None` without a schedule.
    pub late_after_ms: Option<u64>,
    /// Its deltas; `None` unless it is continuous.
    pub deltas: Option<DeltaStatus>,
}

/// A keyspace that a restore fills.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RestoreKeyspace {
    /// Its name in this cluster.
    pub name: String,
    /// The entity rule, which an existing keyspace must have.
    pub entity_rule: EntityRule,
    /// How long old versions stay readable.
    pub history: Duration,
}

/// Request of [`BackupAdmin::begin_restore`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct BeginRestore {
    /// The backup's URL, for display.
    pub url: String,
    /// The version of the base.
    pub version: u64,
    /// Identity of the work: the base, its keyspaces, their new names and the options. At most 64
    /// bytes.
    pub fingerprint: Bytes,
    /// The keyspaces to fill.
    pub keyspaces: Vec<RestoreKeyspace>,
    /// Whether the keyspaces exist and stay open.
    pub in_place: bool,
    /// Random and not 0, and new for each run. Requests name a closed keyspace as `NAME@FENCE`.
    pub fence: u64,
    /// Bytes of keys and values to restore.
    pub bytes_all: u64,
    /// Their size in the bucket, for the check of the disks; 0 means `bytes_all`.
    pub stored_bytes: u64,
    /// Files to restore.
    pub parts_all: u64,
    /// Restore even though the cluster's clock has not reached the version.
    pub lower_versions: bool,
    /// Validate the request without changing anything.
    pub validate_only: bool,
}

/// The ring that a restore fills. The default is `default`, from a backup that names no ring.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RestoreRing {
    /// The ring's name in this cluster.
    pub name: String,
    /// The regions that the backup names. The ring must have no others.
    pub regions: Vec<String>,
    /// Restore even though the ring has other regions.
    pub accept_abroad: bool,
}

/// Result of [`BackupAdmin::begin_restore`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct RestoreBegun {
    /// The restore. With `validate_only`, the unfinished one that would be continued, if any.
    pub job: Option<Job>,
    /// The position that an earlier run recorded; empty if there is none.
    pub position: Bytes,
    /// The keyspaces, in the order of the request; empty with `validate_only`.
    pub keyspaces: Vec<KeyspaceState>,
}

/// How a restore goes on.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum RestoreStep {
    /// It continues. Without such a report for 30 s, the job shows as paused.
    #[default]
    Progress,
    /// Every record was written and read back: its keyspaces open.
    Finish,
    /// It stops for now. Its keyspaces stay closed, and another run can continue it.
    Pause,
    /// It has written nothing and ends: its keyspaces become what they were before.
    Abandon,
}

/// Request of [`BackupAdmin::update_restore`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct UpdateRestore {
    /// The job's id.
    pub id: OperationId,
    /// The fence of this run.
    pub fence: u64,
    /// The step.
    pub step: RestoreStep,
    /// Where another run would continue, in the caller's encoding. At most 4 KiB; empty keeps the
    /// recorded one.
    pub position: Bytes,
    /// Bytes of keys and values done.
    pub bytes_done: u64,
    /// Records done.
    pub records_done: u64,
    /// Files done.
    pub parts_done: u64,
    /// Why it pauses or ends. At most 1 KiB.
    pub message: String,
    /// Erasures from the backup for the cluster to record, by the names of their keyspaces here.
    pub erasures: Vec<Erasure>,
}

impl Admin {
    /// Returns the handle for backups, restores and closed keyspaces.
    pub fn backups(&self) -> BackupAdmin {
        BackupAdmin { admin: self.clone() }
    }
}

impl BackupAdmin {
    /// Records a backup and starts a base in the background, which is the result's `latest` job. It
    /// will hold every write that was acknowledged before this call. If the backup exists with the
    /// same URL, its settings are replaced. Waits for all nodes.
    pub async fn create(&self, settings: &BackupSettings) -> Result<Backup, Error> {
        let ring = self.admin.ring_field(&settings.ring).await?;
        let request = v1::CreateBackupRequest {
            settings: Some(v1::BackupSettings { ring, ..settings.to_wire() }),
            // From the client's generator, which a simulation seeds.
            request: self.admin.driver.watcher.random_bits().max(1),
            sets_continuous: true,
            accept_plain: settings.accept_plain,
        };
        let response = self.on_all_nodes(Effect::IdempotentChange, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().backup().create_backup(request).await }
        });
        Ok(Backup::from_wire(response.await?.backup.unwrap_or_default()))
    }

    /// Lists the recorded backups by name.
    pub async fn list(&self) -> Result<Vec<Backup>, Error> {
        let admin = &self.admin;
        let response = admin.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().backup().list_backups(v1::ListBackupsRequest {}).await
        });
        Ok(response.await?.backups.into_iter().map(Backup::from_wire).collect())
    }

    /// Cancels a backup's running base and removes its record; the bucket keeps its objects.
    /// Returns the backup as it was, or `None` if there is none or an earlier attempt removed it.
    pub async fn end(&self, name: &str) -> Result<Option<Backup>, Error> {
        let response =
            self.admin.call_any(Effect::IdempotentChange, |node: Arc<Pipeline>| async move {
                let request = v1::EndBackupRequest { name: name.to_owned() };
                node.connection().backup().end_backup(request).await
            });
        Ok(response.await?.backup.map(Backup::from_wire))
    }

    /// Records a restore and closes its keyspaces, creating those that are missing. Continues an
    /// unfinished restore with the same fingerprint under the new fence. Waits for all nodes; this
    /// client's map may show the keyspaces a moment later.
    pub async fn begin_restore(&self, begin: &BeginRestore) -> Result<RestoreBegun, Error> {
        self.begin_restore_in(&RestoreRing::default(), begin).await
    }

    /// Like [`BackupAdmin::begin_restore`], into the keyspaces of a ring.
    pub async fn begin_restore_in(
        &self,
        ring: &RestoreRing,
        begin: &BeginRestore,
    ) -> Result<RestoreBegun, Error> {
        let request = v1::BeginRestoreRequest {
            ring: self.admin.ring_field(&ring.name).await?,
            regions: ring.regions.clone(),
            accept_abroad: ring.accept_abroad,
            ..begin.to_wire()
        };
        let effect = if begin.validate_only { Effect::Read } else { Effect::IdempotentChange };
        let response = self.on_all_nodes(effect, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().backup().begin_restore(request).await }
        });
        let v1::BeginRestoreResponse { job, position, keyspaces } = response.await?;
        let table = self.admin.table_for(&keyspaces).await;
        let states = keyspaces.iter().map(|keyspace| KeyspaceState::from_wire(keyspace, &table));
        let keyspaces = states.collect::<Result<_, _>>()?;
        Ok(RestoreBegun { job: job.map(Job::from_wire), position, keyspaces })
    }

    /// Records the progress or the end of a restore. Fails with
    /// [`Conflict`](crate::ErrorKind::Conflict) if it was cancelled or has a newer fence. A step
    /// that opens keyspaces waits for all nodes.
    pub async fn update_restore(&self, update: &UpdateRestore) -> Result<Job, Error> {
        let request = update.to_wire();
        let call = |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().backup().update_restore(request).await }
        };
        let response = match update.step {
            RestoreStep::Progress | RestoreStep::Pause => {
                self.admin.call_any(Effect::IdempotentChange, call).await?
            }
            RestoreStep::Finish | RestoreStep::Abandon => {
                self.on_all_nodes(Effect::IdempotentChange, call).await?
            }
        };
        Ok(Job::from_wire(response.job.unwrap_or_default()))
    }

    /// Closes a keyspace to all requests, or opens it. Opening cancels a restore into it. Waits for
    /// all nodes.
    pub async fn set_closed(&self, keyspace: &str, closed: bool) -> Result<KeyspaceState, Error> {
        limits::check_keyspace_name(keyspace)?;
        let request = v1::SetKeyspaceClosedRequest { name: keyspace.to_owned(), closed };
        let response = self.on_all_nodes(Effect::IdempotentChange, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().backup().set_keyspace_closed(request).await }
        });
        self.admin.state_of(response.await?.keyspace.unwrap_or_default()).await
    }

    /// Fetches the access policy as the API's message, to compare it with that of a backup.
    /// [`Admin::access`] is for all other uses.
    pub async fn policy_message(&self) -> Result<v1::Policy, Error> {
        let admin = &self.admin;
        let response = admin.call_any(Effect::Read, |node: Arc<Pipeline>| async move {
            node.connection().access().get_policy(v1::GetPolicyRequest {}).await
        });
        Ok(response.await?.policy.unwrap_or_default())
    }

    /// Adds an entry of a backup's access policy, and returns the cluster's warnings. It takes the
    /// API's message, so that every field arrives, the hash of a token too. Waits for all nodes.
    pub async fn restore_policy(&self, change: &Change) -> Result<Vec<String>, Error> {
        let request = v1::ChangePolicyRequest { change: Some(change.clone()) };
        let response = self.on_all_nodes(Effect::IdempotentChange, |node: Arc<Pipeline>| {
            let request = request.clone();
            async move { node.connection().access().change_policy(request).await }
        });
        Ok(response.await?.warnings)
    }

    /// Sends a request that the controller answers after it has heard from the other nodes.
    async fn on_all_nodes<T: Any + Send, F: RpcFuture<T>>(
        &self,
        effect: Effect,
        call: impl Fn(Arc<Pipeline>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        // A silent node would hold the request for the whole of the long timeout.
        let candidates = self.admin.responsive_first().await;
        let timeout = self.admin.timeout() + ALL_NODES_TIMEOUT;
        self.admin.call_in_turn(&candidates, timeout, ALL_NODES_TIMEOUT, effect, call).await
    }
}

impl BackupSettings {
    /// Returns the settings of a single base of all keyspaces, which is never pruned.
    pub fn new(name: impl Into<String>, url: impl Into<String>) -> BackupSettings {
        BackupSettings { name: name.into(), url: url.into(), ..BackupSettings::default() }
    }

    fn to_wire(&self) -> v1::BackupSettings {
        // On the wire, 0 means none.
        let optional_ms = |span: Option<Duration>| span.map_or(0, |span| millis(span).max(1));
        v1::BackupSettings {
            name: self.name.clone(),
            url: self.url.clone(),
            every_ms: optional_ms(self.every),
            keep_ms: optional_ms(self.keep),
            keep_monthly: self.keep_monthly,
            without: self.without.clone(),
            continuous: self.continuous,
            ring: self.ring.clone(),
        }
    }

    fn from_wire(settings: v1::BackupSettings) -> BackupSettings {
        BackupSettings {
            name: settings.name,
            url: settings.url,
            every: non_zero(settings.every_ms).map(Duration::from_millis),
            keep: non_zero(settings.keep_ms).map(Duration::from_millis),
            keep_monthly: settings.keep_monthly,
            without: settings.without,
            continuous: settings.continuous,
            ring: settings.ring,
            accept_plain: false,
        }
    }
}

impl Backup {
    /// Returns the URL that holds the bases: that of the settings, followed by the name.
    pub fn url(&self) -> String {
        format!("{}/{}", self.settings.url.trim_end_matches('/'), self.settings.name)
    }

    fn from_wire(backup: v1::Backup) -> Backup {
        Backup {
            settings: BackupSettings::from_wire(backup.settings.unwrap_or_default()),
            created_ms: backup.created_ms,
            latest: backup.latest.map(Job::from_wire),
            complete: backup.complete.map(Job::from_wire),
            next_ms: non_zero(backup.next_ms),
            verified_ms: non_zero(backup.verified_ms),
            pruned_ms: non_zero(backup.pruned_ms),
            prune_error: backup.prune_error,
            encrypted: backup.encrypted,
            late_after_ms: non_zero(backup.late_after_ms),
            deltas: backup.deltas.map(|deltas| DeltaStatus {
                cursor: non_zero(deltas.cursor),
                restorable_ms: non_zero(deltas.restorable_ms),
                unlogged: deltas.unlogged,
                gaps: deltas.gaps,
                error: deltas.error,
            }),
        }
    }
}

impl BeginRestore {
    fn to_wire(&self) -> v1::BeginRestoreRequest {
        let keyspace = |keyspace: &RestoreKeyspace| v1::Keyspace {
            name: keyspace.name.clone(),
            entity_rule: Some(keyspace.entity_rule.into()),
            history_ms: millis(keyspace.history),
            ..v1::Keyspace::default()
        };
        v1::BeginRestoreRequest {
            url: self.url.clone(),
            version: self.version,
            fingerprint: self.fingerprint.clone(),
            keyspaces: self.keyspaces.iter().map(keyspace).collect(),
            in_place: self.in_place,
            fence: self.fence,
            bytes_all: self.bytes_all,
            stored_bytes: self.stored_bytes,
            parts_all: self.parts_all,
            lower_versions: self.lower_versions,
            validate_only: self.validate_only,
            ..Default::default()
        }
    }
}

impl UpdateRestore {
    fn to_wire(&self) -> v1::UpdateRestoreRequest {
        let step = match self.step {
            RestoreStep::Progress => v1::RestoreStep::Progress,
            RestoreStep::Finish => v1::RestoreStep::Finish,
            RestoreStep::Pause => v1::RestoreStep::Pause,
            RestoreStep::Abandon => v1::RestoreStep::Abandon,
        };
        v1::UpdateRestoreRequest {
            id: self.id.0,
            fence: self.fence,
            step: step.into(),
            position: self.position.clone(),
            bytes_done: self.bytes_done,
            records_done: self.records_done,
            parts_done: self.parts_done,
            message: self.message.clone(),
            erasures: self.erasures.iter().map(Erasure::to_wire).collect(),
        }
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn non_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_and_a_zero_interval_is_not_taken_for_none() {
        let mut settings = BackupSettings::new("main", "s3://b/prod/");
        assert_eq!(BackupSettings::from_wire(settings.to_wire()), settings);
        settings.every = Some(Duration::from_secs(60));
        settings.keep = Some(Duration::from_secs(600));
        settings.keep_monthly = 3;
        settings.continuous = true;
        settings.without = vec!["cache".to_owned()];
        assert_eq!(BackupSettings::from_wire(settings.to_wire()), settings);
        settings.every = Some(Duration::ZERO);
        assert_eq!(settings.to_wire().every_ms, 1);
        assert_eq!(Backup { settings, ..Backup::default() }.url(), "s3://b/prod/main");
    }
}

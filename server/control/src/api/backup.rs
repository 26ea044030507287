//! Passes requests about backups and restores to the controller and dispatches them there. Also
//! lists and cancels their jobs.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::backup_call::Kind as Call;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use coracle_server_planner::record_set::RecordsError;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;
use v1::{OperationControl, OperationState};

use crate::controller::Controller;
use crate::reply::{decode, unknown_request};

/// Time to ask for the cursor of continuous backups. Beyond it, the holds stay for another round.
const CURSOR_TIMEOUT: Duration = Duration::from_secs(2);

impl Controller {
    /// Returns the version above which continuous backups need the changes; `None` if there is no
    /// such backup. Callable on any node.
    pub async fn backup_cursor(&self) -> Result<Option<u64>, Fault> {
        let call = peer::BackupCall { kind: Some(Call::Cursor(true)), ..Default::default() };
        let deadline = Instant::now() + self.host.timing().stretch(CURSOR_TIMEOUT, 3);
        let cursor: peer::BackupCursor = self.backup_call(call, deadline).await?;
        Ok((cursor.version != 0).then_some(cursor.version))
    }

    /// Sends a request to the controller. Callable on any node.
    pub async fn backup_call<A: Message + Default>(
        &self,
        call: peer::BackupCall,
        deadline: Instant,
    ) -> Result<A, Fault> {
        let call = peer::BackupCall { received_ms: self.records.checked_now_ms(), ..call };
        self.call_controller(Kind::BackupCall(call), deadline).await
    }

    /// Answers a request on the controller. Boxed, because its future is large.
    pub(crate) fn handle_backup_call(
        &self,
        call: peer::BackupCall,
    ) -> BoxFuture<'_, Result<Bytes, Fault>> {
        async move { self.dispatch_backup_call(call).await.map(Bytes::from) }.boxed()
    }

    async fn dispatch_backup_call(&self, mut call: peer::BackupCall) -> Result<Vec<u8>, Fault> {
        if !self.leads_meta() && !matches!(call.kind, Some(Call::RenewHolds(_))) {
            return Err(RecordsError::NotLeader.into());
        }
        let kind = call.kind.take().ok_or_else(unknown_request)?;
        Ok(match kind {
            Call::Create(body) => self.backup.create_backup(decode(body)?).await?.encode_to_vec(),
            Call::List(_) => self.backup.list_backups().await?.encode_to_vec(),
            Call::End(body) => self.backup.end_backup(decode(body)?).await?.encode_to_vec(),
            Call::Cursor(_) => self.backup.lowest_cursor().await?.encode_to_vec(),
            Call::RenewHolds(map) => self.backup.renew_holds(map).await.map(|()| Vec::new())?,
            Call::BeginRestore(body) => {
                self.restore.begin_restore(decode(body)?, &call).await?.encode_to_vec()
            }
            Call::UpdateRestore(body) => {
                self.restore.update_restore(decode(body)?, &call).await?.encode_to_vec()
            }
            Call::Look(_) => self.answer_look()?,
            Call::GetStandby(_) => self.get_standby().await?.encode_to_vec(),
            Call::ChangeStandby(body) => {
                Box::pin(self.change_standby(decode(body)?)).await?.encode_to_vec()
            }
            Call::SetClosed(body) => {
                self.restore.set_keyspace_closed(decode(body)?, &call).await?.encode_to_vec()
            }
        })
    }

    /// Lists the job with this id, or for 0 all jobs, newest first.
    pub(crate) async fn jobs(&self, id: u64) -> Result<Vec<v1::Job>, Fault> {
        let mut jobs = self.records.restore_jobs().await?;
        jobs.extend(self.backup.backup_jobs().await?);
        jobs.retain(|job| id == 0 || job.id == id);
        jobs.sort_by_key(|job| std::cmp::Reverse(job.id));
        Ok(jobs)
    }

    /// Applies a control action to a job. Returns `None` if the id names none; 0 never does.
    pub(super) async fn control_job(
        &self,
        request: &v1::ControlOperationRequest,
    ) -> Result<Option<v1::Job>, Fault> {
        if request.id == 0 {
            return Ok(None);
        }
        let Some(job) = self.jobs(request.id).await?.pop() else { return Ok(None) };
        check_control(&job, request.control())?;
        let cancelled = match job.kind() {
            v1::JobKind::Backup => self.backup.cancel_backup_job(job.id).await?,
            _ => self.restore.cancel_restore_job(job.id).await?,
        };
        // A job that is cancelled already counts as success: this may be a retry.
        let cancelled = cancelled.unwrap_or(job);
        if cancelled.state() != OperationState::Cancelled {
            return Err(Fault::new(
                Reason::Conflict,
                format!("operation {} has ended", request.id),
            ));
        }
        Ok(Some(cancelled))
    }
}

/// Refuses every action on a job but its cancellation.
fn check_control(job: &v1::Job, control: OperationControl) -> Result<(), Fault> {
    let id = job.id;
    let message = match (control, job.kind()) {
        (OperationControl::Cancel, _) => return Ok(()),
        (OperationControl::Unspecified, _) => {
            return Err(Fault::new(Reason::InvalidArgument, "no control action given"));
        }
        (_, v1::JobKind::Backup) => format!(
            "operation {id} is a backup, which can only be cancelled: coracle operation cancel {id}"
        ),
        _ => format!(
            "operation {id} is a restore, which can only be cancelled: coracle operation cancel \
             {id}. To pause or resume it, stop coracle restore or run it again"
        ),
    };
    Err(Fault::new(Reason::Conflict, message))
}

//! Dispatches requests about backups, restores and standbys, and cancels their jobs.

use bytes::Bytes;
use coracle_proto::peer::backup_call::Kind as Call;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::{peer, v1};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;
use v1::{OperationControl, OperationState};

use crate::api::Api;
use crate::reply::{decode, unknown_request};

impl Api<'_> {
    /// Answers a request. Boxed, because its future is large.
    pub(crate) fn handle_backup_call(
        &self,
        call: peer::BackupCall,
    ) -> BoxFuture<'_, Result<Bytes, Fault>> {
        async move { self.dispatch_backup_call(call).await.map(Bytes::from) }.boxed()
    }

    async fn dispatch_backup_call(&self, mut call: peer::BackupCall) -> Result<Vec<u8>, Fault> {
        let (backup, restore) = (&self.controller.backup, &self.controller.restore);
        let kind = call.kind.take().ok_or_else(unknown_request)?;
        Ok(match kind {
            Call::Create(body) => backup.create_backup(decode(body)?).await?.encode_to_vec(),
            Call::List(_) => backup.list_backups().await?.encode_to_vec(),
            Call::End(body) => backup.end_backup(decode(body)?).await?.encode_to_vec(),
            Call::Cursor(_) => backup.lowest_cursor(call.ring).await?.encode_to_vec(),
            Call::RenewHolds(_) => return Err(unknown_request()),
            Call::BeginRestore(body) => {
                restore.begin_restore(decode(body)?, &call).await?.encode_to_vec()
            }
            Call::UpdateRestore(body) => {
                restore.update_restore(decode(body)?, &call).await?.encode_to_vec()
            }
            Call::Look(_) => self.answer_look()?,
            Call::GetStandby(_) => self.get_standby().await?.encode_to_vec(),
            Call::ChangeStandby(body) => {
                Box::pin(self.change_standby(decode(body)?)).await?.encode_to_vec()
            }
            Call::SetClosed(body) => {
                restore.set_keyspace_closed(decode(body)?, &call).await?.encode_to_vec()
            }
        })
    }

    /// Applies a control action to a job. Returns `None` if the id names none; 0 never does.
    pub(super) async fn control_job(
        &self,
        request: &v1::ControlOperationRequest,
    ) -> Result<Option<v1::Job>, Fault> {
        if request.id == 0 {
            return Ok(None);
        }
        let Some(job) = self.controller.jobs(request.id).await?.pop() else { return Ok(None) };
        check_control(&job, request.control())?;
        let cancelled = match job.kind() {
            v1::JobKind::Backup => self.controller.backup.cancel_backup_job(job.id).await?,
            _ => self.controller.restore.cancel_restore_job(job.id).await?,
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

//! Runs one upload, from making its checkpoint to removing its directory.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::{UploadState, UploadStatus};
use coracle_raft::error::GroupError;
use coracle_raft::types::ShardId;
use tokio::time::Instant;

use super::directory::UploadDir;
use super::retention::{self, RESULT_SILENCE_MAX};
use super::transfer;
use super::upload::{Upload, status_of};

/// Time for the local replica to start and apply the index. It leaves most of the version's minute
/// for the checkpoint itself.
const REPLICA_WAIT: Duration = Duration::from_secs(15);
/// Wait before looking for the replica again.
const REPLICA_POLL: Duration = Duration::from_millis(100);
/// Interval between checks of a checkpoint's age and of the disk.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Continues from the upload's state until it fails or the controller drops it.
pub(super) async fn run(upload: Arc<Upload>) {
    // Preparing is not interrupted: its checkpoint would appear after the removal.
    let prepared = match upload.state() {
        UploadState::Preparing => prepare(&upload).await,
        _ => Ok(()),
    };
    let failure = match prepared {
        Ok(()) => upload.dropped.run_until_cancelled(serve(&upload)).await.and_then(Result::err),
        Err(why) => Some(why),
    };
    if let Some(message) = failure.filter(|_| !upload.dropped.is_cancelled()) {
        let request = &upload.record.request;
        let (shard, version) = (request.shard, request.version);
        tracing::warn!(shard, version, why = message, "the upload of a shard has failed");
        *upload.status.lock() = UploadStatus { message, ..status_of(request, UploadState::Failed) };
    }
    upload.remove(UploadDir::remove).await;
}

/// Makes the checkpoint, checks it, and records the upload.
async fn prepare(upload: &Upload) -> Result<(), String> {
    upload.env.open(&upload.record.request.url)?;
    check_space(upload)?;
    upload.with_dir(UploadDir::create).await?;
    make_checkpoint(upload).await?;
    let slot = upload.env.check_slots.acquire().await;
    let (reader, record) = (upload.open_checkpoint().await?, upload.record.clone());
    let commit = move |dir: &UploadDir| {
        drop(reader);
        dir.write_record(&record)?;
        dir.store_bytes()
    };
    let checkpoint_bytes = upload.with_dir(commit).await?;
    drop(slot);
    let mut status = upload.status.lock();
    status.checkpoint_bytes = checkpoint_bytes;
    status.set_state(UploadState::Uploading);
    Ok(())
}

/// Makes a checkpoint of the local replica once it has applied the upload's index.
async fn make_checkpoint(upload: &Upload) -> Result<(), String> {
    let (env, request) = (&upload.env, &upload.record.request);
    let (shard, deadline) = (ShardId(request.shard), Instant::now() + REPLICA_WAIT);
    let group = loop {
        // A split may be about to create the replica, or a repair to replace it.
        let why = match env.parts.host.group(shard) {
            None => "the node has no running replica of the shard",
            Some(group) => {
                let applied = group.wait_for_index(request.index, deadline);
                match upload.dropped.run_until_cancelled(applied).await {
                    Some(Ok(())) => break group,
                    Some(Err(GroupError::TooStale)) => "the replica is too far behind its leader",
                    Some(Err(_)) | None => "the replica has stopped",
                }
            }
        };
        if Instant::now() >= deadline || upload.dropped.is_cancelled() {
            return Err(why.to_owned());
        }
        tokio::time::sleep(REPLICA_POLL).await;
    };
    if group.is_suspect() {
        return Err("the replica's state is damaged, or differs from the others".to_owned());
    }
    let _slot = env.checkpoint_slots.acquire().await;
    // Otherwise the next attempt's checkpoints would wait for those of an ended one.
    if upload.dropped.is_cancelled() {
        return Err("the upload was dropped".to_owned());
    }
    let made = group.checkpoint(upload.dir.store()).await;
    made.map_err(|error| format!("cannot make a checkpoint: {error}"))
}

/// Transfers the checkpoint and keeps the result. Returns only to fail the upload.
async fn serve(upload: &Upload) -> Result<!, String> {
    if upload.state() != UploadState::Done {
        let done = tokio::select! {
            biased;
            failed = watch_checkpoint(upload) => return failed,
            done = transfer::run(upload) => done?,
        };
        let result = done.clone();
        if let Err(error) = upload.with_dir(move |dir| dir.write_result(&result)).await {
            // The files are in the bucket. Only a restart would lose the result.
            tracing::warn!(error, "failed to store the result of an upload");
        }
        *upload.status.lock() = done;
    }
    upload.remove(UploadDir::remove_checkpoint).await;
    while upload.silence() < RESULT_SILENCE_MAX {
        tokio::time::sleep(RESULT_SILENCE_MAX.saturating_sub(upload.silence())).await;
    }
    Err("no controller has asked for the upload's result for a day".to_owned())
}

/// Fails once the checkpoint must go.
async fn watch_checkpoint(upload: &Upload) -> Result<!, String> {
    let parts = &upload.env.parts;
    // Only the time before this call depends on the wall clock, which may jump.
    let earlier_ms = parts.clock.now_ms().saturating_sub(upload.record.created_ms);
    let (earlier, began) = (Duration::from_millis(earlier_ms), Instant::now());
    loop {
        check_space(upload)?;
        let age = earlier + began.elapsed();
        if let Some(why) = retention::is_outdated(age, upload.silence(), parts.forget_after) {
            return Err(why);
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

fn check_space(upload: &Upload) -> Result<(), String> {
    let parts = &upload.env.parts;
    let space = (parts.disk_space)();
    space.and_then(|space| retention::lacks_space(space, parts.reserve_bytes)).map_or(Ok(()), Err)
}

//! Copies a checkpoint to the bucket: data files, then their list. It builds the next file while
//! the bucket takes the previous one, and records each file that is stored.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::data::FileWriter;
use coracle_backup::manifest::{ArcEntry, FileEntry, FileList, ObjectRef};
use coracle_backup::{Bucket, Error, layout, object};
use coracle_proto::peer::{UploadState, UploadStatus};
use coracle_raft::arc_reader::{ArcReader, ResumeKey};
use coracle_raft::clock::HybridTime;
use futures_util::future::try_join;

use super::directory::Step;
use super::upload::Upload;

/// Stored bytes that one background job reads and compresses: a millisecond or two of work.
const SLICE_BYTES: u64 = 256 << 10;
/// Bytes after which that job yields the processor. Despite its low priority, the scheduler would
/// let it finish its time slice while a request waits.
const YIELD_BYTES: usize = 32 << 10;
/// Wait after the first failed put. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// Longest wait between puts, and so the longest delay after an outage of the bucket.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A data file that is not yet in the bucket.
struct SealedFile {
    number: u32,
    bytes: Bytes,
    step: Step,
}

/// An open checkpoint, and the key at which reading continues; `None` at the end.
struct Source {
    reader: ArcReader,
    next: Option<ResumeKey>,
}

/// The work of one background job.
#[derive(Default)]
struct Slice {
    /// Stored bytes, including old versions.
    bytes_read: u64,
    /// Bytes of the keys and values that went into the file.
    bytes_added: u64,
}

/// One process's part of an upload.
struct Transfer<'a> {
    upload: &'a Upload,
    bucket: Arc<dyn Bucket>,
    key_id: String,
    /// Part of each name. An earlier process may have stored a file that it did not record.
    tag: u64,
}

/// Uploads what is missing, once the controller allows it. Returns the final status.
pub(super) async fn run(upload: &Upload) -> Result<UploadStatus, String> {
    let (env, request) = (&upload.env, &upload.record.request);
    let key_id = env.parts.keys.first_id().unwrap_or_default();
    if upload.record.is_encrypted && key_id.is_empty() {
        return Err("the node has restarted without a key: check its backup.keys".to_owned());
    }
    let transfer = Transfer { upload, bucket: env.open(&request.url)?, key_id, tag: env.tag() };
    let key_id = transfer.key_id.clone();
    let recovered =
        upload.with_dir(move |dir| Ok((dir.store_bytes()?, dir.recover_steps(&key_id)?)));
    let (checkpoint_bytes, steps) = recovered.await?;
    upload.status.lock().checkpoint_bytes = checkpoint_bytes;
    let next = steps.last().map_or(Some(ResumeKey::default()), |step| {
        step.next.clone().map(|(keyspace, key)| ResumeKey { keyspace, key })
    });
    let mut files: Vec<FileEntry> = steps.into_iter().map(|step| step.file).collect();
    files.iter().for_each(|file| transfer.count(file));
    upload.status.lock().bytes = files.iter().map(FileEntry::bytes).sum();
    upload.allowed.cancelled().await;
    let _turn = env.turn(&request.url).await;
    let source = Source { reader: upload.open_checkpoint().await?, next };
    let (mut source, mut sealed) = transfer.build(source, files.len()).await?;
    while let Some(file) = sealed {
        let building = transfer.build(source, files.len() + 1);
        let (built, stored) = try_join(building, transfer.store(file)).await?;
        (source, sealed) = built;
        files.push(stored);
    }
    transfer.finish(source, FileList { files }).await
}

impl Transfer<'_> {
    /// Builds the file with this number; `None` if no key is left.
    async fn build(
        &self,
        mut source: Source,
        number: usize,
    ) -> Result<(Source, Option<SealedFile>), String> {
        let (env, request) = (&self.upload.env, &self.upload.record.request);
        let number = u32::try_from(number).map_err(|_| "the arc has too many files")?;
        let name = layout::data_file(&request.folder, request.shard, self.tag, number);
        let mut writer = FileWriter::new(name, &env.parts.keys, env.salt());
        while source.next.is_some() && !writer.is_full() {
            let job = move || {
                let slice = source.read_slice(&mut writer)?;
                Ok((source, writer, slice))
            };
            let slice;
            (source, writer, slice) = env.background(job).await?;
            // At a low rate, a file takes long. Progress must not wait for it.
            self.upload.status.lock().bytes += slice.bytes_added;
            env.pacer.pay(slice.bytes_read).await;
        }
        if writer.is_empty() {
            return Ok((source, None));
        }
        let (bytes, file) = env.background(move || Ok(writer.finish())).await?;
        let next = source.next.clone().map(|next| (next.keyspace, next.key));
        let step = Step { key_id: self.key_id.clone(), file, next };
        Ok((source, Some(SealedFile { number, bytes, step })))
    }

    /// Puts a data file, and only then records it.
    async fn store(&self, file: SealedFile) -> Result<FileEntry, String> {
        let (SealedFile { number, bytes, mut step }, request) = (file, &self.upload.record.request);
        let name = |tag| layout::data_file(&request.folder, request.shard, tag, number);
        step.file.object = self.put(step.file.object, bytes, name).await?;
        let record = self.upload.with_dir(move |dir| dir.append_step(&step).map(|()| step.file));
        let file = record.await?;
        self.count(&file);
        Ok(file)
    }

    fn count(&self, file: &FileEntry) {
        let mut status = self.upload.status.lock();
        status.records += file.records();
        status.stored_bytes += file.object.size;
    }

    /// Closes the checkpoint and puts the file list.
    async fn finish(&self, source: Source, files: FileList) -> Result<UploadStatus, String> {
        let (env, request) = (&self.upload.env, &self.upload.record.request);
        let (shard, start, end) = (request.shard, request.start, request.end);
        let name = |tag| layout::file_list(&request.folder, shard, tag);
        let (first_name, keys, salt) = (name(self.tag), env.parts.keys.clone(), env.salt());
        let seal = move || {
            drop(source);
            let (bytes, list) = files.seal(&first_name, &keys, salt);
            Ok((bytes, list, files))
        };
        let (bytes, list, files) = env.background(seal).await?;
        let arc = ArcEntry::new(shard, start, end, self.put(list, bytes, name).await?, &files);
        let progress = self.upload.status.lock().clone();
        Ok(UploadStatus {
            state: UploadState::Done.into(),
            stored_bytes: arc.stored_bytes,
            arc: arc.to_json(),
            ..progress
        })
    }

    /// Puts an object, retrying without end, and returns it as it was stored. Refused credentials
    /// are retried too: the checkpoint stays usable while an operator corrects them.
    ///
    /// A refusal may also mean that a write-once bucket has the object from a put whose answer was
    /// lost. A node that may not read cannot tell, so it goes on with the `name` of a new tag.
    async fn put(
        &self,
        mut object: ObjectRef,
        mut bytes: Bytes,
        name: impl Fn(u64) -> String,
    ) -> Result<ObjectRef, String> {
        let (status, env) = (&self.upload.status, &self.upload.env);
        let mut backoff = BACKOFF_MIN;
        while let Err(error) = self.bucket.put(&object.name, bytes.clone()).await {
            if let Error::Invalid(why) = error {
                return Err(why);
            }
            tracing::warn!(%error, retry_in = ?backoff, "failed to upload a backup's file");
            env.parts.metrics.backup_upload_failures.inc();
            status.lock().message = error.to_string();
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
            if matches!(error, Error::Denied { .. }) {
                (object, bytes) = self.rename(object.name, bytes, name(env.tag())).await?;
            }
        }
        env.parts.metrics.backup_uploaded_bytes.inc_by(bytes.len() as u64);
        status.lock().message.clear();
        Ok(object)
    }

    async fn rename(
        &self,
        name: String,
        bytes: Bytes,
        new_name: String,
    ) -> Result<(ObjectRef, Bytes), String> {
        let env = &self.upload.env;
        let (keys, salt) = (env.parts.keys.clone(), env.salt());
        let job = move || {
            let renamed = object::rename(bytes, &name, &new_name, &keys, salt);
            let renamed = renamed.map_err(|error| error.to_string())?;
            Ok((ObjectRef::new(new_name, &renamed), renamed))
        };
        env.background(job).await
    }
}

impl Source {
    /// Adds the next keys to a file. Blocks.
    fn read_slice(&mut self, writer: &mut FileWriter) -> Result<Slice, String> {
        let Some(from) = &self.next else { return Ok(Slice::default()) };
        let (mut added, mut yielded_at) = (0, 0);
        let slice = self.reader.read(from, SLICE_BYTES, |live| {
            let expires_at_ms = HybridTime(live.expires_at_version).ms();
            writer.push(live.keyspace, live.key, live.value, live.version, expires_at_ms);
            added += live.key.len() + live.value.len();
            if added - yielded_at >= YIELD_BYTES {
                yielded_at = added;
                std::thread::yield_now();
            }
            if writer.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let slice = slice.map_err(|error| error.to_string())?;
        self.next = slice.next;
        Ok(Slice { bytes_read: slice.bytes_read, bytes_added: added as u64 })
    }
}

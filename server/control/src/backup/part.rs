//! Writes one part of a delta, on the controller or on the node that it asks.
//!
//! The changes stream into change files, of which one is put while the next is built. A part thus
//! holds two files and a few pages in memory. While the bucket is away, it waits and reads no more.
//! Its files have a new tag, and mean nothing until the controller lists them in a delta.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::delta::{self, Change, ChangeFile, ChangeWriter};
use coracle_backup::{Bucket, Error, layout};
use coracle_proto::peer;
use coracle_proto::reason::{Fault, Reason};
use coracle_storage_env::exec::Exec;
use futures_util::future::{join_all, try_join};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::feed::ChangeFeed;
use super::places::{PAGES_MAX, Places};
use super::span::Tally;
use crate::node_backup::Uploader;

/// Parts of one delta that a node writes at a time, each on one core.
pub(super) const NODE_PARTS_MAX: usize = 4;
/// Backups whose parts a node writes at a time for the controller: as many as may be continuous
/// in a ring. Beyond their parts it refuses, and the controller repeats the part elsewhere.
const BACKUPS_MAX: usize = 2;
/// Pause after a failed round or put.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Time in which a node must put each file for the controller: a full one at about 1 MiB/s. Beyond
/// it the part fails, so that a node that is cut off from the bucket delays the delta little.
const PUT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for deleting files that no delta will list. Pruning takes those that remain.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// What one or more parts have written.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// The files, which are in the bucket. A key's changes ascend through them.
    pub(super) files: Vec<ChangeFile>,
    /// The encoded changes, if they were too few for a file.
    pub(super) inline: Vec<u8>,
    /// If it is too large, changes are missing.
    pub(super) tally: Tally,
    /// The keyspaces of which a shard has dropped changes.
    pub(super) gone: BTreeSet<u32>,
    /// See [`peer::PartWritten::quiet_upto`].
    pub(super) quiet_upto: u64,
}

impl Written {
    /// Decodes another node's answer.
    pub(super) fn from_proto(answer: peer::PartWritten) -> Result<Written, Error> {
        let peer::PartWritten { files, bytes, samples, gone, quiet_upto } = answer;
        Ok(Written {
            files: files.iter().map(|it| ChangeFile::from_json(it)).collect::<Result<_, _>>()?,
            inline: Vec::new(),
            tally: Tally { bytes, samples, unsampled_bytes: 0 },
            gone: gone.into_iter().collect(),
            quiet_upto,
        })
    }

    /// Adds another part. Only a delta's sole part is inline or searches.
    pub(super) fn add(&mut self, other: Written) {
        self.files.extend(other.files);
        self.inline.extend(other.inline);
        self.tally.add(other.tally);
        self.gone.extend(other.gone);
        self.quiet_upto = other.quiet_upto;
    }
}

/// A node's side of the parts that the controller sends to it.
pub(crate) struct PartServer {
    uploader: Arc<Uploader>,
    exec: Arc<dyn Exec>,
    running: Semaphore,
}

impl PartServer {
    pub(crate) fn new(uploader: Arc<Uploader>, exec: Arc<dyn Exec>) -> PartServer {
        let running = Semaphore::new(BACKUPS_MAX * NODE_PARTS_MAX);
        PartServer { uploader, exec, running }
    }

    /// Writes a part into files, within its timeout.
    pub(crate) async fn serve(
        &self,
        feed: &dyn ChangeFeed,
        part: peer::WritePart,
    ) -> Result<peer::PartWritten, String> {
        let _running = self.running.try_acquire().map_err(|_| "it is busy with other parts")?;
        let bucket = self.uploader.open_kept(&part.url)?;
        let writer = PartWriter {
            part: &part,
            inline_bytes_max: None,
            feed,
            bucket: &*bucket,
            uploader: &self.uploader,
            exec: &*self.exec,
            name: "the node",
            on_wait: &|why| tracing::debug!(why, "a part of a delta waits"),
        };
        let written = writer.write().await;
        let Written { files, tally, gone, quiet_upto, .. } = written.map_err(|it| it.message)?;
        Ok(peer::PartWritten {
            files: files.iter().map(ChangeFile::to_json).collect(),
            bytes: tally.bytes,
            samples: tally.samples,
            gone: gone.into_iter().collect(),
            quiet_upto,
        })
    }
}

/// One attempt at a part.
pub(super) struct PartWriter<'a> {
    pub(super) part: &'a peer::WritePart,
    /// Keys and values that need no file; `None` if all do.
    pub(super) inline_bytes_max: Option<u64>,
    pub(super) feed: &'a dyn ChangeFeed,
    pub(super) bucket: &'a dyn Bucket,
    pub(super) uploader: &'a Uploader,
    pub(super) exec: &'a dyn Exec,
    /// What errors call the writer.
    pub(super) name: &'a str,
    /// Learns why a put is repeated.
    pub(super) on_wait: &'a (dyn Fn(&str) + Sync),
}

impl PartWriter<'_> {
    /// Writes the part. After a failure, it tries to delete its files.
    pub(super) async fn write(&self) -> Result<Written, Fault> {
        let (part, name) = (self.part, self.name);
        if self.uploader.keys().first_id().unwrap_or_default() != part.key_id {
            return Err(unusable(format!(
                "{name} would not encrypt as the controller does: give backup.keys the same first \
                 key on every node"
            )));
        }
        let (mut places, mut written) = (Places::new(&part.arcs, part.from), Written::default());
        let (sender, receiver) = mpsc::channel(PAGES_MAX);
        let mut pages = Pages { receiver, pending: VecDeque::new() };
        let read = places.read(self.feed, part, &mut written.tally, sender);
        let write = try_join(read, self.store(&mut pages, &mut written.files));
        let result = self.within(Duration::from_millis(part.timeout_ms), write).await;
        match result {
            Ok(((), inline)) => written.inline = inline,
            Err(_) if written.tally.is_too_large() => {}
            Err(fault) => {
                discard(self.bucket, &written.files).await;
                return Err(fault);
            }
        }
        written.gone = places.gone;
        if part.search_upto > part.to && written.tally.bytes == 0 && written.gone.is_empty() {
            let later = Places::new(&part.arcs, part.to);
            written.quiet_upto = later.quiet_upto(self.feed, part.search_upto).await?;
        }
        Ok(written)
    }

    /// Fails once `work` has taken `limit`. A part without a timeout has no such limits.
    async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        if self.part.timeout_ms == 0 {
            return work.await;
        }
        let too_slow = |_| unusable("its bucket or a shard is too slow".to_owned());
        timeout(limit, work).await.map_err(too_slow)?
    }

    /// Returns the encoding of a few changes. Puts more into files, which it adds to `files`.
    async fn store(
        &self,
        pages: &mut Pages,
        files: &mut Vec<ChangeFile>,
    ) -> Result<Vec<u8>, Fault> {
        let mut bytes = 0;
        while self.inline_bytes_max.is_some_and(|max| bytes <= max) {
            let Some(page) = pages.receiver.recv().await else {
                let mut inline = Vec::new();
                pages.pending.iter().for_each(|change| delta::encode(change, &mut inline));
                return Ok(inline);
            };
            bytes += page.iter().map(Change::bytes).sum::<u64>();
            pages.pending.extend(page);
        }
        let (part, tag) = (self.part, self.uploader.tag());
        let name = |number| layout::change_file(&part.series, part.from, part.to, tag, number);
        let mut built = self.build(name(0), pages).await?;
        while let Some((stored, file)) = built {
            files.push(file.clone());
            let next = self.build(name(files.len() as u32), pages);
            let put = self.within(PUT_TIMEOUT, self.put(&file.object.name, stored));
            built = try_join(next, put).await?.0;
        }
        Ok(Vec::new())
    }

    /// Builds the next file, unless no change is left.
    async fn build(
        &self,
        name: String,
        pages: &mut Pages,
    ) -> Result<Option<(Bytes, ChangeFile)>, Fault> {
        let mut file = ChangeWriter::new(name, &self.uploader.keys(), self.uploader.salt());
        let file_bytes = self.part.file_bytes.max(1);
        let is_full = move |file: &ChangeWriter| file.is_full() || file.bytes() >= file_bytes;
        while !is_full(&file) {
            let mut changes = std::mem::take(&mut pages.pending);
            if changes.is_empty() {
                let Some(page) = pages.receiver.recv().await else { break };
                changes = page.into();
            }
            let fill = move || {
                while !is_full(&file)
                    && let Some(change) = changes.pop_front()
                {
                    file.push(&change);
                }
                (file, changes)
            };
            (file, pages.pending) = self.compute(fill).await?;
        }
        if file.is_empty() {
            return Ok(None);
        }
        self.compute(move || Some(file.finish())).await
    }

    /// Runs a job on another thread: compressing would delay the control loops.
    async fn compute<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Fault> {
        let (sender, receiver) = oneshot::channel();
        self.exec.blocking(Box::new(move || drop(sender.send(job()))));
        receiver.await.map_err(|_| Fault::new(Reason::Draining, "the node stops"))
    }

    /// Puts a file, with the same bytes until the bucket has it.
    async fn put(&self, name: &str, stored: Bytes) -> Result<(), Fault> {
        loop {
            self.check_mount().await?;
            let Err(error) = self.bucket.put(name, stored.clone()).await else { return Ok(()) };
            let why = format!("{} cannot write a delta: {error}", self.name);
            // A bucket may refuse to replace an object whose first answer was lost. The next
            // attempt has another tag.
            if !matches!(error, Error::Unavailable { .. }) {
                return Err(unusable(why));
            }
            (self.on_wait)(&why);
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Refuses a folder that is not mounted, where a put would go to this node's own disk.
    async fn check_mount(&self) -> Result<(), Fault> {
        let (object, name) = (&self.part.must_find, self.name);
        if object.is_empty() {
            return Ok(());
        }
        match self.bucket.size(object).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(unusable(format!(
                "{name} does not see {}: mount one shared file system there on all nodes",
                self.bucket.url().object(object)
            ))),
            Err(error) => Err(unusable(format!("{name} cannot write a delta: {error}"))),
        }
    }
}

/// The changes that are in no file yet.
struct Pages {
    receiver: mpsc::Receiver<Vec<Change>>,
    /// Those that precede the receiver's.
    pending: VecDeque<Change>,
}

/// Tries to delete files that no delta will list. A node need not have that right.
pub(super) async fn discard(bucket: &dyn Bucket, files: &[ChangeFile]) {
    let deletes: Vec<_> = files.iter().map(|file| bucket.delete(&file.object.name)).collect();
    let _ = timeout(DISCARD_TIMEOUT, join_all(deletes)).await;
}

/// Returns the fault of a bucket that a writer cannot use.
pub(super) fn unusable(why: String) -> Fault {
    Fault::new(Reason::BucketUnusable, why)
}

//! Sends the files of a snapshot that its receiver lacks, and decides how long to retain the log.
//!
//! A **pass** sends one checkpoint. A large store takes far longer than the log's budget covers, so
//! the log may be purged beyond a pass. That pass then ends with its current file, and the next one
//! takes a new checkpoint. The pass that ends with its log intact is installed.
//!
//! A file was sent in vain if a compaction replaces it before the last checkpoint. So each pass
//! begins with the files that are likely to last longest.
//!
//! Each file is read and verified just before it is sent. The receiver keeps what has arrived
//! (`storage::state::StagedFiles`), so an interruption only begins another pass.
//!
//! The sender verifies them, because a flipped bit would otherwise spread to other replicas.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::Ordering;

use coracle_storage::state::{Engine, ListedFile, checkpoint};
use tokio::time::Instant;

use super::Delivery;
use super::transfer::{INSTALL_TIMEOUT, Transfer, refusal_reason};
use crate::job::blocking;
use crate::network::message::{PeerRequest, PeerResponse};
use crate::types::SnapshotMeta;

/// The end of a pass.
pub(super) enum PassEnd {
    /// The receiver has all files, of which it had this many bytes before.
    Complete { reused_bytes: u64 },
    /// The entries after the checkpoint are gone, so installing it would be of no use.
    Outdated,
}

/// The progress of a pass.
struct Pass {
    total_bytes: u64,
    /// Bytes that it has sent, with all of the current file.
    sent_bytes: u64,
    /// The time at which the rate allows the next chunk.
    due: Instant,
}

impl Pass {
    /// Returns whether the log may be purged beyond this pass, which is about to send `file_bytes`.
    ///
    /// It may not once half of the pass is done, because the log then at most doubles. Nor may it
    /// after a whole store was sent in vain: if compactions replace files as fast as they are sent,
    /// passes would never end.
    fn may_lose_log(&self, delivery: &Delivery, file_bytes: u64) -> bool {
        let left_bytes = self.total_bytes.saturating_sub(delivery.held_bytes + file_bytes);
        let wasted_bytes = delivery.sent_bytes.saturating_sub(delivery.held_bytes);
        left_bytes > self.sent_bytes && wasted_bytes < self.total_bytes
    }
}

impl Transfer<'_> {
    /// Runs one pass.
    pub(super) async fn send_pass(&self, meta: &SnapshotMeta) -> Result<PassEnd, String> {
        let files = self.list_files().await?;
        let dir = self.checkpoint.clone();
        let stable = blocking(&*self.snapshots.exec, move || dir.tables_by_stability()).await?;
        let stable = stable.map_err(|error| error.to_string())?;
        let (vote, transfer) = (self.vote, self.id);
        let list =
            PeerRequest::SnapshotList { vote, transfer, meta: meta.clone(), files: files.clone() };
        self.set_waiting(true);
        let held = match self.call(list, INSTALL_TIMEOUT).await? {
            PeerResponse::SnapshotHeld(held) if held.len() == files.len() => held,
            other => return Err(refusal_reason(other)),
        };
        self.set_waiting(false);
        let missing = missing_in_order(&files, &held, &stable);
        let total_bytes = ListedFile::total_bytes(&files);
        let held_bytes = total_bytes - ListedFile::total_bytes(missing.iter().map(|it| it.1));
        self.with_delivery(|delivery| delivery.held_bytes = held_bytes);
        let (node, shard) = (self.to.node.0, self.to.shard);
        tracing::info!(node, %shard, total_bytes, held_bytes, "snapshot pass begins");

        let index = meta.last_log_id.map_or(0, |id| id.index());
        let mut pass = Pass { total_bytes, sent_bytes: 0, due: Instant::now() };
        let missing = &missing;
        let hash_of = |at: usize| async move {
            match missing.get(at) {
                Some((_, file)) => self.hash(file).await.map(Some),
                None => Ok(None),
            }
        };
        let (mut at, mut next) = (0, hash_of(0).await?);
        while let Some(hash) = next {
            let (number, file) = missing[at];
            at += 1;
            // The next file is read while this one travels.
            next = tokio::try_join!(self.deliver(&mut pass, number, file, hash), hash_of(at))?.1;
            if self.snapshots.purged.load(Ordering::Relaxed) > index {
                return Ok(PassEnd::Outdated);
            }
        }
        Ok(PassEnd::Complete { reused_bytes: total_bytes - pass.sent_bytes })
    }

    /// Lists the checkpoint's files, with the hashes that earlier passes have found.
    async fn list_files(&self) -> Result<Vec<ListedFile>, String> {
        let dir = self.checkpoint.clone();
        let files = blocking(&*self.snapshots.exec, move || dir.files()).await?;
        let mut files = files.map_err(|error| error.to_string())?;
        self.with_delivery(|delivery| {
            let earlier = std::mem::take(&mut delivery.hashes);
            let source = std::mem::replace(&mut delivery.source, self.checkpoint.source.clone());
            if is_same_store(source.as_ref(), delivery.source.as_ref()) {
                files.iter_mut().for_each(|file| file.hash = earlier.get(&file.name).copied());
                let known = files.iter().filter_map(|file| Some((file.name.clone(), file.hash?)));
                delivery.hashes = known.collect();
            }
        });
        Ok(files)
    }

    async fn hash(&self, file: &ListedFile) -> Result<u128, String> {
        if let Some(hash) = file.hash {
            return Ok(hash);
        }
        let (dir, name) = (self.checkpoint.clone(), file.name.clone());
        let hash = blocking(&*self.snapshots.exec, move || dir.verified_hash(&name)).await?;
        hash.map_err(|error| error.to_string())
    }

    /// Returns once the receiver has a file.
    async fn deliver(
        &self,
        pass: &mut Pass,
        number: u32,
        file: &ListedFile,
        hash: u128,
    ) -> Result<(), String> {
        // After a failure the file is verified again, because it may have been damaged since.
        self.with_delivery(|delivery| delivery.hashes.remove(&file.name));
        // A hung disk may stop here as well as at a chunk, and must not look like progress.
        self.set_waiting(true);
        let is_held = self.ask_for_file(number, hash).await?;
        self.set_waiting(false);
        pass.sent_bytes += if is_held { 0 } else { file.bytes };
        let may_lose_log = self.with_delivery(|delivery| pass.may_lose_log(delivery, file.bytes));
        self.with_recipient(|recipient| recipient.may_lose_log = may_lose_log);
        if is_held {
            // A restarted receiver reads all that it has, which takes minutes and no chunk.
            self.snapshots.note_progress();
            self.with_delivery(|delivery| delivery.held_bytes += file.bytes);
        } else {
            self.send_chunks(&[(number, file.name.as_str(), file.bytes)], &mut pass.due).await?;
            self.set_waiting(false);
            if !self.ask_for_file(number, hash).await? {
                return Err(format!("the receiver lacks chunks of {}", file.name));
            }
        }
        if checkpoint::is_table(&file.name) {
            self.with_delivery(|delivery| delivery.hashes.insert(file.name.clone(), hash));
        }
        Ok(())
    }

    /// Returns whether the receiver has a file, which it may have to sync and read first.
    async fn ask_for_file(&self, file: u32, hash: u128) -> Result<bool, String> {
        let request = PeerRequest::SnapshotFile { vote: self.vote, transfer: self.id, file, hash };
        match self.call_with_retry(request, INSTALL_TIMEOUT).await? {
            PeerResponse::SnapshotHeld(held) if held.len() == 1 => Ok(held[0]),
            other => Err(refusal_reason(other)),
        }
    }
}

/// Returns the files that are not `held`, with their numbers, in the order of their delivery.
///
/// Those with a hash come first: they have arrived before, and a restarted receiver only has to
/// read them. The others follow the order of `stable`, which lacks the tables that the store has
/// replaced already.
pub(super) fn missing_in_order<'a>(
    files: &'a [ListedFile],
    held: &[bool],
    stable: &[String],
) -> Vec<(u32, &'a ListedFile)> {
    let ranks: BTreeMap<&String, usize> = stable.iter().zip(0..).collect();
    let rank = |file: &ListedFile| ranks.get(&file.name).copied().unwrap_or(usize::MAX);
    let missing = (0_u32..).zip(files).filter(|(number, _)| !held[*number as usize]);
    let mut missing: Vec<(u32, &ListedFile)> = missing.collect();
    missing.sort_by_key(|(_, file)| (file.hash.is_none(), rank(file)));
    missing
}

/// Returns whether two checkpoints are of one open store, so that equal names mean equal tables.
fn is_same_store(one: Option<&Weak<dyn Engine>>, other: Option<&Weak<dyn Engine>>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one.ptr_eq(other))
}

//! Writes the deltas of a continuous backup. A round fixes a version, reads the changes between the
//! cursor and that version, and puts them. Only then does it record the new cursor.
//!
//! While the bucket is away, the controller keeps one delta in memory and reads nothing more. The
//! shards hold the rest. A deposed controller's delta is true too, and readers skip the overlap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::delta::{
    self, ChangeWriter, DeltaName, DeltaWriter, INLINE_BYTES_MAX, Logged, NewDelta, Series, State,
};
use coracle_backup::{Bucket, Error, Keys, layout};
use coracle_proto::peer::DeltaChain;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_server_planner::record_set::RecordsError;
use coracle_server_security::access::change::drop_deleted;
use coracle_storage_env::Mutant;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::chain;
use super::feed::{ChangeFeed, KeyspaceArc};
use super::jobs::same_backup;
use super::piece::Piece;
use super::plan::{self, Selection};
use super::record::{Backups, Entry};
use super::rival::{self, Cursors, LOOK_WAIT};
use super::settings::holds_user_data;
use super::state::BackupControl;
use crate::members::members;

/// Interval between rounds. With a round's own duration, it bounds the writes that a backup lacks.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time that a round takes for each shard of a node. With many shards, it lengthens the interval.
const SHARD_INTERVAL: Duration = Duration::from_millis(40);
/// Time for which rounds are skipped while nothing changes, since fixing a version costs each quiet
/// shard a log entry. Beyond it, an empty delta shows that the backup is current.
const IDLE_MAX: Duration = Duration::from_secs(20);
/// Pause after a failed round or put.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Longest time that a delta with changes covers. A backlog is cut into several.
const SPAN_MS_MAX: u64 = 60_000;
/// Interval between looks at what others have done to the series. Each costs five calls.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a new writer waits to see whether another continues a delta that the record
/// lacks, once the next one is due: two rounds.
const SEQUEL_WAIT: Duration = Duration::from_secs(4);

/// Where the deltas of one backup go.
struct Destination {
    bucket: Arc<dyn Bucket>,
    series: String,
    writer: DeltaWriter,
    /// The state of the last delta that this task has put.
    state: Option<State>,
    cursors: Cursors,
    /// When the series last showed no other writer; `None` at first, and while it shows one.
    looked_at: Option<Instant>,
}

/// How a round ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Round {
    /// Nothing had changed, so it wrote no delta.
    Skipped,
    /// It wrote a delta without changes.
    Empty,
    /// It wrote a delta with changes.
    Written,
    /// It wrote a delta that ends before the fixed version.
    Backlog,
}

/// The files of a delta that are not in the bucket yet, by name.
type Files = Vec<(String, Bytes)>;

impl BackupControl {
    /// Writes deltas until it is dropped. Returns only if it cannot begin.
    pub(super) async fn write_deltas(&self, entry: &Entry) -> Result<(), Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let bucket = self.open_bucket(entry).inspect_err(|why| self.note_delta_error(entry, why));
        let bucket = bucket.map_err(|why| Fault::new(Reason::BucketUnusable, why))?;
        let series = entry.series(map.cluster_id());
        let writer = DeltaWriter::new(Series::new(bucket.clone(), &series, self.uploader.keys()));
        let cursors = Cursors::default();
        let mut to = Destination { bucket, series, writer, state: None, cursors, looked_at: None };
        let mut idle_until = Instant::now();
        loop {
            let began = Instant::now();
            let round = match self.delta_round(entry, &mut to, began < idle_until).await {
                Ok(round) => round,
                Err(fault) => {
                    self.note_delta_error(entry, &fault.message);
                    idle_until = began;
                    let has_rival = fault.reason == Reason::Conflict;
                    sleep(if has_rival { LOOK_INTERVAL } else { RETRY_PAUSE }).await;
                    continue;
                }
            };
            match round {
                Round::Skipped => {}
                // Only a second delta shows a copy of these disks that this cluster has gone on.
                Round::Empty if to.cursors.have_moved() => idle_until = began + IDLE_MAX,
                Round::Empty | Round::Written | Round::Backlog => idle_until = began,
            }
            if self.delta_errors.lock().remove(&entry.settings.name).is_some() {
                tracing::info!(backup = entry.settings.name, "deltas are written again");
            }
            if round != Round::Backlog {
                let pause = self.map.current().map_or(INTERVAL, |map| interval(&map));
                sleep_until(began + pause).await;
            }
        }
    }

    /// Writes one delta and records it. With `may_skip`, it first asks whether anything changed.
    async fn delta_round(
        &self,
        started: &Entry,
        to: &mut Destination,
        may_skip: bool,
    ) -> Result<Round, Fault> {
        let backups = self.load_backups().await?;
        let entry = backups.entries.get(&started.settings.name);
        // Otherwise the task is about to be dropped.
        let Some(entry) = entry.filter(|it| it.chain.began == started.chain.began) else {
            return Ok(Round::Skipped);
        };
        to.cursors.add(entry.chain.cursor);
        if !self.owes_last_delta(entry).await?
            && (entry.is_superseded() || (may_skip && self.is_unchanged(entry, to).await?))
        {
            return Ok(Round::Skipped);
        }
        self.check_destination(entry, to).await?;
        self.look_at_series(entry, to).await?;
        let (from, feed) = (entry.chain.cursor, self.started_feed()?);
        let fixed = self.started_data_plane()?.fix_version(Vec::new(), from + 1).await?.version;
        let (mut next, selection, all) = self.follow_keyspaces(entry, fixed).await?;
        let after = chain::read_after(&next);
        let arcs = feed.changed(after.keys().copied().collect(), from).await?;
        let piece = read_piece(&**feed, arcs, &after, (from, fixed), self.uploader.salt()).await?;
        // Only now, since a recovery may have replaced a shard while it was read.
        if !Mutant::RecoveryKeepsSeries.enabled() && self.leave_series_after_loss(entry).await? {
            return Ok(Round::Skipped);
        }
        for id in &piece.gone {
            tracing::warn!(backup = entry.settings.name, keyspace = id, "deltas have a gap");
            chain::open_gap(&mut next, *id, fixed, entry.base_version());
        }
        let name = DeltaName { from, to: piece.to };
        let round = match piece.changes.is_empty() {
            _ if piece.to < fixed => Round::Backlog,
            true => Round::Empty,
            false => Round::Written,
        };
        let state = self.delta_state(&next, selection, &all, name.to).await?;
        let delta = NewDelta { name, begins: from == next.began, state, ..NewDelta::default() };
        let (delta, files) = self.encode_delta(delta, piece, &to.series).await?;
        if Mutant::RecordsCursorEarly.enabled() {
            let record = |backups: &mut Backups| {
                if let Some(entry) = same_backup(backups, entry) {
                    chain::advance(&mut entry.chain, &next, name.to, 0);
                }
            };
            self.change_backups(record).await?;
        }
        let stored_bytes = self.put_delta(entry, to, &delta, files).await?;
        to.state = Some(delta.state);
        let record = |backups: &mut Backups| {
            if let Some(entry) = same_backup(backups, entry) {
                chain::advance(&mut entry.chain, &next, name.to, stored_bytes);
            }
        };
        self.change_backups(record).await?;
        Ok(round)
    }

    /// Refuses a series that another cluster writes, and replaces a base that is gone.
    ///
    /// The first look must have an answer, since a copy could otherwise slip in when the bucket
    /// returns. Later ones delay no delta for long. A bucket that may not be listed passes.
    async fn look_at_series(&self, entry: &Entry, to: &mut Destination) -> Result<(), Fault> {
        if to.looked_at.is_some_and(|at| at.elapsed() < LOOK_INTERVAL) {
            return Ok(());
        }
        let series = Series::new(to.bucket.clone(), &to.series, self.uploader.keys());
        let recent = if to.looked_at.is_some() {
            Ok(timeout(LOOK_WAIT, series.recent())
                .await
                .ok()
                .and_then(Result::ok)
                .unwrap_or_default())
        } else {
            self.settled_deltas(&series, entry.chain.cursor).await
        };
        match recent {
            // Not only the newest: the other cluster may have stopped, and readers link its deltas.
            Ok(names) if names.iter().any(|name| to.cursors.is_foreign(*name)) => {
                to.looked_at = None;
                // A recovery of release 0.3.0 has left an older cursor in the same series.
                self.leave_series_after_loss(entry).await?;
                return Err(Fault::new(Reason::Conflict, rival::message(entry)));
            }
            Err(error @ Error::Unavailable { .. }) => {
                let why = format!("the controller cannot write a delta: {error}");
                return Err(Fault::new(Reason::BucketUnusable, why));
            }
            _ => {}
        }
        if self.replace_lost_base(entry).await? {
            // The state that the writer has put may be gone too.
            to.writer = DeltaWriter::new(series);
        }
        to.looked_at = Some(Instant::now());
        Ok(())
    }

    /// Lists the recent deltas. If the newest begins at `cursor`, it first waits for a sequel.
    async fn settled_deltas(&self, series: &Series, cursor: u64) -> Result<Vec<DeltaName>, Error> {
        let names = series.recent().await?;
        let Some(newest) = names.last().copied().filter(|name| name.from == cursor) else {
            return Ok(names);
        };
        let opened = timeout(LOOK_WAIT, series.open(newest)).await.ok().and_then(Result::ok);
        // A chain's first delta is followed by a second, even if it is empty.
        let is_idle =
            opened.is_some_and(|it| it.inline.is_empty() && it.files.is_empty() && !it.begins);
        sleep(sequel_wait(newest, is_idle, self.records.now_ms())).await;
        series.recent().await
    }

    /// Returns whether no key, keyspace, erasure or grant has changed since the cursor.
    async fn is_unchanged(&self, entry: &Entry, to: &Destination) -> Result<bool, Fault> {
        let (next, selection, all) = self.follow_keyspaces(entry, entry.chain.cursor).await?;
        let state = self.delta_state(&next, selection, &all, next.cursor).await?;
        if next != entry.chain || to.state != Some(state) {
            return Ok(false);
        }
        let logged = chain::read_after(&next).into_keys().collect();
        Ok(self.started_feed()?.changed(logged, next.cursor).await?.is_empty())
    }

    /// Reads the keyspaces. Returns the chain that follows them, those of the backup, and all.
    async fn follow_keyspaces(
        &self,
        entry: &Entry,
        fixed: u64,
    ) -> Result<(DeltaChain, Selection, Vec<v1::Keyspace>), Fault> {
        let (all, restore_fences) = self.records.load_keyspaces().await?;
        let selection = plan::select(&all, &entry.settings.without, &restore_fences);
        let versions = (fixed, entry.base_version());
        let next = chain::follow(&entry.chain, &selection.keyspaces, &all, versions);
        Ok((next, selection, all))
    }

    /// Refuses what would succeed and yet do harm: to write in plain text, or to this node's disk.
    async fn check_destination(&self, entry: &Entry, to: &Destination) -> Result<(), Fault> {
        let unusable = |why: String| Fault::new(Reason::BucketUnusable, why);
        self.check_key(entry).map_err(unusable)?;
        if entry.complete.is_none() || !to.bucket.url().is_folder() {
            return Ok(());
        }
        let manifest = layout::manifest(&layout::base(&to.series, entry.base_version()));
        match to.bucket.size(&manifest).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(unusable(format!(
                "the controller does not see {}: mount one shared file system there on all nodes, \
                 or if that base was removed: coracle backup now {}",
                to.bucket.url().object(&manifest),
                entry.settings.name
            ))),
            Err(error) => Err(unusable(format!("the controller cannot write a delta: {error}"))),
        }
    }

    /// Builds what a restore to the version `to` needs besides the changes.
    async fn delta_state(
        &self,
        chain: &DeltaChain,
        selection: Selection,
        all: &[v1::Keyspace],
        to: u64,
    ) -> Result<State, RecordsError> {
        let Selection { mut keyspaces, mut without } = selection;
        let mut logged = Vec::new();
        for tracked in chain.keyspaces.iter().filter(|it| !it.unlogged) {
            // In a backlog, a keyspace may be younger than the delta.
            if tracked.since == 0 && tracked.readable_from > to {
                keyspaces.retain(|it| it.id != tracked.id);
            } else {
                logged.push(Logged { keyspace: tracked.id, since: tracked.since });
            }
        }
        for deleted in chain.keyspaces.iter().filter(|it| chain::is_deleted(it)) {
            let name = &deleted.name;
            if !without.contains(name) && keyspaces.iter().all(|it| it.name != *name) {
                without.push(name.clone());
            }
        }
        let (mut policy, _) = self.records.load_policy().await?;
        drop_deleted(&mut policy, &|id| all.iter().any(|it| it.id == id && holds_user_data(it)));
        let erasures = self.all_erasures().await?;
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        Ok(State {
            cluster_id: map.cluster_id().to_owned(),
            hash_seed: map.hash_seed(),
            keyspaces,
            logged,
            without,
            erasures,
            policy: policy.encode_to_vec().into(),
        })
    }

    /// Adds the changes to a delta, on another thread: compressing would delay the control loops.
    async fn encode_delta(
        &self,
        delta: NewDelta,
        piece: Piece,
        series: &str,
    ) -> Result<(NewDelta, Files), Fault> {
        let (uploader, series) = (self.uploader.clone(), series.to_owned());
        let (sender, receiver) = oneshot::channel();
        self.exec.blocking(Box::new(move || {
            let salt = || uploader.salt();
            let _ = sender.send(add_changes(delta, piece, &series, &uploader.keys(), salt));
        }));
        receiver.await.map_err(|_| Fault::new(Reason::Draining, "the node stops"))
    }

    /// Puts the files and then the delta, with the same bytes until the bucket has them. Returns
    /// their size.
    async fn put_delta(
        &self,
        entry: &Entry,
        to: &mut Destination,
        delta: &NewDelta,
        mut files: Files,
    ) -> Result<u64, Fault> {
        let salt = self.uploader.salt();
        loop {
            let put = match files.last() {
                Some((name, bytes)) => to.bucket.put(name, bytes.clone()).await.map(|()| None),
                None => to.writer.put(delta, salt).await.map(Some),
            };
            let error = match put {
                Ok(Some(stored_bytes)) => return Ok(stored_bytes),
                Ok(None) => {
                    files.pop();
                    continue;
                }
                Err(error) => error,
            };
            let why = format!("the controller cannot write a delta: {error}");
            // A bucket may refuse to replace an object whose first answer was lost. The next round
            // uses other names.
            if !matches!(error, Error::Unavailable { .. }) {
                return Err(Fault::new(Reason::BucketUnusable, why));
            }
            self.note_delta_error(entry, &why);
            sleep(RETRY_PAUSE).await;
            // A folder may have failed because its mount is gone.
            self.check_destination(entry, to).await?;
        }
    }
}

/// Reads the changes of the delta that begins at `from`. One without changes goes on up to the next
/// change, or to the `fixed` version, however long the cluster was idle or asleep.
async fn read_piece(
    feed: &dyn ChangeFeed,
    arcs: Vec<KeyspaceArc>,
    after: &BTreeMap<u32, u64>,
    (from, fixed): (u64, u64),
    salt: [u8; 32],
) -> Result<Piece, Fault> {
    // The end is random, so that a repeated round rarely writes a name a second time.
    let early = u64::from(salt[0]);
    let end = from + HybridTime::at_ms(SPAN_MS_MAX).0 - early;
    let mut piece = Piece::read(feed, arcs.clone(), after, fixed.min(end)).await?;
    if piece.to == end && piece.changes.is_empty() && piece.gone.is_empty() {
        let rest = Piece::read(feed, arcs, after, fixed).await?;
        if rest.gone.is_empty() {
            let next = rest.changes.iter().map(|(_, change)| change.version).min();
            piece.to = end.max(next.map_or(rest.to, |version| version - 1 - early));
        }
    }
    Ok(piece)
}

/// Returns the time within which the writer of `delta` adds another. It keeps its pace, unless the
/// delta shows that it `is_idle` from now on.
fn sequel_wait(delta: DeltaName, is_idle: bool, now_ms: u64) -> Duration {
    let (from_ms, to_ms) = (HybridTime(delta.from).ms(), HybridTime(delta.to).ms());
    let span = Duration::from_millis(to_ms.saturating_sub(from_ms));
    let pace = if is_idle { IDLE_MAX } else { span.min(IDLE_MAX) };
    pace.saturating_sub(Duration::from_millis(now_ms.saturating_sub(to_ms))) + SEQUEL_WAIT
}

/// Returns the interval between rounds in a cluster of this size.
fn interval(map: &ShardMap) -> Duration {
    let per_node = map.shards().len() / members(map).len().max(1);
    INTERVAL.max(SHARD_INTERVAL * per_node as u32)
}

/// Stores a few changes in the delta itself, and more in files.
fn add_changes(
    mut delta: NewDelta,
    piece: Piece,
    series: &str,
    keys: &Keys,
    salt: impl Fn() -> [u8; 32],
) -> (NewDelta, Files) {
    let changes: Vec<delta::Change> = piece.changes.into_iter().map(to_stored).collect();
    if changes.iter().map(delta::Change::bytes).sum::<u64>() <= INLINE_BYTES_MAX as u64 {
        let mut inline = Vec::new();
        changes.iter().for_each(|change| delta::encode(change, &mut inline));
        return (NewDelta { inline: inline.into(), ..delta }, Vec::new());
    }
    let (DeltaName { from, to }, random) = (delta.name, salt());
    let tag = u64::from_le_bytes(std::array::from_fn(|at| random[at]));
    let (mut changes, mut files) = (changes.into_iter().peekable(), Files::new());
    while changes.peek().is_some() {
        let name = layout::change_file(series, from, to, tag, files.len() as u32);
        let mut writer = ChangeWriter::new(name.clone(), keys, salt());
        while let Some(change) = changes.next_if(|_| !writer.is_full()) {
            writer.push(&change);
        }
        let (bytes, file) = writer.finish();
        files.push((name, bytes));
        delta.files.push(file);
    }
    (delta, files)
}

fn to_stored((keyspace, change): (u32, v1::Change)) -> delta::Change {
    let v1::Change { key, version, entry, .. } = change;
    let expires_at_ms = entry.as_ref().map_or(0, |entry| entry.expires_at_ms);
    delta::Change { keyspace, key, value: entry.map(|entry| entry.value), version, expires_at_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_writer_waits_for_the_next_delta_of_an_idle_rival() {
        let wait = |from_ms: u64, is_idle: bool, now_ms: u64| {
            let (from, to) = (HybridTime::at_ms(from_ms).0, HybridTime::at_ms(60_000).0);
            sequel_wait(DeltaName { to, from }, is_idle, now_ms).as_secs()
        };
        assert_eq!(wait(40_000, false, 65_000), 19, "it is slow");
        assert_eq!(wait(58_000, false, 65_000), 4, "it is busy");
        assert_eq!(wait(58_000, true, 65_000), 19, "it has just become idle");
        assert_eq!(wait(40_000, true, 600_000), 4, "it has stopped long ago");
        assert_eq!(wait(0, false, 0), 24, "a wrong clock adds little");
    }
}

//! Writes the deltas of a continuous backup. A round fixes a version and chooses the delta's end.
//! Its parts put the changes up to there into files. After all of them, the controller puts the
//! delta, and only then records the new cursor.
//!
//! While the bucket is away, the round waits and reads nothing more. The shards hold the rest. A
//! deposed controller's delta is true too, and readers skip the overlap.
//!
//! Because the end is chosen first, any node can write a part, and no change is read twice. In
//! return, the size is a forecast, and a sudden burst costs a false start.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::delta::{DeltaName, DeltaWriter, Logged, NewDelta, Series, State};
use coracle_backup::{Bucket, Error, layout};
use coracle_proto::peer::{DeltaChain, PartArc, WritePart};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use coracle_server_planner::record_set::RecordsError;
use coracle_server_security::access::change::drop_deleted;
use coracle_storage_env::Mutant;
use prost::Message;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::chain;
use super::feed::KeyspaceArc;
use super::jobs::same_backup;
use super::part::{RETRY_PAUSE, Written, discard, unusable};
use super::parts::{Failures, Parts};
use super::plan::{self, Selection};
use super::record::{Backups, Entry};
use super::ring;
use super::rival::{self, Cursors, LOOK_WAIT};
use super::settings::holds_user_data;
use super::span::{Forecast, Sizes};
use super::state::BackupControl;

/// Interval between rounds. With a round's own duration, it bounds the writes that a backup lacks.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time that a round takes for each shard of a node. With many shards, it lengthens the interval.
const SHARD_INTERVAL: Duration = Duration::from_millis(40);
/// Time for which rounds are skipped while nothing changes, since fixing a version costs each quiet
/// shard a log entry. Beyond it, an empty delta shows that the backup is current.
const IDLE_MAX: Duration = Duration::from_secs(20);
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
    forecast: Forecast,
    failures: Failures,
}

impl Destination {
    /// Returns the object that shows whether a folder is mounted; `None` for a cloud bucket.
    fn sign_of_mount(&self) -> Option<String> {
        self.bucket.url().is_folder().then(|| layout::sign_of_mount(&self.series))
    }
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

impl BackupControl {
    /// Writes deltas until it is dropped. Returns only if it cannot begin, or if the controller
    /// has entered or left the ring.
    pub(super) async fn write_deltas(&self, entry: &Entry) -> Result<(), Fault> {
        let map = self.map.current().ok_or(RecordsError::NoMap)?;
        let was_inside = self.is_inside(&entry.settings.ring);
        let bucket = self.open_bucket(entry).inspect_err(|why| self.note_delta_error(entry, why));
        let bucket = bucket.map_err(|why| Fault::new(Reason::BucketUnusable, why))?;
        let series = entry.series(map.cluster_id());
        let writer = DeltaWriter::new(Series::new(bucket.clone(), &series, self.uploader.keys()));
        let mut to = Destination {
            bucket,
            series,
            writer,
            state: None,
            cursors: Cursors::default(),
            looked_at: None,
            forecast: Forecast::FIRST,
            failures: Failures::default(),
        };
        let mut idle_until = Instant::now();
        while self.is_inside(&entry.settings.ring) == was_inside {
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
                let pause = self.map.current().map_or(INTERVAL, |map| interval(&map, entry));
                sleep_until(began + pause).await;
            }
        }
        Ok(())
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
        let from = entry.chain.cursor;
        let (plane, ring) = (self.started_data_plane()?, self.ring_id(entry)?);
        let fixed = plane.fix_version(ring, Vec::new(), from + 1).await?.version;
        let (mut next, selection, all) = self.follow_keyspaces(entry, fixed).await?;
        let (name, written) = self.write_changes(entry, to, &mut next, fixed).await?;
        // Only now, since a recovery may have replaced a shard while it was read.
        if !Mutant::RecoveryKeepsSeries.enabled() && self.leave_series_after_loss(entry).await? {
            discard(&*to.bucket, &written.files).await;
            return Ok(Round::Skipped);
        }
        // The parts may have taken long.
        self.look_at_series(entry, to).await?;
        let round = match written.tally.bytes {
            _ if name.to < fixed => Round::Backlog,
            0 => Round::Empty,
            _ => Round::Written,
        };
        let state = self.delta_state(entry, &next, selection, &all, name.to).await?;
        let (inline, files) = (written.inline.into(), written.files);
        let delta = NewDelta { name, begins: from == next.began, state, inline, files };
        if Mutant::RecordsCursorEarly.enabled() {
            let record = |backups: &mut Backups| {
                if let Some(entry) = same_backup(backups, entry) {
                    chain::advance(&mut entry.chain, &next, name.to, 0);
                }
            };
            self.change_backups(record).await?;
        }
        let put = self.put_delta(entry, to, &delta).await;
        let stored_bytes = put.inspect_err(|_| to.forecast.shorten(name))?;
        to.state = Some(delta.state);
        let record = |backups: &mut Backups| {
            if let Some(entry) = same_backup(backups, entry) {
                chain::advance(&mut entry.chain, &next, name.to, stored_bytes);
            }
        };
        self.change_backups(record).await?;
        Ok(round)
    }

    /// Chooses the end of the next delta, and has its parts written. Opens a gap in `next` for each
    /// keyspace whose changes a shard has dropped.
    async fn write_changes(
        &self,
        entry: &Entry,
        to: &mut Destination,
        next: &mut DeltaChain,
        fixed: u64,
    ) -> Result<(DeltaName, Written), Fault> {
        let sizes = Sizes::of(self.uploader.has_small_deltas());
        let (from, random) = (next.cursor, self.uploader.salt()[0]);
        let logged = chain::read_after(next).into_keys().collect();
        let arcs = self.changed_arcs(entry, logged, from).await?;
        let mut name = DeltaName { from, to: to.forecast.end((from, fixed), &sizes, random) };
        let mut expected_bytes = to.forecast.bytes(name);
        let (bucket, failures) = (&*to.bucket, &to.failures);
        let parts = Parts { control: self, entry, bucket, failures, sizes };
        let written = loop {
            let whole = WritePart {
                url: entry.job.url.clone(),
                series: to.series.clone(),
                from,
                to: name.to,
                arcs: part_arcs(&arcs, next),
                key_id: self.uploader.keys().first_id().unwrap_or_default(),
                must_find: to.sign_of_mount().unwrap_or_default(),
                file_bytes: sizes.file,
                delta_bytes_max: sizes.delta_max,
                search_upto: fixed,
                timeout_ms: 0,
            };
            let written = parts.write(whole, expected_bytes).await;
            let written = written.inspect_err(|_| to.forecast.shorten(name))?;
            if let Some(end) = written.tally.earlier_end(random) {
                (name.to, expected_bytes) = (end, sizes.delta);
            } else if written.gone.is_empty() {
                break written;
            }
            for id in &written.gone {
                tracing::warn!(backup = entry.settings.name, keyspace = id, "deltas have a gap");
                self.metrics.backup_gaps.inc();
                chain::open_gap(next, *id, fixed, entry.base_version());
            }
            discard(bucket, &written.files).await;
        };
        // A delta without changes goes on up to the next one, however long the cluster was asleep.
        name.to = match written.quiet_upto {
            quiet_upto if quiet_upto == fixed => fixed,
            quiet_upto => name.to.max(quiet_upto.saturating_sub(random.into())),
        };
        to.forecast = Forecast::after(name, &written.tally);
        Ok((name, written))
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
        let state = self.delta_state(entry, &next, selection, &all, next.cursor).await?;
        if next != entry.chain || to.state != Some(state) {
            return Ok(false);
        }
        let logged = chain::read_after(&next).into_keys().collect();
        Ok(self.changed_arcs(entry, logged, next.cursor).await?.is_empty())
    }

    /// Reads the ring's keyspaces. Returns the chain that follows them, those of the backup, and all.
    async fn follow_keyspaces(
        &self,
        entry: &Entry,
        fixed: u64,
    ) -> Result<(DeltaChain, Selection, Vec<v1::Keyspace>), Fault> {
        let (all, restore_fences) = self.records.load_keyspaces(&entry.settings.ring).await?;
        let selection = plan::select(&all, &entry.settings.without, &restore_fences);
        let versions = (fixed, entry.base_version());
        let next = chain::follow(&entry.chain, &selection.keyspaces, &all, versions);
        Ok((next, selection, all))
    }

    /// Refuses what would succeed and yet do harm: to write in plain text, or to this node's disk.
    async fn check_destination(&self, entry: &Entry, to: &Destination) -> Result<(), Fault> {
        self.check_key(entry).map_err(unusable)?;
        let failed = |error| unusable(format!("the controller cannot write a delta: {error}"));
        let Some(sign) = to.sign_of_mount() else { return Ok(()) };
        if to.bucket.size(&sign).await.map_err(failed)?.is_some() {
            return Ok(());
        }
        // A series of release 0.6.0 or an emptied one has no sign. A complete base shows the mount.
        let manifest = layout::manifest(&layout::base(&to.series, entry.base_version()));
        if to.bucket.size(&manifest).await.map_err(failed)?.is_some() {
            return to.bucket.put(&sign, Bytes::new()).await.map_err(failed);
        }
        Err(unusable(format!(
            "the controller does not see {}: mount one shared file system there on all nodes, or \
             after a removal: coracle backup now {}",
            to.bucket.url().object(&sign),
            entry.settings.name
        )))
    }

    /// Builds what a restore to the version `to` needs besides the changes.
    async fn delta_state(
        &self,
        entry: &Entry,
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
            ring: ring::entry(&map, ring::named(&map, &entry.settings.ring)?),
            keyspaces,
            logged,
            without,
            erasures,
            policy: policy.encode_to_vec().into(),
        })
    }

    /// Puts a delta, with the same bytes until the bucket has it. Returns its size with its files.
    async fn put_delta(
        &self,
        entry: &Entry,
        to: &mut Destination,
        delta: &NewDelta,
    ) -> Result<u64, Fault> {
        let salt = self.uploader.salt();
        loop {
            let error = match to.writer.put(delta, salt).await {
                Ok(stored_bytes) => return Ok(stored_bytes),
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

/// Adds to each arc the version above which the chain needs its changes.
fn part_arcs(arcs: &[KeyspaceArc], chain: &DeltaChain) -> Vec<PartArc> {
    let after = chain::read_after(chain);
    let with_version = |&KeyspaceArc { keyspace, start, end }: &KeyspaceArc| {
        Some(PartArc { keyspace, start, end, after: *after.get(&keyspace)? })
    };
    arcs.iter().filter_map(with_version).collect()
}

/// Returns the time within which the writer of `delta` adds another. It keeps its pace, unless the
/// delta shows that it `is_idle` from now on.
fn sequel_wait(delta: DeltaName, is_idle: bool, now_ms: u64) -> Duration {
    let (from_ms, to_ms) = (HybridTime(delta.from).ms(), HybridTime(delta.to).ms());
    let span = Duration::from_millis(to_ms.saturating_sub(from_ms));
    let pace = if is_idle { IDLE_MAX } else { span.min(IDLE_MAX) };
    pace.saturating_sub(Duration::from_millis(now_ms.saturating_sub(to_ms))) + SEQUEL_WAIT
}

/// Returns the interval between rounds in a ring of this size.
fn interval(map: &ShardMap, entry: &Entry) -> Duration {
    let Some(own) = map.ring_named(&entry.settings.ring) else { return INTERVAL };
    let per_node = own.shards().len() / ring::bucket_nodes(map, own).len().max(1);
    INTERVAL.max(SHARD_INTERVAL * per_node as u32)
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

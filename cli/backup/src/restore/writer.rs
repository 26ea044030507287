//! Writes batches of records conditionally, after comparing them with what the cluster holds, and
//! deletes the keys that `sweep` finds. `decide` makes the decisions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::Pacer;
use coracle_cli_base::batcher::{Batcher, Sent};
use coracle_cli_base::encoding::escape;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::pace::{Pace, Turn};
use coracle_cli_base::retries::{Retries, call};
use coracle_cli_base::world::now_ms;
use coracle_client::{Cas, Entry, Error, ErrorKind, Keyspace, Operation, Outcome, Version};
use futures_util::future::try_join_all;
use futures_util::{FutureExt, StreamExt, stream};

use super::decide::{self, Fate, Item, Step};
use super::plan::{Mode, Options};
use super::position::Counts;

/// Maximum records in flight: a full batch for each file in progress. Further ones wait here, where
/// neither their timeout nor their time to live is running.
const RECORDS_IN_FLIGHT_MAX: usize = 4_096;

/// Timeout of one write. It bounds how late a time to live begins.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of one read. The reads of all batches in progress share the link, with up to 16 MiB.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between renewals of the hold of a restore in place: a third of the default history.
const HOLD_INTERVAL: Duration = Duration::from_secs(20);

/// Keyspaces whose hold is renewed at once. Further ones wait.
const HOLDS_IN_FLIGHT: usize = 8;

/// Unused time that `--rate` makes up for: about that of a batch's calls. Beyond: it is lost, so
/// that no burst meets the keyspace's clients.
const PACER_SLACK: Duration = Duration::from_millis(100);

/// Keys that a dry run shows for each kind of change. Further ones are only counted.
const SAMPLES_MAX: usize = 5;

/// A keyspace that is filled.
pub(super) struct Target {
    /// Its name, without a fence.
    pub(super) name: String,
    pub(super) handle: Keyspace,
    batcher: Batcher,
}

/// Keys that a dry run would change, each with its keyspace.
pub(super) type Samples = BTreeMap<Fate, Vec<(String, Bytes)>>;

/// The writes of one run.
pub(super) struct Writer {
    /// In the order of the plan's keyspaces.
    pub(super) targets: Vec<Target>,
    /// See [`super::position::Position::began`].
    pub(super) began: Version,
    mode: Mode,
    dry_run: bool,
    pacer: Pacer,
    /// Never gives up, because each call has its own [`Retries`].
    in_flight: Pace,
    /// The first write that has failed for good. Results are collected in order, so the run would
    /// otherwise wait until each earlier record has had its turn and its retries.
    failed: OnceLock<(String, Error)>,
    may_write_late: AtomicBool,
    has_lost_history: AtomicBool,
    samples: Mutex<Samples>,
}

impl Target {
    pub(super) fn new(name: String, handle: Keyspace) -> Target {
        Target { name, batcher: Batcher::new(handle.clone()), handle }
    }

    /// Returns the cluster's time, by which records expire. Only a dry run for a keyspace that does
    /// not exist yet has no response to take it from.
    fn now_ms(&self) -> u64 {
        self.handle.server_time_ms().unwrap_or_else(now_ms)
    }

    async fn read(&self, items: &[Item]) -> Result<Vec<Option<Entry>>, Failure> {
        let keys: Vec<Bytes> = items.iter().map(|item| item.key.clone()).collect();
        let read = || self.handle.multi_get(keys.clone()).timeout(READ_TIMEOUT).into_future();
        let entries = call(read).await;
        entries.map_err(|error| Failure::call(format!("read keyspace {}", self.name), &error))
    }

    /// Sends a step's write once. Returns `None` if it has none, or if the record has expired.
    async fn send(&self, item: &Item, step: Step) -> Result<Option<Cas>, Error> {
        let (key, now_ms) = (item.key.clone(), self.now_ms());
        let pending = match step {
            Step::Done(_) => return Ok(None),
            Step::Put(_) if item.expiry.has_passed(now_ms) => return Ok(None),
            Step::Put(version) => {
                let mut put = self.handle.put(key, item.value.clone()).timeout(WRITE_TIMEOUT);
                if let Some(ttl) = item.expiry.ttl(now_ms) {
                    put = put.ttl(ttl);
                }
                match version {
                    Some(version) => put.if_version(version).into_future(),
                    None => put.if_absent().into_future(),
                }
            }
            Step::Delete(version) => {
                self.handle.delete(key).timeout(WRITE_TIMEOUT).if_version(version).into_future()
            }
        };
        pending.await.map(Some)
    }

    fn describe(&self, item: &Item) -> String {
        format!("key \"{}\" of keyspace {}", escape(&item.key), self.name)
    }
}

impl Writer {
    pub(super) fn new(options: &Options, targets: Vec<Target>, began: Version) -> Writer {
        Writer {
            targets,
            began,
            mode: options.mode,
            dry_run: options.dry_run,
            pacer: Pacer::new(options.bytes_per_second.unwrap_or(0), PACER_SLACK),
            in_flight: Pace::new(RECORDS_IN_FLIGHT_MAX, Duration::MAX),
            failed: OnceLock::new(),
            may_write_late: AtomicBool::new(false),
            has_lost_history: AtomicBool::new(false),
            samples: Mutex::default(),
        }
    }

    /// Returns whether a write had an unknown outcome, so that it may still be on its way.
    pub(super) fn may_write_late(&self) -> bool {
        self.may_write_late.load(Ordering::Relaxed)
    }

    /// Returns whether the writer has failed because the restore's start has left the history.
    pub(super) fn has_lost_history(&self) -> bool {
        self.has_lost_history.load(Ordering::Relaxed)
    }

    /// Keeps the start of a restore in place readable, as a slow scan keeps its version. The hold
    /// outlasts the run by five minutes, within which another can continue.
    pub(super) async fn hold_history(&self) -> ! {
        let held = if self.mode == Mode::Closed { &[] } else { &self.targets[..] };
        loop {
            let renewals = stream::iter(held).for_each_concurrent(HOLDS_IN_FLIGHT, |target| {
                // A page of one byte only keeps the version, whatever the range holds.
                let scan = target.handle.scan("\0".."\0\0").at(self.began).page_bytes(1);
                // The next renewal makes up for a failure, and a loss shows in `keep_deletions`.
                scan.timeout(HOLD_INTERVAL).page_to_end().into_future().map(drop)
            });
            tokio::join!(renewals, tokio::time::sleep(HOLD_INTERVAL));
        }
    }

    /// Returns the keys that a dry run has collected.
    pub(super) fn samples(&self) -> Samples {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Restores records of one keyspace in place, or counts them for a dry run.
    pub(super) async fn restore(
        &self,
        target: &Target,
        items: Vec<Item>,
    ) -> Result<Counts, Failure> {
        self.pace(&items).await;
        let steps = match self.mode {
            // Only a dry run gets here, and its keyspaces count as empty.
            Mode::Closed => {
                let now_ms = target.now_ms();
                items.iter().map(|item| decide::step(item, None, None, now_ms)).collect()
            }
            Mode::InPlace | Mode::Exact => {
                let entries = target.read(&items).await?;
                let (began, now_ms) = (self.began, target.now_ms());
                let began = (self.mode == Mode::Exact).then_some(began);
                let pairs = items.iter().zip(&entries);
                let mut steps: Vec<Step> = pairs
                    .map(|(item, it)| decide::step(item, it.as_ref(), began, now_ms))
                    .collect();
                self.keep_deletions(target, &items, &mut steps).await?;
                steps
            }
        };
        self.apply_all(target, &items, &steps).await
    }

    /// Leaves absent the keys that were deleted since the restore began. An absent key has no
    /// version, so only a read at the start shows that.
    async fn keep_deletions(
        &self,
        target: &Target,
        items: &[Item],
        steps: &mut [Step],
    ) -> Result<(), Failure> {
        let absent: Vec<usize> =
            (0..steps.len()).filter(|at| steps[*at] == Step::Put(None)).collect();
        if absent.is_empty() {
            return Ok(());
        }
        let keys: Vec<Bytes> = absent.iter().map(|at| items[*at].key.clone()).collect();
        let mut retries = Retries::new();
        let entries = loop {
            let read = target.handle.multi_get(keys.clone()).timeout(READ_TIMEOUT);
            let error = match read.at(self.began).await {
                Ok(entries) => break entries,
                Err(error) => error,
            };
            if error.kind() == ErrorKind::VersionGone {
                self.has_lost_history.store(true, Ordering::Relaxed);
                let what = format!(
                    "the history of keyspace {} no longer reaches the start of this restore, which \
                     would bring back keys that were deleted since",
                    target.name
                );
                return Err(Failure::new(Exit::Precondition, what));
            }
            if let Err(error) = retries.after(error).await {
                return Err(Failure::call(format!("read keyspace {}", target.name), &error));
            }
        };
        let now_ms = target.now_ms();
        for (at, entry) in absent.into_iter().zip(entries) {
            if decide::was_deleted(entry.as_ref(), now_ms) {
                steps[at] = Step::Done(Fate::Kept);
            }
        }
        Ok(())
    }

    /// Waits until the rate allows these records.
    pub(super) async fn pace(&self, items: &[Item]) {
        let bytes: usize = items.iter().map(|item| item.key.len() + item.value.len()).sum();
        self.pacer.pay(bytes as u64).await;
    }

    /// Takes one step for each record, concurrently.
    pub(super) async fn apply_all(
        &self,
        target: &Target,
        items: &[Item],
        steps: &[Step],
    ) -> Result<Counts, Failure> {
        let (mut counts, mut writes) = (Counts::default(), Vec::new());
        for (item, step) in items.iter().zip(steps) {
            match *step {
                Step::Done(fate) => counts.count(fate),
                step if self.dry_run => {
                    self.sample(step.fate(), target, item);
                    counts.count(step.fate());
                }
                step => writes.push((item, step)),
            }
        }
        let groups =
            target.batcher.group(writes, usize::MAX, |(it, _)| (&it.key[..], it.value.len()));
        let writes: Vec<_> = groups.iter().map(|group| self.apply_group(target, group)).collect();
        for fate in try_join_all(writes).await?.into_iter().flatten() {
            counts.count(fate);
        }
        Ok(counts)
    }

    /// Takes the steps of one shard, in batches of which two may be in flight at the present pace.
    async fn apply_group(
        &self,
        target: &Target,
        mut group: &[(&Item, Step)],
    ) -> Result<Vec<Fate>, Failure> {
        let mut fates = Vec::with_capacity(group.len());
        while !group.is_empty() {
            let (batch, rest) = group.split_at(group.len().min(self.in_flight.limit().div_ceil(2)));
            if let [(item, step)] = batch {
                fates.push(self.apply(target, item, *step, false).await?);
            } else {
                // The limit may have fallen below this batch meanwhile.
                let Some(turn) = self.in_flight.turn(batch.len()).await else { continue };
                fates.extend(self.apply_batch(target, batch, turn).await?);
            }
            group = rest;
        }
        Ok(fates)
    }

    /// Takes the steps in one batch, or else singly.
    async fn apply_batch(
        &self,
        target: &Target,
        group: &[(&Item, Step)],
        turn: Turn<'_>,
    ) -> Result<Vec<Fate>, Failure> {
        self.check_failed()?;
        let (operations, fates) = operations(group, target.now_ms());
        let may_be_applied = match target.batcher.send(operations, Some(WRITE_TIMEOUT)).await {
            Sent::Applied => {
                turn.acknowledged();
                return Ok(fates);
            }
            Sent::Mismatch | Sent::No => false,
            Sent::Failed(error) => {
                turn.slow_down();
                error.outcome() != Outcome::NotApplied
            }
        };
        drop(turn);
        self.may_write_late.fetch_or(may_be_applied, Ordering::Relaxed);
        let writes: Vec<_> = group
            .iter()
            .map(|(item, step)| self.apply(target, item, *step, may_be_applied))
            .collect();
        try_join_all(writes).await
    }

    /// Takes one step. `may_be_applied` says that a batch with this step had an unknown outcome.
    async fn apply(
        &self,
        target: &Target,
        item: &Item,
        step: Step,
        mut may_be_applied: bool,
    ) -> Result<Fate, Failure> {
        let (mut kept, mut retries) = (None, Retries::new());
        loop {
            // Retries keep the turn while it fits the limit, and so end an outage in time. The wait
            // for a new turn, behind thousands of records, does not count as an outage.
            let turn = match kept.take().and_then(Turn::renew) {
                Some(turn) => turn,
                None => {
                    retries = Retries::new();
                    self.in_flight.turn(1).await.expect("a restore's pace never gives up")
                }
            };
            self.check_failed()?;
            let error = match target.send(item, step).await {
                Ok(None) => return Ok(Fate::Expired),
                Ok(Some(Cas::Applied(_))) => {
                    turn.acknowledged();
                    return Ok(step.fate());
                }
                Ok(Some(Cas::Mismatch { current, .. })) => {
                    turn.acknowledged();
                    let is_as_wanted = match step {
                        Step::Delete(_) => current.is_none(),
                        _ => current.is_some_and(|entry| item.matches(&entry)),
                    };
                    return Ok(if may_be_applied && is_as_wanted {
                        step.fate()
                    } else {
                        Fate::Kept
                    });
                }
                Err(error) => error,
            };
            turn.slow_down();
            kept = Some(turn);
            may_be_applied |= error.outcome() != Outcome::NotApplied;
            self.may_write_late.fetch_or(may_be_applied, Ordering::Relaxed);
            if let Err(error) = retries.after(error).await {
                self.failed.get_or_init(|| (format!("write {}", target.describe(item)), error));
            }
        }
    }

    fn check_failed(&self) -> Result<(), Failure> {
        self.failed.get().map_or(Ok(()), |(what, error)| Err(Failure::call(what.clone(), error)))
    }

    fn sample(&self, fate: Fate, target: &Target, item: &Item) {
        let mut samples = self.samples.lock().unwrap_or_else(PoisonError::into_inner);
        let samples = samples.entry(fate).or_default();
        if samples.len() < SAMPLES_MAX {
            samples.push((target.name.clone(), Bytes::copy_from_slice(&item.key)));
        }
    }
}

/// Returns the writes of a group, and each record's fate if they are applied.
fn operations(group: &[(&Item, Step)], now_ms: u64) -> (Vec<Operation>, Vec<Fate>) {
    let mut operations = Vec::with_capacity(group.len());
    let mut fates = Vec::with_capacity(group.len());
    for &(item, step) in group {
        match step {
            Step::Done(_) => {}
            Step::Put(_) if item.expiry.has_passed(now_ms) => {
                fates.push(Fate::Expired);
                continue;
            }
            Step::Put(version) => {
                let put = Operation::put(item.key.clone(), item.value.clone());
                let put = item.expiry.ttl(now_ms).into_iter().fold(put, Operation::ttl);
                operations.push(match version {
                    Some(version) => put.if_version(version),
                    None => put.if_absent(),
                });
            }
            Step::Delete(version) => {
                operations.push(Operation::delete(item.key.clone()).if_version(version));
            }
        }
        fates.push(step.fate());
    }
    (operations, fates)
}

//! Runs a prepared restore as a job of the cluster: begins or continues it, reports its position,
//! and finishes or pauses it. A dry run takes the same steps without a job.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::erasures::{Erased, Erasures};
use coracle_backup::{Keys, layout};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::letters::{self, ErasedLetters};
use coracle_cli_base::output::{Output, Progress, bytes};
use coracle_cli_base::quote::printable;
use coracle_cli_base::retries::{OUTAGE_MAX, call};
use coracle_client::admin::access::Erasure;
use coracle_client::admin::{OperationId, RestoreStep, UpdateRestore};
use coracle_client::{Client, Version};
use coracle_proto::credentials::Sha256;
use coracle_proto::feed_keys::{SUBSCRIPTIONS, name_in};
use tokio::time::Instant;

use crate::loads::Loader;

use super::control::{Control, Recorded};
use super::copy::{Pass, copy};
use super::fill::{Versions, fill};
use super::indexes::{self, Indexes};
use super::plan::{Mode, Plan};
use super::policy::{self, Destination};
use super::position::{LoadPosition, RestorePosition};
use super::predecessor::Predecessor;
use super::prepare::{Prepared, not_empty, probe};
use super::stop::Stop;
use super::subscriptions::renumbering;
use super::summary::{self, Stopped, Summary};
use super::sweep::{sweep, sweep_older};
use super::writer::{Target, Writer};

/// Interval between reports. A cancelled restore stops within it.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between updates of the progress line.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum size of a report's message, which the cluster sets. Beyond: truncated.
const MESSAGE_BYTES_MAX: usize = 1 << 10;

/// Maximum erasures of one report, which the cluster sets. Further ones go in the next.
const ERASURES_PER_REPORT: usize = 1_000;

/// Times in a row that loads outlast the history without advancing the position. Beyond: the
/// restore pauses.
const FRUITLESS_ATTEMPTS_MAX: u32 = 2;

/// One run of a restore.
struct Run<'a, C> {
    client: &'a Client,
    control: &'a C,
    output: &'a Output,
    progress: RefCell<Progress>,
    plan: Arc<Plan>,
    keys: Keys,
    /// `None` for a dry run.
    id: Option<OperationId>,
    /// See [`Recorded::ids`].
    ids: BTreeMap<String, u32>,
    fence: Cell<u64>,
    position: RefCell<RestorePosition>,
    /// Whether the position may be recorded, which tells later runs that the keyspaces were empty.
    has_started: Cell<bool>,
    /// See [`Pass::bytes_done`].
    bytes_done: Arc<AtomicU64>,
}

/// What a run has done and found before its job began.
struct Earlier {
    /// The number of revocations and audit rules that it has added.
    safeguards: usize,
    /// The ids of the keyspaces that existed, by name.
    ids: BTreeMap<String, u32>,
    predecessor: Option<Predecessor>,
}

/// Runs a restore until it is complete, fails, or `interrupt` resolves.
pub(super) async fn execute(
    client: &Client,
    control: &impl Control,
    prepared: Prepared,
    output: &Output,
    mut interrupt: Pin<&mut impl Future<Output = ()>>,
) -> Result<Summary, Failure> {
    let (Prepared { plan, erasures, keys, older, predecessor }, started) =
        (prepared, Instant::now());
    let request = plan.request(false);
    let beginning = async {
        // First, so that a caller who may not add them closes no keyspace.
        let (ids, cluster_id) = (keyspace_ids(client).await?, cluster_id(client));
        let here = Destination { cluster_id: &cluster_id, ids: &ids };
        let added =
            policy::safeguard(control, &plan, &erasures.newer_policies, here, output).await?;
        let recorded = match plan.options.dry_run {
            true => None,
            false => Some(expect_job(control.begin(&request, &plan.ring).await?)?),
        };
        Ok::<_, Failure>((recorded, Earlier { safeguards: added, ids, predecessor }))
    };
    let (recorded, earlier) = tokio::select! {
        biased;
        begun = beginning => begun?,
        () = interrupt.as_mut() => {
            let what = "interrupted; the restore may have begun and closed its keyspaces";
            let next = "run the same command to continue, or see coracle operation ls";
            return Err(Failure::new(Exit::Interrupted, what).next(next));
        }
    };
    let run = Run::new(client, control, output, plan, keys, recorded, request.fence)?;
    let result = tokio::select! {
        biased;
        () = interrupt.as_mut() => Err(Stop::Interrupted),
        result = run.restore(erasures, earlier, started) => result,
    };
    run.progress.borrow_mut().clear();
    match result {
        Ok(result) => result,
        Err(stop) => Err(run.pause(stop, older.as_deref()).await),
    }
}

/// Returns the ids of all keyspaces of the cluster by name.
async fn keyspace_ids(client: &Client) -> Result<BTreeMap<String, u32>, Failure> {
    let admin = client.admin();
    let listed = call(|| admin.keyspaces()).await;
    let listed = listed.map_err(|error| Failure::call("list the keyspaces", &error))?;
    Ok(listed.into_iter().map(|it| (it.name, it.id)).collect())
}

fn cluster_id(client: &Client) -> String {
    client.admin().cached_map().cluster_id
}

fn expect_job(recorded: Option<Recorded>) -> Result<Recorded, Failure> {
    recorded.ok_or_else(|| Failure::failed("the cluster has begun the restore without naming it"))
}

impl<'a, C: Control> Run<'a, C> {
    fn new(
        client: &'a Client,
        control: &'a C,
        output: &'a Output,
        plan: Arc<Plan>,
        keys: Keys,
        recorded: Option<Recorded>,
        fence: u64,
    ) -> Result<Self, Failure> {
        let mut earlier = recorded.as_ref().map(Recorded::decode_position).transpose()?.flatten();
        let merges = plan.options.closes().then_some(plan.changes.is_some());
        if let (Some(earlier), Some(merges)) = (&mut earlier, merges)
            && earlier.loads.is_none()
        {
            // A closed restore that began with conditional writes counts files in another order.
            // The loads hide all that it wrote, and the sweep deletes what they leave out.
            output.note("this restore began without loads, so it starts again at the first file");
            earlier.loads = Some(LoadPosition { merges, ..LoadPosition::default() });
            earlier.restart(earlier.erasures.clone());
        }
        if earlier.as_ref().is_some_and(|it| it.loads.map(|loads| loads.merges) != merges) {
            let what = "another run has just begun this restore, in another way";
            return Err(Failure::new(Exit::Precondition, what).next("run the same command again"));
        }
        let loads = merges.map(|merges| LoadPosition { merges, ..LoadPosition::default() });
        let has_started = earlier.is_some();
        let position = earlier.unwrap_or(RestorePosition { loads, ..RestorePosition::default() });
        Ok(Run {
            client,
            control,
            output,
            progress: RefCell::new(output.progress()),
            plan,
            keys,
            id: recorded.as_ref().map(|recorded| recorded.id),
            ids: recorded.map(|recorded| recorded.ids).unwrap_or_default(),
            fence: Cell::new(fence),
            bytes_done: Arc::new(AtomicU64::new(position.bytes)),
            position: RefCell::new(position),
            has_started: Cell::new(has_started),
        })
    }

    /// Takes all steps. After the inner error, the restore has ended and cannot be continued.
    async fn restore(
        &self,
        mut erasures: Erasures,
        earlier: Earlier,
        started: Instant,
    ) -> Result<Result<Summary, Failure>, Stop> {
        if !self.has_started.get() {
            self.position.borrow_mut().erasures = self.erased(&erasures).1;
        }
        if let Some(refusal) = self.start(&self.targets()).await? {
            self.report(RestoreStep::Abandon, &refusal.what).await?;
            return Ok(Err(refusal));
        }
        let (mut ids, cluster_id) = (earlier.ids.clone(), cluster_id(self.client));
        ids.extend(self.ids.clone());
        let here = Destination { cluster_id: &cluster_id, ids: &ids };
        let mut safeguards = earlier.safeguards;
        // The job has created keyspaces.
        if ids != earlier.ids {
            let (plan, newer) = (&self.plan, &erasures.newer_policies);
            safeguards += policy::safeguard(self.control, plan, newer, here, self.output).await?;
        }
        let writer = self.write_and_report(here, &mut erasures).await?;
        let (newer, with_grants) = (&erasures.newer_policies, self.plan.options.with_grants);
        let (grants, entries) =
            policy::restore(self.control, &self.plan, newer, here, self.output).await?;
        if self.plan.options.closes() {
            self.hand_over(&erasures).await?;
            if writer.may_write_late() {
                self.replace_fence().await?;
            }
        }
        let indexes = self.prepare_opening(earlier.predecessor, &cluster_id).await?;
        self.report(RestoreStep::Finish, "").await?;
        self.switch_logs_off().await;
        let subscriptions = self.restored_subscriptions().await;
        let has_new_erasures = self.position.borrow().erasures != self.erased(&erasures).1;
        Ok(Ok(Summary {
            operation: self.id.map(|id| id.0),
            dry_run: self.id.is_none(),
            base: self.plan.moment.base.manifest().version.to_string(),
            at: self.plan.version().to_string(),
            keyspaces: self.plan.names(),
            keyspaces_left_out: self.plan.left_out(),
            keyspaces_deleted: self.plan.deleted().into_iter().map(|(name, _)| name).collect(),
            keyspaces_skipped: self.plan.skipped(),
            subscriptions,
            indexes,
            ring: self.plan.ring.name.clone(),
            counts: self.position.borrow().counts,
            deletions_replayed: self.position.borrow().loads.map_or(0, |loads| loads.deletions),
            grants_added: if with_grants { grants } else { 0 },
            grants_left_out: if with_grants { 0 } else { grants },
            policy_entries_added: safeguards + if with_grants { entries } else { 0 },
            policy_entries_left_out: if with_grants { 0 } else { entries },
            erased_meanwhile: has_new_erasures && self.id.is_some(),
            samples: summary::samples(writer.samples()),
            seconds: started.elapsed().as_secs_f64(),
        }))
    }

    /// Declares the indexes, so that no query finds one missing, and retires the predecessor.
    async fn prepare_opening(
        &self,
        predecessor: Option<Predecessor>,
        cluster_id: &str,
    ) -> Result<Indexes, Stop> {
        let steps = async {
            let indexes = indexes::restore(self.client, &self.plan).await?;
            if let Some(predecessor) = predecessor {
                predecessor.retire(cluster_id, self.output).await?;
            }
            Ok(indexes)
        };
        tokio::select! {
            biased;
            result = steps => result,
            stop = self.keep_reporting() => Err(stop),
        }
    }

    /// Switches off the change logs that were off in the backup. Nodes check that against the
    /// subscriptions, whose keyspace must be open by now. A log that stays on loses nothing.
    async fn switch_logs_off(&self) {
        if !self.plan.options.closes() {
            return;
        }
        for selected in self.plan.keyspaces.iter().filter(|it| it.source.change_log_off) {
            let name = &selected.target.name;
            if let Err(error) = self.control.switch_log_off(name).await {
                self.output.note(&printable(&format!(
                    "warning: the change log of keyspace {name} stays on: {error}"
                )));
            }
        }
    }

    /// Lists the subscriptions that now miss changes: all if they were restored themselves, and
    /// otherwise those of the keyspaces that were closed. It is only advice, so errors are ignored.
    async fn restored_subscriptions(&self) -> Vec<String> {
        let names = self.plan.names();
        let has_all = names.contains(&name_in(SUBSCRIPTIONS, &self.plan.ring.name));
        if !self.plan.options.closes() || !(has_all || self.plan.options.replace) {
            return Vec::new();
        }
        let handle = self.client.keyspace(names[0].as_str());
        let listed = handle.subscriptions().await.unwrap_or_default().into_iter();
        listed.filter(|it| has_all || names.contains(&it.keyspace)).map(|it| it.name).collect()
    }

    fn targets(&self) -> Vec<Target> {
        let target = |name: String| match self.plan.options.closes() {
            true => Target::new(name.clone(), self.control.fenced(&name, self.fence.get())),
            false => Target::new(name.clone(), self.client.keyspace(name.as_str())),
        };
        self.plan.names().into_iter().map(target).collect()
    }

    /// Records the position before this run's first write. Returns the refusal instead if the base
    /// was pruned before the restore began, or a keyspace got keys before it was closed.
    async fn start(&self, targets: &[Target]) -> Result<Option<Failure>, Stop> {
        if self.plan.options.mode == Mode::Closed && self.id.is_none() {
            // The keyspaces of this dry run may be missing or closed.
            return Ok(None);
        }
        // The response carries the cluster's time, which decides what has expired.
        let first = &targets[0];
        let read = call(|| first.handle.get(Bytes::from_static(b"\0")).into_future()).await;
        read.map_err(|error| Failure::call(format!("read keyspace {}", first.name), &error))?;
        if self.has_started.get() {
            // If the position was reset, loads would make the recorded one untrue.
            self.report(RestoreStep::Progress, "").await?;
            return Ok(None);
        }
        // Pruning deletes the manifest first, and spares the base from now on.
        let base = &self.plan.moment.base;
        let (bucket, name) = (base.bucket(), layout::manifest(base.folder()));
        if bucket.size(&name).await == Ok(None) {
            let version = base.manifest().version;
            let what = format!("base {version} was just deleted: nothing was restored");
            let next = format!("choose another one: coracle backup ls {}", bucket.url());
            return Ok(Some(Failure::new(Exit::Precondition, what).next(next)));
        }
        for target in targets {
            let found = probe(&target.handle, &target.name).await?;
            if !self.plan.options.closes() {
                // All keyspaces share the shards' clocks.
                self.position.borrow_mut().began = found.version.0;
                break;
            } else if found.has_keys && self.plan.needs_empty(&target.name) {
                return Ok(Some(not_empty(&target.name)));
            }
        }
        self.has_started.set(true);
        self.report(RestoreStep::Progress, "").await?;
        Ok(None)
    }

    /// Makes all changes to the keys, and reports the position meanwhile. Returns the last writer.
    async fn write_and_report(
        &self,
        here: Destination<'_>,
        erasures: &mut Erasures,
    ) -> Result<Arc<Writer>, Stop> {
        let began = Version(self.position.borrow().began);
        let mut fruitless = 0;
        loop {
            let writer = Arc::new(Writer::new(&self.plan.options, self.targets(), began));
            let bytes_before = self.position.borrow().bytes;
            let result = tokio::select! {
                biased;
                result = self.write(&writer, here, erasures) => result,
                stop = self.keep_reporting() => Err(stop),
                never = self.show_progress() => never,
                never = writer.hold_history() => never,
            };
            self.progress.borrow_mut().clear();
            fruitless =
                if self.position.borrow().bytes == bytes_before { fruitless + 1 } else { 0 };
            match result {
                Err(Stop::VersionGone(_)) if fruitless <= FRUITLESS_ATTEMPTS_MAX => {
                    self.output.note("a load took too long: continuing after the complete files");
                    // Abandoned loads may still be on their way.
                    self.replace_fence().await?;
                }
                Err(Stop::Failed(failure)) if writer.has_lost_history() => {
                    return Err(Stop::HistoryGone(failure));
                }
                result => return result.map(|()| writer),
            }
        }
    }

    /// Makes all changes to the keys.
    async fn write(
        &self,
        writer: &Arc<Writer>,
        here: Destination<'_>,
        erasures: &mut Erasures,
    ) -> Result<(), Stop> {
        let note = |text: &str| {
            self.progress.borrow_mut().clear();
            self.output.note(text);
        };
        let loading = match self.plan.options.closes() {
            true => {
                let (bucket, keys) = (self.plan.moment.base.bucket().clone(), self.keys.clone());
                let loader = Loader::new(self.control.cluster(), bucket, keys, OUTAGE_MAX, &note);
                let loader =
                    loader.in_ring(&self.plan.ring.name).with_noted(self.plan.noted.clone());
                let versions = Versions::new(self.control, &self.plan, here, self.fence.get())?;
                Some((loader.with_rate(self.plan.options.bytes_per_second), versions))
            }
            false => None,
        };
        loop {
            let (erased, hash) = self.erased(erasures);
            if self.plan.options.closes() && self.position.borrow().erasures != hash {
                // Complete files may hold keys that were erased since, so all are checked again.
                self.position.borrow_mut().restart(hash.clone());
            }
            let (plan, bytes_done) = (self.plan.clone(), self.bytes_done.clone());
            let renumbering = renumbering(&plan, here);
            let (writer, letters) = (writer.clone(), self.erased_letters(erasures));
            let pass = Pass { plan, writer, erased, letters, renumbering, bytes_done };
            match &loading {
                Some((loader, versions)) => fill(pass, loader, versions, &self.position).await?,
                None => copy(pass, &self.position).await?,
            }
            erasures.add(self.control.erasures().await?.unwrap_or_default());
            // In place, a key with an erased prefix may be a client's by now, and must stay.
            if !self.plan.options.closes() || self.erased(erasures).1 == hash {
                break;
            }
        }
        self.erase_letters(writer, erasures).await?;
        match self.plan.options.mode {
            Mode::Closed => sweep_older(&self.plan, writer, &self.position).await,
            Mode::Exact => sweep(&self.plan, writer, &self.position).await,
            Mode::InPlace => Ok(()),
        }
    }

    fn erased_letters(&self, erasures: &Erasures) -> ErasedLetters {
        let erased = erasures.by_name(&self.plan.manifest().keyspaces);
        ErasedLetters { erased, version: self.plan.version() }
    }

    /// Deletes the erased letters that a load has brought.
    async fn erase_letters(&self, writer: &Writer, erasures: &Erasures) -> Result<(), Failure> {
        let erased = self.erased_letters(erasures);
        let queues = (0..writer.targets.len()).find(|it| self.plan.holds_queues(*it));
        let Some(queues) =
            queues.filter(|_| self.plan.options.closes() && !erased.erased.is_empty())
        else {
            return Ok(());
        };
        let handle = &writer.targets[queues].handle;
        let deleted = call(|| letters::erase(handle, |it| erased.covers(it))).await;
        let deleted = deleted.map_err(|error| Failure::call("delete the dead letters", &error))?;
        let counts = &mut self.position.borrow_mut().counts;
        counts.restored = counts.restored.saturating_sub(deleted);
        counts.erased += deleted;
        Ok(())
    }

    /// Returns the erased prefixes of each keyspace, and a hash of them all.
    fn erased(&self, erasures: &Erasures) -> (Vec<Erased>, String) {
        let keyspaces = self.plan.keyspaces.iter();
        let erased: Vec<Erased> =
            keyspaces.map(|it| erasures.of(&it.source, Some(&it.target.name))).collect();
        let hashes: Vec<u8> = erased.iter().flat_map(|it| Sha256::of(&it.identity()).0).collect();
        (erased, Sha256::of(&hashes).to_string())
    }

    /// Records the erasures for the restored keyspaces, so that this cluster's backups list them.
    async fn hand_over(&self, erasures: &Erasures) -> Result<(), Stop> {
        let mut all = Vec::new();
        for selected in &self.plan.keyspaces {
            let name = selected.target.name.as_str();
            all.extend(erasures.concerning(&selected.source, Some(name)).into_iter().map(|it| {
                let hash = Bytes::copy_from_slice(&it.prefix_hash.0);
                Erasure::new(name, it.prefix_length, hash, it.erased_at_ms)
            }));
        }
        for erasures in all.chunks(ERASURES_PER_REPORT) {
            let Some(update) = self.update(RestoreStep::Progress, "") else { break };
            self.control.update(&UpdateRestore { erasures: erasures.to_vec(), ..update }).await?;
        }
        Ok(())
    }

    /// Takes the restore over from itself. That waits for every write with the old fence, which
    /// could otherwise bring back a key that a client deletes after the opening.
    async fn replace_fence(&self) -> Result<(), Stop> {
        // Fails if the restore is no longer this run's to take over.
        self.report(RestoreStep::Progress, "").await?;
        let request = self.plan.request(false);
        let Recorded { id, .. } = expect_job(self.control.begin(&request, &self.plan.ring).await?)?;
        if Some(id) != self.id {
            let (fence, step) = (request.fence, RestoreStep::Abandon);
            self.control.update(&UpdateRestore { id, fence, step, ..Default::default() }).await?;
            return Err(Stop::Superseded("it ended before it was complete".to_owned()));
        }
        self.fence.set(request.fence);
        Ok(())
    }

    /// Records why the run stops, and builds its error.
    async fn pause(&self, stop: Stop, older: Option<&str>) -> Failure {
        let (keyspaces, mode) = (self.plan.names(), self.plan.options.mode);
        let deltas = layout::deltas(self.plan.moment.series.folder());
        let stopped = Stopped { id: self.id, mode, keyspaces: &keyspaces, older, deltas: &deltas };
        let message = match &stop {
            Stop::Superseded(_) => return stopped.failure(stop),
            Stop::Damaged(error) => error.to_string(),
            Stop::Interrupted => "interrupted".to_owned(),
            Stop::HistoryGone(_) => "the history of its start is gone: cancel it".to_owned(),
            // The cause may name a key, which the readers of operations must not see.
            Stop::Failed(_) | Stop::VersionGone(_) => "the client has failed".to_owned(),
        };
        match (self.report(RestoreStep::Pause, &message).await, stop) {
            // That explains why the writes were refused.
            (Err(superseded @ Stop::Superseded(_)), Stop::Failed(_)) => stopped.failure(superseded),
            (_, stop) => stopped.failure(stop),
        }
    }

    async fn keep_reporting(&self) -> Stop {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            if let Err(stop) = self.report(RestoreStep::Progress, "").await {
                return stop;
            }
        }
    }

    async fn show_progress(&self) -> ! {
        let all = self.plan.bytes_all();
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let done = self.bytes_done.load(Ordering::Relaxed);
            self.progress.borrow_mut().update(|| match self.plan.options.deletes_new_keys() {
                true if done >= all => "looking for keys that the backup lacks".to_owned(),
                _ => format!("{} of {}", bytes(done), bytes(all)),
            });
        }
    }

    async fn report(&self, step: RestoreStep, message: &str) -> Result<(), Stop> {
        match self.update(step, message) {
            Some(update) => self.control.update(&update).await,
            None => Ok(()),
        }
    }

    /// Builds a report; `None` in a dry run.
    fn update(&self, step: RestoreStep, message: &str) -> Option<UpdateRestore> {
        let position = self.position.borrow();
        Some(UpdateRestore {
            id: self.id?,
            fence: self.fence.get(),
            step,
            position: if self.has_started.get() { position.encode() } else { Bytes::new() },
            bytes_done: self.bytes_done.load(Ordering::Relaxed),
            records_done: position.counts.written(),
            parts_done: position.files,
            message: message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned(),
            erasures: Vec::new(),
        })
    }
}

//! Fills closed keyspaces by loads, and advances the position over those that are complete.
//!
//! Each load gets one version, above all that the keyspaces hold and above those of earlier loads.
//! So loads may finish in any order, and a continued run hides what an earlier one wrote after the
//! position: it repeats all that at higher versions.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_backup::erasures::version_ms;
use coracle_backup::load::data_file;
use coracle_backup::manifest::FileEntry;
use coracle_cli_base::failure::Failure;
use coracle_proto::v1;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep};

use crate::loads::{Load, Loader, base_files};

use super::control::Control;
use super::copy::Pass;
use super::plan::Plan;
use super::policy::Destination;
use super::position::{Counts, LoadPosition, RestorePosition};
use super::replay::{Advance, Completed, Source, Work, merged, replayed};
use super::stop::Stop;

/// Age at which the cluster is asked for a new version, so that a load has nearly the whole history
/// to finish.
const VERSION_AGE_MAX: Duration = Duration::from_secs(60);

/// Interval between estimates of the progress under `--rate`.
const ESTIMATE_INTERVAL: Duration = Duration::from_millis(250);

/// The versions of one run's loads. They never fall.
pub(super) struct Versions<'a, C> {
    control: &'a C,
    fence: u64,
    /// The ids in this cluster, in the order of the plan's keyspaces.
    ids: Vec<u32>,
    next: Cell<u64>,
    /// The cluster's time in milliseconds at the latest answer, and when that came.
    asked: Cell<(u64, Instant)>,
}

impl<'a, C: Control> Versions<'a, C> {
    /// Creates the versions of the run with this fence. Fails if a keyspace is missing.
    pub(super) fn new(
        control: &'a C,
        plan: &Plan,
        here: Destination<'_>,
        fence: u64,
    ) -> Result<Self, Failure> {
        let id = |name: &String| {
            let deleted = || Failure::failed(format!("keyspace {name} was deleted"));
            here.ids.get(name).copied().ok_or_else(deleted)
        };
        let ids = plan.names().iter().map(id).collect::<Result<_, _>>()?;
        Ok(Versions {
            control,
            fence,
            ids,
            next: Cell::new(1),
            asked: Cell::new((0, Instant::now())),
        })
    }

    /// Moves above all that some keyspaces hold, and shuts earlier runs out of them.
    async fn pass(&self, ids: &[u32]) -> Result<(), Failure> {
        for id in ids {
            let version = self.control.restore_version(*id, self.fence).await?;
            self.next.set(self.next.get().max(version + 1));
            self.asked.set((version_ms(version), Instant::now()));
        }
        Ok(())
    }

    /// Returns the version of the next load, and the cluster's time in milliseconds.
    async fn take(&self) -> Result<(u64, u64), Failure> {
        if self.asked.get().1.elapsed() >= VERSION_AGE_MAX {
            self.pass(&self.ids[..1]).await?;
        }
        let (time_ms, asked_at) = self.asked.get();
        let version = self.next.replace(self.next.get() + 1);
        Ok((version, time_ms + asked_at.elapsed().as_millis() as u64))
    }
}

/// Loads all that follows the position.
pub(super) async fn fill(
    pass: Pass,
    loader: &Loader<'_>,
    versions: &Versions<'_, impl Control>,
    position: &RefCell<RestorePosition>,
) -> Result<(), Stop> {
    versions.pass(&versions.ids).await?;
    let (from, bytes) = {
        let mut position = position.borrow_mut();
        let loads = position.loads.get_or_insert_default();
        if loads.first_version == 0 {
            loads.first_version = versions.next.get();
        }
        (*loads, position.bytes)
    };
    pass.bytes_done.store(bytes, Ordering::Relaxed);
    let (common, bytes_begun) = (&request(&pass, &versions.ids, versions.fence), &Cell::new(bytes));
    let plan = &*pass.plan;
    let loads = work(plan, from).and_then(|Work { source, advance }| async move {
        let (version, now_ms) = versions.take().await?;
        bytes_begun.set(bytes_begun.get() + advance.bytes);
        let request = v1::LoadRequest { version, now_ms, ..common.clone() };
        Ok::<_, Stop>((advance, load(plan, source, request)))
    });
    let loading = async {
        // What is loaded, but not yet covered by the position.
        let (mut loaded, mut pending) = (pin!(loader.run(loads)), position.borrow().clone());
        while let Some((advance, response)) = loaded.try_next().await? {
            add(&mut pending, advance, response);
            pass.bytes_done.fetch_max(pending.bytes, Ordering::Relaxed);
            if advance.completes.is_some() {
                position.borrow_mut().clone_from(&pending);
            }
        }
        Ok::<_, Stop>(())
    };
    tokio::select! {
        biased;
        result = loading => result,
        never = estimate_progress(&pass, bytes_begun) => never,
    }
}

/// Raises the progress by `--rate`, up to the end of the loads that have begun. A load reports only
/// when it ends, which may be minutes away.
async fn estimate_progress(pass: &Pass, bytes_begun: &Cell<u64>) -> ! {
    let Some(rate) = pass.plan.options.bytes_per_second else { std::future::pending::<!>().await };
    let (began, first) = (Instant::now(), pass.bytes_done.load(Ordering::Relaxed));
    loop {
        sleep(ESTIMATE_INTERVAL).await;
        let allowed = first.saturating_add((rate as f64 * began.elapsed().as_secs_f64()) as u64);
        pass.bytes_done.fetch_max(allowed.min(bytes_begun.get()), Ordering::Relaxed);
    }
}

/// Streams the work after a position, in the order of the backup.
fn work(plan: &Plan, from: LoadPosition) -> LocalBoxStream<'_, Result<Work, Stop>> {
    let of_file = move |file: FileEntry| {
        let source = match plan.needs(&file) {
            true => Source::BaseFile(data_file(&file)),
            false => Source::Changes(Vec::new()),
        };
        let completes = Some(Completed::BaseFile);
        Work { source, advance: Advance { bytes: plan.bytes_of(&file), files: 1, completes } }
    };
    let arcs = plan.arcs().into_iter().cloned().collect();
    let base = base_files(plan.moment.base.clone(), arcs, from.base_files);
    let changes = match (&plan.replay, &plan.changes) {
        (Some(replay), _) => {
            replayed(&plan.moment, replay, from.replayed_to).map_err(Stop::from).boxed_local()
        }
        (None, Some(changes)) => {
            merged(changes.clone(), from.pages, plan.environment.clone()).boxed_local()
        }
        (None, None) => stream::empty().boxed_local(),
    };
    base.map_ok(of_file).map_err(Stop::from).chain(changes).boxed_local()
}

/// Builds what the requests of all loads have in common.
fn request(pass: &Pass, ids: &[u32], fence: u64) -> v1::LoadRequest {
    let plan = &pass.plan;
    let mut keyspaces = Vec::new();
    for ((selected, erased), id) in plan.keyspaces.iter().zip(&pass.erased).zip(ids) {
        keyspaces.push(v1::LoadKeyspace {
            source_id: selected.source.id,
            target_id: *id,
            fence,
            entity_rule: selected.source.entity_rule,
            erased: erased.to_proto(),
        });
    }
    v1::LoadRequest {
        url: plan.moment.base.bucket().url().to_string(),
        keyspaces,
        prefix: plan.options.prefix.clone(),
        moment_version: plan.version(),
        renew_ttl: plan.options.renew_ttl,
        renumbering: pass.renumbering.clone(),
        ..Default::default()
    }
}

fn load(plan: &Plan, source: Source, mut request: v1::LoadRequest) -> Load {
    match source {
        Source::BaseFile(file) => Load::File(v1::LoadRequest { file: Some(file), ..request }),
        Source::ChangeFile { file, after } => {
            let is_logged = |id| plan.replay.as_ref().is_some_and(|it| it.keyspaces.contains(&id));
            request.keyspaces.retain(|keyspace| is_logged(keyspace.source_id));
            Load::File(v1::LoadRequest { file: Some(file), after_version: after, ..request })
        }
        Source::Changes(changes) => Load::Changes(request, changes),
    }
}

/// Advances a position over the next load.
fn add(position: &mut RestorePosition, advance: Advance, response: v1::LoadResponse) {
    let v1::LoadResponse { records, deletions, expired, erased, .. } = response;
    position.counts.add(Counts { restored: records, expired, erased, ..Counts::default() });
    position.bytes += advance.bytes;
    position.files += advance.files;
    let loads = position.loads.get_or_insert_default();
    loads.deletions += deletions;
    match advance.completes {
        Some(Completed::BaseFile) => loads.base_files += 1,
        Some(Completed::Deltas(version)) => loads.replayed_to = version,
        Some(Completed::Pages(pages)) => loads.pages = pages,
        None => {}
    }
}

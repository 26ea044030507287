//! Derives the controller's slow work from the record, and runs each piece concurrently for as
//! long as the record calls for it. A slow bucket or shard therefore delays only its own backup.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;
use std::time::Duration;

use coracle_proto::reason::{Fault, Reason};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, pending, poll_fn};
use tokio::time::sleep;

use super::record::{AttemptId, Backups, Entry};
use super::state::BackupControl;

/// Pause before a task runs again, if the record still calls for it.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);
/// Maximum of that pause for work that nothing waits for. It doubles, because a pruning reads many
/// objects, and the nodes may lack the right to list for good.
const SLOW_PAUSE_MAX: Duration = Duration::from_secs(15 * 60);

/// Work for one backup. A change of any field restarts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    /// Starts the base that follows the job `after`.
    Schedule {
        after: u64,
        at_ms: u64,
    },
    /// Starts that base early, because the deltas need it.
    Renew {
        after: u64,
    },
    Begin(AttemptId),
    Finish(AttemptId),
    Prune {
        keep_ms: u64,
        keep_monthly: u32,
        /// Whether only the failure of the latest pruning calls for it.
        is_retry: bool,
    },
    FollowVerifications,
    /// Puts the marker that is due.
    Mark {
        /// Whether a base waits for it.
        is_urgent: bool,
    },
    /// Looks for a marker and for the latest base of a backup that has only scheduled bases.
    Look,
    /// Continues the chain of deltas that began at this version.
    WriteDeltas {
        began: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Backup {
        name: String,
        /// Distinguishes the backup from an ended one of the same name.
        created_ms: u64,
        work: Work,
    },
    /// Puts the marker that the ended backup at this URL owes.
    MarkEnded { url: String },
    /// Deletes the records of ended attempts. Its fields change whenever an attempt ends.
    Sweep { running: Vec<AttemptId>, last_ended: u64 },
}

/// Returns the tasks that the record calls for.
fn due_tasks(backups: &Backups) -> BTreeSet<Task> {
    let mut tasks = BTreeSet::new();
    for (name, entry) in &backups.entries {
        let (job, settings) = (&entry.job, &entry.settings);
        let mark = entry.marker.as_ref().map(|_| Work::Mark { is_urgent: entry.writes() });
        let next = match entry.is_running() {
            // Followers and lost nodes must learn of a recovery before they meet the next base.
            _ if entry.is_superseded() || mark.is_some() => None,
            true if job.version == 0 => Some(Work::Begin(entry.attempt())),
            true => (job.parts_done == job.parts_all).then_some(Work::Finish(entry.attempt())),
            false if entry.needs_base() => Some(Work::Renew { after: job.id }),
            false => entry.next_base_ms().map(|at_ms| Work::Schedule { after: job.id, at_ms }),
        };
        let (keep_ms, keep_monthly) = (settings.keep_ms, settings.keep_monthly);
        let prune = Work::Prune { keep_ms, keep_monthly, is_retry: !entry.prune_due };
        let is_due = entry.prune_due || !entry.prune_error.is_empty();
        let prune = (is_due && keep_ms > 0 && !entry.is_superseded()).then_some(prune);
        let follow = entry.complete.is_some().then_some(Work::FollowVerifications);
        let is_unwatched = settings.every_ms > 0 && !settings.continuous && !entry.is_superseded();
        let look = is_unwatched.then_some(Work::Look);
        let began = entry.chain.began;
        let deltas = (began != 0).then_some(Work::WriteDeltas { began });
        let task = |work| Task::Backup { name: name.clone(), created_ms: entry.created_ms, work };
        tasks.extend([next, prune, follow, mark, look, deltas].into_iter().flatten().map(task));
    }
    tasks.extend(backups.owing.iter().map(|it| Task::MarkEnded { url: it.job.url.clone() }));
    if backups.version != 0 {
        let running = backups.running().map(|entry| entry.attempt()).collect();
        tasks.insert(Task::Sweep {
            running,
            last_ended: backups.ended.last().map_or(0, |it| it.id),
        });
    }
    tasks
}

impl BackupControl {
    /// Starts and drops tasks as the record changes. Each may be dropped at any point, like a
    /// controller that crashes.
    pub(super) async fn run_backup_tasks(&self) {
        let mut changes = self.record.subscribe();
        let mut running: BTreeMap<Task, BoxFuture<'_, ()>> = BTreeMap::new();
        loop {
            let backups = changes.borrow_and_update().clone();
            self.unreadable.lock().retain(|name, _| backups.entries.contains_key(name));
            let may_fail = |it: &Entry| it.settings.continuous || it.marker.is_some();
            self.delta_errors
                .lock()
                .retain(|name, _| backups.entries.get(name).is_some_and(may_fail));
            let due = due_tasks(&backups);
            running.retain(|task, _| due.contains(task));
            for task in due {
                running.entry(task.clone()).or_insert_with(|| self.repeat_task(task).boxed());
            }
            let drive = poll_fn(|context| {
                running.retain(|_, task| task.poll_unpin(context).is_pending());
                Poll::<()>::Pending
            });
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = drive => {}
            }
        }
    }

    async fn repeat_task(&self, task: Task) {
        let mut pause = REPEAT_PAUSE;
        loop {
            if let Err(fault) = self.run_task(&task).await {
                tracing::info!(?task, %fault, "a step of a backup failed, and is repeated");
            }
            sleep(pause).await;
            let is_slow = match &task {
                Task::Backup { work, .. } => matches!(
                    work,
                    Work::Prune { is_retry: true, .. }
                        | Work::Mark { is_urgent: false }
                        | Work::Look
                ),
                Task::MarkEnded { .. } => true,
                Task::Sweep { .. } => false,
            };
            if is_slow {
                pause = (pause * 2).min(SLOW_PAUSE_MAX);
            }
        }
    }

    async fn run_task(&self, task: &Task) -> Result<(), Fault> {
        let (name, work) = match task {
            Task::Backup { name, work, .. } => (name, work),
            Task::MarkEnded { url } => {
                let backups = self.load_backups().await?;
                let entry = backups.owing.iter().find(|it| it.job.url == *url);
                let Some(entry) = entry else { return Ok(()) };
                return self.put_last_marker(entry).await;
            }
            Task::Sweep { .. } => {
                self.records.sweep_attempts().await?;
                return pending().await;
            }
        };
        // The task's last run may have succeeded without an answer.
        let backups = self.load_backups().await?;
        let entry = backups.entries.get(name).filter(|_| due_tasks(&backups).contains(task));
        let Some(entry) = entry else { return Ok(()) };
        match work {
            Work::Schedule { .. } => self.start_scheduled_base(entry).await,
            Work::Renew { .. } => self.start_needed_base(entry).await,
            Work::WriteDeltas { .. } => self.write_deltas(entry).await,
            Work::Begin(_) => self.begin_attempt(entry).await,
            Work::Finish(_) => self.finish_base(entry).await,
            Work::Prune { .. } => self.prune_bases(entry).await,
            Work::Mark { .. } => self.put_due_marker(entry).await,
            Work::Look => {
                self.check_series(entry).await.map_err(|why| Fault::new(Reason::Conflict, why))?;
                self.replace_lost_base(entry).await.map(drop)
            }
            Work::FollowVerifications => self.follow_verifications(entry).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::jobs::{self, Totals};
    use crate::backup::testing::{FIRST, NOW, VERSION, created, plan};

    fn works(backups: &Backups) -> Vec<Work> {
        let work = |task| match task {
            Task::Backup { work, .. } => Some(work),
            Task::MarkEnded { .. } | Task::Sweep { .. } => None,
        };
        due_tasks(backups).into_iter().filter_map(work).collect()
    }

    #[test]
    fn a_cluster_that_never_had_a_backup_has_no_task() {
        assert!(due_tasks(&Backups::default()).is_empty());
    }

    #[test]
    fn the_record_alone_determines_the_next_work() {
        let mut backups = created(1_000);
        backups.entries.get_mut("main").unwrap().settings.keep_ms = 5;
        assert_eq!(works(&backups), [Work::Begin(FIRST), Work::Look]);
        jobs::fix(&mut backups, FIRST, VERSION, &plan());
        jobs::add_arcs(&mut backups, FIRST, 0, Totals { arcs: 2, ..Totals::default() });
        assert_eq!(works(&backups), [Work::Look], "an arc is missing");
        jobs::add_arcs(&mut backups, FIRST, 2, Totals { arcs: 1, ..Totals::default() });
        assert_eq!(works(&backups), [Work::Finish(FIRST), Work::Look]);
        jobs::complete(&mut backups, FIRST, &plan(), NOW);
        let next = Work::Schedule { after: FIRST.job, at_ms: NOW + 1_000 };
        let prune = |is_retry| Work::Prune { keep_ms: 5, keep_monthly: 0, is_retry };
        assert_eq!(works(&backups), [next, prune(false), Work::FollowVerifications, Work::Look]);
        let denied = Err("denied".to_owned());
        jobs::pruned(backups.entries.get_mut("main").unwrap(), FIRST.job, &denied, NOW);
        assert_eq!(works(&backups), [next, prune(true), Work::FollowVerifications, Work::Look]);
        jobs::pruned(backups.entries.get_mut("main").unwrap(), FIRST.job, &Ok(()), NOW);
        assert_eq!(works(&backups), [next, Work::FollowVerifications, Work::Look]);
    }

    #[test]
    fn a_single_base_without_keep_is_neither_repeated_nor_pruned() {
        let mut backups = created(0);
        jobs::complete(&mut backups, FIRST, &plan(), NOW);
        assert_eq!(works(&backups), [Work::FollowVerifications]);
    }

    #[test]
    fn a_thousand_erasures_share_a_base_and_a_running_one_does_not_count() {
        let mut snapshot = created(0);
        assert_eq!(jobs::erased(&mut snapshot, "default", NOW), 0);
        assert_eq!(snapshot, created(0));
        assert_eq!(jobs::unscheduled(&snapshot, "default"), ["main"]);

        let (mut backups, hour_ms) = (created(24 * 3_600_000), 3_600_000);
        assert!(jobs::unscheduled(&backups, "default").is_empty());
        let finish = |backups: &mut Backups, job| {
            jobs::complete(backups, AttemptId { job, attempt: 1 }, &plan(), NOW);
            works(backups)[0]
        };
        assert_eq!(jobs::erased(&mut backups, "us", NOW), 0);
        let soon_ms = jobs::erased(&mut backups, "default", NOW);
        assert_eq!(soon_ms, NOW + 10_000);
        assert_eq!(finish(&mut backups, 7), Work::Schedule { after: 7, at_ms: soon_ms });

        jobs::start_next(&mut backups, 7, 8, soon_ms);
        let at_ms = soon_ms + 24 * hour_ms;
        assert_eq!(finish(&mut backups, 8), Work::Schedule { after: 8, at_ms });
        let at_ms = soon_ms + 6 * hour_ms;
        for second in 0..1_000 {
            assert_eq!(jobs::erased(&mut backups, "default", soon_ms + second * 1_000), at_ms);
        }
        let backups = Backups::from_proto(backups.to_proto(), Default::default(), 0).unwrap();
        assert_eq!(works(&backups)[0], Work::Schedule { after: 8, at_ms });
        let shown = backups.entries["main"].to_backup();
        assert_eq!(shown.next_ms, at_ms);
    }

    #[test]
    fn each_end_of_an_attempt_starts_a_sweep() {
        let sweep = |backups: &Backups| due_tasks(backups).pop_last();
        let mut backups = Backups { version: 1, ..created(0) };
        let mut seen = vec![sweep(&Backups { version: 1, ..Backups::default() }), sweep(&backups)];
        jobs::fail(&mut backups, FIRST, &jobs::Failure::new("no"), NOW);
        seen.push(sweep(&backups));
        jobs::end(&mut backups, "main", NOW);
        seen.push(sweep(&backups));
        assert!(seen.iter().all(|task| matches!(task, Some(Task::Sweep { .. }))));
        assert_eq!(seen.iter().collect::<BTreeSet<_>>().len(), 4, "{seen:?}");
    }
}

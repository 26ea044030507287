//! Implements `coracle standby promote`. Each step is recorded in a cluster and may be repeated, so
//! the same command continues after any failure.

use std::time::Duration;

use coracle_backup::successor::Successor;
use coracle_backup::{BucketUrl, layout};
use coracle_client::Client;
use coracle_client::admin::BackupSettings;
use coracle_proto::v1::change_standby_request::Step;
use coracle_proto::v1::{self, ClusterRole};
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::args::{Global, PromoteArgs};
use crate::backup::source::{Location, parse_url};
use crate::failure::{Exit, Failure};
use crate::output::Output;
use crate::quote::printable;
use crate::{admin, prompt};

use super::connect_primary;
use super::decide::{self, record_of};
use super::follower::{Activity, Follower, Origin};
use super::plan::Plan;
use super::status::show;
use super::stop::{Stop, call, change, fetch, state_of};

/// Time in which a primary that still runs sees the marker, retires and puts a last delta.
const LAST_DELTA_WAIT: Duration = Duration::from_secs(10);

/// Time without a new delta after which a switchover gives up on the retired primary.
const FINAL_DELTA_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause between looks for the final delta, during which no cluster serves.
const FINAL_DELTA_PAUSE: Duration = Duration::from_millis(100);

/// Tries to retire a primary whose map keeps changing, as in a rebalance.
const RETIRE_TRIES_MAX: usize = 5;

/// The most erasures that one step takes.
const ERASURES_PER_STEP: usize = 1_000;

/// Interval between bases, if the old primary cannot tell its own.
const EVERY_DEFAULT: Duration = Duration::from_secs(86_400);

struct Promotion<'a> {
    args: &'a PromoteArgs,
    output: &'a Output,
    follower: Follower<'a>,
    attempt: u64,
    /// Whether the confirmed plan named damage or a gap.
    expects_obstacle: bool,
}

/// Runs `coracle standby promote`.
pub(super) async fn run(
    args: &PromoteArgs,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (url, to) = (parse_url(&args.location.url)?.to_string(), parse_url(&args.to)?);
    let name = url.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let mut settings = BackupSettings::new(name, "");
    settings.every = Some(EVERY_DEFAULT);
    let (target, client) = admin::client(global).await?;
    let standby = state_of(&client).await?;
    if decide::is_promoted(&standby) && record_of(&standby).url == url {
        output.note("this cluster has been promoted already");
        if !args.dry_run {
            start_backup(&client, settings, &to, output).await?;
        }
        return show(&standby, output);
    }
    decide::require_standby(&standby)?;
    let origin = Origin::new(Location::open(&args.location).await?, &standby)?;
    has_marker(&origin, &standby).await?;
    let record = record_of(&standby);
    let is_decided = record.decided_ms != 0;
    let mut primary = None;
    if let Some(from) = args.from.as_ref().filter(|_| !is_decided) {
        let (_, client) = connect_primary(from, global).await?;
        settings = check_primary(&client, &origin, &standby).await?.unwrap_or(settings);
        primary = Some(client);
    }
    let is_failover = if is_decided { record.lost } else { args.lost };
    let action = if is_failover { "failover" } else { "switchover" };
    let mut plan = Plan::read(action, &origin, &standby).await?;
    if let Some(primary) = &primary {
        plan.check_subscriptions(primary).await;
    }
    decide::check_without(&plan.without, &args.without)?;
    if args.dry_run {
        return output.item("StandbyPlan", &plan, || plan.text());
    }
    output.note(&plan.text());
    if !is_decided {
        let what = match is_failover {
            true => "this loses the primary's latest writes, and cannot be undone",
            false => "this retires the primary, and makes the standby serve its clients",
        };
        let confirmed = args.yes_i_mean.as_deref();
        prompt::confirm_cluster(&target, &standby.cluster_id, what, confirmed, output).await?;
    }

    let attempt =
        if record.attempt == 0 { crate::world::random_id().max(2) } else { record.attempt };
    let activity = Activity::new(output);
    let follower = Follower::begin(&client, &origin, &activity, &standby, attempt).await?;
    let expects_obstacle = plan.obstacle.is_some();
    let promotion = Promotion { args, output, follower, attempt, expects_obstacle };
    let promoted = promotion.complete(primary.as_ref(), record.attempt == 0).await?;
    let version = record_of(&promoted).applied;
    let time = decide::time_of(version);
    activity.note(output, &format!("promoted with the state of {time}, version {version}"));
    start_backup(&client, settings, &to, output).await?;
    show(&promoted, output)
}

impl Promotion<'_> {
    /// Takes the promotion to its end. If it `is_new`, no earlier run has retired the primary.
    async fn complete(
        mut self,
        primary: Option<&Client>,
        is_new: bool,
    ) -> Result<v1::StandbyState, Failure> {
        if record_of(&self.follower.standby).decided_ms == 0 {
            if let Err(stop) = self.prepare(primary.is_none()).await {
                // Lets the service follow again. If this fails, the status names the next command.
                if is_new {
                    let (admin, step) = (self.follower.client.admin(), Step::Abort(self.attempt));
                    let _ = admin.change_standby(self.follower.fence, step).await;
                }
                return Err(stop.into());
            }
            let next = "the primary may have stopped serving: remove the cause and run this \
                        command again, or coracle standby abort --from PRIMARY";
            self.decide(primary).await.map_err(|stop| with_next(stop, next))?;
        }
        let next = "the promotion is decided: remove the cause, and run this command again";
        self.open().await.map_err(|stop| with_next(stop, next))?;
        Ok(self.follower.standby)
    }

    /// Catches up, and refuses what would stop the promotion later.
    async fn prepare(&mut self, is_failover: bool) -> Result<(), Stop> {
        self.note("catching up with the backup");
        self.catch_up(is_failover && self.expects_obstacle).await?;
        self.check_keyspaces().await?;
        has_marker(self.follower.origin, &self.follower.standby).await.map(|_| ())
    }

    /// Retires the primary and imports its last writes, unless it is lost. Records the decision.
    async fn decide(&mut self, primary: Option<&Client>) -> Result<(), Stop> {
        let mut step = v1::DecideStep { final_version: 0, lost: true };
        if let Some(primary) = primary {
            self.note("retiring the primary");
            let final_version = self.retire(primary).await?;
            self.note("importing its last writes");
            self.reach(final_version).await?;
            self.check_keyspaces().await?;
            step = v1::DecideStep { final_version, lost: false };
        }
        self.follower.step("decide the promotion", Step::Decide(step)).await
    }

    /// Returns a version above all of the primary's writes.
    async fn retire(&self, primary: &Client) -> Result<u64, Stop> {
        let (attempt, mut tries) = (self.attempt, 1);
        let retired = loop {
            let epoch = state_of(primary).await?.epoch;
            let successor = self.follower.standby.cluster_id.clone();
            let step = Step::Retire(v1::RetireStep { attempt, successor, epoch });
            match change(primary, "retire the primary", self.follower.fence, step).await {
                Err(Stop::Conflict(_)) if tries < RETIRE_TRIES_MAX => tries += 1,
                result => break result?,
            }
        };
        let version = record_of(&retired).retirement.map(|it| it.final_version);
        let unconfirmed = || Failure::failed("the primary has not confirmed that it is retired");
        Ok(version.filter(|it| *it != 0).ok_or_else(unconfirmed)?)
    }

    /// Imports until the standby has all changes up to `version`.
    async fn reach(&mut self, version: u64) -> Result<(), Stop> {
        let mut since = Instant::now();
        loop {
            let before = self.follower.position.applied;
            self.follower.catch_up(self.output).await?;
            let position = &self.follower.position;
            if position.applied >= version && position.is_whole() {
                return Ok(());
            }
            if position.applied > before {
                since = Instant::now();
            } else if since.elapsed() > FINAL_DELTA_TIMEOUT {
                let what = "the primary's last delta has not reached the bucket; its coracle \
                            backup status shows why";
                return Err(Failure::new(Exit::Unreachable, what).into());
            }
            sleep(FINAL_DELTA_PAUSE).await;
        }
    }

    /// Performs the steps after the decision.
    async fn open(&mut self) -> Result<(), Stop> {
        let origin = self.follower.origin;
        if !has_marker(origin, &self.follower.standby).await? {
            let series = origin.newest_series().await?;
            let marker = Successor::standby(&self.follower.standby.cluster_id);
            fetch(|| marker.put(&*origin.bucket, &series, &origin.keys, crate::world::salt()))
                .await?;
            // Of two standbys that put theirs at the same time, the later one wins.
            has_marker(origin, &self.follower.standby).await?;
        }
        if record_of(&self.follower.standby).lost {
            self.note("waiting 10 s for a last delta, in case the primary still runs");
            sleep(LAST_DELTA_WAIT).await;
            has_marker(origin, &self.follower.standby).await?;
            self.catch_up(true).await?;
        }
        self.note("opening the standby");
        let state = self.follower.applied_state().await?;
        decide::check_without(&decide::lossy(&state), &self.args.without)?;
        let step = decide::mirror_step(&state, &self.follower.standby, false);
        self.follower.mirror(v1::MirrorStep { without: Vec::new(), ..step }).await?;
        for keyspace in
            self.follower.standby.keyspaces.iter().filter(|it| state.since(it.id).is_none())
        {
            self.follower.empty(keyspace.id).await?;
        }
        let mut erasures = state.erasures.clone();
        if record_of(&self.follower.standby).lost {
            erasures.extend(self.follower.erase_later(&state).await?);
        }
        for erasures in erasures.chunks(ERASURES_PER_STEP) {
            let step = Step::Erasures(v1::ErasuresStep { erasures: erasures.to_vec() });
            self.follower.step("record the erasures", step).await?;
        }
        let policy = v1::Policy::decode(&state.policy[..])
            .map_err(|error| Failure::failed(format!("the backup's policy is invalid: {error}")))?;
        let policy = Some(policy).filter(|_| !state.policy.is_empty());
        self.follower.step("open the standby", Step::Open(v1::OpenStep { policy })).await
    }

    /// Imports what the bucket has, and requires the state of one version. With `may_stop`, that
    /// may be the one before damage or a gap.
    async fn catch_up(&mut self, may_stop: bool) -> Result<(), Stop> {
        match self.follower.catch_up(self.output).await {
            Err(Stop::Blocked(failure)) if may_stop && self.follower.position.is_whole() => {
                self.note(&format!("warning: later writes are lost: {}", failure.what));
                self.note(
                    "warning: so are later revocations, and erasures that no intact object lists",
                );
            }
            Err(Stop::Blocked(failure)) if self.args.lost && self.follower.position.is_whole() => {
                let next = "repair the bucket; or run this command again, to lose all later writes";
                return Err(Stop::Blocked(failure.next(next)));
            }
            result => result?,
        }
        if self.follower.position.is_whole() {
            return Ok(());
        }
        let time = decide::time_of(self.follower.position.reach);
        Err(Stop::gap(format!("the delta up to {time} is partly imported, and is now missing")))
    }

    async fn check_keyspaces(&self) -> Result<(), Stop> {
        let state = self.follower.applied_state().await?;
        Ok(decide::check_without(&decide::lossy(&state), &self.args.without)?)
    }

    fn note(&self, text: &str) {
        self.follower.activity.note(self.output, text);
    }
}

/// Returns whether the marker names this standby. Fails if it names another.
async fn has_marker(origin: &Origin, standby: &v1::StandbyState) -> Result<bool, Stop> {
    let series = origin.newest_series().await?;
    match fetch(|| Successor::read(&*origin.bucket, &series, &origin.keys)).await? {
        Some(Successor { cluster_id, .. }) if cluster_id != standby.cluster_id => {
            let what = printable(&format!("another standby has taken over: cluster {cluster_id}"));
            let next = "wipe this standby's nodes, and make it a standby of that cluster";
            Err(Failure::new(Exit::Precondition, what).next(next).into())
        }
        marker => Ok(marker.is_some()),
    }
}

/// Refuses a primary whose last writes would not reach this backup. Returns the backup's settings,
/// unless the primary has retired already.
async fn check_primary(
    client: &Client,
    origin: &Origin,
    standby: &v1::StandbyState,
) -> Result<Option<BackupSettings>, Failure> {
    let primary = state_of(client).await?;
    decide::check_pair(standby, &primary)?;
    let (series, backups) = (origin.newest_series().await?, client.admin().backups());
    let all = match backups.list().await {
        Ok(all) => all,
        Err(_) if primary.role() == ClusterRole::Retired => return Ok(None),
        Err(error) => return Err(Failure::call("list the primary's backups", &error)),
    };
    let found = all.into_iter().find(|it| {
        it.settings.continuous && layout::series(it.created_ms, &primary.cluster_id) == series
    });
    let Some(backup) = found else {
        let what = format!("the primary writes no deltas to {}", origin.bucket.url());
        let failure = Failure::new(Exit::Precondition, printable(&what));
        return Err(failure.next("on the primary: coracle backup create NAME --continuous"));
    };
    Ok(Some(backup.settings))
}

/// Starts the new primary's continuous backup, unless an earlier run has done so.
async fn start_backup(
    client: &Client,
    mut settings: BackupSettings,
    to: &BucketUrl,
    output: &Output,
) -> Result<(), Failure> {
    (settings.url, settings.continuous) = (to.to_string(), true);
    let backups = client.admin().backups();
    let next = "the cluster serves, but has no backup: run this command again, if need be with \
                another --to";
    let all = call("list the backups", || backups.list()).await;
    if all.map_err(|stop| with_next(stop, next))?.iter().any(|it| it.settings.continuous) {
        return Ok(());
    }
    let created = call("start the backup", || backups.create(&settings)).await;
    let url = created.map_err(|stop| with_next(stop, next))?.url();
    output.note(&printable(&format!(
        "the backup to {url} has started, and protects the cluster once its first base is \
         complete: coracle backup status"
    )));
    Ok(())
}

/// Adds what the state of the promotion requires to an error's own hint.
fn with_next(stop: Stop, next: &str) -> Failure {
    let failure = Failure::from(stop);
    let own = failure.next.as_ref().map(|own| format!(" ({own})")).unwrap_or_default();
    failure.next(format!("{next}{own}"))
}

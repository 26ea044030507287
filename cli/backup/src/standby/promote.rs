//! Implements `coracle standby promote`. Each step is recorded in a cluster and may be repeated, so
//! the same command continues after any failure.

use std::time::Duration;

use coracle_backup::BucketUrl;
use coracle_cli_base::args::{Global, PromoteArgs};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::prompt;
use coracle_cli_base::source::{self, parse_url};
use coracle_client::Client;
use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;
use tokio::time::{Instant, sleep};

use super::checks::{Checks, check_state};
use super::connect_primary;
use super::decide::{self, FollowerPosition, record_of};
use super::erase::with_later_revocations;
use super::follower::{Activity, StandbyFollower};
use super::origin::Origin;
use super::own_backup::OwnBackup;
use super::plan::{NO_MARKER, Plan};
use super::status::show;
use super::stop::{OUTAGE_MAX, Stop, change, check, refusal, state_of, with_next};
use super::subscriptions::Cursors;

/// Time in which a primary that still runs sees the marker, retires and puts a last delta.
const LAST_DELTA_WAIT: Duration = Duration::from_secs(10);

/// Time without a new delta after which a switchover gives up on the retired primary.
const FINAL_DELTA_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause between looks for the final delta, during which no cluster serves.
const FINAL_DELTA_PAUSE: Duration = Duration::from_millis(100);

/// Tries to retire a primary whose map keeps changing, as in a rebalance.
const RETIRE_TRIES_MAX: usize = 5;

/// What the operator must do after a failure before the decision, and after it.
const UNDECIDED: &str = "the primary may have stopped serving: remove the cause and run this \
                         command again, or coracle standby abort --from PRIMARY";
const DECIDED: &str = "the promotion is decided: remove the cause, and run this command again";

struct Promotion<'a> {
    args: &'a PromoteArgs,
    follower: StandbyFollower<'a>,
    attempt: u64,
    /// Whether the confirmed plan named damage or a gap.
    expects_obstacle: bool,
    /// The name of the primary's backup.
    backup_name: String,
    /// Whether a failure before the decision aborts. If an earlier run may have retired the
    /// primary, the operator chooses how to go on.
    may_abort: bool,
}

/// Runs `coracle standby promote`.
pub(super) async fn run(
    args: &PromoteArgs,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let url = parse_url(&args.location.url)?;
    let (target, client) = client(global).await?;
    let standby = state_of(&client).await?;
    let record = record_of(&standby);
    let mut backup = OwnBackup::new(args, &url.to_string(), &standby)?;
    if decide::is_promoted(&standby) && record.url == url.to_string() {
        output.note("this cluster has been promoted already");
        if !args.dry_run {
            put_late_marker(args, &standby, output).await;
            backup.start(&client, &standby, output).await?;
        }
        return show(&standby, output);
    }
    decide::require_standby(&standby)?;
    let origin = open_origin(args, &url, &standby).await?;
    backup.is_encrypted |= !origin.keys.is_empty();
    let is_decided = record.decided_ms != 0;
    let is_failover = if is_decided { record.lost } else { args.lost };
    let (action, accepts) =
        (if is_failover { "failover" } else { "switchover" }, args.accept_outdated);
    let plan = match &origin.gone {
        None => Plan::read(action, &origin, &standby, accepts).await,
        Some(gone) => Plan::without_bucket(action, gone, (&client, &standby), accepts).await,
    };
    let (mut plan, mut primary, mut was_retired) = (plan.map_err(refusal)?, None, false);
    if let Some(from) = args.from.as_ref().filter(|_| !is_decided) {
        primary = Some(connect_primary(from, global).await?.1);
    }
    if !is_decided {
        let (client, standby, origin, plan) = (&client, &standby, &origin, &plan);
        let checks = Checks { args, output, client, standby, origin, plan };
        was_retired = checks.run(primary.as_ref(), &mut backup).await?;
    }
    if let Some(primary) = primary.as_ref().filter(|_| !was_retired) {
        let cursors = Cursors::read(primary, args).await?;
        plan.subscriptions_with_gap = Some(cursors.check(plan.last_base, args)?);
    }
    if args.dry_run {
        return output.item("StandbyPlan", &plan, || plan.text());
    }
    output.note(&plan.text());
    if !is_decided {
        let (what, confirmed) = (plan.warning(), args.yes_i_mean.as_deref());
        prompt::confirm_cluster(&target, &standby.cluster_id, what, confirmed, output).await?;
    }

    let is_new = record.attempt == 0;
    let attempt = if is_new { coracle_cli_base::world::random_id().max(2) } else { record.attempt };
    let activity = Activity::new(output);
    let begun = StandbyFollower::begin(&client, &origin, &activity, &standby, attempt).await;
    let next = if is_decided { DECIDED } else { UNDECIDED };
    let mut follower = begun.map_err(|stop| with_next(stop, next))?;
    follower.accepts_outdated = accepts;
    let (expects_obstacle, backup_name) = (plan.obstacle.is_some(), backup.settings.name.clone());
    let may_abort = if primary.is_some() { !was_retired } else { is_new };
    let promotion = Promotion { args, follower, attempt, expects_obstacle, backup_name, may_abort };
    let promoted = promotion.complete(primary.as_ref()).await?;
    backup.start(&client, &promoted, output).await?;
    show(&promoted, output)
}

/// Opens the backup. With `--without-bucket`, it may be gone.
async fn open_origin(
    args: &PromoteArgs,
    url: &BucketUrl,
    standby: &v1::StandbyState,
) -> Result<Origin, Failure> {
    let opened = source::locate_within(&args.location, OUTAGE_MAX).await;
    let failure = match opened.and_then(|backup| Origin::new(backup, standby)) {
        Ok(origin) => return Ok(origin),
        Err(failure) => failure,
    };
    match Origin::if_gone(url, standby, &failure).await {
        Some(origin) if args.without_bucket => Ok(origin),
        Some(_) => Err(failure.next(
            "bring back the bucket, which may have later writes; if it is lost with the primary, \
             pass --lost --without-bucket to open the standby as it is",
        )),
        None => Err(failure),
    }
}

/// Puts the marker that a promotion without the bucket has left out, if the bucket is back.
async fn put_late_marker(args: &PromoteArgs, promoted: &v1::StandbyState, output: &Output) {
    if !args.without_bucket {
        return;
    }
    let putting = async {
        let origin =
            Origin::new(source::locate_within(&args.location, OUTAGE_MAX).await?, promoted)?;
        origin.put_marker(&promoted.cluster_id, &FollowerPosition::of(&record_of(promoted))?).await
    };
    match putting.await {
        Ok(()) => output.note("the bucket has successor.crb, so the old primary retires"),
        Err(stop) => output.note(&format!("warning: {}; {NO_MARKER}", Failure::from(stop).what)),
    }
}

impl Promotion<'_> {
    /// Takes the promotion to its end.
    async fn complete(mut self, primary: Option<&Client>) -> Result<v1::StandbyState, Failure> {
        if record_of(&self.follower.standby).decided_ms == 0
            && let Err(stop) = self.decide(primary).await
        {
            // The primary may not have seen yet that another standby has taken over. A marker that
            // cannot be read is a sign of that too.
            let StandbyFollower { origin, standby, position, .. } = &self.follower;
            let is_replaced = primary.is_some()
                && matches!(stop, Stop::Outdated(_) | Stop::Blocked(_) | Stop::Failed(_))
                && origin.may_have_rival(&standby.cluster_id, position).await;
            let next =
                if self.may_abort { self.abort(primary, is_replaced).await } else { UNDECIDED };
            return Err(with_next(stop, next));
        }
        self.open().await.map_err(|stop| with_next(stop, DECIDED))?;
        let version = record_of(&self.follower.standby).applied;
        let time = decide::time_of(version);
        self.note(&format!("promoted with the state of {time}, version {version}"));
        Ok(self.follower.standby)
    }

    /// Ends the attempt in the standby, and only then reopens the primary, as `abort` does,
    /// unless it `is_replaced`. Returns what the operator must do next.
    async fn abort(&self, primary: Option<&Client>, is_replaced: bool) -> &'static str {
        let (client, attempt) = (self.follower.client, self.attempt);
        let Ok(record) = state_of(client).await.map(|it| record_of(&it)) else { return UNDECIDED };
        if record.decided_ms != 0 {
            return DECIDED;
        }
        if record.attempt == attempt && record.fence != self.follower.fence {
            return "another command continues this promotion";
        }
        if change(client, "end the promotion", 0, Step::Abort(attempt)).await.is_err() {
            return UNDECIDED;
        }
        let Some(primary) = primary else { return "the standby was not promoted" };
        if is_replaced {
            return "the standby was not promoted, and the primary may have stopped serving; if no \
                    other cluster has taken over: coracle standby abort --from PRIMARY";
        }
        match change(primary, "reopen the primary", 0, Step::Reopen(attempt)).await {
            Ok(_) => "the switchover was aborted, and the primary serves",
            Err(_) => "the primary may have stopped serving: coracle standby abort --from PRIMARY",
        }
    }

    /// Catches up. Retires the primary and imports its last writes, unless it is lost. Records the
    /// decision.
    async fn decide(&mut self, primary: Option<&Client>) -> Result<(), Stop> {
        if self.follower.origin.gone.is_none() {
            self.note("catching up with the backup");
            self.catch_up(primary.is_none() && self.expects_obstacle).await?;
        }
        self.check_applied().await?;
        let mut step = v1::DecideStep { final_version: 0, lost: true };
        if let Some(primary) = primary {
            let mut cursors = Cursors::default();
            if self.may_abort {
                // The confirmation and the import may have taken hours.
                check(primary, "switch over", Step::CheckRetire(self.backup_name.clone())).await?;
                cursors = Cursors::read(primary, self.args).await?;
                cursors.check(self.follower.position.base, self.args)?;
            }
            self.note("retiring the primary");
            let final_version = self.retire(primary).await?;
            self.note("importing its last writes");
            self.reach(final_version).await?;
            // That may have taken another base.
            cursors.check(self.follower.position.base, self.args)?;
            self.check_applied().await?;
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
            self.follower.catch_up().await?;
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
        let has_bucket = self.follower.origin.gone.is_none();
        let takes_later = has_bucket && record_of(&self.follower.standby).lost;
        let is_marked = has_bucket && self.put_marker().await?;
        if takes_later {
            if is_marked {
                self.note("waiting 10 s for a last delta, in case the primary still runs");
                sleep(LAST_DELTA_WAIT).await;
                // A recovery may have begun another series meanwhile.
                self.put_marker().await?;
            }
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
        let mut newer = Vec::new();
        if takes_later {
            newer = self.follower.newest_states().await?;
            erasures.extend(self.follower.erase_later(&state, &newer).await?);
        }
        self.follower.record_erasures(&erasures).await?;
        let policy = with_later_revocations(&state, &newer)?;
        self.follower.step("open the standby", Step::Open(v1::OpenStep { policy })).await?;
        if !is_marked {
            self.note(&format!("warning: {NO_MARKER}"));
        }
        self.note_indexes(&state.keyspaces);
        Ok(())
    }

    /// Says what has become of the indexes of the primary's `keyspaces`.
    fn note_indexes(&self, keyspaces: &[v1::Keyspace]) {
        let own = decide::index_names(&self.follower.standby.keyspaces);
        let mut missing = decide::index_names(keyspaces);
        missing.retain(|name| !own.contains(name));
        if !own.is_empty() {
            self.note(&format!(
                "the keys are served, but these indexes refuse queries until they are filled \
                 again: {}. To follow them: coracle index ls -k KEYSPACE",
                own.join(", ")
            ));
        }
        if !missing.is_empty() {
            self.note(&format!(
                "warning: this cluster is too old for the indexes {}: upgrade it, run coracle \
                 upgrade finalize, and create them again",
                missing.join(", ")
            ));
        }
    }

    /// Puts the marker. Returns false if it cannot, and the operator has accepted that.
    async fn put_marker(&self) -> Result<bool, Stop> {
        let StandbyFollower { origin, standby, position, .. } = &self.follower;
        match origin.put_marker(&standby.cluster_id, position).await {
            Ok(()) => Ok(true),
            Err(Stop::Outdated(_)) if self.args.accept_outdated => Ok(false),
            Err(Stop::Outage(_) | Stop::Failed(_)) if self.args.without_bucket => Ok(false),
            Err(stop) => Err(stop),
        }
    }

    /// Imports what the bucket has, and requires the state of one version. With `may_stop`, that
    /// may be the one before damage or a gap.
    async fn catch_up(&mut self, may_stop: bool) -> Result<(), Stop> {
        match self.follower.catch_up().await {
            Err(Stop::Blocked(failure)) if may_stop && self.follower.position.is_whole() => {
                self.note(&format!("warning: later writes are lost: {}", failure.what));
                self.note(
                    "warning: so are the revocations and erasures that no intact object lists",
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

    /// Repeats the checks of the plan's state with the one that the standby has reached.
    async fn check_applied(&self) -> Result<(), Stop> {
        let (follower, state) = (&self.follower, self.follower.applied_state().await?);
        check_state(follower.client, self.args, follower.position.applied, &state).await
    }

    fn note(&self, text: &str) {
        self.follower.activity.note(text);
    }
}

//! Implements `coracle standby follow`: runs a standby follower until the standby is promoted or
//! outdated.
//!
//! It keeps no state of its own, so it may be killed at any time. A new process takes the fence at
//! once. One that has lost the fence waits until its holder falls silent.

use std::time::Duration;

use coracle_cli_base::args::{FollowArgs, Global};
use coracle_cli_base::context::{EnvVars, Target, resolve};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::source;
use coracle_client::Client;
use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;
use tokio::time::{Instant, sleep};

use super::decide::{is_promoted, record_of, require_standby};
use super::follower::{Activity, StandbyFollower};
use super::origin::Origin;
use super::plan::Plan;
use super::status::{SILENCE_MAX, show};
use super::stop::{OUTAGE_MAX, Stop, state_of};

/// Pause between looks at the bucket, each of which costs five listings. Deltas come every 2 s.
const POLL_PAUSE: Duration = Duration::from_secs(1);

/// Pause while only a new base or a repair of the bucket helps. Each look lists all bases.
const BLOCKED_PAUSE: Duration = Duration::from_secs(5);

/// Interval of the reports that show the follower to be alive.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

struct Service<'a> {
    args: &'a FollowArgs,
    target: &'a Target,
    client: &'a Client,
    activity: Activity<'a>,
}

/// Runs `coracle standby follow`.
pub(super) async fn run(
    args: &FollowArgs,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = match args.once || args.dry_run {
        true => target.client(global).await?,
        false => target.client_lazy(global)?,
    };
    if args.dry_run {
        let standby = state_of(&client).await?;
        require_standby(&standby)?;
        let origin =
            Origin::new(source::locate_within(&args.location, OUTAGE_MAX).await?, &standby)?;
        let plan = Plan::read("follow", &origin, &standby, false).await?;
        coracle_cli_base::rings::check_standby(plan.end.1.ring.is_some())?;
        return output.item("StandbyPlan", &plan, || plan.text());
    }
    let activity = Activity::new(output);
    let service = Service { args, target: &target, client: &client, activity };
    let result = if args.once { service.once().await? } else { service.serve().await? };
    drop(service);
    show(&result, output)
}

impl Service<'_> {
    async fn once(&self) -> Result<v1::StandbyState, Stop> {
        let standby = state_of(self.client).await?;
        let origin = self.origin(&standby).await?;
        let mut follower =
            StandbyFollower::begin(self.client, &origin, &self.activity, &standby, 0).await?;
        follower.catch_up().await?;
        Ok(follower.standby)
    }

    /// Follows through outages and promotions that are aborted. Returns the promoted cluster.
    async fn serve(&self) -> Result<v1::StandbyState, Failure> {
        let (mut yields, mut said) = (false, String::new());
        loop {
            let stop = match self.await_turn(yields).await {
                Ok(standby) if is_promoted(&standby) => return Ok(standby),
                Ok(standby) => {
                    let Err(stop) = self.follow(&standby, &mut said).await;
                    stop
                }
                Err(stop) => stop,
            };
            // After an outage, the last report may be this process's own, or long past.
            yields = matches!(stop, Stop::Conflict(_));
            if let Stop::Failed(failure) | Stop::Outdated(failure) = stop {
                // A promotion makes the cluster refuse imports.
                let state = self.client.admin().standby().await;
                return state.ok().filter(is_promoted).ok_or(failure);
            }
            self.warn(&Failure::from(stop), &mut said);
            sleep(POLL_PAUSE).await;
        }
    }

    /// Waits while a promotion is under way. If it `yields`, it also waits for another follower.
    async fn await_turn(&self, yields: bool) -> Result<v1::StandbyState, Stop> {
        let (mut reported_ms, mut since) = (0, Instant::now());
        loop {
            let standby = state_of(self.client).await?;
            let record = record_of(&standby);
            if record.reported_ms != reported_ms {
                (reported_ms, since) = (record.reported_ms, Instant::now());
            }
            let is_held = record.fence > 1 && !record.spent.contains(&record.fence);
            let is_taken = yields && is_held && since.elapsed() < SILENCE_MAX;
            if standby.role() != v1::ClusterRole::Standby || (record.attempt == 0 && !is_taken) {
                return Ok(standby);
            }
            self.activity.set(match record.attempt {
                0 => "waiting while another follower runs",
                _ => "waiting while the standby is promoted",
            });
            sleep(POLL_PAUSE).await;
        }
    }

    async fn origin(&self, standby: &v1::StandbyState) -> Result<Origin, Stop> {
        self.target.check_one_cluster(self.client).await?;
        require_standby(standby)?;
        let backup = source::locate_within(&self.args.location, OUTAGE_MAX).await.map_err(
            |it| match it.exit {
                // A folder that is not mounted looks empty.
                Exit::Unreachable | Exit::Failed => Stop::Outage(it),
                _ => Stop::Failed(it),
            },
        )?;
        Ok(Origin::new(backup, standby)?)
    }

    /// Takes the fence, and imports until something stops this follower.
    async fn follow(&self, standby: &v1::StandbyState, said: &mut String) -> Result<!, Stop> {
        let origin = self.origin(standby).await?;
        let mut follower =
            StandbyFollower::begin(self.client, &origin, &self.activity, standby, 0).await?;
        self.activity.set("following");
        self.activity.note(&format!("following {}", origin.bucket.url()));
        let fence = follower.fence;
        let importing = async {
            loop {
                match follower.catch_up().await {
                    Ok(()) => {
                        said.clear();
                        sleep(POLL_PAUSE).await;
                    }
                    Err(Stop::Blocked(failure)) => {
                        self.warn(&failure, said);
                        sleep(BLOCKED_PAUSE).await;
                    }
                    Err(stop) => return stop,
                }
            }
        };
        tokio::select! {
            biased;
            stop = importing => Err(stop),
            stop = self.report(fence) => Err(stop),
        }
    }

    /// Reports until the fence is lost.
    async fn report(&self, fence: u64) -> Stop {
        let admin = self.client.admin();
        loop {
            let step = Step::Progress(self.activity.report());
            if let Err(error) = admin.change_standby(fence, step).await
                && let conflict @ Stop::Conflict(_) = Stop::call("go on following", &error)
            {
                return conflict;
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Prints a warning, unless it repeats the previous one.
    fn warn(&self, failure: &Failure, said: &mut String) {
        if *said != failure.what {
            said.clone_from(&failure.what);
            self.activity.note(&format!("warning: {said}; trying again"));
        }
    }
}

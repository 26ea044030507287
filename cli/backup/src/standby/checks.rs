//! Refuses a promotion that could not end, before anything has changed. `--dry-run` ends after
//! these checks. The clusters run most of them, with the functions of the steps themselves.

use bytes::Bytes;
use coracle_backup::delta::State;
use coracle_backup::layout;
use coracle_cli_base::args::PromoteArgs;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::rings;
use coracle_client::Client;
use coracle_client::admin::BackupSettings;
use coracle_proto::v1::change_standby_request::Step;
use coracle_proto::v1::{self, ClusterRole};

use crate::backup::alive;

use super::decide;
use super::origin::Origin;
use super::own_backup::OwnBackup;
use super::plan::{NO_MARKER, Plan};
use super::stop::{Stop, check, state_of, with_next};

/// What the checks of a promotion look at.
pub(super) struct Checks<'a> {
    pub(super) args: &'a PromoteArgs,
    pub(super) output: &'a Output,
    pub(super) client: &'a Client,
    pub(super) standby: &'a v1::StandbyState,
    pub(super) origin: &'a Origin,
    pub(super) plan: &'a Plan,
}

impl Checks<'_> {
    /// Runs all checks. In a switchover, it gives `backup` the settings of the primary's. Returns
    /// whether an earlier run has retired the primary.
    pub(super) async fn run(
        &self,
        primary: Option<&Client>,
        backup: &mut OwnBackup,
    ) -> Result<bool, Failure> {
        rings::check_standby(self.plan.end.1.ring.is_some())?;
        let mut is_retired = false;
        if let Some(primary) = primary {
            rings::check_standby(rings::list(primary).await?.len() > 1)?;
            let state = state_of(primary).await?;
            decide::check_pair(self.standby, &state)?;
            decide::check_attempt(self.standby, &state)?;
            is_retired = state.role() == ClusterRole::Retired;
            match self.find_backup(primary, &state).await {
                Ok(settings) => backup.settings = settings,
                Err(_) if is_retired => {}
                Err(failure) => return Err(failure),
            }
            if !is_retired {
                check(primary, "switch over", Step::CheckRetire(backup.settings.name.clone()))
                    .await?;
            }
        }
        self.check_standby(primary.is_some(), backup).await.map_err(|failure| match is_retired {
            true => {
                let next = "the primary has retired: remove the cause and run this command again, \
                            or coracle standby abort --from PRIMARY";
                with_next(failure.into(), next)
            }
            false => failure,
        })?;
        if primary.is_none() && !self.args.accept_alive && self.origin.gone.is_none() {
            self.check_lost().await?;
        }
        Ok(is_retired)
    }

    /// Refuses a failover while the primary still writes deltas.
    async fn check_lost(&self) -> Result<(), Failure> {
        let (Origin { bucket, keys, cluster_id, .. }, output) = (self.origin, self.output);
        let only = Some(cluster_id.as_str());
        let checked = alive::check_silent((bucket, keys), only, alive::IF_NOT_LOST, output).await;
        checked.unwrap_or_else(|why| {
            output.note(&alive::unknown_warning(&bucket.url().to_string(), &why));
            Ok(())
        })
    }

    /// Returns the settings of the primary's backup that the standby follows.
    async fn find_backup(
        &self,
        primary: &Client,
        state: &v1::StandbyState,
    ) -> Result<BackupSettings, Failure> {
        let (series, url) = (self.origin.newest_series().await?, self.origin.bucket.url());
        let all = primary.admin().backups().list().await;
        let mut all = all.map_err(|error| Failure::call("list the primary's backups", &error))?;
        all.retain(|it| {
            it.settings.continuous && layout::series(it.created_ms, &state.cluster_id) == series
        });
        // Two backups may have begun in the same second, and a folder may be mounted elsewhere.
        let is_named = |name: &str| url.to_string().ends_with(&format!("/{name}"));
        let found = all.into_iter().max_by_key(|it| is_named(&it.settings.name));
        found.map(|it| it.settings).ok_or_else(|| {
            let what = printable(&format!("the primary writes no deltas to {url}"));
            Failure::new(Exit::Precondition, what)
                .next("on the primary: coracle backup create NAME --continuous")
        })
    }

    async fn check_standby(&self, is_switchover: bool, backup: &OwnBackup) -> Result<(), Failure> {
        let Checks { args, client, plan, .. } = *self;
        if let Some(obstacle) = plan.obstacle.as_ref().filter(|_| is_switchover && plan.is_blocked)
        {
            return Err(Stop::gap(printable(obstacle)).into());
        }
        check_state(client, args, plan.end.0, &plan.end.1).await?;
        let next = "remove the cause, give another --to, or pass --no-backup";
        backup.check(client).await.map_err(|stop| with_next(stop, next))?;
        if self.origin.gone.is_some() {
            return Ok(());
        }
        match self.check_marker().await.map_err(Failure::from) {
            Ok(()) => Ok(()),
            Err(failure) if args.without_bucket => {
                self.output.note(&format!("warning: {}; {NO_MARKER}", failure.what));
                Ok(())
            }
            Err(failure) => Err(failure.next(
                "let this command write to the bucket; if the primary is lost, you may also pass \
                 --lost --without-bucket",
            )),
        }
    }

    /// Refuses a bucket into which this command could not put its marker.
    async fn check_marker(&self) -> Result<(), Stop> {
        let (bucket, series) = (&self.origin.bucket, self.origin.newest_series().await?);
        let probe = layout::probe(&series, coracle_cli_base::world::random_id(), 0);
        let put = bucket.put(&probe, Bytes::from_static(b"probe")).await;
        // The command need not have that right, and pruning removes leftovers.
        let _ = bucket.delete(&probe).await;
        put.map_err(|error| {
            let failure = Failure::from(Stop::from(error));
            let what = format!("the bucket would not take successor.crb: {}", failure.what);
            Failure { what, ..failure }.into()
        })
    }
}

/// Refuses to open the standby with the state of `version`. A promotion repeats this with the
/// state that it has reached.
pub(super) async fn check_state(
    client: &Client,
    args: &PromoteArgs,
    version: u64,
    state: &State,
) -> Result<(), Stop> {
    decide::check_without(&decide::lossy(state), &args.without)?;
    // The command starts the backup under the primary's policy.
    let needs_caller = args.to.is_some();
    let step = v1::CheckOpenStep { policy: decide::policy_of(state)?, version, needs_caller };
    check(client, "promote the standby", Step::CheckOpen(step)).await
}

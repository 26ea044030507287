//! Holds the standby's fence, and brings the standby up to what the bucket has.

use std::cell::RefCell;

use coracle_backup::delta::State;
use coracle_cli_base::output::{Output, Progress};
use coracle_cli_base::world::Environment;
use coracle_client::Client;
use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;

use super::decide::{self, FollowerPosition, STOPPED};
use super::markers::Route;
use super::origin::Origin;
use super::stop::{Stop, call, change};

/// Characters of a message that are recorded, which keeps it below the record's limit of 1 KiB.
const MESSAGE_CHARS_MAX: usize = 250;

/// What a follower does, for the terminal and for the standby's record.
pub(super) struct Activity<'a> {
    output: &'a Output,
    text: RefCell<String>,
    progress: RefCell<Progress>,
}

/// One holder of the fence.
pub(super) struct StandbyFollower<'a> {
    pub(super) client: &'a Client,
    pub(super) origin: &'a Origin,
    pub(super) activity: &'a Activity<'a>,
    pub(super) env: Environment,
    pub(super) fence: u64,
    /// The result of the latest step.
    pub(super) standby: v1::StandbyState,
    /// The position as the standby has recorded it.
    pub(super) position: FollowerPosition,
    /// Whether it goes on although the standby is outdated.
    pub(super) accepts_outdated: bool,
    /// The latest state that it has offered to the standby, and whether that has stored it.
    pub(super) stored: Option<(State, bool)>,
    /// The latest step that has set the keyspaces.
    mirrored: Option<v1::MirrorStep>,
    /// The version of a base with a missing or damaged object.
    broken: Option<u64>,
}

impl<'a> Activity<'a> {
    pub(super) fn new(output: &'a Output) -> Activity<'a> {
        Activity { output, text: RefCell::default(), progress: RefCell::new(output.progress()) }
    }

    pub(super) fn set(&self, text: &str) {
        self.progress.borrow_mut().update(|| text.to_owned());
        *self.text.borrow_mut() = text.chars().take(MESSAGE_CHARS_MAX).collect();
    }

    /// Prints a line that stays.
    pub(super) fn note(&self, text: &str) {
        self.progress.borrow_mut().clear();
        self.output.note(text);
    }

    /// Returns a report that leaves the position as it is.
    pub(super) fn report(&self) -> v1::ProgressStep {
        v1::ProgressStep { message: self.text.borrow().clone(), ..Default::default() }
    }
}

impl<'a> StandbyFollower<'a> {
    /// Takes the fence from any earlier follower. An `attempt` other than 0 begins a promotion.
    pub(super) async fn begin(
        client: &'a Client,
        origin: &'a Origin,
        activity: &'a Activity<'a>,
        standby: &v1::StandbyState,
        attempt: u64,
    ) -> Result<StandbyFollower<'a>, Stop> {
        let (env, fence) = (Environment::current(), coracle_cli_base::world::random_id().max(2));
        // Each base's own seed is compared before it is imported.
        let step = Step::Follow(v1::FollowStep {
            url: origin.bucket.url().to_string(),
            cluster_id: origin.cluster_id.clone(),
            hash_seed: standby.hash_seed,
            attempt,
            // Each base and delta is checked for a ring before it is imported.
            ring: String::new(),
        });
        let standby = change(client, "begin to follow", fence, step).await?;
        let position = FollowerPosition::of(&decide::record_of(&standby))?;
        Ok(StandbyFollower {
            client,
            origin,
            activity,
            env,
            fence,
            standby,
            position,
            accepts_outdated: false,
            stored: None,
            mirrored: None,
            broken: None,
        })
    }

    /// Imports all that the bucket has. Where the deltas fail, it takes a newer base. What blocks
    /// or outdates it is recorded in the standby.
    pub(super) async fn catch_up(&mut self) -> Result<(), Stop> {
        let result = self.import_all().await;
        if let Err(stop @ (Stop::Blocked(failure) | Stop::Outdated(failure))) = &result {
            self.activity.set(&format!("{STOPPED}{}", failure.what));
            let mut step = self.activity.report();
            if matches!(stop, Stop::Outdated(_)) {
                let outdated = failure.what.clone();
                step = v1::ProgressStep { outdated, ..self.report_of(&self.position) };
            }
            self.step("record the position", Step::Progress(step)).await?;
        }
        result
    }

    async fn route(&self) -> Result<Route, Stop> {
        self.origin.route(&self.standby.cluster_id, &self.position, self.accepts_outdated).await
    }

    async fn import_all(&mut self) -> Result<(), Stop> {
        loop {
            let mut obstacle = None;
            if self.position.base != 0 && self.position.importing.is_none() {
                let route = self.route().await?;
                match self.import_deltas(&route).await {
                    Err(Stop::Blocked(failure)) => obstacle = Some(failure),
                    result => return result,
                }
            }
            // In this order, because a recovery puts its marker before its first base.
            let bases = self.origin.bases().await?;
            let bases = self.route().await?.select(bases);
            let is_broken = self.position.importing.map(|it| it.version) == self.broken;
            let Some(name) = self.position.next_base(&bases, is_broken) else {
                let waiting = || Stop::gap("the backup has no complete base to import");
                return Err(obstacle.map_or_else(waiting, Stop::Blocked));
            };
            if let Some(failure) = obstacle {
                self.activity.note(&format!("warning: {}", failure.what));
            }
            if self.broken != Some(name.version) {
                let text = format!("importing the base of {}", decide::time_of(name.version));
                self.activity.note(&text);
            }
            let result = self.import_base(name).await;
            if matches!(result, Err(Stop::Blocked(_))) {
                self.broken = Some(name.version);
            }
            result?;
        }
    }

    /// Performs a step under the fence. `what` completes "cannot …".
    pub(super) async fn step(&mut self, what: &str, step: Step) -> Result<(), Stop> {
        self.standby = change(self.client, what, self.fence, step).await?;
        Ok(())
    }

    /// Records a position. After an error the recorded one is unknown, so begin a new follower.
    pub(super) async fn record(&mut self, position: FollowerPosition) -> Result<(), Stop> {
        let position = FollowerPosition { is_encrypted: !self.origin.keys.is_empty(), ..position };
        self.step("record the position", Step::Progress(self.report_of(&position))).await?;
        self.position = position;
        Ok(())
    }

    fn report_of(&self, position: &FollowerPosition) -> v1::ProgressStep {
        let record = decide::record_of(&self.standby);
        v1::ProgressStep {
            position: position.encode_after(&record).into(),
            // It stays outdated, in case the promotion is aborted.
            outdated: if self.accepts_outdated { record.outdated } else { String::new() },
            applied: position.applied,
            base: position.base,
            ..self.activity.report()
        }
    }

    /// Sets the standby's keyspaces, unless the previous call did the same.
    pub(super) async fn mirror(&mut self, step: v1::MirrorStep) -> Result<(), Stop> {
        if self.mirrored.as_ref() != Some(&step) {
            self.step("mirror the keyspaces", Step::Mirror(step.clone())).await?;
            self.mirrored = Some(step);
        }
        Ok(())
    }

    /// Tells all shards that their change logs lack a keyspace's changes up to `version`. Imports
    /// with records reach only the shards of those.
    pub(super) async fn announce_base(&self, keyspace_id: u32, version: u64) -> Result<(), Stop> {
        self.import(keyspace_id, version, true, Vec::new()).await
    }

    /// Writes records of one keyspace. See `ImportRequest` for `position` and `is_base`.
    pub(super) async fn import(
        &self,
        keyspace_id: u32,
        position: u64,
        is_base: bool,
        records: Vec<v1::ImportRecord>,
    ) -> Result<(), Stop> {
        let (admin, fence) = (self.client.admin(), self.fence);
        let request =
            v1::ImportRequest { keyspace_id, fence, position, is_base, records, is_restore: false };
        call("import records", || admin.import(request.clone())).await
    }
}

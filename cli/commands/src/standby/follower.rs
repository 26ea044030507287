//! Holds the standby's fence, and brings the standby up to what the bucket has.

use std::cell::RefCell;
use std::sync::Arc;

use coracle_backup::base::Base;
use coracle_backup::catalog::{self, BaseName};
use coracle_backup::delta::{DeltaName, Series, State};
use coracle_backup::{Bucket, Keys, layout};
use coracle_client::Client;
use coracle_proto::v1;
use coracle_proto::v1::change_standby_request::Step;

use crate::backup::source::Location;
use crate::failure::Failure;
use crate::output::{Output, Progress};
use crate::quote::printable;

use super::decide::{self, Position, STOPPED};
use super::stop::{Stop, call, change, fetch};

/// Characters of a message that are recorded, which keeps it below the record's limit of 1 KiB.
const MESSAGE_CHARS_MAX: usize = 250;

/// The part of a backup that one primary has written.
#[derive(Clone)]
pub(super) struct Origin {
    pub(super) bucket: Arc<dyn Bucket>,
    pub(super) keys: Keys,
    /// The primary's id.
    cluster_id: String,
}

/// What a follower does, for the terminal and for the standby's record.
pub(super) struct Activity {
    text: RefCell<String>,
    progress: RefCell<Progress>,
}

/// One holder of the fence.
pub(super) struct Follower<'a> {
    pub(super) client: &'a Client,
    pub(super) origin: &'a Origin,
    pub(super) activity: &'a Activity,
    pub(super) fence: u64,
    /// The result of the latest step.
    pub(super) standby: v1::StandbyState,
    /// The position as the standby has recorded it.
    pub(super) position: Position,
    /// The latest step that has set the keyspaces.
    mirrored: Option<v1::MirrorStep>,
    /// The version of a base with a missing or damaged object.
    broken: Option<u64>,
}

impl Origin {
    /// Fails if the backup is not that of the standby's primary.
    pub(super) fn new(backup: Location, standby: &v1::StandbyState) -> Result<Origin, Failure> {
        let (Location { bucket, keys, bases }, cluster_id) = (backup, standby.standby_of.clone());
        if bases.iter().all(|base| base.cluster_id != cluster_id) {
            let what = format!("{} has no base of the primary, cluster {cluster_id}", bucket.url());
            let next = "give the URL that coracle init --standby-of was given";
            return Err(Failure::usage(printable(&what)).next(next));
        }
        Ok(Origin { bucket, keys, cluster_id })
    }

    pub(super) fn series(&self, folder: &str) -> Series {
        Series::new(self.bucket.clone(), folder, self.keys.clone())
    }

    /// Returns the folder of the series that the primary has begun last.
    pub(super) async fn newest_series(&self) -> Result<String, Stop> {
        let folders = fetch(|| self.bucket.list("")).await?.folders;
        let is_own = |it: &String| layout::parse_series(it) == Some(self.cluster_id.as_str());
        let newest = folders.into_iter().filter(is_own).max();
        newest.ok_or_else(|| Stop::gap(format!("the backup at {} is gone", self.bucket.url())))
    }

    /// Lists the primary's bases, oldest first.
    pub(super) async fn bases(&self) -> Result<Vec<BaseName>, Stop> {
        let mut bases = fetch(|| catalog::list(&*self.bucket)).await?;
        bases.retain(|base| base.cluster_id == self.cluster_id);
        Ok(bases)
    }

    pub(super) async fn base(&self, folder: &str) -> Result<Base, Stop> {
        fetch(|| Base::open(self.bucket.clone(), folder, self.keys.clone())).await
    }

    /// Reads the state of a delta.
    pub(super) async fn state(&self, series: &str, name: DeltaName) -> Result<State, Stop> {
        let series = self.series(series);
        let delta = fetch(|| series.open(name)).await?;
        fetch(|| series.state(&delta)).await
    }
}

impl Activity {
    pub(super) fn new(output: &Output) -> Activity {
        Activity { text: RefCell::default(), progress: RefCell::new(output.progress()) }
    }

    pub(super) fn set(&self, text: &str) {
        self.progress.borrow_mut().update(|| text.to_owned());
        *self.text.borrow_mut() = text.chars().take(MESSAGE_CHARS_MAX).collect();
    }

    /// Prints a line that stays.
    pub(super) fn note(&self, output: &Output, text: &str) {
        self.progress.borrow_mut().clear();
        output.note(text);
    }

    /// Returns a report that leaves the position as it is.
    pub(super) fn report(&self) -> v1::ProgressStep {
        v1::ProgressStep { message: self.text.borrow().clone(), ..Default::default() }
    }
}

impl<'a> Follower<'a> {
    /// Takes the fence from any earlier follower. An `attempt` other than 0 begins a promotion.
    pub(super) async fn begin(
        client: &'a Client,
        origin: &'a Origin,
        activity: &'a Activity,
        standby: &v1::StandbyState,
        attempt: u64,
    ) -> Result<Follower<'a>, Stop> {
        let fence = crate::world::random_id().max(2);
        // Each base's own seed is compared before it is imported.
        let step = Step::Follow(v1::FollowStep {
            url: origin.bucket.url().to_string(),
            cluster_id: origin.cluster_id.clone(),
            hash_seed: standby.hash_seed,
            attempt,
        });
        let standby = change(client, "begin to follow", fence, step).await?;
        let position = Position::of(&decide::record_of(&standby))?;
        let (mirrored, broken) = (None, None);
        Ok(Follower { client, origin, activity, fence, standby, position, mirrored, broken })
    }

    /// Imports all that the bucket has. Where the deltas fail, it takes a newer base. What blocks
    /// it is recorded in the standby.
    pub(super) async fn catch_up(&mut self, output: &Output) -> Result<(), Stop> {
        let result = self.import_all(output).await;
        if let Err(Stop::Blocked(failure)) = &result {
            self.activity.set(&format!("{STOPPED}{}", failure.what));
            self.step("record the position", Step::Progress(self.activity.report())).await?;
        }
        result
    }

    async fn import_all(&mut self, output: &Output) -> Result<(), Stop> {
        loop {
            let mut obstacle = None;
            if self.position.base != 0 && self.position.importing.is_none() {
                match self.import_deltas().await {
                    Err(Stop::Blocked(failure)) => obstacle = Some(failure),
                    result => return result,
                }
            }
            let bases = self.origin.bases().await?;
            let is_broken = self.position.importing.map(|it| it.version) == self.broken;
            let Some(name) = self.position.next_base(&bases, is_broken) else {
                let waiting = || Stop::gap("the backup has no complete base to import");
                return Err(obstacle.map_or_else(waiting, Stop::Blocked));
            };
            if let Some(failure) = obstacle {
                self.activity.note(output, &format!("warning: {}", failure.what));
            }
            if self.broken != Some(name.version) {
                let text = format!("importing the base of {}", decide::time_of(name.version));
                self.activity.note(output, &text);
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
    pub(super) async fn record(&mut self, position: Position) -> Result<(), Stop> {
        let encoded = position.encode_after(&decide::record_of(&self.standby));
        let step = v1::ProgressStep {
            position: encoded.into(),
            applied: position.applied,
            base: position.base,
            ..self.activity.report()
        };
        self.step("record the position", Step::Progress(step)).await?;
        self.position = position;
        Ok(())
    }

    /// Sets the standby's keyspaces, unless the previous call did the same.
    pub(super) async fn mirror(&mut self, step: v1::MirrorStep) -> Result<(), Stop> {
        if self.mirrored.as_ref() != Some(&step) {
            self.step("mirror the keyspaces", Step::Mirror(step.clone())).await?;
            self.mirrored = Some(step);
        }
        Ok(())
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
        let request = v1::ImportRequest { keyspace_id, fence, position, is_base, records };
        call("import records", || admin.import(request.clone())).await
    }

    /// Reads the keyspaces, erasures and policy of the version that the standby has reached.
    pub(super) async fn applied_state(&self) -> Result<State, Stop> {
        let Position { series, base, delta, .. } = &self.position;
        if let Some((from, to)) = *delta {
            return self.origin.state(series, DeltaName { from, to }).await;
        }
        let base = self.origin.base(&layout::base(series, *base)).await?;
        Ok(decide::state_of_base(base.manifest()))
    }
}

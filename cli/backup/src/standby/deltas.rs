//! Imports the backup deltas after the standby's position, each as a whole.

use coracle_backup::Error;
use coracle_backup::delta::{Delta, DeltaName, State};
use coracle_backup::erasures::version_ms;
use coracle_cli_base::quote::printable;
use coracle_cli_base::world::now_ms;
use futures_util::TryStreamExt;

use super::checked_delta::{CheckedDelta, Decoder, IMPORTS_AT_ONCE};
use super::decide::{self, FollowerPosition, time_of};
use super::follower::StandbyFollower;
use super::markers::Route;
use super::stop::Stop;

/// Interval at which all shards learn the position. One without changes would otherwise keep its
/// history for ever. It costs each shard a log entry per keyspace.
const RELEASE_INTERVAL_MS: u64 = 300_000;

impl StandbyFollower<'_> {
    /// Imports deltas up to the newest. Fails with [`Stop::Blocked`] if only a base leads further.
    pub(super) async fn import_deltas(&mut self, route: &Route) -> Result<(), Stop> {
        let series = self.origin.series(&self.position.series);
        let chain = route.chain(self.origin, &self.position).await?;
        let mut deltas = series.deltas(&chain, None);
        while let Some((delta, state)) = deltas.next().await? {
            self.import_delta(delta, &state).await?;
        }
        match chain.hole {
            Some(Error::Invalid(why)) => Err(Stop::gap(printable(&why))),
            Some(error) => Err(error.into()),
            None => match route.end_of(&self.position.series) {
                Some(why) => Err(Stop::gap(why)),
                None => self.check_not_outrun(route).await,
            },
        }
    }

    /// Fails if the deltas have ended long before a base. It reads nothing while they are recent.
    async fn check_not_outrun(&self, route: &Route) -> Result<(), Stop> {
        let applied = self.position.applied;
        if now_ms() <= version_ms(applied) + decide::LEAD_MAX_MS {
            return Ok(());
        }
        // More deltas may have come during a long import.
        let series = self.origin.series(&self.position.series);
        let has_more = series.newest().await?.is_some_and(|it| it.to > applied);
        if has_more || !decide::is_outrun(applied, &route.select(self.origin.bases().await?)) {
            return Ok(());
        }
        Err(Stop::gap(format!("the backup has no deltas after {}", time_of(applied))))
    }

    /// Imports the delta that follows the position. It changes nothing unless all files are intact.
    async fn import_delta(&mut self, delta: Delta, state: &State) -> Result<(), Stop> {
        let (name, applied) = (delta.name, self.position.applied);
        coracle_cli_base::rings::check_standby(state.ring.is_some())?;
        if let Some(keyspace) = decide::gap(state, self.position.base) {
            let time = time_of(applied);
            let what = format!("the deltas of keyspace {keyspace} have a gap after {time}");
            return Err(Stop::gap(printable(&what)));
        }
        let keyspaces = decide::imported(state, &decide::record_of(&self.standby).deleted);
        let series = self.origin.series(&self.position.series);
        let decoder = Decoder::new(series, name, applied, state, &keyspaces);
        let checked = decoder.check(delta, &self.env).await?;
        self.activity.set(&format!("following: at {}", time_of(name.to)));
        let may_be_older = version_ms(name.to) <= self.position.base_completed_ms;
        let step = decide::mirror_step(state, &self.standby, may_be_older);
        let mut position = self.position.clone();
        if let Some(version) = checked.highest {
            position.change(version);
            position.reach = position.reach.max(name.to);
        }
        if decide::deletes_keyspace(&step, &self.standby) {
            position.change(name.to);
        }
        if position != self.position {
            self.record(position).await?;
        }
        self.mirror(step).await?;
        self.import_changes(checked).await?;
        self.finish_delta(name, state).await
    }

    /// Records that the standby has all changes of a delta.
    async fn finish_delta(&mut self, name: DeltaName, state: &State) -> Result<(), Stop> {
        let period = |version: u64| version_ms(version) / RELEASE_INTERVAL_MS;
        if period(name.to) != period(self.position.applied) {
            self.release_history().await?;
            // Nodes that have refused the state may have been upgraded since.
            self.stored.take_if(|(_, is_stored)| !*is_stored);
        }
        let is_stored = self.store(state, name.to).await?;
        let now_ms = decide::record_of(&self.standby).reported_ms;
        self.record(FollowerPosition {
            applied: name.to,
            delta: Some((name.from, name.to)),
            reach: self.position.reach.max(name.to),
            changed: Some(self.position.last_change()),
            kept: self.position.kept.advanced(self.position.applied, now_ms),
            is_stored,
            ..self.position.clone()
        })
        .await
    }

    async fn release_history(&self) -> Result<(), Stop> {
        for keyspace in &self.standby.keyspaces {
            self.import(keyspace.id, self.position.kept.from, false, Vec::new()).await?;
        }
        Ok(())
    }

    async fn import_changes(&self, checked: CheckedDelta) -> Result<(), Stop> {
        let import = |(id, records)| async move {
            // The base may have a newer keyspace in place of one that the delta still names.
            if self.standby.keyspaces.iter().all(|it| it.id != id) {
                return Ok(());
            }
            self.import(id, self.position.kept.from, false, records).await
        };
        checked.imports(self.env.clone()).try_for_each_concurrent(IMPORTS_AT_ONCE, import).await
    }
}

//! Imports the backup deltas after the standby's position, each as a whole.

use std::collections::BTreeMap;

use coracle_backup::Error;
use coracle_backup::delta::{Change, Changes, DeltaName, State};
use coracle_proto::v1;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::admin::progress::now_ms;
use crate::backup::erasures::version_ms;
use crate::quote::printable;

use super::base::RECORD_BYTES;
use super::decide::{self, FollowerPosition, time_of};
use super::follower::StandbyFollower;
use super::markers::Route;
use super::stop::{Stop, fetch};

/// Memory for the changes of one delta, several times what writers put into one. A delta is read
/// before its first write, so damage leaves the standby whole. Beyond: it is imported in parts.
const PENDING_BYTES_MAX: usize = 128 << 20;

/// Records per import. Several such parts keep the shards busy.
const PART_RECORDS: usize = 4_096;

/// Imports in flight.
const PARTS_AT_ONCE: usize = 8;

/// Interval at which all shards learn the position. One without changes would otherwise keep its
/// history for ever. It costs each shard a log entry per keyspace.
const RELEASE_INTERVAL_MS: u64 = 300_000;

/// Records that were read and not yet imported, by keyspace.
type Pending = BTreeMap<u32, Vec<v1::ImportRecord>>;

impl StandbyFollower<'_> {
    /// Imports deltas up to the newest. Fails with [`Stop::Blocked`] if only a base leads further.
    pub(super) async fn import_deltas(&mut self, route: &Route) -> Result<(), Stop> {
        let series = self.origin.series(&self.position.series);
        let chain = route.chain(self.origin, &self.position).await?;
        let mut changes = series.changes(&chain, None);
        for name in &chain.links {
            self.import_delta(*name, &mut changes).await?;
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
        let has_more = fetch(|| series.newest()).await?.is_some_and(|it| it.to > applied);
        if has_more || !decide::is_outrun(applied, &route.select(self.origin.bases().await?)) {
            return Ok(());
        }
        Err(Stop::gap(format!("the backup has no deltas after {}", time_of(applied))))
    }

    /// Imports the next delta of `changes`, which is `name`.
    async fn import_delta(&mut self, name: DeltaName, changes: &mut Changes) -> Result<(), Stop> {
        let (mut pending, mut size, mut keyspaces) = (Pending::new(), 0, None);
        while let Some(batch) = changes.next().await? {
            if keyspaces.is_none() {
                if let Some(keyspace) = decide::gap(&batch.state, self.position.base) {
                    let time = time_of(self.position.applied);
                    let what = format!("the deltas of keyspace {keyspace} have a gap after {time}");
                    return Err(Stop::gap(printable(&what)));
                }
                let deleted = decide::record_of(&self.standby).deleted;
                keyspaces = Some(decide::imported(&batch.state, &deleted));
            }
            for Change { keyspace, key, value, version, expires_at_ms } in batch.changes {
                if keyspaces.as_ref().is_some_and(|it| it.contains(&keyspace)) {
                    let (deleted, value) = (value.is_none(), value.unwrap_or_default());
                    size += key.len() + value.len() + RECORD_BYTES;
                    let record = v1::ImportRecord { key, version, value, expires_at_ms, deleted };
                    pending.entry(keyspace).or_default().push(record);
                }
            }
            let is_complete = batch.complete_to >= name.to;
            if is_complete || size >= PENDING_BYTES_MAX {
                self.activity.set(&format!("following: at {}", time_of(name.to)));
                let may_be_older = version_ms(name.to) <= self.position.base_completed_ms;
                let step = decide::mirror_step(&batch.state, &self.standby, may_be_older);
                let mut position = self.position.clone();
                if let Some(version) = pending.values().flatten().map(|it| it.version).max() {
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
                self.import_pending(std::mem::take(&mut pending)).await?;
                size = 0;
            }
            if is_complete {
                return self.finish_delta(name, &batch.state).await;
            }
        }
        Ok(())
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

    async fn import_pending(&self, mut pending: Pending) -> Result<(), Stop> {
        // The base may have a newer keyspace in place of one that the delta still names.
        pending.retain(|id, _| self.standby.keyspaces.iter().any(|it| it.id == *id));
        let kept = self.position.kept.from;
        let parts = pending.iter().flat_map(|(id, records)| {
            records.chunks(PART_RECORDS).map(move |records| (*id, records.to_vec()))
        });
        let imports = stream::iter(parts).map(|(id, part)| self.import(id, kept, false, part));
        imports.buffer_unordered(PARTS_AT_ONCE).try_collect::<()>().await
    }
}

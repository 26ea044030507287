//! Finds a moment of a backup: a base, and the deltas that lead from it to a version. Tells where
//! it falls short of what was wanted, and which newer states the backup holds.

use coracle_proto::v1;
use prost::Message;

use crate::base::Base;
use crate::catalog::BaseName;
use crate::delta::{Chain, Change, DeltaName, Series, State};
use crate::erasures::{Erasures, version_ms};
use crate::error::Error;
use crate::layout;
use crate::location::{At, Location, Wanted};
use crate::manifest::Manifest;

/// Earlier bases that are searched for a deleted keyspace: two months of daily ones. Beyond: its
/// last moment is not found.
const BASES_SEARCHED_MAX: usize = 64;

/// The state of a backup at one version.
#[derive(Clone)]
pub struct Moment {
    /// The base on which it rests.
    pub base: Base,
    /// The series of that base.
    pub series: Series,
    /// Whether the reader has a key, so that temporary files must not show the records.
    pub is_encrypted: bool,
    /// From the base to the moment. It has no links if the moment is the base's.
    pub chain: Chain,
    /// The base's manifest with the version, ring, keyspaces, erasures and policy of the moment.
    /// `None` if the moment is the base's.
    manifest: Option<Manifest>,
    /// Ids of the keyspaces without a change log, which have the records of the base.
    pub unlogged: Vec<u32>,
    /// The end of the series' newest delta; 0 if it has none, or if the base's version was asked
    /// for.
    pub newest: u64,
    /// The last version that is taken by default. Only nodes that a recovery took for lost write
    /// later ones to the series.
    last: u64,
    /// Whether a standby or a recovery has ended the series.
    is_superseded: bool,
    /// The versions of the later usable bases, ascending. A gap ends at the next.
    later_bases: Vec<u64>,
}

/// Why a moment is not the wanted one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Shortfall<'a> {
    /// The next delta is missing or unreadable, or follows a gap.
    Hole(&'a Error),
    /// The deltas end before the wanted version.
    Ended {
        /// That version.
        wanted: u64,
        /// Whether later deltas may still reach it.
        may_grow: bool,
    },
}

/// A newer state that the backup holds, and that may have been meant.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MomentWarning<'a> {
    /// A base was wanted alone, but its deltas reach this version.
    DeltasLeftOut(u64),
    /// The deltas go on after the gap that this text describes.
    Gap(&'a str),
    /// A later base has this version.
    LaterBase(u64),
    /// Nodes that a recovery took for lost wrote deltas up to this version.
    LostNodesLeftOut(u64),
}

impl Moment {
    /// Returns the moment of a base itself.
    pub fn of(backup: &Location, name: &BaseName, base: Base) -> Moment {
        let later = backup.usable().map(|it| it.version).filter(|it| *it > name.version);
        let last = backup.markers.last_version(&name.series);
        Moment {
            base,
            series: Series::new(backup.bucket.clone(), &name.series, backup.keys.clone()),
            is_encrypted: !backup.keys.is_empty(),
            chain: Chain { after: name.version, end: name.version, ..Chain::default() },
            manifest: None,
            unlogged: Vec::new(),
            newest: 0,
            last: if name.version > last { u64::MAX } else { last },
            is_superseded: backup.markers.of(&name.series).is_some(),
            later_bases: later.collect(),
        }
    }

    /// Follows a base's deltas as far as they lead towards what is wanted. The caller then checks
    /// [`Moment::shortfall`].
    pub async fn select(&self, wanted: Wanted) -> Result<Moment, Error> {
        if wanted.is_base_alone() {
            let newest = self.series.newest().await?.map_or(0, |name| name.to);
            return Ok(Moment { newest, ..self.clone() });
        }
        match wanted.version() {
            Some(version) if wanted.base.is_some() => self.towards(version).await,
            version => self.towards(version.unwrap_or(u64::MAX).min(self.last)).await,
        }
    }

    /// Follows a base's deltas as far as they lead towards a version.
    pub async fn towards(&self, version: u64) -> Result<Moment, Error> {
        let mut moment = self.clone();
        if version <= self.version() {
            return Ok(moment);
        }
        let Some(newest) = self.series.newest().await? else { return Ok(moment) };
        moment.newest = newest.to;
        moment.chain = self.series.chain(self.version(), version).await?;
        while let Some(last) = moment.chain.links.last().copied() {
            match state_of(&self.series, last).await {
                Ok(state) => {
                    moment.adopt(state);
                    break;
                }
                // The refusal then names the last moment before the damage.
                Err(error @ (Error::Missing { .. } | Error::Damaged { .. })) => {
                    let chain = &mut moment.chain;
                    chain.links.pop();
                    chain.end = chain.links.last().map_or(chain.after, |name| name.to);
                    chain.hole = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(moment)
    }

    /// Takes over the state of the chain's last delta.
    fn adopt(&mut self, state: State) {
        let base = self.base.manifest();
        let (mut keyspaces, mut without) = (Vec::new(), state.without.clone());
        for keyspace in state.keyspaces.iter().filter(|it| !state.without.contains(&it.name)) {
            let was_left_out = base.without.contains(&keyspace.name);
            let is_in_base = !was_left_out && base.keyspaces.iter().any(|it| it.id == keyspace.id);
            let since = state.since(keyspace.id);
            // Neither source has its keys, as after a restore into it that no base has followed.
            let lacks_keys = |since: u64| since > base.version || (since != 0 && was_left_out);
            if !is_in_base && since.is_none_or(lacks_keys) {
                without.push(keyspace.name.clone());
                continue;
            }
            if since.is_none() {
                self.unlogged.push(keyspace.id);
            }
            keyspaces.push(keyspace.clone());
        }
        let omitted = base.omitted.iter().filter(|it| without.contains(&it.name));
        let omitted = omitted.cloned().collect();
        // Restoring the policy reports one that cannot be decoded.
        let grants = v1::Policy::decode(&state.policy[..]).unwrap_or_default().grants;
        self.manifest = Some(Manifest {
            version: self.chain.end,
            taken_at_ms: version_ms(self.chain.end),
            ring: state.ring.or_else(|| base.ring.clone()),
            keyspaces,
            without,
            omitted,
            grants,
            policy: state.policy,
            erasures: state.erasures,
            ..base.clone()
        });
    }

    /// Describes the moment. Its arcs are those of the base.
    pub fn manifest(&self) -> &Manifest {
        self.manifest.as_ref().unwrap_or_else(|| self.base.manifest())
    }

    /// Returns the version at which it holds the data.
    pub fn version(&self) -> u64 {
        self.manifest().version
    }

    /// Returns whether it needs no delta.
    pub fn is_base(&self) -> bool {
        self.manifest.is_none()
    }

    /// Returns why it is not what is wanted, if so. In a series without deltas, a time means the
    /// last base before it.
    pub fn shortfall(&self, wanted: Wanted) -> Option<Shortfall<'_>> {
        let end = self.version();
        if self.newest == 0 || wanted.version() == Some(end) {
            return None;
        }
        // Times are shown in whole seconds, and each that is shown must be accepted.
        let is_shown =
            matches!(wanted.at, Some(At::Time(ms)) if ms / 1_000 == version_ms(end) / 1_000);
        match (&self.chain.hole, wanted.version()) {
            (None | Some(Error::Invalid(_)), None) => None,
            (None | Some(Error::Invalid(_)), Some(_)) if is_shown => None,
            (Some(error), _) => Some(Shortfall::Hole(error)),
            (None, Some(wanted)) => {
                let may_grow = self.later_bases.is_empty() && !self.is_superseded;
                Some(Shortfall::Ended { wanted, may_grow })
            }
        }
    }

    /// Lists each newer state that the backup holds and that `wanted` could mean.
    pub fn warnings(&self, wanted: Wanted) -> Vec<MomentWarning<'_>> {
        let (end, version) = (self.version(), wanted.version());
        let mut warnings = Vec::new();
        if wanted.is_base_alone() && self.newest > end {
            warnings.push(MomentWarning::DeltasLeftOut(self.newest.min(self.last)));
        }
        if let (Some(Error::Invalid(gap)), None) = (&self.chain.hole, version) {
            warnings.push(MomentWarning::Gap(gap));
        }
        let is_meant = |base: &&u64| (end + 1..=version.unwrap_or(u64::MAX)).contains(*base);
        if let Some(base) = self.later_bases.iter().rfind(is_meant) {
            warnings.push(MomentWarning::LaterBase(*base));
        }
        if wanted.is_latest() && self.newest > self.last {
            warnings.push(MomentWarning::LostNodesLeftOut(self.newest));
        }
        warnings
    }

    /// Returns the version of the first later usable base above `version`.
    pub fn base_after(&self, version: u64) -> Option<u64> {
        self.later_bases.iter().copied().find(|base| *base > version)
    }

    /// Returns the last version that has a keyspace, if it was deleted before the moment.
    pub async fn last_of_deleted(&self, backup: &Location, name: &str) -> Option<u64> {
        let manifest = self.manifest();
        if has(&manifest.keyspaces, name) || manifest.without.iter().any(|it| it == name) {
            return None;
        }
        match self.last_with(name).await {
            Some(last) => Some(last),
            None => last_before(backup, self.chain.after, name).await,
        }
    }

    /// Finds the last version from the base to the moment that has a keyspace.
    async fn last_with(&self, name: &str) -> Option<u64> {
        let links = &self.chain.links;
        let holds = async |index: usize| {
            let state = state_of(&self.series, links[index]).await;
            state.is_ok_and(|state| has(&state.keyspaces, name))
        };
        // Steps back twice as far each time, and then bisects.
        let (mut lacking, mut step, mut holding) = (links.len(), 1, None);
        while lacking > holding.map_or(0, |index: usize| index + 1) {
            let index = match holding {
                None => lacking.saturating_sub(step),
                Some(index) => (index + lacking) / 2,
            };
            match holds(index).await {
                true => holding = Some(index),
                false => (lacking, step) = (index, step * 2),
            }
        }
        let in_base = has(&self.base.manifest().keyspaces, name).then_some(self.chain.after);
        holding.map(|index| links[index].to.min(self.chain.end)).or(in_base)
    }

    /// Counts the deletions of selected keys after the version `after` and up to the moment, and
    /// returns the version of the first. It passes over deltas that are missing or unreadable.
    pub async fn deletions_since(
        &self,
        backup: &Location,
        after: u64,
        is_selected: impl Fn(&Change) -> bool,
    ) -> Option<(u64, u64)> {
        let chain = backup.chain_to(&self.series, after, self.version()).await.ok()?;
        let (mut batches, mut count, mut first) = (self.series.changes(&chain, None), 0, u64::MAX);
        while let Ok(Some(batch)) = batches.next().await {
            for change in batch.changes.iter().filter(|it| it.value.is_none() && is_selected(it)) {
                (count, first) = (count + 1, first.min(change.version));
            }
        }
        (count > 0).then_some((count, first))
    }

    /// Reads the erasures that concern the moment: its own, and those of other bases and deltas.
    pub async fn erasures(&self, backup: &Location) -> Result<Erasures, Error> {
        let (base, manifest) = (self.base.manifest(), self.manifest());
        // What was written between an erasure and the moment stays.
        let mut erasures = Erasures::new(&base.cluster_id, manifest.taken_at_ms);
        erasures.add_manifest(base);
        erasures.add_manifest(manifest);
        let own = self.series.folder();
        let standby = backup.markers.standby_of(own);
        erasures.standby = standby.map(str::to_owned);
        for series in Series::all(&backup.bucket, &backup.keys).await? {
            let (folder, cluster_id) = (series.folder(), layout::parse_series(series.folder()));
            let is_same_cluster = cluster_id == layout::parse_series(own);
            // Replaced nodes may have gone on beside their successors, and a recovery may have lost
            // an erasure. So versions do not tell which of these series knows more.
            let (above_base, above) = match is_same_cluster || cluster_id == standby {
                true if folder != own => (0, 0),
                _ => (base.version, manifest.version),
            };
            let read = erasures.add_series(backup, &series, above_base, above).await?;
            if !is_same_cluster || folder >= own {
                erasures.newer_policies.extend(read.policies);
                erasures.unread.extend(read.unread);
            } else if backup.markers.of(folder).is_some() {
                erasures.unread_earlier.extend(read.unread);
            }
        }
        Ok(erasures)
    }
}

/// Finds the last moment of a keyspace that a base below the version `next` has.
async fn last_before(backup: &Location, mut next: u64, keyspace: &str) -> Option<u64> {
    for _ in 0..BASES_SEARCHED_MAX {
        let name = backup.before(next)?;
        if let Ok(base) = backup.base(name).await
            && has(&base.manifest().keyspaces, keyspace)
        {
            let base = Moment::of(backup, name, base);
            return base.towards(base.last.min(next - 1)).await.ok()?.last_with(keyspace).await;
        }
        next = name.version;
    }
    None
}

fn has(keyspaces: &[v1::Keyspace], name: &str) -> bool {
    keyspaces.iter().any(|it| it.name == name)
}

async fn state_of(series: &Series, name: DeltaName) -> Result<State, Error> {
    series.state(&series.open(name).await?).await
}

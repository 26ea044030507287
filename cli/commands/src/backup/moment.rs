//! Finds a moment of a backup: a base, and the deltas that lead from it to a version. Refuses a
//! moment that the backup does not hold, and names the nearest ones that it does.

use coracle_backup::Error;
use coracle_backup::base::Base;
use coracle_backup::catalog::BaseName;
use coracle_backup::delta::{Chain, DeltaName, Series, State};
use coracle_backup::manifest::Manifest;
use coracle_backup::successor::Successor;
use coracle_proto::utc::rfc3339;
use coracle_proto::v1;
use prost::Message;

use crate::args::{At, SourceArgs};
use crate::failure::{Exit, Failure};
use crate::output::{Output, timestamp};
use crate::quote::printable;

use super::erasures::{Erasures, version_ms};
use super::source::{Location, failure};

/// The state of a backup at one version.
#[derive(Clone)]
pub(crate) struct Moment {
    pub(crate) base: Base,
    pub(super) series: Series,
    /// Whether the command has a key, so that temporary files must not show the records.
    pub(crate) is_encrypted: bool,
    /// From the base to the moment. It has no links if the moment is the base's.
    pub(super) chain: Chain,
    /// The base's manifest with the version, keyspaces, erasures and policy of the moment. `None`
    /// if the moment is the base's.
    manifest: Option<Manifest>,
    /// Ids of the keyspaces without a change log, which have the records of the base.
    pub(super) unlogged: Vec<u32>,
    /// The end of the series' newest delta; 0 if it has none, or if the base was asked for.
    pub(crate) newest: u64,
    /// The next complete base, where a gap ends at the latest.
    next_base: Option<u64>,
}

/// Formats a version as an argument, with its time.
pub(crate) fn at_words(version: u64) -> String {
    format!("--at {version} ({})", rfc3339(version_ms(version)))
}

impl Moment {
    /// Returns the moment of a base itself.
    pub(crate) fn of(backup: &Location, name: &BaseName, base: Base) -> Moment {
        let later = backup.bases.iter().find(|it| it.complete && it.version > name.version);
        Moment {
            base,
            series: Series::new(backup.bucket.clone(), &name.series, backup.keys.clone()),
            is_encrypted: !backup.keys.is_empty(),
            chain: Chain { after: name.version, end: name.version, ..Chain::default() },
            manifest: None,
            unlogged: Vec::new(),
            newest: 0,
            next_base: later.map(|it| it.version),
        }
    }

    /// Follows a base's deltas as far as they lead towards what `args` ask for. The caller then
    /// calls [`Moment::check`].
    pub(crate) async fn select(&self, args: &SourceArgs) -> Result<Moment, Error> {
        match args.base {
            Some(_) => Ok(self.clone()),
            None => self.towards(args.at.and_then(At::version).unwrap_or(u64::MAX)).await,
        }
    }

    /// Follows a base's deltas as far as they lead towards a version.
    pub(crate) async fn towards(&self, version: u64) -> Result<Moment, Error> {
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
    pub(crate) fn manifest(&self) -> &Manifest {
        self.manifest.as_ref().unwrap_or_else(|| self.base.manifest())
    }

    pub(crate) fn version(&self) -> u64 {
        self.manifest().version
    }

    /// Returns whether it needs no delta.
    pub(crate) fn is_base(&self) -> bool {
        self.manifest.is_none()
    }

    /// Names it in a sentence.
    pub(crate) fn describe(&self) -> String {
        let Manifest { version, taken_at_ms, .. } = self.base.manifest();
        let base = format!("base {version} of {}", timestamp(*taken_at_ms));
        match self.is_base() {
            true => base,
            false => format!("{base} and its deltas up to {}", at_words(self.version())),
        }
    }

    /// Refuses a moment that falls short of what `args` ask for. In a series without deltas, a time
    /// means the last base before it.
    pub(crate) fn check(&self, args: &SourceArgs, output: &Output) -> Result<(), Failure> {
        let (end, wanted) = (self.version(), args.at.and_then(At::version));
        if self.newest == 0 || wanted == Some(end) {
            return Ok(());
        }
        // Times are shown in whole seconds, and each that is shown must be accepted.
        let second = |version: u64| version_ms(version) / 1_000;
        let is_shown = matches!(args.at, Some(At::Time(ms)) if ms / 1_000 == second(end));
        match (&self.chain.hole, wanted) {
            (None, None) => Ok(()),
            (None | Some(Error::Invalid(_)), Some(_)) if is_shown => Ok(()),
            (Some(Error::Invalid(gap)), None) => {
                output.note(&printable(&format!("warning: {gap}, and no base has followed")));
                Ok(())
            }
            (Some(error), _) => Err(self.refusal(error, end)),
            (None, Some(wanted)) => {
                let (time, last) = (rfc3339(version_ms(wanted)), rfc3339(version_ms(end)));
                let what = format!("the backup does not hold {time}: its deltas end at {last}");
                let next = match self.next_base {
                    Some(_) => self.nearest(end),
                    None => format!("wait for the next delta, or use --at latest: {end} for now"),
                };
                Err(Failure::new(Exit::Precondition, what).next(next))
            }
        }
    }

    /// Warns if a standby has taken over from the moment's cluster. The marker does not say at which
    /// version, and one that cannot be read must not prevent a restore.
    pub(crate) async fn warn_if_superseded(&self, backup: &Location, output: &Output) {
        let marker = Successor::read(&*backup.bucket, self.series.folder(), &backup.keys).await;
        if let Ok(Some(Successor { cluster_id, recovery: None })) = marker {
            output.note(&printable(&format!(
                "warning: cluster {cluster_id} has taken over from the cluster that wrote this \
                 moment, and its own backup has the later writes. After a failover, this backup \
                 may end with writes that were lost; to leave them out, pass --at with the version \
                 that coracle standby status shows there"
            )));
        }
    }

    /// Builds the error for deltas that can be read only up to `reached`.
    pub(super) fn refusal(&self, error: &Error, reached: u64) -> Failure {
        let nearest = self.nearest(reached);
        match error {
            Error::Invalid(why) => {
                let what = printable(&format!("cannot restore that moment: {why}"));
                Failure::new(Exit::Precondition, what).next(nearest)
            }
            Error::Missing { .. } | Error::Damaged { .. } => failure("read the deltas", error)
                .next(format!(
                    "put back a good copy of the object, unless --keep has pruned it; otherwise \
                     {nearest}"
                )),
            _ => failure("read the deltas", error),
        }
    }

    fn nearest(&self, before: u64) -> String {
        let before = at_words(before);
        match self.next_base.map(at_words) {
            Some(after) => format!("the nearest moments that it holds are {before} and {after}"),
            None => format!("the nearest moment that it holds is {before}"),
        }
    }

    /// Refuses a keyspace that was deleted since the base, and names its last moment.
    pub(crate) async fn check_not_deleted(&self, name: &str) -> Result<(), Failure> {
        let has_it = |keyspaces: &[v1::Keyspace]| keyspaces.iter().any(|it| it.name == name);
        let manifest = self.manifest();
        if has_it(&manifest.keyspaces) || manifest.without.iter().any(|it| it == name) {
            return Ok(());
        }
        let links = &self.chain.links;
        let holds = async |index: usize| {
            let state = state_of(&self.series, links[index]).await;
            state.is_ok_and(|state| has_it(&state.keyspaces))
        };
        // Steps back twice as far each time, and then bisects.
        let (mut lacking, mut step, mut holding) = (links.len().saturating_sub(1), 1, None);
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
        let in_base = has_it(&self.base.manifest().keyspaces).then_some(self.chain.after);
        let Some(last) = holding.map(|index| links[index].to).or(in_base) else { return Ok(()) };
        let what = printable(&format!("keyspace {name} was deleted before that moment or with it"));
        let next = format!("its last moment in the backup is {}", at_words(last));
        Err(Failure::new(Exit::Precondition, what).next(next))
    }

    /// Reads the erasures that concern the moment: its own, and those of newer bases and deltas.
    pub(crate) async fn erasures(&self, backup: &Location) -> Result<Erasures, Error> {
        let Location { bucket, keys, bases } = backup;
        let mut erasures = Erasures::read(bucket, keys, bases, &self.base).await?;
        // What was written between an erasure and the moment stays.
        erasures.taken_at_ms = self.manifest().taken_at_ms;
        erasures.add_manifest(self.manifest());
        for series in Series::all(bucket, keys).await? {
            let own = bases.iter().filter(|it| it.complete && it.series == series.folder());
            let known = own.map(|it| it.version).fold(self.version(), u64::max);
            let Some(newest) = series.newest().await?.filter(|it| it.to > known) else { continue };
            match state_of(&series, newest).await {
                Ok(State { cluster_id, erasures: listed, policy, .. }) => {
                    erasures.newer_policies.push((cluster_id.clone(), policy));
                    let newer = Manifest { cluster_id, erasures: listed, ..Manifest::default() };
                    erasures.add_manifest(&newer);
                }
                Err(error @ Error::Unavailable { .. }) => return Err(error),
                Err(error) => erasures.unread.push(error),
            }
        }
        Ok(erasures)
    }
}

async fn state_of(series: &Series, name: DeltaName) -> Result<State, Error> {
    series.state(&series.open(name).await?).await
}

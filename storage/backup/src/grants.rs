//! Finds the last grants that a backup knows, so that an earlier moment revives no revoked one.

use coracle_proto::v1;
use prost::Message;

use crate::delta::{DeltaName, Series};
use crate::error::Error;
use crate::location::Location;
use crate::moment::Moment;

impl Moment {
    /// Returns the grants on all keyspaces, and on each of `keyspaces`, from the newest base or
    /// delta of the moment's cluster that has the keyspace. A deleted one has none in later ones.
    ///
    /// Unreadable objects are passed over: they are the usual reason to restore an earlier moment.
    pub async fn last_grants(
        &self,
        backup: &Location,
        keyspaces: &[v1::Keyspace],
    ) -> Result<Vec<v1::Grant>, Error> {
        let all = v1::Keyspace::default();
        let mut wanted: Vec<&v1::Keyspace> = [&all].into_iter().chain(keyspaces).collect();
        let mut later: Vec<_> = backup.usable().collect();
        later.retain(|it| {
            it.cluster_id == self.manifest().cluster_id
                && (it.series.as_str(), it.version) > (self.series.folder(), self.version())
        });
        let (mut grants, mut up_to) = (Vec::new(), u64::MAX);
        // Each round searches a base, or at last the moment, and the deltas that follow it.
        for name in later.into_iter().rev().map(Some).chain([None]) {
            let moment = match name {
                Some(name) => match readable(backup.base(name).await)? {
                    Some(base) => Moment::of(backup, name, base),
                    None => continue,
                },
                None => self.clone(),
            };
            let manifest = moment.manifest();
            let held = || manifest.keyspaces.iter().chain(&manifest.omitted).chain([&all]);
            let found: Vec<_>;
            (found, wanted) = wanted.into_iter().partition(|it| held().any(|own| own.id == it.id));
            if !found.is_empty() {
                let deltas = moment.series.list(manifest.version, up_to).await?;
                let last = last_in(&moment.series, deltas, &manifest.grants, found);
                grants.extend(last.await?);
            }
            if wanted.is_empty() {
                break;
            }
            up_to = manifest.version;
        }
        Ok(grants)
    }
}

/// Returns each keyspace's grants in the last of the deltas that has it, or else in `before`.
async fn last_in(
    series: &Series,
    mut deltas: Vec<DeltaName>,
    before: &[v1::Grant],
    mut wanted: Vec<&v1::Keyspace>,
) -> Result<Vec<v1::Grant>, Error> {
    let mut grants = Vec::new();
    while !wanted.is_empty() {
        // Bisects for the last delta that has any of them, and tries the newest first.
        let (mut low, mut high, mut last) = (0, deltas.len(), None);
        while low < high {
            let index = if high == deltas.len() { high - 1 } else { (low + high) / 2 };
            let state = async { series.state(&series.open(deltas[index]).await?).await };
            let Some(state) = readable(state.await)? else {
                deltas.remove(index);
                high -= 1;
                continue;
            };
            let mut held = wanted.clone();
            held.retain(|it| {
                it.id == 0
                    || state.keyspaces.iter().any(|own| own.id == it.id)
                    || state.without.contains(&it.name)
            });
            match held.is_empty() {
                true => high = index,
                false => (low, last) = (index + 1, Some((held, state.policy))),
            }
        }
        // Restoring the policy reports one that cannot be decoded.
        let (found, of_then) = match last {
            Some((held, policy)) => (held, v1::Policy::decode(policy).unwrap_or_default().grants),
            None => (wanted.clone(), before.to_vec()),
        };
        let is_found = |id: u32| found.iter().any(|it| it.id == id);
        let is_on_found = |it: &v1::Grant| it.keyspace.as_ref().is_some_and(|it| is_found(it.id));
        grants.extend(of_then.into_iter().filter(is_on_found));
        wanted.retain(|it| !is_found(it.id));
    }
    Ok(grants)
}

/// Keeps only the error of a bucket that is away.
fn readable<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error @ Error::Unavailable { .. }) => Err(error),
        result => Ok(result.ok()),
    }
}

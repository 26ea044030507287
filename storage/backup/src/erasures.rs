//! Finds the erasures that concern a base, and decides which of its records they cover.
//!
//! A base is never rewritten, so it keeps keys that `coracle erase` has deleted since. Newer
//! manifests and the cluster list those erasures.
//!
//! | the erasure was made | it concerns | it covers |
//! |---|---|---|
//! | after the base | keyspaces of that name, in any cluster | every key with its prefix |
//! | before the base | the very keyspace of the base | keys that are older than the erasure |
//!
//! The name counts because a restored keyspace has a new id. The second row is for a base that was
//! taken while an erasure was still deleting, after a recovery had lost it, or by nodes that had
//! been replaced; what was written after an erasure stays. In the standby that has taken over, the
//! keyspace of the same name counts as the very keyspace.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_proto::credentials::Sha256;
use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::v1;

use crate::catalog::COUNTER_BITS;
use crate::delta::{Series, State};
use crate::error::Error;
use crate::location::Location;
use crate::manifest::Manifest;

/// An erasure, and the cluster that recorded it.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Known {
    /// The cluster that recorded it.
    pub cluster_id: String,
    /// The keyspace's name.
    pub keyspace: String,
    /// The keyspace's id in that cluster.
    pub keyspace_id: u32,
    /// The length of the erased prefix, in bytes.
    pub prefix_length: u32,
    /// The hash of the prefix.
    pub prefix_hash: Sha256,
    /// When it began, in milliseconds since 1970.
    pub erased_at_ms: u64,
}

/// The erasures that are known beside one base.
#[derive(Clone, Debug, Default)]
pub struct Erasures {
    /// The base's cluster.
    cluster_id: String,
    /// The cluster that has taken over from it.
    pub(crate) standby: Option<String>,
    /// When the version of the base, or of the moment after it, was fixed.
    pub taken_at_ms: u64,
    known: BTreeSet<Known>,
    /// Why newer manifests could not be read.
    pub(crate) unread: Vec<Error>,
    /// The same for series that ended before the base's. Their key may be long out of use.
    pub(crate) unread_earlier: Vec<Error>,
    /// The cluster and the encoded access policy of each newer manifest that was read, oldest
    /// series first. Like an erasure, a revocation holds for older bases too.
    pub newer_policies: Vec<(String, Bytes)>,
}

/// What the newest objects of a series gave besides their erasures.
#[derive(Default)]
pub(crate) struct SeriesRead {
    /// See [`Erasures::newer_policies`].
    pub(crate) policies: Vec<(String, Bytes)>,
    /// Why objects could not be read.
    pub(crate) unread: Vec<Error>,
}

/// The erased prefixes of one keyspace: by length and hash, the time before which records are
/// covered.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Erased(BTreeMap<u32, BTreeMap<Sha256, u64>>);

/// Returns a version's time in milliseconds since 1970.
pub fn version_ms(version: u64) -> u64 {
    version >> COUNTER_BITS
}

impl Erasures {
    /// Returns an empty set for a base of this cluster and time.
    pub fn new(cluster_id: &str, taken_at_ms: u64) -> Erasures {
        Erasures { cluster_id: cluster_id.to_owned(), taken_at_ms, ..Erasures::default() }
    }

    /// Adds the erasures of a series' newest readable manifest above the version `base`, and of its
    /// newest delta above `moment`. Each lists all earlier ones of the series too.
    ///
    /// Damage is no error: it is the usual reason to read an older base.
    pub(crate) async fn add_series(
        &mut self,
        backup: &Location,
        series: &Series,
        base: u64,
        moment: u64,
    ) -> Result<SeriesRead, Error> {
        let own = || backup.bases.iter().filter(|it| it.complete && it.series == series.folder());
        let mut results = Vec::new();
        for name in own().rev().take_while(|name| name.version > base) {
            results.push(backup.base(name).await.map(|base| base.manifest().clone()));
            if matches!(results.last(), Some(Ok(_) | Err(Error::Unavailable { .. }))) {
                break;
            }
        }
        let known = own().map(|it| it.version).fold(moment, u64::max);
        if let Some(newest) = series.newest().await?.filter(|it| it.to > known) {
            let state = async { series.state(&series.open(newest).await?).await }.await;
            results.push(state.map(|State { cluster_id, erasures, policy, .. }| Manifest {
                cluster_id,
                erasures,
                policy,
                ..Manifest::default()
            }));
        }
        let mut read = SeriesRead::default();
        for result in results {
            match result {
                Ok(manifest) => {
                    self.add_manifest(&manifest);
                    read.policies.push((manifest.cluster_id, manifest.policy));
                }
                Err(error @ Error::Unavailable { .. }) => return Err(error),
                Err(error) => read.unread.push(error),
            }
        }
        Ok(read)
    }

    /// Adds erasures from another source.
    pub fn add(&mut self, known: impl IntoIterator<Item = Known>) {
        self.known.extend(known);
    }

    /// Adds the erasures that a manifest lists.
    pub fn add_manifest(&mut self, manifest: &Manifest) {
        self.add(manifest.erasures.iter().filter_map(|erasure| {
            let keyspace = erasure.keyspace.as_ref()?;
            Some(Known {
                cluster_id: manifest.cluster_id.clone(),
                keyspace: keyspace.name.clone(),
                keyspace_id: keyspace.id,
                prefix_length: erasure.prefix_length,
                prefix_hash: Sha256::from_bytes(&erasure.prefix_hash)?,
                erased_at_ms: erasure.erased_at_ms,
            })
        }));
    }

    /// Returns the error of a newer manifest that is intact and only lacks its key.
    pub fn missing_key(&self) -> Option<&Error> {
        self.unread.iter().find(|error| matches!(error, Error::NoKey { .. }))
    }

    /// Returns one line for each manifest whose erasures may be missing.
    pub fn warnings(&self) -> Vec<String> {
        let line = |error: &Error| {
            format!("warning: {error}; an erasure that only this object lists is not repeated")
        };
        self.unread.iter().chain(&self.unread_earlier).map(line).collect()
    }

    /// Lists the erasures that concern a keyspace of the base. `new_name` is the name under which
    /// it is restored.
    pub fn concerning(&self, keyspace: &v1::Keyspace, new_name: Option<&str>) -> Vec<Known> {
        let concerns = |known: &&Known| match known.erased_at_ms >= self.taken_at_ms {
            true => known.keyspace == keyspace.name || Some(known.keyspace.as_str()) == new_name,
            false if self.standby.as_ref() == Some(&known.cluster_id) => {
                known.keyspace == keyspace.name
            }
            false => known.cluster_id == self.cluster_id && known.keyspace_id == keyspace.id,
        };
        self.known.iter().filter(concerns).cloned().collect()
    }

    /// Returns the erased prefixes of a keyspace of the base. See [`Erasures::concerning`].
    pub fn of(&self, keyspace: &v1::Keyspace, new_name: Option<&str>) -> Erased {
        let mut erased = Erased::default();
        for known in self.concerning(keyspace, new_name) {
            let before_ms = match known.erased_at_ms >= self.taken_at_ms {
                true => u64::MAX,
                // The controller's clock dates the erasure, and a shard's clock the record.
                false => known.erased_at_ms.saturating_sub(CLOCK_BOUND.as_millis() as u64),
            };
            erased.insert(known.prefix_length, known.prefix_hash, before_ms);
        }
        erased
    }

    /// Returns the erased prefixes of every keyspace that has some, by name. `keyspaces` are those
    /// of the base; dead letters may name others too.
    pub fn by_name(&self, keyspaces: &[v1::Keyspace]) -> BTreeMap<String, Erased> {
        let names: BTreeSet<&String> = self.known.iter().map(|it| &it.keyspace).collect();
        let of = |name: &String| {
            let absent = v1::Keyspace { name: name.clone(), ..Default::default() };
            let keyspace = keyspaces.iter().find(|it| it.name == *name).unwrap_or(&absent);
            (name.clone(), self.of(keyspace, None))
        };
        names.into_iter().map(of).filter(|(_, erased)| !erased.0.is_empty()).collect()
    }
}

impl Erased {
    /// Returns whether a record of the base was erased. Costs one hash per distinct prefix length.
    pub fn covers(&self, key: &[u8], version: u64) -> bool {
        self.0.iter().any(|(length, hashes)| {
            let before_ms = key.get(..*length as usize).and_then(|it| hashes.get(&Sha256::of(it)));
            before_ms.is_some_and(|before_ms| version_ms(version) < *before_ms)
        })
    }

    /// Encodes it for a load.
    pub fn to_proto(&self) -> Vec<v1::ErasedPrefix> {
        let mut prefixes = Vec::new();
        for (&prefix_length, hashes) in &self.0 {
            for (hash, &before_ms) in hashes {
                let prefix_hash = Bytes::copy_from_slice(&hash.0);
                prefixes.push(v1::ErasedPrefix { prefix_length, prefix_hash, before_ms });
            }
        }
        prefixes
    }

    /// Decodes the prefixes of a load. Returns `None` if a hash does not have 32 bytes.
    pub fn from_proto(prefixes: &[v1::ErasedPrefix]) -> Option<Erased> {
        let mut erased = Erased::default();
        for prefix in prefixes {
            let hash = Sha256::from_bytes(&prefix.prefix_hash)?;
            erased.insert(prefix.prefix_length, hash, prefix.before_ms);
        }
        Some(erased)
    }

    /// Returns bytes that differ between sets that cover different records.
    pub fn identity(&self) -> Vec<u8> {
        let entries = self.0.values().flatten();
        entries.flat_map(|(hash, ms)| hash.0.into_iter().chain(ms.to_be_bytes())).collect()
    }

    /// Adds a prefix. Of two erasures of one prefix, the later one counts.
    fn insert(&mut self, length: u32, hash: Sha256, before_ms: u64) {
        let latest = self.0.entry(length).or_default().entry(hash).or_default();
        *latest = before_ms.max(*latest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAKEN_MS: u64 = 1_000_000;

    fn erased(cluster_id: &str, keyspace: &str, keyspace_id: u32, erased_at_ms: u64) -> Erased {
        let mut erasures = Erasures::new("source", TAKEN_MS);
        erasures.add([Known {
            cluster_id: cluster_id.to_owned(),
            keyspace: keyspace.to_owned(),
            keyspace_id,
            prefix_length: 2,
            prefix_hash: Sha256::of(b"7/"),
            erased_at_ms,
        }]);
        let users = v1::Keyspace { id: 5, name: "users".to_owned(), ..v1::Keyspace::default() };
        erasures.of(&users, Some("users-then"))
    }

    fn at(ms: u64) -> u64 {
        ms << COUNTER_BITS
    }

    #[test]
    fn a_later_erasure_covers_its_prefix_whatever_the_shards_clock_showed() {
        let erased = erased("source", "users", 5, TAKEN_MS + 1);
        assert!(erased.covers(b"7/", at(1)) && erased.covers(b"7/mail", at(2 * TAKEN_MS)));
        for other in ["7", "70/", "8/mail"] {
            assert!(!erased.covers(other.as_bytes(), at(1)), "{other}");
        }
    }

    #[test]
    fn a_later_erasure_goes_by_the_old_and_the_new_name() {
        let covers = |cluster, name, id| erased(cluster, name, id, TAKEN_MS).covers(b"7/a", at(1));
        assert!(covers("source", "users", 9) && covers("other", "users", 2));
        assert!(covers("other", "users-then", 2));
        assert!(!covers("other", "orders", 5));
    }

    #[test]
    fn an_earlier_erasure_spares_what_was_written_after_it_and_other_keyspaces() {
        let own = erased("source", "users", 5, 500_000);
        assert!(own.covers(b"7/a", at(499_000)));
        assert!(!own.covers(b"7/a", at(499_900)) && !own.covers(b"7/a", at(600_000)));
        assert_eq!(erased("other", "users", 5, 500_000), Erased::default());
        assert_eq!(erased("source", "users", 4, 500_000), Erased::default());
        assert_ne!(own.identity(), erased("source", "users", 5, TAKEN_MS).identity());
    }

    #[test]
    fn encoded_prefixes_give_an_equal_set_and_the_latest_time_of_each_counts() {
        let earlier = erased("source", "users", 5, 500_000);
        let later = erased("source", "users", 5, TAKEN_MS);
        let both = [later.to_proto(), earlier.to_proto()].concat();
        assert_eq!(Erased::from_proto(&earlier.to_proto()), Some(earlier));
        assert_eq!(Erased::from_proto(&both), Some(later));
        assert_eq!(Erased::from_proto(&[v1::ErasedPrefix::default()]), None);
    }
}

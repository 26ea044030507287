//! Derives a read's consistency requirement from its options and session token.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{AbortCause, Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, ShardId, ShardMap};
use coracle_proto::token::{Need, SessionToken, TokenError};
use coracle_proto::{limits, v1};
use coracle_storage_env::Mutant;

/// Keys to read.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    /// Ring positions and keys.
    pub(crate) keys: Vec<(u64, Bytes)>,
    pub(crate) consistency: ReadConsistency,
    /// The keyspace's [`Keyspace::readable_from`].
    pub(crate) readable_from: u64,
    /// Whether it waits for locks. Otherwise it fails at once.
    pub(crate) waits: bool,
}

impl Lookup {
    /// Builds a lookup, unless it asks for a version from before the keyspace's restore.
    pub(crate) fn new(
        keyspace: &Keyspace,
        keys: Vec<(u64, Bytes)>,
        consistency: ReadConsistency,
    ) -> Result<Lookup, Fault> {
        if let ReadConsistency::AtVersion(version) | ReadConsistency::UnchangedSince(version) =
            consistency
        {
            keyspace.check_version(version)?;
        }
        Ok(Lookup { keys, consistency, readable_from: keyspace.readable_from, waits: true })
    }
}

/// Consistency requirement of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    /// The local replica's state, however stale.
    Any,
    /// The local replica's state once it has applied the session's `index`. Expiry is evaluated no
    /// earlier than at a version that the session has seen.
    ///
    /// The session may have seen the same keys on another shard, before or after they changed
    /// owner. Every such change raises the epoch, so the replica must also have reached `epoch`:
    /// the highest of the caller's epoch, the shard map's, and those that the session saw on shards
    /// for which the map is outdated. Otherwise the read needs the leader.
    Session { index: u64, expiry_version_min: u64, epoch: u64 },
    /// The local replica's state, if it has every write acknowledged more than `bound` ago.
    Bounded { bound: Duration },
    /// The latest state. Expiry is evaluated no earlier than at this version.
    Linearizable { expiry_version_min: u64 },
    /// The state at a version.
    AtVersion(u64),
    /// The latest state, provided that no key has changed after this version.
    UnchangedSince(u64),
}

impl ReadConsistency {
    /// Returns the requirement on a replica whose own state must not be read.
    pub(crate) fn without_staleness(self) -> ReadConsistency {
        match self {
            Self::Any | Self::Bounded { .. } => Self::Linearizable { expiry_version_min: 0 },
            Self::Session { expiry_version_min, .. } => Self::Linearizable { expiry_version_min },
            Self::Linearizable { .. } | Self::AtVersion(_) | Self::UnchangedSince(_) => self,
        }
    }
}

/// Derives a read's consistency requirement. `epoch` is the caller's epoch for the shard, or 0 if
/// unknown.
pub(crate) fn required_consistency(
    read: Option<&v1::ReadOptions>,
    (shard, epoch): (ShardId, u64),
    map: Option<&ShardMap>,
) -> Result<ReadConsistency, Fault> {
    limits::check_read(read)?;
    let Some(read) = read else {
        return Ok(ReadConsistency::Linearizable { expiry_version_min: 0 });
    };
    let Ok(consistency) = v1::Consistency::try_from(read.consistency) else {
        return Err(Fault::new(
            Reason::Unsupported,
            "this version does not support the requested consistency",
        ));
    };
    if let Some(version) = unchanged_since(Some(read))? {
        return Ok(ReadConsistency::UnchangedSince(version));
    }
    if read.at_version > 0 {
        return Ok(ReadConsistency::AtVersion(read.at_version));
    }
    Ok(match consistency {
        v1::Consistency::Any => ReadConsistency::Any,
        v1::Consistency::Session => {
            let invalid = |error: TokenError| Fault::invalid("read.session", error.to_string());
            let token = SessionToken::decode(&read.session).map_err(invalid)?;
            if let Some(map) = map {
                token.check_cluster(map.cluster_id()).map_err(invalid)?;
            }
            let expiry_version_min = token.version();
            let index = match token.need(shard) {
                Need::Nothing => 0,
                Need::Applied(seen) => seen.index,
                Need::Linearizable => {
                    return Ok(ReadConsistency::Linearizable { expiry_version_min });
                }
            };
            match required_epoch(&token, shard, map) {
                Some(seen) => {
                    ReadConsistency::Session { index, expiry_version_min, epoch: epoch.max(seen) }
                }
                None => ReadConsistency::Linearizable { expiry_version_min },
            }
        }
        v1::Consistency::Bounded if read.max_staleness_ms > 0 => {
            ReadConsistency::Bounded { bound: Duration::from_millis(read.max_staleness_ms) }
        }
        v1::Consistency::Unspecified | v1::Consistency::Linearizable | v1::Consistency::Bounded => {
            ReadConsistency::Linearizable { expiry_version_min: 0 }
        }
    })
}

/// Returns the version of the option `unchanged_since`, if it is set.
pub(crate) fn unchanged_since(read: Option<&v1::ReadOptions>) -> Result<Option<u64>, Fault> {
    match read.filter(|read| read.unchanged_since > 0) {
        Some(read) if read.at_version > 0 => {
            let message = "unchanged_since reads the newest state: leave out at_version";
            Err(Fault::invalid("read.unchanged_since", message))
        }
        read => Ok(read.map(|read| read.unchanged_since)),
    }
}

/// Fails if a key's newest entry, given by its version and expiry, was written after `since`, or
/// has expired between then and `now`. A tombstone counts as a write, because a comparison of
/// values would miss a key that came and went.
pub(crate) fn check_unchanged(
    key: &[u8],
    (version, expiry): (u64, u64),
    since: u64,
    now: u64,
) -> Result<(), Fault> {
    let changed_at = if expiry <= now { version.max(expiry) } else { version };
    if changed_at <= since || Mutant::ValidatesNothing.enabled() {
        return Ok(());
    }
    let message = format!("a key has changed since version {since}: read again");
    let fault = Fault::aborted(AbortCause::Changed, message);
    Err(fault.with_key(key).with(metadata::VERSION, changed_at))
}

/// Returns the epoch from which a shard includes everything that the session may have seen of its
/// keys on other shards, or `None` if the shard no longer exists. See [`ReadConsistency::Session`].
fn required_epoch(token: &SessionToken, shard: ShardId, map: Option<&ShardMap>) -> Option<u64> {
    let Some(map) = map else { return Some(0) };
    let map_epoch = match map.shard(shard) {
        Some(shard) => shard.epoch.0,
        // A leftover replica may reappear on a node that was declared gone.
        None if map.covers(shard, 0) => return None,
        None => 0,
    };
    // Keys never pass between rings.
    let ring_of = |id: ShardId| map.shard(id).map(|shard| shard.ring);
    let may_have_held = |other| ring_of(other).zip(ring_of(shard)).is_none_or(|(a, b)| a == b);
    let newer = token.seen().filter(|(other, seen)| {
        *other != shard && !map.covers(*other, seen.epoch) && may_have_held(*other)
    });
    Some(newer.map(|(_, seen)| seen.epoch).fold(map_epoch, u64::max))
}

#[cfg(test)]
mod tests {
    use coracle_proto::token::Seen;

    use super::*;

    #[test]
    fn a_session_that_is_ahead_in_another_ring_leaves_a_read_to_any_replica() {
        let map = ShardMap::from_proto(&crate::route::rings::tests::map(1, &[2])).unwrap();
        let epoch_after = |seen_on: u64| {
            let mut token = SessionToken::default();
            token.observe(ShardId(seen_on), Seen { epoch: 9, index: 1 }, 0);
            required_epoch(&token, ShardId(2), Some(&map))
        };
        assert_eq!(epoch_after(1), Some(1));
        // A shard that the map lacks may be in the same ring.
        assert_eq!(epoch_after(3), Some(9));
    }
}

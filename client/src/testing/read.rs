//! Implements reads for the fake cluster: picks the serving replica, its visible version, and the
//! version at which expiry is evaluated.

use bytes::Bytes;
use coracle_proto::limits;
use coracle_proto::reason::{AbortCause, Fault, Reason, metadata};
use coracle_proto::token::{Need, SessionToken};
use coracle_proto::v1;
use coracle_proto::v1::Consistency::{Linearizable, Unspecified};
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::Instant;

use super::model::{KeyLocation, KeyVersion, Model, version_at};
use crate::topology::{NodeId, ShardId};

/// Reason why a read cannot be served now.
pub(super) enum ReadMiss {
    /// The read is rejected.
    Refused(Fault),
    /// The replica must catch up, which it will at `at`, if known.
    Lagging { at: Option<Instant>, fault: Fault },
}

impl From<Fault> for ReadMiss {
    fn from(fault: Fault) -> ReadMiss {
        ReadMiss::Refused(fault)
    }
}

impl From<limits::LimitError> for ReadMiss {
    fn from(error: limits::LimitError) -> ReadMiss {
        ReadMiss::Refused(error.into())
    }
}

/// Consistency requirement of a read.
#[derive(Clone, Copy)]
enum ReadLevel {
    Any,
    Session { index: u64, expiry_version_min: u64 },
    Bounded { lag_ms: u64 },
    Linearizable { expiry_version_min: u64 },
    At(u64),
}

/// The serving replica and its view.
struct ReplicaView {
    node: NodeId,
    /// Highest visible version.
    version: u64,
    /// Version at which expiry is evaluated.
    expiry_version: u64,
    served: v1::Served,
}

impl Model {
    /// Reads one key.
    pub(super) fn get(
        &mut self,
        receiver: NodeId,
        get: &v1::GetRequest,
    ) -> Result<Answer, ReadMiss> {
        limits::check_key(&get.key)?;
        let location = self.locate(&get.keyspace, &get.key, get.route.as_ref())?;
        let (entry, served) = self.read_key(receiver, location, &get.key, get.read.as_ref())?;
        Ok(Answer::Get(v1::GetResponse { entry, served: Some(served) }))
    }

    /// Reads many keys.
    pub(super) fn batch_get(
        &mut self,
        receiver: NodeId,
        batch: &v1::BatchGetRequest,
    ) -> Result<Answer, ReadMiss> {
        limits::check_batch_get(&batch.keys)?;
        let (mut items, mut bytes) = (Vec::with_capacity(batch.keys.len()), 0);
        for key in &batch.keys {
            let location = self.locate(&batch.keyspace, key, None)?;
            let (entry, served) = self.read_key(receiver, location, key, batch.read.as_ref())?;
            bytes += entry.as_ref().map_or(0, |entry| entry.value.len());
            limits::check_batch_get_answer(bytes)?;
            items.push(v1::BatchGetItem { entry, served: Some(served) });
        }
        let read = batch.read.clone().unwrap_or_default();
        let is_newest = matches!(read.consistency(), Unspecified | Linearizable)
            && (read.at_version, read.unchanged_since) == (0, 0);
        let versions = is_newest.then(|| self.fix_span(batch)).transpose()?;
        Ok(Answer::BatchGet(v1::BatchGetResponse { items, versions }))
    }

    /// Fixes the newest version on the keys' shards. Returns the versions at which the keys are as
    /// they are now.
    fn fix_span(&mut self, batch: &v1::BatchGetRequest) -> Result<v1::VersionSpan, Fault> {
        let locations = batch.keys.iter().map(|key| self.locate(&batch.keyspace, key, None));
        let locations = locations.collect::<Result<Vec<_>, _>>()?;
        let clocks = locations.iter().map(|location| self.groups[&location.shard].clock);
        let (mut first, last) = (0, clocks.fold(self.now_version(), u64::max));
        for (key, location) in batch.keys.iter().zip(locations) {
            if let Some(stored) = self.lookup(location.keyspace, key, u64::MAX) {
                let expired_at = if stored.expires_at <= last { stored.expires_at } else { 0 };
                first = first.max(stored.version).max(expired_at);
            }
            self.groups.get_mut(&location.shard).expect("the shard exists").clock = last;
        }
        Ok(v1::VersionSpan { first, last })
    }

    fn read_key(
        &mut self,
        receiver: NodeId,
        location: KeyLocation,
        key: &Bytes,
        read: Option<&v1::ReadOptions>,
    ) -> Result<(Option<v1::Entry>, v1::Served), ReadMiss> {
        let level = read_level(read, location.shard, self.map.cluster_id())?;
        let view = self.view(receiver, location, level)?;
        self.check_unchanged(location, std::iter::once(key), read)?;
        let stored = self.lookup(location.keyspace, key, view.version).cloned();
        let can_expire = stored.as_ref().is_some_and(|stored| stored.expires_at != 0);
        let mut served = view.served;
        if can_expire || matches!(level, ReadLevel::Session { .. } | ReadLevel::At(_)) {
            served.judged_at = view.expiry_version;
            // Later writes must also see the key as expired. Cap the version: tokens are untrusted.
            let bound_ms = limits::CLOCK_BOUND.as_millis() as u64;
            let fixed_version = view.expiry_version.min(version_at(self.now_ms() + bound_ms));
            let group = self.groups.get_mut(&location.shard).expect("the shard exists");
            group.clock = group.clock.max(fixed_version);
        }
        let stored = stored.filter(|stored| !stored.is_absent_at(view.expiry_version));
        served.node = view.node.0;
        Ok((stored.as_ref().map(KeyVersion::entry), served))
    }

    fn view(
        &mut self,
        receiver: NodeId,
        location: KeyLocation,
        level: ReadLevel,
    ) -> Result<ReplicaView, ReadMiss> {
        let now = self.now_version();
        let newest = |expiry_version| (u64::MAX, expiry_version);
        let node = match self.has_replica(receiver, location.shard) {
            true => receiver,
            false => self.reach_leader(receiver, location.shard)?,
        };
        if matches!(level, ReadLevel::Linearizable { .. } | ReadLevel::At(_)) {
            // A follower's read index request does not count as a forward.
            let forwarded = self.forwarded;
            self.reach_leader(node, location.shard)?;
            self.forwarded = forwarded;
        }
        let is_leader = self.leader(location.shard) == Some(node);
        let clock = self.groups[&location.shard].clock;
        let applied = self.applied(node, location.shard);
        let (version, expiry_version) = match level {
            ReadLevel::Linearizable { expiry_version_min } => {
                let committed = self.groups[&location.shard].last;
                if applied.index < committed.index {
                    let lag = self.lag(node, location.shard);
                    let at = self.groups[&location.shard].reached_at(committed.index, lag);
                    return Err(ReadMiss::Lagging { at, fault: self.too_stale(node, location) });
                }
                newest(now.max(expiry_version_min).max(clock))
            }
            ReadLevel::At(version) => {
                self.check_readable(location, version)?;
                (version, version)
            }
            ReadLevel::Any if is_leader => newest(now.max(clock)),
            ReadLevel::Any => (applied.version, now.max(applied.version)),
            ReadLevel::Bounded { lag_ms } => {
                let lag = self.lag(node, location.shard);
                if lag.as_millis() as u64 > lag_ms {
                    return Err(ReadMiss::Lagging {
                        at: None,
                        fault: self.too_stale(node, location),
                    });
                }
                if is_leader {
                    newest(now.max(clock))
                } else {
                    (applied.version, now.max(applied.version))
                }
            }
            ReadLevel::Session { index, expiry_version_min } => {
                if applied.index < index {
                    let lag = self.lag(node, location.shard);
                    let at = self.groups[&location.shard].reached_at(index, lag);
                    return Err(ReadMiss::Lagging { at, fault: self.too_stale(node, location) });
                }
                let version = if is_leader { u64::MAX } else { applied.version };
                (version, now.max(expiry_version_min).max(applied.version))
            }
        };
        let mut served = self.served(location, applied, node);
        served.leader = is_leader;
        if !matches!(level, ReadLevel::Linearizable { .. } | ReadLevel::At(_)) {
            served.staleness_ms = self.lag(node, location.shard).as_millis() as u64;
        }
        Ok(ReplicaView { node, version, expiry_version, served })
    }

    /// Fails if the read has `unchanged_since`, and a key was written or has expired since then.
    pub(super) fn check_unchanged<'a>(
        &self,
        location: KeyLocation,
        mut keys: impl Iterator<Item = &'a Bytes>,
        read: Option<&v1::ReadOptions>,
    ) -> Result<(), Fault> {
        let since = read.map_or(0, |read| read.unchanged_since);
        if since == 0 {
            return Ok(());
        }
        self.check_readable(location, since)?;
        let now = self.now_version().max(self.groups[&location.shard].clock);
        let changed = keys.find(|key| {
            self.lookup(location.keyspace, key, u64::MAX).is_some_and(|newest| {
                newest.version > since || (newest.is_absent_at(now) && !newest.is_absent_at(since))
            })
        });
        let Some(key) = changed else { return Ok(()) };
        let fault = Fault::aborted(AbortCause::Changed, "the key has changed since that version");
        Err(fault.with_key(key).with(metadata::VERSION, now))
    }

    /// Checks that a version is neither below the GC threshold nor in the future.
    pub(super) fn check_readable(&self, location: KeyLocation, version: u64) -> Result<(), Fault> {
        let gc_threshold = self.gc_threshold(location.keyspace);
        if version < gc_threshold {
            let message = "the version is older than the keyspace's history";
            return Err(Fault::new(Reason::VersionGone, message)
                .with(metadata::SHARD, location.shard)
                .with(metadata::OLDEST_VERSION, gc_threshold));
        }
        let bound_ms = limits::CLOCK_BOUND.as_millis() as u64;
        if version > version_at(self.now_ms() + 4 * bound_ms) {
            let message = format!("version {version} is in the future");
            return Err(Fault::invalid("read.at_version", message));
        }
        if version > version_at(self.now_ms() + bound_ms) {
            let message = "the version is ahead of the shard's clock";
            return Err(
                Fault::new(Reason::ClockOutOfBound, message).with(metadata::SHARD, location.shard)
            );
        }
        Ok(())
    }

    fn too_stale(&self, node: NodeId, location: KeyLocation) -> Fault {
        let lag = self.lag(node, location.shard);
        let fault = Fault::new(Reason::TooStale, "the replica is staler than the read allows");
        self.with_leader_hint(fault.with(metadata::LAG_MS, lag.as_millis()), location.shard)
    }
}

fn read_level(
    read: Option<&v1::ReadOptions>,
    shard: ShardId,
    cluster_id: &str,
) -> Result<ReadLevel, Fault> {
    limits::check_read(read)?;
    let Some(read) = read else { return Ok(ReadLevel::Linearizable { expiry_version_min: 0 }) };
    if read.at_version > 0 {
        return Ok(ReadLevel::At(read.at_version));
    }
    Ok(match read.consistency() {
        v1::Consistency::Unspecified | v1::Consistency::Linearizable => {
            ReadLevel::Linearizable { expiry_version_min: 0 }
        }
        v1::Consistency::Any => ReadLevel::Any,
        v1::Consistency::Bounded => ReadLevel::Bounded { lag_ms: read.max_staleness_ms },
        v1::Consistency::Session => {
            let token = SessionToken::decode(&read.session)
                .and_then(|token| token.check_cluster(cluster_id).map(|()| token))
                .map_err(|error| Fault::invalid("read.session", error.to_string()))?;
            let expiry_version_min = token.version();
            match token.need(shard) {
                Need::Nothing => ReadLevel::Session { index: 0, expiry_version_min },
                Need::Applied(seen) => ReadLevel::Session { index: seen.index, expiry_version_min },
                Need::Linearizable => ReadLevel::Linearizable { expiry_version_min },
            }
        }
    })
}

//! Implements reads for the fake cluster: picks the serving replica, its visible version, and the
//! version at which expiry is evaluated.

use bytes::Bytes;
use coracle_proto::limits;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::token::{Need, SessionToken};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::Instant;

use super::model::{KeyLocation, KeyVersion, Model, version_at};
use crate::topology::{NodeId, ShardId};

/// Reason why a read cannot be served now.
pub(super) enum ReadMiss {
    /// The read is rejected.
    Refused(Fault),
    /// The replica must catch up, which it will at `at`, if known.
    Behind { at: Option<Instant>, fault: Fault },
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
    Session { index: u64, judged_from: u64 },
    Bounded { lag_ms: u64 },
    Newest { judged_from: u64 },
    At(u64),
}

/// The serving replica and its view.
struct ReplicaView {
    node: NodeId,
    /// Highest visible version.
    version: u64,
    /// Version at which expiry is evaluated.
    judged_at: u64,
    served: v1::Served,
}

impl Model {
    /// Reads one key.
    pub(super) fn get(&mut self, asked: NodeId, get: &v1::GetRequest) -> Result<Answer, ReadMiss> {
        limits::check_key(&get.key)?;
        let place = self.locate(&get.keyspace, &get.key, get.route.as_ref())?;
        let (entry, served) = self.read_key(asked, place, &get.key, get.read.as_ref())?;
        Ok(Answer::Get(v1::GetResponse { entry, served: Some(served) }))
    }

    /// Reads many keys.
    pub(super) fn batch_get(
        &mut self,
        asked: NodeId,
        batch: &v1::BatchGetRequest,
    ) -> Result<Answer, ReadMiss> {
        limits::check_batch_get(&batch.keys)?;
        let (mut items, mut bytes) = (Vec::with_capacity(batch.keys.len()), 0);
        for key in &batch.keys {
            let place = self.locate(&batch.keyspace, key, None)?;
            let (entry, served) = self.read_key(asked, place, key, batch.read.as_ref())?;
            bytes += entry.as_ref().map_or(0, |entry| entry.value.len());
            limits::check_batch_get_answer(bytes)?;
            items.push(v1::BatchGetItem { entry, served: Some(served) });
        }
        Ok(Answer::BatchGet(v1::BatchGetResponse { items }))
    }

    fn read_key(
        &mut self,
        asked: NodeId,
        place: KeyLocation,
        key: &Bytes,
        read: Option<&v1::ReadOptions>,
    ) -> Result<(Option<v1::Entry>, v1::Served), ReadMiss> {
        let fresh = fresh(read, place.shard)?;
        let view = self.view(asked, place, fresh)?;
        let held = self.lookup(place.keyspace, key, view.version).cloned();
        let can_expire = held.as_ref().is_some_and(|held| held.expires_at != 0);
        let mut served = view.served;
        if can_expire || matches!(fresh, ReadLevel::Session { .. } | ReadLevel::At(_)) {
            served.judged_at = view.judged_at;
            // Later writes must also see the key as expired. Cap the version: tokens are untrusted.
            let ahead = limits::CLOCK_BOUND.as_millis() as u64;
            let promised = view.judged_at.min(version_at(self.now_ms() + ahead));
            let group = self.groups.get_mut(&place.shard).expect("the shard exists");
            group.clock = group.clock.max(promised);
        }
        let held = held.filter(|held| !held.is_absent_at(view.judged_at));
        served.node = view.node.0;
        Ok((held.as_ref().map(KeyVersion::entry), served))
    }

    fn view(
        &mut self,
        asked: NodeId,
        place: KeyLocation,
        fresh: ReadLevel,
    ) -> Result<ReplicaView, ReadMiss> {
        let now = self.now_version();
        let newest = |judged_at| (u64::MAX, judged_at);
        let node = match self.has_replica(asked, place.shard) {
            true => asked,
            false => self.leader_from(asked, place.shard)?,
        };
        if matches!(fresh, ReadLevel::Newest { .. } | ReadLevel::At(_)) {
            // A follower's read index request does not count as a forward.
            let hops = self.hops;
            self.leader_from(node, place.shard)?;
            self.hops = hops;
        }
        let leads = self.leader(place.shard) == Some(node);
        let clock = self.groups[&place.shard].clock;
        let step = self.applied(node, place.shard);
        let (version, judged_at) = match fresh {
            ReadLevel::Newest { judged_from } => {
                let wanted = self.groups[&place.shard].last;
                if step.index < wanted.index {
                    let lag = self.lag(node, place.shard);
                    let at = self.groups[&place.shard].reached_at(wanted.index, lag);
                    return Err(ReadMiss::Behind { at, fault: self.too_stale(node, place) });
                }
                newest(now.max(judged_from).max(clock))
            }
            ReadLevel::At(version) => {
                self.check_readable(place, version)?;
                (version, version)
            }
            ReadLevel::Any if leads => newest(now.max(clock)),
            ReadLevel::Any => (step.version, now.max(step.version)),
            ReadLevel::Bounded { lag_ms } => {
                let lag = self.lag(node, place.shard);
                if lag.as_millis() as u64 > lag_ms {
                    return Err(ReadMiss::Behind { at: None, fault: self.too_stale(node, place) });
                }
                if leads { newest(now.max(clock)) } else { (step.version, now.max(step.version)) }
            }
            ReadLevel::Session { index, judged_from } => {
                if step.index < index {
                    let lag = self.lag(node, place.shard);
                    let at = self.groups[&place.shard].reached_at(index, lag);
                    return Err(ReadMiss::Behind { at, fault: self.too_stale(node, place) });
                }
                let version = if leads { u64::MAX } else { step.version };
                (version, now.max(judged_from).max(step.version))
            }
        };
        let mut served = self.served(place, step, node);
        served.leader = leads;
        if !matches!(fresh, ReadLevel::Newest { .. } | ReadLevel::At(_)) {
            served.staleness_ms = self.lag(node, place.shard).as_millis() as u64;
        }
        Ok(ReplicaView { node, version, judged_at, served })
    }

    /// Checks that a version is neither below the GC threshold nor in the future.
    pub(super) fn check_readable(&self, place: KeyLocation, version: u64) -> Result<(), Fault> {
        let oldest = self.gc_threshold(place.keyspace);
        if version < oldest {
            let message = "the version is older than the keyspace's history";
            return Err(Fault::new(Reason::VersionGone, message)
                .with(metadata::SHARD, place.shard)
                .with(metadata::OLDEST_VERSION, oldest));
        }
        let ahead = limits::CLOCK_BOUND.as_millis() as u64;
        if version > version_at(self.now_ms() + 4 * ahead) {
            let message = format!("version {version} is in the future");
            return Err(Fault::invalid("read.at_version", message));
        }
        if version > version_at(self.now_ms() + ahead) {
            let message = "the version is ahead of the shard's clock";
            return Err(
                Fault::new(Reason::ClockOutOfBound, message).with(metadata::SHARD, place.shard)
            );
        }
        Ok(())
    }

    fn too_stale(&self, node: NodeId, place: KeyLocation) -> Fault {
        let lag = self.lag(node, place.shard);
        let fault = Fault::new(Reason::TooStale, "the replica is staler than the read allows");
        self.with_leader_hint(fault.with(metadata::LAG_MS, lag.as_millis()), place.shard)
    }
}

fn fresh(read: Option<&v1::ReadOptions>, shard: ShardId) -> Result<ReadLevel, Fault> {
    limits::check_read(read)?;
    let Some(read) = read else { return Ok(ReadLevel::Newest { judged_from: 0 }) };
    if read.at_version > 0 {
        return Ok(ReadLevel::At(read.at_version));
    }
    Ok(match read.consistency() {
        v1::Consistency::Unspecified | v1::Consistency::Linearizable => {
            ReadLevel::Newest { judged_from: 0 }
        }
        v1::Consistency::Any => ReadLevel::Any,
        v1::Consistency::Bounded => ReadLevel::Bounded { lag_ms: read.max_staleness_ms },
        v1::Consistency::Session => {
            let token = SessionToken::decode(&read.session)
                .map_err(|error| Fault::invalid("read.session", error.to_string()))?;
            let judged_from = token.version();
            match token.need(shard) {
                Need::Nothing => ReadLevel::Session { index: 0, judged_from },
                Need::Applied(seen) => ReadLevel::Session { index: seen.index, judged_from },
                Need::Linearizable => ReadLevel::Newest { judged_from },
            }
        }
    })
}

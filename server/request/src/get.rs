//! Serves gets, of one key or of several.
//!
//! `consistency` derives what a get requires, and `read` reads it from a replica. The gets of a
//! `run` share one read. `multi_get` divides several keys among their shards. On a follower,
//! `forward` sends plain gets to the leader.

pub(crate) mod consistency;
pub(crate) mod read;
pub(crate) mod run;
mod multi_get;
mod forward;

use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{KeyspaceId, ShardId, ShardMap};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use coracle_raft::group::Group;
use coracle_server_base::activity::Access;
use coracle_server_base::metrics::{ReadCounters, ReadServed, Stage};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::call::context::{Origin, RequestContext};
use crate::call::error::{ServeError, mismatched};
use crate::call::response;
use crate::call::trace::TraceStep;
use crate::route::Router;
use crate::route::feature::{Feature, Replica};
use crate::route::keyspaces::open_keyspace;
use crate::route::place::{Place, ServedBy};
use crate::route::replica::check_not_deleted;
use consistency::{Lookup, ReadConsistency, required_consistency};
use forward::ForwardedGets;

/// A node's gets.
pub(crate) struct Gets {
    router: Arc<Router>,
    reads: ReadCounters,
    forwarded: Mutex<ForwardedGets>,
}

impl Gets {
    pub(crate) fn new(router: Arc<Router>) -> Arc<Gets> {
        Arc::new(Gets { reads: router.metrics().reads(), router, forwarded: Mutex::default() })
    }

    /// Serves a `Get` or a `BatchGet`, on any shards.
    pub(crate) async fn execute(
        &self,
        operation: &mut Operation,
        ctx: &RequestContext,
    ) -> Result<Answer, Fault> {
        if let Operation::Get(v1::GetRequest { read: Some(read), .. })
        | Operation::BatchGet(v1::BatchGetRequest { read: Some(read), .. }) = operation
        {
            self.router.check_read_version(read)?;
        }
        let Operation::BatchGet(request) = &*operation else {
            return self.router.execute_in_place(self, operation, ctx).await;
        };
        let mut observed = self.router.observe(operation, ctx, Instant::now());
        let result = self.batch_get(request, &observed.ctx, &mut observed.trace).await;
        self.router.conclude(&observed, &result);
        result
    }

    /// Reads keys from a local replica.
    async fn serve_read(
        &self,
        group: &Group,
        keyspace: KeyspaceId,
        lookup: &Lookup,
        deadline: Instant,
    ) -> Result<(Vec<Option<v1::Entry>>, v1::Served, read::Validity), ServeError> {
        let (began, now_ms) = (Instant::now(), self.router.now_ms());
        // Do not evaluate expiry with a clock that is out of bounds. The group clock can only be
        // behind.
        let trusted_now_ms = self.router.parts.clock.check().map_or(0, |()| now_ms);
        let found = read::look_up(group, keyspace.0, lookup, trusted_now_ms, deadline).await?;
        // The replica may have applied the deletion while the read waited.
        check_not_deleted(group, keyspace)?;
        group.count_reads(lookup.keys.iter().map(|(position, _)| *position), 1);
        self.router.stages.observe(Stage::Read, began.elapsed());
        let mut served = self.router.served(group, found.position, group.leads());
        served.judged_at = found.expiry_version;
        served.staleness_ms = found.staleness_ms(now_ms);
        match (found.staleness, &lookup.consistency) {
            (Some(_), _) => {}
            (None, ReadConsistency::Any) => self.reads.count(ReadServed::Any, 1),
            (None, _) => self.reads.count(ReadServed::Session, 1),
        }
        let entries = found.entries.into_iter().map(|found| found.map(response::entry));
        Ok((entries.collect(), served, found.validity))
    }

    /// Counts the keys of a read that a local replica has served, and samples them.
    fn count_lookup(&self, shard: ShardId, keyspace: KeyspaceId, lookup: &Lookup, began: Instant) {
        self.router.parts.loads.count(shard, lookup.keys.len() as u64, 0);
        let keys = lookup.keys.iter().map(|(position, key)| (*position, &key[..]));
        self.router.activity().sample(shard, Access::read(keyspace), began, keys);
    }
}

impl Feature for Gets {
    type Work = Lookup;

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let (name, keys, read, route) = match operation {
            Operation::Get(get) => {
                limits::check_key(&get.key)?;
                (&get.keyspace, std::slice::from_ref(&get.key), &get.read, get.route)
            }
            // Its keys belong to one shard already.
            Operation::BatchGet(batch) => {
                limits::check_batch_get(&batch.keys)?;
                (&batch.keyspace, &batch.keys[..], &batch.read, None)
            }
            _ => return Err(mismatched()),
        };
        let keyspace = open_keyspace(map, name, origin)?;
        let first = keys.first().ok_or_else(|| Fault::invalid("keys", "the batch has no keys"))?;
        let place = Place::of_key(map, keyspace, first, route);
        let consistency =
            required_consistency(read.as_ref(), (place.shard, place.epoch), Some(map))?;
        let served_by = match consistency {
            ReadConsistency::Any => ServedBy::AnyReplica,
            _ => ServedBy::FreshReplica,
        };
        let keys = keys.iter().map(|key| (map.position_of(keyspace, key).0, key.clone()));
        let is_one_entity = matches!(operation, Operation::Get(_));
        let lookup = Lookup::new(keyspace, keys.collect(), consistency)?;
        Ok((Place { served_by, is_one_entity, ..place }, lookup))
    }

    async fn serve(&self, at: Replica<'_>, mut lookup: Lookup) -> Result<Answer, Fault> {
        let Place { shard, keyspace, is_new_owner, .. } = at.place;
        if let (Operation::Get(get), Some(leader)) = (at.operation, at.leader)
            && self.forwards_get(&at.map, get, (shard, keyspace), leader.node, at.ctx)
            && let Some(response) =
                self.forward_get(get, (shard, keyspace), leader, at.ctx, at.trace).await
        {
            return Ok(Answer::Get(response));
        }
        // The session's index refers to the old shard's log.
        if let (ReadConsistency::Session { expiry_version_min, .. }, true) =
            (&lookup.consistency, is_new_owner)
        {
            lookup.consistency =
                ReadConsistency::Linearizable { expiry_version_min: *expiry_version_min };
        }
        let began = Instant::now();
        let found = self.serve_read(&at.group, keyspace, &lookup, at.ctx.deadline).await;
        let (mut entries, served, validity) = found.map_err(|error| at.fault(error))?;
        self.count_lookup(shard, keyspace, &lookup, began);
        at.trace.add(TraceStep::Read, began.elapsed());
        if let Operation::Get(_) = at.operation {
            let (entry, served) = (entries.pop().flatten(), Some(served));
            return Ok(Answer::Get(v1::GetResponse { entry, served }));
        }
        let item = |entry| v1::BatchGetItem { entry, served: Some(served) };
        let items = entries.into_iter().map(item).collect();
        let is_newest = matches!(lookup.consistency, ReadConsistency::Linearizable { .. });
        let versions = is_newest.then(|| validity.span(&at.group, served.index));
        Ok(Answer::BatchGet(v1::BatchGetResponse { items, versions }))
    }
}

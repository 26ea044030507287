//! Serves the writes within one entity: a put, a delete, or a batch of any operations.
//!
//! On the leader, the writes of a `run` make their first attempt together. The router makes every
//! other attempt, one write at a time.

pub(crate) mod operations;
pub(crate) mod run;

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{formats, limits};
use coracle_raft::command::{Change, Lifetime, Write};
use tokio::time::Instant;

use crate::call::context::Origin;
use crate::call::error::mismatched;
use crate::call::growth::growth_of;
use crate::call::request_ids::required_id;
use crate::call::response::{WriteKind, write_response};
use crate::route::feature::{Feature, Replica};
use crate::route::keyspaces::open_keyspace;
use crate::route::place::Place;
use operations::{check_one_entity, checked_operation, single_operation};

/// A node's writes within one entity.
pub(crate) struct Writes;

impl Feature for Writes {
    type Work = (Write, WriteKind);

    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault> {
        let open = |name| open_keyspace(map, name, origin);
        let (kind, keyspace, operations, id, route) = match operation {
            Operation::Put(put) => {
                limits::check_put(put)?;
                formats::require_for_put(map.active_version(), put)?;
                let lifetime = Lifetime::new(put.ttl_ms, put.expires_at_ms);
                let change = Change::Put { value: put.value.clone(), lifetime };
                let operations = single_operation(&put.key, put.condition.as_ref(), change)?;
                (WriteKind::Put, open(&put.keyspace)?, operations, put.request_id, put.route)
            }
            Operation::Delete(it) => {
                limits::check_delete(it)?;
                let keyspace = open(&it.keyspace)?;
                let operations = single_operation(&it.key, it.condition.as_ref(), Change::Delete)?;
                (WriteKind::Delete, keyspace, operations, it.request_id, it.route)
            }
            Operation::Write(batch) => {
                limits::check_batch(&batch.operations)?;
                let keyspace = open(&batch.keyspace)?;
                let operations =
                    batch.operations.iter().map(|it| checked_operation(map, keyspace, it));
                let operations = operations.collect::<Result<_, _>>()?;
                check_one_entity(keyspace, &batch.operations)?;
                (WriteKind::Write, keyspace, operations, batch.request_id, batch.route)
            }
            _ => return Err(mismatched()),
        };
        let id = required_id(id.as_ref())?;
        keyspace.check_request_id(id.created_ms)?;
        let place = Place::of_key(map, keyspace, &operations[0].key, route);
        let (keyspace, position) = (keyspace.id.0, place.position.unwrap_or(0));
        Ok((place, (Write { id, keyspace, position, epoch: place.epoch, operations }, kind)))
    }

    async fn serve(&self, at: Replica<'_>, (write, kind): Self::Work) -> Result<Answer, Fault> {
        let (router, Place { shard, keyspace, epoch, .. }) = (at.router, at.place);
        let write = Write { epoch, ..write };
        router.check_writable(&at.map, &at.group, keyspace, growth_of(&at.map, &write))?;
        router.sample_writes(shard, keyspace, std::slice::from_ref(&write), Instant::now());
        let reply = router.write(&at.group, shard, write, at.ctx.deadline, at.trace).await;
        write_response(reply.map_err(|error| at.fault(error))?, kind, at.served(), &at.map)
    }
}

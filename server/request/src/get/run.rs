//! Lets the gets of a run share one read, if this node leads their shard. That costs little more
//! than a single get. Special cases are served alone: read options, a moving shard, an entity lock,
//! and a key that may wait for a slow disk.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::shard_map::KeyspaceId;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1};
use coracle_raft::group::Group;
use tokio::time::Instant;

use super::Gets;
use super::consistency::{Lookup, ReadConsistency};
use crate::call::context::RequestContext;
use crate::call::trace::{RequestTrace, TraceStep};
use crate::call::{Call, Respond};
use crate::route::keyspaces::open_keyspace;
use crate::route::place::{Place, ServedBy};

/// Timeout of the shared read. It takes longer only if the shard or one of the gets has a problem.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The gets of a run that share a read.
pub(crate) struct SharedRead<'a> {
    gets: &'a Gets,
    group: Arc<Group>,
    keyspace: KeyspaceId,
    lookup: Lookup,
    /// The call for each key of `lookup`. Never empty.
    calls: Vec<&'a mut Call>,
}

impl Gets {
    /// Takes the gets that can share a read out of a run.
    pub(crate) fn share<'a>(&'a self, run: &mut Vec<&'a mut Call>) -> Option<SharedRead<'a>> {
        let [Call { operation: Operation::Get(first), ctx, .. }, _, ..] = &run[..] else {
            return None;
        };
        let map = self.router.map().current()?;
        let keyspace = open_keyspace(&map, &first.keyspace, ctx.origin).ok()?;
        let place = Place::of_key(&map, keyspace, &first.key, first.route);
        let group = self.router.parts.host.group(place.shard).filter(|group| group.leads())?;
        // The read itself checks that the replica owns each key.
        let place = Place { served_by: ServedBy::FreshReplica, ..place };
        place.check(&map, Some(&group.descriptor()?), ctx.keyspace_id).ok()?;
        // An uncached key could then delay all others.
        let is_selective = group.are_misses_slow();
        let (mut keys, mut calls) = (Vec::with_capacity(run.len()), Vec::with_capacity(run.len()));
        calls.extend(run.extract_if(.., |call| {
            let Operation::Get(v1::GetRequest { key, read: None, .. }) = &call.operation else {
                return false;
            };
            let shares = limits::check_key(key).is_ok()
                && (!is_selective || group.has_row(keyspace.id.0, key));
            keys.extend(shares.then(|| (map.position_of(keyspace, key).0, key.clone())));
            shares
        }));
        let lookup = Lookup {
            keys,
            consistency: ReadConsistency::Linearizable { expiry_version_min: 0 },
            // A linearizable read does not use it.
            readable_from: 0,
            // One locked key must not delay the other gets.
            waits: false,
        };
        let keyspace = keyspace.id;
        (!calls.is_empty()).then_some(SharedRead { gets: self, group, keyspace, lookup, calls })
    }
}

impl<'a> SharedRead<'a> {
    /// Reads and responds. If the read fails, returns the calls: each then reports its own error.
    pub(crate) async fn serve(self, respond: Respond<'_>) -> Vec<&'a mut Call> {
        let SharedRead { gets, group, keyspace, lookup, calls } = self;
        let (router, shard, began) = (&gets.router, group.shard(), Instant::now());
        // One slow get must not use up the others' timeouts.
        let earliest = calls.iter().map(|call| call.ctx.deadline).min().unwrap_or(began);
        let timeout = router.timing().stretch(TIMEOUT, 2).min((earliest - began) / 2);
        let read = gets.serve_read(&group, keyspace, &lookup, began + timeout).await;
        let Ok((entries, served, _)) = read else { return calls };
        gets.count_lookup(shard, keyspace, &lookup, began);
        for Call { ctx, .. } in &calls {
            let span = router.begin_span(ctx.trace, ctx.origin);
            router.end_span(&span, "get", began, None, Some(shard));
        }
        // A slow read is logged once, with the first trace id.
        let mut trace = RequestTrace::default();
        trace.shard = Some(shard);
        trace.add(TraceStep::Read, began.elapsed());
        let ctx =
            RequestContext { trace: calls.iter().find_map(|it| it.ctx.trace), ..calls[0].ctx };
        router.log_if_slow("get", began, None, lookup.keys[0].1.len(), &ctx, &trace);
        let response = |entry| Ok(Answer::Get(v1::GetResponse { entry, served: Some(served) }));
        respond(
            calls.iter().map(|call| call.index).zip(entries.into_iter().map(response)).collect(),
        );
        Vec::new()
    }
}

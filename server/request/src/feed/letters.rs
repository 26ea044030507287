//! Deletes the dead letters of an erasure for a caller who may not read the queues.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::{queue, v1};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::walk::visit;
use crate::context::RequestContext;
use crate::router::Router;

/// Time for one call, which its client outwaits. Beyond: it fails, and the next has less to delete.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Keys that one scan collects. Further ones need another scan.
const KEYS_MAX: usize = 1_024;
/// Deletes in flight. Further ones wait.
const DELETES_MAX: usize = 64;

/// Deletes from the keyspace `queues` the letters about the keys of `keyspace` with `prefix`.
pub fn erase<'a>(
    router: &'a Arc<Router>,
    queues: &'a str,
    keyspace: &'a str,
    prefix: &'a [u8],
) -> BoxFuture<'a, Result<(), Fault>> {
    let ctx = RequestContext::internal(TIMEOUT);
    let erase = async move {
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let entities;
            (entities, next) = failed_queues(router, queues, start, ctx).await?;
            for entity in entities {
                erase_in(router, queues, entity, (keyspace, prefix), ctx).await?;
            }
        }
        Ok(())
    };
    Box::pin(async move {
        let late = |_| Err(Fault::new(Reason::Overloaded, "there are too many for one call"));
        tokio::time::timeout(TIMEOUT, erase).await.unwrap_or_else(late)
    })
}

/// Returns the prefixes of some queues of letters from `start` on, and where to continue.
async fn failed_queues(
    router: &Arc<Router>,
    queues: &str,
    start: Bytes,
    ctx: RequestContext,
) -> Result<(BTreeSet<Bytes>, Option<Bytes>), Fault> {
    let (keyspace, limit) = (queues.to_owned(), KEYS_MAX as u64);
    let scan = v1::ScanRequest { keyspace, start, limit, keys_only: true, ..Default::default() };
    let (mut entities, mut next) = (BTreeSet::new(), None);
    visit(router, scan, ctx, |v1::KeyValue { key, .. }| {
        let entity = key.iter().position(|byte| *byte == b'/').map(|slash| key.slice(..=slash));
        // The next scan skips the rest of a long queue.
        next = entity.as_ref().map_or(Some([&key[..], &[0]].concat()), |it| successor(it));
        entities.extend(entity.filter(|it| it.ends_with(b"-failed/")));
        ControlFlow::Continue(())
    })
    .await?;
    Ok((entities, next.map(Bytes::from)))
}

/// Deletes one queue's matching letters until a scan finds none: a redelivery may move one.
async fn erase_in(
    router: &Arc<Router>,
    queues: &str,
    entity: Bytes,
    (keyspace, prefix): (&str, &[u8]),
    ctx: RequestContext,
) -> Result<(), Fault> {
    let scan = v1::ScanRequest { keyspace: queues.into(), prefix: entity, ..Default::default() };
    loop {
        let mut deletes = Vec::new();
        visit(router, scan.clone(), ctx, |v1::KeyValue { key, entry }| {
            let v1::Entry { value, version, .. } = entry.unwrap_or_default();
            let letter = queue::decode(value).map(|task| v1::FailedChange::decode(task.body));
            if matches!(letter, Ok(Ok(it)) if it.keyspace == keyspace && it.key.starts_with(prefix))
            {
                let kind = Some(v1::condition::Kind::IfVersion(version));
                deletes.push(Operation::Delete(v1::DeleteRequest {
                    keyspace: queues.to_owned(),
                    // A slice would keep its whole page in memory.
                    key: Bytes::copy_from_slice(&key),
                    condition: Some(v1::Condition { kind }),
                    ..Default::default()
                }));
            }
            match deletes.len() < KEYS_MAX {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })
        .await?;
        if deletes.is_empty() {
            return Ok(());
        }
        let delete = |it| async move { router.execute(it, &ctx).await.map(drop) };
        stream::iter(deletes).map(Ok).try_for_each_concurrent(DELETES_MAX, delete).await?;
    }
}

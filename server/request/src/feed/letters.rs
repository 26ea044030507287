//! Deletes the dead letters of an erasure for a caller who may not read the queues.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::reason::Fault;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{queue, v1};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::Instant;

use super::walk::visit;
use crate::call::context::RequestContext;
use crate::route::Router;
use crate::write::Writes;

/// Time after which a call reads no further. The next one continues there.
const SLICE: Duration = Duration::from_secs(1);
/// Time for one call, which its client outwaits. Beyond: it fails.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Keys that one scan collects. Further ones need another scan.
const KEYS_MAX: usize = 1_024;
/// Deletes in flight. Further ones wait.
const DELETES_MAX: usize = 64;

/// Deletes from the keyspace `queues` the letters about the keys of a keyspace with a prefix. Begins
/// at the key `start`, and returns the one at which to continue.
pub fn erase<'a>(
    router: &'a Arc<Router>,
    queues: &'a str,
    erased: (&'a str, &'a [u8]),
    start: Bytes,
) -> BoxFuture<'a, Result<Option<Bytes>, Fault>> {
    let (ctx, until) = (RequestContext::internal(TIMEOUT), Instant::now() + SLICE);
    Box::pin(async move {
        let mut next = Some(start);
        while let Some(start) = next {
            next = match find_letter(router, queues, start, ctx).await? {
                ControlFlow::Break(first) => {
                    erase_in(router, queues, first, erased, (ctx, until)).await?
                }
                ControlFlow::Continue(next) => next,
            };
            if Instant::now() >= until {
                break;
            }
        }
        Ok(next)
    })
}

/// Breaks with the prefix of the first queue of letters from `start` on, and its first such key.
/// Without one among some keys, returns where to continue.
async fn find_letter(
    router: &Arc<Router>,
    queues: &str,
    start: Bytes,
    ctx: RequestContext,
) -> Result<ControlFlow<(Bytes, Bytes), Option<Bytes>>, Fault> {
    let (keyspace, limit) = (queues.to_owned(), KEYS_MAX as u64);
    let scan = v1::ScanRequest { keyspace, start, limit, keys_only: true, ..Default::default() };
    let (mut first, mut next) = (None, None);
    visit(router, scan, ctx, |v1::KeyValue { key, .. }| {
        let entity = key.iter().position(|byte| *byte == b'/').map(|slash| key.slice(..=slash));
        // The next scan skips the rest of a long queue.
        next = entity.as_ref().map_or(Some([&key[..], &[0]].concat()), |it| successor(it));
        first = entity.filter(|it| it.ends_with(b"-failed/")).map(|it| (it, key));
        if first.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })
    .await?;
    Ok(first.map_or(ControlFlow::Continue(next.map(Bytes::from)), ControlFlow::Break))
}

/// Deletes some of one queue's matching letters, and returns where to continue. That is the queue's
/// start if one was gone: a redelivery may have moved it.
async fn erase_in(
    router: &Arc<Router>,
    queues: &str,
    (entity, start): (Bytes, Bytes),
    (keyspace, prefix): (&str, &[u8]),
    (ctx, until): (RequestContext, Instant),
) -> Result<Option<Bytes>, Fault> {
    let scan = v1::ScanRequest { keyspace: queues.into(), start, ..Default::default() };
    let scan = v1::ScanRequest { prefix: entity.clone(), ..scan };
    let (mut deletes, mut next) = (Vec::new(), successor(&entity));
    visit(router, scan, ctx, |v1::KeyValue { key, entry, .. }| {
        let v1::Entry { value, version, .. } = entry.unwrap_or_default();
        let letter = queue::decode(value).map(|task| v1::FailedChange::decode(task.body));
        if matches!(letter, Ok(Ok(it)) if it.keyspace == keyspace && it.key.starts_with(prefix)) {
            let kind = Some(v1::condition::Kind::IfVersion(version));
            deletes.push(Operation::Delete(v1::DeleteRequest {
                keyspace: queues.to_owned(),
                // A slice would keep its whole page in memory.
                key: Bytes::copy_from_slice(&key),
                condition: Some(v1::Condition { kind }),
                ..Default::default()
            }));
        }
        if deletes.len() < KEYS_MAX && Instant::now() < until {
            return ControlFlow::Continue(());
        }
        next = Some([&key[..], &[0]].concat());
        ControlFlow::Break(())
    })
    .await?;
    let delete = |it| async move { router.execute(&Writes, it, &ctx).await };
    let deletes = stream::iter(deletes).map(delete).buffer_unordered(DELETES_MAX);
    let answers: Vec<_> = deletes.try_collect().await?;
    let is_applied = |it: &Answer| matches!(it, Answer::Delete(it) if it.applied);
    Ok(if answers.iter().all(is_applied) { next.map(Bytes::from) } else { Some(entity) })
}

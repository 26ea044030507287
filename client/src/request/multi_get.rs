//! Reads many keys: divides them by shard, and brings the parts to one version. See
//! [`coracle_proto::versions`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::metadata;
use coracle_proto::v1::pipeline_request::Operation as WireOperation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_proto::{limits, v1, versions};
use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;

use super::{CallContext, Pending};
use crate::answer::{Entry, Version};
use crate::driver::TIMEOUT_MAX;
use crate::error::{Error, ErrorKind};
use crate::session::Consistency;

/// Builder of a multi-key read, batched by shard. Awaiting it yields `Vec<Option<Entry>>` in
/// request order; one failed key fails the call. All keys are read at one version, unless the
/// [consistency](MultiGet::consistency) allows stale reads.
#[must_use = "a call does nothing unless awaited"]
pub struct MultiGet {
    context: CallContext,
    keys: Vec<Bytes>,
    at: Option<Version>,
}

impl MultiGet {
    pub(crate) fn new(context: CallContext, keys: Vec<Bytes>) -> MultiGet {
        MultiGet { context, keys, at: None }
    }

    /// Sets the call's timeout, retries included.
    pub fn timeout(mut self, timeout: Duration) -> MultiGet {
        self.context.timeout = Some(timeout);
        self
    }

    /// Overrides the handle's read consistency.
    pub fn consistency(mut self, consistency: Consistency) -> MultiGet {
        self.context.consistency = consistency;
        self
    }

    /// Sends even linearizable reads to the nearest replica. See
    /// [`Get::from_any_replica`](super::Get::from_any_replica).
    pub fn from_any_replica(mut self) -> MultiGet {
        self.context.any_replica = true;
        self
    }

    /// Reads the state as of `version`. See [`Get::at`](super::Get::at).
    pub fn at(mut self, version: Version) -> MultiGet {
        self.at = Some(version);
        self
    }

    /// Reads the keys and returns a separate result for each, in request order.
    pub async fn each(mut self) -> Vec<Result<Option<Entry>, Error>> {
        match self.context.read_options_at(self.at) {
            Ok(read) => self.each_with(read).await,
            Err(error) => vec![Err(error); self.keys.len()],
        }
    }

    /// Like [`MultiGet::each`], with these options in each request.
    pub(crate) fn each_with(
        self,
        read: Option<v1::ReadOptions>,
    ) -> BoxFuture<'static, Vec<Result<Option<Entry>, Error>>> {
        Box::pin(self.each_with_unboxed(read))
    }

    async fn each_with_unboxed(
        self,
        read: Option<v1::ReadOptions>,
    ) -> Vec<Result<Option<Entry>, Error>> {
        let mut results: Vec<Option<Result<Option<Entry>, Error>>> = vec![None; self.keys.len()];
        let mut by_shard: BTreeMap<_, Keys> = BTreeMap::new();
        for (index, key) in self.keys.into_iter().enumerate() {
            match limits::check_key(&key) {
                Ok(()) => {
                    let shard = self.context.driver.shard_of(&self.context.keyspace, &key);
                    by_shard.entry(shard).or_default().push((index, key));
                }
                Err(limit) => results[index] = Some(Err(limit.into())),
            }
        }
        let chunks = by_shard.values().flat_map(|keys| keys.chunks(limits::BATCH_GET_KEYS_MAX));
        let chunks = chunks.map(<[_]>::to_vec).collect();
        for Part { keys, found } in read_at_one_version(self.context, chunks, read).await {
            let indexes = keys.into_iter().map(|(index, _)| index);
            match found {
                Ok((entries, _)) => {
                    indexes.zip(entries).for_each(|(index, it)| results[index] = Some(Ok(it)));
                }
                Err(error) => indexes.for_each(|index| results[index] = Some(Err(error.clone()))),
            }
        }
        let each = results.into_iter();
        each.map(|result| result.expect("every key was read or rejected")).collect()
    }
}

impl IntoFuture for MultiGet {
    type Output = Result<Vec<Option<Entry>>, Error>;
    type IntoFuture = Pending<Vec<Option<Entry>>>;

    fn into_future(self) -> Pending<Vec<Option<Entry>>> {
        Box::pin(async move { self.each().await.into_iter().collect() })
    }
}

/// Keys with their indexes in the call.
type Keys = Vec<(usize, Bytes)>;

/// The entries of one response, and the versions at which they hold.
type Found = (Vec<Option<Entry>>, Option<v1::VersionSpan>);

/// The keys of one request, and its result.
struct Part {
    keys: Keys,
    found: Result<Found, Error>,
}

impl Part {
    fn ends_before(&self, version: u64) -> bool {
        self.found.as_ref().is_ok_and(|(_, span)| versions::ends_before(*span, version))
    }

    /// Returns the oldest version that can be read, if the request was for an older one.
    fn gone_before(&self) -> Option<u64> {
        let error = self.found.as_ref().err().filter(|it| it.kind() == ErrorKind::VersionGone)?;
        Some(error.fault().and_then(|it| it.number(metadata::OLDEST_VERSION)).unwrap_or(0))
    }
}

/// Reads the chunks. If they report their versions, all that succeed show the same one.
async fn read_at_one_version(
    mut context: CallContext,
    mut chunks: Vec<Keys>,
    read: Option<v1::ReadOptions>,
) -> Vec<Part> {
    let timeout = context.timeout.unwrap_or(context.driver.operation_timeout());
    let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
    let time_left = || Some(deadline.saturating_duration_since(Instant::now()));
    let mut oldest = 0;
    for _ in 0..versions::READS_MAX {
        let mut parts = read_chunks(&context, chunks, &read).await;
        let spans = parts.iter().flat_map(|part| &part.found).map(|(_, span)| *span);
        let Some(shared) = versions::shared(spans).filter(|it| it.first > it.last) else {
            return parts;
        };
        let at_version = shared.first.max(oldest);
        let behind = parts.extract_if(.., |part| part.ends_before(at_version));
        let behind = behind.map(|part| part.keys).collect();
        let consistency = Consistency::Linearizable;
        let again = CallContext { timeout: time_left(), consistency, ..context.clone() };
        let at = Some(v1::ReadOptions { at_version, ..Default::default() });
        parts.extend(read_chunks(&again, behind, &at).await);
        let Some(version) = parts.iter().filter_map(Part::gone_before).max() else { return parts };
        oldest = version;
        chunks = parts.into_iter().map(|part| part.keys).collect();
        context.timeout = time_left();
    }
    let error = Error::unsent(ErrorKind::VersionGone, versions::history_too_short().message);
    chunks.into_iter().map(|keys| Part { keys, found: Err(error.clone()) }).collect()
}

async fn read_chunks(
    context: &CallContext,
    chunks: Vec<Keys>,
    read: &Option<v1::ReadOptions>,
) -> Vec<Part> {
    let reads = chunks.into_iter().map(|keys| read_chunk(context, keys, read));
    join_all(reads).await.into_iter().flatten().collect()
}

/// Reads keys of one shard. Splits the request in half if the response would be too large.
async fn read_chunk(
    context: &CallContext,
    mut keys: Keys,
    read: &Option<v1::ReadOptions>,
) -> Vec<Part> {
    match batch_get(context.clone(), &keys, read.clone()).await {
        Err(error) if error.kind() == ErrorKind::TooLarge && keys.len() > 1 => {
            let second = keys.split_off(keys.len() / 2);
            let mut parts = Box::pin(read_chunk(context, keys, read)).await;
            parts.extend(Box::pin(read_chunk(context, second, read)).await);
            parts
        }
        found => vec![Part { keys, found }],
    }
}

/// Reads keys in one request. Their indexes are ignored.
pub(crate) fn batch_get(
    context: CallContext,
    keys: &[(usize, Bytes)],
    read: Option<v1::ReadOptions>,
) -> BoxFuture<'_, Result<Found, Error>> {
    Box::pin(async move {
        let request = v1::BatchGetRequest {
            keyspace: context.keyspace_name(),
            keys: keys.iter().map(|(_, key)| key.clone()).collect(),
            read,
        };
        match context.call(keys[0].1.clone(), WireOperation::BatchGet(request)).await? {
            Answer::BatchGet(v1::BatchGetResponse { items, versions })
                if items.len() == keys.len() =>
            {
                let entries = items.into_iter().map(|item| item.entry.map(Entry::from_wire));
                Ok((entries.collect(), versions))
            }
            _ => Err(Error::wrong_response(false)),
        }
    })
}

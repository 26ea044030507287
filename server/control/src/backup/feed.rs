//! Declares what deltas need from the change feed, which belongs to the data plane.

use bytes::Bytes;
use coracle_proto::peer;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::RingId;
use futures_util::future::BoxFuture;

/// This node's access to the change logs of all shards.
pub trait ChangeFeed: Send + Sync + 'static {
    /// Returns arcs that together hold every change of `keyspaces` above the version `after` that
    /// was applied before the call. They do not overlap. This costs a quiet shard no log entry.
    /// It polls only the shards of `ring`, and fails if this node's map lacks that.
    fn changed(
        &self,
        ring: RingId,
        keyspaces: Vec<u32>,
        after: u64,
    ) -> BoxFuture<'static, Result<Vec<KeyspaceArc>, Fault>>;

    /// Reads the page that follows `place`. The last one reaches `upto`, which is at most a fixed
    /// version. Fails with `VERSION_GONE` if the shard lacks changes.
    fn changes(
        &self,
        place: FeedPlace,
        upto: u64,
        keys_only: bool,
    ) -> BoxFuture<'static, Result<peer::ChangesResponse, Fault>>;

    /// Updates the holds of a ring's shards that this node leads, without waiting for their next
    /// round.
    fn renew_holds(&self, ring: RingId) -> BoxFuture<'static, Result<(), Fault>>;
}

/// The keys of one keyspace in one arc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyspaceArc {
    /// The keyspace's id.
    pub keyspace: u32,
    /// First position.
    pub start: u64,
    /// One past the last position; 0 means 2^64.
    pub end: u64,
}

/// How far the changes of an arc have been read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedPlace {
    /// The arc.
    pub arc: KeyspaceArc,
    /// The version up to which they are complete.
    pub after: u64,
    /// If not empty, the key up to which those of version `after + 1` are complete too.
    pub after_key: Bytes,
}

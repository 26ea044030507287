//! Keeps a client's state between calls: open request ids and the cluster time, which make writes
//! exactly-once, and the log positions it has seen, which keep session reads monotonic.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::sequences::{OpenSequence, Sequences};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::token::{Seen, SessionToken, TokenError};
use coracle_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::topology::ShardId;

/// Consistency level of a read.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub enum Consistency {
    /// Sees every write acknowledged to any client before the call. Goes to the leader unless the
    /// call allows any replica.
    #[default]
    Linearizable,
    /// Sees this client's own writes and everything it has read, and never goes back. Any replica
    /// that has caught up serves it. A lagging replica waits briefly, then the leader serves.
    Session,
    /// Sees every write acknowledged more than this long before the call, and may go back by as
    /// much. Any replica that knows it is fresh enough, or confirms that with the leader in time,
    /// serves it; otherwise the leader does. Below a millisecond it is effectively linearizable.
    Bounded(Duration),
    /// Sees the current state of any replica. May go back.
    Any,
}

/// An opaque record of what a client has seen. The session reads of a client that merges it are
/// never behind it. It can be stored as bytes and stays valid across restarts, but only in its own
/// cluster.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct SessionMark(Bytes);

impl SessionMark {
    /// Returns the encoded mark.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Wraps bytes from [`SessionMark::as_bytes`]. A client validates them when it merges the mark.
    pub fn from_bytes(bytes: impl Into<Bytes>) -> SessionMark {
        SessionMark(bytes.into())
    }
}

/// Id of one logical write, the same on every attempt. The cluster applies it at most once.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct RequestId {
    /// Random client id. A client has one for each shard that it writes to.
    pub client: u64,
    /// Sequence number among the writes first sent to that shard. It rises in random steps.
    pub sequence: u64,
    /// Creation time: the client's estimate of cluster time, in milliseconds since 1970.
    pub birth: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}-{}-{}", self.client, self.sequence, self.birth)
    }
}

/// The estimate of cluster time runs slow by one part in this many. That exceeds normal clock
/// drift, so servers reject no request id as being from the future. It is small enough that a
/// client can idle for weeks before its ids look too old.
const DRIFT_DIVISOR: u32 = 8_192;

/// Request id allocator and session token of one client.
#[derive(Debug)]
pub(crate) struct Session {
    /// The allocator for new writes. An open write keeps the one that gave its id.
    sequences: Mutex<Arc<Mutex<Sequences>>>,
    started: Instant,
    /// Cluster time at `started`, derived from the latest response; 0 before the first.
    started_ms: AtomicU64,
    token: Mutex<SessionToken>,
    /// The cluster that `token` observes; `None` before the first map. Locked before `token`.
    cluster_id: Mutex<Option<String>>,
}

impl Session {
    pub(crate) fn new(client: u64) -> Session {
        Session {
            sequences: Mutex::new(Arc::new(Mutex::new(Sequences::new(client)))),
            started: Instant::now(),
            started_ms: AtomicU64::new(0),
            token: Mutex::default(),
            cluster_id: Mutex::default(),
        }
    }

    /// Records the client's first cluster. Drops the marks of other clusters that were merged
    /// before, for which the nodes would refuse every session read of this client.
    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        let mut current = self.cluster_id.lock();
        if current.is_none() {
            *current = Some(cluster_id.to_owned());
            self.token.lock().drop_other_clusters(cluster_id);
        }
    }

    /// Begins an empty session in another cluster. Request ids go on: an unresolved write must keep
    /// its id, and no id may be issued twice.
    pub(crate) fn switch_to(&self, cluster_id: &str) {
        let mut current = self.cluster_id.lock();
        *current = Some(cluster_id.to_owned());
        *self.token.lock() = SessionToken::default();
    }

    /// Records a response's log position and the `version` that it wrote or read.
    pub(crate) fn observe(&self, served: &v1::Served, version: u64) {
        let seen = Seen { epoch: served.shard_epoch, index: served.index };
        let version = version.max(served.judged_at);
        self.token.lock().observe(ShardId(served.shard), seen, version);
    }

    /// Returns the token for a session read that `map` routes to `shard`.
    pub(crate) fn token_for(&self, shard: ShardId, map: &ShardMap) -> Bytes {
        self.for_read(shard, map).encode()
    }

    /// Returns [`Session::token_for`] before its encoding.
    pub(crate) fn for_read(&self, shard: ShardId, map: &ShardMap) -> SessionToken {
        self.token.lock().for_read(shard, map)
    }

    /// Returns the token for a session read of any shards. Unlike a mark, it needs no tag.
    pub(crate) fn token_for_all(&self) -> Bytes {
        self.token.lock().encode()
    }

    /// Returns the highest version that this client has written or read.
    pub(crate) fn highest_version(&self) -> u64 {
        self.token.lock().version()
    }

    /// Returns the mark for all shards.
    pub(crate) fn mark(&self) -> SessionMark {
        let cluster_id = self.cluster_id.lock();
        let mut token = self.token.lock().clone();
        if let Some(cluster_id) = cluster_id.as_deref() {
            token.tag(cluster_id);
        }
        SessionMark(token.encode())
    }

    /// Merges another client's mark, unless it is known to belong to another cluster.
    pub(crate) fn merge(&self, mark: &SessionMark) -> Result<(), TokenError> {
        let other = SessionToken::decode(&mark.0)?;
        let cluster_id = self.cluster_id.lock();
        if let Some(cluster_id) = cluster_id.as_deref() {
            other.check_cluster(cluster_id)?;
        }
        self.token.lock().merge(&other);
        Ok(())
    }

    /// Updates the estimate of cluster time. The latest response wins, not the highest time, so
    /// that one fast clock cannot spoil the request ids sent to other nodes.
    pub(crate) fn observe_server_time(&self, server_time_ms: u64) {
        if server_time_ms != 0 {
            let started_ms = server_time_ms.saturating_sub(self.elapsed_ms());
            self.started_ms.store(started_ms, Ordering::Relaxed);
        }
    }

    /// Returns the estimated cluster time, slightly low. It advances while the client is idle,
    /// because a group rejects old request ids as possibly evicted.
    pub(crate) fn cluster_time_ms(&self) -> u64 {
        match self.started_ms.load(Ordering::Relaxed) {
            0 => 0,
            started_ms => started_ms + self.elapsed_ms(),
        }
    }

    fn elapsed_ms(&self) -> u64 {
        let elapsed = self.started.elapsed();
        u64::try_from((elapsed - elapsed / DRIFT_DIVISOR).as_millis()).unwrap_or(u64::MAX)
    }

    /// Opens a logical write that is first sent to `shard`. See [`Sequences::open`] for `gap`.
    pub(crate) fn open(&self, shard: ShardId, gap: u32) -> OpenWrite {
        let sequences = self.sequences.lock().clone();
        let sequence = sequences.lock().open(shard, gap);
        OpenWrite { sequences, sequence, created_ms: self.cluster_time_ms() }
    }

    /// Gives new writes other client ids, from the random `client` on.
    pub(crate) fn renew_ids(&self, client: u64) {
        *self.sequences.lock() = Arc::new(Mutex::new(Sequences::new(client)));
    }

    /// Returns whether the client ids are still those from which `write` got its own.
    pub(crate) fn has_ids_of(&self, write: &OpenWrite) -> bool {
        Arc::ptr_eq(&self.sequences.lock(), &write.sequences)
    }
}

/// A write in progress. Dropping it lets servers evict its result, so its id must not be sent
/// again.
#[derive(Debug)]
pub(crate) struct OpenWrite {
    sequences: Arc<Mutex<Sequences>>,
    sequence: OpenSequence,
    created_ms: u64,
}

impl OpenWrite {
    pub(crate) fn id(&self) -> RequestId {
        let OpenSequence { client, sequence, .. } = self.sequence;
        RequestId { client, sequence, birth: self.created_ms }
    }

    /// Returns the client watermark: the lowest unanswered sequence number of this client id.
    pub(crate) fn lowest_unanswered(&self) -> u64 {
        self.sequences.lock().lowest_unanswered(&self.sequence)
    }
}

impl Drop for OpenWrite {
    fn drop(&mut self) {
        self.sequences.lock().close(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::ring::equal_arcs;

    use super::*;

    /// Builds a map of adjacent shards from `(id, epoch)` pairs.
    fn map_of(shards: [(u64, u64); 3], new_shards_from: u64) -> ShardMap {
        let arcs = equal_arcs(shards.len() as u32).into_iter();
        let on_ring = arcs.zip(shards).map(|(arc, (id, epoch))| v1::Shard {
            id,
            start: arc.start().0,
            end: arc.end(),
            epoch,
            replicas: vec![v1::Replica { id, node: 1, role: 1, ..Default::default() }],
            ..Default::default()
        });
        let meta = v1::Replica { id: 9, node: 1, role: 1, ..Default::default() };
        let meta = v1::Shard { epoch: 1, replicas: vec![meta], ..Default::default() };
        let map = v1::ShardMap {
            cluster_id: "c".to_owned(),
            shards: std::iter::once(meta).chain(on_ring).collect(),
            new_shards_from,
            ..Default::default()
        };
        ShardMap::from_proto(&map).expect("a valid map")
    }

    #[test]
    fn watermark_follows_the_oldest_open_write_of_a_shard() {
        let session = Session::new(7);
        let _stuck = session.open(ShardId(3), 0);
        let [first, second] = [5, 5].map(|shard| session.open(ShardId(shard), 0));
        assert_eq!((second.id().sequence, second.lowest_unanswered()), (2, 1));
        drop(first);
        assert_eq!(second.lowest_unanswered(), 2);
        session.renew_ids(8);
        let third = session.open(ShardId(5), 0);
        assert_eq!((third.id().client, third.lowest_unanswered()), (8, 1));
        assert_eq!((second.lowest_unanswered(), session.has_ids_of(&second)), (2, false));
    }

    /// A read must also name shards that the client's map is too old to know. Otherwise a parent
    /// replica that has not applied a split could hide the session's write to the child.
    #[test]
    fn marks_merge_and_reads_carry_the_relevant_shards() {
        let session = Session::new(7);
        let served = |shard, shard_epoch, index, judged_at| v1::Served {
            shard,
            shard_epoch,
            index,
            judged_at,
            ..Default::default()
        };
        session.observe(&served(1, 2, 10, 0), 500);
        session.observe(&served(2, 2, 20, 900), 600);
        session.observe(&served(1, 2, 9, 0), 0);
        let other = Session::new(8);
        other.observe(&served(2, 2, 30, 0), 0);
        other.merge(&session.mark()).expect("a mark");
        let map = map_of([(1, 2), (2, 2), (4, 1)], 5);
        let carried = |session: &Session, shard| {
            let token = session.token_for(ShardId(shard), &map);
            let token = SessionToken::decode(&token).expect("a token");
            assert_eq!(token.version(), 900, "the highest expiry check version");
            token.seen().map(|(shard, seen)| (shard.0, seen.epoch, seen.index)).collect::<Vec<_>>()
        };
        assert_eq!(carried(&session, 1), [(1, 2, 10)]);
        assert_eq!(carried(&other, 1), [(1, 2, 10)]);
        assert_eq!(carried(&other, 2), [(2, 2, 30)]);
        // Shard 3 is gone. Shard 5 and the new epoch of shard 2 are newer than the map.
        for (shard, epoch) in [(3, 9), (5, 3), (2, 3)] {
            session.observe(&served(shard, epoch, 1, 0), 0);
        }
        assert_eq!(carried(&session, 1), [(1, 2, 10), (2, 3, 20), (5, 3, 1)]);
        other.merge(&SessionMark::from_bytes("not a mark")).expect_err("damaged");
    }

    fn session_in(cluster_id: &str) -> Session {
        let session = Session::new(7);
        session.set_cluster(cluster_id);
        session.observe(&v1::Served { shard: 1, index: 10, ..Default::default() }, 500);
        session
    }

    #[test]
    fn only_a_mark_is_tagged() {
        let session = session_in("own");
        let entries = |token: &[u8]| SessionToken::decode(token).expect("a token").seen().count();
        assert_eq!((entries(&session.token_for_all()), entries(&session.mark().0)), (1, 2));
    }

    #[test]
    fn another_clusters_mark_before_the_first_map_fails_no_later_read() {
        use coracle_proto::token::Need;
        let need_after = |clusters: &[&str]| {
            let session = Session::new(8);
            for cluster_id in clusters {
                session.merge(&session_in(cluster_id).mark()).expect("no cluster is known yet");
            }
            session.set_cluster("own");
            let token = SessionToken::decode(&session.token_for_all()).expect("a token");
            token.check_cluster("own").expect("the nodes accept it");
            token.need(ShardId(1))
        };
        assert_eq!(need_after(&["own"]), Need::Applied(Seen { epoch: 0, index: 10 }));
        assert_eq!(need_after(&["lost"]), Need::Nothing);
        assert_eq!(need_after(&["lost", "own"]), Need::Linearizable);
    }

    /// Shards evict results after ten minutes and reject older request ids.
    #[tokio::test(start_paused = true)]
    async fn creation_times_follow_cluster_time_while_idle() {
        const NOW_MS: u64 = 1_800_000_000_000;
        let session = Arc::new(Session::new(7));
        let created_ms = || session.open(ShardId(1), 0).id().birth;
        assert_eq!(created_ms(), 0, "no server time is known yet");
        for server_ms in [NOW_MS + 500_000, NOW_MS, 0] {
            session.observe_server_time(server_ms);
        }
        assert_eq!(created_ms(), NOW_MS, "the latest response wins");
        for hours in [1, 24, 24 * 30] {
            session.observe_server_time(NOW_MS);
            tokio::time::advance(Duration::from_secs(hours * 3_600)).await;
            let behind_ms = NOW_MS + hours * 3_600_000 - created_ms();
            assert!((1..600_000).contains(&behind_ms), "after {hours} h: {behind_ms} ms behind");
        }
    }
}

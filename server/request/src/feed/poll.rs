//! Answers another node's long poll, or this node's own, for the keys that changed on its shards.
//!
//! Each arc is read, and read again whenever its replica applies an entry beyond the last view. So
//! no write can fall between a read and the wait. A poll takes no admission permit, or it would
//! delay a drain.
//!
//! Keys outside the poll's ranges are no reason to answer. Such a poll can last long, so the
//! sender's next one for the same ring ends it.
//!
//! Answers end below the shard's oldest write lock. A poll that confirms must cover acknowledged
//! batches too, so it waits briefly for their locks.
//!
//! Only leaders answer, except to a probe (see `reach`): a poll that confirms, waits for nothing
//! and names no keyspace.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::feed::PAGE_BYTES_MAX;
use coracle_proto::limits::DEADLINE_MAX;
use coracle_proto::peer::{
    ChangedKey, ChangesRequest, KeyRanges, PollRequest, PollResponse, PolledShard, ShardCursor,
};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{KeyspaceId, NodeId, RingId, ShardId};
use coracle_raft::apply::history::REVISION_DELETED;
use coracle_raft::change_log::{ChangedKeys, KeyQuery, read_changed_keys};
use coracle_raft::error::GroupError;
use coracle_raft::group::{Awaited, Group, LockScope};
use coracle_raft::state_machine::ReadView;
use coracle_storage_env::Mutant;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::attached::{self, AttachedPage};
use super::leader::{Leader, check_ring, encode_error, position, serve_error};
use super::ranges;
use crate::call::error::ServeError;
use crate::route::{is_serving, rings};

/// Bytes of keys in one response, a quarter of the forward lane. The shards get equal shares, and
/// one that exceeds its share is skipped.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Timeout for reading one arc. It then answers with an error, and delays the others no longer.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Wait of a confirming poll for locks. The arc then stays unconfirmed, so that the other shards
/// answer within their round.
const LOCK_WAIT: Duration = Duration::from_millis(100);
/// Interval for checking that a quiet shard is still led here, and for asking again to fix it.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a repeated read without a result, so that writes to other keys do not cost a read
/// per entry.
const REREAD_PAUSE: Duration = Duration::from_millis(5);
/// Memory of the keys outside its ranges that an arc passes before the poll answers: some thousand.
/// The sender's next poll may begin at the same cursor, and must get past them in one read.
const PASSED_BYTES_MAX: usize = PAGE_BYTES_MAX / 4;

/// Waits until the poll has something to report, or its time is up. Also returns pages of
/// `selections`.
pub(super) async fn serve(
    leader: &Leader,
    from: NodeId,
    request: &PollRequest,
    selections: Vec<ChangesRequest>,
) -> Result<(PollResponse, Vec<AttachedPage>), Fault> {
    let replaced = CancellationToken::new();
    if request.ranges.is_some()
        && request.wait_ms > 0
        && let Some(ring) = ring_of(leader, request)
        && let Some(previous) = leader.last_polls.lock().insert((from, ring), replaced.clone())
    {
        previous.cancel();
    }
    tokio::select! {
        biased;
        () = leader.router.admission().shutdown().cancelled() => {
            Err(Fault::new(Reason::Draining, "this node is shutting down"))
        }
        answer = follow(leader, request, selections.into(), &replaced) => Ok(answer),
    }
}

/// Returns the ring whose notifier has sent a poll, if this node has any of its shards.
fn ring_of(leader: &Leader, request: &PollRequest) -> Option<RingId> {
    let host = &leader.router.parts.host;
    request.cursors.iter().find_map(|cursor| rings::of_group(&*host.group(ShardId(cursor.shard))?))
}

async fn follow(
    leader: &Leader,
    request: &PollRequest,
    selections: Arc<[ChangesRequest]>,
    replaced: &CancellationToken,
) -> (PollResponse, Vec<AttachedPage>) {
    let until = Instant::now() + Duration::from_millis(request.wait_ms).min(DEADLINE_MAX);
    let mut reads = Vec::with_capacity(request.cursors.len());
    let ranges = request.ranges.clone().map(Arc::new);
    for (place, cursor) in request.cursors.iter().enumerate() {
        let arc = PolledArc {
            leader,
            request,
            selections: selections.clone(),
            ranges: ranges.clone(),
            place,
            cursor: *cursor,
            reads: 0,
            passed_bytes: 0,
            pages: Vec::new(),
        };
        reads.push(arc.read());
    }
    let (mut shards, mut waiting) = (Vec::with_capacity(reads.len()), FuturesUnordered::new());
    let (mut pages, mut passed_bytes) = (Vec::new(), 0);
    for (mut arc, shard, seen) in join_all(reads).await {
        passed_bytes = arc.passed_bytes.max(passed_bytes);
        pages.append(&mut arc.pages);
        shards.push(shard);
        waiting.extend(seen.map(|seen| arc.read_next(seen)));
    }
    while !is_due(request, &shards) && passed_bytes < PASSED_BYTES_MAX {
        let next = tokio::select! {
            biased;
            () = replaced.cancelled() => break,
            next = timeout_at(until, waiting.next()) => next,
        };
        let Ok(Some((mut arc, shard, seen))) = next else { break };
        passed_bytes = arc.passed_bytes.max(passed_bytes);
        pages.append(&mut arc.pages);
        shards[arc.place] = shard;
        waiting.extend(seen.map(|seen| arc.read_next(seen)));
    }
    (PollResponse { shards, is_filtered: ranges.is_some(), subscriptions: None }, pages)
}

/// Returns whether to answer now: a shard has news, or all have reached `fix_below`, which the
/// sender does not know yet.
fn is_due(request: &PollRequest, shards: &[PolledShard]) -> bool {
    let has_news = |(cursor, shard): (&ShardCursor, &PolledShard)| {
        !shard.error.is_empty()
            || !shard.keys.is_empty()
            || shard.skipped
            || shard.end != cursor.end
    };
    let was_behind = request.cursors.iter().any(|cursor| cursor.after < request.fix_below);
    request.wait_ms == 0
        || request.cursors.iter().zip(shards).any(has_news)
        || (was_behind && shards.iter().all(|shard| shard.upto >= request.fix_below))
}

/// One arc of a poll.
struct PolledArc<'a> {
    leader: &'a Leader,
    request: &'a PollRequest,
    selections: Arc<[ChangesRequest]>,
    ranges: Option<Arc<KeyRanges>>,
    /// Index in the request and the response.
    place: usize,
    /// Advances over versions without keys, or a long wait would end below the GC threshold.
    cursor: ShardCursor,
    reads: u32,
    /// See [`PASSED_BYTES_MAX`].
    passed_bytes: usize,
    /// The pages of the last read.
    pages: Vec<AttachedPage>,
}

/// The result of one read.
struct Found {
    shard: PolledShard,
    pages: Vec<AttachedPage>,
    /// See [`PASSED_BYTES_MAX`].
    passed_bytes: usize,
}

/// What a read has seen of its replica.
struct Seen {
    group: Arc<Group>,
    /// The last entry in the view.
    index: u64,
    /// Reports versions that were fixed after the view's.
    fixed: watch::Receiver<u64>,
}

/// An arc, its answer, and what was seen unless that is an error.
type Answered<'a> = (PolledArc<'a>, PolledShard, Option<Seen>);

impl<'a> PolledArc<'a> {
    async fn read(mut self) -> Answered<'a> {
        let within = self.leader.router.timing().stretch(READ_TIMEOUT, 2);
        let result = self.try_read(Instant::now() + within).await;
        self.reads += 1;
        match result {
            Ok((Found { shard, pages, passed_bytes }, seen)) => {
                self.passed_bytes += passed_bytes;
                self.cursor.after = shard.upto;
                self.pages = pages;
                self.request_fix(&seen.group);
                (self, shard, Some(seen))
            }
            Err(fault) => {
                (self, PolledShard { error: encode_error(&fault), ..Default::default() }, None)
            }
        }
    }

    /// Reads again once the answer may have changed. Only for an arc without news.
    async fn read_next(self, mut seen: Seen) -> Answered<'a> {
        if self.reads > 1 {
            sleep(REREAD_PAUSE).await;
        }
        if Mutant::RegistersLate.enabled() {
            sleep(CHECK_INTERVAL).await;
            let index = seen.group.read_local(0, Instant::now(), |view| view.position.index).await;
            seen.index = index.unwrap_or(seen.index);
        }
        loop {
            let until = Instant::now() + CHECK_INTERVAL;
            let is_quiet = tokio::select! {
                biased;
                applied = seen.group.wait_for_index(seen.index + 1, until) => {
                    applied == Err(GroupError::TooStale)
                }
                _ = seen.fixed.changed() => false,
            };
            if !is_quiet || !is_serving(&seen.group) {
                return self.read().await;
            }
            self.request_fix(&seen.group);
        }
    }

    fn request_fix(&self, group: &Arc<Group>) {
        // A shard without any write needs a version too: 0 cannot be a cursor.
        let wanted = self.request.fix_below.max(1);
        if self.cursor.after < wanted {
            self.leader.fixer.request(group, wanted);
        }
    }

    async fn try_read(&self, deadline: Instant) -> Result<(Found, Seen), Fault> {
        let (router, shard) = (&self.leader.router, ShardId(self.cursor.shard));
        let keyspaces = &self.request.keyspaces;
        // A follower's linearizable read succeeds only if it reaches the leader.
        let is_probe = self.request.confirm && keyspaces.is_empty() && self.request.wait_ms == 0;
        let group = match is_probe.then(|| router.parts.host.group(shard)).flatten() {
            Some(group) if !group.leads() => group,
            _ => self.leader.group(&self.cursor, deadline).await?,
        };
        self.leader.holds.watches.record_poll(shard, keyspaces, router.now_ms());
        let mut fixed = self.leader.fixer.subscribe(&group);
        let version = *fixed.borrow_and_update();
        let read = timeout_at(deadline, self.read_keys(&group, version, deadline)).await;
        let read = read.unwrap_or_else(|_| Err(GroupError::TooStale.into()));
        let (found, index) = read.map_err(|error| self.leader.to_fault(&group, error))?;
        Ok((found, Seen { group, index, fixed }))
    }

    /// Returns what it found, and the last index of its view.
    async fn read_keys(
        &self,
        group: &Group,
        fixed: u64,
        deadline: Instant,
    ) -> Result<(Found, u64), ServeError> {
        let map = self.leader.router.current_map()?;
        let (ShardCursor { start, end, after, .. }, request) = (self.cursor, self.request);
        check_ring(&map, group, &request.keyspaces)?;
        // Without a keyspace's entity rule its keys have no positions. The map is about to follow.
        let skips = after == 0
            || request.keyspaces.iter().any(|id| map.keyspace_by_id(KeyspaceId(*id)).is_none());
        let keyspaces = if skips { Vec::new() } else { request.keyspaces.clone() };
        let bytes_max = (RESPONSE_BYTES_MAX / request.cursors.len()).min(PAGE_BYTES_MAX);
        let query = KeyQuery { keyspaces, arc: (start, end), after, fixed, bytes_max };
        let (selections, ranges, place) =
            (self.selections.clone(), self.ranges.clone(), self.place);
        let read = move |view: &ReadView| {
            let position_of = |keyspace: u32, key: &[u8]| position(&map, keyspace, key);
            // The share of the response limits only the keys that remain.
            let bytes_max = if ranges.is_some() { PAGE_BYTES_MAX } else { bytes_max };
            let all = KeyQuery { bytes_max, ..query.clone() };
            let changed = read_changed_keys(view, &all, &position_of);
            let changed = changed.map(|changed| filter(changed, ranges.as_deref()));
            let pages = match &changed {
                Ok((changed, _)) => attached::read(view, &map, &selections, place, &query, changed),
                Err(_) => Vec::new(),
            };
            (changed, pages, view.position.index)
        };
        let mut unconfirmed = false;
        let (changed, mut pages, index) = if request.confirm && self.reads == 0 {
            let (first, has_keyspaces) = (read.clone(), !request.keyspaces.is_empty());
            let unless_locked = move |view: &ReadView| {
                (!has_keyspaces || view.locks.oldest_write().is_none()).then(|| first(view))
            };
            match group.read(deadline, unless_locked).await? {
                Some(answer) => answer,
                None => {
                    unconfirmed = await_batches(group).await.is_err();
                    group.read_local(0, deadline, read).await?
                }
            }
        } else {
            group.read_local(0, deadline, read).await?
        };
        let (changed, passed_bytes) = changed.map_err(|error| serve_error(group, error))?;
        // The cleanup of a deleted keyspace is no change that a watch may see.
        pages.retain(|page| {
            group.settings_revision(self.selections[page.selection].keyspace) != REVISION_DELETED
        });
        let shard = PolledShard { unconfirmed, ..to_wire(changed, skips, bytes_max) };
        Ok((Found { shard, pages, passed_bytes }, index))
    }
}

/// Removes the keys outside `ranges`. Also returns their memory.
fn filter(mut changed: ChangedKeys, ranges: Option<&KeyRanges>) -> (ChangedKeys, usize) {
    let mut passed_bytes = 0;
    changed.keys.retain(|change @ (keyspace, key, _)| {
        let is_wanted = ranges.is_none_or(|ranges| ranges::contains(ranges, *keyspace, key));
        if !is_wanted {
            passed_bytes += size_of_val(change) + key.len();
        }
        is_wanted
    });
    (changed, passed_bytes)
}

/// Waits until the change log is complete up to the batches that hold write locks now.
async fn await_batches(group: &Group) -> Result<(), GroupError> {
    // A lock lasts for two more entries: the home's commit, and its own end.
    let deadline = Instant::now() + group.timing().stretch(LOCK_WAIT, 2);
    group.await_release(&LockScope::Shard, Awaited::Writes(group.clock()), deadline).await?;
    // The clock has passed their commit versions, but a later lock may lie below those.
    group.await_release(&LockScope::Shard, Awaited::Writes(group.clock()), deadline).await
}

fn to_wire(changed: ChangedKeys, skips: bool, bytes_max: usize) -> PolledShard {
    let ChangedKeys { end, keys, upto, skipped } = changed;
    let key = |(keyspace, key, version)| ChangedKey { keyspace, key, version };
    let keys = keys.into_iter().map(key).collect();
    let shard = PolledShard { end, upto, keys, ..Default::default() };
    // Encoding enlarges short keys several times.
    match skips || skipped || shard.encoded_len() > 2 * bytes_max {
        true => PolledShard { keys: Vec::new(), skipped: true, ..shard },
        false => shard,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_poll_waits_until_it_has_something_new() {
        let cursors = vec![ShardCursor { shard: 1, start: 0, end: 100, after: 10 }; 2];
        let request = PollRequest { cursors, wait_ms: 1, ..Default::default() };
        let quiet = |upto| PolledShard { end: 100, upto, ..Default::default() };
        assert!(!is_due(&request, &[quiet(10), quiet(99)]));
        let news = [
            PolledShard { keys: vec![ChangedKey::default()], ..quiet(11) },
            PolledShard { skipped: true, ..quiet(11) },
            PolledShard { end: 50, ..quiet(11) },
            PolledShard { error: Bytes::from_static(b"x"), ..quiet(0) },
        ];
        for shard in news {
            assert!(is_due(&request, &[quiet(10), shard]));
        }
        let fixing = |fix_below| PollRequest { fix_below, ..request.clone() };
        assert!(!is_due(&fixing(10), &[quiet(10), quiet(10)]), "the sender knows that");
        assert!(!is_due(&fixing(20), &[quiet(19), quiet(30)]));
        assert!(is_due(&fixing(20), &[quiet(20), quiet(30)]));
    }

    #[test]
    fn keys_that_exceed_the_share_once_encoded_are_skipped() {
        let keys = vec![(1, Bytes::from_static(b"k"), u64::MAX); 100];
        let changed = || ChangedKeys { end: 5, keys: keys.clone(), upto: 9, skipped: false };
        assert_eq!(to_wire(changed(), false, 1_000).keys.len(), 100);
        let skipped = PolledShard { end: 5, upto: 9, skipped: true, ..Default::default() };
        assert_eq!(to_wire(changed(), false, 100), skipped);
    }
}

//! Finds the subscriptions that do not advance although changes wait for them, and advances those
//! for which none waits.
//!
//! An old cursor alone does not show that anything waits. The leader of a subscription's shard
//! therefore searches the change log for the first change that is not acknowledged. The search goes
//! on from round to round, and reads each part of the log once.
//!
//! If the subscription has no member, the leader moves its cursors up to that change, as a member
//! would. So it neither holds nor loses changes that lie outside its prefix.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::feed_keys::{SubscriptionKey, parse_subscription_key, subscription_key};
use coracle_proto::peer::{ChangesRequest, ChangesResponse, ShardCursor};
use coracle_proto::reason::Fault;
use coracle_proto::ring::Position;
use coracle_proto::shard_map::Keyspace;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::clock::HybridTime;
use prost::Message;
use tokio::time::Instant;

use crate::call::context::RequestContext;
use crate::feed::peers::FeedPeers;
use crate::feed::subscriptions::{NAME_BYTES_MAX, keyspace_of};
use crate::feed::walk;
use crate::write::Writes;

/// Time for which a change waits, and no cursor passes it, before that is reported. It outlasts the
/// default attempts at a change that fails. A longer `ack_timeout` replaces it.
const STALL_MS: u64 = 5 * 60_000;
/// Lag from which a subscription is observed: more than that of an idle member.
pub(super) const OBSERVED_LAG: Duration = Duration::from_secs(60);
/// Age of the changes up to which cursors without a member move: more than clocks differ.
const SKIPPED_AGE_MS: u64 = 5_000;
/// Time of a round for all subscriptions. The next round goes on with the others.
const ROUND_TIME: Duration = Duration::from_millis(500);
/// Timeout of one read.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node knows of the subscriptions that lag.
#[derive(Default)]
pub(super) struct Stalls(BTreeMap<String, Observed>);

#[derive(Default)]
struct Observed {
    /// `None` before the first look.
    mark: Option<Mark>,
    /// When the mark was last seen to change; 0 if never.
    moved_ms: u64,
    looked_at: Option<Instant>,
    /// The newest version of the records when the search began.
    searched_at: u64,
    /// The search. The arcs tile the ring.
    arcs: Vec<SearchedArc>,
    stalled_for: Duration,
}

/// The lowest cursor, and the next existing key of each partition that still delivers those.
type Mark = (u64, Vec<Bytes>);

#[derive(Clone, Default)]
struct SearchedArc {
    start: u64,
    end: u64,
    /// Where the next page begins.
    after: u64,
    after_key: Bytes,
    /// No change up to this version waits.
    clear: u64,
    /// No change from before this time waits.
    clear_ms: u64,
    /// The change at `clear_ms` waits.
    is_found: bool,
}

/// A subscription's stored state.
#[derive(Default)]
struct Records {
    settings: v1::SubscriptionRecord,
    /// The cursors, by the first position of their arcs.
    cursors: BTreeMap<u64, u64>,
    existing_from: Vec<Bytes>,
    has_members: bool,
    /// The key and version of the settings and of each partition, and that partition.
    stored: Vec<(Bytes, u64, Option<v1::PartitionRecord>)>,
}

impl Stalls {
    /// Looks at these subscriptions in `store`, and forgets all others. Returns the age of the
    /// oldest waiting change of each, or zero unless it is stalled.
    pub(super) async fn round(
        &mut self,
        peers: &FeedPeers,
        store: &Keyspace,
        names: Vec<String>,
    ) -> BTreeMap<String, Duration> {
        let known = |name| self.0.remove_entry(&name).unwrap_or((name, Observed::default()));
        self.0 = names.into_iter().map(known).collect();
        let until = Instant::now() + ROUND_TIME;
        let mut in_turn: Vec<_> = self.0.iter_mut().collect();
        in_turn.sort_by_key(|(_, observed)| observed.looked_at);
        for (name, observed) in in_turn.into_iter().take_while(|_| Instant::now() < until) {
            observed.looked_at = Some(Instant::now());
            if let Err(fault) = observed.look(peers, store, name, until).await {
                tracing::debug!(%name, %fault, "cannot check whether a subscription advances");
            }
        }
        self.0.iter().map(|(name, observed)| (name.clone(), observed.stalled_for)).collect()
    }
}

impl Observed {
    async fn look(
        &mut self,
        peers: &FeedPeers,
        store: &Keyspace,
        name: &str,
        until: Instant,
    ) -> Result<(), Fault> {
        let records = Records::read(peers, store, name).await?;
        let Some(&lowest) = records.cursors.values().min() else { return Ok(()) };
        let now_ms = peers.router().now_ms();
        let mark = Some((lowest, records.existing_from.clone()));
        let newest = records.stored.iter().map(|(_, version, _)| *version).max().unwrap_or(0);
        let has_moved = mark != self.mark;
        if has_moved {
            self.moved_ms = if self.mark.is_some() { now_ms } else { 0 };
            (self.mark, self.stalled_for) = (mark, Duration::ZERO);
        }
        // Cursors move only by a search of these very records: a seek may have left the mark alone.
        if has_moved || (!records.has_members && newest != self.searched_at) {
            // Existing keys wait since the version of the cursors.
            let (clear_ms, is_found) = (HybridTime(lowest).ms(), !records.existing_from.is_empty());
            let ring = SearchedArc {
                after: lowest,
                clear: lowest,
                clear_ms,
                is_found,
                ..Default::default()
            };
            (self.arcs, self.searched_at) = (vec![ring], newest);
        }
        let before_ms = now_ms.saturating_sub(STALL_MS.max(records.settings.ack_timeout_ms));
        let may_stall = !has_moved && self.moved_ms <= before_ms;
        let (upto_ms, reach) = match (records.has_members, now_ms.saturating_sub(SKIPPED_AGE_MS)) {
            (false, upto_ms) => (upto_ms, HybridTime::at_ms(upto_ms).0),
            (true, _) if may_stall => (before_ms, 0),
            (true, _) => return Ok(()),
        };
        let is_unread = |arc: &SearchedArc| !arc.is_found && arc.clear_ms <= upto_ms;
        while let Some(index) = self.arcs.iter().position(is_unread) {
            let Some(page) = records.page(peers, store, &self.arcs[index], reach).await? else {
                return Ok(());
            };
            let rest = self.arcs[index].advance(page, &records.cursors, now_ms);
            self.arcs.extend(rest);
            if Instant::now() >= until {
                break;
            }
        }
        let waiting = self.arcs.iter().filter(|arc| arc.is_found && arc.clear_ms <= before_ms);
        let age_ms = waiting.map(|arc| now_ms - arc.clear_ms).max();
        self.stalled_for = Duration::from_millis(age_ms.filter(|_| may_stall).unwrap_or(0));
        let clear = self.arcs.iter().map(|arc| arc.clear).min().unwrap_or(lowest);
        if !records.has_members
            && clear > lowest
            && records.raise_cursors(peers, store, clear).await?
        {
            // That is no progress of a member.
            self.mark = Some((clear, records.existing_from));
        }
        Ok(())
    }
}

impl SearchedArc {
    /// Applies a page. Returns the part of the arc that lies in further shards.
    fn advance(
        &mut self,
        page: ChangesResponse,
        cursors: &BTreeMap<u64, u64>,
        now_ms: u64,
    ) -> Option<SearchedArc> {
        let rest = (page.end != self.end).then(|| SearchedArc { start: page.end, ..self.clone() });
        let waits = |change: &v1::Change| {
            let cursor = cursors.range(..=change.position).next_back();
            cursor.is_some_and(|(_, version)| change.version > *version)
        };
        let changes = page.changes.into_iter();
        let first = changes.filter_map(|change| v1::Change::decode(change).ok()).find(waits);
        // The key would keep the whole page in memory.
        self.after_key = Bytes::copy_from_slice(&page.last_key);
        (self.end, self.after, self.is_found) = (page.end, page.upto, first.is_some());
        self.clear = first.as_ref().map_or(page.upto, |change| change.version - 1);
        self.clear_ms = match first {
            Some(change) => HybridTime(change.version).ms(),
            None if page.more => HybridTime(page.upto).ms(),
            // The clock of a shard without writes stands still.
            None => now_ms,
        };
        rest
    }
}

impl Records {
    /// Reads the members, partitions and settings. Records beyond [`NAME_BYTES_MAX`] count as none.
    async fn read(peers: &FeedPeers, store: &Keyspace, name: &str) -> Result<Records, Fault> {
        let request = v1::ScanRequest {
            keyspace: store.name.clone(),
            start: subscription_key(name, SubscriptionKey::Member("")).into(),
            end: [subscription_key(name, SubscriptionKey::Settings), vec![0]].concat().into(),
            ..Default::default()
        };
        let (mut records, mut bytes) = (Records::default(), 0);
        let add = |v1::KeyValue { key, entry, .. }| {
            let entry = entry.unwrap_or_default();
            bytes += key.len() + entry.value.len();
            records.add(&key, &entry);
            if bytes > NAME_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let ctx = RequestContext::internal(READ_TIMEOUT);
        let (_, is_whole) = walk::visit(peers.router(), request, ctx, add).await?;
        Ok(if is_whole { records } else { Records::default() })
    }

    fn add(&mut self, key: &Bytes, entry: &v1::Entry) {
        match parse_subscription_key(key) {
            Some((_, SubscriptionKey::Settings)) => {
                self.settings =
                    v1::SubscriptionRecord::decode(&entry.value[..]).unwrap_or_default();
                self.stored.push((key.clone(), entry.version, None));
            }
            Some((_, SubscriptionKey::Partition(_))) => {
                let record = v1::PartitionRecord::decode(&entry.value[..]).unwrap_or_default();
                for arc in &record.cursors {
                    // While existing keys are left, a last arc repeats the first one's start.
                    self.cursors.entry(arc.start).or_insert(arc.version);
                }
                self.existing_from.extend(record.existing.iter().map(|it| it.from_key.clone()));
                self.stored.push((key.clone(), entry.version, Some(record)));
            }
            Some((_, SubscriptionKey::Member(_))) => self.has_members = true,
            None => {}
        }
    }

    /// Raises the cursors that lie below `version`. Returns false if any record has changed.
    async fn raise_cursors(
        &self,
        peers: &FeedPeers,
        store: &Keyspace,
        version: u64,
    ) -> Result<bool, Fault> {
        use v1::operation::Kind;
        let mut operations = Vec::new();
        for (key, stored_at, partition) in self.stored.iter().cloned() {
            let kind = match partition {
                Some(mut record) if record.cursors.iter().any(|arc| arc.version < version) => {
                    record
                        .cursors
                        .iter_mut()
                        .for_each(|arc| arc.version = arc.version.max(version));
                    Kind::Put(v1::PutOperation {
                        value: record.encode_to_vec().into(),
                        ..Default::default()
                    })
                }
                _ => Kind::Check(v1::CheckOperation::default()),
            };
            let condition = v1::Condition { kind: Some(v1::condition::Kind::IfVersion(stored_at)) };
            operations.push(v1::Operation { key, condition: Some(condition), kind: Some(kind) });
        }
        let keyspace = store.name.clone();
        let write =
            Operation::Write(v1::WriteRequest { keyspace, operations, ..Default::default() });
        let answer =
            peers.router().execute(&Writes, write, &RequestContext::internal(READ_TIMEOUT)).await?;
        Ok(matches!(answer, Answer::Write(v1::WriteResponse { applied: true, .. })))
    }

    /// Reads the next keys of the prefix that have changed on an arc, which the shard completes up
    /// to `reach`. `None` without the keyspace.
    async fn page(
        &self,
        peers: &FeedPeers,
        store: &Keyspace,
        arc: &SearchedArc,
        reach: u64,
    ) -> Result<Option<ChangesResponse>, Fault> {
        let map = peers.router().current_map()?;
        let Some(keyspace) = keyspace_of(&map, store.ring, &self.settings) else { return Ok(None) };
        let SearchedArc { start, end, after, .. } = *arc;
        let shard = map.ring(store.ring).locate(Position(start)).id.0;
        let request = ChangesRequest {
            keyspace: keyspace.id.0,
            cursor: Some(ShardCursor { shard, start, end, after }),
            after_key: arc.after_key.clone(),
            start: self.settings.prefix.clone(),
            end: successor(&self.settings.prefix).unwrap_or_default().into(),
            keys_only: true,
            reach,
            ..Default::default()
        };
        peers.changes(request, Instant::now() + READ_TIMEOUT).await.map(Some)
    }
}

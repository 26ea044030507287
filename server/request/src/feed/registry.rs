//! Holds a node's watches of one ring, and decides what each must read and may send. It does no
//! I/O: `notifier` reports polls to it, `reads` reports pages, and `watch` takes responses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::feed::WATCHES_MAX;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::{Keyspace, KeyspaceId, Ring, ShardId, ShardMap};
use coracle_proto::{peer, v1};
use coracle_raft::clock::HybridTime;
use coracle_storage_env::Mutant;
use tokio::time::Instant;

use super::attached::SELECTIONS_MAX;
use super::checks::Rounds;
use super::cursors::{ArcMap, Cursor, Frontier, Span};
use super::intervals::Intervals;
use super::line::Line;
use super::outlet::{Outlet, Signal, lowest};
use super::pages::{Page, Pages, Query, SelectionId, Slices};
use super::ranges;

/// Longest time between versions fixed on a quiet shard. Below the interval of responses, so that
/// each response to an idle watch has a new resolved version.
const QUIET_INTERVAL_MAX: Duration = Duration::from_secs(9);
/// Distance from a cursor to its target beyond which a read catches up, and likely fills a page.
const CATCH_UP_MS: u64 = 1_000;
/// Pages that one watch requests ahead of its reader, of recent changes and while catching up.
/// Its other arcs wait. Recent pages are small, and many shards change at once.
const RECENT_PAGES_MAX: usize = 16;
const CATCH_UP_PAGES_MAX: usize = 4;
/// Memory of a page from which its watch reads the next one alone. Such watches would fill the
/// pages that others share, and their changes cost more than the pass over the log.
const SHARED_PAGE_BYTES_MAX: usize = 64 << 10;
/// Retry delay for a watch beyond the limit: watches are long-lived, so places free up slowly.
const FULL_RETRY: Duration = Duration::from_secs(1);
/// Longest time for which a node that is cut off refuses watches. It then accepts them until it has
/// found itself cut off again, so that clients do not give up while all nodes are.
const REFUSAL_MAX: Duration = Duration::from_secs(10);

/// Identifies a watch on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatchId(u64);

/// The changes that a watch asks for, apart from arcs and versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Selection {
    pub(super) keyspace: u32,
    pub(super) start: Bytes,
    /// Exclusive; empty is unbounded.
    pub(super) end: Bytes,
    pub(super) keys_only: bool,
    pub(super) with_before: bool,
    /// Whether its watches form a [`Line`].
    pub(super) in_line: bool,
    /// The position of all its keys, if they are of one entity.
    pub(super) position: Option<u64>,
}

impl Selection {
    /// Returns a request for its changes, without a cursor.
    pub(super) fn to_request(&self) -> peer::ChangesRequest {
        peer::ChangesRequest {
            keyspace: self.keyspace,
            start: self.start.clone(),
            end: self.end.clone(),
            keys_only: self.keys_only,
            with_before: self.with_before,
            ..Default::default()
        }
    }

    fn to_range(&self) -> peer::KeyRange {
        peer::KeyRange { keyspace: self.keyspace, start: self.start.clone(), end: self.end.clone() }
    }
}

/// The selections whose keys a poll asks for.
#[derive(Clone, Copy)]
pub(super) struct Asked<'a> {
    /// In ascending order.
    pub(super) keyspaces: &'a [u32],
    /// The poll's ranges may lack the selections with higher ids.
    pub(super) newest: SelectionId,
}

/// A read that the caller must run until it has finished or abandoned it.
pub(super) struct Read {
    pub(super) query: Query,
    pub(super) selection: Selection,
    pub(super) target: u64,
    pub(super) is_catching_up: bool,
    /// Whether it may join other reads in a batch.
    pub(super) is_shared: bool,
}

/// The result of [`Registry::take`].
#[derive(Default)]
pub(super) struct Taken {
    /// A response, and the changes that belong in it.
    pub(super) response: Option<(v1::WatchResponse, Slices)>,
    pub(super) reads: Vec<Read>,
}

/// A node's watches of one ring.
///
/// Invariant: while there is a watch, no version of `frontier` falls, and none rises before every
/// watch whose range may have changed is marked.
#[derive(Default)]
pub(super) struct Registry {
    pub(super) frontier: Frontier,
    pub(super) rounds: Rounds,
    /// The highest version that some watch's resolved version should soon reach.
    pub(super) owed: u64,
    /// Shards whose last read was slow or failed. Reads that wait for them hold up no others.
    pub(super) slow_shards: BTreeSet<ShardId>,
    outlets: BTreeMap<WatchId, Outlet>,
    selection_ids: BTreeMap<Selection, SelectionId>,
    /// Each with its watches, except those that are queued in its line.
    selections: BTreeMap<SelectionId, (Selection, BTreeSet<WatchId>)>,
    lines: BTreeMap<SelectionId, Line<WatchId>>,
    keyspaces: BTreeMap<u32, WatchedKeyspace>,
    /// The selections by [`Selection::position`].
    by_position: BTreeSet<(Option<u64>, SelectionId)>,
    watchers: ArcMap<Watchers>,
    pages: Pages,
    /// The reads under way, and the watches that have asked for them.
    reads: BTreeMap<Query, BTreeSet<WatchId>>,
    /// The watches marked since the last [`Registry::serve_marked`].
    marked: Vec<WatchId>,
    /// The last id of a watch or a selection. None is used twice.
    last_id: u64,
    /// The shard that this node is cut off from, and until when it refuses watches.
    cut_off: Option<(ShardId, Instant)>,
}

/// The watches of an arc.
#[derive(Clone, Default, PartialEq)]
struct Watchers {
    count: usize,
    /// Since when it has had any.
    since: Option<Instant>,
}

#[derive(Default)]
struct WatchedKeyspace {
    ranges: Intervals,
    selections: BTreeSet<SelectionId>,
    /// The keyspace in the map of the last tick.
    record: Option<Keyspace>,
    /// Whether the last tick found a different record.
    is_changed: bool,
}

impl WatchedKeyspace {
    /// Returns how often cursors must advance, so that the GC threshold does not pass them.
    fn interval(&self) -> Duration {
        let half = self.record.as_ref().map(|record| Duration::from_millis(record.history_ms / 2));
        half.map_or(QUIET_INTERVAL_MAX, |half| half.min(QUIET_INTERVAL_MAX))
    }
}

/// Adding and removing watches.
impl Registry {
    pub(super) fn count(&self) -> usize {
        self.outlets.len()
    }

    /// Fails if the node is cut off, or serves as many watches as it may.
    pub(super) fn check_room(&self) -> Result<(), Fault> {
        if let Some((shard, _)) = self.cut_off {
            return Err(cut_off_from(shard));
        }
        check_count(self.count())
    }

    /// Adds a watch that starts after `start`. Also returns its first response.
    pub(super) fn add(
        &mut self,
        selection: Selection,
        start: &ArcMap<u64>,
        now: Instant,
    ) -> Result<(WatchId, Arc<Signal>, v1::WatchResponse), Fault> {
        self.check_room()?;
        self.last_id += 1;
        let (id, keyspace, position) =
            (WatchId(self.last_id), selection.keyspace, selection.position);
        let shared = *self.selection_ids.entry(selection.clone()).or_insert(SelectionId(id.0));
        let watched = self.keyspaces.entry(keyspace).or_default();
        if watched.selections.insert(shared) {
            watched.ranges.insert(shared.0, selection.start.clone(), selection.end.clone());
            self.by_position.insert((position, shared));
        }
        let is_queued =
            selection.in_line && self.lines.entry(shared).or_insert_with(Line::new).join(id);
        if !is_queued {
            self.selections.entry(shared).or_insert((selection, BTreeSet::new())).1.insert(id);
        }
        let (outlet, first) =
            Outlet::new(shared, keyspace, position, is_queued, start, &self.frontier, now);
        for span in outlet.cursors.spans() {
            self.watchers.update(span, |_, watchers| {
                watchers.count += 1;
                watchers.since.get_or_insert(now);
            });
        }
        let signal = outlet.signal.clone();
        self.outlets.insert(id, outlet);
        Ok((id, signal, first))
    }

    /// Removes a watch, unless it has ended.
    pub(super) fn remove(&mut self, id: WatchId) {
        let Some(Outlet { selection: shared, cursors, .. }) = self.outlets.remove(&id) else {
            return;
        };
        for span in cursors.spans() {
            self.watchers.update(span, |_, watchers| {
                watchers.count -= 1;
                watchers.since.take_if(|_| watchers.count == 0);
            });
        }
        if let Some(next) = self.lines.get_mut(&shared).and_then(|line| line.leave(id)) {
            self.end_queueing(next);
        }
        let (selection, watches) = self.selections.get_mut(&shared).expect("it has a watch");
        watches.remove(&id);
        if !watches.is_empty() {
            return;
        }
        let watched = self.keyspaces.get_mut(&selection.keyspace).expect("it has a selection");
        watched.ranges.remove(shared.0, &selection.start);
        watched.selections.remove(&shared);
        if watched.selections.is_empty() {
            self.keyspaces.remove(&selection.keyspace);
        }
        self.by_position.remove(&(selection.position, shared));
        self.selection_ids.remove(&*selection);
        self.selections.remove(&shared);
        self.lines.remove(&shared);
    }

    /// Lets a queued watch get the changes above the frontier. Its reader finds the earlier ones by
    /// reading the key.
    fn end_queueing(&mut self, id: WatchId) {
        let outlet = self.outlets.get_mut(&id).expect("a line lists open watches");
        outlet.end_queueing();
        self.selections.get_mut(&outlet.selection).expect("it has a watch").1.insert(id);
    }

    /// Removes a watch, whose stream then returns `fault`.
    pub(super) fn end(&mut self, id: WatchId, fault: Fault) {
        if let Some(outlet) = self.outlets.get(&id) {
            outlet.signal.ended.get_or_init(|| fault);
            outlet.signal.wake.notify_one();
        }
        self.remove(id);
    }

    /// Ends all watches, if there are any, and refuses new ones for a time. Returns whether it did.
    pub(super) fn cut_off(&mut self, shard: ShardId, now: Instant) -> bool {
        let ids: Vec<WatchId> = self.outlets.keys().copied().collect();
        for id in &ids {
            self.end(*id, cut_off_from(shard));
            self.cut_off = Some((shard, now + REFUSAL_MAX));
        }
        !ids.is_empty()
    }

    /// Accepts watches again once the shard is no longer lost, or the time is up.
    pub(super) fn review_cut_off(&mut self, is_lost: impl Fn(ShardId) -> bool, now: Instant) {
        self.cut_off = self.cut_off.filter(|(shard, until)| is_lost(*shard) && now < *until);
    }

    pub(super) fn wake_all(&self) {
        self.outlets.values().for_each(|outlet| outlet.signal.wake.notify_one());
    }

    /// Forgets the frontier if no watch is left or refused. The notifier must then drop its polls.
    pub(super) fn reset_if_empty(&mut self) -> bool {
        let is_empty = self.outlets.is_empty() && self.cut_off.is_none();
        if is_empty {
            let reads = std::mem::take(&mut self.reads);
            *self = Registry { reads, last_id: self.last_id, ..Registry::default() };
        }
        is_empty
    }
}

/// The notifier's side.
impl Registry {
    /// Returns the ids of the watched keyspaces, in ascending order.
    pub(super) fn keyspace_ids(&self) -> Vec<u32> {
        self.keyspaces.keys().copied().collect()
    }

    /// Returns whether a watch has a part of an arc.
    pub(super) fn is_watched(&self, span: Span) -> bool {
        self.watchers.within(span).any(|(_, watchers)| watchers.count > 0)
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off.is_some()
    }

    /// Returns an id that only later selections exceed.
    pub(super) fn newest(&self) -> SelectionId {
        SelectionId(self.last_id)
    }

    /// Returns the keys that may be watched on some arcs, unless they are too many.
    pub(super) fn ranges(&self, cursors: &[peer::ShardCursor]) -> Option<peer::KeyRanges> {
        let between = |first, last| {
            self.by_position.range((first, SelectionId(0))..=(last, SelectionId(u64::MAX)))
        };
        let spans = cursors.iter().map(|cursor| Span::new(cursor.start, cursor.end));
        let of_entities = spans.flat_map(|span| between(Some(span.first), Some(span.last)));
        let all = between(None, None).chain(of_entities);
        ranges::join(all.map(|(_, id)| self.selections[id].0.to_range()))
    }

    /// Returns whether a selection with an id above `newest` may have keys on some arcs.
    pub(super) fn has_newer(&self, newest: SelectionId, cursors: &[peer::ShardCursor]) -> bool {
        let is_polled =
            |position| cursors.iter().any(|it| Span::new(it.start, it.end).contains(position));
        let mut newer = self.selections.range((Excluded(newest), Unbounded));
        newer.any(|(_, (selection, _))| selection.position.is_none_or(is_polled))
    }

    /// Returns the selections whose pages a poll should bring: of the oldest, those that want them.
    pub(super) fn read_selections(
        &self,
        now: Instant,
    ) -> (Vec<SelectionId>, Vec<peer::ChangesRequest>) {
        let oldest = self.selections.iter().take(SELECTIONS_MAX);
        oldest
            .filter(|(_, (_, watches))| watches.iter().any(|id| self.outlets[id].wants_pages(now)))
            .map(|(id, (selection, _))| (*id, selection.to_request()))
            .unzip()
    }

    /// Keeps a page that came with a poll, and begins after the cursor's version.
    pub(super) fn attach(
        &mut self,
        selection: SelectionId,
        from: &peer::ShardCursor,
        page: peer::ChangesResponse,
        now: Instant,
    ) {
        let Some((Selection { position, .. }, _)) = self.selections.get(&selection) else { return };
        let (span, cursor) = (Span::new(from.start, from.end), Cursor::new(from.after, &[]));
        let span = match *position {
            Some(position) if span.answered(page.end).contains(position) => Span::at(position),
            _ => span,
        };
        if let Ok(page) = Page::decode(&Query { selection, span, cursor }, page) {
            self.pages.add(page, now);
        }
    }

    /// Marks the watches that a poll's answer concerns, and raises the frontier. Returns the arc
    /// that the answer covers. Call [`Registry::serve_marked`] after the poll's last arc.
    pub(super) fn book(
        &mut self,
        selections: Asked<'_>,
        asked: &peer::ShardCursor,
        answer: &peer::PolledShard,
    ) -> Span {
        let span = Span::new(asked.start, asked.end).answered(answer.end);
        let parts = self.frontier.within(span).map(|(part, seen)| (part, *seen));
        let parts: Vec<_> = parts.filter(|(_, seen)| *seen < answer.upto).collect();
        if parts.is_empty() {
            return span;
        }
        let has_gap = asked.after == 0 || parts.iter().any(|(_, seen)| *seen < asked.after);
        for (selection, (unchanged, target)) in self.changed(selections, answer, has_gap) {
            for id in &self.selections[&selection].1 {
                let outlet = self.outlets.get_mut(id).expect("a selection lists open watches");
                for (part, seen) in &parts {
                    if outlet.cursors.mark(*part, unchanged.max(*seen), target) {
                        self.marked.push(*id);
                    }
                }
            }
        }
        self.frontier.update(span, |_, seen| *seen = answer.upto.max(*seen));
        span
    }

    /// Requests the pages of the marked watches whose readers wait, so that each wakes only once it
    /// has a page. Returns the number of marked watches, and the new reads.
    pub(super) fn serve_marked(&mut self, ring: Ring<'_>) -> (usize, Vec<Read>) {
        let (mut marked, mut reads) = (std::mem::take(&mut self.marked), Vec::new());
        marked.sort_unstable();
        marked.dedup();
        for id in &marked {
            let Some(outlet) = self.outlets.get(id) else { continue };
            if outlet.is_awaited() {
                reads.extend(self.request_pages(*id, ring));
            } else {
                outlet.signal.wake.notify_one();
            }
        }
        (marked.len(), reads)
    }

    /// Returns the selections that may have changed, each with the versions above which and up to
    /// which it may have.
    fn changed(
        &self,
        Asked { keyspaces, newest }: Asked<'_>,
        answer: &peer::PolledShard,
        has_gap: bool,
    ) -> BTreeMap<SelectionId, (u64, u64)> {
        let mut changed = BTreeMap::new();
        for (id, watched) in &self.keyspaces {
            let is_asked = keyspaces.binary_search(id).is_ok() || Mutant::SkipsUnasked.enabled();
            if answer.skipped || has_gap || !is_asked {
                changed.extend(watched.selections.iter().map(|id| (*id, (0, answer.upto))));
            }
        }
        if !Mutant::SkipsUnasked.enabled() {
            let newer = self.selections.range((Excluded(newest), Unbounded));
            changed.extend(newer.map(|(id, _)| (*id, (0, answer.upto))));
        }
        for key in answer.keys.iter().filter(|key| key.version <= answer.upto) {
            let Some(watched) = self.keyspaces.get(&key.keyspace) else { continue };
            let below = key.version.saturating_sub(1);
            watched.ranges.containing(&key.key, |id| {
                let known = changed.entry(SelectionId(id)).or_insert((below, key.version));
                *known = (below.min(known.0), key.version.max(known.1));
            });
        }
        changed
    }

    /// Wakes the watches whose checks a finished round serves.
    pub(super) fn wake_checked(&self) {
        let served = self.outlets.values().filter(|outlet| outlet.checks.has_round(&self.rounds));
        served.for_each(|outlet| outlet.signal.wake.notify_one());
    }

    /// Does the work that depends on time or on the map. Returns how often quiet shards must fix a
    /// version.
    pub(super) fn tick(&mut self, map: &ShardMap, now: Instant) -> Duration {
        self.pages.evict(now);
        self.watchers.coalesce();
        let moved_up: Vec<_> = self.lines.values_mut().filter_map(|line| line.tick(now)).collect();
        moved_up.into_iter().for_each(|id| self.end_queueing(id));
        self.slow_shards.retain(|shard| map.shard(*shard).is_some());
        for (id, watched) in &mut self.keyspaces {
            let record = map.keyspace_by_id(KeyspaceId(*id));
            watched.is_changed = watched.record.as_ref() != record;
            if watched.is_changed {
                watched.record = record.cloned();
            }
        }
        let (frontier, mut ended) = ((&self.frontier, lowest(&self.frontier)), Vec::new());
        for (id, outlet) in &mut self.outlets {
            let watched = &self.keyspaces[&outlet.keyspace];
            if watched.record.as_ref().is_none_or(Keyspace::is_deleted) {
                // Even if nobody reads the watch: leaders skip polls of an unknown keyspace.
                let fault = Fault::new(Reason::UnknownKeyspace, "the watched keyspace was deleted");
                ended.push((*id, fault));
            } else if let Some(Err(fault)) = watched.record.as_ref().map(Keyspace::check_change_log)
            {
                // Likewise: its skipped polls would make the watches of other keyspaces read pages.
                ended.push((*id, fault));
            } else if watched.is_changed || map.role() == v1::ClusterRole::Retired {
                outlet.signal.wake.notify_one();
            }
            if let Err(fault) = outlet.tick(frontier, watched.interval(), &self.rounds, now) {
                ended.push((*id, fault));
            }
        }
        ended.into_iter().for_each(|(id, fault)| self.end(id, fault));
        self.keyspaces.values().map(WatchedKeyspace::interval).min().unwrap_or(QUIET_INTERVAL_MAX)
    }

    /// Returns the slowest watched arc of the frontier and its lag, unless there is no watch.
    pub(super) fn slowest(&self, now_ms: u64, now: Instant) -> Option<(Span, Duration)> {
        let watched = self.watchers.iter().filter_map(|(span, it)| Some((span, it.since?)));
        let lags = watched.flat_map(|(span, since)| {
            self.frontier.within(span).map(move |(part, version)| {
                let lag = Duration::from_millis(now_ms.saturating_sub(HybridTime(*version).ms()));
                // Until its first answer, an arc has no version or an old one.
                (part, lag.min(now.saturating_duration_since(since)))
            })
        });
        lags.max_by_key(|(_, lag)| *lag)
    }
}

/// The streams' side.
impl Registry {
    /// Adds a check to a watch. Returns whether the notifier must be woken for it.
    /// Its time to answer runs from `since`.
    pub(super) fn check(&mut self, id: WatchId, number: u64, since: Instant) -> bool {
        let outlet = self.outlets.get_mut(&id);
        outlet.is_some_and(|outlet| outlet.checks.add(number, &mut self.rounds, since))
    }

    /// Takes a watch's next response, if it has one, and requests the pages that it needs next.
    pub(super) fn take(&mut self, id: WatchId, ring: Ring<'_>, now: Instant) -> Taken {
        let Some(outlet) = self.outlets.get_mut(&id) else { return Taken::default() };
        let selection = outlet.selection;
        let is_alone = self.selections[&selection].1.len() == 1;
        let mut slices = Slices::default();
        for unread in outlet.cursors.unread(ring) {
            outlet.owed = outlet.owed.max(unread.target);
            let mut query = Query { selection, span: unread.span, cursor: unread.cursor };
            while query.cursor.version < unread.target {
                let Some((number, page)) = self.pages.find(&query) else { break };
                let Some(cursor) = slices.add(&page, &query.cursor) else { break };
                outlet.cursors.advance(page.span, &cursor);
                outlet.has_large_pages = page.memory_bytes() > SHARED_PAGE_BYTES_MAX;
                if is_alone && cursor == page.to {
                    self.pages.remove(number);
                }
                query = Query { selection, span: page.span, cursor };
            }
        }
        if let Some((line, last)) = self.lines.get_mut(&selection).zip(slices.last()) {
            line.record(id, last.entry.is_none(), now);
        }
        let response = outlet.respond(&slices, &self.frontier, &self.rounds, now);
        // The shard of an entity resolves its changes without the others.
        if !outlet.is_of_entity {
            self.owed = self.owed.max(outlet.owed);
        }
        let response = response.map(|response| (response, slices));
        Taken { response, reads: self.request_pages(id, ring) }
    }

    /// Joins the reads under way that a watch needs, and returns those that are new.
    fn request_pages(&mut self, id: WatchId, ring: Ring<'_>) -> Vec<Read> {
        let outlet = &self.outlets[&id];
        let (mut recent_left, mut catch_up_left) = (RECENT_PAGES_MAX, CATCH_UP_PAGES_MAX);
        let mut reads = Vec::new();
        for unread in outlet.cursors.unread(ring) {
            let target = unread.target;
            let is_catching_up = HybridTime(target - unread.cursor.version).ms() > CATCH_UP_MS;
            if !self.slow_shards.contains(&unread.shard) {
                let left = if is_catching_up { &mut catch_up_left } else { &mut recent_left };
                let Some(rest) = left.checked_sub(1) else { continue };
                *left = rest;
            }
            let query =
                Query { selection: outlet.selection, span: unread.span, cursor: unread.cursor };
            if self.pages.find(&query).is_some() {
                outlet.signal.wake.notify_one();
            } else if let Some(waiting) = self.reads.get_mut(&query) {
                waiting.insert(id);
            } else {
                self.reads.insert(query.clone(), BTreeSet::from([id]));
                let selection = self.selections[&outlet.selection].0.clone();
                let is_shared = !outlet.has_large_pages;
                reads.push(Read { query, selection, target, is_catching_up, is_shared });
            }
        }
        reads
    }
}

/// The reads' side.
impl Registry {
    /// Returns whether different selections have reads under way.
    pub(super) fn has_different_reads(&self) -> bool {
        let mut selections = self.reads.keys().map(|query| query.selection);
        selections.next().zip(selections.next_back()).is_some_and(|(first, last)| first != last)
    }

    /// Forgets a read if no watch needs it any more. Returns whether it did.
    pub(super) fn abandon_if_unneeded(&mut self, query: &Query) -> bool {
        let is_needed =
            self.reads.get(query).into_iter().flatten().any(|id| self.waits(*id, query));
        if !is_needed {
            self.reads.remove(query);
        }
        !is_needed
    }

    /// Finishes a read. An error ends the watches that are still at its cursor.
    pub(super) fn finish(&mut self, query: &Query, result: Result<Page, Fault>, now: Instant) {
        let fault = match result {
            Ok(page) if self.selections.contains_key(&query.selection) => {
                self.pages.add(page, now);
                None
            }
            result => result.err(),
        };
        for id in self.reads.remove(query).unwrap_or_default() {
            if let Some(fault) = fault.as_ref().filter(|_| self.waits(id, query)) {
                self.end(id, fault.clone());
            } else if let Some(outlet) = self.outlets.get(&id) {
                outlet.signal.wake.notify_one();
            }
        }
    }

    fn waits(&self, id: WatchId, query: &Query) -> bool {
        let outlet = self.outlets.get(&id);
        outlet.is_some_and(|outlet| outlet.cursors.waits_at(query.span, &query.cursor))
    }
}

/// Fails if a node with this many watches may serve no more.
pub(super) fn check_count(watches: usize) -> Result<(), Fault> {
    if watches < WATCHES_MAX {
        return Ok(());
    }
    let message = format!("this node serves {WATCHES_MAX} watches already: try another node");
    let fault = Fault::new(Reason::Overloaded, message).with(metadata::LIMIT, "WATCHES_MAX");
    Err(fault.with_retry_after(FULL_RETRY))
}

fn cut_off_from(shard: ShardId) -> Fault {
    let message = format!(
        "this node reaches no leader of shard {shard}: resume the watch on another node, from its \
         last resolved version"
    );
    Fault::new(Reason::NoQuorum, message).with(metadata::SHARD, shard)
}

#[cfg(test)]
mod tests;

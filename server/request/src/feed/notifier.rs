//! Follows the changes of a node's watched keys in one ring, by one long poll to each node that
//! leads a shard with such keys. It is the only task and timer of the ring's idle watches. Each
//! ring has its own, so one that is cut off or locked holds back no other.
//!
//! A poll names the watched ranges, so a new range replaces it. The leader then answers the old
//! poll, and that answer counts: new watches must not starve the others on a slow link.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::{ChangesRequest, PollRequest, PollResponse, ShardCursor};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{NodeId, RingId, Shard, ShardId, ShardMap};
use coracle_raft::clock::HybridTime;
use futures_util::future::{AbortHandle, BoxFuture, abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use super::attached::AttachedPage;
use super::checks::ROUND_INTERVAL;
use super::cursors::{ArcMap, Span};
use super::pace;
use super::pages::SelectionId;
use super::peers::FeedPeers;
use super::ranges;
use super::reach::{Reach, is_miss};
use super::reads::Reads;
use super::registry::{Asked, Registry};
use crate::call::response::decode_error;

/// Period of the work that depends on time. A resolved version follows a change after three ticks.
const TICK: Duration = Duration::from_millis(250);
/// Minimum age of a poll that is replaced while its predecessor has no answer. A node before 0.5.0
/// keeps a replaced poll until its wait ends, so this limits how many it has.
const REPLACE_AGE: Duration = Duration::from_millis(250);
/// Wait of a poll, in milliseconds.
const WAIT_MS: u64 = 10_000;
/// Wait of a poll that asks for versions to be fixed. It ends once all are, so a shard that cannot
/// fix one delays the others by this much. Also the wait of a poll for a shard whose leader was
/// lost, since only an answer shows that it is back.
const FIXING_WAIT_MS: u64 = 250;
/// Time for which an arc is left out after an error, since errors end a poll immediately.
const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// Age of its version from which a shard counts as quiet: more than clocks differ.
const QUIET_MS: u64 = 1_000;
/// Lag from which the slowest shard is logged, and the time between such lines. Well above the lag
/// of a quiet shard.
const LAG_LOGGED: Duration = Duration::from_secs(20);
/// Time for a refresh of the map.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's watches of one ring, with their reads.
#[derive(Clone)]
pub(super) struct WatchedRing {
    pub(super) id: RingId,
    pub(super) registry: Arc<Mutex<Registry>>,
    pub(super) reads: Arc<Reads>,
    /// Notified for a new watch or check.
    pub(super) wake: Arc<Notify>,
}

/// Runs a ring's notifier until it has no watch left.
pub(super) async fn run(peers: Arc<FeedPeers>, ring: WatchedRing) {
    let WatchedRing { id, registry, reads, wake } = ring;
    Notifier::new(peers, id, registry, reads).follow(&wake).await;
}

/// The notifier's state from a ring's first watch to its last.
struct Notifier {
    peers: Arc<FeedPeers>,
    ring: RingId,
    registry: Arc<Mutex<Registry>>,
    reads: Arc<Reads>,
    events: FuturesUnordered<BoxFuture<'static, Event>>,
    polls: BTreeMap<NodeId, LastPoll>,
    /// The polled nodes that ignore ranges.
    unfiltered: BTreeSet<NodeId>,
    leaders: BTreeMap<ShardId, Leader>,
    /// Until when arcs are left out of polls.
    paused: ArcMap<Option<Instant>>,
    reach: Reach,
    is_refreshing: bool,
    /// The version that quiet shards must reach.
    fix_below: u64,
    /// The version owed to watches at the last tick. Busy shards pass it by the next one, and so
    /// need not fix it.
    owed: u64,
    quiet_fixed_at: Option<Instant>,
    logged_at: Option<Instant>,
}

enum Event {
    Polled(Box<Polled>),
    /// A poll of a round got no answer in time.
    Unconfirmed,
    Replaced,
    Refreshed,
    /// A probe has ended, and says whether another node reaches the shard's leader.
    Probed(ShardId, bool),
}

/// A poll that has ended.
struct Polled {
    node: NodeId,
    request: Arc<PollRequest>,
    /// See [`Asked::newest`].
    newest: SelectionId,
    /// The selections whose pages it asked for.
    selections: Vec<SelectionId>,
    result: Result<(PollResponse, Vec<AttachedPage>), Fault>,
}

struct LastPoll {
    sent_at: Instant,
    /// Minimum time from `sent_at` to the next poll, once it has ended.
    interval: Duration,
    /// `None` once it has ended.
    running: Option<Running>,
    /// The oldest replaced poll, until that has ended.
    replaced: Option<Running>,
}

struct Running {
    request: Arc<PollRequest>,
    /// The poll asks for the keys of all selections up to this one.
    newest: SelectionId,
    abort: AbortHandle,
}

struct Leader {
    /// The leader according to this node's groups and map, at the last tick.
    guess: Option<NodeId>,
    /// The node to ask: the guess, or another one after an error.
    node: Option<NodeId>,
}

impl Notifier {
    fn new(
        peers: Arc<FeedPeers>,
        ring: RingId,
        registry: Arc<Mutex<Registry>>,
        reads: Arc<Reads>,
    ) -> Notifier {
        // Ten leases.
        let reach = Reach::new(peers.router().timing().stretch(Duration::ZERO, 60));
        Notifier {
            peers,
            ring,
            registry,
            reads,
            events: FuturesUnordered::new(),
            polls: BTreeMap::new(),
            unfiltered: BTreeSet::new(),
            leaders: BTreeMap::new(),
            paused: ArcMap::default(),
            reach,
            is_refreshing: false,
            fix_below: 0,
            owed: 0,
            quiet_fixed_at: None,
            logged_at: None,
        }
    }

    /// Polls until no watch is left.
    async fn follow(mut self, wake: &Notify) {
        let mut tick_at = Instant::now();
        while !self.registry.lock().reset_if_empty() {
            let map = self.peers.router().current_map().expect("a node with watches has a map");
            let now = Instant::now();
            if now >= tick_at {
                self.tick(&map, now);
                self.check_reach(&map, now);
                tick_at = now + TICK;
            }
            let resume_at = self.resume_arcs(now);
            let requests = self.plan(&map);
            let round_at = self.start_round(&requests, now);
            let polls = requests.into_iter().filter_map(|(node, it)| self.poll(node, it, now));
            let wake_at = polls.chain(resume_at).chain(round_at).fold(tick_at, Ord::min);
            let event = tokio::select! {
                biased;
                Some(event) = self.events.next() => Some(event),
                () = wake.notified() => None,
                () = sleep_until(wake_at) => None,
            };
            match event {
                Some(Event::Polled(polled)) => self.receive(*polled),
                Some(Event::Unconfirmed) => self.end_round_poll(),
                Some(Event::Refreshed) => self.is_refreshing = false,
                Some(Event::Probed(shard, has_leader)) => {
                    self.reach.end_probe(shard, has_leader, Instant::now());
                }
                Some(Event::Replaced) | None => {}
            }
        }
    }

    fn tick(&mut self, map: &ShardMap, now: Instant) {
        let now_ms = self.peers.router().now_ms();
        let (interval, owed, slowest) = {
            let mut registry = self.registry.lock();
            // Read under the lock, or the keyspace of a new watch could be missing, as if deleted.
            let newest = self.peers.router().map().current();
            let map = newest.as_deref().unwrap_or(map);
            (registry.tick(map, now), registry.owed, registry.slowest(now_ms, now))
        };
        self.fix_below = self.fix_below.max(std::mem::replace(&mut self.owed, owed));
        if self.quiet_fixed_at.is_none_or(|at| now >= at + interval) {
            self.quiet_fixed_at = Some(now);
            // If the clock is out of bounds, it gives no version, and all shards count as quiet.
            let newest_ms = HybridTime(self.peers.router().newest_version()).ms();
            let quiet = HybridTime::at_ms(newest_ms.saturating_sub(QUIET_MS)).0;
            self.fix_below = self.fix_below.max(if newest_ms > 0 { quiet } else { self.highest() });
        }
        self.leaders.retain(|shard, leader| {
            let is_known = map.shard(*shard).is_some() && leader.node.is_some();
            is_known && self.peers.leader_of(*shard, None) == leader.guess
        });
        if let Some((span, lag)) = slowest.filter(|(_, lag)| *lag >= LAG_LOGGED)
            && self.logged_at.is_none_or(|at| now >= at + LAG_LOGGED)
        {
            self.logged_at = Some(now);
            let shard = map.ring(self.ring).locate(Position(span.first)).id;
            tracing::warn!(%shard, ?lag, "a shard holds back the resolved versions of watches");
        }
    }

    /// Probes a shard whose leader is lost, and ends the watches if another node may do better.
    fn check_reach(&mut self, map: &ShardMap, now: Instant) {
        let polled: BTreeSet<ShardId> = self.polled_shards(map).iter().map(|it| it.id).collect();
        self.reach.retain(|shard| polled.contains(&shard));
        if let Some(shard) = self.reach.start_probe(now).and_then(|shard| map.shard(shard)) {
            self.events.push(Box::pin(probe(self.peers.clone(), shard.clone())));
        }
        let mut registry = self.registry.lock();
        registry.review_cut_off(|shard| self.reach.is_lost(shard), now);
        if let Some(shard) = self.reach.cut_off_from(map.ring(self.ring).shards().len(), now)
            && registry.cut_off(shard, now)
        {
            tracing::warn!(%shard, "this node reaches no leader of a shard: ending its watches");
        }
    }

    /// Returns a version that no shard is known to have reached.
    fn highest(&self) -> u64 {
        let registry = self.registry.lock();
        registry.frontier.iter().map(|(_, version)| *version).max().unwrap_or(0) + 1
    }

    /// Ends the pauses that are over. Returns the end of the next one.
    fn resume_arcs(&mut self, now: Instant) -> Option<Instant> {
        self.paused.update(Span::RING, |_, until| *until = until.filter(|until| *until > now));
        self.paused.coalesce();
        self.paused.iter().filter_map(|(_, until)| *until).min()
    }

    /// Returns the shards to poll: the watched ones, or all in two cases. Once a watched shard is
    /// lost, only the others show whether this node is cut off. And a node that ignores ranges is
    /// slow to take a new poll, so it must have the shard of any new watch already.
    fn polled_shards<'a>(&self, map: &'a ShardMap) -> Vec<&'a Shard> {
        let registry = self.registry.lock();
        let is_watched = |shard: &Shard| registry.is_watched(Span::of(shard));
        let needs_all = registry.is_cut_off()
            || self.reach.lost().filter_map(|id| map.shard(id)).any(is_watched)
            || !self.unfiltered.is_empty();
        map.ring(self.ring).shards().iter().filter(|shard| needs_all || is_watched(shard)).collect()
    }

    /// Returns the poll that each node should have, without its ranges. After a merge a shard has
    /// two cursors, until their versions are equal.
    fn plan(&mut self, map: &ShardMap) -> BTreeMap<NodeId, PollRequest> {
        let (frontier, keyspaces) = {
            let mut registry = self.registry.lock();
            registry.frontier.coalesce();
            (registry.frontier.clone(), registry.keyspace_ids())
        };
        let mut cursors: BTreeMap<NodeId, Vec<ShardCursor>> = BTreeMap::new();
        for shard in self.polled_shards(map) {
            let leader = self.leaders.entry(shard.id).or_insert_with(|| {
                let guess = self.peers.leader_of(shard.id, None);
                Leader { guess, node: guess }
            });
            let Some(node) = leader.node else {
                self.reach.miss(shard.id, Instant::now());
                continue;
            };
            let open = self.paused.within(Span::of(shard)).filter(|(_, until)| until.is_none());
            for (span, after) in open.flat_map(|(span, _)| frontier.within(span)) {
                let (start, end) = (span.first, span.end());
                let cursor = ShardCursor { shard: shard.id.0, start, end, after: *after };
                cursors.entry(node).or_default().push(cursor);
            }
        }
        self.unfiltered.retain(|node| cursors.contains_key(node));
        let fix_below = self.fix_below;
        let request = |cursors: Vec<ShardCursor>| {
            let is_urgent =
                |it: &ShardCursor| it.after < fix_below || self.reach.is_lost(ShardId(it.shard));
            let wait_ms = if cursors.iter().any(is_urgent) { FIXING_WAIT_MS } else { WAIT_MS };
            let keyspaces = keyspaces.clone();
            PollRequest { keyspaces, cursors, wait_ms, fix_below, ..Default::default() }
        };
        cursors.into_iter().map(|(node, cursors)| (node, request(cursors))).collect()
    }

    /// Sends a poll, unless a running one serves as well. Returns when to try again if it is early.
    fn poll(&mut self, node: NodeId, request: PollRequest, now: Instant) -> Option<Instant> {
        let (registry, mut replaced) = (self.registry.lock(), None);
        if let Some(last) = self.polls.get_mut(&node) {
            if let Some(running) = &mut last.running
                && covers(&running.request, &request)
                && !registry.has_newer(running.newest, &running.request.cursors)
            {
                running.newest = running.newest.max(registry.newest());
                return None;
            }
            let is_third = last.running.is_some() && last.replaced.is_some();
            let due_at = last.sent_at + if is_third { REPLACE_AGE } else { last.interval };
            if now < due_at {
                return Some(due_at);
            }
            // The older one stays, or on a slow link no poll would last until its answer.
            if let Some(newer) = last.running.take_if(|_| is_third) {
                newer.abort.abort();
            }
            replaced = last.running.take().or(last.replaced.take());
        }
        let (request, newest) = self.with_ranges(&registry, node, request);
        let selections = registry.read_selections(now);
        let answer = ask(self.peers.clone(), node, (request.clone(), newest), selections);
        let (answer, abort) = abortable(answer);
        self.events.push(Box::pin(async move { answer.await.unwrap_or(Event::Replaced) }));
        let (running, interval) = (Some(Running { request, newest, abort }), pace::INTERVAL_MAX);
        self.polls.insert(node, LastPoll { sent_at: now, interval, running, replaced });
        None
    }

    /// Adds the watched ranges to a poll. Also returns its [`Asked::newest`].
    fn with_ranges(
        &self,
        registry: &Registry,
        node: NodeId,
        request: PollRequest,
    ) -> (Arc<PollRequest>, SelectionId) {
        let (ranges, newest) = match registry.ranges(&request.cursors) {
            Some(ranges) if !self.unfiltered.contains(&node) => (ranges, registry.newest()),
            _ => (ranges::whole(&request.keyspaces), SelectionId(u64::MAX)),
        };
        (Arc::new(PollRequest { ranges: Some(ranges), ..request }), newest)
    }

    /// Starts a round if checks wait for one. Returns when to try again if it is early.
    fn start_round(
        &mut self,
        requests: &BTreeMap<NodeId, PollRequest>,
        now: Instant,
    ) -> Option<Instant> {
        let mut registry = self.registry.lock();
        let due_at = registry.rounds.due_at(now)?;
        if now < due_at {
            return Some(due_at);
        }
        registry.rounds.start(requests.len(), now);
        for (node, request) in requests {
            let request =
                PollRequest { wait_ms: 0, confirm: true, fix_below: 0, ..request.clone() };
            let request = self.with_ranges(&registry, *node, request);
            let answer = ask(self.peers.clone(), *node, request, Default::default());
            let answer = timeout(self.peers.router().timing().stretch(ROUND_INTERVAL, 3), answer);
            self.events.push(Box::pin(async move { answer.await.unwrap_or(Event::Unconfirmed) }));
        }
        None
    }

    fn receive(&mut self, polled: Polled) {
        let Polled { node, request, newest, selections, result } = polled;
        let watched = Asked { keyspaces: &request.keyspaces, newest };
        match &result {
            Ok((response, _)) if !response.is_filtered => self.unfiltered.insert(node),
            _ => self.unfiltered.remove(&node),
        };
        let result = result.map(|(response, pages)| {
            self.attach(&request, &selections, pages);
            response
        });
        for (index, asked) in request.cursors.iter().enumerate() {
            let span = Span::new(asked.start, asked.end);
            match result.as_ref().map(|response| &response.shards[index]) {
                Err(fault) => self.on_error(node, ShardId(asked.shard), span, fault),
                Ok(answer) if !answer.error.is_empty() => {
                    self.on_error(node, ShardId(asked.shard), span, &decode_error(&answer.error));
                }
                Ok(answer) => {
                    self.reach.hit(ShardId(asked.shard));
                    let mut registry = self.registry.lock();
                    let answered = registry.book(watched, asked, answer);
                    if request.confirm && !answer.unconfirmed {
                        registry.rounds.confirm(answered, answer.upto);
                    }
                    drop(registry);
                    if answered != span {
                        self.on_stale_route(Span { first: answered.end(), ..span });
                    }
                }
            }
        }
        let map = self.peers.router().current_map().expect("a node with watches has a map");
        let (watches, reads) = self.registry.lock().serve_marked(map.ring(self.ring));
        self.reads.start(reads);
        if request.confirm {
            self.end_round_poll();
        } else if let Some(last) = self.polls.get_mut(&node) {
            let is_this = |poll: &mut Running| Arc::ptr_eq(&poll.request, &request);
            last.replaced.take_if(is_this);
            if last.running.take_if(is_this).is_some()
                && let Ok(response) = &result
            {
                last.interval = pace::interval(response, watches);
            }
        }
    }

    /// Keeps the pages of an answer. They must be there before their watches are marked.
    fn attach(&self, request: &PollRequest, selections: &[SelectionId], pages: Vec<AttachedPage>) {
        for AttachedPage { cursor, selection, after, page } in pages {
            if let Some((asked, id)) = request.cursors.get(cursor).zip(selections.get(selection)) {
                let from = ShardCursor { after, ..*asked };
                self.registry.lock().attach(*id, &from, page, Instant::now());
            }
        }
    }

    fn end_round_poll(&mut self) {
        let mut registry = self.registry.lock();
        if registry.rounds.end_poll() {
            registry.wake_checked();
        }
    }

    /// Pauses an arc and chooses the next node to ask for it.
    fn on_error(&mut self, node: NodeId, shard: ShardId, span: Span, fault: &Fault) {
        if !is_miss(fault) {
            self.reach.hit(shard);
        }
        if fault.reason == Reason::StaleRoute {
            self.on_stale_route(span);
            return;
        }
        // The arc may have gone to another node since this poll was sent.
        if let Some(leader) = self.leaders.get_mut(&shard).filter(|it| it.node == Some(node)) {
            leader.node = self.peers.leader_of(shard, Some(node));
            self.pause(span);
            if is_miss(fault) {
                self.reach.miss(shard, Instant::now());
            }
        }
    }

    /// Pauses an arc that has gone to another shard, and refreshes the map.
    fn on_stale_route(&mut self, span: Span) {
        self.pause(span);
        if !std::mem::replace(&mut self.is_refreshing, true) {
            let router = self.peers.router().clone();
            self.events.push(Box::pin(async move {
                router.refresh(Instant::now() + router.timing().stretch(REFRESH_TIMEOUT, 2)).await;
                Event::Refreshed
            }));
        }
    }

    fn pause(&mut self, span: Span) {
        let end = Instant::now() + ERROR_PAUSE;
        self.paused.update(span, |_, until| *until = Some(end));
    }
}

async fn ask(
    peers: Arc<FeedPeers>,
    node: NodeId,
    (request, newest): (Arc<PollRequest>, SelectionId),
    (selections, wanted): (Vec<SelectionId>, Vec<ChangesRequest>),
) -> Event {
    let result = peers.poll_with_pages(node, PollRequest::clone(&request), wanted).await;
    Event::Polled(Box::new(Polled { node, request, newest, selections, result }))
}

/// Asks the shard's other voters whether they reach its leader.
async fn probe(peers: Arc<FeedPeers>, shard: Shard) -> Event {
    let span = Span::of(&shard);
    let cursor = ShardCursor { shard: shard.id.0, start: span.first, end: span.end(), after: 0 };
    let request = PollRequest { cursors: vec![cursor], confirm: true, ..Default::default() };
    let mut answers = FuturesUnordered::new();
    for voter in shard.voters() {
        if voter.node != peers.router().node() {
            answers.push(peers.poll(voter.node, request.clone()));
        }
    }
    while let Some(answer) = answers.next().await {
        if answer.is_ok_and(|answer| answer.shards.iter().all(|it| it.error.is_empty())) {
            return Event::Probed(shard.id, true);
        }
    }
    Event::Probed(shard.id, false)
}

/// Returns whether a running poll has the arcs and keyspaces of `wanted`, and answers as soon.
fn covers(running: &PollRequest, wanted: &PollRequest) -> bool {
    let has_arc = |cursor: &ShardCursor| {
        let before = running.cursors.partition_point(|asked| asked.start <= cursor.start);
        running.cursors[..before].last().is_some_and(|asked| {
            asked.shard == cursor.shard && asked.end.wrapping_sub(1) >= cursor.end.wrapping_sub(1)
        })
    };
    running.wait_ms <= wanted.wait_ms
        && wanted.keyspaces.iter().all(|id| running.keyspaces.binary_search(id).is_ok())
        && wanted.cursors.iter().all(has_arc)
}

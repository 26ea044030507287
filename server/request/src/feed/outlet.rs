//! Holds the state of one watch, and decides when it gets a response and what that says.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_proto::feed::{ARC_AHEAD_MS, ARCS_MAX, RESOLVED_INTERVAL, UNREAD_MAX};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_raft::clock::HybridTime;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::checks::{Checks, Rounds};
use super::cursors::{ArcMap, Cursors, Frontier, Span};
use super::pages::{SelectionId, Slices};

/// Silence after which a watch gets a response in any case. It leaves time for the notifier's next
/// tick within [`RESOLVED_INTERVAL`].
const SILENCE_MAX: Duration = RESOLVED_INTERVAL.saturating_sub(Duration::from_millis(500));
/// Time after which a reader that asks for no response counts as stopped, and polls bring no pages
/// for it.
const READER_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The link from the registry to a watch's stream.
#[derive(Default)]
pub(super) struct Signal {
    /// Notified when the watch may have something to read or to send.
    pub(super) wake: Notify,
    /// Set before the watch leaves the registry with an error.
    pub(super) ended: OnceLock<Fault>,
}

/// The state of one watch. It holds no changes: cursors advance as the reader takes responses.
pub(super) struct Outlet {
    pub(super) selection: SelectionId,
    pub(super) keyspace: u32,
    pub(super) signal: Arc<Signal>,
    pub(super) cursors: Cursors,
    pub(super) checks: Checks,
    /// The version that the resolved version should soon reach, because the range has changed.
    pub(super) owed: u64,
    resolved: u64,
    /// The most arcs to list, so that a request with them and the arcs between them is valid.
    listed_max: usize,
    covers_ring: bool,
    /// Whether its keys are of one entity, and it has only that position.
    pub(super) is_of_entity: bool,
    /// Whether its last page was so large that it gains nothing from sharing the next read.
    pub(super) has_large_pages: bool,
    /// Whether it waits in a line, and is not marked.
    is_queued: bool,
    /// Whether to send a response even without news.
    is_due: bool,
    /// Whether a higher resolved version is worth a response of its own. Only a tick sets it, or
    /// such a response would precede every change.
    is_owed: bool,
    sent_at: Instant,
    /// [`Outlet::lowest_seen`] at the last response, or the resolved version if higher.
    sent_lowest: u64,
    /// Since when the reader has not asked for a response; `None` while it waits for one.
    unread_since: Option<Instant>,
}

impl Outlet {
    /// Returns the state of a watch that starts after `start`, and its first response. `position`
    /// is that of all its keys, if they have one.
    pub(super) fn new(
        selection: SelectionId,
        keyspace: u32,
        position: Option<u64>,
        is_queued: bool,
        start: &ArcMap<u64>,
        frontier: &Frontier,
        now: Instant,
    ) -> (Outlet, v1::WatchResponse) {
        let part = position.and_then(|position| start.within(Span::at(position)).next());
        let narrowed = part.map(|(span, version)| ArcMap::new(vec![(span, *version)]));
        let start = narrowed.as_ref().unwrap_or(start);
        let listed_max = ARCS_MAX.saturating_sub(start.iter().count()) / 2;
        let first = v1::WatchResponse { is_queued, ..progress(start, listed_max) };
        let outlet = Outlet {
            selection,
            keyspace,
            signal: Arc::default(),
            cursors: Cursors::new(start, frontier),
            checks: Checks::default(),
            owed: 0,
            resolved: first.resolved_version,
            listed_max,
            covers_ring: start.covers_ring(),
            is_of_entity: narrowed.is_some(),
            has_large_pages: false,
            is_queued,
            is_due: false,
            is_owed: false,
            sent_at: now,
            sent_lowest: first.resolved_version,
            unread_since: Some(now),
        };
        (outlet, first)
    }

    /// Tells the reader that its wait in a line is over.
    pub(super) fn end_queueing(&mut self) {
        (self.is_queued, self.is_due) = (false, true);
        self.signal.wake.notify_one();
    }

    /// Returns whether the reader waits for a response.
    pub(super) fn is_awaited(&self) -> bool {
        self.unread_since.is_none()
    }

    /// Returns whether polls should bring pages: the watch has all arcs of its keys, and so can use
    /// every page, and its reader waits for a response or has just taken one.
    pub(super) fn wants_pages(&self, now: Instant) -> bool {
        (self.covers_ring || self.is_of_entity)
            && self.unread_since.is_none_or(|since| now < since + READER_PAUSE_MAX)
    }

    /// Returns the frontier's lowest version on the watched arcs. On others it may stand still.
    fn lowest_seen(&self, frontier: &Frontier) -> u64 {
        let parts = self.cursors.spans().flat_map(|span| frontier.within(span));
        parts.map(|(_, seen)| *seen).min().unwrap_or(0)
    }

    /// Returns the response that carries `slices`, without its changes, if there is a reason to
    /// send one. The cursors must have advanced past the slices.
    pub(super) fn respond(
        &mut self,
        slices: &Slices,
        frontier: &Frontier,
        rounds: &Rounds,
        now: Instant,
    ) -> Option<v1::WatchResponse> {
        self.unread_since = None;
        self.owed = self.owed.max(slices.newest);
        let (must_send, is_owed) = (self.is_due || !slices.is_empty(), self.is_owed);
        if !(must_send || is_owed || self.checks.has_round(rounds)) {
            return None;
        }
        let complete = self.cursors.complete(frontier);
        let answer = self.checks.answer(rounds, &complete, now);
        if !(must_send || answer.is_some() || (is_owed && lowest(&complete) > self.resolved)) {
            return None;
        }
        let mut response = progress(&complete, self.listed_max);
        (response.checked, response.unchecked) = answer.unwrap_or_default();
        response.is_queued = self.is_queued;
        self.cursors.compact(frontier);
        self.resolved = response.resolved_version;
        self.sent_lowest = self.resolved.max(self.lowest_seen(frontier));
        (self.is_due, self.is_owed) = (false, false);
        (self.sent_at, self.unread_since) = (now, Some(now));
        Some(response)
    }

    /// Wakes the stream if time has given it work. `lowest` is the frontier's lowest version, which
    /// rises once per `interval` on quiet shards. Fails if the reader has stopped.
    pub(super) fn tick(
        &mut self,
        (frontier, lowest): (&Frontier, u64),
        interval: Duration,
        rounds: &Rounds,
        now: Instant,
    ) -> Result<(), Fault> {
        if self.unread_since.is_some_and(|since| now >= since + UNREAD_MAX) {
            let message = format!(
                "the watch was not read for {} s: resume it from its last resolved version",
                UNREAD_MAX.as_secs()
            );
            return Err(Fault::new(Reason::Overloaded, message));
        }
        let lowest = if self.covers_ring { lowest } else { self.lowest_seen(frontier) };
        // Less than an interval, so that each rise is passed on as soon as it is complete.
        let risen = Duration::from_millis(HybridTime(lowest.saturating_sub(self.sent_lowest)).ms());
        self.is_due |= risen >= interval * 3 / 4 || now >= self.sent_at + SILENCE_MAX;
        if self.is_due {
            self.unread_since.get_or_insert(now);
        }
        self.is_owed = self.owed > self.resolved;
        let waits = self.is_owed || self.checks.has_round(rounds);
        if self.is_due || waits || self.cursors.is_behind() {
            self.signal.wake.notify_one();
        }
        Ok(())
    }
}

/// Returns the lowest version of any arc.
pub(super) fn lowest(versions: &ArcMap<u64>) -> u64 {
    versions.iter().map(|(_, version)| *version).min().unwrap_or(0)
}

/// Returns a response with the resolved version and the arcs that are well ahead of it.
fn progress(complete: &ArcMap<u64>, listed_max: usize) -> v1::WatchResponse {
    let resolved_version = lowest(complete);
    let listed_from = resolved_version.saturating_add(HybridTime::at_ms(ARC_AHEAD_MS).0);
    let ahead = complete.iter().filter(|(_, version)| **version >= listed_from);
    let arcs = ahead.take(listed_max).map(|(span, version)| span.at_version(*version)).collect();
    v1::WatchResponse { resolved_version, arcs, ..Default::default() }
}

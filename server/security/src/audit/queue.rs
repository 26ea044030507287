//! Holds audit events until they are written, and counts equal refusals.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::event::{Entry, Event, Kind};

/// Most queued lines: what a slow disk may delay. Further events are lost.
pub(super) const LINES_MAX: usize = 8_192;

/// Most memory of queued lines. The writer holds at most as much again.
pub(super) const BYTES_MAX: usize = 16 << 20;

/// Time for which refusals wait for equal ones.
pub(super) const WINDOW: Duration = Duration::from_secs(1);

/// Most distinct refusals that wait, about 15 MiB at their largest. Others get a line each.
pub(super) const REFUSALS_MAX: usize = 1_024;

/// What became of a pushed entry.
pub(super) enum Pushed {
    /// It is the first in the queue or the window, so the writer needs a wakeup.
    First,
    /// It joined others.
    Added,
    /// There is no room.
    Dropped,
}

/// The events that wait for the writer.
#[derive(Default)]
pub(super) struct Queue {
    entries: Vec<Entry>,
    /// Sum of [`Entry::bytes`] over `entries`.
    bytes: usize,
    refusals: BTreeMap<Event, Occurrences>,
    /// When `refusals` are due. `None` exactly if there are none.
    window_end: Option<Instant>,
    closed: bool,
}

/// The fields of an [`Entry`] in which equal refusals may differ.
struct Occurrences {
    port: Option<u16>,
    at_ms: u64,
    count: u64,
}

impl Queue {
    /// Adds an entry if there is room for its kind.
    pub(super) fn push(&mut self, entry: Entry) -> Pushed {
        if self.closed {
            return Pushed::Dropped;
        }
        if matches!(entry.event.kind, Kind::Refusal | Kind::WouldRefuse) {
            if let Some(equal) = self.refusals.get_mut(&entry.event) {
                equal.count += entry.count;
                return Pushed::Added;
            }
            if self.refusals.len() < REFUSALS_MAX {
                let Entry { event, port, at_ms, count } = entry;
                self.refusals.insert(event, Occurrences { port, at_ms, count });
                if self.window_end.is_some() {
                    return Pushed::Added;
                }
                self.window_end = Some(Instant::now() + WINDOW);
                return Pushed::First;
            }
        }
        let (quarters, bytes) = (quarters(entry.event.kind), self.bytes + entry.bytes());
        if self.entries.len() >= LINES_MAX / 4 * quarters || bytes > BYTES_MAX / 4 * quarters {
            return Pushed::Dropped;
        }
        self.bytes = bytes;
        self.entries.push(entry);
        if self.entries.len() == 1 { Pushed::First } else { Pushed::Added }
    }

    /// Returns when the waiting refusals are due.
    pub(super) fn window_end(&self) -> Option<Instant> {
        self.window_end
    }

    /// Removes the queued entries, and the refusals if they are due.
    pub(super) fn take(&mut self, now: Instant) -> Vec<Entry> {
        if self.window_end.is_some_and(|end| end <= now) {
            self.end_window();
        }
        self.bytes = 0;
        std::mem::take(&mut self.entries)
    }

    /// Removes everything, and drops all later entries.
    pub(super) fn close(&mut self) -> Vec<Entry> {
        self.closed = true;
        self.end_window();
        self.take(Instant::now())
    }

    fn end_window(&mut self) {
        self.window_end = None;
        let start = self.entries.len();
        for (event, Occurrences { port, at_ms, count }) in std::mem::take(&mut self.refusals) {
            self.entries.push(Entry { event, port, at_ms, count });
        }
        self.entries[start..].sort_by_key(|entry| entry.at_ms);
    }
}

/// Returns up to how many quarters a kind may fill the queue, so that a flood of one kind leaves
/// room for the more important ones.
fn quarters(kind: Kind) -> usize {
    match kind {
        Kind::Data => 2,
        Kind::Refusal | Kind::WouldRefuse => 3,
        Kind::Admin => 4,
    }
}

//! Evaluates failpoints for simulated nodes, and counts how often each was reached and triggered.
//! `nemesis` arms them, and `exec` kills nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_storage::Point;
use coracle_storage::point::Course;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::situation::Sightings;

/// A one-shot failpoint trigger.
#[derive(Clone, Debug)]
pub struct Order {
    /// Fires at the first of these failpoints that is reached.
    pub points: BTreeSet<Point>,
    /// The target machine; `None` for any.
    pub node: Option<usize>,
    /// Number of hits to skip before firing.
    pub skips: u64,
    /// The action to take.
    pub course: Course,
}

/// How often each failpoint was reached and triggered.
pub type Tally = BTreeMap<Point, [u64; 2]>;

/// The failpoints of all nodes of a cluster. Clones share them.
#[derive(Clone, Default)]
pub struct Points {
    state: Arc<Mutex<State>>,
    /// Situation coverage, notified of every failpoint.
    pub sightings: Sightings,
}

#[derive(Default)]
struct State {
    tally: Tally,
    order: Option<Order>,
    /// A delay for the next node that reaches one of these failpoints.
    hold: Option<(Vec<Point>, Duration)>,
    taken: Option<(usize, Point)>,
    /// Machines that got an injected error since their last boot.
    refused: BTreeSet<usize>,
    /// Machines whose disk is full; survives restarts.
    full: BTreeSet<usize>,
    /// When each failpoint was last reached.
    passed: BTreeMap<Point, Instant>,
}

impl Points {
    /// Records that a node reached a failpoint, and returns the action to take.
    pub(super) fn course(&self, node: usize, point: Point, of: u64) -> Course {
        self.sightings.passed(node, point, of);
        let mut state = self.state.lock();
        state.tally.entry(point).or_default()[0] += 1;
        state.passed.insert(point, Instant::now());
        if let Some((_, lasts)) = state.hold.take_if(|(points, _)| points.contains(&point)) {
            return Course::Wait(lasts);
        }
        let is_meant = |order: &&mut Order| {
            order.points.contains(&point) && order.node.is_none_or(|only| only == node)
        };
        let Some(order) = state.order.as_mut().filter(is_meant) else {
            return Course::GoOn;
        };
        if order.skips > 0 {
            order.skips -= 1;
            return Course::GoOn;
        }
        let course = order.course;
        state.order = None;
        state.taken = Some((node, point));
        state.tally.entry(point).or_default()[1] += 1;
        if course == Course::Fail {
            state.refused.insert(node);
        }
        course
    }

    /// Returns when a failpoint was last reached.
    pub fn last_pass(&self, point: Point) -> Option<Instant> {
        self.state.lock().passed.get(&point).copied()
    }

    /// Delays the next node that reaches one of these failpoints, independently of the trigger. An
    /// empty list cancels the delay.
    pub fn hold(&self, points: &[Point], lasts: Duration) {
        self.state.lock().hold = Some((points.to_vec(), lasts));
    }

    /// Arms a trigger, replacing the previous one.
    pub fn order(&self, order: Order) {
        let mut state = self.state.lock();
        (state.order, state.taken) = (Some(order), None);
    }

    /// Returns the machine and failpoint at which the last trigger fired.
    pub fn taken(&self) -> Option<(usize, Point)> {
        self.state.lock().taken
    }

    /// Disarms the trigger.
    pub fn withdraw(&self) {
        self.state.lock().order = None;
    }

    /// Marks a machine's disk as full or not. The machine still counts as having had injected
    /// errors afterwards.
    pub fn fill(&self, node: usize, is_full: bool) {
        let mut state = self.state.lock();
        let was_full = match is_full {
            true => !state.full.insert(node),
            false => state.full.remove(&node),
        };
        if is_full || was_full {
            state.refused.insert(node);
        }
    }

    /// Returns whether a node got an injected error, which may stop it.
    pub fn was_refused(&self, node: usize) -> bool {
        let state = self.state.lock();
        state.refused.contains(&node) || state.full.contains(&node)
    }

    /// Clears a machine's injected errors when it boots.
    pub(super) fn forget_refusals(&self, node: usize) {
        self.state.lock().refused.remove(&node);
    }

    /// Returns how often each failpoint was reached and triggered.
    pub fn tally(&self) -> Tally {
        self.state.lock().tally.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_carried_out_once_and_only_where_it_is_meant() {
        let points = Points::default();
        points.order(Order {
            points: [Point::LogSync, Point::VoteSave].into(),
            node: Some(1),
            skips: 1,
            course: Course::Fail,
        });
        assert_eq!(points.course(0, Point::LogSync, 0), Course::GoOn, "another node");
        assert_eq!(points.course(1, Point::Apply, 0), Course::GoOn, "another failpoint");
        assert_eq!(points.course(1, Point::LogSync, 0), Course::GoOn, "skipped");
        assert_eq!(points.course(1, Point::VoteSave, 0), Course::Fail);
        assert_eq!(points.course(1, Point::VoteSave, 0), Course::GoOn, "once");
        assert_eq!(points.taken(), Some((1, Point::VoteSave)));
        assert!(points.was_refused(1) && !points.was_refused(0));
        assert_eq!(points.tally()[&Point::VoteSave], [2, 1]);
        let lasts = Duration::from_millis(5);
        points.hold(&[Point::Split], lasts);
        assert_eq!(points.course(0, Point::Apply, 0), Course::GoOn);
        assert_eq!(points.course(0, Point::Split, 0), Course::Wait(lasts));
        assert_eq!(points.course(0, Point::Split, 0), Course::GoOn, "once");
    }
}

//! Triggers random failpoints (`coracle_storage::Point`), which kill a node, delay it, or fail its
//! next step.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_storage::Point;
use coracle_storage::point::Course;
use tokio::time::Instant;

use super::{Fault, Hand};
use crate::cluster::sim::points::Order;

/// Time after which a trigger that has not fired is disarmed.
const ORDER_LASTS: Duration = Duration::from_secs(2);
/// The same timeout for rare failpoints.
const RARE_ORDER_LASTS: Duration = Duration::from_secs(8);

/// Failpoints that nodes reach constantly. The others need a cluster operation or a fault.
const COMMON: [Point; 12] = [
    Point::LogWrite,
    Point::LogSync,
    Point::LogSynced,
    Point::VoteSave,
    Point::VoteSaved,
    Point::EntriesQueued,
    Point::EntriesFlushed,
    Point::ReadAsked,
    Point::ReadChecked,
    Point::Apply,
    Point::Applied,
    Point::Flush,
];

/// Rare failpoints at which a crash leaves the state half replaced.
const RARE: [Point; 6] = [
    Point::SnapshotBegun,
    Point::SnapshotSwap,
    Point::NeighbourFound,
    Point::ForeignDropped,
    Point::NeighbourIngested,
    Point::NeighbourAbsorbed,
];

impl Hand<'_> {
    /// Triggers failpoints until `end`.
    pub(super) async fn cut_short(&self, end: Instant) {
        if !self.mix.has(Fault::Points) {
            return;
        }
        while self.pause(100, 1_500, end).await {
            let (order, lasts) = match self.one_in(6) {
                true => (self.draw_rare_order(), RARE_ORDER_LASTS),
                false => (self.draw_order(), ORDER_LASTS),
            };
            let course = order.course;
            self.cluster.points.order(order);
            let until = end.min(Instant::now() + lasts);
            while self.cluster.points.taken().is_none() && Instant::now() < until {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            self.cluster.points.withdraw();
            if let Some((at, point)) = self.cluster.points.taken() {
                let name = point.name();
                self.trace.event(format_args!("n{} hits failpoint {name}: {course:?}", at + 1));
                self.note("failpoint triggered");
            }
        }
    }

    fn draw_rare_order(&self) -> Order {
        let point = RARE[self.below(RARE.len() as u64) as usize];
        Order { points: [point].into(), node: None, skips: 0, course: Course::End }
    }

    /// Draws a trigger for one common failpoint, or for the first reached of several uncommon ones.
    fn draw_order(&self) -> Order {
        let of = |points: &[Point]| points[self.below(points.len() as u64) as usize];
        let (points, skips): (BTreeSet<Point>, u64) = if self.one_in(3) {
            ([of(&COMMON)].into(), self.below(20))
        } else {
            let others = Point::ALL.iter().copied().filter(|point| !COMMON.contains(point));
            let others: Vec<Point> = others.collect();
            ((0..others.len() / 2).map(|_| of(&others)).collect(), self.below(3))
        };
        let course = match self.below(5) {
            0 => Course::Wait(Duration::from_millis(1 + self.below(1_500))),
            1 => Course::Fail,
            _ => Course::End,
        };
        let points = match course {
            Course::Fail => {
                let fallible = Point::ALL.iter().copied().filter(|point| point.can_fail());
                [of(&fallible.collect::<Vec<_>>())].into()
            }
            _ => points,
        };
        Order { points, node: None, skips, course }
    }
}

//! Triggers random failpoints (`coracle_storage::Failpoint`), which kill a node, delay it, or fail
//! its next step.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_storage::Failpoint;
use coracle_storage::failpoint::FailAction;
use tokio::time::Instant;

use super::{Fault, Injector};
use crate::cluster::sim::failpoints::Trigger;

/// Time after which a trigger that has not fired is disarmed.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same timeout for rare failpoints.
const RARE_TRIGGER_TIMEOUT: Duration = Duration::from_secs(8);

/// Failpoints that nodes reach constantly. The others need a cluster operation or a fault.
const COMMON: [Failpoint; 12] = [
    Failpoint::LogWrite,
    Failpoint::LogSync,
    Failpoint::LogSynced,
    Failpoint::VoteSave,
    Failpoint::VoteSaved,
    Failpoint::EntriesQueued,
    Failpoint::EntriesFlushed,
    Failpoint::ReadAsked,
    Failpoint::ReadChecked,
    Failpoint::Apply,
    Failpoint::Applied,
    Failpoint::Flush,
];

/// Rare failpoints at which a crash leaves the state half replaced.
const RARE: [Failpoint; 6] = [
    Failpoint::SnapshotBegun,
    Failpoint::SnapshotSwap,
    Failpoint::NeighbourFound,
    Failpoint::ForeignDropped,
    Failpoint::NeighbourIngested,
    Failpoint::NeighbourAbsorbed,
];

impl Injector<'_> {
    /// Triggers failpoints until `end`.
    pub(super) async fn trigger_failpoints(&self, end: Instant) {
        if !self.mix.has(Fault::Points) {
            return;
        }
        while self.pause(100, 1_500, end).await {
            let (trigger, lasts) = match self.one_in(6) {
                true => (self.draw_rare_trigger(), RARE_TRIGGER_TIMEOUT),
                false => (self.draw_trigger(), TRIGGER_TIMEOUT),
            };
            let action = trigger.action;
            self.cluster.points.trigger(trigger);
            let until = end.min(Instant::now() + lasts);
            while self.cluster.points.fired().is_none() && Instant::now() < until {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            self.cluster.points.disarm();
            if let Some((at, point)) = self.cluster.points.fired() {
                let name = point.name();
                self.trace.event(format_args!("n{} hits failpoint {name}: {action:?}", at + 1));
                self.count("failpoint triggered");
            }
        }
    }

    fn draw_rare_trigger(&self) -> Trigger {
        let point = RARE[self.below(RARE.len() as u64) as usize];
        Trigger { points: [point].into(), node: None, skips: 0, action: FailAction::End }
    }

    /// Draws a trigger for one common failpoint, or for the first reached of several uncommon ones.
    fn draw_trigger(&self) -> Trigger {
        let of = |points: &[Failpoint]| points[self.below(points.len() as u64) as usize];
        let (points, skips): (BTreeSet<Failpoint>, u64) = if self.one_in(3) {
            ([of(&COMMON)].into(), self.below(20))
        } else {
            let others = Failpoint::ALL.iter().copied().filter(|point| !COMMON.contains(point));
            let others: Vec<Failpoint> = others.collect();
            ((0..others.len() / 2).map(|_| of(&others)).collect(), self.below(3))
        };
        let action = match self.below(5) {
            0 => FailAction::Wait(Duration::from_millis(1 + self.below(1_500))),
            1 => FailAction::Fail,
            _ => FailAction::End,
        };
        let points = match action {
            FailAction::Fail => {
                let fallible = Failpoint::ALL.iter().copied().filter(|point| point.can_fail());
                [of(&fallible.collect::<Vec<_>>())].into()
            }
            _ => points,
        };
        Trigger { points, node: None, skips, action }
    }
}

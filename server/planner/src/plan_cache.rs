//! Keeps the latest plans of a large cluster, so that it is planned only when something changed.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_proto::limits::RINGS_MAX;
use coracle_proto::shard_map::Epoch;
use tokio::time::Instant;

use crate::placement::model::{ClusterView, Goal, NodeView, PlacementPlan, PlanSettings};

/// Plans kept for a ring. One run of the balancer makes two for repairs and one for balance.
const PLANS_MAX: usize = 3;
/// Time for which a balanced cluster is not planned again merely because sizes, loads or leaders
/// have changed, as they do with every report. Reported loads cover this long.
const BALANCED_FOR: Duration = Duration::from_secs(30);

/// What a plan depends on.
#[derive(Debug, PartialEq)]
pub(crate) struct PlanInputs {
    pub(crate) ring: u64,
    pub(crate) view: ClusterView,
    pub(crate) settings: PlanSettings,
    pub(crate) threshold: u64,
}

#[derive(Debug)]
struct Planned {
    inputs: PlanInputs,
    at: Instant,
    plan: PlacementPlan,
}

/// The latest plans, newest first. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct PlanCache(Arc<Mutex<VecDeque<Planned>>>);

impl PlanCache {
    /// Returns the kept plan for balance, if it is recent and has no moves. This needs no view of
    /// the shards, which takes milliseconds to build.
    pub(crate) fn still_balanced(
        &self,
        ring: u64,
        epoch: Epoch,
        nodes: &[NodeView],
        now: Instant,
    ) -> Option<PlacementPlan> {
        let plans = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut own = plans.iter().filter(|it| it.inputs.ring == ring);
        own.find(|it| it.is_still_balanced(epoch, nodes, now)).map(|it| it.plan.clone())
    }

    /// Returns a kept plan that fits `inputs`, or else the result of `plan`.
    pub(crate) fn get_or_plan(
        &self,
        inputs: PlanInputs,
        now: Instant,
        plan: impl FnOnce() -> PlacementPlan,
    ) -> PlacementPlan {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = lock().iter().find(|it| it.fits(&inputs, now)).map(|it| it.plan.clone());
        kept.unwrap_or_else(|| {
            let plan = plan();
            let mut plans = lock();
            let (ring, mut own) = (inputs.ring, 0);
            plans.push_front(Planned { inputs, at: now, plan: plan.clone() });
            plans.retain(|it| {
                own += usize::from(it.inputs.ring == ring);
                it.inputs.ring != ring || own <= PLANS_MAX
            });
            // Removed rings leave their plans behind.
            plans.truncate(PLANS_MAX * RINGS_MAX);
            plan
        })
    }
}

impl Planned {
    fn fits(&self, inputs: &PlanInputs, now: Instant) -> bool {
        let ClusterView { epoch, nodes, .. } = &inputs.view;
        let is_same = self.inputs.ring == inputs.ring && inputs.settings.goal == Goal::Balance;
        (is_same && self.is_still_balanced(*epoch, nodes, now)) || self.inputs == *inputs
    }

    fn is_still_balanced(&self, epoch: Epoch, nodes: &[NodeView], now: Instant) -> bool {
        let (old, role) = (&self.inputs, |node: &NodeView| (node.id, node.role));
        // Shards, replicas and the operator's settings change only with the epoch.
        old.settings.goal == Goal::Balance
            && now.duration_since(self.at) < BALANCED_FOR
            && old.view.epoch == epoch
            && old.view.nodes.iter().map(role).eq(nodes.iter().map(role))
            && self.plan.moves().next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::planning::{settings, view};
    use crate::observed::ObservedState;
    use crate::{placement, testing};

    #[test]
    fn a_plan_is_repeated_only_after_a_change() {
        let (cache, began) = (PlanCache::default(), Instant::now());
        let is_planned = |goal, (epoch, bytes), seconds| {
            let mut records = testing::records((0..3).map(testing::shard), 3);
            records.map.epoch = epoch;
            let observed = ObservedState { bytes: [(1, bytes)].into(), ..ObservedState::default() };
            let (now, settings) =
                (began + Duration::from_secs(seconds), settings(&records, 0, &observed, goal));
            let view = view(&records, 0, &observed, now, false);
            let inputs = PlanInputs {
                ring: 0,
                view: view.clone(),
                settings: settings.clone(),
                threshold: 0,
            };
            let mut is_planned = false;
            cache.get_or_plan(inputs, now, || {
                is_planned = true;
                placement::plan(&view, &settings)
            });
            is_planned
        };
        assert!(is_planned(Goal::Balance, (1, 10), 0));
        assert!(!is_planned(Goal::Balance, (1, 11), 29), "a size has changed, but only just");
        assert!(!is_planned(Goal::Balance, (1, 10), 99), "nothing has changed");
        assert!(is_planned(Goal::Balance, (1, 11), 99));
        assert!(is_planned(Goal::Balance, (2, 11), 99), "the map has changed");
        assert!(is_planned(Goal::Repair, (2, 11), 99));
        assert!(is_planned(Goal::Repair, (2, 12), 99), "a repair uses the latest sizes");
    }
}

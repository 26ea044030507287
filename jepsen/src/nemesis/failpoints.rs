//! Triggers random failpoints (`coracle_storage_env::Failpoint`), which kill a node, delay it, or fail
//! its next step.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_storage_env::Failpoint;
use coracle_storage_env::failpoint::FailAction;
use tokio::time::Instant;

use super::{COMMIT_FAILPOINTS, Fault, Injector};
use crate::cluster::failpoints::Trigger;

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
            if self.has_commits() && self.one_in(4) {
                self.run_commit_scene(end).await;
                continue;
            }
            let (trigger, timeout) = match self.one_in(6) {
                _ if self.has_commits() && !self.one_in(3) => {
                    (self.draw_commit_trigger(), TRIGGER_TIMEOUT)
                }
                true => (self.draw_rare_trigger(), RARE_TRIGGER_TIMEOUT),
                false => (self.draw_trigger(), TRIGGER_TIMEOUT),
            };
            let action = trigger.action;
            if let Some((at, failpoint)) =
                self.fire(trigger, end.min(Instant::now() + timeout)).await
            {
                let is_undecided =
                    matches!(failpoint, Failpoint::BatchBegun | Failpoint::BatchPrepared);
                if is_undecided && action != FailAction::End && self.mix.has(Fault::Handovers) {
                    self.overtake_coordinator(at).await;
                }
            }
        }
    }

    /// Arms a trigger until `deadline`. Returns the machine and failpoint at which it has fired.
    pub(super) async fn fire(
        &self,
        trigger: Trigger,
        deadline: Instant,
    ) -> Option<(usize, Failpoint)> {
        let (failpoints, action) = (&self.cluster.failpoints, trigger.action);
        failpoints.arm(trigger);
        while failpoints.fired().is_none() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        failpoints.disarm();
        let (at, failpoint) = failpoints.fired()?;
        let name = failpoint.name();
        self.trace.event(format_args!("n{} hits failpoint {name}: {action:?}", at + 1));
        self.count("failpoint triggered");
        Some((at, failpoint))
    }

    fn draw_rare_trigger(&self) -> Trigger {
        let failpoint = RARE[self.below(RARE.len() as u64) as usize];
        Trigger { failpoints: [failpoint].into(), node: None, skips: 0, action: FailAction::End }
    }

    /// Draws a trigger for one common failpoint, or for the first reached of several uncommon ones.
    fn draw_trigger(&self) -> Trigger {
        let pick =
            |failpoints: &[Failpoint]| failpoints[self.below(failpoints.len() as u64) as usize];
        let (failpoints, skips): (BTreeSet<Failpoint>, u64) = if self.one_in(3) {
            ([pick(&COMMON)].into(), self.below(20))
        } else {
            let others =
                Failpoint::ALL.iter().copied().filter(|failpoint| !COMMON.contains(failpoint));
            let others: Vec<Failpoint> =
                others.filter(|it| !COMMIT_FAILPOINTS.contains(it)).collect();
            ((0..others.len() / 2).map(|_| pick(&others)).collect(), self.below(3))
        };
        let action = match self.below(5) {
            0 => FailAction::Wait(Duration::from_millis(1 + self.below(1_500))),
            1 => FailAction::Fail,
            _ => FailAction::End,
        };
        let failpoints = match action {
            FailAction::Fail => {
                let fallible =
                    Failpoint::ALL.iter().copied().filter(|failpoint| failpoint.can_fail());
                [pick(&fallible.collect::<Vec<_>>())].into()
            }
            _ => failpoints,
        };
        Trigger { failpoints, node: None, skips, action }
    }
}

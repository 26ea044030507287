//! Evaluates failpoints for simulated nodes, and counts how often each was reached and triggered.
//! `nemesis` arms them, and `exec` kills nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_jepsen_check::situation::Coverage;
use coracle_storage_env::Failpoint;
use coracle_storage_env::failpoint::FailAction;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A one-shot failpoint trigger.
#[derive(Clone, Debug)]
pub struct Trigger {
    /// Fires at the first of these failpoints that is reached.
    pub failpoints: BTreeSet<Failpoint>,
    /// The target machine; `None` for any.
    pub node: Option<usize>,
    /// Number of hits to skip before firing.
    pub skips: u64,
    /// The action to take.
    pub action: FailAction,
}

/// How often each failpoint was reached and triggered.
pub type HitCounts = BTreeMap<Failpoint, [u64; 2]>;

/// The failpoints of all nodes of a cluster. Clones share them.
#[derive(Clone, Default)]
pub struct Failpoints {
    state: Arc<Mutex<FailpointState>>,
    /// Situation coverage, notified of every failpoint.
    pub coverage: Coverage,
}

#[derive(Default)]
struct FailpointState {
    hit_counts: HitCounts,
    trigger: Option<Trigger>,
    /// A delay for the next node that reaches one of these failpoints.
    delay: Option<(Vec<Failpoint>, Duration)>,
    /// A failpoint at which all nodes wait until this time.
    hold: Option<(Failpoint, Instant)>,
    fired: Option<(usize, Failpoint)>,
    /// Machines that got an injected error since their last boot.
    injected_errors: BTreeSet<usize>,
    /// Machines whose disk is full; survives restarts.
    full_disks: BTreeSet<usize>,
    /// When each failpoint was last reached.
    last_hit: BTreeMap<Failpoint, Instant>,
}

impl Failpoints {
    /// Records that a node reached a failpoint, and returns the action to take.
    pub(super) fn evaluate(&self, node: usize, failpoint: Failpoint, subject: u64) -> FailAction {
        self.coverage.record_hit(node, failpoint, subject);
        let mut state = self.state.lock();
        state.hit_counts.entry(failpoint).or_default()[0] += 1;
        state.last_hit.insert(failpoint, Instant::now());
        if let Some((_, duration)) =
            state.delay.take_if(|(failpoints, _)| failpoints.contains(&failpoint))
        {
            return FailAction::Wait(duration);
        }
        if let Some((_, until)) = state.hold.filter(|(held, _)| *held == failpoint)
            && until > Instant::now()
        {
            return FailAction::Wait(until - Instant::now());
        }
        let applies = |trigger: &&mut Trigger| {
            trigger.failpoints.contains(&failpoint) && trigger.node.is_none_or(|only| only == node)
        };
        let Some(trigger) = state.trigger.as_mut().filter(applies) else {
            return FailAction::GoOn;
        };
        if trigger.skips > 0 {
            trigger.skips -= 1;
            return FailAction::GoOn;
        }
        let action = trigger.action;
        state.trigger = None;
        state.fired = Some((node, failpoint));
        state.hit_counts.entry(failpoint).or_default()[1] += 1;
        if action == FailAction::Fail {
            state.injected_errors.insert(node);
        }
        action
    }

    /// Returns when a failpoint was last reached.
    pub fn last_hit(&self, failpoint: Failpoint) -> Option<Instant> {
        self.state.lock().last_hit.get(&failpoint).copied()
    }

    /// Delays the next node that reaches one of these failpoints, independently of the trigger. An
    /// empty list cancels the delay.
    pub fn delay(&self, failpoints: &[Failpoint], duration: Duration) {
        self.state.lock().delay = Some((failpoints.to_vec(), duration));
    }

    /// Makes all nodes that reach a failpoint wait until the given time. `None` lets later ones pass.
    pub fn hold(&self, hold: Option<(Failpoint, Instant)>) {
        self.state.lock().hold = hold;
    }

    /// Arms a trigger, replacing the previous one.
    pub fn arm(&self, trigger: Trigger) {
        let mut state = self.state.lock();
        (state.trigger, state.fired) = (Some(trigger), None);
    }

    /// Returns the machine and failpoint at which the last trigger fired.
    pub fn fired(&self) -> Option<(usize, Failpoint)> {
        self.state.lock().fired
    }

    /// Disarms the trigger.
    pub fn disarm(&self) {
        self.state.lock().trigger = None;
    }

    /// Marks a machine's disk as full or not. The machine still counts as having had injected
    /// errors afterwards.
    pub fn set_disk_full(&self, node: usize, is_full: bool) {
        let mut state = self.state.lock();
        let was_full = match is_full {
            true => !state.full_disks.insert(node),
            false => state.full_disks.remove(&node),
        };
        if is_full || was_full {
            state.injected_errors.insert(node);
        }
    }

    /// Returns whether a node got an injected error, which may stop it.
    pub fn had_injected_error(&self, node: usize) -> bool {
        let state = self.state.lock();
        state.injected_errors.contains(&node) || state.full_disks.contains(&node)
    }

    /// Clears a machine's injected errors when it boots.
    pub(super) fn clear_injected_errors(&self, node: usize) {
        self.state.lock().injected_errors.remove(&node);
    }

    /// Returns how often each failpoint was reached and triggered.
    pub fn hit_counts(&self) -> HitCounts {
        self.state.lock().hit_counts.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trigger_fires_once_at_its_target() {
        let failpoints = Failpoints::default();
        failpoints.arm(Trigger {
            failpoints: [Failpoint::LogSync, Failpoint::VoteSave].into(),
            node: Some(1),
            skips: 1,
            action: FailAction::Fail,
        });
        assert_eq!(failpoints.evaluate(0, Failpoint::LogSync, 0), FailAction::GoOn, "another node");
        assert_eq!(
            failpoints.evaluate(1, Failpoint::Apply, 0),
            FailAction::GoOn,
            "another failpoint"
        );
        assert_eq!(failpoints.evaluate(1, Failpoint::LogSync, 0), FailAction::GoOn, "skipped");
        assert_eq!(failpoints.evaluate(1, Failpoint::VoteSave, 0), FailAction::Fail);
        assert_eq!(failpoints.evaluate(1, Failpoint::VoteSave, 0), FailAction::GoOn, "once");
        assert_eq!(failpoints.fired(), Some((1, Failpoint::VoteSave)));
        assert!(failpoints.had_injected_error(1) && !failpoints.had_injected_error(0));
        assert_eq!(failpoints.hit_counts()[&Failpoint::VoteSave], [2, 1]);
        let duration = Duration::from_millis(5);
        failpoints.delay(&[Failpoint::Split], duration);
        assert_eq!(failpoints.evaluate(0, Failpoint::Apply, 0), FailAction::GoOn);
        assert_eq!(failpoints.evaluate(0, Failpoint::Split, 0), FailAction::Wait(duration));
        assert_eq!(failpoints.evaluate(0, Failpoint::Split, 0), FailAction::GoOn, "once");
    }
}

//! Crashes and restarts one node, a leader, a minority or all nodes. A crash kills the process or
//! cuts the power, either immediately or during the n-th disk operation.

use std::time::Duration;

use coracle_jepsen_check::situation::Situation;
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::Instant;

use super::{Fault, Injector};
use crate::cluster::net::Down;

/// Timeout for leadership transfers in a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for a crash point; then the node is crashed immediately.
const CRASH_POINT_WAIT: Duration = Duration::from_secs(1);

/// Number of boots after which a recovery is no longer crashed.
const BOOTS_MAX: u32 = 5;

impl Injector<'_> {
    /// Crashes and restarts nodes until `end`.
    pub(super) async fn crash_nodes(&self, end: Instant) {
        if !self.mix.has(Fault::Crashes) {
            return;
        }
        while self.pause(500, 4_000, end).await {
            let victims = self.draw_victims();
            self.claimed.borrow_mut().extend(&victims);
            if let [at] = victims[..]
                && self.one_in(4)
            {
                self.count("graceful stop");
                self.cluster.stop(at, STOP_TIMEOUT).await;
            }
            if self.mix.has(Fault::CrashPoints) && self.one_in(2) {
                self.reach_crash_point(&victims).await;
            }
            for at in &victims {
                self.kill(*at);
            }
            // Nodes that are still down at `end` are restarted then.
            self.pause(0, 2_500, end).await;
            for at in victims {
                self.restart(at, self.mix.has(Fault::CrashPoints)).await;
                self.claimed.borrow_mut().remove(&at);
            }
        }
    }

    fn draw_victims(&self) -> Vec<usize> {
        let nodes = self.cluster.len();
        let (kind, victims) = match self.below(8) {
            0..=1 => ("crash of one", vec![self.any_node()]),
            2..=4 => ("crash of a leader", vec![self.some_leader()]),
            5..=6 => ("crash of a minority", self.some_nodes((nodes - 1) / 2)),
            _ => ("crash of all", (0..nodes).collect()),
        };
        // A node that the supervisor has claimed is already down.
        let claimed = self.claimed.borrow().clone();
        let victims: Vec<usize> = victims.into_iter().filter(|at| !claimed.contains(at)).collect();
        if !victims.is_empty() {
            self.count(kind);
        }
        victims
    }

    fn some_nodes(&self, count: usize) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.cluster.len()).collect();
        while nodes.len() > count {
            nodes.remove(self.below(nodes.len() as u64) as usize);
        }
        nodes
    }

    /// Makes each victim's disk die during one of its next operations.
    async fn reach_crash_point(&self, victims: &[usize]) {
        for at in victims {
            let files = self.cluster.files(*at);
            files.crash_at(files.ops() + 1 + self.below(12));
        }
        let deadline = Instant::now() + CRASH_POINT_WAIT;
        let reached = || victims.iter().all(|at| self.cluster.files(*at).crashed());
        while !reached() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if reached() && !victims.is_empty() {
            self.count("crash point");
        }
    }

    fn draw_loss(&self) -> Loss {
        if !self.mix.has(Fault::PowerCuts) {
            return Loss::Nothing;
        }
        [Loss::All, Loss::Subset, Loss::Subset, Loss::Nothing][self.below(4) as usize]
    }

    /// Kills the node on a machine in a random way.
    pub(super) fn kill(&self, at: usize) {
        let loss = self.draw_loss();
        // Peers get no reset after a power loss, or if the link fails with the process.
        let sends_reset = loss == Loss::Nothing && !self.one_in(3);
        self.cluster.crash(at, if sends_reset { Down::Process } else { Down::Power }, loss);
    }

    /// Cleans up a node that has stopped itself or is already down.
    pub(super) fn reap(&self, at: usize) {
        let loss = if self.cluster.files(at).crashed() { self.draw_loss() } else { Loss::Nothing };
        self.cluster.crash(at, Down::Process, loss);
    }

    /// Restarts a node, optionally crashing its recovery too.
    pub(super) async fn restart(&self, at: usize, may_crash_again: bool) {
        for boots in 1.. {
            let may_crash = may_crash_again && boots < BOOTS_MAX;
            if boots > 2 {
                // A node cannot start on a full disk; an operator would free space.
                self.free_space(at);
            }
            if may_crash && self.one_in(3) {
                let files = self.cluster.files(at);
                files.crash_at(files.ops() + 1 + self.below(30));
            }
            let boot = self.cluster.boot(at);
            let booted = if may_crash && self.one_in(6) {
                let limit = Duration::from_millis(self.below(20));
                let booted = tokio::time::timeout(limit, boot).await;
                booted.unwrap_or_else(|_| Err("crashed while it was starting".to_owned()))
            } else {
                boot.await.map_err(|why| self.check_boot_failure(at, why))
            };
            let Err(why) = booted else { return };
            self.trace.event(format_args!("{why}"));
            self.count("crash in recovery");
            self.cluster.failpoints.coverage.record(Situation::DiesInRecovery);
            self.kill(at);
            if boots > 2 * BOOTS_MAX {
                self.unexplained.borrow_mut().push(format!("a node fails to restart: {why}"));
                return;
            }
        }
    }

    fn check_boot_failure(&self, at: usize, why: String) -> String {
        if !self.cluster.files(at).crashed() && !self.may_stop(at) {
            self.unexplained.borrow_mut().push(why.clone());
        }
        why
    }

    /// Returns whether a disk stall or an injected error permits the node to stop itself.
    fn may_stop(&self, at: usize) -> bool {
        self.stalled.borrow().contains(&at) || self.cluster.failpoints.had_injected_error(at)
    }

    /// Restarts nodes that stopped themselves, as a process supervisor would.
    pub(super) async fn supervise(&self, end: Instant) {
        while Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(50)).await;
            for at in 0..self.cluster.len() {
                let Some(why) = self.cluster.stop_reason(at) else {
                    continue;
                };
                if !self.claimed.borrow_mut().insert(at) {
                    continue;
                }
                if !self.cluster.files(at).crashed() && !self.may_stop(at) {
                    let name = self.cluster.name(at);
                    self.unexplained.borrow_mut().push(format!("{name} stopped: {why}"));
                }
                self.trace.event(format_args!("{} stopped: {why}", self.cluster.name(at)));
                self.count("stopped by itself");
                self.reap(at);
                self.restart(at, self.mix.has(Fault::CrashPoints)).await;
                self.claimed.borrow_mut().remove(&at);
            }
        }
    }
}

//! Strikes a replica that is chosen by its role, just after a step of its group's protocol. The
//! observer sees the steps on the wire. Only the kinds of faults in the run's mix are used.

use std::time::Duration;

use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::ShardId;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Fault, Injector};
use crate::observer::{Step, StepKind};

/// Longest delay after the step: about a sync and a round trip.
const DELAY_MS_MAX: u64 = 12;
/// Longest duration of a fault: more than the longest usual lease and an election.
const DURATION_MS_MAX: u64 = 2_000;
/// Latency multiplier that makes answers take a good part of a lease, or more.
const LATE_SLOWDOWN: u64 = 100;

/// What happens to the chosen node.
#[derive(Clone, Copy, Debug)]
enum Strike {
    Crash,
    Isolate,
    /// It still sends, but receives nothing from its peers.
    BlockInbound,
    DelayInbound,
    Pause,
    StallDisk,
}

const STRIKES: [(Fault, Strike); 6] = [
    (Fault::Crashes, Strike::Crash),
    (Fault::Partitions, Strike::Isolate),
    (Fault::Partitions, Strike::BlockInbound),
    (Fault::FlakyLinks, Strike::DelayInbound),
    (Fault::Sluggish, Strike::Pause),
    (Fault::Stalls, Strike::StallDisk),
];

/// Returns the name of a fault at a step, and one in how many such steps gets one.
fn name_and_odds(kind: StepKind) -> (&'static str, u64) {
    match kind {
        StepKind::Vote => ("fault after a vote", 8),
        StepKind::Election => ("fault after an election", 6),
        StepKind::Transfer => ("fault in a transfer", 6),
        StepKind::Append => ("fault in an append", 8),
        StepKind::Snapshot => ("fault in a snapshot", 2),
        StepKind::Membership => ("fault in a membership change", 8),
        StepKind::Reshape => ("fault in a split or merge", 3),
    }
}

impl Injector<'_> {
    /// Strikes one node at a time until `end`.
    pub(super) async fn strike_at_steps(&self, end: Instant) {
        let allowed = STRIKES.into_iter().filter(|(fault, _)| self.mix.has(*fault));
        let strikes: Vec<Strike> = allowed.map(|(_, strike)| strike).collect();
        if !self.mix.has(Fault::Scenes) || strikes.is_empty() {
            return;
        }
        while self.pause(500, 3_000, end).await {
            let Ok(Some(step)) = timeout_at(end, self.next_step()).await else { return };
            if self.one_in(2) {
                sleep(Duration::from_millis(1 + self.below(DELAY_MS_MAX))).await;
            }
            let Some((role, at)) = self.choose_by_role(step) else { continue };
            if !self.claim(at) {
                continue;
            }
            let strike = strikes[self.below(strikes.len() as u64) as usize];
            self.count(name_and_odds(step.kind).0);
            self.count(role);
            self.trace.event(format_args!("{role}, n{}: {strike:?} at {step:?}", at + 1));
            self.strike(at, strike, end).await;
            self.trace.event(format_args!("that fault of n{} ends", at + 1));
            self.claimed.borrow_mut().remove(&at);
        }
    }

    async fn next_step(&self) -> Option<Step> {
        let mut steps = self.cluster.observer.steps()?;
        loop {
            match steps.recv().await {
                Ok(step) if self.one_in(name_and_odds(step.kind).1) => return Some(step),
                Err(tokio::sync::broadcast::error::RecvError::Closed) => return None,
                _ => {}
            }
        }
    }

    /// Draws a replica of the step's group, and returns the name of its role and its machine. The
    /// two ends of the step are the likeliest.
    fn choose_by_role(&self, step: Step) -> Option<(&'static str, usize)> {
        let mut choices = Vec::new();
        for at in 0..self.cluster.len() {
            let host = self.cluster.node(at).and_then(|node| node.host());
            let Some(group) = host.and_then(|host| host.group(ShardId(step.shard))) else {
                continue;
            };
            let (role, weight) = match (group.replica().0, group.brief_status().state) {
                (replica, _) if replica == step.leader => ("fault of the leader", 4),
                (_, RaftRole::Learner) => ("fault of a read replica", 2),
                (replica, _) => ("fault of a voter", if replica == step.peer { 3 } else { 1 }),
            };
            choices.extend(std::iter::repeat_n((role, at), weight));
        }
        choices.get(self.below(choices.len().max(1) as u64) as usize).copied()
    }

    async fn strike(&self, at: usize, strike: Strike, end: Instant) {
        let (net, name) = (&self.cluster.net, self.cluster.name(at));
        let mut peers = self.names();
        peers.remove(at);
        let delay = |slowdown| peers.iter().for_each(|peer| net.slow(peer, &name, slowdown));
        match strike {
            Strike::Crash => self.kill(at),
            Strike::Isolate => peers.iter().for_each(|peer| self.cut(peer, &name)),
            Strike::BlockInbound => peers.iter().for_each(|peer| net.block(peer, &name)),
            Strike::DelayInbound => delay(LATE_SLOWDOWN),
            Strike::Pause => self.cluster.cpu(at).pause(),
            Strike::StallDisk => {
                self.stalled.borrow_mut().insert(at);
                self.cluster.disk(at).stall(true);
            }
        }
        // A quick restart meets the lease and the messages of the process before it.
        let duration_ms_max = if self.one_in(3) { 50 } else { DURATION_MS_MAX };
        self.pause(0, duration_ms_max, end).await;
        match strike {
            Strike::Crash => self.restart(at, false).await,
            Strike::Isolate | Strike::BlockInbound => {
                let is_peer = |host: &str| peers.iter().any(|peer| peer == host);
                net.unblock(|from, to| from == name && is_peer(to) || to == name && is_peer(from));
            }
            Strike::DelayInbound => delay(1),
            Strike::Pause => self.cluster.cpu(at).resume(),
            Strike::StallDisk => self.cluster.disk(at).stall(false),
        }
    }
}

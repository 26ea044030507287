//! Kills and delays nodes between the steps of a batch over several entities, and lets a second
//! coordinator overtake a delayed one.

use std::time::Duration;

use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::NodeId;
use coracle_storage_env::Failpoint;
use coracle_storage_env::failpoint::FailAction;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Injector;
use crate::cluster::failpoints::Trigger;

/// The failpoints of such a batch. Only runs with transactions reach them.
pub const COMMIT_FAILPOINTS: [Failpoint; 9] = [
    Failpoint::BatchBegun,
    Failpoint::PrepareApplied,
    Failpoint::BatchPrepared,
    Failpoint::BatchDecided,
    Failpoint::ResolveBegun,
    Failpoint::LockEnded,
    Failpoint::BatchResolved,
    Failpoint::InquiryBegun,
    Failpoint::InquiryAnswered,
];

/// Longest delay; it outlasts a lock's deadline under the slower timeouts.
const DELAY_MS_MAX: u64 = 7_500;
/// Time for which others lead in place of a delayed coordinator. The client retries after a second.
const OVERTAKE: Duration = Duration::from_millis(1_400);
/// Timeout of each of the two rounds of transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a deposed coordinator sleeps: beyond the client's retry, and before the deadline.
const DEPOSED: Duration = Duration::from_millis(1_800);

impl Injector<'_> {
    /// Sets up one of three races that single triggers rarely reach.
    pub(super) async fn run_commit_scene(&self, end: Instant) {
        let lasts = Duration::from_millis(DELAY_MS_MAX / 4 + self.below(DELAY_MS_MAX / 2));
        match self.below(3) {
            // Coordinators give up on participants that have prepared.
            0 => self.hold(Failpoint::PrepareApplied, lasts),
            // Participants of committed batches pass their deadlines.
            1 => self.hold(Failpoint::ResolveBegun, lasts),
            _ => self.depose_coordinator(end).await,
        }
    }

    fn hold(&self, failpoint: Failpoint, lasts: Duration) {
        self.trace.event(format_args!("all nodes wait at {} for {lasts:?}", failpoint.name()));
        self.cluster.failpoints.hold(Some((failpoint, Instant::now() + lasts)));
        self.count("step of all batches held");
    }

    /// Lets a coordinator wake without its leadership, when its successor has committed the batch
    /// and not yet resolved it.
    async fn depose_coordinator(&self, end: Instant) {
        let (failpoints, action) = ([Failpoint::BatchPrepared].into(), FailAction::Wait(DEPOSED));
        let trigger = Trigger { failpoints, node: None, skips: 0, action };
        let Some((at, _)) = self.fire(trigger, end.min(Instant::now() + DEPOSED)).await else {
            return;
        };
        self.hold(Failpoint::ResolveBegun, DEPOSED + TRANSFER_TIMEOUT);
        self.transfer_all(&[at], None, None).await;
        self.count("coordinator deposed");
        sleep_until(end.min(Instant::now() + DEPOSED)).await;
    }

    /// Returns whether any node has coordinated a batch.
    pub(super) fn has_commits(&self) -> bool {
        self.cluster.failpoints.last_hit(Failpoint::BatchBegun).is_some()
    }

    /// Draws a trigger for one of the steps that every batch takes. The last two steps need an
    /// earlier fault, so half of the triggers also include one of them.
    pub(super) fn draw_commit_trigger(&self) -> Trigger {
        let (usual, of_recovery) = COMMIT_FAILPOINTS.split_at(COMMIT_FAILPOINTS.len() - 2);
        let step = usual[self.below(usual.len() as u64) as usize];
        let recovery = of_recovery.get(self.below(4) as usize).copied();
        let action = match self.one_in(3) {
            true => FailAction::End,
            false => FailAction::Wait(Duration::from_millis(1 + self.below(DELAY_MS_MAX))),
        };
        let failpoints = [step].into_iter().chain(recovery).collect();
        Trigger { failpoints, node: None, skips: 0, action }
    }

    /// Moves all leaderships away from a machine and back, so that a retry reaches another
    /// coordinator, and the delayed one can still propose afterwards.
    pub(super) async fn overtake_coordinator(&self, at: usize) {
        let id = self.cluster.node(at).and_then(|node| node.status().node).map(|it| NodeId(it.id));
        self.trace.event(format_args!("the coordinator on n{} is overtaken", at + 1));
        let shards = self.transfer_all(&[at], None, None).await;
        sleep(OVERTAKE).await;
        let others: Vec<usize> = (0..self.cluster.len()).filter(|other| *other != at).collect();
        self.transfer_all(&others, Some(&shards[..]), id).await;
        self.count("coordinator overtaken");
    }

    /// Transfers the leaderships of these machines, or `only` those of some shards. Returns the
    /// shards.
    async fn transfer_all(
        &self,
        from: &[usize],
        only: Option<&[u64]>,
        to: Option<NodeId>,
    ) -> Vec<u64> {
        let hosts = from.iter().filter_map(|at| self.cluster.node(*at)?.host());
        let mut groups: Vec<_> = hosts.flat_map(|host| host.groups()).collect();
        groups.retain(|group| {
            let is_chosen = only.is_none_or(|shards| shards.contains(&group.shard().0));
            is_chosen && group.status().state == RaftRole::Leader
        });
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let transfers = groups.iter().map(|group| group.transfer_leadership(to, deadline));
        // Other faults may prevent a transfer.
        let _ = timeout_at(deadline, join_all(transfers)).await;
        groups.iter().map(|group| group.shard().0).collect()
    }
}

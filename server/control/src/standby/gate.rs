//! Keeps a node from serving until the controller has looked for a successor.
//!
//! A standby, a recovery or a restored cluster may have taken over while the nodes were down, and
//! only a marker in a backup tells them. So a node asks the controller when it starts, and when it
//! reaches a majority of the meta group again. A controller that was running answers at once.
//!
//! With several rings, only nodes in the regions of the meta group's voters wait. The others must
//! serve while the link to those is cut or returns. No standby has their keys, and once they reach a
//! node that a recovery has kept, it shuts them out.
//!
//! The wait lasts seconds at most, or an outage of the bucket would keep a cluster from starting.

use std::future::pending;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use coracle_proto::peer::backup_call::Kind as Call;
use coracle_proto::shard_map::{NodeId, ShardMap};
use coracle_proto::v1::ClusterRole;
use coracle_proto::{peer, v1};
use coracle_storage_env::Mutant;
use tokio::time::{Instant, sleep, timeout};

use crate::plane::ControlPlane;

/// Longest time for which a node refuses requests: an election, and the controller's wait for the
/// bucket. Beyond it the node serves, since shards must work without the meta group.
const HOLD_MAX: Duration = Duration::from_secs(6);
/// Timeout of one question, after which the node asks another voter.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks of which voters the node reaches. It is shorter than an election.
const REACH_INTERVAL: Duration = Duration::from_millis(200);

impl ControlPlane {
    /// Makes this node refuse requests if its cluster has a backup. Call it before the node
    /// serves. [`ControlPlane::run_agent`] ends the refusal.
    pub fn hold_requests(&self) {
        if self.watches_marker() && !Mutant::ServesBeforeLooking.enabled() {
            self.map.set_held(true);
        }
    }

    /// Returns whether this node holds requests, or will once the gate sees that a majority is back.
    pub fn is_hold_pending(&self) -> bool {
        // The flag is read first, because the gate clears it only after the hold has begun.
        let has_returned = self.lacked_majority.load(SeqCst) && self.reaches_majority();
        (has_returned && self.watches_marker()) || self.map.is_held()
    }

    /// Holds requests until the controller answers, now and whenever a majority returns.
    pub(crate) async fn run_gate(&self) {
        loop {
            let ask = async {
                let limit = self.host.timing().stretch(HOLD_MAX, 12);
                if self.map.is_held() && timeout(limit, self.await_answer()).await.is_err() {
                    tracing::warn!(
                        "serving without knowing whether another cluster has taken over"
                    );
                }
                self.map.set_held(false);
                pending::<()>().await;
            };
            let majority_returns = async {
                for has_majority in [false, true] {
                    while self.reaches_majority() != has_majority {
                        self.host.next_round(REACH_INTERVAL).await;
                    }
                    self.lacked_majority.store(true, SeqCst);
                }
            };
            tokio::select! {
                biased;
                () = ask => {}
                () = majority_returns => self.hold_requests(),
            }
            self.lacked_majority.store(false, SeqCst);
        }
    }

    /// Asks until the controller has looked, and applies its map if that is no primary's.
    async fn await_answer(&self) {
        loop {
            let call = peer::BackupCall { kind: Some(Call::Look(true)), ..Default::default() };
            let deadline = Instant::now() + self.host.timing().stretch(ASK_TIMEOUT, 3);
            // An empty answer lets this node serve.
            if let Ok(map) = self.backup_call::<v1::ShardMap>(call, deadline).await
                && (map == v1::ShardMap::default() || self.map.update_from_proto(&map).is_ok())
            {
                return;
            }
            sleep(REACH_INTERVAL).await;
        }
    }

    fn watches_marker(&self) -> bool {
        let Some(map) = self.map.current() else { return false };
        let is_remote = |(_, node): (String, NodeId)| is_far_from_meta(&map, node);
        map.has_deltas()
            && map.role() == ClusterRole::Primary
            && !self.identity_store.identity().is_some_and(is_remote)
    }

    fn reaches_majority(&self) -> bool {
        let Some(map) = self.map.current() else { return true };
        let (mut voters, mut reached) = (0, 0);
        for voter in map.meta().voters() {
            let is_local = self.identity_store.is_local(voter.node);
            voters += 1;
            reached += usize::from(is_local || self.nodes.commands.has_contact_with(voter.node));
        }
        2 * reached > voters
    }
}

/// Returns whether the cluster has several rings, and the meta group no voter in a node's region.
pub(super) fn is_far_from_meta(map: &ShardMap, node: NodeId) -> bool {
    let region = map.region_of(node);
    map.has_rings() && map.meta().voters().all(|voter| map.region_of(voter.node) != region)
}

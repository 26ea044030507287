//! Holds back a node without a cluster until it has found one that it may join, and logs which
//! cluster claims it meanwhile.
//!
//! A plain node does not join a cluster whose data is all encrypted, unless its settings allow that.
//! The node itself asks the members, so the rule also holds in a cluster of an earlier release.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::KnownNode;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::v1::{Claim, NodeStatusResponse};
use coracle_server_control::{CommandTarget, PeerCommands};
use coracle_server_diagnosis::ClaimAdvice;
use futures_util::StreamExt;
use prost::Message;
use tokio::time::sleep;

use super::context::NodeContext;

/// Interval at which a node looks for members.
const INTERVAL: Duration = Duration::from_millis(300);
/// Wait for a member's status, and the pause after an encrypted cluster has sent all of them.
const STATUS_TIME: Duration = Duration::from_secs(5);
/// Statuses requested at once. Each lists all replicas of its node, and one is often enough.
const STATUSES_MAX: usize = 4;
/// Time for which a claim must last before it is logged. A node usually joins sooner.
const CLAIM_TIME: Duration = Duration::from_secs(3);

impl NodeContext {
    /// Returns the cluster that claims this node, while the node belongs to none.
    pub(super) fn claim(&self) -> Option<Claim> {
        self.transport.claim().filter(|_| self.data_dir.node_identity().is_none())
    }

    /// Logs the advice for each claim that lasts.
    pub(super) async fn log_claims(&self) -> ! {
        let (mut previous, mut logged) = (None, None);
        loop {
            sleep(CLAIM_TIME).await;
            let claim = self.claim();
            let state = claim.as_ref().map(|it| (it.cluster_id.clone(), it.is_joining));
            if let Some(claim) = claim.filter(|_| state == previous && state != logged) {
                tracing::warn!("{}", ClaimAdvice::of(&claim));
                logged.clone_from(&state);
            }
            previous = state;
        }
    }
}

/// Returns once the node has found its cluster. With `needs_plain_member`, that cluster must also
/// have a plain node with replicas.
pub(super) async fn await_cluster(commands: &dyn PeerCommands, needs_plain_member: bool) {
    let mut has_refused = false;
    loop {
        let members = commands.seed_members();
        if !members.is_empty() {
            if !needs_plain_member {
                return;
            }
            match is_encrypted(commands, members).await {
                Some(false) => return,
                Some(true) => {
                    if !std::mem::replace(&mut has_refused, true) {
                        tracing::error!(
                            "this node does not join: its data directory is not encrypted, unlike \
                             those of the cluster. Restart it with storage.keys, or with \
                             storage.allow_unencrypted=true to store plain data here"
                        );
                    }
                    sleep(STATUS_TIME).await;
                }
                None => {}
            }
        }
        sleep(INTERVAL).await;
    }
}

/// Returns whether the members that answer keep all their replicas encrypted; `None` if none with
/// replicas answers. A decommissioned node has none, and may still run.
async fn is_encrypted(commands: &dyn PeerCommands, members: Vec<KnownNode>) -> Option<bool> {
    let ask = |member: KnownNode| async move {
        let target = CommandTarget::Address(member.peer_address);
        commands.command(target, Kind::NodeStatus(Bytes::new()), STATUS_TIME).await
    };
    let requests: Vec<_> = members.into_iter().map(ask).collect();
    let mut answers = futures_util::stream::iter(requests).buffer_unordered(STATUSES_MAX);
    let mut verdict = None;
    while let Some(answer) = answers.next().await {
        let status = answer.ok().and_then(|done| NodeStatusResponse::decode(done.body).ok());
        match status.filter(|status| !status.groups.is_empty()) {
            Some(status) if status.storage_key_id.is_empty() => return Some(false),
            Some(_) => verdict = Some(true),
            None => {}
        }
    }
    verdict
}

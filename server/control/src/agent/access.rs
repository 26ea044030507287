//! Applies the controller's access update on this node, and reports back.

use std::time::Duration;

use coracle_proto::shard_map::{KeyspaceId, META_SHARD};
use coracle_proto::{peer, v1};
use coracle_raft::clock::HybridTime;
use prost::Message;

use crate::agent::Agent;
use crate::members::members;

/// How long a report waits for the policy to be stored, and again for size estimates. After it, the
/// report shows the previous revision, or lacks some sizes.
const DISK_WAIT: Duration = Duration::from_millis(700);
/// Interval between counts of the nodes that share the limits.
const SHARE_INTERVAL: Duration = Duration::from_millis(250);

impl Agent {
    /// Gives this node an equal share of each limit, which it needs after a restart even without a
    /// controller. Also lets the controller's report of exceeded quotas expire.
    pub(crate) async fn share_limits(&self) {
        loop {
            tokio::time::sleep(SHARE_INTERVAL).await;
            self.access.limits().expire_over_quota();
            if let Some(map) = self.map.current() {
                self.access.install(None, members(&map).len().max(1));
            }
        }
    }

    pub(super) async fn handle_access_update(
        &self,
        update: peer::AccessUpdate,
    ) -> Result<peer::AccessReport, String> {
        let access = &self.access;
        let policy = update.policy.map(v1::Policy::decode).transpose();
        let policy = policy.map_err(|error| format!("not a policy: {error}"))?;
        let nodes = self.map.current().map_or(1, |map| members(&map).len().max(1));
        // The policy applies immediately, even if the disk is full or hangs.
        access.install(policy, nodes);
        let _ = tokio::time::timeout(DISK_WAIT, access.store()).await;
        let is_stored = access.stored_revision() >= Some(access.policy().revision);
        let written = is_stored.then_some(()).ok_or("its disk hangs, or its log says why");
        self.rounds.record("store the access policy", &written);
        let usage = access.report(update.with_callers).encode_to_vec().into();
        if update.has_quotas {
            access.limits().set_over_quota(&update.over_quota);
        }
        if update.with_callers {
            return Ok(peer::AccessReport { usage, ..Default::default() });
        }
        access.limits().set_shares(&update.shares);
        if !update.measure.is_empty() {
            update.over_quota.iter().for_each(|keyspace| self.host.reclaim_keyspace(*keyspace));
        }
        let mut stored = Vec::new();
        let estimates = self.estimate_sizes(&update.measure, &mut stored);
        let _ = tokio::time::timeout(DISK_WAIT, estimates).await;
        Ok(peer::AccessReport {
            usage,
            demands: access.limits().take_demands(),
            stored,
            unknown_keys: access.take_unknown_keys(),
        })
    }

    /// Estimates what counts against the quotas of keyspaces in the shards that this node leads: the
    /// versions within their histories. A later entry of `sizes` replaces an earlier one.
    ///
    /// Only a sample shows how much is older, and the time may not suffice for all. So the whole size
    /// comes first, unless a hold adds to it, and the samples begin at another place each time.
    async fn estimate_sizes(&self, keyspaces: &[u32], sizes: &mut Vec<peer::ShardBytes>) {
        let Some(map) = self.map.current().filter(|_| !keyspaces.is_empty()) else { return };
        let (now_ms, mut groups, mut due) = (self.records.now_ms(), self.host.groups(), Vec::new());
        groups.retain(|group| group.leads() && group.shard() != META_SHARD);
        for group in &groups {
            let (ring, holds) = (group.descriptor().map_or(0, |it| it.ring), group.holds());
            let known = keyspaces.iter().filter_map(|id| map.keyspace_by_id(KeyspaceId(*id)));
            for found in known.filter(|it| it.ring.0 == ring) {
                let horizon = HybridTime::at_ms(now_ms.saturating_sub(found.history_ms)).0;
                let (shard, keyspace) = (group.shard().0, found.id.0);
                let is_held =
                    holds.iter().any(|it| it.keyspace == keyspace && it.version < horizon);
                if !is_held {
                    let bytes = group.keyspace_bytes(keyspace).await;
                    sizes.push(peer::ShardBytes { shard, keyspace, bytes });
                }
                due.push((is_held, group, keyspace, horizon));
            }
        }
        let first = now_ms.checked_rem(due.len() as u64).unwrap_or(0);
        due.rotate_left(first as usize);
        due.sort_by_key(|(is_held, ..)| !is_held);
        for (_, group, keyspace, horizon) in due {
            if let Some(bytes) = group.recent_bytes(keyspace, horizon).await {
                sizes.push(peer::ShardBytes { shard: group.shard().0, keyspace, bytes });
            }
        }
    }

    /// Returns the policy of a new cluster. One that is secured from its start never serves a
    /// caller without a grant.
    pub(super) fn first_policy(&self) -> Option<v1::Policy> {
        let enforced =
            v1::Policy { revision: 1, mode: v1::AccessMode::Enforced.into(), ..Default::default() };
        self.access.protection().requires_tls().then_some(enforced)
    }
}

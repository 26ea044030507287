//! Holds what the controller has observed for access control: each node's revision of the policy,
//! the demand for rate limits, and the sizes of keyspaces with quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_proto::{peer, v1};
use coracle_server_base::net::Net;
use coracle_server_base::rounds::Rounds;
use coracle_server_base::shard_map::MapCache;
use coracle_server_security::access::Access;
use coracle_server_security::jwt::Refresher;
use coracle_server_security::limit;
use coracle_storage_env::exec::Exec;
use parking_lot::Mutex;

use crate::nodes::Nodes;
use crate::parts::ControlParts;
use crate::records::Records;

/// The part of a controller that distributes the policy.
pub struct AccessControl {
    pub(super) records: Arc<Records>,
    pub(super) map: Arc<MapCache>,
    pub(super) nodes: Arc<Nodes>,
    pub(super) access: Arc<Access>,
    pub(super) net: Arc<dyn Net>,
    pub(super) exec: Arc<dyn Exec>,
    pub(super) rounds: Arc<Rounds>,
    pub(super) observed: Mutex<ObservedAccess>,
}

impl AccessControl {
    pub(crate) fn new(parts: &ControlParts, nodes: Arc<Nodes>) -> AccessControl {
        AccessControl {
            records: parts.records.clone(),
            map: parts.map.clone(),
            nodes,
            access: parts.access.clone(),
            net: parts.net.clone(),
            exec: parts.exec.clone(),
            rounds: parts.metrics.rounds.clone(),
            observed: Mutex::default(),
        }
    }

    /// Returns the age of each issuer's keys in seconds.
    pub fn key_ages(&self) -> Vec<(String, f64)> {
        let ages = self.observed.lock().refresher.ages(tokio::time::Instant::now());
        ages.into_iter().map(|(issuer, age)| (issuer, age.as_secs_f64())).collect()
    }

    /// Returns a warning for each issuer whose keys this node failed to fetch, and for each exceeded
    /// quota.
    pub fn warnings(&self) -> Vec<v1::NodeProblem> {
        let warning = |(issuer, why)| v1::NodeProblem {
            name: "issuer_unreachable".to_owned(),
            detail: format!("keeps the previous keys of issuer {issuer}: {why}"),
            next: "make the issuer reachable from every node".to_owned(),
            ..Default::default()
        };
        let (policy, observed) = (self.access.policy(), self.observed.lock());
        let issuers = observed.refresher.failures().into_iter().map(warning);
        issuers.chain(observed.quota_warnings(&policy.limits)).collect()
    }
}

/// The nodes' latest reports.
#[derive(Default)]
pub(super) struct ObservedAccess {
    /// The revision that each node has stored.
    pub(super) revisions: BTreeMap<u64, u64>,
    /// Each node's share of the rate limits.
    pub(super) shares: BTreeMap<u64, Vec<peer::LimitRate>>,
    /// Bytes by keyspace and shard; `None` before the first estimate.
    sizes: Option<BTreeMap<(u32, u64), u64>>,
    /// Issuers whose JWTs have named unknown keys.
    pub(super) unknown_keys: BTreeSet<String>,
    pub(super) refresher: Refresher,
}

impl ObservedAccess {
    /// Divides the rate limits among the nodes that reported their demands.
    pub(super) fn divide(
        &mut self,
        limits: &[v1::Limit],
        demands: Vec<(u64, Vec<peer::LimitRate>)>,
    ) {
        let (nodes, demands): (Vec<_>, Vec<_>) = demands.into_iter().unzip();
        self.shares = nodes.into_iter().zip(limit::divide(limits, &demands)).collect();
    }

    /// Records estimates. A shard without a leader keeps its last one, until `exists` denies it.
    pub(super) fn record_sizes(
        &mut self,
        estimates: impl Iterator<Item = peer::ShardBytes>,
        exists: impl Fn(u32, u64) -> bool,
    ) {
        let sizes = self.sizes.get_or_insert_default();
        sizes.extend(estimates.map(|it| ((it.keyspace, it.shard), it.bytes)));
        sizes.retain(|(keyspace, shard), _| exists(*keyspace, *shard));
    }

    /// Returns the estimated size of each keyspace.
    pub(super) fn stored(&self) -> BTreeMap<u32, u64> {
        let mut stored = BTreeMap::new();
        for ((keyspace, _), bytes) in self.sizes.iter().flatten() {
            *stored.entry(*keyspace).or_insert(0) += bytes;
        }
        stored
    }

    /// Returns the keyspaces above a quota; `None` before the first estimate.
    pub(super) fn over_quota(&self, limits: &[v1::Limit]) -> Option<Vec<u32>> {
        self.sizes.as_ref()?;
        let stored = self.stored();
        let is_over = |(keyspace, quota): &(u32, u64)| stored.get(keyspace) > Some(quota);
        Some(quotas(limits).filter(is_over).map(|(keyspace, _)| keyspace).collect())
    }

    fn quota_warnings(&self, limits: &[v1::Limit]) -> Vec<v1::NodeProblem> {
        let stored = self.stored();
        let warning = |limit: &v1::Limit| {
            let (keyspace, quota) = (limit.keyspace.as_ref()?, limit.stored_bytes);
            let bytes = stored.get(&keyspace.id).filter(|bytes| quota > 0 && **bytes > quota)?;
            Some(v1::NodeProblem {
                name: "quota_exceeded".to_owned(),
                detail: format!(
                    "keyspace {} takes no new data: it stores {bytes} bytes, and limit {} allows \
                     {quota}",
                    keyspace.name, limit.name
                ),
                next: "coracle doctor --explain quota_exceeded".to_owned(),
                ..Default::default()
            })
        };
        limits.iter().filter_map(warning).collect()
    }
}

/// Lists the quotas, each with its keyspace.
pub(super) fn quotas(limits: &[v1::Limit]) -> impl Iterator<Item = (u32, u64)> {
    let limits = limits.iter().filter(|limit| limit.stored_bytes > 0);
    limits.filter_map(|limit| Some((limit.keyspace.as_ref()?.id, limit.stored_bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_every_shard_once() {
        let keyspace = Some(v1::KeyspaceRef { name: "shop".to_owned(), id: 2 });
        let limits = [v1::Limit { keyspace, stored_bytes: 100, ..Default::default() }];
        let size = |shard, bytes| peer::ShardBytes { shard, keyspace: 2, bytes };
        let mut observed = ObservedAccess::default();
        assert_eq!(observed.over_quota(&limits), None);
        observed.record_sizes([size(1, 60), size(1, 60), size(2, 40)].into_iter(), |_, _| true);
        assert_eq!(observed.over_quota(&limits), Some(vec![]));
        observed.record_sizes([size(2, 41)].into_iter(), |_, _| true);
        assert_eq!(observed.over_quota(&limits), Some(vec![2]), "s1 has no leader");
        assert_eq!(observed.quota_warnings(&limits).len(), 1);
        observed.record_sizes([size(2, 99)].into_iter(), |_, shard| shard == 2);
        assert_eq!(observed.over_quota(&limits), Some(vec![]), "s1 was merged into s2");
        assert_eq!(observed.quota_warnings(&limits), []);
    }
}

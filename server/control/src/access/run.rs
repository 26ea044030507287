//! Keeps every node's policy, rate limit shares and quotas current, and the keys of JWT issuers.

use std::time::Duration;

use coracle_proto::shard_map::{NodeId, ShardId};
use coracle_proto::v1;
use coracle_server_security::access::change;
use coracle_server_security::jwt;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::round::Ask;
use super::state::{AccessControl, quotas};
use crate::leadership::round_result;
use crate::members::serving_nodes;

/// Interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for a new node, which may refuse clients until its first round.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between estimates of the keyspaces with quotas.
const ESTIMATE_INTERVAL: Duration = Duration::from_secs(15);

/// What the latest rounds covered.
#[derive(Default)]
struct Progress {
    round: Option<(Instant, Vec<NodeId>)>,
    /// The latest estimate, and the revision of the policy then.
    estimate: Option<(Instant, u64)>,
}

impl AccessControl {
    /// Runs rounds and fetches keys.
    pub(crate) async fn run(&self) {
        // A slow issuer must not delay the rounds.
        futures_util::future::join(self.run_rounds(), self.refresh_keys()).await;
    }

    async fn run_rounds(&self) {
        let mut progress = Progress::default();
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(map) = self.map.current() else { continue };
            let nodes = serving_nodes(&map, &*self.nodes.commands);
            let is_recent = |(at, known): &(Instant, Vec<NodeId>)| {
                at.elapsed() < ROUND_INTERVAL && *known == nodes
            };
            if progress.round.as_ref().is_some_and(is_recent) {
                continue;
            }
            let loaded = self.records.load_policy().await;
            self.rounds.record("read the access policy", &round_result(&loaded));
            if let Ok((policy, _)) = loaded {
                progress.round = Some((Instant::now(), nodes));
                self.run_round(&policy, &mut progress).await;
            }
        }
    }

    async fn run_round(&self, policy: &v1::Policy, progress: &mut Progress) {
        let is_recent = |(at, revision): (Instant, u64)| {
            at.elapsed() < ESTIMATE_INTERVAL && revision == policy.revision
        };
        let estimates = !progress.estimate.is_some_and(is_recent);
        let keyspaces: Vec<u32> = quotas(&policy.limits).map(|(keyspace, _)| keyspace).collect();
        let ask = Ask::Demands(if estimates { keyspaces.clone() } else { Vec::new() });
        let mut nodes = self.access_round(policy, &ask).await;
        self.note_access_round(&nodes);
        nodes.retain(|node| node.usage.error.is_empty());
        let highest = nodes.iter().filter_map(|node| node.usage.revision).max();
        if let Some(highest) = highest.filter(|highest| *highest > policy.revision) {
            self.overtake_revision(highest).await;
        }
        let (mut observed, map) = (self.observed.lock(), self.map.current());
        if estimates && let Some(map) = map {
            progress.estimate = Some((Instant::now(), policy.revision));
            let exists = |keyspace, shard| {
                keyspaces.contains(&keyspace) && map.shard(ShardId(shard)).is_some()
            };
            observed.record_sizes(nodes.iter().flat_map(|it| it.report.stored.clone()), exists);
        }
        observed.unknown_keys.extend(nodes.iter().flat_map(|it| it.report.unknown_keys.clone()));
        let demands = nodes.into_iter().map(|node| (node.usage.node, node.report.demands));
        observed.divide(&policy.limits, demands.collect());
    }

    /// Raises the policy's revision above a node's, if the meta group was rolled back below that.
    /// The node would otherwise ignore changes, and yet count as having them.
    async fn overtake_revision(&self, stored: u64) {
        let raise = |policy: &mut v1::Policy| {
            policy.revision = policy.revision.max(stored);
            Ok(())
        };
        // After a failure, the next round tries again.
        let raised = self.records.change_policy(raise).await;
        self.rounds.record("raise the revision of the access policy", &round_result(&raised));
        if let Ok(Ok(raised)) = raised
            && raised.changed
        {
            tracing::warn!(
                stored,
                "the access policy was rolled back: check it with coracle access ls"
            );
        }
    }

    async fn refresh_keys(&self) {
        loop {
            sleep(ROUND_INTERVAL).await;
            let due = {
                let mut observed = self.observed.lock();
                let unknown: Vec<_> =
                    std::mem::take(&mut observed.unknown_keys).into_iter().collect();
                let policy = self.access.policy();
                observed.refresher.due(&policy.issuers, &unknown, Instant::now())
            };
            let refresh = |issuer: v1::Issuer| async move {
                let result = self.refresh_issuer(&issuer).await;
                if let Err(why) = &result {
                    tracing::warn!(issuer = issuer.name, why, "keeping an issuer's previous keys");
                }
                self.observed.lock().refresher.record(&issuer.name, result, Instant::now());
            };
            join_all(due.into_iter().map(refresh)).await;
        }
    }

    /// Fetches an issuer's keys, and distributes them if they have changed.
    async fn refresh_issuer(&self, issuer: &v1::Issuer) -> Result<(), String> {
        let (net, exec) = (&*self.net, &*self.exec);
        let login = self.access.issuer_login();
        let jwks = jwt::fetch_keys(net, exec, self.records.now_ms(), issuer, login).await?;
        let store = |policy: &mut v1::Policy| {
            // An operator may have changed the issuer meanwhile.
            if let Some(same) = policy.issuers.iter_mut().find(|other| *other == issuer) {
                same.jwks = jwks.clone();
            }
            change::check_size(policy)
        };
        let stored = self.records.change_policy(store).await.map_err(|error| error.to_string())?;
        let stored = stored.map_err(|fault| fault.message)?;
        if stored.changed {
            tracing::info!(issuer = issuer.name, "an issuer's keys have changed");
            self.access_round(&stored.policy, &Ask::Callers).await;
        }
        Ok(())
    }
}

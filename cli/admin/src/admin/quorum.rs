//! Explains a slow or failed key request when unreachable nodes have cost its shard the quorum. In
//! that case the client's last error is arbitrary and does not show the cause.

use std::sync::OnceLock;
use std::time::Duration;

use coracle_cli_base::args::Global;
use coracle_cli_base::cluster_state::{ClusterState, voters};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_client::ShardId;
use coracle_server_diagnosis::shards_with_verb;

use super::health::Health;

/// Delay before reporting what the command is waiting for. A failover finishes sooner.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Runs a single-request command and adds a diagnosis if a quorum is lost.
pub async fn with_diagnosis(
    command: impl Future<Output = Result<(), Failure>>,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let cached_state = OnceLock::new();
    let notice = async {
        tokio::time::sleep(NOTICE_DELAY).await;
        if let Ok(cluster) = ClusterState::of(global).await {
            let cluster = cached_state.get_or_init(|| cluster);
            quorum_loss(cluster, None)
                .iter()
                .for_each(|lost| output.note(&format!("still trying: {lost}")));
        }
        std::future::pending().await
    };
    let result = tokio::select! {
        result = command => result,
        result = notice => result,
    };
    match result {
        Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {
            let Some(shard) = failure.shard else { return Err(failure) };
            let lost = cached_state.get().and_then(|cluster| quorum_loss(cluster, Some(shard)));
            let lost = lost.map(|lost| format!("{lost}; ")).unwrap_or_default();
            Err(Failure { what: format!("{lost}{}", failure.what), ..failure })
        }
        result => result,
    }
}

/// Describes the shards without a quorum, optionally restricted to `only`, and their unreachable
/// voters.
fn quorum_loss(cluster: &ClusterState, only: Option<ShardId>) -> Option<String> {
    // The map came through a tunnel or a load balancer, behind which all nodes may run.
    if cluster.nodes.is_empty() {
        return None;
    }
    let health = Health::of(cluster);
    let lost = &health.without_quorum;
    let is_lost = |id: ShardId| lost.contains(&id.0) && only.is_none_or(|only| only == id);
    let shards: Vec<_> = cluster.map.shards.iter().filter(|shard| is_lost(shard.id)).collect();
    let is_unreachable = |node: &coracle_client::NodeId| !cluster.nodes.contains_key(node);
    let mut nodes: Vec<_> =
        shards.iter().flat_map(|shard| voters(shard)).filter(is_unreachable).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let names: Vec<String> = nodes.iter().map(|node| format!("n{node}")).collect();
    let what = match shards.as_slice() {
        [] => return None,
        [shard] => format!("shard {} has no quorum", shard.id),
        _ => format!("{} no quorum", shards_with_verb(lost, "has", "have")),
    };
    (!names.is_empty()).then(|| format!("{what}: cannot reach {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::super::health::tests::cluster;
    use super::*;

    #[test]
    fn lost_quorum_names_the_unreachable_voters() {
        let of = |reachable: &[u64], only| quorum_loss(&cluster(reachable), only);
        let expected = "shard 1 has no quorum: cannot reach n2, n3";
        assert_eq!(of(&[1, 4, 5], None).as_deref(), Some(expected));
        assert_eq!(of(&[1, 4, 5], Some(ShardId(1))).as_deref(), Some(expected));
        assert_eq!(of(&[1, 4, 5], Some(ShardId(2))), None);
        assert_eq!(of(&[1, 2, 4], None), None);
        assert_eq!(of(&[], None), None);
    }
}

//! Times the work that the controller of a large cluster repeats every second at rest: it decodes
//! and applies all reports, runs the balancer, and looks for splits and merges. Every shard has
//! load, which keeps changing. The network, the audits and the status queries of the diagnosis are
//! not included.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_proto::{peer, v1};
use coracle_server_planner::decide::auto_merge::AutoMerge;
use coracle_server_planner::decide::auto_split::AutoSplit;
use coracle_server_planner::decide::balancer::{balancer_status, schedule};
use coracle_server_planner::observed::ObservedState;
use coracle_server_planner::record_set::RecordSet;
use prost::Message;

/// Virtual seconds that are timed.
const SECONDS: u32 = 60;
/// Virtual seconds before them, after which the cluster counts as stable.
const SETTLING_SECONDS: u32 = 10;

/// The cost of a cluster at rest.
pub(super) struct Cost {
    /// Bytes of all nodes' reports.
    pub(super) report_bytes: usize,
    /// Percent of a core.
    pub(super) percent: f64,
    /// Duration of the first second with a plan.
    pub(super) plan: Duration,
}

/// Measures on this thread, so a busy machine raises the figures.
pub(super) fn measure(records: &RecordSet) -> Result<Cost, String> {
    let start = tokio::time::Instant::now();
    let nodes = Some((records.map.nodes.iter().map(|node| node.id).collect(), start));
    let (mut splits, mut merges) = (AutoSplit::default(), AutoMerge::default());
    let mut observed = ObservedState { nodes, ..ObservedState::default() };
    let mut second = |number: u32| -> Result<Duration, String> {
        let reports = reports(&records.map, number.into());
        let (began, now) = (Instant::now(), start + Duration::from_secs(number.into()));
        for (node, report) in &reports {
            let report = peer::NodeReport::decode(report.clone()).map_err(|why| why.to_string())?;
            let led = observed.apply_report(*node, &report, now);
            observed.leaders.extend(led.into_keys().map(|shard| (shard, *node)));
        }
        observed.prune(&records.map);
        // The balancer works on copies.
        schedule(&mut records.clone(), &observed.clone(), now, 0);
        if number.is_multiple_of(2) {
            std::hint::black_box(splits.next(records, &observed, now));
            std::hint::black_box(merges.next(records, &observed, (now, 0)));
        }
        if number.is_multiple_of(15) {
            balancer_status(records, &observed.clone(), now);
        }
        Ok(began.elapsed())
    };
    let plan = second(SETTLING_SECONDS)?;
    let timed = (1..=SECONDS).map(|number| second(SETTLING_SECONDS + number));
    let spent: Duration = timed.sum::<Result<_, String>>()?;
    let percent = 100.0 * spent.as_secs_f64() / f64::from(SECONDS);
    let report_bytes = reports(&records.map, 0).values().map(Bytes::len).sum();
    Ok(Cost { report_bytes, percent, plan })
}

/// Returns each node's encoded report for a second.
fn reports(map: &v1::ShardMap, second: u64) -> BTreeMap<u64, Bytes> {
    let heard = map.nodes.iter().map(|node| peer::NodeHeard { node: node.id, silent_ms: 50 });
    let empty = peer::NodeReport { heard: heard.collect(), ..Default::default() };
    let mut reports: BTreeMap<u64, peer::NodeReport> =
        map.nodes.iter().map(|node| (node.id, empty.clone())).collect();
    for shard in &map.shards {
        let leader_node = shard.replicas[0].node;
        for replica in &shard.replicas {
            let status = v1::GroupStatus {
                shard: shard.id,
                replica: replica.id,
                role: if replica.node == leader_node { "leader" } else { "follower" }.to_owned(),
                term: 5,
                leader_node,
                last_index: 1 << 24,
                applied_index: 1 << 24,
                first_index: 1 << 23,
                epoch: shard.epoch,
                state_bytes: 1 << 30,
                reads_per_second: if replica.node == leader_node { 100 + second } else { 0 },
                start: shard.start,
                end: shard.end,
                ..Default::default()
            };
            reports.entry(replica.node).or_default().replicas.push(status.encode_to_vec().into());
        }
    }
    reports.into_iter().map(|(node, report)| (node, report.encode_to_vec().into())).collect()
}

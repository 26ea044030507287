//! Puts the nodes' histories on one time axis, for charts, the heat map and the list of leader
//! changes. A time that a node has no sample for is a gap, never a zero. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_cli_admin::top::quantile;
use coracle_proto::v1::{HistorySample, LeaderChange, NodeHistoryResponse};
use serde::Serialize;

/// Step and number of the times of an hour and of a day, as the nodes sample them.
const HOUR: (u64, u64) = (10_000, 360);
const DAY: (u64, u64) = (300_000, 288);
/// Shards at one time of the heat map, about its height in rows. Less busy ones are left out.
const HEAT_SHARDS_MAX: usize = 128;
/// Leader changes in an answer. Older ones are left out.
const CHANGES_MAX: usize = 1_000;
/// A sample's end is by the wall clock and its length is not, so neighbours may not quite touch.
const SLACK_MS: u64 = 1_000;

/// A node's id with its history, or with the word for why it has none.
pub(crate) type Answer = (u64, Result<NodeHistoryResponse, &'static str>);
/// The histories that nodes sent earlier, by node.
pub(crate) type Kept = BTreeMap<u64, NodeHistoryResponse>;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HistoryView {
    step_ms: u64,
    times_ms: Vec<u64>,
    cluster: Series,
    nodes: Vec<NodeView>,
    problems: Vec<BTreeSet<String>>,
    heat: Vec<Vec<Heat>>,
    leader_changes: Vec<ChangeView>,
}

#[derive(Serialize)]
struct NodeView {
    id: u64,
    state: &'static str,
    #[serde(flatten)]
    series: Series,
}

/// The figures of some nodes together, with one entry for each time.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Series {
    nodes_reporting: Vec<usize>,
    requests_per_second: Vec<Option<f64>>,
    errors_per_second: Vec<Option<f64>>,
    read_p50_us: Vec<Option<u64>>,
    write_p50_us: Vec<Option<u64>>,
    read_p99_us: Vec<Option<u64>>,
    write_p99_us: Vec<Option<u64>>,
    cpu_millicores: Vec<Option<u64>>,
    memory_bytes: Vec<Option<u64>>,
    disk_free_bytes: Vec<Option<u64>>,
}

/// A shard, its arc's ends from 0 to 1, and its keys read and written per second. Several rings
/// share that range equally, in the order of their ids.
#[derive(Debug, PartialEq, Serialize)]
struct Heat(u64, f64, f64, f64, f64);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ChangeView {
    noticed_ms: u64,
    shard: u64,
    term: u64,
    leader: u64,
    previous: u64,
}

/// Requests by the bound of their latency in microseconds, and those beyond the last bound.
struct Latencies {
    within: BTreeMap<u64, f64>,
    slower: f64,
}

/// A sample with its node's latency bounds.
type Sample<'a> = (&'a HistorySample, &'a [u64]);

/// A node that does not answer keeps its past, or the sums would fall for times when it served.
pub(crate) fn view(answers: &[Answer], kept: &Kept, is_day: bool) -> HistoryView {
    let (step_ms, steps) = if is_day { DAY } else { HOUR };
    let current: Vec<&NodeHistoryResponse> =
        answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).collect();
    let histories: Vec<&NodeHistoryResponse> =
        answers.iter().filter_map(|(id, answer)| answer.as_ref().ok().or(kept.get(id))).collect();
    let times_ms = times(if current.is_empty() { &histories } else { &current }, step_ms, steps);
    let mut nodes = Vec::new();
    for (id, answer) in answers {
        let (history, mut series) = (answer.as_ref().ok().or(kept.get(id)), Series::default());
        for time in &times_ms {
            series.push(history.and_then(|it| sample_at(it, *time)).as_slice());
        }
        nodes.push(NodeView {
            id: *id,
            state: answer.as_ref().err().copied().unwrap_or("up"),
            series,
        });
    }
    let loads = histories.iter().flat_map(|it| &it.samples).flat_map(|sample| &sample.replicas);
    let rings: BTreeSet<u64> = loads.map(|load| load.ring).collect();
    let (mut cluster, mut problems, mut heat) = (Series::default(), Vec::new(), Vec::new());
    for time in &times_ms {
        let samples: Vec<Sample> = histories.iter().filter_map(|it| sample_at(it, *time)).collect();
        cluster.push(&samples);
        let names = samples.iter().flat_map(|(sample, _)| &sample.problems);
        problems.push(names.cloned().collect::<BTreeSet<String>>());
        heat.push(busiest(&samples, &rings));
    }
    let leader_changes = changes(&histories);
    HistoryView { step_ms, times_ms, cluster, nodes, problems, heat, leader_changes }
}

/// Returns the times from the first sample on. They end where a node's sample is still in progress,
/// or the last sums would lack that node.
fn times(histories: &[&NodeHistoryResponse], step_ms: u64, steps: u64) -> Vec<u64> {
    let ends = || histories.iter().filter_map(|it| Some(it.samples.last()?.ended_ms));
    let starts = histories.iter().filter_map(|it| it.samples.first());
    let first = starts.map(|it| it.ended_ms.saturating_sub(it.lasted_ms)).min();
    let (Some(first), Some(newest)) = (first, ends().max()) else { return Vec::new() };
    // A node that has stopped sampling must not hold the others back.
    let last = ends().filter(|end| newest - end <= 2 * step_ms).min().unwrap_or(newest) / step_ms;
    let first = (first / step_ms + 1).max((last + 1).saturating_sub(steps));
    (first..=last).map(|step| step * step_ms).collect()
}

fn sample_at(history: &NodeHistoryResponse, time_ms: u64) -> Option<Sample<'_>> {
    let sample =
        history.samples.get(history.samples.partition_point(|it| it.ended_ms < time_ms))?;
    let covers =
        sample.ended_ms.saturating_sub(time_ms) < sample.lasted_ms.saturating_add(SLACK_MS);
    covers.then_some((sample, history.latency_bounds_us.as_slice()))
}

impl Series {
    fn push(&mut self, samples: &[Sample]) {
        let rate = |count: fn(&HistorySample) -> u64| {
            let rates = samples.iter().map(|(it, _)| per_second(count(it), it));
            rates.reduce(|a, b| a + b).map(rounded)
        };
        let sum = |figure: fn(&HistorySample) -> u64| {
            samples.iter().map(|(it, _)| figure(it)).reduce(u64::saturating_add)
        };
        self.nodes_reporting.push(samples.len());
        self.requests_per_second.push(rate(|it| it.requests));
        self.errors_per_second.push(rate(|it| it.errors));
        let reads = merged(samples, |it| it.read_latency_buckets.as_slice());
        let writes = merged(samples, |it| it.write_latency_buckets.as_slice());
        self.read_p50_us.push(reads.quantile_us(0.5));
        self.write_p50_us.push(writes.quantile_us(0.5));
        self.read_p99_us.push(reads.quantile_us(0.99));
        self.write_p99_us.push(writes.quantile_us(0.99));
        self.cpu_millicores.push(sum(|it| it.cpu_millicores));
        self.memory_bytes.push(sum(|it| it.memory_bytes));
        self.disk_free_bytes.push(sum(|it| it.disk_free_bytes));
    }
}

/// Adds the buckets by their bounds, which may differ between versions.
fn merged(samples: &[Sample], buckets: fn(&HistorySample) -> &[u64]) -> Latencies {
    let (mut within, mut slower) = (BTreeMap::<u64, f64>::new(), 0.0);
    for (sample, bounds) in samples {
        for (index, count) in buckets(sample).iter().enumerate() {
            match bounds.get(index) {
                Some(bound) => *within.entry(*bound).or_default() += *count as f64,
                None => slower += *count as f64,
            }
        }
    }
    Latencies { within, slower }
}

impl Latencies {
    fn quantile_us(&self, share: f64) -> Option<u64> {
        let bounds: Vec<Duration> =
            self.within.keys().copied().map(Duration::from_micros).collect();
        let buckets: Vec<f64> = self.within.values().copied().chain([self.slower]).collect();
        quantile(&bounds, &buckets, share).map(|it| (it.as_secs_f64() * 1e6).round() as u64)
    }
}

/// Adds up the replicas of each shard.
fn busiest(samples: &[Sample], rings: &BTreeSet<u64>) -> Vec<Heat> {
    let part = |position: u64| position as f64 / u64::MAX as f64;
    let mut shards: BTreeMap<u64, Heat> = BTreeMap::new();
    for (sample, _) in samples {
        for load in &sample.replicas {
            let end = if load.end == 0 { 1.0 } else { part(load.end) };
            let place =
                |at: f64| (rings.range(..load.ring).count() as f64 + at) / rings.len() as f64;
            let new = Heat(load.shard, place(part(load.start)), place(end), 0.0, 0.0);
            let heat = shards.entry(load.shard).or_insert(new);
            heat.3 = rounded(heat.3 + per_second(load.reads, sample));
            heat.4 = rounded(heat.4 + per_second(load.writes, sample));
        }
    }
    let mut shards: Vec<Heat> = shards.into_values().collect();
    shards.sort_by(|a, b| (b.3 + b.4).total_cmp(&(a.3 + a.4)));
    shards.truncate(HEAT_SHARDS_MAX);
    shards
}

/// Returns each change as its first witness saw it, the latest first.
fn changes(histories: &[&NodeHistoryResponse]) -> Vec<ChangeView> {
    let mut all: Vec<&LeaderChange> = histories.iter().flat_map(|it| &it.leader_changes).collect();
    all.sort_by_key(|it| (it.shard, it.term, it.noticed_ms));
    all.dedup_by_key(|it| (it.shard, it.term));
    all.sort_by_key(|it| std::cmp::Reverse(it.noticed_ms));
    let latest = all.into_iter().take(CHANGES_MAX).map(|it| ChangeView {
        noticed_ms: it.noticed_ms,
        shard: it.shard,
        term: it.term,
        leader: it.leader_node,
        previous: it.previous_node,
    });
    latest.collect()
}

fn per_second(count: u64, sample: &HistorySample) -> f64 {
    count as f64 * 1_000.0 / sample.lasted_ms.max(1) as f64
}

/// Keeps the JSON short, and one event in five minutes above zero.
fn rounded(rate: f64) -> f64 {
    (rate * 1_000.0).round() / 1_000.0
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1::ReplicaLoad;

    use super::*;

    fn history(ends_s: &[u64], noticed_ms: u64) -> NodeHistoryResponse {
        let sample = |end: &u64| HistorySample {
            ended_ms: end * 1_000,
            lasted_ms: 10_000,
            requests: 100,
            read_latency_buckets: vec![0, 100],
            replicas: vec![ReplicaLoad {
                shard: 7,
                start: 1 << 63,
                reads: 100,
                ..Default::default()
            }],
            ..Default::default()
        };
        NodeHistoryResponse {
            latency_bounds_us: vec![1_000],
            samples: ends_s.iter().map(sample).collect(),
            leader_changes: vec![LeaderChange { noticed_ms, term: 2, ..Default::default() }],
        }
    }

    #[test]
    fn restarted_and_silent_nodes_leave_gaps() {
        let (steady, restarted) = (history(&[13, 23, 33, 43], 9), history(&[36], 5));
        let answers = [(1, Ok(steady)), (2, Ok(restarted)), (3, Err("down"))];
        let view = view(&answers, &Kept::new(), false);
        assert_eq!(view.times_ms, [10_000, 20_000, 30_000]);
        assert_eq!(view.cluster.requests_per_second, [Some(10.0), Some(10.0), Some(20.0)]);
        assert_eq!(view.cluster.nodes_reporting, [1, 1, 2]);
        assert_eq!(
            (view.cluster.read_p99_us[2], view.cluster.write_p99_us[2]),
            (Some(1_000), None)
        );
        assert_eq!(view.nodes[1].series.errors_per_second, [None, None, Some(0.0)]);
        assert_eq!((view.nodes[2].state, view.nodes[2].series.memory_bytes[2]), ("down", None));
        assert_eq!(view.heat[2], [Heat(7, 0.5, 1.0, 20.0, 0.0)]);
        assert_eq!((view.leader_changes.len(), view.leader_changes[0].noticed_ms), (1, 5));
    }

    #[test]
    fn a_silent_node_keeps_its_past_and_holds_no_other_back() {
        let answers = [(1, Ok(history(&[13, 23, 33], 0))), (2, Err("down"))];
        let view = view(&answers, &Kept::from([(2, history(&[13, 23], 0))]), false);
        assert_eq!(view.cluster.requests_per_second, [Some(20.0), Some(20.0), Some(10.0)]);
        assert_eq!(view.nodes[1].series.nodes_reporting, [1, 1, 0]);
        assert_eq!(view.nodes[1].state, "down");
    }

    #[test]
    fn the_median_and_the_p99_are_interpolated() {
        let mut node = history(&[13], 0);
        node.latency_bounds_us = vec![1_000, 11_000];
        node.samples[0].write_latency_buckets = vec![80, 20];
        let cluster = view(&[(1, Ok(node))], &Kept::new(), false).cluster;
        assert_eq!((cluster.write_p50_us[0], cluster.write_p99_us[0]), (Some(625), Some(10_500)));
        assert_eq!(cluster.read_p50_us[0], Some(6_000));
    }

    #[test]
    fn equal_arcs_of_two_rings_do_not_overlap() {
        let mut node = history(&[13], 0);
        let replicas = &mut node.samples[0].replicas;
        replicas.push(ReplicaLoad { shard: 9, ring: 9, ..replicas[0] });
        let heat = view(&[(1, Ok(node))], &Kept::new(), false).heat;
        assert_eq!(heat[0], [Heat(7, 0.25, 0.5, 10.0, 0.0), Heat(9, 0.75, 1.0, 10.0, 0.0)]);
    }

    #[test]
    fn no_samples_give_no_times() {
        let answers = [(1, Ok(history(&[], 0))), (2, Err("down"))];
        assert!(view(&answers, &Kept::new(), true).times_ms.is_empty());
    }
}

//! Keeps an hour and a day of a node's figures, and the new leaders that its replicas saw.
//! Operators open the console after the trouble began, so each node records unasked.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coracle_proto::shard_map::{META_SHARD, ShardId};
use coracle_proto::v1;

/// Least length and number of the samples of the hour and of the day: about 1 MiB in all. The
/// oldest sample gives way.
const SPANS: [(Duration, usize); 2] =
    [(Duration::from_secs(10), 360), (Duration::from_secs(300), 288)];
/// Replicas in a sample. Less busy ones are left out.
const REPLICAS_MAX: usize = 32;
/// Leader changes kept, enough for several failovers of a large node. The oldest gives way.
const CHANGES_MAX: usize = 1_024;

/// Methods that make up the read latency. A scan takes as long as its range is.
pub const READ_METHODS: &[&str] = &["Get", "BatchGet"];
/// Methods that make up the write latency. A delete-range takes as long as its range is.
pub const WRITE_METHODS: &[&str] =
    &["Put", "Delete", "Write", "Commit", "Take", "Extend", "Finish", "Fail"];

/// The history of one node.
#[derive(Default)]
pub(super) struct History {
    /// In the order of [`SPANS`].
    series: [Series; 2],
    latency_bounds_us: Vec<u64>,
    /// The last known term and leader of each local replica's shard.
    leaders: BTreeMap<u64, (u64, u64)>,
    changes: VecDeque<v1::LeaderChange>,
}

/// The samples of one length, and the one in progress.
#[derive(Default)]
struct Series {
    samples: VecDeque<v1::HistorySample>,
    began: Duration,
    counts_before: Counts,
    cpu_millicores: u64,
    memory_bytes: u64,
    problems: BTreeSet<&'static str>,
}

/// Counts since the node's start.
#[derive(Clone, Default)]
pub(super) struct Counts {
    latency_bounds_us: Vec<u64>,
    requests: u64,
    errors: u64,
    read_buckets: Vec<u64>,
    write_buckets: Vec<u64>,
    /// Keys read and written, by shard.
    keys: BTreeMap<u64, (u64, u64)>,
}

impl Counts {
    pub(super) fn new(
        (latency_bounds_us, methods): (Vec<u64>, Vec<v1::MethodActivity>),
        keys: Vec<(ShardId, u64, u64)>,
    ) -> Counts {
        let buckets = |names: &[&str]| {
            let mut sums: Vec<u64> = Vec::new();
            for method in methods.iter().filter(|it| names.contains(&it.method.as_str())) {
                sums.resize(method.latency_buckets.len(), 0);
                sums.iter_mut().zip(&method.latency_buckets).for_each(|(sum, it)| *sum += it);
            }
            sums
        };
        Counts {
            latency_bounds_us,
            requests: methods.iter().map(|it| it.requests).sum(),
            errors: methods.iter().map(|it| it.errors).sum(),
            read_buckets: buckets(READ_METHODS),
            write_buckets: buckets(WRITE_METHODS),
            keys: keys.into_iter().map(|(id, reads, writes)| (id.0, (reads, writes))).collect(),
        }
    }
}

impl History {
    /// Takes in the state at a time since the node's start. Calls `count` only if a sample ends.
    pub(super) fn observe(
        &mut self,
        (at, now_ms): (Duration, u64),
        status: &v1::NodeStatusResponse,
        problems: &[&'static str],
        count: impl Fn() -> Counts,
    ) {
        self.note_leaders(now_ms, &status.groups);
        for (series, (length, samples_max)) in self.series.iter_mut().zip(SPANS) {
            series.problems.extend(problems.iter().copied());
            if let Some(vitals) = &status.vitals {
                series.cpu_millicores = series.cpu_millicores.max(vitals.cpu_millicores);
                series.memory_bytes = series.memory_bytes.max(vitals.memory_bytes);
            }
            if at >= series.began + length {
                let counts = count();
                self.latency_bounds_us.clone_from(&counts.latency_bounds_us);
                if series.samples.len() == samples_max {
                    series.samples.pop_front();
                }
                series.end_sample((at, now_ms), status, counts);
            }
        }
    }

    pub(super) fn report(&self, is_day: bool) -> v1::NodeHistoryResponse {
        v1::NodeHistoryResponse {
            latency_bounds_us: self.latency_bounds_us.clone(),
            samples: self.series[usize::from(is_day)].samples.iter().cloned().collect(),
            leader_changes: Vec::from(self.changes.clone()),
        }
    }

    /// The first leader that a replica sees is no change: it may have led for long.
    fn note_leaders(&mut self, noticed_ms: u64, groups: &[v1::GroupStatus]) {
        let known = std::mem::take(&mut self.leaders);
        for group in groups {
            let (shard, term, leader_node) = (group.shard, group.term, group.leader_node);
            let before = known.get(&shard).copied();
            let now = (leader_node != 0).then_some((term, leader_node));
            if let Some(latest) = now.or(before) {
                self.leaders.insert(shard, latest);
            }
            if let Some((term_before, previous_node)) = before
                && leader_node != 0
                && term > term_before
            {
                if self.changes.len() == CHANGES_MAX {
                    self.changes.pop_front();
                }
                let change =
                    v1::LeaderChange { noticed_ms, shard, term, leader_node, previous_node };
                self.changes.push_back(change);
            }
        }
    }
}

impl Series {
    fn end_sample(
        &mut self,
        (at, ended_ms): (Duration, u64),
        status: &v1::NodeStatusResponse,
        now: Counts,
    ) {
        let before = &self.counts_before;
        self.samples.push_back(v1::HistorySample {
            ended_ms,
            lasted_ms: at.saturating_sub(self.began).as_millis() as u64,
            requests: now.requests.saturating_sub(before.requests),
            errors: now.errors.saturating_sub(before.errors),
            read_latency_buckets: added(&before.read_buckets, &now.read_buckets),
            write_latency_buckets: added(&before.write_buckets, &now.write_buckets),
            cpu_millicores: std::mem::take(&mut self.cpu_millicores),
            memory_bytes: std::mem::take(&mut self.memory_bytes),
            disk_free_bytes: status.disk_free_bytes,
            problems: std::mem::take(&mut self.problems).into_iter().map(str::to_owned).collect(),
            replicas: busiest(&status.groups, before, &now),
        });
        (self.began, self.counts_before) = (at, now);
    }
}

fn added(before: &[u64], now: &[u64]) -> Vec<u64> {
    let before = before.iter().copied().chain(std::iter::repeat(0));
    now.iter().zip(before).map(|(now, before)| now.saturating_sub(before)).collect()
}

fn busiest(groups: &[v1::GroupStatus], before: &Counts, now: &Counts) -> Vec<v1::ReplicaLoad> {
    let load = |group: &v1::GroupStatus| {
        let [before, now] =
            [before, now].map(|counts| counts.keys.get(&group.shard).copied().unwrap_or_default());
        // A count falls if its replica was removed and created again.
        let (reads, writes) = (now.0.saturating_sub(before.0), now.1.saturating_sub(before.1));
        let v1::GroupStatus { shard, ring, start, end, .. } = *group;
        v1::ReplicaLoad { shard, ring, start, end, reads, writes }
    };
    let loads = groups.iter().filter(|group| group.shard != META_SHARD.0).map(load);
    let mut loads: Vec<_> = loads.filter(|it| it.reads + it.writes > 0).collect();
    loads.sort_by_key(|it| Reverse(it.reads + it.writes));
    loads.truncate(REPLICAS_MAX);
    loads.shrink_to_fit();
    loads
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(shards: u64, term: u64, leader_node: u64) -> v1::NodeStatusResponse {
        let group = |shard| v1::GroupStatus {
            shard,
            start: shard,
            term,
            leader_node,
            ..Default::default()
        };
        v1::NodeStatusResponse { groups: (1..=shards).map(group).collect(), ..Default::default() }
    }

    /// Returns the counts after `seconds` of one get a second, and of N writes to shard N.
    fn counts(seconds: u64, shards: u64) -> Counts {
        let (method, latency_buckets) = ("Get".to_owned(), vec![seconds, 0]);
        let gets = v1::MethodActivity { method, requests: seconds, errors: 0, latency_buckets };
        let keys = (1..=shards).map(|shard| (ShardId(shard), 0, shard * seconds));
        Counts::new((vec![1_000], vec![gets]), keys.collect())
    }

    fn run(seconds: u64, shards: u64) -> History {
        let (mut history, status) = (History::default(), status(shards, 1, 1));
        for second in (5..=seconds).step_by(5) {
            let problems: &[&'static str] = if second == 15 { &["disk_slow"] } else { &[] };
            let time = (Duration::from_secs(second), second * 1_000);
            history.observe(time, &status, problems, || counts(second, shards));
        }
        history
    }

    #[test]
    fn a_sample_covers_only_its_period_and_the_busiest_replicas() {
        let history = run(300, 40);
        let (hour, day) = (history.report(false).samples, history.report(true).samples);
        assert_eq!((hour.len(), day.len()), (30, 1));
        let second = &hour[1];
        assert_eq!((second.ended_ms, second.lasted_ms, second.requests), (20_000, 10_000, 10));
        assert_eq!(second.read_latency_buckets, [10, 0]);
        let first = &second.replicas[0];
        assert_eq!((second.replicas.len(), first.start, first.writes), (REPLICAS_MAX, 40, 400));
        let problems = [&hour[0], second, &hour[2], &day[0]].map(|it| it.problems.len());
        assert_eq!((problems, day[0].requests), ([0, 1, 0, 1], 300));
    }

    #[test]
    fn the_write_latency_includes_commits() {
        let method = |(name, requests): (&str, u64)| v1::MethodActivity {
            method: name.to_owned(),
            requests,
            errors: 0,
            latency_buckets: vec![requests, 0],
        };
        let methods = [("Put", 1), ("Commit", 20), ("DeleteRange", 300)].map(method);
        assert_eq!(Counts::new((vec![1_000], methods.into()), Vec::new()).write_buckets, [21, 0]);
    }

    #[test]
    fn old_samples_give_way() {
        let history = run(25 * 3_600, 1);
        let (hour, day) = (history.report(false).samples, history.report(true).samples);
        assert_eq!((hour.len(), day.len(), day[0].ended_ms), (360, 288, 3_900_000));
    }

    #[test]
    fn a_new_leader_is_noted_once_with_the_one_before() {
        let mut history = History::default();
        for (at, (term, leader)) in (0..).zip([(3, 1), (3, 1), (4, 0), (5, 2), (5, 2)]) {
            history.note_leaders(at, &status(1, term, leader).groups);
        }
        let change =
            v1::LeaderChange { noticed_ms: 3, shard: 1, term: 5, leader_node: 2, previous_node: 1 };
        assert_eq!(history.report(false).leader_changes, [change]);
    }
}

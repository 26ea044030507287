//! Derives rates and latency percentiles from two readings of a node's cumulative counts.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::ShardId;
use coracle_client::admin::{MethodActivity, NodeActivity};

/// The time between two readings of one node, by that node's clock.
pub(super) struct Interval<'a> {
    before: &'a NodeActivity,
    now: &'a NodeActivity,
}

impl<'a> Interval<'a> {
    /// Returns `None` if a reading is missing or the node has restarted between them.
    pub(super) fn new(
        before: Option<&'a NodeActivity>,
        now: Option<&'a NodeActivity>,
    ) -> Option<Interval<'a>> {
        let (before, now) = (before?, now?);
        (now.counted > before.counted).then_some(Interval { before, now })
    }

    /// Returns the increase per second of a count, summed over the methods.
    pub(super) fn rate(&self, count: fn(&MethodActivity) -> u64) -> f64 {
        let sum = |activity: &NodeActivity| activity.methods.iter().map(count).sum();
        self.per_second(sum(self.before), sum(self.now))
    }

    /// Returns each local shard with its keys read and written per second.
    pub(super) fn shard_rates(&self) -> Vec<(ShardId, f64, f64)> {
        let before = self.before.shards.iter().map(|it| (it.shard, (it.reads, it.writes)));
        let before: BTreeMap<_, _> = before.collect();
        let rates = self.now.shards.iter().map(|now| {
            let (reads, writes) = before.get(&now.shard).copied().unwrap_or_default();
            (now.shard, self.per_second(reads, now.reads), self.per_second(writes, now.writes))
        });
        rates.collect()
    }

    /// Estimates the 99th percentile of the requests to `methods`, if there were any.
    pub(super) fn p99(&self, methods: &[&str]) -> Option<Duration> {
        let bounds = &self.now.latency_bounds;
        let count = |activity: &NodeActivity, bucket: usize| -> u64 {
            let chosen = activity.methods.iter().filter(|it| methods.contains(&it.method.as_str()));
            chosen.filter_map(|method| method.latency_buckets.get(bucket)).sum()
        };
        let added = |bucket| count(self.now, bucket).saturating_sub(count(self.before, bucket));
        let buckets: Vec<f64> = (0..=bounds.len()).map(|bucket| added(bucket) as f64).collect();
        quantile(bounds, &buckets, 0.99)
    }

    /// A count falls if its replica was removed and created again.
    fn per_second(&self, before: u64, now: u64) -> f64 {
        now.saturating_sub(before) as f64 / (self.now.counted - self.before.counted).as_secs_f64()
    }
}

/// Estimates the latency that a `share` of the requests in `buckets` stayed within, if there are
/// any. As Prometheus does, it interpolates within a bucket and never exceeds the last bound.
pub fn quantile(bounds: &[Duration], buckets: &[f64], share: f64) -> Option<Duration> {
    let mut rank = buckets.iter().sum::<f64>() * share;
    if rank == 0.0 {
        return None;
    }
    let mut lower = Duration::ZERO;
    for (upper, requests) in bounds.iter().zip(buckets.iter().copied()) {
        if rank <= requests {
            return Some(lower + upper.saturating_sub(lower).mul_f64(rank / requests));
        }
        (lower, rank) = (*upper, rank - requests);
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;

    fn reading(counted_ms: u64, gets: [u64; 3]) -> NodeActivity {
        let requests = gets.iter().sum();
        NodeActivity::from_wire(v1::NodeActivityResponse {
            counted_ms,
            latency_bounds_us: vec![1_000, 11_000],
            methods: vec![v1::MethodActivity {
                method: "Get".to_owned(),
                requests,
                errors: gets[2],
                latency_buckets: gets.to_vec(),
            }],
            shards: vec![v1::ShardActivity { shard: 1, reads: requests, writes: 0 }],
            ..Default::default()
        })
    }

    #[test]
    fn rates_cover_only_the_interval() {
        let (before, now) = (reading(1_000, [50, 0, 900]), reading(3_000, [246, 2, 902]));
        let interval = Interval::new(Some(&before), Some(&now)).unwrap();
        assert_eq!((interval.rate(|it| it.requests), interval.rate(|it| it.errors)), (100.0, 1.0));
        assert_eq!(interval.shard_rates(), [(ShardId(1), 100.0, 0.0)]);
        assert!(Interval::new(Some(&now), Some(&before)).is_none(), "a restart");
        assert!(Interval::new(None, Some(&now)).is_none());
    }

    #[test]
    fn p99_interpolates_within_its_bucket() {
        let p99_ms = |gets, methods: &[&str]| {
            let (before, now) = (reading(1, [0, 0, 7]), reading(2, gets));
            let p99 = Interval::new(Some(&before), Some(&now)).unwrap().p99(methods);
            p99.map(|p99| (p99.as_secs_f64() * 1e3).round())
        };
        assert_eq!(p99_ms([98, 2, 7], &["Get"]), Some(6.0));
        assert_eq!(p99_ms([50, 0, 57], &["Get"]), Some(11.0), "beyond the last bound");
        assert_eq!(p99_ms([0, 0, 7], &["Get"]), None);
        assert_eq!(p99_ms([98, 2, 7], &["Put"]), None);
    }
}

//! Reads the request counts and latency buckets from the node's metrics.
//!
//! The metrics library reveals a histogram's buckets only by encoding them, so this parses the text
//! of the two metrics. In return, `coracle top` adds no work to a request and agrees with
//! Prometheus.

use std::collections::BTreeMap;

use coracle_proto::reason::Reason;
use coracle_proto::v1;
use prometheus_client::encoding::text;
use prometheus_client::registry::Registry;

use crate::metrics::Metrics;

/// Stands for the bound of the last bucket, which has none.
const UNBOUNDED: u64 = u64::MAX;

/// A view of the metrics of requests.
pub(super) struct RequestCounts(Registry);

#[derive(Default)]
struct MethodCounts {
    requests: u64,
    errors: u64,
    /// Cumulative request counts, by upper latency bound in microseconds.
    within: BTreeMap<u64, u64>,
}

impl RequestCounts {
    pub(super) fn new(metrics: &Metrics) -> RequestCounts {
        let mut registry = Registry::default();
        registry.register("requests", "", metrics.requests.clone());
        registry.register("latency", "", metrics.request_duration_seconds.clone());
        RequestCounts(registry)
    }

    /// Returns the buckets' bounds in microseconds, and the counts of the methods that were used.
    pub(super) fn read(&self) -> (Vec<u64>, Vec<v1::MethodActivity>) {
        let mut page = String::new();
        text::encode(&mut page, &self.0).expect("writing to a String cannot fail");
        let mut methods: BTreeMap<&str, MethodCounts> = BTreeMap::new();
        for series in page.lines().filter_map(Series::parse) {
            let counts = methods.entry(series.label("method")).or_default();
            match series.name {
                "requests_total" => {
                    let reason = Reason::parse(series.label("reason"));
                    let is_error = reason.is_some_and(Reason::is_service_failure);
                    counts.requests += series.count;
                    counts.errors += if is_error { series.count } else { 0 };
                }
                "latency_bucket" => {
                    // The cast turns `+Inf` into `UNBOUNDED`.
                    let seconds = series.label("le").parse().unwrap_or(f64::INFINITY);
                    *counts.within.entry((seconds * 1e6).round() as u64).or_default() +=
                        series.count;
                }
                _ => {}
            }
        }
        methods.retain(|_, counts| !counts.within.is_empty());
        let bounds = methods.values().take(1).flat_map(|counts| counts.within.keys().copied());
        let bounds = bounds.filter(|bound| *bound != UNBOUNDED).collect();
        (bounds, methods.into_iter().map(|(method, counts)| counts.into_wire(method)).collect())
    }
}

impl MethodCounts {
    fn into_wire(self, method: &str) -> v1::MethodActivity {
        let mut faster = 0;
        let bucket = |within: u64| within - std::mem::replace(&mut faster, within);
        v1::MethodActivity {
            method: method.to_owned(),
            requests: self.requests,
            errors: self.errors,
            latency_buckets: self.within.into_values().map(bucket).collect(),
        }
    }
}

/// A line such as `name{label="value"} 3`. No label of these metrics contains a comma or a quote.
struct Series<'a> {
    name: &'a str,
    labels: &'a str,
    count: u64,
}

impl<'a> Series<'a> {
    fn parse(line: &'a str) -> Option<Series<'a>> {
        let (name, rest) = line.split_once('{')?;
        let (labels, count) = rest.split_once("} ")?;
        Some(Series { name, labels, count: count.parse().ok()? })
    }

    fn label(&self, name: &str) -> &'a str {
        let mut pairs = self.labels.split(',').filter_map(|pair| pair.split_once('='));
        pairs.find(|(label, _)| *label == name).map_or("", |(_, value)| value.trim_matches('"'))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::{Build, Consistency};

    #[test]
    fn counts_follow_the_metrics() {
        let metrics = Metrics::new(&Build::default());
        let (counts, get) = (RequestCounts::new(&metrics), metrics.method("Get"));
        metrics.method("Put");
        assert_eq!(counts.read(), (Vec::new(), Vec::new()));
        get.succeed(Consistency::Linearizable, Duration::from_micros(200));
        get.succeed(Consistency::Any, Duration::from_micros(200));
        get.fail(Reason::InvalidArgument, Consistency::Any, Duration::ZERO);
        get.fail(Reason::NoQuorum, Consistency::Linearizable, Duration::from_secs(60));
        let (bounds, methods) = counts.read();
        assert_eq!((&bounds[..2], bounds.last()), (&[100, 250][..], Some(&10_000_000)));
        let mut latency_buckets = vec![0; bounds.len() + 1];
        (latency_buckets[0], latency_buckets[1], latency_buckets[bounds.len()]) = (1, 2, 1);
        let method = "Get".to_owned();
        let expected = v1::MethodActivity { method, requests: 4, errors: 1, latency_buckets };
        assert_eq!(methods, [expected]);
    }
}

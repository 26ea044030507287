//! Tests that the docs page and the scraped text match the metric table, and that handles update
//! the right series.

use std::path::Path;
use std::time::Duration;

use coracle_proto::reason::Reason;
use coracle_server_base::metrics::{
    Build, Consistency, Kind, Metrics, Stage, TABLE, page, without_names,
};

use crate::generated::expect_generated;

fn build() -> Build {
    Build {
        version: "0.1.0".to_owned(),
        git: "abc".to_owned(),
        rocksdb: "10.4".to_owned(),
        engine: "memory".to_owned(),
    }
}

#[test]
fn the_generated_page_is_the_one_in_docs() {
    expect_generated(Path::new("docs/metrics.md"), &page());
}

/// Touches every labelled metric, so that all are rendered.
fn touch(metrics: &Metrics) {
    metrics.identify("n1", "a");
    let get = metrics.method("Get");
    get.succeed(Consistency::Linearizable, Duration::from_millis(3));
    metrics.stages().count_expired(Stage::Queue);
    metrics.log_fsync_duration_seconds.observe(0.001);
    metrics.shard_size_bytes.with(["s1"]).set(7);
    metrics.clock_offset_seconds.with(["n2"]).set(-0.25);
    metrics.replica_lag_entries.with(["s1", "n2"]).set(3);
    metrics.replica_lag_seconds.with(["s1", "n2"]).set(0.5);
    metrics.memory_bytes.with(["log_cache"]).set(5);
    metrics.shard_reads_per_second.with(["s1"]).set(4);
    metrics.shard_writes_per_second.with(["s1"]).set(2);
    metrics.problem.with(["c", "disk_full", "n1"]).set(1.0);
    metrics.refused.with(["NOT_ALLOWED"]).inc();
    metrics.credentials_end.with(["node"]).set(1_800_000_000);
    metrics.limit_used.with(["batch", "bytes"]).set(0.5);
    metrics.issuer_keys_age_seconds.with(["k8s"]).set(60.0);
    metrics.subscription_lag_seconds.with(["mailer"]).set(2.5);
    metrics.subscription_stalled_seconds.with(["mailer"]).set(0.0);
    metrics.queue_oldest_age_seconds.with(["thumbnails"]).set(1.5);
    metrics.storage_key_info.with(["0a1b"]).set(1);
    metrics.transactions.with(["committed"]).inc();
    metrics.conflicts.with(["changed"]).inc();
    metrics.index_steps.with(["fill"]).inc();
    metrics.peer_round_trip_seconds.with(["n2"]).set(0.25);
    for family in [
        &metrics.nodes_wanted,
        &metrics.region_sent_bytes_per_second,
        &metrics.queue_tasks,
        &metrics.queue_dead_tasks,
        &metrics.backup_base,
        &metrics.backup_restorable,
        &metrics.standby_applied,
        &metrics.backup_verified,
        &metrics.backup_created,
        &metrics.backup_interval,
        &metrics.backup_done_bytes,
        &metrics.backup_all_bytes,
        &metrics.restore_done_bytes,
        &metrics.restore_all_bytes,
    ] {
        family.with(["7"]).set(1);
    }
}

#[test]
fn without_names_only_the_highest_series_of_queues_and_subscriptions_remain() {
    let metrics = Metrics::new(&build());
    touch(&metrics);
    for (name, lag) in [("acme-billing", 7.5), ("acme-index", 1.0)] {
        metrics.subscription_lag_seconds.with([name]).set(lag);
    }
    let named = metrics.render();
    let text = without_names(&named);
    assert!(["acme", "mailer", "thumbnails"].iter().all(|name| !text.contains(name)), "{text}");
    assert!(text.contains("\ncoracle_subscription_lag_seconds{subscription=\"*\"} 7.5\n#"));
    assert!(text.contains("\ncoracle_queue_oldest_age_seconds{queue=\"*\"} 1.5\n#"));
    assert_eq!(text.lines().count() + 2, named.lines().count());
}

#[test]
fn every_metric_of_the_table_is_scraped_as_its_kind() {
    let metrics = Metrics::new(&build());
    touch(&metrics);
    let text = metrics.render();
    assert!(text.ends_with("# EOF\n"));
    let mut checked = 0;
    for spec in TABLE.iter().flat_map(|(_, specs)| *specs) {
        let kind = match spec.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        let family = spec.name.strip_suffix("_total").unwrap_or(spec.name);
        assert!(text.contains(&format!("# TYPE {family} {kind}\n")), "{}: {text}", spec.name);
        let sample = match spec.kind {
            Kind::Histogram => format!("\n{family}_count"),
            _ => format!("\n{}", spec.name),
        };
        let line = text.split(&sample).nth(1).and_then(|rest| rest.lines().next());
        let line = line.unwrap_or_else(|| panic!("{} has no sample", spec.name));
        for label in spec.labels {
            assert!(line.contains(&format!("{label}=\"")), "{}: {line}", spec.name);
        }
        checked += 1;
    }
    assert_eq!(text.matches("# TYPE ").count(), checked, "no metric outside the table");
}

#[test]
fn methods_count_answers_by_code_and_reason() {
    let metrics = Metrics::new(&build());
    let put = metrics.method("Put");
    put.in_flight().inc();
    assert_eq!(metrics.requests_in_flight.get(), 1);
    put.succeed(Consistency::None, Duration::from_millis(3));
    put.succeed(Consistency::None, Duration::from_millis(3));
    put.fail(Reason::NotLeader, Consistency::None, Duration::from_micros(50));
    put.cancel(Consistency::None, Duration::from_secs(1));
    put.in_flight().dec();
    assert_eq!(metrics.requests_completed(Reason::NotLeader), (4, 1));
    assert_eq!(metrics.requests_completed(Reason::Overloaded), (4, 0));
    let text = metrics.render();
    for line in [
        "coracle_requests_total{method=\"Put\",code=\"OK\",reason=\"\"} 2\n",
        "coracle_requests_total{method=\"Put\",code=\"UNAVAILABLE\",reason=\"NOT_LEADER\"} 1\n",
        "coracle_requests_total{method=\"Put\",code=\"UNAVAILABLE\",reason=\"NO_QUORUM\"} 0\n",
        "coracle_requests_total{method=\"Put\",code=\"CANCELLED\",reason=\"\"} 1\n",
        "coracle_request_duration_seconds_count{method=\"Put\",consistency=\"\"} 4\n",
        "coracle_request_duration_seconds_bucket{le=\"0.005\",method=\"Put\",consistency=\"\"} 3\n",
        "coracle_requests_in_flight 0\n",
        "coracle_build_info{version=\"0.1.0\",git=\"abc\",rocksdb=\"10.4\",engine=\"memory\"} 1\n",
    ] {
        assert!(text.contains(line), "{line} is not in:\n{text}");
    }
    assert!(!text.contains("consistency=\"any\""), "no series before its first use");
}

#[test]
fn stages_are_preregistered_and_counted_separately() {
    let metrics = Metrics::new(&build());
    let stages = metrics.stages();
    stages.observe(Stage::LogSync, Duration::from_millis(2));
    stages.count_expired(Stage::Propose);
    let text = metrics.render();
    for stage in Stage::ALL {
        let count = u64::from(stage == Stage::LogSync);
        let name = stage.as_str();
        let line = format!("coracle_stage_duration_seconds_count{{stage=\"{name}\"}} {count}\n");
        assert!(text.contains(&line), "{line} is not in:\n{text}");
    }
    assert!(text.contains("coracle_deadline_dropped_total{stage=\"propose\"} 1\n"), "{text}");
}

/// Removed series are not rendered, and two nodes in one process have separate registries.
#[test]
fn series_can_be_removed_and_registries_are_apart() {
    let (one, other) = (Metrics::new(&build()), Metrics::new(&build()));
    one.shard_size_bytes.with(["s7"]).set(1);
    assert!(one.render().contains("shard=\"s7\""));
    assert!(!other.render().contains("shard=\"s7\""));
    one.shard_size_bytes.remove(["s7"]);
    assert!(!one.render().contains("shard=\"s7\""));
}

/// The order of series is deterministic, so scrapes differ only in values.
#[test]
fn the_order_of_series_is_fixed() {
    let text = |order: [&str; 3]| {
        let metrics = Metrics::new(&build());
        for shard in order {
            metrics.shard_size_bytes.with([shard]).set(1);
        }
        let text = metrics.render();
        text.lines().filter(|line| !line.contains("uptime")).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(text(["s1", "s2", "s3"]), text(["s3", "s1", "s2"]));
}

//! Samples the metrics that are computed at scrape time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_raft::raft_status::RaftRole;
use coracle_raft::types::NodeId;
use coracle_server_base::clock::PeerClocks;
use coracle_server_base::config;
use coracle_server_base::metrics::{CounterF64, Metrics};
use coracle_storage::state::WriteWaits;
use coracle_storage_env::fs::{Fs, Space};

use super::member::Member;
use crate::transport::PeerStatus;

/// Updates the process gauges. For `fs` see [`config::read_fd_usage`].
pub(crate) fn collect_process(metrics: &Metrics, fs: &dyn Fs, node: &config::Node) {
    let gauge = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    if let Some(fds) = config::read_fd_usage(fs) {
        metrics.open_handles.set(gauge(fds.open));
        metrics.handles_max.set(gauge(fds.max));
    }
    if let Some(bytes) = config::resident_bytes(fs) {
        metrics.resident_memory_bytes.set(gauge(bytes));
        metrics.process_resident_memory_bytes.set(gauge(bytes));
    }
    if let Some(time) = config::cpu_time(fs) {
        raise(&metrics.process_cpu_seconds, time);
    }
    metrics.memory_limit_bytes.set(gauge(config::memory_bytes(fs).unwrap_or(0)));
    metrics.cpu_limit_cores.set(node.available_millicores(fs) as f64 / 1_000.0);
}

/// Updates the times for which writes have waited for the stores.
pub(crate) fn collect_waits(metrics: &Metrics, waits: WriteWaits) {
    raise(&metrics.store_throttle_seconds, waits.throttle);
    raise(&metrics.store_flush_wait_seconds, waits.flush);
}

/// Sets a counter to a total that is kept elsewhere.
fn raise(counter: &CounterF64, total: Duration) {
    // Positive floats are ordered like their bits, so concurrent scrapes cannot lower it.
    counter.inner().fetch_max(total.as_secs_f64().to_bits(), Ordering::Relaxed);
}

/// Updates all other gauges.
pub(crate) fn collect(
    metrics: &Metrics,
    member: &Member,
    clocks: &PeerClocks,
    space: Option<Space>,
) {
    let groups = member.host.groups();
    let (mut leaders, mut leaderless) = (0, 0);
    // Drop the series of groups that this node no longer leads or hosts.
    metrics.replica_lag_entries.clear();
    metrics.replica_lag_seconds.clear();
    metrics.shard_reads_per_second.clear();
    metrics.shard_writes_per_second.clear();
    for group in &groups {
        let status = group.status();
        leaders += i64::from(status.state == RaftRole::Leader);
        leaderless += i64::from(status.leader.is_none());
        let shard = format!("s{}", group.shard());
        metrics.shard_size_bytes.with([shard.as_str()]).set(group.state_bytes() as i64);
        let rates = member.control.loads.rates(group.shard());
        metrics.shard_reads_per_second.with([shard.as_str()]).set(rates.reads as i64);
        metrics.shard_writes_per_second.with([shard.as_str()]).set(rates.writes as i64);
        for (replica, lag) in group.lags() {
            let Some(member) = status.members.get(&replica) else { continue };
            if replica == group.replica().0 {
                continue;
            }
            let peer = format!("n{}", member.node);
            let series = [shard.as_str(), peer.as_str()];
            metrics.replica_lag_entries.with(series).set(lag.entries as i64);
            metrics.replica_lag_seconds.with(series).set(lag.age.as_secs_f64());
        }
    }
    metrics.raft_groups.set(groups.len() as i64);
    metrics.raft_leaders.set(leaders);
    metrics.raft_groups_without_leader.set(leaderless);
    // Mirror the host's counter; bytes sent meanwhile appear in the next scrape.
    let sent = member.host.snapshot_bytes_sent();
    metrics.snapshot_sent_bytes.inc_by(sent.saturating_sub(metrics.snapshot_sent_bytes.get()));
    let (reused, counter) = (member.host.snapshot_bytes_reused(), &metrics.snapshot_reused_bytes);
    counter.inc_by(reused.saturating_sub(counter.get()));
    metrics.log_size_bytes.set(member.log.stats().bytes_on_disk as i64);
    let controller = member.control.controller();
    let balancing = controller.as_ref().map(|it| it.balancer_settings()).unwrap_or_default();
    metrics.operations_active.set(balancing.active as i64);
    metrics.balancer_automatic.set(i64::from(balancing.automatic));
    metrics.balancer_split_bytes.set(i64::try_from(balancing.split_bytes).unwrap_or(i64::MAX));
    let load = i64::try_from(balancing.split_load).unwrap_or(i64::MAX);
    metrics.balancer_split_keys_per_second.set(load);
    metrics.nodes_wanted.clear();
    for scale in controller.iter().flat_map(|it| it.scales()) {
        metrics.nodes_wanted.with([scale.region.as_str()]).set(i64::from(scale.wanted));
    }
    metrics.issuer_keys_age_seconds.clear();
    for (issuer, age) in controller.iter().flat_map(|it| it.access.key_ages()) {
        metrics.issuer_keys_age_seconds.with([issuer]).set(age);
    }
    collect_feed(metrics, member);
    if let Some(space) = space {
        metrics.disk_free_bytes.set(space.free_bytes as i64);
        metrics.disk_total_bytes.set(space.total_bytes as i64);
    }
    for (peer, offset_ms) in clocks.offsets() {
        let peer = format!("n{peer}");
        metrics.clock_offset_seconds.with([peer.as_str()]).set(offset_ms as f64 / 1_000.0);
    }
}

/// Updates the gauges of the links to other nodes.
pub(crate) fn collect_links(
    metrics: &Metrics,
    peers: &[PeerStatus],
    round_trip: impl Fn(NodeId) -> Option<Duration>,
) {
    metrics.peer_round_trip_seconds.clear();
    metrics.region_sent_bytes_per_second.clear();
    let mut regions: BTreeMap<&str, u64> = BTreeMap::new();
    for peer in peers {
        let node = peer.known.node;
        if let Some(trip) = round_trip(NodeId(node)) {
            let name = format!("n{node}");
            metrics.peer_round_trip_seconds.with([name.as_str()]).set(trip.as_secs_f64());
        }
        *regions.entry(&peer.known.region).or_default() += peer.sent_bytes_per_second;
    }
    for (region, bytes) in regions {
        metrics.region_sent_bytes_per_second.with([region]).set(bytes as i64);
    }
}

fn collect_feed(metrics: &Metrics, member: &Member) {
    metrics.watches.set(member.watches.count() as i64);
    metrics.watch_lag_seconds.set(member.watches.lag().as_secs_f64());
    let subscriptions = member.retention.subscriptions();
    let (lags, stalls) = (&metrics.subscription_lag_seconds, &metrics.subscription_stalled_seconds);
    let names: Vec<String> = subscriptions.iter().map(|it| label(&it.ring, &it.name)).collect();
    for family in [lags, stalls] {
        family.retain(|[name]| names.contains(name));
    }
    for (subscription, name) in subscriptions.iter().zip(&names) {
        lags.with([name.as_str()]).set(subscription.lag.as_secs_f64());
        stalls.with([name.as_str()]).set(subscription.stalled_for.as_secs_f64());
    }
    let queues = member.queues.stats();
    let names: BTreeSet<String> = queues.iter().map(|it| label(&it.ring, &it.name)).collect();
    let is_listed = |[name]: &[String; 1]| names.contains(name);
    metrics.queue_tasks.retain(is_listed);
    metrics.queue_dead_tasks.retain(is_listed);
    metrics.queue_oldest_age_seconds.retain(is_listed);
    for queue in &queues {
        let name = label(&queue.ring, &queue.name);
        let name = [name.as_str()];
        metrics.queue_tasks.with(name).set(queue.tasks as i64);
        metrics.queue_dead_tasks.with(name).set(queue.dead as i64);
        metrics.queue_oldest_age_seconds.with(name).set(queue.oldest_age.as_secs_f64());
    }
}

/// Returns the label of a queue or subscription. Two rings may use one name, so in another ring
/// than `default` it is `RING/NAME`.
fn label(ring: &str, name: &str) -> String {
    if ring.is_empty() { name.to_owned() } else { format!("{ring}/{name}") }
}

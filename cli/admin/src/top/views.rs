//! Turns readings into the rows and columns of the views of `coracle top`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_cli_base::encoding::{Text, escape};
use coracle_cli_base::output::{Column, bytes, count, latency, timestamp};
use coracle_client::NodeId;
use coracle_client::admin::{HotKey, SlowRequest, SlowStage};
use coracle_server_base::activity::{READ_METHODS, WRITE_METHODS};
use serde::Serialize;

use super::rates::Interval;
use super::reading::{NodeReading, Reading};

/// A node. A figure is `None` if the node did not report it, or served no such request.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeView {
    id: u64,
    state: &'static str,
    #[serde(skip)]
    state_text: String,
    version: Option<String>,
    requests_per_second: Option<f64>,
    errors_per_second: Option<f64>,
    read_p99_us: Option<u64>,
    write_p99_us: Option<u64>,
    cpu_millicores: Option<u64>,
    cpu_limit_millicores: Option<u64>,
    memory_bytes: Option<u64>,
    disk_free_bytes: Option<u64>,
    disk_total_bytes: Option<u64>,
    leaders: Option<usize>,
}

pub(super) const NODES: &[Column<NodeView>] = &[
    Column::text("NODE", |node| format!("n{}", node.id)),
    Column::text("STATE", |node| node.state_text.clone()),
    Column::number("REQUESTS/S", |node| or_dash(node.requests_per_second.map(rate))),
    Column::number("ERRORS/S", |node| or_dash(node.errors_per_second.map(rate))),
    Column::number("READ-P99", |node| or_dash(node.read_p99_us.map(micros))),
    Column::number("WRITE-P99", |node| or_dash(node.write_p99_us.map(micros))),
    Column::number("CPU", |node| or_dash(percent(node.cpu_millicores, node.cpu_limit_millicores))),
    Column::number("DISK", |node| {
        let sizes = node.disk_total_bytes.zip(node.disk_free_bytes);
        let used = sizes.map(|(total, free)| total.saturating_sub(free));
        or_dash(percent(used, node.disk_total_bytes))
    }),
    Column::number("LEADERS", |node| or_dash(node.leaders.map(|leaders| leaders.to_string()))),
    Column::number("MEMORY", |node: &NodeView| or_dash(node.memory_bytes.map(bytes))).wide(),
    Column::text("VERSION", |node: &NodeView| or_dash(node.version.clone())).wide(),
];

/// Returns the nodes by id.
pub(super) fn nodes(before: &Reading, now: &Reading) -> Vec<NodeView> {
    let shards = shards(before, now);
    let view = |(id, node): (&NodeId, &NodeReading)| {
        let interval = Interval::new(before.activity(*id), now.activity(*id));
        let interval = interval.as_ref();
        let p99_us = |methods| Some(interval?.p99(methods)?.as_micros() as u64);
        let status = node.status.as_ref();
        let vitals = status.and_then(|status| status.vitals.as_ref());
        NodeView {
            id: id.0,
            state: node.state(),
            state_text: node.state().to_owned(),
            version: node.version().map(str::to_owned),
            requests_per_second: interval.map(|it| it.rate(|method| method.requests)),
            errors_per_second: interval.map(|it| it.rate(|method| method.errors)),
            read_p99_us: p99_us(READ_METHODS),
            write_p99_us: p99_us(WRITE_METHODS),
            cpu_millicores: vitals.map(|vitals| vitals.cpu_millicores),
            cpu_limit_millicores: vitals.map(|vitals| vitals.cpu_limit_millicores),
            memory_bytes: vitals.map(|vitals| vitals.memory_bytes),
            disk_free_bytes: status.map(|status| status.disk_free_bytes),
            disk_total_bytes: status.map(|status| status.disk_total_bytes),
            leaders: status.map(|_| shards.iter().filter(|it| it.leader == Some(id.0)).count()),
        }
    };
    now.nodes.iter().map(view).collect()
}

/// A shard, with the load of all its replicas.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ShardView {
    id: u64,
    leader: Option<u64>,
    #[serde(skip)]
    term: u64,
    reads_per_second: f64,
    writes_per_second: f64,
    /// Size of the leader's replica.
    state_bytes: Option<u64>,
}

pub(super) const SHARDS: &[Column<ShardView>] = &[
    Column::text("SHARD", |shard| shard.id.to_string()),
    Column::text("LEADER", |shard| or_dash(shard.leader.map(|node| format!("n{node}")))),
    Column::number("READS/S", |shard| rate(shard.reads_per_second)),
    Column::number("WRITES/S", |shard| rate(shard.writes_per_second)),
    Column::number("DATA", |shard| or_dash(shard.state_bytes.map(bytes))),
];

/// Returns the shards of the nodes that answered, the busiest first.
pub(super) fn shards(before: &Reading, now: &Reading) -> Vec<ShardView> {
    let mut shards: BTreeMap<u64, ShardView> = BTreeMap::new();
    for (node, reading) in &now.nodes {
        for group in reading.status.iter().flat_map(|status| &status.groups) {
            let shard = shards.entry(group.shard).or_default();
            // A deposed leader may not know it yet.
            if group.role == "leader" && group.term >= shard.term {
                (shard.leader, shard.term) = (Some(node.0), group.term);
                shard.state_bytes = Some(group.state_bytes);
            }
        }
        let interval = Interval::new(before.activity(*node), now.activity(*node));
        for (id, reads, writes) in interval.iter().flat_map(Interval::shard_rates) {
            let shard = shards.entry(id.0).or_default();
            shard.reads_per_second += reads;
            shard.writes_per_second += writes;
        }
    }
    let mut shards: Vec<_> = shards.into_iter().map(|(id, it)| ShardView { id, ..it }).collect();
    let load = |shard: &ShardView| shard.reads_per_second + shard.writes_per_second;
    shards.sort_by(|a, b| load(b).total_cmp(&load(a)));
    shards
}

/// A hot key of one replica.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyView {
    shard: u64,
    node: u64,
    keyspace: String,
    /// `None` if the caller may not see it.
    key: Option<Text>,
    truncated: bool,
    #[serde(skip)]
    key_text: String,
    reads_per_second: u64,
    writes_per_second: u64,
    /// Its part of the replica's operations, from 0 to 1.
    share: f64,
}

impl KeyView {
    pub(super) fn is_hidden(&self) -> bool {
        self.key.is_none()
    }
}

pub(super) const KEYS: &[Column<KeyView>] = &[
    Column::text("SHARD", |key| key.shard.to_string()),
    Column::text("NODE", |key| format!("n{}", key.node)),
    Column::number("READS/S", |key| count(key.reads_per_second)),
    Column::number("WRITES/S", |key| count(key.writes_per_second)),
    Column::number("SHARE", |key| format!("{:.0} %", key.share * 100.0)),
    Column::text("KEYSPACE", |key| key.keyspace.clone()),
    Column::text("KEY", |key| key.key_text.clone()),
];

/// Returns the hot keys, the busiest first. A key that several replicas serve has a row for each.
pub(super) fn keys(now: &Reading) -> Vec<KeyView> {
    let view = |node: NodeId, hot: &HotKey| KeyView {
        shard: hot.shard.0,
        node: node.0,
        keyspace: hot.keyspace.clone(),
        key: hot.key.as_deref().map(Text::of),
        truncated: hot.is_truncated,
        key_text: key_text(hot.key.as_deref(), hot.is_truncated),
        reads_per_second: hot.reads_per_second,
        writes_per_second: hot.writes_per_second,
        share: f64::from(hot.share_permille) / 1_000.0,
    };
    let mut keys = Vec::new();
    for (node, activity) in now.activities() {
        keys.extend(activity.hot_keys.iter().map(|hot| view(node, hot)));
    }
    keys.sort_by_key(|key| Reverse(key.reads_per_second.saturating_add(key.writes_per_second)));
    keys
}

fn key_text(key: Option<&[u8]>, is_truncated: bool) -> String {
    match key {
        Some(key) => escape(key) + if is_truncated { "…" } else { "" },
        None => "(hidden)".to_owned(),
    }
}

/// An entity, with its conflicts on all nodes.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConflictView {
    shard: u64,
    keyspace: String,
    /// `None` if the caller may not see it.
    entity: Option<Text>,
    truncated: bool,
    #[serde(skip)]
    entity_text: String,
    conflicts_per_second: u64,
}

impl ConflictView {
    pub(super) fn is_hidden(&self) -> bool {
        self.entity.is_none()
    }

    /// Names the entity in a sentence.
    pub(super) fn name(&self) -> String {
        format!("{} in keyspace {}", self.entity_text, self.keyspace)
    }
}

pub(super) const CONFLICTS: &[Column<ConflictView>] = &[
    Column::text("SHARD", |row| row.shard.to_string()),
    Column::number("CONFLICTS/S", |row| count(row.conflicts_per_second)),
    Column::text("KEYSPACE", |row| row.keyspace.clone()),
    Column::text("ENTITY", |row| row.entity_text.clone()),
];

/// Returns the entities with conflicts, those with the most first. The hidden entities of a shard
/// and keyspace share a row.
pub(super) fn conflicts(now: &Reading) -> Vec<ConflictView> {
    let mut rows = BTreeMap::new();
    for it in now.activities().flat_map(|(_, activity)| &activity.conflicts) {
        let row =
            rows.entry((it.shard, &it.keyspace, &it.entity)).or_insert_with(|| ConflictView {
                shard: it.shard.0,
                keyspace: it.keyspace.clone(),
                entity: it.entity.as_deref().map(Text::of),
                truncated: it.is_truncated,
                entity_text: key_text(it.entity.as_deref(), it.is_truncated),
                conflicts_per_second: 0,
            });
        row.conflicts_per_second = row.conflicts_per_second.saturating_add(it.per_second);
    }
    let mut rows: Vec<_> = rows.into_values().collect();
    rows.sort_by_key(|row| Reverse(row.conflicts_per_second));
    rows
}

/// A slow request. One that was forwarded may have a row for each of its two nodes.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SlowView {
    ended_ms: u64,
    node: u64,
    origin: String,
    operation: String,
    shard: Option<u64>,
    took_us: u64,
    /// `None` if it succeeded.
    reason: Option<String>,
    stages: Vec<SlowStage>,
    stages_omitted: u32,
    /// `None` outside a distributed trace.
    trace_id: Option<String>,
}

pub(super) const SLOW: &[Column<SlowView>] = &[
    Column::text("ENDED", |slow| timestamp(slow.ended_ms)),
    Column::text("NODE", |slow| format!("n{}", slow.node)),
    Column::text("FROM", |slow| slow.origin.clone()),
    Column::text("REQUEST", |slow| slow.operation.clone()),
    Column::text("SHARD", |slow| or_dash(slow.shard.map(|shard| shard.to_string()))),
    Column::number("TOOK", |slow| micros(slow.took_us)),
    Column::text("RESULT", |slow| slow.reason.as_deref().unwrap_or("OK").to_owned()),
    Column::text("STAGES", stages),
];

/// Returns the slow requests, the latest first.
pub(super) fn slow(now: &Reading) -> Vec<SlowView> {
    let view = |node: NodeId, slow: &SlowRequest| SlowView {
        ended_ms: slow.ended_ms,
        node: node.0,
        origin: slow.origin.clone(),
        operation: slow.operation.clone(),
        shard: slow.shard.map(|shard| shard.0),
        took_us: slow.took.as_micros() as u64,
        reason: slow.reason.clone(),
        stages: slow.stages.clone(),
        stages_omitted: slow.stages_omitted,
        trace_id: slow.trace_id.clone(),
    };
    let mut requests = Vec::new();
    for (node, activity) in now.activities() {
        requests.extend(activity.slow_requests.iter().rev().map(|slow| view(node, slow)));
    }
    requests.sort_by_key(|slow| Reverse(slow.ended_ms));
    requests
}

fn stages(slow: &SlowView) -> String {
    let earlier = (slow.stages_omitted > 0).then(|| format!("{} earlier", slow.stages_omitted));
    let stages = slow.stages.iter().map(|stage| match stage.node {
        Some(node) => format!("{} to n{node} {}", stage.name, latency(stage.took)),
        None => format!("{} {}", stage.name, latency(stage.took)),
    });
    earlier.into_iter().chain(stages).collect::<Vec<_>>().join(", ")
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}

/// Formats a rate, so that only none at all reads as 0.
fn rate(per_second: f64) -> String {
    match per_second > 0.0 && per_second < 1.0 {
        true => format!("{:.1}", per_second.max(0.1)),
        false => count(per_second.round() as u64),
    }
}

fn micros(us: u64) -> String {
    latency(Duration::from_micros(us))
}

fn percent(part: Option<u64>, whole: Option<u64>) -> Option<String> {
    let whole = whole.filter(|whole| *whole > 0)?;
    Some(format!("{:.0} %", part? as f64 * 100.0 / whole as f64))
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use coracle_client::admin::NodeActivity;

    use super::super::reading::Absence;
    use super::*;
    use coracle_cli_base::output::render;

    /// Returns the rows of a table, with single spaces.
    fn rows<T>(columns: &[Column<T>], items: &[T]) -> Vec<String> {
        let table = render(columns, items, false, false);
        table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    fn status(version: &str, leads_in_term: u64) -> Option<v1::NodeStatusResponse> {
        let (role, term) = ("leader".to_owned(), leads_in_term);
        Some(v1::NodeStatusResponse {
            node: Some(v1::Node { version: version.to_owned(), ..Default::default() }),
            groups: vec![v1::GroupStatus { shard: 1, role, term, ..Default::default() }],
            disk_free_bytes: 75,
            disk_total_bytes: 100,
            ..Default::default()
        })
    }

    /// Returns a reading in which n1 reports `activity`, n2 is of the first release and n3 is down.
    fn reading(activity: v1::NodeActivityResponse) -> Reading {
        let activity = Ok(NodeActivity::from_wire(activity));
        let nodes = [
            NodeReading { status: status("0.2.0", 5), activity },
            NodeReading { status: status("0.1.0", 4), activity: Err(Absence::Down) },
            NodeReading { status: None, activity: Err(Absence::Down) },
        ];
        Reading { nodes: (1..).map(NodeId).zip(nodes).collect() }
    }

    fn after(seconds: u64) -> Reading {
        let requests = 1_500 * seconds;
        let (method, latency_buckets) = ("Put".to_owned(), vec![requests, 0]);
        reading(v1::NodeActivityResponse {
            counted_ms: seconds * 1_000,
            methods: vec![v1::MethodActivity { method, requests, errors: 0, latency_buckets }],
            shards: vec![v1::ShardActivity { shard: 2, reads: 0, writes: requests }],
            latency_bounds_us: vec![10_000],
            ..Default::default()
        })
    }

    #[test]
    fn nodes_without_figures_say_why_and_a_deposed_leader_leads_nothing() {
        let expected = [
            "n1 up 1 500 0 - 9.9 ms - 25 % 1",
            "n2 down - - - - - 25 % 0",
            "n3 down - - - - - - -",
        ];
        assert_eq!(rows(NODES, &nodes(&after(1), &after(3))), expected);
    }

    #[test]
    fn the_busiest_shard_comes_first_and_the_later_leader_counts() {
        assert_eq!(rows(SHARDS, &shards(&after(1), &after(3))), ["2 - 0 1 500 -", "1 n1 0 0 0 B"]);
    }

    #[test]
    fn keys_are_escaped_cut_or_hidden() {
        let hot = |key: &'static [u8], key_bytes, reads_per_second| v1::HotKey {
            shard: 1,
            keyspace: "shop".to_owned(),
            key: key.into(),
            key_bytes,
            reads_per_second,
            writes_per_second: 0,
            share_permille: 52,
        };
        let hot_keys = vec![hot(b"", 0, 1), hot(b"\x1b[2J\xff", 5, 3), hot(b"long", 4_096, 2)];
        let keys = keys(&reading(v1::NodeActivityResponse { hot_keys, ..Default::default() }));
        let expected = [
            r"1 n1 3 0 5 % shop \x1b[2J\xff",
            "1 n1 2 0 5 % shop long…",
            "1 n1 1 0 5 % shop (hidden)",
        ];
        assert_eq!(rows(KEYS, &keys), expected);
    }

    #[test]
    fn conflicts_of_one_entity_add_up() {
        let report = |(entity, per_second): (&'static str, u64)| v1::EntityConflicts {
            shard: 1,
            keyspace: "shop".to_owned(),
            entity: entity.into(),
            entity_bytes: entity.len() as u32,
            per_second,
        };
        let reports = [("", 4), ("poll/", 3), ("poll/", 2)].map(report).into();
        let now = reading(v1::NodeActivityResponse { conflicts: reports, ..Default::default() });
        assert_eq!(rows(CONFLICTS, &conflicts(&now)), ["1 5 shop poll/", "1 4 shop (hidden)"]);
    }

    #[test]
    fn slow_requests_show_their_stages() {
        let request = v1::SlowRequest {
            operation: "put".to_owned(),
            shard: Some(7),
            took_us: 300_000,
            origin: "client".to_owned(),
            stages: vec![v1::SlowStage { name: "forwarded".to_owned(), node: 2, took_us: 299_000 }],
            stages_omitted: 3,
            ..Default::default()
        };
        let slow_requests = vec![request];
        let now = reading(v1::NodeActivityResponse { slow_requests, ..Default::default() });
        let expected =
            "1970-01-01T00:00:00Z n1 client put 7 300 ms OK 3 earlier, forwarded to n2 299 ms";
        assert_eq!(rows(SLOW, &slow(&now)), [expected]);
    }
}

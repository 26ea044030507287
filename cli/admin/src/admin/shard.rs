//! Implements `coracle shard`.

use coracle_cli_base::args::{Addressing, Global, Shard};
use coracle_cli_base::cluster_state::{self, ClusterState};
use coracle_cli_base::context::{client, keyspace_name};
use coracle_cli_base::encoding::{Text, decode_argument, escape};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, bytes, render};
use coracle_client::topology::{self, Replica};
use coracle_client::{ClusterMap, NodeId, ShardId};
use coracle_proto::rings;
use serde::Serialize;

use super::{operation, rebalance, replica, reshape};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShardView {
    id: u64,
    /// Absent unless there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<String>,
    /// Start of the shard's arc, as 16 hex digits.
    start: String,
    /// Exclusive end of the arc. 0 means the end of the ring.
    end: String,
    epoch: u64,
    leader: Option<u64>,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    /// Nodes on which a voter is being added.
    joining: Vec<u64>,
    /// Nodes whose voter is being removed.
    leaving: Vec<u64>,
    /// Whether the leader reports a joint configuration.
    joint: bool,
    /// Number of voters that answer, and are in contact with each other.
    live: usize,
    state_bytes: u64,
    /// Keys read per second, summed over all replicas.
    reads_per_second: u64,
    /// Keys written per second.
    writes_per_second: u64,
    applied_index: u64,
    /// Difference between the highest and lowest applied index.
    lag: u64,
    /// The most entries that a replica has not acknowledged. `None` unless the leader has heard all.
    lag_entries: Option<u64>,
    #[serde(skip)]
    is_meta: bool,
}

const COLUMNS: &[Column<ShardView>] = &[
    Column::text("SHARD", |shard| match shard.is_meta {
        true => format!("{} meta", shard.id),
        false => shard.id.to_string(),
    }),
    Column::text("RING", |shard: &ShardView| shard.ring.clone().unwrap_or_default()).optional(),
    Column::text("FROM", |shard| if shard.is_meta { "-".to_owned() } else { shard.start.clone() }),
    Column::text("LEADER", |shard| {
        shard.leader.map_or_else(|| "none".to_owned(), |node| format!("n{node}"))
    }),
    Column::text("VOTERS", |shard| {
        let voters = shard.voters.iter().map(|node| match shard.leaving.contains(node) {
            true => format!("n{node}-"),
            false => format!("n{node}"),
        });
        let joining = shard.joining.iter().map(|node| format!("n{node}+"));
        let names: Vec<String> = voters.chain(joining).collect();
        if names.is_empty() { "-".to_owned() } else { names.join(" ") }
    }),
    Column::number("LIVE", |shard| format!("{}/{}", shard.live, shard.voters.len())),
    Column::number("TERM", |shard| shard.term.to_string()),
    Column::number("APPLIED", |shard| shard.applied_index.to_string()),
    Column::number("LAG", |shard| {
        shard.lag_entries.map_or_else(|| "-".to_owned(), |lag| lag.to_string())
    }),
    Column::number("DATA", |shard| bytes(shard.state_bytes)),
    Column::text("TO", |shard: &ShardView| shard.end.clone()).wide(),
    Column::number("EPOCH", |shard: &ShardView| shard.epoch.to_string()).wide(),
    Column::text("LEARNERS", |shard: &ShardView| names(&shard.learners)).wide(),
    Column::number("READS/S", |shard: &ShardView| shard.reads_per_second.to_string()).wide(),
    Column::number("WRITES/S", |shard: &ShardView| shard.writes_per_second.to_string()).wide(),
];

fn names(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| format!("n{node}")).collect();
    if names.is_empty() { "-".to_owned() } else { names.join(" ") }
}

#[derive(Serialize)]
struct TransferView {
    shard: u64,
    leader: u64,
}

/// Runs a `shard` subcommand.
pub async fn run(command: Shard, global: &Global, output: &Output) -> Result<(), Failure> {
    match command {
        Shard::Ls => {
            let cluster = ClusterState::of(global).await?;
            output.list("ShardList", COLUMNS, &views(&cluster))
        }
        Shard::Show { shard } => show(shard, global, output).await,
        Shard::Of { key, addressing } => locate_key(&key, &addressing, global, output).await,
        Shard::Move { shard, from, to, wait } => {
            let (_, client) = client(global).await?;
            let started = client.admin().move_replica(shard, from, to).await;
            let what = format!("move shard {shard} from n{from} to n{to}");
            let started = started.map_err(|error| operation::start_failure(what, &error))?;
            rebalance::follow(&client, started, wait, global, output).await
        }
        Shard::Split { shard, at, key, keyspace, by, dry_run, wait } => {
            let key = key.map(|key| (key, keyspace));
            let args = reshape::SplitArgs { shard, at, key, by, dry_run, wait };
            reshape::split(args, global, output).await
        }
        Shard::Merge { left, right, dry_run, wait } => {
            reshape::merge((left, right), (dry_run, wait), global, output).await
        }
        Shard::TransferLeader { shard, to } => transfer(shard, to, global, output).await,
        Shard::Compact { shard } => compact(shard, global, output).await,
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShowView {
    #[serde(flatten)]
    shard: ShardView,
    replicas: Vec<replica::ReplicaView>,
}

async fn show(shard: ShardId, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let (cluster, replicas) = replica::fetch(&client).await?;
    let shard_view = views(&cluster).into_iter().find(|view| view.id == shard.0);
    let unknown = || Failure::failed(format!("no shard {shard}")).next("coracle shard ls");
    let shard_view = shard_view.ok_or_else(unknown)?;
    let of_shard = replicas.places.iter().filter(|placed| placed.shard == shard);
    let replicas = of_shard.map(|placed| replica::view(placed, &cluster)).collect();
    let view = ShowView { shard: shard_view, replicas };
    output.item("Shard", &view, || {
        let ShardView { id, start, end, epoch, term, state_bytes, joint, .. } = &view.shard;
        let leader = view.shard.leader.map_or_else(|| "none".to_owned(), |node| format!("n{node}"));
        let arc = match view.shard.is_meta {
            true => "the meta group, no arc".to_owned(),
            false => format!("{start} up to {end}{}", of_ring(view.shard.ring.as_deref())),
        };
        let joint = if *joint { ", joint configuration" } else { "" };
        format!(
            "shard {id}: {arc}\nleader {leader}, term {term}, epoch {epoch}, {}{joint}\n\n{}",
            bytes(*state_bytes),
            render(replica::COLUMNS, &view.replicas, false, true).trim_end()
        )
    })
}

/// The location of a key.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct KeyView {
    key: Text,
    keyspace: String,
    /// The part of the key that determines its shard.
    entity: Text,
    /// The entity's ring position, as 16 hex digits.
    position: String,
    shard: u64,
    /// Absent unless there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<String>,
    leader: Option<u64>,
    voters: Vec<u64>,
    learners: Vec<u64>,
}

async fn locate_key(
    key: &str,
    addressing: &Addressing,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (target, client) = client(global).await?;
    let keyspace = keyspace_name(&target, addressing.keyspace.as_deref());
    let key = decode_argument(addressing, "KEY", key)?;
    if key.is_empty() {
        return Err(Failure::usage("KEY is empty: a key needs at least 1 byte"));
    }
    let position = client.admin().position(&keyspace, &key).await;
    let position = position.map_err(|error| Failure::call("find the key's shard", &error))?;
    let cluster = ClusterState::fetch(&client).await?;
    let info = cluster.map.keyspaces.iter().find(|info| info.name == keyspace);
    let (Some(position), Some(info)) = (position, info) else {
        let what = format!("there is no keyspace {keyspace:?}");
        return Err(Failure::failed(what).next("coracle keyspace ls"));
    };
    let entity = info.entity_rule.entity(&key);
    let mut keyspaces = cluster.snapshot.map.iter().flat_map(|map| &map.keyspaces);
    let ring = keyspaces.find(|it| it.id == info.id).map_or(rings::DEFAULT, |it| it.ring);
    let shard = shard_at(&map_of_ring(&cluster, ring), position).map(|shard| shard.id.0);
    let shard = views(&cluster).into_iter().find(|view| Some(view.id) == shard);
    let shard = shard.ok_or_else(|| {
        Failure::failed("the shard map has no shard for this key").next("coracle shard ls")
    })?;
    let view = KeyView {
        key: Text::of(&key),
        keyspace,
        entity: Text::of(entity),
        position: format!("{position:016x}"),
        shard: shard.id,
        ring: shard.ring,
        leader: shard.leader,
        voters: shard.voters,
        learners: shard.learners,
    };
    output.item("KeyShard", &view, || location_text(&view, &key, entity))
}

/// Returns the map without the shards of other rings, whose arcs overlap those of this one.
fn map_of_ring(cluster: &ClusterState, ring: u64) -> ClusterMap {
    let mut map = cluster.map.clone();
    map.shards.retain(|shard| cluster.ring_of(shard.id) == ring);
    map
}

fn of_ring(ring: Option<&str>) -> String {
    ring.map(|ring| format!(" of ring {ring}")).unwrap_or_default()
}

/// Returns the shard whose arc contains `position` in a map of one ring. The meta group has no arc.
fn shard_at(map: &ClusterMap, position: u64) -> Option<&topology::Shard> {
    let contains = |shard: &&topology::Shard| {
        let is_before_end = shard.end == 0 || position < shard.end;
        shard.id != ShardId(0) && shard.start <= position && is_before_end
    };
    map.shards.iter().find(contains)
}

fn location_text(view: &KeyView, key: &[u8], entity: &[u8]) -> String {
    let KeyView { keyspace, shard, position, .. } = view;
    let leader = view.leader.map_or_else(|| "none".to_owned(), |node| format!("n{node}"));
    let learners = match view.learners.is_empty() {
        true => String::new(),
        false => format!(", read replicas {}", names(&view.learners)),
    };
    let entity_note = match key == entity {
        true => String::new(),
        false => format!("\nall keys of entity \"{}\" are on this shard", escape(entity)),
    };
    format!(
        "shard {shard} holds \"{}\" of keyspace {keyspace}, at position {position}{}\n\
         leader {leader}, voters {}{learners}{entity_note}",
        escape(key),
        of_ring(view.ring.as_deref()),
        names(&view.voters)
    )
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CompactView {
    shard: u64,
    node: u64,
    bytes_before: u64,
    bytes_after: u64,
}

const COMPACT_COLUMNS: &[Column<CompactView>] = &[
    Column::text("SHARD", |result| result.shard.to_string()),
    Column::text("NODE", |result| format!("n{}", result.node)),
    Column::number("BEFORE", |result| bytes(result.bytes_before)),
    Column::number("AFTER", |result| bytes(result.bytes_after)),
];

/// Compacts one replica at a time. The leader goes first because the others follow its clock.
async fn compact(shard: ShardId, global: &Global, output: &Output) -> Result<(), Failure> {
    let cluster = ClusterState::of(global).await?;
    let unknown = || Failure::failed(format!("no shard {shard}")).next("coracle shard ls");
    let info = cluster.map.shard(shard).ok_or_else(unknown)?;
    let leader = cluster_state::leader(info, &cluster.nodes);
    let mut nodes: Vec<NodeId> = info.replicas.iter().map(|replica| replica.node).collect();
    nodes.sort_by_key(|node| (Some(*node) != leader, *node));
    let (_, client) = client(global).await?;
    let mut views = Vec::new();
    for node in nodes {
        let what = format!("compact shard {shard} on n{node}");
        let address = cluster.map.node(node).map(|node| node.address.as_str());
        let result = client.admin().compact_shard(address.unwrap_or_default(), shard).await;
        let result = result.map_err(|error| Failure::change(what, &error))?;
        views.push(CompactView {
            shard: shard.0,
            node: node.0,
            bytes_before: result.bytes_before,
            bytes_after: result.bytes_after,
        });
    }
    output.list("CompactionList", COMPACT_COLUMNS, &views)
}

async fn transfer(
    shard: ShardId,
    to: Option<NodeId>,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let what = format!("transfer the leadership of shard {shard}");
    let leader = client.admin().transfer_leader(shard, to).await;
    let leader = leader.map_err(|error| Failure::change(what, &error))?;
    let view = TransferView { shard: shard.0, leader: leader.0 };
    output.item("LeaderTransfer", &view, || format!("n{leader} now leads shard {shard}"))
}

fn views(cluster: &ClusterState) -> Vec<ShardView> {
    let view = |shard: &topology::Shard| {
        let (mut voters, mut learners) = (Vec::new(), Vec::new());
        let (mut joining, mut leaving) = (Vec::new(), Vec::new());
        for replica in &shard.replicas {
            match (replica.voter, replica.becomes_voter) {
                (true, _) => &mut voters,
                (false, true) => &mut joining,
                (false, false) => &mut learners,
            }
            .push(replica.node.0);
            let is_replaced = |other: &Replica| other.replaces == Some(replica.id);
            if replica.goes || shard.replicas.iter().any(is_replaced) {
                leaving.push(replica.node.0);
            }
        }
        let groups: Vec<_> = shard
            .replicas
            .iter()
            .filter_map(|replica| cluster.nodes.get(&replica.node))
            .filter_map(|status| status.groups.iter().find(|group| group.shard == shard.id))
            .collect();
        let applied = groups.iter().map(|group| group.applied_index);
        let (applied_min, applied_max) =
            (applied.clone().min().unwrap_or(0), applied.max().unwrap_or(0));
        let lags = cluster.members(shard).iter().map(|it| Some(cluster_state::lag(it)?.0));
        let lags: Option<Vec<u64>> = lags.collect();
        ShardView {
            id: shard.id.0,
            ring: cluster.ring_label(shard.id),
            start: format!("{:016x}", shard.start),
            end: format!("{:016x}", shard.end),
            epoch: shard.epoch,
            leader: cluster_state::leader(shard, &cluster.nodes).map(|node| node.0),
            term: groups.iter().map(|group| group.term).max().unwrap_or(shard.leader_term),
            live: cluster.live_voters(shard),
            voters,
            learners,
            joining,
            leaving,
            joint: groups.iter().any(|group| group.role == "leader" && group.joint),
            state_bytes: groups.iter().map(|group| group.state_bytes).max().unwrap_or(0),
            reads_per_second: groups.iter().map(|group| group.reads_per_second).sum(),
            writes_per_second: groups.iter().map(|group| group.writes_per_second).sum(),
            applied_index: applied_max,
            lag: applied_max - applied_min,
            lag_entries: lags.and_then(|lags| lags.into_iter().max()),
            is_meta: shard.id == ShardId(0),
        }
    };
    cluster.map.shards.iter().map(view).collect()
}

#[cfg(test)]
mod tests {
    use coracle_client::topology::ReplicaId;
    use coracle_proto::v1;

    use super::super::health::tests::{cluster, map, statuses};
    use super::*;

    #[test]
    fn joining_and_leaving_voters_are_marked() {
        let mut map = map();
        let voter = map.shards[0].replicas[2];
        map.shards[0].replicas.push(Replica {
            id: ReplicaId(4),
            node: NodeId(4),
            voter: false,
            joining: true,
            becomes_voter: true,
            replaces: Some(voter.id),
            goes: false,
        });
        map.shards[0].replicas[1].goes = true;
        let learner = Replica { voter: false, id: ReplicaId(5), node: NodeId(5), ..voter };
        map.shards[0].replicas.push(learner);
        let nodes = statuses(&map, &[1, 2, 3, 4, 5], 1);
        let views = views(&ClusterState { map, nodes, snapshot: Default::default() });
        let table = render(&COLUMNS[..6], &views, false, false);
        assert_eq!(table, "1  0000000000000000  n1  n1 n2- n3- n4+  3/3\n");
        assert_eq!((&views[0].joining, &views[0].learners), (&vec![4], &vec![5]));
    }

    #[test]
    fn lag_counts_a_replica_that_is_down_and_is_unknown_until_all_have_answered() {
        for (heard_ms, expected) in [(42_000, Some(449)), (u64::MAX, None)] {
            let mut cluster = cluster(&[1, 2]);
            let down = v1::MemberStatus { heard_ms, lag_entries: 449, ..Default::default() };
            let leader = cluster.snapshot.nodes.get_mut(&1).unwrap();
            leader.groups[0].members = vec![v1::MemberStatus::default(), down];
            assert_eq!(views(&cluster)[0].lag_entries, expected);
        }
    }

    #[test]
    fn a_voter_that_answers_but_is_cut_off_is_not_live() {
        let mut cluster = cluster(&[1, 2, 3]);
        assert_eq!(views(&cluster)[0].live, 3);
        for (node, status) in &mut cluster.snapshot.nodes {
            let peer = |other: u64| {
                let silent_ms = if *node == 3 || other == 3 { 20_000 } else { 0 };
                v1::PeerStatus { node: other, connected: true, silent_ms, ..Default::default() }
            };
            status.peers = (1..=3).filter(|other| other != node).map(peer).collect();
        }
        assert_eq!(views(&cluster)[0].live, 2);
    }

    #[test]
    fn a_key_is_on_the_shard_whose_arc_has_its_position() {
        let mut map = map();
        let whole = map.shards[0].clone();
        map.shards.insert(0, topology::Shard { id: ShardId(0), ..whole.clone() });
        map.shards[1].end = 100;
        map.shards.push(topology::Shard { id: ShardId(2), start: 100, ..whole });
        let found = |position| shard_at(&map, position).map(|shard| shard.id.0);
        assert_eq!([found(0), found(99)], [Some(1); 2], "the meta group holds no keys");
        assert_eq!([found(100), found(u64::MAX)], [Some(2); 2]);
    }

    #[test]
    fn key_location_shows_the_entity() {
        let mut view = KeyView {
            ring: None,
            key: Text::of(b"7/a"),
            keyspace: "orders".to_owned(),
            entity: Text::of(b"7/"),
            position: "00000000000000ff".to_owned(),
            shard: 4,
            leader: Some(2),
            voters: vec![1, 2, 3],
            learners: vec![4],
        };
        let text = location_text(&view, b"7/a", b"7/");
        let expected = "shard 4 holds \"7/a\" of keyspace orders, at position 00000000000000ff\n\
            leader n2, voters n1 n2 n3, read replicas n4\n\
            all keys of entity \"7/\" are on this shard";
        assert_eq!(text, expected);
        (view.leader, view.learners) = (None, Vec::new());
        let text = location_text(&view, b"7/\x1b", b"7/\x1b");
        assert!(text.contains("\"7/\\x1b\"") && text.ends_with("leader none, voters n1 n2 n3"));
    }

    #[tokio::test(start_paused = true)]
    async fn each_ring_has_its_own_shard_at_a_position() {
        let fake = coracle_client::testing::FakeCluster::shape()
            .nodes(6)
            .ring("us", [4, 5, 6].map(NodeId))
            .start();
        let cluster = ClusterState::fetch(&fake.client().await).await.unwrap();
        let wire = cluster.snapshot.map.as_ref().unwrap();
        for name in ["default", "us"] {
            let map = map_of_ring(&cluster, rings::find(wire, name).unwrap());
            let shard = shard_at(&map, 7).unwrap();
            assert_eq!(cluster.ring_label(shard.id).as_deref(), Some(name));
        }
        assert!(render(COLUMNS, &views(&cluster), false, true).contains("RING"));
    }
}

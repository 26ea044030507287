//! Diagnoses this node's problems from its disk, its clock, its peers and the shards that it leads.
//!
//! `problems` is a pure function of a [`Reading`]; the rest of the file collects one.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::shard_map::{Node, NodeState, ShardId, ShardMap};
use coracle_proto::v1::NodeProblem;
use coracle_raft::types::NodeId;
use coracle_storage::fs::Space;

use super::{Shared, front};
use crate::config::{self, Handles};
use crate::router::WriteGate;

/// Clock offset that is reported as a problem. Writes stop at [`CLOCK_BOUND`].
const CLOCK_SKEW_MS: u64 = 100;

/// Time without contact after which a peer counts as down or partitioned.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Inputs of the diagnosis.
#[derive(Clone, Debug, Default)]
struct Reading {
    node: u64,
    /// Space on the data directory's file system, and the reserve to keep free.
    space: Option<Space>,
    reserve_bytes: u64,
    /// Offset from the median clock; positive if ahead.
    clock_offset_ms: i64,
    /// Whether a log sync is overdue.
    disk_stalled: bool,
    /// The process's file handles.
    handles: Option<Handles>,
    /// Reason for a suspected rollback of the data directory, while unresolved.
    copy: Option<String>,
    /// Number of nodes with replicas, always including this one, and how many are reachable.
    nodes: usize,
    nodes_heard: usize,
    /// Whether every eligible node is needed, so that none can be decommissioned before one is
    /// added.
    has_no_spare: bool,
    /// Shards led by this node that refuse writes, with the reason.
    refusing: Vec<(u64, String)>,
}

/// Lists the problems, causes before consequences.
fn problems(reading: &Reading) -> Vec<NodeProblem> {
    let node = reading.node;
    let problem = |name: &str, detail: String, next: String| NodeProblem {
        name: name.to_owned(),
        detail,
        next,
        shards: Vec::new(),
    };
    let mut found = Vec::new();
    if let Some(detail) = reading.copy.clone() {
        let next = format!(
            "start nodes that are down; if one never comes back, start n{node} in an empty directory, then: coracle node gone n{node}"
        );
        found.push(problem("old_copy", detail, next));
    } else if reading.nodes_heard * 2 <= reading.nodes && reading.nodes > 1 {
        // An isolated node knows nothing about the other nodes' clocks and disks.
        let detail = format!("hears {} of {} nodes", reading.nodes_heard, reading.nodes);
        let next =
            format!("start nodes that are down, or repair the network between n{node} and them");
        found.push(problem("isolated", detail, next));
    }
    if let Some(space) = reading.space.filter(|space| space.free_bytes < reading.reserve_bytes) {
        let mib = |bytes: u64| bytes >> 20;
        let (free, reserve) = (mib(space.free_bytes), mib(reading.reserve_bytes));
        let detail = format!("{free} MiB of disk free, under the reserve of {reserve} MiB");
        let next = match reading.has_no_spare {
            true => format!("free disk space on n{node}, or add a node: replicas then move there"),
            false => format!("free disk space on n{node}, or: coracle node decommission n{node}"),
        };
        found.push(problem("disk_full", detail, next));
    } else if reading.disk_stalled {
        let detail = "the log's disk has not finished a sync for a second".to_owned();
        let first = if reading.has_no_spare { "add a node, then: " } else { "" };
        let next = format!("{first}coracle node decommission n{node}, and replace the disk");
        found.push(problem("disk_slow", detail, next));
    }
    let skew = reading.clock_offset_ms.unsigned_abs();
    if skew >= CLOCK_SKEW_MS {
        let side = if reading.clock_offset_ms < 0 { "behind" } else { "ahead of" };
        let beyond = u128::from(skew) > CLOCK_BOUND.as_millis();
        let outcome = if beyond { "; it refuses writes as leader" } else { "" };
        let detail = format!("its clock is {skew} ms {side} the others{outcome}");
        let next = format!("correct the clock of n{node}, and check that NTP runs there");
        found.push(problem("clock_skew", detail, next));
    }
    if let Some(handles) = reading.handles.filter(|handles| front::spare(*handles) == 0) {
        let Handles { open, max } = handles;
        let detail = format!("{open} of {max} file handles are in use: new clients are refused");
        let next = format!("raise the limit (ulimit -Hn) and restart n{node}");
        found.push(problem("file_handles_low", detail, next));
    }
    if let Some((_, why)) = reading.refusing.first() {
        let shards: Vec<u64> = reading.refusing.iter().map(|(shard, _)| *shard).collect();
        let next = "fix the reported cause; writes then resume automatically".to_owned();
        found.push(NodeProblem { shards, ..problem("writes_refused", why.clone(), next) });
    }
    found
}

/// Returns this node and all nodes with replicas. Other nodes may be long dead without being
/// declared gone.
fn holders(map: &ShardMap, own: u64) -> BTreeSet<NodeId> {
    let replicas = map.all_shards().flat_map(|shard| &shard.replicas);
    replicas.map(|replica| replica.node).chain([NodeId(own)]).collect()
}

/// Returns whether some shard needs every active, reachable node for its voters.
fn has_no_spare(map: &ShardMap, is_heard: impl Fn(NodeId) -> bool) -> bool {
    let takes = |node: &&Node| node.state == NodeState::Active && is_heard(node.id);
    let nodes = map.nodes().filter(takes).count();
    map.all_shards().any(|shard| shard.voters().count() >= nodes)
}

impl Shared {
    /// Lists this node's problems, from local state only.
    pub(super) fn problems(&self) -> Vec<NodeProblem> {
        problems(&self.reading())
    }

    fn reading(&self) -> Reading {
        let member = self.member();
        let own = self.transport.own().node;
        let nodes = self.map.current().map_or_else(BTreeSet::new, |map| holders(&map, own));
        let silence = |node: NodeId| self.transport.silence(node).unwrap_or(Duration::MAX);
        let is_heard = |node: NodeId| node.0 == own || silence(node) <= SILENCE_MAX;
        let groups = member.iter().flat_map(|member| member.host.groups());
        let refusing = groups.filter(|group| group.leads()).filter_map(|group| {
            Some((group.shard().0, self.refusal(group.shard(), group.leads_in_vain())?))
        });
        Reading {
            node: own,
            space: self.neighbours.space(),
            reserve_bytes: self.parts.config.storage.disk_reserve_bytes,
            clock_offset_ms: self.neighbours.clocks.offset_ms(),
            disk_stalled: member.as_ref().is_some_and(|member| !member.host.healthy()),
            handles: config::handles(&*self.parts.fs),
            copy: self.neighbours.doubts().trouble(),
            nodes: nodes.len(),
            nodes_heard: nodes.iter().filter(|node| is_heard(**node)).count(),
            has_no_spare: self.map.current().is_some_and(|map| has_no_spare(&map, is_heard)),
            refusing: refusing.collect(),
        }
    }

    /// Returns why a shard led by this node refuses writes, if it does.
    fn refusal(&self, shard: ShardId, in_vain: bool) -> Option<String> {
        if in_vain {
            return Some("a majority of the voters does not answer".to_owned());
        }
        let clock = self.neighbours.clocks.check(CLOCK_BOUND).err().map(|out| out.to_string());
        clock.or_else(|| self.neighbours.check(shard, false).err().map(|fault| fault.message))
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;

    fn well() -> Reading {
        let space = Some(Space { free_bytes: 8 << 30, total_bytes: 16 << 30 });
        Reading {
            node: 7,
            space,
            reserve_bytes: 1 << 30,
            handles: Some(Handles { open: 767, max: 1_024 }),
            nodes: 3,
            nodes_heard: 3,
            ..Reading::default()
        }
    }

    /// Returns the name and remedy of each problem.
    fn found(reading: &Reading) -> Vec<(String, String)> {
        problems(reading).into_iter().map(|problem| (problem.name, problem.next)).collect()
    }

    #[test]
    fn a_node_that_is_well_has_none() {
        assert_eq!(found(&well()), []);
        // There is no shard map before `init`, and a small clock offset is normal.
        assert_eq!(found(&Reading { nodes: 0, nodes_heard: 0, ..well() }), []);
        assert_eq!(
            found(&Reading { nodes: 1, nodes_heard: 1, clock_offset_ms: -99, ..well() }),
            []
        );
    }

    #[test]
    fn each_sickness_is_named_with_what_helps() {
        let space = Some(Space { free_bytes: 300 << 20, total_bytes: 16 << 30 });
        let few = Handles { open: 768, max: 1_024 };
        let cases = [
            (Reading { space, ..well() }, "disk_full", "coracle node decommission n7"),
            (Reading { space, has_no_spare: true, ..well() }, "disk_full", "or add a node"),
            (Reading { disk_stalled: true, ..well() }, "disk_slow", "replace the disk"),
            (Reading { clock_offset_ms: 86_400_000, ..well() }, "clock_skew", "NTP"),
            (Reading { clock_offset_ms: -100, ..well() }, "clock_skew", "NTP"),
            (Reading { nodes_heard: 1, ..well() }, "isolated", "network"),
            (Reading { handles: Some(few), ..well() }, "file_handles_low", "ulimit -Hn"),
            (
                Reading { copy: Some("a copy".to_owned()), nodes_heard: 1, ..well() },
                "old_copy",
                "coracle node gone n7",
            ),
        ];
        for (reading, name, next) in cases {
            let found = found(&reading);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].0 == name && found[0].1.contains(next), "{found:?}");
        }
    }

    #[test]
    fn dead_nodes_that_hold_nothing_make_nobody_look_cut_off() {
        let node = |id| v1::Node { id, state: v1::NodeState::Active.into(), ..Default::default() };
        let shard = |id| {
            let voter =
                |node| v1::Replica { id: id * 10 + node, node, role: 1, ..Default::default() };
            let replicas = (1..=3).map(voter).collect();
            v1::Shard { id, epoch: 1, replicas, ..Default::default() }
        };
        let map = |nodes| {
            let map = v1::ShardMap {
                cluster_id: "c".to_owned(),
                shards: vec![shard(0), shard(1)],
                nodes: (1..=nodes).map(node).collect(),
                ..Default::default()
            };
            ShardMap::from_proto(&map).expect("a valid map")
        };
        let has_no_spare = |nodes| has_no_spare(&map(nodes), |node| node != NodeId(4));
        let of_nodes = [3, 4, 5].map(has_no_spare);
        assert_eq!(of_nodes, [true, true, false], "three hold each shard, and n4 is down");
        let map = map(9);
        assert_eq!(holders(&map, 2), [1, 2, 3].map(NodeId).into());
        assert_eq!(holders(&map, 9), [1, 2, 3, 9].map(NodeId).into(), "n9 has just joined");
    }

    #[test]
    fn shards_that_refuse_writes_come_last_with_their_numbers() {
        let refusing = vec![(3, "the disk of n2 is full".to_owned()), (5, "so is n4's".to_owned())];
        let found = problems(&Reading { refusing, clock_offset_ms: 600, ..well() });
        let names: Vec<&str> = found.iter().map(|problem| problem.name.as_str()).collect();
        assert_eq!(names, ["clock_skew", "writes_refused"]);
        assert!(
            found[0].detail.ends_with("600 ms ahead of the others; it refuses writes as leader")
        );
        assert_eq!(
            (found[1].shards.as_slice(), found[1].detail.as_str()),
            (&[3, 5][..], "the disk of n2 is full")
        );
    }
}

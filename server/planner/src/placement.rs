//! Places replicas and leaders: pure functions from nodes, shards and settings to a plan.
//!
//! The same input gives the same plan, and replanning after a plan was executed gives an empty one.
//! Unreachable goals are reported as a [`model::Stall`], never as a panic.
//!
//! Objectives, in priority order:
//!
//! 1. every shard has all its replicas, on distinct eligible nodes;
//! 2. each shard is spread evenly over as many zones as possible;
//! 3. every node has its weighted share of replicas, rounded down or up, and otherwise as close to
//!    it as possible;
//! 4. the fewest replicas are copied;
//! 5. bytes are balanced, with extra copies only if a node is far above its share; then load, as
//!    long as bytes stay balanced (`even`);
//! 6. leaders are in preferred zones, then balanced by count with the fewest transfers, or by load
//!    (`leaders`).
//!
//! 1 to 4 are solved exactly (`flow`) unless a disk limit interferes. With [`model::Goal::Repair`],
//! 4 precedes 2. [`check`] verifies plans independently.
//!
//! A layout fixes the voters in each region. 1 to 5 are then solved for each region on its own
//! (`regions`), and leaders are in the first region that can have them.
//!
//! The order is strict because under a single score, small gains would pay for unrelated moves.
//! Greedy moves would get stuck on zones, and consistent hashing ignores zones and sizes.

pub mod model;
pub mod learners;
mod assignment;
mod flow;
mod even;
mod replicas;
mod regions;
mod order;
mod leaders;
mod plan;
pub mod check;

use coracle_proto::shard_map::{Epoch, NodeId, ShardId};

use model::{ClusterView, NodeRole, NodeView, PlanSettings, ShardView, WEIGHT_ONE};
pub use plan::{plan, plan_leaders, plan_towards, truncate_plan};

/// A node that can take replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// Its id.
    pub node: NodeId,
    /// Its failure domain, under a name that no other region uses.
    pub zone: String,
    /// The region that contains its zone; empty if it names none.
    pub region: String,
}

/// Returns the nodes of each shard of a new cluster, by the objectives above. The first node of
/// each initializes the group and is its first leader.
pub fn place(candidates: &[Candidate], shards: usize, settings: &PlanSettings) -> Vec<Vec<NodeId>> {
    assert!(!candidates.is_empty(), "a cluster has at least one node");
    let node = |candidate: &Candidate| NodeView {
        id: candidate.node,
        zone: candidate.zone.clone(),
        region: candidate.region.clone(),
        weight: WEIGHT_ONE,
        role: NodeRole::Serving,
        disk: None,
    };
    let shard = |id: usize| ShardView {
        id: ShardId(id as u64),
        voters: Vec::new(),
        learners: Vec::new(),
        leader: None,
        bytes: 0,
        load: 0,
    };
    let view = ClusterView {
        epoch: Epoch(0),
        nodes: candidates.iter().map(node).collect(),
        shards: (0..shards).map(shard).collect(),
    };
    let plan = plan(&view, settings);
    let placed = plan.placement.into_values().map(|placed| {
        let mut voters = placed.voters;
        voters.sort_by_key(|node| (Some(*node) != placed.leader, *node));
        voters
    });
    placed.collect()
}

#[cfg(test)]
mod tests;

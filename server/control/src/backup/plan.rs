//! Decides which keyspaces a base copies, and which node uploads each arc.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::{peer, v1};
use prost::Message;

use super::jobs::Failure;
use super::settings::holds_user_data;
use crate::interfaces::FixedArc;

/// Entries that a caught-up follower may still lack. It applies them within a fraction of a second.
const CAUGHT_UP_ENTRIES: u64 = 1_000;
/// Cost of an arc besides its data, so that small arcs spread over the nodes too.
const ARC_COST_BYTES: u64 = 1 << 20;
/// Disk usage from which a node may refuse a checkpoint, in percent.
const DISK_FULL_PERCENT: u64 = 85;

/// The keyspaces of a base.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Selection {
    /// Those to copy, by ascending id.
    pub(super) keyspaces: Vec<v1::Keyspace>,
    /// The names of the others.
    pub(super) without: Vec<String>,
}

/// Selects all keyspaces with user data, except those named in `without` and those that one of the
/// `restore_fences` closes. These hold only a part of a backup.
pub(super) fn select(
    keyspaces: &[v1::Keyspace],
    without: &[String],
    restore_fences: &BTreeSet<u64>,
) -> Selection {
    let mut selection = Selection::default();
    for keyspace in keyspaces.iter().filter(|keyspace| holds_user_data(keyspace)) {
        let is_partial = keyspace.fence != 0 && restore_fences.contains(&keyspace.fence);
        match is_partial || without.contains(&keyspace.name) {
            true => selection.without.push(keyspace.name.clone()),
            false => selection.keyspaces.push(keyspace.clone()),
        }
    }
    selection.keyspaces.sort_by_key(|keyspace| keyspace.id);
    selection
}

/// Checks the selection from after a version was fixed against the one from before.
///
/// The base needs the later one: a keyspace created in between may have writes below the version.
/// But one whose restore ended in between may have been incomplete at the version.
pub(super) fn check_selection(before: &Selection, after: &Selection) -> Result<(), Failure> {
    let marks = |keyspace: &v1::Keyspace| (keyspace.fence, keyspace.retries_from_ms);
    let before: BTreeMap<u32, _> = before.keyspaces.iter().map(|it| (it.id, marks(it))).collect();
    let mut after = after.keyspaces.iter();
    match after.find(|it| before.get(&it.id).copied().unwrap_or_default() != marks(it)) {
        Some(changed) => Err(Failure::new(format!(
            "keyspace {} was opened or closed while the version was fixed",
            changed.name
        ))),
        None => Ok(()),
    }
}

/// Checks, once all checkpoints exist, that no planned keyspace was deleted. Some checkpoints could
/// lack its keys otherwise.
pub(super) fn check_not_deleted(
    planned: &[v1::Keyspace],
    current: &[v1::Keyspace],
) -> Result<(), Failure> {
    let live: BTreeSet<u32> =
        current.iter().filter(|it| holds_user_data(it)).map(|it| it.id).collect();
    match planned.iter().find(|keyspace| !live.contains(&keyspace.id)) {
        Some(deleted) => Err(Failure::new(format!("keyspace {} was deleted", deleted.name))),
        None => Ok(()),
    }
}

/// How well a replica suits an upload, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    /// Its checkpoint delays no write.
    CaughtUpFollower,
    Leader,
    /// It may not reach the version while that is readable.
    Lagging,
}

/// A voter that could upload an arc.
struct Candidate {
    node: u64,
    /// Whether its node failed a recent attempt, and whether the node's disk is nearly full.
    handicaps: (bool, bool),
    status: v1::GroupStatus,
}

impl Candidate {
    fn fitness(&self, arc: &FixedArc) -> Fitness {
        let status = &self.status;
        let is_near = status.applied_index.saturating_add(CAUGHT_UP_ENTRIES) >= arc.index;
        match status.role.as_str() {
            "leader" => Fitness::Leader,
            "follower" if is_near && status.leader_node != 0 => Fitness::CaughtUpFollower,
            _ => Fitness::Lagging,
        }
    }
}

/// Chooses a node for each arc from those that sent `reports`, and returns the arcs in ring order.
/// Among the best replicas of an arc, it takes the node with the fewest bytes so far.
pub(super) fn assign(
    arcs: &[FixedArc],
    reports: &BTreeMap<u64, peer::NodeReport>,
    avoided: &[u64],
) -> Result<Vec<peer::BackupArc>, Failure> {
    let candidates = candidates(reports, avoided);
    let of = |arc: &FixedArc| candidates.get(&arc.shard).map_or(&[][..], Vec::as_slice);
    let mut largest_first = arcs.to_vec();
    largest_first
        .sort_by_cached_key(|arc| Reverse(of(arc).iter().map(|it| it.status.state_bytes).max()));
    let (mut loads, mut assigned) = (BTreeMap::<u64, u64>::new(), Vec::new());
    for arc in &largest_first {
        let load = |node: u64| loads.get(&node).copied().unwrap_or(0);
        let best = of(arc).iter().min_by_key(|it| (it.handicaps, it.fitness(arc), load(it.node)));
        let FixedArc { shard, start, end, index } = *arc;
        let best = best.ok_or_else(|| Failure::new(format!("no voter of s{shard} answers")))?;
        let (node, bytes) = (best.node, best.status.state_bytes);
        *loads.entry(node).or_default() += bytes + ARC_COST_BYTES;
        assigned.push(peer::BackupArc { shard, start, end, index, node, bytes });
    }
    assigned.sort_by_key(|arc| arc.start);
    match covers_ring(&assigned) {
        true => Ok(assigned),
        false => Err(Failure::new("shards were split or merged while the version was fixed")),
    }
}

/// Lists the running, undamaged voters by shard, without those that differ from the others.
fn candidates(
    reports: &BTreeMap<u64, peer::NodeReport>,
    avoided: &[u64],
) -> BTreeMap<u64, Vec<Candidate>> {
    let mut candidates = BTreeMap::<u64, Vec<Candidate>>::new();
    for (&node, report) in reports {
        let (free, total) = (report.disk_free_bytes, report.disk_total_bytes);
        let is_full = free < total / 100 * (100 - DISK_FULL_PERCENT);
        let handicaps = (avoided.contains(&node), is_full);
        let statuses = report.replicas.iter().cloned().flat_map(v1::GroupStatus::decode);
        for status in statuses {
            let runs = matches!(status.role.as_str(), "leader" | "follower" | "candidate");
            if runs && !status.differs {
                let of_shard = candidates.entry(status.shard).or_default();
                of_shard.push(Candidate { node, handicaps, status });
            }
        }
    }
    candidates
}

/// Returns whether sorted arcs cover each position of the ring once.
fn covers_ring(arcs: &[peer::BackupArc]) -> bool {
    arcs.first().is_some_and(|first| first.start == 0)
        && arcs.last().is_some_and(|last| last.end == 0)
        && arcs.windows(2).all(|pair| pair[0].end == pair[1].start && pair[0].end != 0)
}

#[cfg(test)]
mod tests;

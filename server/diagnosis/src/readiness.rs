//! Decides from a node's own status whether another node may stop, for `/readyz?strict`.
//!
//! If all nodes pass, any one may stop. A node does not fail merely because others are down: they
//! fail themselves, and clients that use only ready nodes would lose the shards that still work.
//! For the same reason, only one end of a broken link fails, and no node fails for a ring in which
//! it could not vote.

use coracle_proto::layout;
use coracle_proto::survival::Survival;
use coracle_proto::v1::{self, NodeStatusResponse};
use coracle_storage_env::Mutant;

use super::problem::Problem;
use super::ring_view::RingView;
use super::snapshot::Snapshot;
use super::text::count;
use super::view::{ShardView, View, is_future_voter, is_in_contact, share_address};

/// Problems with which a node's voters do not help to commit. A full disk is none: all disks fill
/// together, and the deletes that free them must reach a node.
const DISABLING: [Problem; 4] =
    [Problem::OldCopy, Problem::Isolated, Problem::DiskSlow, Problem::ReplicaStalled];
/// Time within which the peers list a node as unreached, once its connections have closed.
const LISTED_MS: u64 = 2_000;
/// Fewest voters of which one may stop.
const TOLERANT_VOTERS: usize = 3;

/// Returns why the snapshot's observer could not make up for another node that stops. `behind`
/// counts its replicas that have not caught up.
pub fn stop_obstacle(snapshot: &Snapshot, behind: usize) -> Option<String> {
    let view = View::new(snapshot);
    let node = snapshot.observer?;
    let (Some(status), Some(_)) = (view.status(node), &snapshot.map) else {
        return Some("has no shard map yet".to_owned());
    };
    // Read replicas serve `any` reads without their voters, and no other node depends on them.
    let reads_alone = reads_alone(&view, node, status);
    if behind > 0 && !reads_alone {
        return Some(format!("{behind} replicas are behind or reach no leader"));
    }
    let mut disabling = DISABLING.into_iter().filter(|it| *it != Problem::Isolated || !reads_alone);
    if let Some(problem) = disabling.find_map(|it| view.reported(node, it)) {
        return Some(problem.detail.clone());
    }
    if status.peers.iter().any(is_in_contact) && !status.peers.iter().any(|peer| peer.dials_in) {
        return Some("no other node has dialled its peer address".to_owned());
    }
    if let Some(old) = predecessor(&view, node, status) {
        return Some(format!("the voters of n{old} have not been replaced yet"));
    }
    if let Some(other) = cut_voter(&view, node, status) {
        return Some(format!(
            "has no contact with n{other}, which runs and shares a shard with it"
        ));
    }
    let awaiting = view.shards.values().find(|shard| is_awaited(&view, shard, node));
    let vacancy = |ring| vacancy_answered_by(&view, ring, node, status);
    if let Some(shard) = awaiting.or_else(|| view.rings.values().find_map(vacancy)) {
        return Some(format!(
            "shard {} can lose no node until this or another one votes in it",
            shard.id
        ));
    }
    let idle = view.shards.values().filter(|shard| is_idle(shard, node, status)).count();
    (idle > 0).then(|| format!("no leader or no working replica in {}", count(idle, "shard")))
}

/// Returns a node that still has voters, and whose place `node` may have taken: it had this
/// address, or has been down ever since `node` joined. No probe of its own fails for it.
fn predecessor(view: &View<'_>, node: u64, status: &NodeStatusResponse) -> Option<u64> {
    let could_replace = |other: u64| {
        view.rings.values().any(|ring| ring.voters.contains(&other) && ring.nodes.contains(&node))
    };
    let precedes = |other: &&v1::Node| {
        let was_down = status.start_count == 1
            && other.id < node
            && view.contact(other.id).heard_ms.is_none()
            && (!view.has_rings() || could_replace(other.id));
        let had_address = status.node.as_ref().is_some_and(|own| share_address(own, other));
        (was_down || had_address) && view.shards.values().any(|it| it.voters.contains(&other.id))
    };
    view.all_nodes().find(precedes).map(|other| other.id)
}

/// Returns whether the node has only read replicas, and reaches no majority of some shard's voters.
fn reads_alone(view: &View<'_>, node: u64, status: &NodeStatusResponse) -> bool {
    let shards = || view.shards_on(node).iter().filter_map(|id| view.shards.get(id));
    let votes =
        |shard: &ShardView<'_>| shard.voter_sets(|_| true).iter().any(|it| it.contains(&node));
    !shards().any(votes) && shards().any(|shard| !reaches_majority(shard, node, status))
}

/// Returns a running node that `node` has no link to, if a shard of both can then lose no node.
///
/// The peers' lists of unreached nodes show who runs. The end with more broken links answers for a
/// link, or else that with the higher id. Each end can only underrate the other's number, so at
/// least one of them does.
fn cut_voter(view: &View<'_>, node: u64, status: &NodeStatusResponse) -> Option<u64> {
    let (linked, unlinked): (Vec<&v1::PeerStatus>, Vec<&v1::PeerStatus>) =
        status.peers.iter().partition(|peer| is_in_contact(peer) && peer.dials_in);
    let witnesses = || linked.iter().filter(|peer| peer.lists_unreached);
    let lacking = |other: u64| witnesses().filter(|it| it.unreached.contains(&other)).count();
    let runs = |peer: &&v1::PeerStatus| {
        let may_have_crashed = !peer.connected && !peer.dials_in && peer.silent_ms < LISTED_MS;
        !peer.stopping && !may_have_crashed && lacking(peer.node) < witnesses().count()
    };
    let cut: Vec<u64> = unlinked.into_iter().filter(runs).map(|peer| peer.node).collect();
    // A link of which neither end says anything counts as broken.
    let says = |from: u64, to: u64| match from == node {
        true => Some(linked.iter().any(|peer| peer.node == to)),
        false => witnesses().find(|it| it.node == from).map(|it| !it.unreached.contains(&to)),
    };
    let is_linked = |one: u64, other: u64| {
        let ends = [says(one, other), says(other, one)];
        ends.contains(&Some(true)) && !ends.contains(&Some(false))
    };
    // A voter that reaches a majority but not the leader fails by itself.
    let fails_itself = |shard: &ShardView<'_>, other: u64| {
        let reached = shard.voters.iter().filter(|it| **it == other || is_linked(other, **it));
        shard.voters.contains(&other)
            && reached.count() >= shard.majority()
            && shard.followed().any(|leader| leader != other && says(leader, other) == Some(false))
    };
    let is_needed = |other: &u64| {
        let shards = view.shards_on(node).iter().filter_map(|id| view.shards.get(id));
        let shards = shards.filter(|shard| !fails_itself(shard, *other));
        shards.flat_map(|shard| shard.voter_sets(|_| true)).any(|voters| {
            voters.contains(&node)
                && voters.contains(other)
                && Survival::of(&voters, &view.zones, |_| true, is_linked).nodes == 0
        })
    };
    let answers_for = |other: &u64| (lacking(*other) + 1, *other) < (cut.len(), node);
    let other = cut.iter().copied().filter(answers_for).find(is_needed);
    other.filter(|_| !Mutant::ProbeIgnoresLinks.enabled())
}

/// Returns whether the node is to vote in a shard that has too few voters to lose one.
fn is_awaited(view: &View<'_>, shard: &ShardView<'_>, node: u64) -> bool {
    shard.replicas.iter().any(|it| it.node == node && is_future_voter(it) && it.replaces == 0)
        && Survival::of(&shard.voters, &view.zones, |_| true, |_, _| true).nodes == 0
}

/// Returns a shard that has too few voters to lose one, if `node` answers for such vacancies. The
/// map may name no future voter yet: a repair on the same node removes the old one first.
///
/// The newest node that could fill any of them fails. One for each shard could be all nodes,
/// although every shard has a quorum. Kubernetes evicts a pod that alone is unready, so a second
/// node fails if the first votes in such a shard. Each ring has its own such nodes, because each
/// region restarts by its own probes.
fn vacancy_answered_by<'a, 'b>(
    view: &'a View<'b>,
    ring: &RingView<'_>,
    node: u64,
    status: &NodeStatusResponse,
) -> Option<&'a ShardView<'b>> {
    let shards = view.shards_of(ring);
    let vacancies =
        shards.filter_map(|it| Some((newest_candidate(view, ring, it, node, status)?, it)));
    let vacancies: Vec<_> = vacancies.collect();
    let first = vacancies.iter().max_by_key(|(candidate, _)| *candidate)?;
    let needing_first = vacancies.iter().filter(|(_, shard)| shard.voters.contains(&first.0));
    let second = needing_first.max_by_key(|(candidate, _)| *candidate);
    [first].into_iter().chain(second).find(|(it, _)| *it == node).map(|(_, shard)| *shard)
}

/// Returns the newest node in contact with `node` that could fill a shard's vacancy, if it has one.
fn newest_candidate(
    view: &View<'_>,
    ring: &RingView<'_>,
    shard: &ShardView<'_>,
    node: u64,
    status: &NodeStatusResponse,
) -> Option<u64> {
    // Nobody probes a node that has left.
    let voters = || shard.voters.iter().filter_map(|voter| view.members.get(voter));
    let is_short = voters().count() < ring.voters_configured.min(TOLERANT_VOTERS);
    let map = view.snapshot.map.as_ref().filter(|_| is_short)?;
    let (layout, abroad) = (ring.layout, layout::nodes_abroad(map));
    let has_place = |region: &str| {
        let present = voters().filter(|voter| voter.region == region).count();
        let lacks = |it: &v1::RegionReplicas| it.region == region && it.voters as usize > present;
        layout.is_empty() || layout.iter().any(lacks)
    };
    let could_vote = |other: &&&v1::Node| {
        other.state() != v1::NodeState::Decommissioning
            && !shard.voters.contains(&other.id)
            && !abroad.contains(&other.id)
            && has_place(&other.region)
            && reaches(node, other.id, status)
    };
    let newest = view.members.values().rfind(could_vote)?;
    reaches_majority(shard, node, status).then_some(newest.id)
}

/// Returns whether the node's voter is lost or damaged, or reaches a majority but no leader.
fn is_idle(shard: &ShardView<'_>, node: u64, status: &NodeStatusResponse) -> bool {
    if shard.is_forming || !shard.voters.contains(&node) {
        return false;
    }
    let has_majority = reaches_majority(shard, node, status);
    let follows = |leader: u64| {
        let is_linked = |it: &v1::PeerStatus| it.node == leader && is_in_contact(it) && it.dials_in;
        leader == node || status.peers.iter().any(is_linked)
    };
    shard.groups.iter().filter(|(host, _)| *host == node).any(|(_, group)| {
        matches!(group.role.as_str(), "absent" | "stopped" | "recovering")
            || has_majority && !follows(group.leader_node)
    })
}

fn reaches_majority(shard: &ShardView<'_>, node: u64, status: &NodeStatusResponse) -> bool {
    shard.voters.iter().filter(|it| reaches(node, **it, status)).count() >= shard.majority()
}

fn reaches(node: u64, other: u64, status: &NodeStatusResponse) -> bool {
    other == node || status.peers.iter().any(|it| it.node == other && is_in_contact(it))
}

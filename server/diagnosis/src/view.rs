//! Indexes a snapshot, and derives the facts that several rules need: which nodes are up, and which
//! voters work and lead.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proto::layout::{self, Zone};
use coracle_proto::v1::{self, NodeState, NodeStatusResponse, OperationState, ReplicaRole};

use super::problem::Problem;
use super::ring_view::{self, RingView, has_left};
use super::snapshot::Snapshot;

/// Silence up to which a peer counts as in contact. Nodes gossip several times as often.
pub(super) const CONTACT_MS: u64 = 5_000;
/// Silence after which a node that was not asked counts as down.
pub(super) const DOWN_MS: u64 = 10_000;
/// Time after its start in which a node connects and catches up without raising alerts.
const SETTLING_MS: u64 = 30_000;
/// Silences of ten years or more mean that there never was any contact.
const NEVER_MS: u64 = 10 * 365 * 86_400_000;

/// Whether a node runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Presence {
    /// The snapshot has its status.
    Reported,
    /// It did not answer, but a peer is in contact with it.
    Unresponsive,
    /// It did not answer or has long been silent, and no peer is in contact with it.
    Down,
    /// It was not asked, and nothing suggests that it is down.
    Unknown,
}

/// What the reporting nodes together know of one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    /// Time since any of them heard it; `None` if none ever has.
    pub(super) heard_ms: Option<u64>,
    /// The longest time that one of them has run without ever hearing it.
    unheard_ms: u64,
    /// Whether any of them has dialled it, and hears it.
    pub(super) is_connected: bool,
    pub(super) announced_stop: bool,
}

impl Contact {
    /// Returns for how long the peer has been silent, at least.
    pub(super) fn silent_ms(self) -> u64 {
        self.heard_ms.unwrap_or(self.unheard_ms)
    }
}

/// A shard of the map, with what its replicas report.
pub(super) struct ShardView<'a> {
    pub(super) id: u64,
    pub(super) ring: u64,
    pub(super) is_forming: bool,
    pub(super) voters: Vec<u64>,
    pub(super) replicas: &'a [v1::Replica],
    /// The voter that claims leadership in the highest term. The map's hint is not used.
    pub(super) leader: Option<u64>,
    /// The reporting nodes' replicas, with their nodes.
    pub(super) groups: Vec<(u64, &'a v1::GroupStatus)>,
}

impl ShardView<'_> {
    pub(super) fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns whether `node` reports that its replica does not run. A replica with damaged files
    /// still votes if it knows its term.
    pub(super) fn is_stopped_on(&self, node: u64) -> bool {
        let mut groups = self.groups.iter().filter(|(host, _)| *host == node).peekable();
        groups.peek().is_some()
            && groups.all(|(_, group)| match group.role.as_str() {
                "absent" | "stopped" => true,
                role => role == "recovering" && group.term == 0,
            })
    }

    /// Returns whether `node` reports a replica that runs.
    pub(super) fn runs_on(&self, node: u64) -> bool {
        self.groups.iter().any(|(host, _)| *host == node) && !self.is_stopped_on(node)
    }

    /// Returns the sets of voters of which a write may need a majority: that of the map, that of
    /// the leader, which the map trails, and those that follow from a change under way. A replica
    /// becomes a voter only if `may_join` holds for its node.
    pub(super) fn voter_sets(&self, may_join: impl Fn(u64) -> bool) -> BTreeSet<Vec<u64>> {
        let without = |id: u64| {
            let stays = move |it: &&v1::Replica| {
                it.role() == ReplicaRole::Voter && (id == 0 || it.id != id)
            };
            self.replicas.iter().filter(stays).map(|it| it.node)
        };
        let mut sets = BTreeSet::from([self.voters.clone()]);
        for replica in self.replicas {
            if replica.goes {
                sets.insert(without(replica.id).collect());
            } else if is_future_voter(replica) && may_join(replica.node) {
                sets.insert(without(replica.replaces).chain([replica.node]).collect());
            }
        }
        for (_, group) in self.groups.iter().filter(|(node, _)| Some(*node) == self.leader) {
            // In a joint configuration, a majority of all its voters is one of both halves.
            let voters = group.members.iter().filter(|it| it.role() == ReplicaRole::Voter);
            let voters: Vec<u64> = voters.map(|it| it.node).collect();
            if !voters.is_empty() {
                sets.insert(voters);
            }
        }
        sets
    }

    /// Returns the nodes that replicas take for the leader.
    pub(super) fn followed(&self) -> impl Iterator<Item = u64> {
        self.groups.iter().map(|(_, group)| group.leader_node).filter(|node| *node != 0)
    }

    /// Returns whether another node than `node` leads. An isolated leader does not learn of its
    /// successor, and keeps reporting on the shard and its members.
    pub(super) fn has_deposed(&self, node: u64) -> bool {
        self.leader.is_some_and(|leader| leader != node)
    }
}

/// A snapshot with its indexes.
pub(super) struct View<'a> {
    pub(super) snapshot: &'a Snapshot,
    /// The nodes of the map that have not left.
    pub(super) members: BTreeMap<u64, &'a v1::Node>,
    pub(super) shards: BTreeMap<u64, ShardView<'a>>,
    /// The zone of each node of the map.
    pub(super) zones: BTreeMap<u64, Zone<'a>>,
    pub(super) rings: BTreeMap<u64, RingView<'a>>,
    /// The shards of each node that has replicas.
    hosted: BTreeMap<u64, Vec<u64>>,
    /// Nodes that hold a voter of a formed shard.
    voting: BTreeSet<u64>,
    left: BTreeSet<u64>,
    contacts: BTreeMap<u64, Contact>,
}

impl<'a> View<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> View<'a> {
        let nodes = || snapshot.map.iter().flat_map(|map| &map.nodes);
        let mut hosted: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for shard in snapshot.map.iter().flat_map(|map| &map.shards) {
            for replica in &shard.replicas {
                hosted.entry(replica.node).or_default().push(shard.id);
            }
        }
        let shards = index_shards(snapshot);
        let formed = shards.values().filter(|shard| !shard.is_forming);
        let voting = formed.flat_map(|shard| shard.voters.iter().copied()).collect();
        View {
            snapshot,
            members: nodes().filter(|node| !has_left(node)).map(|node| (node.id, node)).collect(),
            rings: RingView::all(snapshot.map.as_ref()),
            zones: layout::zones(nodes()),
            shards,
            hosted,
            voting,
            left: nodes().filter(|node| has_left(node)).map(|node| node.id).collect(),
            contacts: index_contacts(snapshot),
        }
    }

    pub(super) fn status(&self, node: u64) -> Option<&'a NodeStatusResponse> {
        self.snapshot.nodes.get(&node)
    }

    /// Returns the statuses, without those of nodes that have left the cluster.
    pub(super) fn reports(&self) -> impl Iterator<Item = (u64, &'a NodeStatusResponse)> {
        let reports = self.snapshot.nodes.iter().map(|(node, status)| (*node, status));
        reports.filter(|(node, _)| !self.left.contains(node))
    }

    /// Returns the node's own report of `problem`.
    pub(super) fn reported(&self, node: u64, problem: Problem) -> Option<&'a v1::NodeProblem> {
        self.status(node)?.problems.iter().find(|reported| reported.name == problem.name())
    }

    pub(super) fn contact(&self, node: u64) -> Contact {
        self.contacts.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn presence(&self, node: u64) -> Presence {
        let contact = self.contact(node);
        let is_missing = self.snapshot.unanswered.contains(&node) || self.left.contains(&node);
        match (is_missing, contact.is_connected) {
            _ if self.snapshot.nodes.contains_key(&node) => Presence::Reported,
            (true, true) => Presence::Unresponsive,
            (true, false) => Presence::Down,
            (false, _) if contact.silent_ms() >= DOWN_MS => Presence::Down,
            (false, _) => Presence::Unknown,
        }
    }

    pub(super) fn is_down(&self, node: u64) -> bool {
        self.presence(node) == Presence::Down
    }

    /// Returns whether the node should have replicas, but runs none yet.
    pub(super) fn is_starting(&self, node: u64) -> bool {
        self.voting.contains(&node) && self.status(node).is_some_and(|it| it.groups.is_empty())
    }

    /// Returns whether the node has just started or is stopping.
    pub(super) fn is_restarting(&self, node: u64) -> bool {
        self.status(node).is_some_and(|status| status.draining || status.uptime_ms < SETTLING_MS)
    }

    /// Returns whether the node's own start or stop may explain why a link of it is silent.
    pub(super) fn explains_silence(&self, node: u64) -> bool {
        self.status(node).is_some_and(|status| status.draining || status.uptime_ms < DOWN_MS)
    }

    /// Returns whether nothing shows that the voter on `node` has failed.
    pub(super) fn may_vote(&self, shard: &ShardView<'_>, node: u64) -> bool {
        !self.is_down(node) && !self.is_starting(node) && !shard.is_stopped_on(node)
    }

    pub(super) fn has_quorum(&self, shard: &ShardView<'_>) -> bool {
        let working = shard.voters.iter().filter(|node| self.may_vote(shard, **node));
        working.count() >= shard.majority()
    }

    pub(super) fn shards_on(&self, node: u64) -> &[u64] {
        self.hosted.get(&node).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the members with replicas. Others may be long dead without being declared gone, and
    /// shards list a gone node until its replicas are replaced.
    pub(super) fn hosts(&self) -> impl Iterator<Item = u64> {
        self.hosted.keys().copied().filter(|node| !self.left.contains(node))
    }

    pub(super) fn members_in(&self, state: NodeState) -> impl Iterator<Item = u64> {
        self.members.values().filter(move |node| node.state() == state).map(|node| node.id)
    }

    /// Returns the nodes of the map, also those that have left.
    pub(super) fn all_nodes(&self) -> impl Iterator<Item = &'a v1::Node> + use<'a> {
        let snapshot = self.snapshot;
        snapshot.map.iter().flat_map(|map| &map.nodes)
    }

    pub(super) fn has_rings(&self) -> bool {
        self.rings.len() > 1
    }

    /// Returns a ring's shards. Those of `default` include the meta group.
    pub(super) fn shards_of<'s>(
        &'s self,
        ring: &RingView<'_>,
    ) -> impl Iterator<Item = &'s ShardView<'a>> + use<'s, 'a> {
        let id = ring.id;
        self.shards.values().filter(move |shard| shard.ring == id)
    }

    /// See [`ring_view::own_rings`].
    pub(super) fn own_rings(&self, node: u64) -> Vec<&RingView<'a>> {
        let region = self.members.get(&node).map_or("", |node| node.region.as_str());
        ring_view::own_rings(&self.rings, node, region)
    }

    /// See [`ring_view::fellow_nodes`].
    pub(super) fn fellows(&self, node: u64) -> BTreeSet<u64> {
        match self.snapshot.map.as_ref().filter(|_| self.has_rings()) {
            Some(map) => ring_view::fellows_in(map, &self.rings, node),
            None => self.hosts().chain([node]).collect(),
        }
    }

    /// Returns whether an operation runs that may concern a ring.
    pub(super) fn has_operation(&self, ring: &RingView<'_>) -> bool {
        let is_here = |step: &v1::OperationMove| {
            self.shards.get(&step.shard).is_some_and(|shard| shard.ring == ring.id)
        };
        let operations = self.snapshot.operations.iter();
        let mut running = operations.filter(|it| it.state() == OperationState::Running);
        running.any(|it| !self.has_rings() || it.moves.iter().any(is_here))
    }

    /// Returns whether a ring's replicas move. Only the controller knows the operations, but every
    /// node sees their replicas.
    pub(super) fn is_moving(&self, ring: &RingView<'_>) -> bool {
        self.has_operation(ring)
            || self.shards_of(ring).flat_map(|shard| shard.replicas).any(|it| it.becomes_voter)
    }

    /// Returns the rings of which every voter is in a region where no node answers. A cut link looks
    /// just like that. With one ring there are none, because there is no other side to serve.
    pub(super) fn silent_rings(&self) -> Vec<&RingView<'a>> {
        if !self.has_rings() {
            return Vec::new();
        }
        let up = self.members.values().filter(|node| !self.is_down(node.id));
        let heard: BTreeSet<&str> = up.map(|node| node.region.as_str()).collect();
        let is_silent = |ring: &&RingView<'_>| {
            let mut voters = ring.voters.iter().filter_map(|id| self.members.get(id)).peekable();
            voters.peek().is_some() && voters.all(|node| !heard.contains(node.region.as_str()))
        };
        self.rings.values().filter(is_silent).collect()
    }

    /// Returns whether the node of a status has not heard another for as long as makes it down.
    pub(super) fn has_lost(status: &NodeStatusResponse, other: u64) -> bool {
        let peer = status.peers.iter().find(|peer| peer.node == other);
        peer.is_some_and(|peer| peer.silent_ms.min(status.uptime_ms) >= DOWN_MS)
    }
}

/// Returns whether the reporting node has a working connection to `peer`.
pub fn is_in_contact(peer: &v1::PeerStatus) -> bool {
    peer.connected && peer.silent_ms <= CONTACT_MS
}

/// Returns whether a replica is catching up in order to vote.
pub(super) fn is_future_voter(replica: &v1::Replica) -> bool {
    replica.becomes_voter && replica.role() != ReplicaRole::Voter
}

/// Returns whether two different nodes advertise one peer address.
pub(super) fn share_address(one: &v1::Node, other: &v1::Node) -> bool {
    one.id != other.id && !one.peer_address.is_empty() && one.peer_address == other.peer_address
}

fn index_shards(snapshot: &Snapshot) -> BTreeMap<u64, ShardView<'_>> {
    let mut shards = BTreeMap::new();
    for shard in snapshot.map.iter().flat_map(|map| &map.shards) {
        let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
        let view = ShardView {
            id: shard.id,
            ring: shard.ring,
            is_forming: shard.forming,
            voters: voters.map(|replica| replica.node).collect(),
            replicas: &shard.replicas,
            leader: None,
            groups: Vec::new(),
        };
        shards.insert(shard.id, view);
    }
    for (node, status) in &snapshot.nodes {
        for group in &status.groups {
            if let Some(shard) = shards.get_mut(&group.shard) {
                shard.groups.push((*node, group));
            }
        }
    }
    for shard in shards.values_mut() {
        let voters = shard.groups.iter().filter(|(node, _)| shard.voters.contains(node));
        let claims = voters.filter(|(_, group)| group.role == "leader");
        shard.leader = claims.map(|(node, group)| (group.term, *node)).max().map(|(_, node)| node);
    }
    shards
}

fn index_contacts(snapshot: &Snapshot) -> BTreeMap<u64, Contact> {
    let mut contacts: BTreeMap<u64, Contact> = BTreeMap::new();
    for status in snapshot.nodes.values() {
        for peer in &status.peers {
            let contact = contacts.entry(peer.node).or_default();
            if peer.silent_ms >= NEVER_MS {
                contact.unheard_ms = contact.unheard_ms.max(status.uptime_ms);
            } else {
                contact.heard_ms = Some(contact.heard_ms.unwrap_or(u64::MAX).min(peer.silent_ms));
            }
            contact.is_connected |= is_in_contact(peer);
            contact.announced_stop |= peer.stopping;
        }
    }
    contacts
}

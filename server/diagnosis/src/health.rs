//! Computes a cluster's fault tolerance and lists its problems for `coracle status`.
//!
//! Unlike a finding, fault tolerance is a promise: only voters whose nodes reported count, and
//! only the links between them that work in both directions.

use std::collections::BTreeSet;
use std::iter::once;

use coracle_proto::survival::Survival;
use coracle_proto::v1::{Finding, NodeState};
use coracle_storage_env::Mutant;

use super::outcome::diagnose;
use super::problem::Problem;
use super::reach::{self, REFUSES_CLIENTS, refusing_clients_advice};
use super::replicas::{self, LAG_MAX_MS};
use super::snapshot::Snapshot;
use super::text::{node_list, shards_with_verb};
use super::view::{Presence, ShardView, View};

/// The remedy of a problem that has no finding yet, such as a link that has just broken.
const SEE_DOCTOR: &str = "if this lasts, coracle doctor shows the cause and its remedy";

/// The problems that make a cluster unhealthy without making a node sick.
const DEGRADING: [Problem; 8] = [
    Problem::ControllerUnreachable,
    Problem::NodeDown,
    Problem::Isolated,
    Problem::QuorumLost,
    Problem::NoLeader,
    Problem::WritesRefused,
    Problem::UnderReplicated,
    Problem::ReplicaDamaged,
];

/// A sick node: reachable but unhealthy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SickNode {
    /// The node id.
    pub node: u64,
    /// Short problem name, such as `disk_full`.
    pub problem: String,
    /// Description, including measured values.
    pub detail: String,
    /// Suggested remedy.
    pub next: String,
}

impl SickNode {
    fn new(node: u64, problem: &str, detail: String, next: &str) -> SickNode {
        SickNode { node, problem: problem.to_owned(), detail, next: next.to_owned() }
    }

    fn is_subject_of(&self, finding: &Finding) -> bool {
        finding.problem == self.problem && finding.subject == format!("n{}", self.node)
    }

    /// Returns whether the node's replicas still accept writes and so count toward fault tolerance.
    fn can_write(&self) -> bool {
        use Problem::{DiskFull, DiskSlow, Isolated, OldCopy, ReplicaLagging, ReplicaStalled};
        let problem = Problem::from_name(&self.problem);
        !matches!(
            problem,
            Some(DiskFull | DiskSlow | Isolated | OldCopy | ReplicaLagging | ReplicaStalled)
        )
    }
}

/// Returns the unhealthy nodes, with one entry per cause.
fn sick_nodes(view: &View<'_>) -> Vec<SickNode> {
    let mut sick: Vec<SickNode> = Vec::new();
    for (node, status) in view.reports() {
        // Refused writes are a symptom, and so are listed by shard.
        let causes = status.problems.iter().filter(|it| it.name != Problem::WritesRefused.name());
        sick.extend(causes.map(|it| SickNode::new(node, &it.name, it.detail.clone(), &it.next)));
    }
    let isolated = reach::cut_off(view).into_iter().map(|(node, others)| {
        let detail = format!("responds to the CLI, but is cut off from {}", node_list(&others));
        SickNode::new(node, Problem::Isolated.name(), detail, SEE_DOCTOR)
    });
    let lagging = replicas::lagging(view)
        .into_iter()
        .filter(|(node, lag)| lag.worst_ms > LAG_MAX_MS && view.status(*node).is_some())
        .map(|(node, lag)| {
            SickNode::new(node, Problem::ReplicaLagging.name(), lag.evidence(), SEE_DOCTOR)
        });
    for found in isolated.chain(lagging) {
        // A problem that the node reports itself explains the symptoms that its peers observe.
        if !sick.iter().any(|listed| listed.node == found.node && !listed.can_write()) {
            sick.push(found);
        }
    }
    for node in view.members.keys().copied() {
        if view.presence(node) == Presence::Unresponsive {
            let (detail, next) = (REFUSES_CLIENTS.to_owned(), refusing_clients_advice(node));
            sick.push(SickNode::new(node, "refusing_clients", detail, &next));
        }
    }
    sick.sort_by_key(|sick| sick.node);
    sick
}

/// The health of a cluster.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Health {
    /// Number of additional nodes that can fail while all keys stay available.
    pub nodes_to_lose: usize,
    /// Whether all keys stay available if any one zone fails.
    pub zone_to_lose: bool,
    /// Whether all keys stay available if any one region fails.
    pub region_to_lose: bool,
    /// Shards where no majority of voters is reachable.
    pub without_quorum: Vec<u64>,
    /// Shards whose leader is unknown or down.
    pub without_leader: Vec<u64>,
    /// Shards with unreachable voters, or fewer voters than configured.
    pub under_replicated: Vec<u64>,
    /// Shards that reject writes, for any reason.
    pub refusing_writes: Vec<u64>,
    /// Reachable but unhealthy nodes, each with a cause and a remedy.
    pub sick_nodes: Vec<SickNode>,
    /// Nodes in the shard map that are unreachable.
    pub silent_nodes: Vec<u64>,
    /// Pairs of reachable nodes that share a shard, but have no contact. Nodes that are isolated or
    /// restarting are left out. With several rings, the controller also needs a link to each node.
    pub broken_links: BTreeSet<(u64, u64)>,
    /// Damaged replicas, as reported by their nodes.
    pub recovering: Vec<String>,
    /// Nodes that are transferring their leaderships away.
    pub draining_nodes: Vec<u64>,
    /// Nodes that are moving all replicas away. Their remaining replicas still count.
    pub decommissioning_nodes: Vec<u64>,
    /// Number of replicas being added.
    pub joining_replicas: usize,
    /// The remedy of the most urgent cause, as `coracle doctor` gives it.
    pub remedy: Option<String>,
}

impl Health {
    /// Evaluates the snapshot of a client that asked all nodes.
    pub fn of(snapshot: &Snapshot) -> Health {
        Health::with_remedies(snapshot, None)
    }

    /// Does the same for one ring's shards and nodes. The meta group belongs to `default`.
    pub fn of_ring(snapshot: &Snapshot, ring: u64) -> Health {
        Health::with_remedies(snapshot, Some(ring))
    }

    fn with_remedies(snapshot: &Snapshot, only: Option<u64>) -> Health {
        let mut health = Health::of_view(&View::new(snapshot), only);
        if !health.is_healthy() {
            health.add_remedies(diagnose(snapshot).findings());
        }
        health
    }

    /// Takes the remedies from the causes, but not from those that have no bearing on health.
    fn add_remedies(&mut self, causes: &[Finding]) {
        let remedy = |is_wanted: &dyn Fn(&Finding) -> bool| {
            let cause =
                causes.iter().find(|it| once(*it).chain(&it.consequences).any(is_wanted))?;
            let parts = [cause.command.as_str(), &cause.advice].into_iter();
            Some(parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; "))
        };
        self.remedy = remedy(&|finding| {
            DEGRADING.iter().any(|problem| finding.problem == problem.name())
                || self.sick_nodes.iter().any(|sick| sick.is_subject_of(finding))
                || finding.problem == Problem::NetworkSlow.name() && !self.broken_links.is_empty()
        });
        for sick in &mut self.sick_nodes {
            if let Some(next) = remedy(&|finding| sick.is_subject_of(finding)) {
                sick.next = next;
            }
        }
    }

    pub(super) fn of_view(view: &View<'_>, only: Option<u64>) -> Health {
        // The only ring has all shards and nodes.
        let only = only.filter(|_| view.has_rings());
        let listed = view.snapshot.map.iter().flat_map(|map| &map.shards);
        let listed = listed.filter(|shard| only.is_none_or(|ring| shard.ring == ring));
        let shards: Vec<&ShardView<'_>> = listed.filter_map(|it| view.shards.get(&it.id)).collect();
        let all_replicas = || shards.iter().flat_map(|shard| shard.replicas);
        let hosts: BTreeSet<u64> = all_replicas().map(|replica| replica.node).collect();
        let counts = |node: &u64| only.is_none() || hosts.contains(node);
        let damage = view.reports().filter(|(node, _)| counts(node)).flat_map(|(node, status)| {
            replicas::damage_reports(status).map(move |text| format!("n{node}: {text}"))
        });
        let members = view.members.keys().copied().filter(counts);
        let is_own = |id: &u64| {
            only.is_none_or(|ring| view.shards.get(id).is_some_and(|shard| shard.ring == ring))
        };
        let mut health = Health {
            refusing_writes: replicas::refusing_writes(view).into_keys().filter(is_own).collect(),
            sick_nodes: sick_nodes(view).into_iter().filter(|it| counts(&it.node)).collect(),
            silent_nodes: members.filter(|node| view.status(*node).is_none()).collect(),
            recovering: damage.collect(),
            draining_nodes: view.members_in(NodeState::Draining).filter(counts).collect(),
            decommissioning_nodes: view
                .members_in(NodeState::Decommissioning)
                .filter(counts)
                .collect(),
            joining_replicas: all_replicas().filter(|it| it.joining || it.becomes_voter).count(),
            ..Health::default()
        };
        for shard in &shards {
            let voters_expected = view.rings.get(&shard.ring).map_or(0, |it| it.voters_expected);
            health.add_shard(view, shard, voters_expected);
        }
        health.add_tolerance(view, &shards);
        health.broken_links.retain(|(one, other)| counts(one) && counts(other));
        health
    }

    fn add_shard(&mut self, view: &View<'_>, shard: &ShardView<'_>, voters_expected: usize) {
        let can_vote = |node: &&u64| view.status(**node).is_some() && !shard.is_stopped_on(**node);
        let live = shard.voters.iter().filter(can_vote).count();
        // Other nodes forward requests to a leader that runs but did not answer.
        let has_leader = shard.leader.is_some()
            || shard.followed().any(|node| view.presence(node) == Presence::Unresponsive);
        if live < shard.majority() {
            self.without_quorum.push(shard.id);
        } else if !has_leader {
            self.without_leader.push(shard.id);
        }
        if live < shard.voters.len().max(voters_expected) {
            self.under_replicated.push(shard.id);
        }
    }

    /// Adds what the weakest shard survives, and the broken links that bear on it.
    fn add_tolerance(&mut self, view: &View<'_>, shards: &[&ShardView<'_>]) {
        let blocked = self.sick_nodes.iter().filter(|sick| !sick.can_write());
        let blocked: BTreeSet<u64> = blocked.map(|sick| sick.node).collect();
        let cut = reach::cut_links(view);
        let is_linked = |one: u64, other: u64| {
            !cut.contains(&(one.min(other), one.max(other))) || Mutant::CountsCutVoters.enabled()
        };
        let of_shard = |shard: &ShardView<'_>| {
            // After another failure, writes would depend on a voter that is sick or stopping.
            let works = |node: u64| {
                let stays = view.status(node).is_some_and(|status| !status.draining);
                stays && shard.runs_on(node) && !blocked.contains(&node)
            };
            let sets = shard.voter_sets(|node| shard.runs_on(node)).into_iter();
            sets.map(|voters| Survival::of(&voters, &view.zones, works, is_linked))
                .reduce(Survival::and)
        };
        // A shard that takes no write now takes none after a failure either.
        if self.is_available() && self.refusing_writes.is_empty() {
            let all = shards.iter().copied().filter_map(of_shard).reduce(Survival::and);
            let Survival { nodes, zone, region } = all.unwrap_or_default();
            (self.nodes_to_lose, self.zone_to_lose, self.region_to_lose) = (nodes, zone, region);
        }
        let is_sound = |node: u64| !blocked.contains(&node) && !view.explains_silence(node);
        let controller = view.shards.get(&0).and_then(|it| it.leader).filter(|_| view.has_rings());
        let is_needed = |(one, other): &(u64, u64)| {
            let mut shards = view.shards_on(*one).iter().filter_map(|id| view.shards.get(id));
            is_sound(*one)
                && is_sound(*other)
                && (controller.is_some_and(|node| node == *one || node == *other)
                    || shards.any(|it| it.voters.contains(one) && it.voters.contains(other)))
        };
        self.broken_links = cut.iter().copied().filter(is_needed).collect();
    }

    /// Names the largest failure that leaves all keys available: region, zone, node or nothing.
    pub fn survives(&self) -> &'static str {
        match self.nodes_to_lose {
            0 => "nothing",
            _ if self.region_to_lose => "region",
            _ if self.zone_to_lose => "zone",
            _ => "node",
        }
    }

    /// Returns whether all keys are available.
    pub fn is_available(&self) -> bool {
        self.without_quorum.is_empty() && self.without_leader.is_empty()
    }

    /// Returns whether there are no problems.
    pub fn is_healthy(&self) -> bool {
        self.is_available()
            && self.under_replicated.is_empty()
            && self.refusing_writes.is_empty()
            && self.sick_nodes.is_empty()
            && self.silent_nodes.is_empty()
            && self.broken_links.is_empty()
            && self.recovering.is_empty()
    }

    /// Returns the most severe problem and its remedy, or `None` if the cluster is healthy.
    pub fn verdict(&self) -> Option<(&'static str, String)> {
        let what = match (&*self.refusing_writes, self.is_healthy()) {
            (_, true) => return None,
            _ if !self.is_available() => "some keys are unavailable",
            ([], false) => "all keys are available, but the cluster is degraded",
            (_, false) => "some shards reject writes",
        };
        Some((what, self.remedy.as_deref().unwrap_or(SEE_DOCTOR).to_owned()))
    }

    /// Returns the first line of the `status` output.
    pub fn summary(&self) -> String {
        if !self.without_quorum.is_empty() {
            return format!(
                "Fault tolerance: lost. {} no quorum: bring nodes back",
                shards_with_verb(&self.without_quorum, "has", "have")
            );
        }
        if !self.refusing_writes.is_empty() {
            return format!(
                "Fault tolerance: none for writes. {} writes at the moment",
                shards_with_verb(&self.refusing_writes, "rejects", "reject")
            );
        }
        let nodes = match self.nodes_to_lose {
            0 => {
                return "Fault tolerance: none. Another node failure makes some keys unavailable"
                    .to_owned();
            }
            1 => "any 1 node".to_owned(),
            count => format!("any {count} nodes"),
        };
        let zone = match self.survives() {
            "node" => String::new(),
            domain => format!(", or any 1 {domain},"),
        };
        format!("Fault tolerance: can lose {nodes}{zone} without losing data or availability")
    }

    /// Returns one line per problem.
    pub fn problems(&self) -> Vec<String> {
        let shards = |ids: &[u64], what: &str| {
            let names: Vec<String> = ids.iter().map(u64::to_string).collect();
            (!ids.is_empty()).then(|| format!("{what}: shards {}", names.join(", ")))
        };
        let nodes: Vec<String> = self.silent_nodes.iter().map(|id| format!("n{id}")).collect();
        let unreachable = (!nodes.is_empty()).then(|| format!("unreachable: {}", nodes.join(", ")));
        let links = self.broken_links.iter().map(|(one, other)| format!("n{one} and n{other}"));
        let links = links.collect::<Vec<_>>().join(", ");
        let lists = [
            unreachable,
            (!links.is_empty()).then(|| format!("no contact between: {links}")),
            shards(&self.without_quorum, "no quorum"),
            shards(&self.without_leader, "no leader"),
            shards(&self.refusing_writes, "rejecting writes"),
            shards(&self.under_replicated, "under-replicated"),
        ];
        let sick = self.sick_nodes.iter();
        let sick = sick.map(|it| format!("n{}: {}. next: {}", it.node, it.detail, it.next));
        let recovering = self.recovering.iter().map(|text| format!("recovering: {text}"));
        lists.into_iter().flatten().chain(sick).chain(recovering).collect()
    }
}

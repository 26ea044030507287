//! Finds damaged and lagging replicas, and shards that lack a quorum, a leader or voters.

use std::collections::BTreeMap;

use coracle_proto::v1::{self, ClusterRole, NodeStatusResponse, ReplicaRole, Severity};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::ring_view::RingView;
use super::text::{count, node_list, shards_with_verb};
use super::view::{ShardView, View};
use super::{remedy, vitals};

/// Lag beyond which a voter no longer adds fault tolerance.
pub(super) const LAG_MAX_MS: u64 = 10_000;
/// Silence from which a voter no longer supports its leader: the default lease.
const SILENT_MS: u64 = 500;

/// The lagging voters of one node.
#[derive(Default)]
pub(super) struct Lag {
    shards: Vec<u64>,
    pub(super) worst_ms: u64,
}

impl Lag {
    pub(super) fn evidence(&self) -> String {
        let (replicas, seconds) = (self.shards.len(), self.worst_ms.div_ceil(1_000));
        format!("{replicas} of its replicas are up to {seconds} s behind")
    }
}

/// Adds the findings about the replicas of single nodes.
pub(super) fn find_by_node(view: &View<'_>, findings: &mut Findings) {
    for (node, status) in view.reports() {
        let damaged = status.groups.iter().filter(|group| group.role == "recovering");
        let is_running = damaged.clone().any(|group| group.term > 0);
        let shards: Vec<u64> = damaged.map(|group| group.shard).collect();
        let reports = damage_reports(status).count();
        if reports > 0 {
            // The reports are not quoted, because RocksDB's errors can contain keys.
            let replicas = count(if shards.is_empty() { reports } else { shards.len() }, "replica");
            let evidence = format!("found damage in {replicas}; coracle status names the files");
            let draft = remedy::for_node(view, Problem::ReplicaDamaged, node, &evidence);
            findings.add(draft.shards(&shards));
        } else if is_running {
            // An operator has asked for the rebuild, so it needs no alert.
            let evidence = format!("has {} marked for a rebuild", count(shards.len(), "replica"));
            let draft = Draft::new(Problem::ReplicaDamaged, node, evidence)
                .advice("wait for the repair, which begins after 10 s. See coracle operation ls");
            findings.add(draft.shards(&shards).quiet_excusing_if(false));
        }
    }
    for (node, lag) in lagging(view) {
        if view.members.contains_key(&node) && !findings.has(Problem::ReplicaLagging, node) {
            let draft = remedy::for_node(view, Problem::ReplicaLagging, node, &lag.evidence());
            findings.add(draft.shards(&lag.shards));
        }
    }
}

/// Returns a node's reports of damaged replicas, without those that repeat a node-wide problem.
pub(super) fn damage_reports(status: &NodeStatusResponse) -> impl Iterator<Item = &String> {
    let is_repeated = |text: &str| status.problems.iter().any(|problem| problem.detail == text);
    status.recovering.iter().filter(move |text| !is_repeated(text))
}

/// Returns the nodes whose voters lag, according to their leaders.
pub(super) fn lagging(view: &View<'_>) -> BTreeMap<u64, Lag> {
    let mut lags: BTreeMap<u64, Lag> = BTreeMap::new();
    for shard in view.shards.values() {
        let led = shard.groups.iter().filter(|(node, group)| {
            // To an isolated leader, all others seem to lag.
            group.role == "leader"
                && !shard.has_deposed(*node)
                && view.reported(*node, Problem::Isolated).is_none()
        });
        for member in led.flat_map(|(_, group)| &group.members) {
            if is_behind(view, member) {
                let lag = lags.entry(member.node).or_default();
                lag.shards.push(shard.id);
                lag.worst_ms = lag.worst_ms.max(member.lag_ms);
            }
        }
    }
    lags
}

fn is_behind(view: &View<'_>, member: &v1::MemberStatus) -> bool {
    // A restarted node has not caught up while it lacks an entry from before its start.
    let restarted = view.status(member.node).filter(|it| it.start_count > 1 && it.uptime_ms > 0);
    let limit_ms = restarted.map_or(LAG_MAX_MS, |status| status.uptime_ms.min(LAG_MAX_MS));
    member.role() == ReplicaRole::Voter && member.lag_ms > limit_ms
}

/// Returns the shards whose current leader refuses writes, each with the leader's reason.
pub(super) fn refusing_writes<'a>(view: &View<'a>) -> BTreeMap<u64, &'a str> {
    let mut refusing = BTreeMap::new();
    for node in view.snapshot.nodes.keys().copied() {
        let Some(reported) = view.reported(node, Problem::WritesRefused) else { continue };
        let still_leads = |id: &&u64| view.shards.get(*id).is_none_or(|it| !it.has_deposed(node));
        let shards = reported.shards.iter().filter(still_leads);
        refusing.extend(shards.map(|id| (*id, reported.detail.as_str())));
    }
    refusing
}

/// Adds one finding per problem of shards and node that causes it. Runs after the nodes' rules.
pub(super) fn find_by_shard(view: &View<'_>, findings: &mut Findings) {
    let refusing = refusing_writes(view);
    for ring in view.rings.values() {
        find_in_ring(view, ring, &refusing, findings);
    }
}

fn find_in_ring(
    view: &View<'_>,
    ring: &RingView<'_>,
    refusing: &BTreeMap<u64, &str>,
    findings: &mut Findings,
) {
    let mut affected: BTreeMap<(Problem, Option<u64>), Vec<u64>> = BTreeMap::new();
    for shard in view.shards_of(ring) {
        let (working, failed): (Vec<u64>, Vec<u64>) =
            shard.voters.iter().copied().partition(|node| view.may_vote(shard, *node));
        let mut note = |problem: Problem, suspects: &[u64]| {
            let lacks_cause = matches!(problem, Problem::NoLeader | Problem::WritesRefused)
                && findings.culprit(problem, suspects).is_none();
            if let Some(cause) = lacks_cause.then(|| vitals::mild_cause(view, suspects)).flatten() {
                findings.raise(cause);
            }
            let culprit = findings.culprit(problem, suspects);
            affected.entry((problem, culprit)).or_default().push(shard.id);
        };
        if working.len() < shard.majority() {
            note(Problem::QuorumLost, &failed);
            continue;
        }
        if is_leaderless(view, shard, &working) {
            note(Problem::NoLeader, &shard.voters);
        } else if refusing.contains_key(&shard.id) {
            note(Problem::WritesRefused, &shard.voters);
        }
        if working.len() < shard.voters.len().max(ring.voters_expected) {
            note(Problem::UnderReplicated, &failed);
        }
    }
    for ((problem, culprit), shards) in affected {
        let reason = shards.first().and_then(|shard| refusing.get(shard)).copied();
        let draft = of_shards(view, ring, problem, &shards, reason.unwrap_or_default());
        findings.add(draft.shards(&shards).suspect(culprit));
    }
}

/// Adds the finding about a retired cluster. A switchover is deliberate, so it raises no alert. The
/// controller warns of any other cause.
pub(super) fn find_retired(view: &View<'_>, findings: &mut Findings) {
    if view.snapshot.map.as_ref().is_some_and(|map| map.role() == ClusterRole::Retired) {
        let mut warnings = view.reports().flat_map(|(_, status)| &status.warnings);
        if let Some(warning) = warnings.find(|it| it.name == Problem::WritesRefused.name()) {
            let advice = "stop these nodes, or reopen them after a mistake: coracle standby status";
            findings
                .add(Draft::new(Problem::WritesRefused, CLUSTER, &warning.detail).advice(advice));
            return;
        }
        let evidence = "the cluster is retired, and serves neither writes nor reads";
        let draft = Draft::new(Problem::WritesRefused, CLUSTER, evidence)
            .severity(Severity::Warning)
            .advice("use the cluster that has taken over. See coracle standby status");
        findings.add(draft.quiet_excusing_if(false));
    }
}

/// Returns whether the reports prove that a shard has no leader.
fn is_leaderless(view: &View<'_>, shard: &ShardView<'_>, working: &[u64]) -> bool {
    // Reports are not simultaneous: during a transfer, only a follower may name the leader.
    if shard.is_forming || shard.leader.is_some() || shard.followed().any(|it| !view.is_down(it)) {
        return false;
    }
    let has_reported = |node: &u64| shard.groups.iter().any(|(host, _)| host == node);
    // Only the meta group's leader collects all reports, so each of its voters speaks for it.
    let speaks_for_meta = |node: &u64| has_reported(node) && !view.is_restarting(*node);
    working.iter().all(has_reported) || shard.id == 0 && working.iter().any(speaks_for_meta)
}

fn of_shards(
    view: &View<'_>,
    ring: &RingView<'_>,
    problem: Problem,
    shards: &[u64],
    refusal: &str,
) -> Draft {
    let have = shards_with_verb(shards, "has", "have");
    let first = shards.first().and_then(|shard| view.shards.get(shard));
    let example = first.map(|shard| example(shard, shards.len())).unwrap_or_default();
    let (evidence, advice) = match problem {
        Problem::QuorumLost => (
            format!("{have} no majority of working voters"),
            "bring the nodes back with their data directories; if the data is gone, see \
             coracle recover --help",
        ),
        Problem::NoLeader => (
            format!("{have} no leader{example}"),
            "an election takes seconds; if this lasts, check the network between the voters. See \
             coracle shard ls",
        ),
        Problem::WritesRefused => (
            format!("{} writes: {refusal}{example}", shards_with_verb(shards, "refuses", "refuse")),
            "check the load, disks and network of the shard's nodes; writes resume when the cause \
             ends. See coracle shard ls",
        ),
        _ => {
            let members = ring.nodes.iter().filter(|node| view.members.contains_key(node));
            let running = members.filter(|node| !view.is_down(**node)).count();
            let mut stuck = view.snapshot.repairs.iter().filter(|repair| repair.stuck_voters > 0);
            let advice = match stuck.find(|repair| ring.nodes.contains(&repair.node)) {
                _ if running < ring.voters_max.max(ring.voters_expected) => {
                    "start the nodes that are down, or another node with --join"
                }
                Some(_) => {
                    "start the nodes that are down; coracle status says why no other node can \
                     take their replicas"
                }
                None => "wait while the controller restores the voters. See coracle operation ls",
            };
            (format!("{have} too few working voters"), advice)
        }
    };
    Draft::new(problem, CLUSTER, ring.label(evidence)).advice(advice)
}

/// Names the first of `affected` shards, with its voters or those that its leader does not hear.
fn example(shard: &ShardView<'_>, affected: usize) -> String {
    let name = format!("{}shard {}", if affected > 1 { "such as " } else { "" }, shard.id);
    let Some(leader) = shard.leader else {
        return format!(" ({name} on {})", node_list(&shard.voters));
    };
    let led = shard.groups.iter().filter(|(node, _)| *node == leader);
    let members = led.flat_map(|(_, group)| &group.members);
    let silent = members.filter(|it| it.role() == ReplicaRole::Voter && it.heard_ms >= SILENT_MS);
    match silent.map(|member| member.node).collect::<Vec<_>>().as_slice() {
        [] => format!(" ({name}, led by n{leader})"),
        silent => format!(" ({name}, led by n{leader}, does not hear {})", node_list(silent)),
    }
}

/// Returns the shards that an observer without a majority has asked in vain for a quorum.
pub(super) fn beyond_reach(view: &View<'_>) -> Option<Draft> {
    let observer = view.snapshot.observer.filter(|_| !view.snapshot.unanswered.is_empty())?;
    let lost = view.shards.values().filter(|shard| !view.has_quorum(shard));
    let shards: Vec<u64> = lost.map(|shard| shard.id).collect();
    (!shards.is_empty()).then(|| {
        let have = shards_with_verb(&shards, "has", "have");
        let evidence = format!("{have} no majority among the nodes that n{observer} reaches");
        Draft::new(Problem::QuorumLost, CLUSTER, evidence).shards(&shards).suspect([observer])
    })
}

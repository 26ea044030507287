//! Diagnoses this node's problems from its disk, its clock, its peers and the shards that it leads.
//!
//! `problems` is a pure function of a [`Diagnostics`]; the rest of the file collects one.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_proto::limits::CLOCK_BOUND;
use coracle_proto::shard_map::{
    DEFAULT_RING_ID, KeyspaceId, Node, NodeState, Ring, ShardId, ShardMap,
};
use coracle_proto::v1::NodeProblem;
use coracle_raft::apply::dedup::{AGE_MS_MIN, RefusedClient};
use coracle_raft::host::StalledApply;
use coracle_raft::space_wait::SpaceWait;
use coracle_raft::types::NodeId;
use coracle_server_base::config::{self, FdUsage};
use coracle_server_base::rounds::FailingRound;
use coracle_server_diagnosis::{Problem, fellow_nodes, span};
use coracle_server_request::call::growth::Growth;
use coracle_server_request::feed::queues::QueueStats;
use coracle_server_request::feed::retention::SubscriptionLag;
use coracle_server_request::route::WriteGate;
use coracle_storage_env::fs::Space;

use super::context::NodeContext;
use super::own_rings::{may_vote, own_rings};
use crate::rpc::listener;

/// Clock offset that is reported as a problem. Writes stop at [`CLOCK_BOUND`].
const CLOCK_SKEW_MS: u64 = 100;

/// Time without contact after which a peer counts as down or partitioned.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);

/// Excess over `raft.round_trip` from which a peer is reported as distant.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(150);

/// Warnings about single subscriptions and queues in a status. `subscription ls` and `queue ls`
/// show the rest.
const FEED_WARNINGS_MAX: usize = 256;

/// Time for which a task is due before its queue is reported. Workers clear a burst sooner.
const QUEUE_LATE_AFTER: Duration = Duration::from_mins(15);

/// Inputs of the diagnosis.
#[derive(Clone, Debug, Default)]
struct Diagnostics {
    node: u64,
    /// Space on the data directory's file system, and the reserve to keep free.
    space: Option<Space>,
    reserve_bytes: u64,
    /// Offset from the median clock; positive if ahead.
    clock_offset_ms: i64,
    /// Whether a log sync is overdue.
    disk_stalled: bool,
    /// Replicas that apply none of their committed entries.
    stalled_applies: Vec<StalledApply>,
    /// Whether a leader has resigned in the last minute, because it could not replicate.
    has_resigned: bool,
    /// The process's file handles.
    fds: Option<FdUsage>,
    /// Reason for a suspected rollback of the data directory, while unresolved.
    copy_reason: Option<String>,
    /// Number of [`replica_nodes`], and how many are reachable.
    nodes: usize,
    reachable: usize,
    /// Whether every eligible node is needed, so that none can be decommissioned before one is
    /// added.
    has_no_spare: bool,
    /// Shards led by this node that refuse writes, with the reason.
    refusing: Vec<(u64, String)>,
}

/// Lists the problems, causes before consequences.
fn problems(state: &Diagnostics) -> Vec<NodeProblem> {
    let node = state.node;
    let problem = |name: &str, detail: String, next: String| NodeProblem {
        name: name.to_owned(),
        detail,
        next,
        ..Default::default()
    };
    let mut found = Vec::new();
    if let Some(detail) = state.copy_reason.clone() {
        let next = format!(
            "start nodes that are down; if one never comes back, start n{node} in an empty directory, then: coracle node gone n{node}"
        );
        found.push(problem("old_copy", detail, next));
    } else if state.reachable * 2 <= state.nodes && state.nodes > 1 {
        // An isolated node knows nothing about the other nodes' clocks and disks.
        let detail = format!("reaches {} of {} nodes", state.reachable, state.nodes);
        let next =
            format!("start nodes that are down, or repair the network between n{node} and them");
        found.push(problem("isolated", detail, next));
    } else if state.has_resigned {
        let detail = "gave up leading, because its entries reach other nodes late or never";
        let next = format!("check the network link and load of n{node}");
        found.push(problem("network_slow", detail.to_owned(), next));
    }
    if let Some(space) = state.space.filter(|space| space.free_bytes < state.reserve_bytes) {
        let mib = |bytes: u64| bytes >> 20;
        let (free, reserve) = (mib(space.free_bytes), mib(state.reserve_bytes));
        let detail = format!("{free} MiB of disk free, under the reserve of {reserve} MiB");
        let free_space =
            format!("free disk space on n{node} (after deletes: coracle shard compact SHARD)");
        let next = match state.has_no_spare {
            true => format!("{free_space}, or add a node: replicas then move there"),
            false => format!("{free_space}, or: coracle node decommission n{node}"),
        };
        found.push(problem("disk_full", detail, next));
    } else if state.disk_stalled {
        let detail = "the log's disk has not finished a sync for a second".to_owned();
        let first = if state.has_no_spare { "add a node, then: " } else { "" };
        let next = format!("{first}coracle node decommission n{node}, and replace the disk");
        found.push(problem("disk_slow", detail, next));
    }
    found.extend(replica_stalled(state));
    let skew = state.clock_offset_ms.unsigned_abs();
    if skew >= CLOCK_SKEW_MS {
        let side = if state.clock_offset_ms < 0 { "behind" } else { "ahead of" };
        let out_of_bounds = u128::from(skew) > CLOCK_BOUND.as_millis();
        let outcome = if out_of_bounds { "; it refuses writes as leader" } else { "" };
        let detail = format!("its clock is {skew} ms {side} the others{outcome}");
        let next = format!("correct the clock of n{node}, and check that NTP runs there");
        found.push(problem("clock_skew", detail, next));
    }
    if let Some(fds) = state.fds.filter(|fds| listener::spare_fds(*fds) == 0) {
        let FdUsage { open, max } = fds;
        let detail = format!("{open} of {max} file handles are in use: new clients are refused");
        let next = format!("raise the limit (ulimit -Hn) and restart n{node}");
        found.push(problem("file_handles_low", detail, next));
    }
    if let Some((_, why)) = state.refusing.first() {
        let shards: Vec<u64> = state.refusing.iter().map(|(shard, _)| *shard).collect();
        let next = "fix the reported cause; writes then resume automatically".to_owned();
        found.push(NodeProblem { shards, ..problem("writes_refused", why.clone(), next) });
    }
    found
}

fn replica_stalled(state: &Diagnostics) -> Option<NodeProblem> {
    let stalled = &state.stalled_applies;
    let seconds = stalled.iter().map(|apply| apply.stalled_for.as_secs()).max()?;
    Some(NodeProblem {
        name: Problem::ReplicaStalled.name().to_owned(),
        detail: format!(
            "{} of its replicas have applied no committed entry for up to {seconds} s",
            stalled.len()
        ),
        next: format!("check the disk that holds the shards of n{}, and its log", state.node),
        shards: stalled.iter().map(|apply| apply.shard.0).collect(),
        ..Default::default()
    })
}

fn feed_warning(problem: Problem, detail: String) -> NodeProblem {
    let next = format!("coracle doctor --explain {problem}");
    NodeProblem { name: problem.name().to_owned(), detail, next, ..Default::default() }
}

fn span_of(duration: Duration) -> String {
    span(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the warnings about a queue's dead tasks, and about its other tasks if they are late or
/// the dead letters of a subscription.
fn queue_warnings(queue: &QueueStats, has_subscription: impl Fn(&str) -> bool) -> Vec<NodeProblem> {
    let QueueStats { ring, name, tasks, dead, oldest_age } = queue;
    let mut found = Vec::new();
    let of_ring = if ring.is_empty() { String::new() } else { format!(" of ring {ring}") };
    if let Some(owner) = name.strip_suffix("-failed").filter(|owner| has_subscription(owner))
        && *tasks > 0
    {
        let detail = format!("subscription {owner}{of_ring} has dead letters: {tasks}");
        found.push(feed_warning(Problem::DeadLetters, detail));
    }
    // Dead letters have no workers, and outlive their subscription.
    if *oldest_age >= QUEUE_LATE_AFTER && !name.ends_with("-failed") {
        let detail = format!(
            "queue {name}{of_ring} has a task that has been due for {}",
            span_of(*oldest_age)
        );
        found.push(feed_warning(Problem::QueueLate, detail));
    }
    if *dead > 0 {
        let detail = format!("queue {name}{of_ring} has dead tasks: {dead}");
        found.push(feed_warning(Problem::DeadTasks, detail));
    }
    found
}

/// Returns the warning about a subscription that has lost changes, has used half of its time, or
/// does not advance.
fn subscription_warning(subscription: &SubscriptionLag) -> Option<NodeProblem> {
    let SubscriptionLag { name, keyspace, lag, keep, has_gap, stalled_for, .. } = subscription;
    let (problem, outcome) = match has_gap {
        true => (Problem::SubscriptionGap, "has lost changes"),
        false if *lag >= *keep / 2 => (Problem::SubscriptionLate, "is late"),
        false if !stalled_for.is_zero() => (Problem::SubscriptionStalled, "does not advance"),
        false => return None,
    };
    let [lag, keep] = [*lag, *keep].map(span_of);
    let cause = match *has_gap && subscription.lag <= subscription.keep {
        true => " to a restore, full disks, or a change log that was off".to_owned(),
        false if problem == Problem::SubscriptionStalled => {
            format!(": a change has waited for {}", span_of(*stalled_for))
        }
        false => format!(": it is {lag} behind, and keeps changes for {keep}"),
    };
    let detail = format!("subscription {name} of keyspace {keyspace} {outcome}{cause}");
    Some(feed_warning(problem, detail))
}

/// Returns one warning about all rounds that keep failing, if there are any.
pub(super) fn rounds_warning(failing: &[FailingRound]) -> Option<NodeProblem> {
    let describe = |FailingRound { task, lasted, error }: &FailingRound| {
        format!("has failed to {task} for {}: {error}", span_of(*lasted))
    };
    (!failing.is_empty()).then(|| NodeProblem {
        name: Problem::RoundFailing.name().to_owned(),
        detail: failing.iter().map(describe).collect::<Vec<_>>().join("; "),
        next: format!("coracle doctor --explain {}", Problem::RoundFailing),
        ..Default::default()
    })
}

/// Returns one warning about all replicas that wait for disk space, if there are any.
pub(super) fn space_warning(waits: &[SpaceWait]) -> Option<NodeProblem> {
    let detail = match waits {
        [] => return None,
        [only] => only.to_string(),
        [first, others @ ..] => format!("{first}; {} more of its replicas wait too", others.len()),
    };
    Some(NodeProblem {
        name: Problem::WaitingForSpace.name().to_owned(),
        detail,
        next: format!("coracle doctor --explain {}", Problem::WaitingForSpace),
        shards: waits.iter().map(|wait| wait.shard.0).collect(),
        ..Default::default()
    })
}

/// Returns one warning about the shards that have lately had no room for a write's result. It names
/// the refused client with the most results.
fn results_warning(
    map: &ShardMap,
    mut refusals: Vec<(ShardId, RefusedClient)>,
    now_ms: u64,
) -> Option<NodeProblem> {
    refusals.retain(|(_, refused)| now_ms < refused.at_ms + AGE_MS_MIN);
    let (ShardId(shard), RefusedClient { client, keyspace, results, .. }) =
        *refusals.iter().max_by_key(|(_, refused)| refused.results)?;
    let keyspace = map.keyspace_by_id(KeyspaceId(keyspace)).map_or("unknown", |it| &it.name);
    let cause = match results {
        // So few are ordinary writes in flight.
        0..100 => "other clients' results fill its table".to_owned(),
        _ => format!("that client has not released {results} results"),
    };
    Some(NodeProblem {
        name: Problem::ResultsUnreleased.name().to_owned(),
        detail: format!(
            "s{shard} refuses writes of client {client} to the keyspace {keyspace}, because {cause}"
        ),
        next: format!("coracle doctor --explain {}", Problem::ResultsUnreleased),
        shards: refusals.iter().map(|(shard, _)| shard.0).collect(),
        ..Default::default()
    })
}

/// Returns this node and all members with replicas. Other nodes may be long dead without being
/// declared gone, and shards list a gone node until its replicas are replaced. With several
/// rings, only the voters of its own count.
fn replica_nodes(map: &ShardMap, local_node: u64) -> BTreeSet<NodeId> {
    if map.has_rings() {
        return fellow_nodes(&map.to_proto(), local_node).into_iter().map(NodeId).collect();
    }
    let is_member = |id: &NodeId| map.node(*id).is_none_or(|node| node.state != NodeState::Gone);
    let replicas = map.all_shards().flat_map(|shard| &shard.replicas);
    replicas.map(|replica| replica.node).filter(is_member).chain([NodeId(local_node)]).collect()
}

/// Returns whether some shard of a node's own rings needs every active, reachable node of their
/// regions for its voters.
fn has_no_spare(map: &ShardMap, local: NodeId, is_reachable: impl Fn(NodeId) -> bool) -> bool {
    let lacks_spare = |ring: Ring<'_>| {
        let is_eligible = |node: &&Node| {
            node.state == NodeState::Active
                && is_reachable(node.id)
                && (!map.has_rings() || may_vote(ring, &node.region))
        };
        let nodes = map.nodes().filter(is_eligible).count();
        let meta = (ring.id() == DEFAULT_RING_ID).then(|| map.meta());
        ring.shards().iter().chain(meta).any(|shard| shard.voters().count() >= nodes)
    };
    own_rings(map, local).into_iter().any(lacks_spare)
}

impl NodeContext {
    /// Returns the warning `results_unreleased` for the shards that this node leads.
    pub(super) fn results_warning(&self) -> Option<NodeProblem> {
        let (member, map) = (self.member()?, self.map.current()?);
        let led = member.host.groups().into_iter().filter(|group| group.leads());
        let refusals = led.filter_map(|group| Some((group.shard(), group.refused_client()?)));
        results_warning(&map, refusals.collect(), member.router.now_ms())
    }

    /// Lists this node's problems, from local state only.
    pub(crate) fn problems(&self) -> Vec<NodeProblem> {
        problems(&self.diagnostics())
    }

    /// Lists the warnings about the subscriptions and queues in the shards that this node leads.
    pub(super) fn subscription_warnings(&self) -> Vec<NodeProblem> {
        let Some(member) = self.member() else { return Vec::new() };
        let retention = &member.retention;
        let unheld = retention.unheld().into_iter();
        let mut found: Vec<NodeProblem> =
            unheld.map(|why| feed_warning(Problem::SubscriptionNotHeld, why)).collect();
        found.extend(retention.subscriptions().iter().filter_map(subscription_warning));
        for queue in member.queues.stats() {
            found.extend(queue_warnings(&queue, |name| {
                retention.has_subscription(&queue.ring, name)
            }));
        }
        found.truncate(FEED_WARNINGS_MAX);
        found
    }

    /// Returns a warning if some peers always answer late. It is no problem of the node, because a
    /// cluster may span a distance on purpose.
    pub(super) fn distance_warning(&self) -> Option<NodeProblem> {
        let peers =
            self.gossip.distant_peers(DISTANT_ROUND_TRIP + self.parts.config.raft.round_trip);
        let trips: Vec<String> = peers
            .iter()
            .map(|(peer, trip)| format!("{} ms to n{}", trip.as_millis(), peer.0))
            .collect();
        (!trips.is_empty()).then(|| NodeProblem {
            name: Problem::NetworkSlow.name().to_owned(),
            detail: format!("round trips take at least {}", trips.join(", ")),
            next:
                "check the network between these nodes, or set --round-trip if they are far apart"
                    .to_owned(),
            ..Default::default()
        })
    }

    fn diagnostics(&self) -> Diagnostics {
        let member = self.member();
        let local_node = self.transport.local_node().node;
        let nodes =
            self.map.current().map_or_else(BTreeSet::new, |map| replica_nodes(&map, local_node));
        let silence = |node: NodeId| self.transport.since_contact(node).unwrap_or(Duration::MAX);
        let is_reachable =
            |node: NodeId| node.0 == local_node || silence(node) <= UNREACHABLE_AFTER;
        let groups = member.iter().flat_map(|member| member.host.groups());
        let refusing = groups.filter(|group| group.leads()).filter_map(|group| {
            Some((
                group.shard().0,
                self.write_refusal(group.shard(), group.leads_without_quorum())?,
            ))
        });
        Diagnostics {
            node: local_node,
            space: self.gossip.space(),
            reserve_bytes: self.parts.config.storage.disk_reserve_bytes,
            clock_offset_ms: self.gossip.clocks.offset_ms(),
            disk_stalled: member.as_ref().is_some_and(|member| !member.host.healthy()),
            stalled_applies: member.iter().flat_map(|it| it.host.stalled_applies()).collect(),
            has_resigned: member.as_ref().is_some_and(|member| member.host.has_resigned()),
            fds: config::read_fd_usage(&*self.parts.fs),
            copy_reason: self.gossip.rollback().wait_reason(),
            nodes: nodes.len(),
            reachable: nodes.iter().filter(|node| is_reachable(**node)).count(),
            has_no_spare: self
                .map
                .current()
                .is_some_and(|map| has_no_spare(&map, NodeId(local_node), is_reachable)),
            refusing: refusing.collect(),
        }
    }

    /// Returns why a shard led by this node refuses writes, if it does.
    fn write_refusal(&self, shard: ShardId, no_quorum: bool) -> Option<String> {
        if no_quorum {
            return Some("a majority of the voters does not answer".to_owned());
        }
        let clock = self.gossip.clocks.check(CLOCK_BOUND).err().map(|out| out.to_string());
        clock.or_else(|| self.gossip.check(shard, Growth::Adds).err().map(|fault| fault.message))
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::*;
    use crate::node::own_rings::tests::two_rings;

    fn healthy() -> Diagnostics {
        let space = Some(Space { free_bytes: 8 << 30, total_bytes: 16 << 30 });
        Diagnostics {
            node: 7,
            space,
            reserve_bytes: 1 << 30,
            fds: Some(FdUsage { open: 767, max: 1_024 }),
            nodes: 3,
            reachable: 3,
            ..Diagnostics::default()
        }
    }

    /// Returns the name and remedy of each problem.
    fn found(state: &Diagnostics) -> Vec<(String, String)> {
        problems(state).into_iter().map(|problem| (problem.name, problem.next)).collect()
    }

    #[test]
    fn healthy_node_has_no_problems() {
        assert_eq!(found(&healthy()), []);
        // There is no shard map before `init`, and a small clock offset is normal.
        assert_eq!(found(&Diagnostics { nodes: 0, reachable: 0, ..healthy() }), []);
        assert_eq!(
            found(&Diagnostics { nodes: 1, reachable: 1, clock_offset_ms: -99, ..healthy() }),
            []
        );
    }

    #[test]
    fn each_problem_has_a_name_and_a_remedy() {
        let space = Some(Space { free_bytes: 300 << 20, total_bytes: 16 << 30 });
        let few = FdUsage { open: 768, max: 1_024 };
        let (shard, replica) = (ShardId(4), coracle_storage::ReplicaId(9));
        let stalled_applies = vec![StalledApply { shard, replica, stalled_for: Duration::MAX }];
        let cases = [
            (Diagnostics { stalled_applies, ..healthy() }, "replica_stalled", "shards of n7"),
            (Diagnostics { space, ..healthy() }, "disk_full", "coracle node decommission n7"),
            (Diagnostics { space, ..healthy() }, "disk_full", "coracle shard compact"),
            (Diagnostics { space, has_no_spare: true, ..healthy() }, "disk_full", "or add a node"),
            (Diagnostics { disk_stalled: true, ..healthy() }, "disk_slow", "replace the disk"),
            (Diagnostics { clock_offset_ms: 86_400_000, ..healthy() }, "clock_skew", "NTP"),
            (Diagnostics { clock_offset_ms: -100, ..healthy() }, "clock_skew", "NTP"),
            (Diagnostics { reachable: 1, ..healthy() }, "isolated", "network"),
            (Diagnostics { has_resigned: true, ..healthy() }, "network_slow", "link"),
            (Diagnostics { fds: Some(few), ..healthy() }, "file_handles_low", "ulimit -Hn"),
            (
                Diagnostics { copy_reason: Some("a copy".to_owned()), reachable: 1, ..healthy() },
                "old_copy",
                "coracle node gone n7",
            ),
        ];
        for (state, name, next) in cases {
            let found = found(&state);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].0 == name && found[0].1.contains(next), "{found:?}");
        }
    }

    #[test]
    fn only_a_subscriptions_queue_holds_dead_letters() {
        let found = |name: &str, tasks, dead| -> Vec<String> {
            let (name, oldest_age) = (name.to_owned(), Duration::ZERO);
            let queue = QueueStats { ring: String::new(), name, tasks, dead, oldest_age };
            queue_warnings(&queue, |it| it == "mailer").into_iter().map(|it| it.detail).collect()
        };
        assert!(found("mailer-failed", 0, 0).is_empty() && found("logins-failed", 9, 0).is_empty());
        assert_eq!(found("mailer-failed", 2, 0), ["subscription mailer has dead letters: 2"]);
        assert_eq!(found("thumbnails", 9, 1), ["queue thumbnails has dead tasks: 1"]);
    }

    #[test]
    fn a_queue_is_late_by_its_oldest_task_unless_it_holds_dead_letters() {
        let found = |name: &str, minutes| -> Vec<String> {
            let (name, oldest_age) = (name.to_owned(), Duration::from_mins(minutes));
            let queue =
                QueueStats { ring: String::new(), name, tasks: 100_000, dead: 0, oldest_age };
            queue_warnings(&queue, |_| false).into_iter().map(|it| it.detail).collect()
        };
        assert!(found("mails", 14).is_empty() && found("mailer-failed", 900).is_empty());
        assert_eq!(found("mails", 15), ["queue mails has a task that has been due for 15 min"]);
    }

    #[test]
    fn a_stalled_subscription_is_reported_with_its_oldest_change() {
        let stalled = subscription_warning(&SubscriptionLag {
            ring: String::new(),
            name: "mailer".to_owned(),
            keyspace: "orders".to_owned(),
            lag: Duration::from_mins(19),
            keep: Duration::from_mins(40),
            has_gap: false,
            stalled_for: Duration::from_mins(12),
        });
        let stalled = stalled.unwrap();
        assert_eq!(stalled.name, "subscription_stalled");
        assert!(stalled.detail.ends_with("does not advance: a change has waited for 12 min"));
    }

    #[test]
    fn a_subscription_is_late_from_half_of_its_time() {
        let warning = |lag_minutes: u64, has_gap: bool| {
            subscription_warning(&SubscriptionLag {
                ring: String::new(),
                name: "mailer".to_owned(),
                keyspace: "orders".to_owned(),
                lag: Duration::from_mins(lag_minutes),
                keep: Duration::from_mins(40),
                has_gap,
                stalled_for: Duration::ZERO,
            })
        };
        assert_eq!(warning(19, false), None);
        let late = warning(20, false).unwrap();
        assert_eq!(late.name, "subscription_late");
        assert!(late.detail.contains("mailer of keyspace orders is late: it is 20 min behind"));
        for (lag_minutes, cause) in [(1, "changes to a restore"), (50, "it is 50 min behind")] {
            let gap = warning(lag_minutes, true).unwrap();
            assert!(gap.name == "subscription_gap" && gap.detail.contains(cause), "{gap:?}");
        }
    }

    #[test]
    fn failing_rounds_are_one_warning() {
        assert_eq!(rounds_warning(&[]), None);
        let lasted = Duration::from_mins(20);
        let round = |task| FailingRound { task, lasted, error: "no".to_owned() };
        let warning = rounds_warning(&[round("read"), round("write")]).unwrap();
        assert_eq!(warning.name, "round_failing");
        let expected = "has failed to read for 20 min: no; has failed to write for 20 min: no";
        assert_eq!(warning.detail, expected);
    }

    #[test]
    fn gone_nodes_and_those_without_replicas_do_not_imply_isolation() {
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
        let has_no_spare = |nodes| has_no_spare(&map(nodes), NodeId(1), |node| node != NodeId(4));
        let of_nodes = [3, 4, 5].map(has_no_spare);
        assert_eq!(of_nodes, [true, true, false], "three hold each shard, and n4 is down");
        let map = map(9);
        assert_eq!(replica_nodes(&map, 2), [1, 2, 3].map(NodeId).into());
        assert_eq!(replica_nodes(&map, 9), [1, 2, 3, 9].map(NodeId).into(), "n9 has just joined");
        let mut map = map.to_proto();
        map.nodes[2].set_state(v1::NodeState::Gone);
        let map = ShardMap::from_proto(&map).expect("a valid map");
        assert_eq!(replica_nodes(&map, 2), [1, 2].map(NodeId).into());
    }

    #[test]
    fn shards_that_refuse_writes_come_last_with_their_numbers() {
        let refusing = vec![(3, "the disk of n2 is full".to_owned()), (5, "so is n4's".to_owned())];
        let found = problems(&Diagnostics { refusing, clock_offset_ms: 600, ..healthy() });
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

    #[test]
    fn other_rings_count_neither_for_isolation_nor_as_spares() {
        let map = two_rings();
        assert_eq!(replica_nodes(&map, 1), [1, 2, 3].map(NodeId).into());
        assert_eq!(replica_nodes(&map, 5), [4, 5, 6].map(NodeId).into());
        assert_eq!([1, 5].map(|node| has_no_spare(&map, NodeId(node), |_| true)), [true, false]);
    }

    #[test]
    fn a_warning_names_the_ring_of_its_queue() {
        let (ring, name) = ("us".to_owned(), "mails".to_owned());
        let queue = QueueStats { ring, name, tasks: 1, dead: 1, oldest_age: Duration::ZERO };
        let found = queue_warnings(&queue, |_| false);
        assert_eq!(found[0].detail, "queue mails of ring us has dead tasks: 1");
    }
}

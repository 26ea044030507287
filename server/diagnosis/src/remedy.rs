//! Chooses the command and advice for a problem of one node.
//!
//! A finding gets a command only if that ends the problem and loses no data.

use coracle_proto::v1::{NodeProblem, NodeState, ProblemCause};

use super::finding::{CLUSTER, Draft};
use super::problem::Problem;
use super::regions::region_of;
use super::ring_view::RingView;
use super::view::View;

/// One example of each command that findings contain, so that the CLI can test that they parse.
pub const COMMAND_EXAMPLES: &[&str] = &[
    "coracle init",
    "coracle node add n1:7500 --endpoints n2:7400",
    "coracle node decommission n3 --wait",
    "coracle node gone n3",
    "coracle node undrain n3",
    "coracle operation cancel 7",
    "coracle rebalance resume 7",
    "coracle backup verify s3://bucket/prod/main",
];

/// Builds the finding of a problem that a node reports, whose cause may need a remedy of its own.
pub(super) fn for_report(
    view: &View<'_>,
    problem: Problem,
    node: u64,
    reported: &NodeProblem,
) -> Draft {
    let advice = match reported.cause() {
        ProblemCause::SharedCa => format!(
            "give the nodes a CA that signs no clients, and trust only that in tls.credentials \
             of n{node}"
        ),
        ProblemCause::PlainBackups => {
            format!("restart n{node} with the same backup.keys as all other nodes")
        }
        _ => return for_node(view, problem, node, &reported.detail),
    };
    Draft::new(problem, node, &reported.detail).advice(advice)
}

/// Builds the finding of a node's problem, with its remedy.
#[expect(clippy::too_many_lines, reason = "a table")]
pub(super) fn for_node(view: &View<'_>, problem: Problem, node: u64, evidence: &str) -> Draft {
    let draft = Draft::new(problem, node, evidence);
    let advice = match problem {
        Problem::DiskFull | Problem::DiskSlow => return for_disk(view, draft, problem, node),
        Problem::RoundFailing => {
            let advice = format!("remove the cause, and read the log of n{node}; it keeps trying");
            // A shard without a quorum fails the rounds of other nodes than its own.
            return draft.advice(advice).suspect([CLUSTER]);
        }
        Problem::KeysLocked => {
            let advice = "make the shards of those homes writable again; the locks then end";
            return draft.advice(advice).suspect([CLUSTER]);
        }
        Problem::AddressUnreachable => format!(
            "unless n{node} has just started, correct its --peer-advertise and restart it, or let \
             the other nodes reach that address"
        ),
        Problem::Isolated => {
            format!("start nodes that are down, or repair the network between n{node} and them")
        }
        Problem::NetworkSlow => format!("check the network link and the load of n{node}"),
        Problem::OldCopy => format!(
            "start nodes that are down; if one never comes back, start n{node} in an empty \
             directory, then run coracle node gone n{node}"
        ),
        Problem::ReplicaLagging => format!(
            "wait if n{node} is catching up; otherwise check its load, disk and network. See \
             coracle replica ls"
        ),
        Problem::ReplicaDamaged => format!(
            "test the disk and memory of n{node}, unless it runs on an old copy of its data; the \
             controller rebuilds each replica whose shard has a quorum. See coracle operation ls"
        ),
        // A rebuild destroys the evidence, so it is no command.
        Problem::ReplicasDiffer => format!(
            "save coracle support and test the disk and memory of n{node}; coracle replica compare \
             then names the replica to rebuild"
        ),
        Problem::ReplicaStalled => format!(
            "check the disk that holds the shards of n{node}, and its log; restart n{node} if the \
             disk works"
        ),
        Problem::WaitingForSpace => format!(
            "free or add disk space on n{node}, or add a node. A replica that cannot catch up is \
             rebuilt if that makes the room and its shard has a quorum. See coracle operation ls"
        ),
        Problem::CpuStarved => format!(
            "give n{node} more processor time: raise its CPU limit, stop other programs on its \
             machine, or add a node"
        ),
        Problem::ClockSkew => {
            format!("correct the clock of n{node}, and check that NTP runs there")
        }
        Problem::MemoryLow => {
            format!("give n{node} more memory, or restart it with smaller caches and limits")
        }
        Problem::FileHandlesLow => format!("raise the limit (ulimit -Hn) and restart n{node}"),
        Problem::Overloaded => {
            "send fewer requests at a time, or add a node; coracle top shows the load".to_owned()
        }
        Problem::ResultsUnreleased => {
            "let the program that writes there keep one client, and raise lowest_unanswered in its \
             request ids; coracle usage lists the callers"
                .to_owned()
        }
        Problem::HotKey => {
            "find the key with coracle top keys, then spread its load over several keys".to_owned()
        }
        Problem::LeaderFlapping => format!(
            "check n{node} for pauses, a lack of processor time and packet loss; losses count for \
             5 min, or until it restarts"
        ),
        Problem::CredentialsRejected => {
            format!("copy the right node.pem to n{node} before it restarts")
        }
        Problem::Insecure => format!("restart n{node} without --insecure"),
        Problem::NotEncrypted => {
            format!("add a new node with storage.keys, then decommission n{node} and wipe its disk")
        }
        Problem::RestartBlocked => format!("keep n{node} running, and restore that file"),
        Problem::KeyBesideData => {
            format!("restart n{node} with storage.keys=NEW,OLD; keep the new key off this disk")
        }
        Problem::AuditLost => format!(
            "let observability.log_filter of n{node} pass audit events, free space for its audit \
             log, or audit fewer keyspaces; losses count for 10 min, or until it restarts"
        ),
        _ => format!("see coracle doctor --explain {problem}"),
    };
    let comes_with_restart = matches!(
        problem,
        Problem::Isolated
            | Problem::NetworkSlow
            | Problem::AddressUnreachable
            | Problem::ReplicaLagging
    );
    draft.advice(advice).quiet_if(comes_with_restart && view.is_restarting(node))
}

fn for_disk(view: &View<'_>, draft: Draft, problem: Problem, node: u64) -> Draft {
    let repair = match problem {
        Problem::DiskFull => {
            format!("free disk space on n{node} (after deletes: coracle shard compact SHARD)")
        }
        _ => format!("stop other programs that use the disk of n{node}, or replace it"),
    };
    if view.members_in(NodeState::Decommissioning).any(|leaving| leaving == node) {
        draft.advice(format!("{repair}, or wait for its decommission: coracle operation ls"))
    } else if can_do_without(view, node) {
        draft
            .command(format!("coracle node decommission n{node} --wait"))
            .advice(format!("to keep the node, {repair} instead"))
    } else {
        draft.advice(format!("{repair}; no other node can take its replicas until you add one"))
    }
}

/// Returns whether the other healthy nodes are enough to hold every voter.
fn can_do_without(view: &View<'_>, node: u64) -> bool {
    let is_healthy = |other: u64| {
        let unfit = [Problem::DiskFull, Problem::DiskSlow, Problem::Isolated, Problem::OldCopy];
        !view.is_down(other) && unfit.iter().all(|it| view.reported(other, *it).is_none())
    };
    let others = view.members_in(NodeState::Active).filter(|other| *other != node);
    let others: Vec<u64> = others.filter(|other| is_healthy(*other)).collect();
    // A voter stays in its region.
    let region = region_of(view, node);
    let near = others.iter().filter(|other| region_of(view, **other) == region).count();
    let fits = |ring: &RingView<'_>| {
        let share = ring.layout.iter().find(|share| share.region == region);
        let inside = others.iter().filter(|other| ring.nodes.contains(other)).count();
        ring.voters_max > 0
            && inside >= ring.voters_max
            && near >= share.map_or(0, |share| share.voters) as usize
    };
    view.own_rings(node).into_iter().all(fits)
}

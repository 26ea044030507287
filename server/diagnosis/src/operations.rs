//! Finds a stalled balancer, operations that make no progress, and nodes that run on after their
//! decommission.

use coracle_proto::causes;
use coracle_proto::v1::{
    BalancerState, ClusterOperation, OperationKind, OperationMove, OperationState, Severity,
    StallCause,
};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::ring_view::has_left;
use super::text::span;
use super::view::View;

/// Age from which a blocked operation is stuck. The controller retries several times meanwhile.
const STUCK_MS: u64 = 20_000;
/// The same for splits and merges, which may wait five minutes for their turn.
const RESHAPE_STUCK_MS: u64 = 10 * 60_000;
/// Age from which a paused operation has probably been forgotten.
const PAUSED_MS: u64 = 60 * 60_000;
/// Time after its decommission in which a node's operator is probably about to stop it.
const UNUSED_MS: u64 = 60 * 60_000;
/// Starts of one move from which it counts as failing.
const ATTEMPTS_MAX: u32 = 3;

/// Adds the findings about the balancer and operations.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let operations = view.snapshot.operations.iter();
    let stuck = operations.filter_map(|operation| stuck(view, operation));
    let unused = view.all_nodes().filter(|it| has_left(it)).filter_map(|it| unused(view, it.id));
    for draft in stalled(view).into_iter().chain(stuck).chain(unused) {
        findings.add(draft);
    }
}

/// Reports a node that has left, if it was started again or has been forgotten.
fn unused(view: &View<'_>, node: u64) -> Option<Draft> {
    // The operations are known only together with the balancer's state.
    let status = view.status(node).filter(|_| view.snapshot.balancing.is_some())?;
    let is_recent = |operation: &ClusterOperation| {
        let age_ms = view.snapshot.now_ms.saturating_sub(operation.ended_ms);
        (operation.kind(), operation.node) == (OperationKind::Decommission, node)
            && age_ms < UNUSED_MS.min(status.uptime_ms)
    };
    if view.snapshot.operations.iter().any(is_recent) {
        return None;
    }
    let advice = match view.shards_on(node) {
        [] => format!("stop n{node}; to use its machine, start it with an empty data directory"),
        _ => format!("stop n{node} once its replicas are replaced. See coracle operation ls"),
    };
    let evidence = "has left the cluster and gets no replicas, but is running";
    Some(Draft::new(Problem::NodeUnused, node, evidence).advice(advice))
}

fn is_open(state: OperationState) -> bool {
    matches!(state, OperationState::Pending | OperationState::Running)
}

/// Returns whether an operation's message names an obstacle, rather than an ordinary wait.
fn has_obstacle(operation: &ClusterOperation) -> bool {
    causes::of_operation(operation).is_some_and(|cause| cause != StallCause::Wait)
}

fn stalled(view: &View<'_>) -> Option<Draft> {
    let operations = &view.snapshot.operations;
    let balancing = view.snapshot.balancing.as_ref()?;
    let is_paused = operations.iter().any(|it| it.state() == OperationState::Paused);
    if balancing.state() != BalancerState::Stalled || is_paused {
        return None;
    }
    let draft = Draft::new(Problem::RebalanceStalled, CLUSTER, balancing.reasons.join("; "))
        .suspect(view.members.keys().copied());
    let is_blocked = |it: &&ClusterOperation| is_open(it.state()) && has_obstacle(it);
    let blocked = operations.iter().filter(is_blocked).find(|it| !is_reshape(it));
    let advice = "remove the cause, usually by adding a node or disk space. See coracle rebalance \
                  status";
    let causes = causes::of_balancing(balancing);
    Some(match blocked {
        Some(operation) if operation.kind() == OperationKind::Decommission => {
            keep_node(draft, operation.node)
        }
        Some(_) => draft.advice(advice),
        None if causes.contains(&StallCause::DiskSpace) => draft.advice(advice),
        None if causes.contains(&StallCause::OneEntity) => draft
            .advice(
                "an entity never spans shards, so more nodes do not help: spread its keys over \
                 several. If it is a queue, coracle queue ls shows its backlog",
            )
            .severity(Severity::Info),
        None if causes.contains(&StallCause::NoGain) => draft
            .advice(
                "for a higher peak, give the nodes more cores, or keep each batch and list within \
                 one entity. To split anyway: coracle shard split",
            )
            .severity(Severity::Info),
        // A small cluster, or a shard that cannot split, may be just what its operator wants.
        None => draft.advice(advice).severity(Severity::Info),
    })
}

fn keep_node(draft: Draft, node: u64) -> Draft {
    draft
        .advice(format!("if n{node} must leave, start another node with --join instead"))
        .command(format!("coracle node undrain n{node}"))
}

fn is_reshape(operation: &ClusterOperation) -> bool {
    matches!(operation.kind(), OperationKind::Split | OperationKind::Merge)
}

fn stuck(view: &View<'_>, operation: &ClusterOperation) -> Option<Draft> {
    let id = operation.id;
    let age_ms = view.snapshot.now_ms.saturating_sub(operation.began_ms);
    if operation.state() == OperationState::Paused {
        let draft =
            Draft::new(Problem::OperationStuck, CLUSTER, format!("operation {id} is paused"))
                .command(format!("coracle rebalance resume {id}"));
        return Some(if age_ms < PAUSED_MS { draft.severity(Severity::Info) } else { draft });
    }
    let limit_ms = if is_reshape(operation) { RESHAPE_STUCK_MS } else { STUCK_MS };
    if !is_open(operation.state()) || age_ms < limit_ms {
        return None;
    }
    let open = || operation.moves.iter().filter(|step| is_open(step.state()));
    let is_moving = open().any(|step| step.state() == OperationState::Running);
    let why = match open().find_map(|step| obstacle(view, step)) {
        Some(why) => why,
        None if !is_moving && has_obstacle(operation) => operation.message.clone(),
        None => return None,
    };
    let evidence = format!("operation {id} began {} ago, and is blocked: {why}", span(age_ms));
    let shards: Vec<u64> = open().map(|step| step.shard).collect();
    let draft = Draft::new(Problem::OperationStuck, CLUSTER, evidence)
        .shards(&shards)
        .suspect(open().flat_map(|step| [step.to_node, step.from_node]));
    let can_cancel = !operation.cancelling
        && matches!(
            operation.kind(),
            OperationKind::Rebalance | OperationKind::Move | OperationKind::Undo
        );
    Some(match operation.kind() {
        OperationKind::Decommission => keep_node(draft, operation.node),
        _ if can_cancel => draft
            .advice("to let it finish, remove the cause instead")
            .command(format!("coracle operation cancel {id}")),
        // The controller would start its own operations again.
        _ => draft.advice(format!("remove the cause. See coracle operation watch {id}")),
    })
}

/// Returns what keeps an unfinished move from finishing.
fn obstacle(view: &View<'_>, step: &OperationMove) -> Option<String> {
    let OperationMove { shard, to_node, attempts, message, .. } = step;
    if view.members.contains_key(to_node) && view.is_down(*to_node) {
        return Some(format!("shard {shard} moves to n{to_node}, which is down"));
    }
    let separator = if message.is_empty() { "" } else { ": " };
    (*attempts >= ATTEMPTS_MAX).then(|| {
        format!("the move of shard {shard} was started {attempts} times{separator}{message}")
    })
}

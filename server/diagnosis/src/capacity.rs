//! Checks whether each ring's disks and processors would suffice without any one node.

use coracle_proto::v1::{NodeState, NodeStatusResponse};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::ring_view::RingView;
use super::text::percent;
use super::view::View;

/// The balancer's default limit of disk usage, in thousandths.
const DISK_FILL_DEFAULT: u32 = 850;
/// Share of the disks that the cluster's own data must take. Below it, other programs fill them,
/// and another node would not help.
const OWN_DATA_PERCENT_MIN: u128 = 10;
/// Processor use beyond which latency rises steeply.
const CPU_PERCENT_MAX: u128 = 80;
/// Fewer nodes cannot lose one, however idle they are.
const NODES_MIN: usize = 3;

/// One node's use of a resource.
struct Usage {
    node: u64,
    used: u128,
    capacity: u128,
    /// What the other nodes take over if this one is lost.
    inherited: u128,
}

/// Adds `capacity_low` for each ring whose active nodes have all reported. The first of the rings on
/// the same nodes speaks for all.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let mut short = Vec::new();
    for ring in view.rings.values() {
        if let Some(draft) = shortage(view, ring).filter(|_| !short.contains(&&ring.nodes)) {
            short.push(&ring.nodes);
            findings.add(draft);
        }
    }
}

fn shortage(view: &View<'_>, ring: &RingView<'_>) -> Option<Draft> {
    let active = view.members_in(NodeState::Active).filter(|node| ring.nodes.contains(node));
    let reports: Vec<_> =
        active.map(|node| Some((node, view.status(node)?))).collect::<Option<_>>()?;
    // If every node holds every shard, a lost node's replicas have nowhere to go.
    let replicas_move = reports.len() > ring.voters_max;
    let shortages = [disks(view, &reports, replicas_move), processors(&reports, replicas_move)];
    let shortages: Vec<String> = shortages.into_iter().flatten().collect();
    (!shortages.is_empty()).then(|| {
        Draft::new(Problem::CapacityLow, CLUSTER, ring.label(shortages.join("; ")))
            .advice("start another node with --join, or give the nodes more of what is short")
    })
}

fn disks(
    view: &View<'_>,
    reports: &[(u64, &NodeStatusResponse)],
    replicas_move: bool,
) -> Option<String> {
    let (mut usages, mut own_data) = (Vec::new(), 0);
    for (node, status) in reports {
        if status.disk_total_bytes == 0 {
            return None;
        }
        let state: u128 = status.groups.iter().map(|group| u128::from(group.state_bytes)).sum();
        own_data += state + u128::from(status.log_bytes);
        usages.push(Usage {
            node: *node,
            used: status.disk_total_bytes.saturating_sub(status.disk_free_bytes).into(),
            capacity: status.disk_total_bytes.into(),
            inherited: state,
        });
    }
    let (used, capacity) = totals(&usages);
    if percent(own_data, capacity) < OWN_DATA_PERCENT_MIN {
        return None;
    }
    let configured = view.snapshot.balancing.as_ref().map(|balancing| balancing.disk_fill_max);
    let limit = u128::from(configured.filter(|max| *max > 0).unwrap_or(DISK_FILL_DEFAULT) / 10);
    let (fill, subject) = match replicas_move {
        true => {
            let (fill, node) = worst_loss(&usages)?;
            (fill, format!("without n{node}, the other disks would be"))
        }
        false => (percent(used, capacity), "the disks are".to_owned()),
    };
    (fill > limit).then(|| format!("{subject} {fill} % full (the limit is {limit} %)"))
}

/// Nodes that share a machine each count all its cores, and so never reach the limit together.
fn processors(reports: &[(u64, &NodeStatusResponse)], replicas_move: bool) -> Option<String> {
    let mut usages = Vec::new();
    for (node, status) in reports {
        let vitals = status.vitals.as_ref().filter(|vitals| vitals.cpu_limit_millicores > 0)?;
        let used = u128::from(vitals.cpu_millicores);
        // Otherwise only the work of leading and of serving clients moves, estimated as half.
        let inherited = if replicas_move { used } else { used / 2 };
        let capacity = vitals.cpu_limit_millicores.into();
        usages.push(Usage { node: *node, used, capacity, inherited });
    }
    let (busy, node) = worst_loss(&usages)?;
    (usages.len() >= NODES_MIN && busy > CPU_PERCENT_MAX).then(|| {
        format!(
            "without n{node}, the other processors would be {busy} % busy (the limit is \
             {CPU_PERCENT_MAX} %)"
        )
    })
}

fn totals(usages: &[Usage]) -> (u128, u128) {
    (usages.iter().map(|it| it.used).sum(), usages.iter().map(|it| it.capacity).sum())
}

/// Returns the highest usage, in percent, that the loss of one node leaves, and that node.
fn worst_loss(usages: &[Usage]) -> Option<(u128, u64)> {
    let (used, capacity) = totals(usages);
    let without =
        |lost: &Usage| percent(used - lost.used + lost.inherited, capacity - lost.capacity);
    usages.iter().map(|lost| (without(lost), lost.node)).max()
}

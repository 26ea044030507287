//! Decides how many nodes each region should have, and which ones leave or return.
//!
//! Nodes fill numbered slots, and an autoscaler runs those below `wanted`. To shrink, `target` falls
//! first, and the nodes from that slot on are decommissioned. `wanted` follows once they are empty.
//! Such a node keeps its id, and returns to service when its slot is wanted again.

mod membership;
mod slots;
mod load;
mod shrink;
mod request;
mod signal;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_proto::peer::ScaleRecord;
use coracle_proto::{rings, v1};
use coracle_storage_env::Mutant;
use tokio::time::Instant;

use crate::observed::ObservedState;
use crate::record_set::RecordSet;
use load::Load;
pub use membership::{check_join, note_join};
pub use request::{check_return, set_size};
pub use signal::signal;
use slots::Members;

/// Time for which the nodes must be busy before more are wanted.
const GROW_AFTER_MS: u64 = 5 * 60 * 1_000;
/// Time for which fewer nodes must have sufficed. Load varies over the day, and moves are costly.
const SHRINK_AFTER: Duration = Duration::from_hours(6);
/// Time for which `wanted` does not rise after a fall, so that a late removal meets empty nodes.
const RISE_PAUSE_MS: u64 = 5 * 60 * 1_000;
/// Time after which a limit counts as a stall. A new machine starts sooner.
const STALLED_AFTER: Duration = Duration::from_mins(10);

/// What the controller remembers about sizes. A new controller starts without it.
#[derive(Debug, Clone, Default)]
pub struct ScaleState {
    /// Whether the records have a managed size.
    pub is_managed: bool,
    /// The slot that each node has reported.
    pub slots: BTreeMap<u64, u32>,
    /// Processor use of each node, in thousandths of its cores.
    pub cpu: BTreeMap<u64, u32>,
    /// The name of a problem in the latest diagnosis, for which automatic shrinking waits.
    pub problem: Option<&'static str>,
    /// The result of the last decision, by region.
    pub watches: BTreeMap<String, Watch>,
}

/// The state of one region after a decision, and since when its conditions hold.
#[derive(Debug, Clone, Default)]
pub struct Watch {
    /// The state for the API.
    pub status: v1::Scale,
    calm_since: Option<Instant>,
    held_since: Option<Instant>,
}

/// The inputs of a decision, besides the records.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// The observed state.
    pub observed: &'a ObservedState,
    /// Whether a backup or restore runs.
    pub has_job: bool,
    /// The monotonic time.
    pub now: Instant,
    /// The wall clock in milliseconds.
    pub now_ms: u64,
}

/// Why the size is not another one.
enum SizeObstacle {
    /// It needs no attention.
    Passing(String),
    /// It holds back growth, or a size that an operator has set.
    Holding(String),
}

/// Takes the next step for every managed region. Returns whether the records changed, and the new
/// value of [`ScaleState::watches`].
pub fn decide(records: &mut RecordSet, inputs: Inputs<'_>) -> (bool, BTreeMap<String, Watch>) {
    let before = (records.operations.scales.clone(), records.map.nodes.clone());
    let mut watches = BTreeMap::new();
    membership::rename(records, inputs);
    // Each size is decided outside the records, which meanwhile hold the others.
    for _ in 0..records.operations.scales.len() {
        let mut scale = records.operations.scales.remove(0);
        let has_size = |node: &v1::Node| {
            node.region == scale.region || membership::slot_of(&scale, node.id).is_some()
        };
        if records.map.nodes.iter().any(has_size) {
            watches.insert(scale.region.clone(), decide_region(records, &mut scale, inputs));
            records.operations.scales.push(scale);
        }
    }
    (before.0 != records.operations.scales || before.1 != records.map.nodes, watches)
}

fn decide_region(records: &mut RecordSet, scale: &mut ScaleRecord, inputs: Inputs<'_>) -> Watch {
    let Inputs { observed, now, now_ms, .. } = inputs;
    slots::record(records, scale, inputs);
    let members = Members::of(records, scale, inputs);
    scale.wanted = scale.wanted.max(members.end());
    let (target, load) = (scale.target, Load::of(records, scale, &members, observed));
    // With another minimum, the calm was measured for another size.
    let is_current = |it: &&Watch| (it.status.target, it.status.min) == (target, scale.min);
    let last = observed.scale.watches.get(&scale.region).filter(is_current);
    let mut watch = last.cloned().unwrap_or_default();
    let since = |holds: bool, since: Option<Instant>| holds.then(|| since.unwrap_or(now));
    // Moves cost processor time, so the next step of growth waits for those of the last one.
    let is_settled = target < scale.wanted || !is_moving(records, &members);
    let smaller = target.saturating_sub(members.step(target)).max(scale.min);
    // A node that is down takes no load, unlike one that is about to start.
    let serving = members.serving(target);
    let down = slots::filled(scale).range(..target).filter(|it| !serving.contains(it)).count();
    scale.busy_ms = match load.map(|load| load.is_busy(target - down as u32)) {
        _ if !is_settled || scale.min == scale.max => 0,
        Some(false) => 0,
        Some(true) if scale.busy_ms == 0 => now_ms,
        // A new controller knows no load at first, and another one's clock may have been ahead.
        Some(true) | None => scale.busy_ms.min(now_ms),
    };
    let is_busy = load.is_some() && scale.busy_ms > 0 && now_ms - scale.busy_ms >= GROW_AFTER_MS;
    let is_calm =
        members.all.iter().all(|it| it.is_up) && load.is_some_and(|it| it.is_calm(smaller));
    watch.calm_since = since(is_calm, watch.calm_since);

    let limit = choose_target(records, scale, &members, (is_busy, &watch, smaller), inputs);
    let waits = follow_target(records, scale, inputs);
    let limit = limit.or(waits);
    if scale.target != target {
        (watch, scale.busy_ms) = (Watch::default(), 0);
    }
    let working = scale.target.saturating_sub(down as u32);
    watch.held_since = since(matches!(limit, Some(SizeObstacle::Holding(_))), watch.held_since);
    watch.status = v1::Scale {
        region: scale.region.clone(),
        min: scale.min,
        max: scale.max,
        target: scale.target,
        wanted: scale.wanted,
        serving: Members::of(records, scale, inputs).serving(scale.target).len() as u32,
        limit: limit
            .map(|(SizeObstacle::Passing(why) | SizeObstacle::Holding(why))| why)
            .unwrap_or_default(),
        stalled: watch.held_since.is_some_and(|at| now.duration_since(at) >= STALLED_AFTER),
        cpu_permille: load.map(|load| load.cpu(working)),
        disk_permille: load.map(|load| load.disk(working)),
    };
    watch
}

/// Returns whether a move runs in one of the members' rings.
fn is_moving(records: &RecordSet, members: &Members) -> bool {
    let own = members.rings(records);
    let mut moves = records.operations.running_moves();
    moves.any(|step| own.contains(&rings::of_shard(&records.map, step.shard)))
}

/// Sets `target`. `is_busy` is whether the nodes have been busy for long enough to grow, and
/// `smaller` is the size after one step down.
fn choose_target(
    records: &RecordSet,
    scale: &mut ScaleRecord,
    members: &Members,
    (is_busy, watch, smaller): (bool, &Watch, u32),
    inputs: Inputs<'_>,
) -> Option<SizeObstacle> {
    let (target, filled) = (scale.target, slots::filled(scale));
    let mut last_step = target.saturating_sub(members.step(target))..target;
    let is_calm = watch.calm_since.is_some_and(|at| inputs.now.duration_since(at) >= SHRINK_AFTER);
    if members.is_recalled(scale) {
        // The bounds must allow what the operator chose, or the shrink would start again.
        let is_fixed = scale.min == scale.max;
        (scale.target, scale.max) = (scale.wanted, scale.max.max(scale.wanted));
        scale.min = if is_fixed { scale.max } else { scale.min };
    } else if target < scale.min {
        scale.target = scale.min;
    } else if target < scale.wanted && members.has_lost_below(target) {
        scale.target = scale.wanted;
    } else if target > scale.max {
        match shrink::check(records, members, scale.max, inputs) {
            Ok(()) => scale.target = scale.max,
            Err(why) => return Some(SizeObstacle::Holding(why)),
        }
    } else if target < scale.wanted {
        scale.target = if is_busy { scale.wanted.min(scale.max) } else { target };
    } else if target > scale.wanted || last_step.any(|slot| !filled.contains(&slot)) {
        // The nodes of the last step have not all come.
    } else if is_busy && target < scale.max {
        scale.target = (target + members.step(target)).min(scale.max);
    } else if is_busy && scale.min < scale.max {
        let why = format!("the nodes are busy, but {target} is the maximum: raise --max");
        return Some(SizeObstacle::Holding(why));
    } else if members.serving(target).len() < target as usize {
        // A missing node prevents only shrinking.
    } else if smaller < target && is_calm {
        let checked = shrink::check_quiet(records, members, inputs)
            .and_then(|()| shrink::check(records, members, smaller, inputs));
        match checked {
            Ok(()) => scale.target = smaller,
            Err(why) => return Some(SizeObstacle::Passing(why)),
        }
    } else if smaller < target && watch.calm_since.is_some() {
        return Some(SizeObstacle::Passing(format!(
            "{smaller} nodes must suffice for six hours first"
        )));
    }
    None
}

/// Brings `wanted` and the nodes' states towards `target`.
fn follow_target(
    records: &mut RecordSet,
    scale: &mut ScaleRecord,
    inputs: Inputs<'_>,
) -> Option<SizeObstacle> {
    // An operator who gives up on nodes sooner also expects machines to come and go sooner.
    let pause_ms = RISE_PAUSE_MS.min(records.operations.down_after_ms());
    if inputs.now_ms >= scale.fell_ms.saturating_add(pause_ms) {
        scale.wanted = scale.wanted.max(scale.target);
    }
    slots::retire_and_recall(records, scale, inputs.observed);
    let members = Members::of(records, scale, inputs);
    if let Err(why) = members.check_slots() {
        return Some(SizeObstacle::Holding(why));
    }
    if scale.target < scale.wanted {
        if members.end() > scale.target && !Mutant::WantedEarly.enabled() {
            let why = format!("the nodes from slot {} on are being emptied", scale.target);
            return Some(SizeObstacle::Passing(why));
        }
        (scale.wanted, scale.fell_ms) = (scale.target, inputs.now_ms);
    }
    if scale.target > scale.wanted {
        return Some(SizeObstacle::Passing(
            "growth waits, because nodes were just removed".to_owned(),
        ));
    }
    let serving = members.serving(scale.target);
    let vacant = (0..scale.target).find(|slot| !serving.contains(slot))?;
    let last = scale.slots.iter().find(|it| it.slot == vacant);
    let last = last.and_then(|it| records.map.nodes.iter().find(|node| node.id == it.node));
    let advice = match last.map(v1::Node::state) {
        Some(v1::NodeState::Gone) => "its node is gone, so start one with an empty data directory",
        _ => "start it, or undrain it if it is decommissioned",
    };
    Some(SizeObstacle::Holding(format!("slot {vacant} has no node in service: {advice}")))
}

#[cfg(test)]
mod tests;

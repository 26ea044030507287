//! Changes the number of voters per shard, and finds the moves that remove surplus ones.
//!
//! Missing voters need nothing here: they are repaired.

use coracle_proto::reason::Reason;
use coracle_proto::rings::{self, DEFAULT};
use coracle_proto::v1;
use tokio::time::Instant;

use super::planning::{make_plan, moves_of, settings};
use super::ring;
use crate::observed::ObservedState;

use crate::placement::model::{Goal, Stall};
use crate::record_set::{RecordSet, is_voter};

/// Records the number of voters of the ring `default` and says what will follow, or refuses it.
pub fn set_voters(
    records: &mut RecordSet,
    observed: &ObservedState,
    voters: u32,
    now: Instant,
) -> Result<v1::SetVotersResponse, (Reason, String)> {
    if ![1, 3, 5].contains(&voters) {
        return Err((
            Reason::InvalidArgument,
            format!("a shard has 1, 3 or 5 voters, not {voters}"),
        ));
    }
    let before = settings(records, DEFAULT, observed, Goal::Repair).voters() as u32;
    if records.map.rings.is_empty() {
        (records.map.replicas, records.operations.sheds_voters) = (voters, true);
    } else {
        let layout = Some(v1::LayoutOptions { voters, ..Default::default() });
        let request = v1::SetRingRequest { layout, ..Default::default() };
        ring::set_layout(records, observed, &request, now)?;
    }
    let plan = make_plan(records, DEFAULT, observed, Goal::Repair, now);
    let mut warnings: Vec<String> = plan.stalls.iter().map(ToString::to_string).collect();
    let is_short = |it: &Stall| matches!(it, Stall::TooFewNodes { .. } | Stall::DisksFull { .. });
    if voters > before && plan.stalls.iter().any(is_short) {
        let why = format!("{voters} voters do not fit: {}; add nodes first", warnings.join("; "));
        return Err((Reason::Conflict, why));
    }
    if voters == 1 {
        warnings.push("with one voter, the loss of any node's disk loses data".to_owned());
    }
    // A group changes one voter at a time, and no order fits four voters into three zones.
    if voters != before && voters.max(before) == 5 && voters.min(before) >= 3 {
        warnings.push(
            "each shard briefly has four voters, and does not survive the loss of a zone or region \
             that holds two of them meanwhile"
                .to_owned(),
        );
    }
    if rings::has_several(&records.map) {
        let why =
            "this changes only the ring default: for another, run coracle ring set NAME --voters";
        warnings.push(why.to_owned());
    }
    // Their remaining moves lead to the earlier number.
    let outdated: Vec<u64> = records.active_in(DEFAULT).iter().map(|it| it.id).collect();
    for it in records
        .operations
        .list
        .iter_mut()
        .filter(|it| voters != before && outdated.contains(&it.id))
    {
        if matches!(it.kind(), v1::OperationKind::Balance | v1::OperationKind::Rebalance) {
            (it.state, it.cancelling) = (v1::OperationState::Running.into(), true);
        }
    }
    Ok(v1::SetVotersResponse {
        voters_before: before,
        copies: plan.copies() as u32,
        removals: moves_of(&plan).iter().filter(|step| step.to_node == 0).count() as u32,
        bytes: plan.bytes,
        estimate_ms: u64::try_from(plan.estimate.as_millis()).unwrap_or(u64::MAX),
        warnings,
    })
}

/// Returns the moves for shards with more voters than an operator has asked for. There are none
/// while a node is missing, because the remaining voters might lack a majority.
pub(super) fn surplus_moves(
    records: &RecordSet,
    observed: &ObservedState,
    now: Instant,
) -> Vec<v1::PlannedMove> {
    if !records.operations.sheds_voters || !records.map.rings.is_empty() {
        return Vec::new();
    }
    let wanted = settings(records, DEFAULT, observed, Goal::Repair).voters();
    let has_surplus =
        |it: &v1::Shard| it.replicas.iter().filter(|it| is_voter(it)).count() > wanted;
    if !records.map.shards.iter().any(has_surplus) || !observed.is_stable(records, DEFAULT, now) {
        return Vec::new();
    }
    moves_of(&make_plan(records, DEFAULT, observed, Goal::Repair, now))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::decide::balancer::schedule;
    use crate::decide::operations::{Reachability, advance};
    use crate::testing;

    fn world(nodes: u64) -> (RecordSet, ObservedState, Instant) {
        let (mut records, start) =
            (testing::records((0..2).map(testing::shard), nodes), Instant::now());
        records.operations.balancing_off = true;
        let observed = ObservedState {
            bytes: [(0, 10), (1, 100)].into(),
            reported_at: (1..=nodes).map(|node| (node, start)).collect(),
            nodes: Some((Vec::new(), start)),
            ..ObservedState::default()
        };
        (records, observed, start + Duration::from_secs(60))
    }

    #[test]
    fn voters_follow_their_plan_even_without_balancing() {
        for (voters, copies, removals) in [(5, 4, 0), (1, 0, 4), (3, 0, 0)] {
            let (mut records, observed, now) = world(5);
            let plan = set_voters(&mut records, &observed, voters, now).unwrap();
            assert_eq!((plan.voters_before, plan.copies, plan.removals), (3, copies, removals));
            let warns = plan.warnings.iter().any(|it| it.contains("briefly has four voters"));
            assert_eq!(warns, voters == 5, "{:?}", plan.warnings);
            schedule(&mut records, &observed, now, 1_000);
            let moves = records.operations.active().flat_map(|it| &it.moves).count();
            assert_eq!(moves as u32, copies + removals, "{voters} voters");
        }
    }

    #[test]
    fn impossible_numbers_are_refused() {
        for (voters, reason) in [(2, Reason::InvalidArgument), (5, Reason::Conflict)] {
            let (mut records, observed, now) = world(4);
            assert_eq!(set_voters(&mut records, &observed, voters, now).unwrap_err().0, reason);
        }
    }

    #[test]
    fn no_removal_leaves_a_shard_without_a_majority() {
        let (mut records, observed, now) = world(3);
        set_voters(&mut records, &observed, 1, now).unwrap();
        schedule(&mut records, &observed, now, 1_000);
        let mut moves = records.operations.list[0].moves.iter();
        let down = moves.find(|it| it.shard == 1).expect("a move").from_node % 3 + 1;
        let silent = Reachability { unreachable: [down].into(), ..Reachability::default() };
        let damaged = Reachability { damaged: [down, 10 + down].into(), ..Reachability::default() };
        for kind in [v1::OperationKind::Balance, v1::OperationKind::Decommission] {
            for reach in [&silent, &damaged] {
                let mut records = records.clone();
                records.operations.list[0].set_kind(kind);
                advance(&mut records, reach, 1_000);
                let mut running = records.operations.running_moves();
                assert!(running.all(|it| it.from_node == down), "{kind:?}, {reach:?}");
            }
        }
    }
}

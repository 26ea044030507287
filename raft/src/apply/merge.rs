//! Applies merge commands to the replicated state of the frozen and the absorbing group. Pure: the
//! state machine copies the keys and orders the flushes.
//!
//! Each replica of the absorbing group L copies its own node's replica of the neighbour R. If R
//! still took writes, they would copy different states, so R is frozen first. Copying only the keys
//! would not suffice either. Let L apply the absorb with a leader timestamp of 510:
//!
//! ```text
//!                     L        R, frozen  L afterwards
//! arc                 10..40   40..80     10..80
//! group clock         500      520        601
//! version ceiling     550      600        600
//! GC threshold        300      400        at least 400
//! pins                350      450        450
//! results of requests 7        8          7 and 8
//! ```
//!
//! R may have served a read at 590, which a write at 511 would change afterwards. Without R's
//! results, a retry of request 8 would be applied again. A read at 350 would miss versions that R
//! has dropped. The rules follow from this; `group::merge` has the order of the steps.
//!
//! **The frozen group** changes no keys, clock, version ceiling, pins or settings, whatever entries
//! follow. All its replicas therefore present the same state to the absorbing group. Only a thaw
//! ends this.
//!
//! **The absorbing group** takes the higher clock, version ceiling, eviction watermark and GC
//! thresholds, and the union of results, client watermarks and pins. A pin below the other group's
//! GC threshold is dropped, because its data there is already gone. The clock moves past the
//! neighbour's version ceiling, so no version at which the neighbour served reads is assigned
//! again. The change log starts where the later of the two does, and the newer holds win. Entity
//! locks and transaction records are copied. The newer settings define the indexes, and each is
//! only as far filled as on the side that is behind (`indexes`).
//!
//! Ending a merge raises the epoch on both sides, whether or not it had started there, so its
//! delayed commands fail.

use coracle_storage::state::{IndexedBatch, View};

use super::group_state::GroupState;
use super::history::physical_ms;
use super::reply::{ApplyError, EntryContext, ReshapeRefusal, Reshaped};
use super::reshape::check_planned;
use crate::command::descriptor::Descriptor;
use crate::command::{AbsorbShard, AnnounceMerge, EndMerge, FreezeShard};
use crate::position::Position;

/// The local frozen replica of the group being absorbed.
pub struct Neighbour<'a> {
    /// Its replicated state.
    pub state: &'a GroupState,
    /// Its records.
    pub view: &'a dyn View,
}

fn reshaped(state: &GroupState) -> Reshaped {
    let descriptor = state.descriptor.clone().expect("a reshaped group has a descriptor");
    Reshaped { descriptor, child: None, version: state.clock, index: 0 }
}

/// Announces a merge. Idempotent.
pub(super) fn announce(
    state: &mut GroupState,
    plan: &AnnounceMerge,
) -> Result<Reshaped, ReshapeRefusal> {
    let announced = Some((plan.merge, plan.absorbs));
    if state.merge.merging != announced {
        if state.merge.merging.is_some() || state.merge.frozen.is_some() {
            return Err(ReshapeRefusal::Merging);
        }
        check_planned(state, &plan.planned)?;
        // Membership is fixed from here on. The merge decision lists the replicas and could not be
        // executed on an unlisted one.
        if plan.replicas != state.membership.replicas {
            return Err(ReshapeRefusal::Replicas);
        }
        state.lineage.add_rules(&plan.rules);
        state.merge.merging = announced;
        state.merge.mark_changed();
    }
    Ok(reshaped(state))
}

/// Freezes the group. Idempotent.
pub(super) fn freeze(
    state: &mut GroupState,
    context: &EntryContext,
    plan: &FreezeShard,
) -> Result<Reshaped, ReshapeRefusal> {
    match (state.merge.frozen, state.merge.merging) {
        (Some((merge, _)), _) if merge == plan.merge => {}
        (Some(_), _) => return Err(ReshapeRefusal::Merging),
        (None, Some((merge, absorbs))) if merge != plan.merge || absorbs => {
            return Err(ReshapeRefusal::Merging);
        }
        (None, _) => {
            check_planned(state, &plan.planned)?;
            state.clock = context.timestamp.max(state.clock + 1);
            state.merge.frozen = Some((plan.merge, context.index));
            state.merge.mark_changed();
        }
    }
    let frozen_at = state.merge.frozen.map_or(0, |(_, index)| index);
    Ok(Reshaped { index: frozen_at, ..reshaped(state) })
}

/// Ends a merge on either side, even one never announced to this group. A frozen group resumes
/// serving.
pub(super) fn end(state: &mut GroupState, plan: &EndMerge) -> Result<Reshaped, ReshapeRefusal> {
    let other = |merge: u64| merge != plan.merge;
    if state.merge.merging.is_some_and(|(merge, _)| other(merge))
        || state.merge.frozen.is_some_and(|(merge, _)| other(merge))
    {
        return Err(ReshapeRefusal::Merging);
    }
    let descriptor = state.descriptor.as_mut().ok_or(ReshapeRefusal::Epoch { epoch: 0 })?;
    if descriptor.epoch != plan.epoch {
        return Err(ReshapeRefusal::Epoch { epoch: descriptor.epoch });
    }
    descriptor.epoch += 1;
    (state.merge.merging, state.merge.frozen) = (None, None);
    state.merge.mark_changed();
    Ok(reshaped(state))
}

/// Checks that the group may absorb its neighbour and returns the merged descriptor.
pub(super) fn check_absorb(
    state: &GroupState,
    plan: &AbsorbShard,
) -> Result<Descriptor, ReshapeRefusal> {
    let descriptor = check_planned(state, &plan.planned)?;
    if state.merge.merging != Some((plan.merge, true)) || state.merge.frozen.is_some() {
        return Err(ReshapeRefusal::Merging);
    }
    let arcs = descriptor.arc.zip(plan.other.arc);
    let ((start, middle), (begin, end)) = arcs.ok_or(ReshapeRefusal::Position)?;
    if middle != begin || middle == 0 || descriptor.ring != plan.other.ring {
        return Err(ReshapeRefusal::Position);
    }
    if !plan.replicas.keys().eq(&state.membership.replicas) {
        return Err(ReshapeRefusal::Replicas);
    }
    let epoch = plan.merged_epoch(&descriptor);
    Ok(Descriptor { arc: Some((start, end)), epoch, ..descriptor })
}

/// Absorbs all of the neighbour's state except its keys.
pub(super) fn absorb(
    batch: &mut IndexedBatch,
    state: &mut GroupState,
    context: &EntryContext,
    plan: &AbsorbShard,
    neighbour: &Neighbour<'_>,
) -> Result<Result<Reshaped, ReshapeRefusal>, ApplyError> {
    let merged = match check_absorb(state, plan) {
        Ok(merged) => merged,
        Err(refused) => return Ok(Err(refused)),
    };
    let other = neighbour.state;
    assert_eq!(
        (other.merge.frozen, other.descriptor.as_ref()),
        (Some((plan.merge, plan.frozen_at)), Some(&plan.other)),
        "the neighbour must be unchanged since its freeze"
    );
    let now_ms = physical_ms(context.timestamp.max(state.clock).max(other.clock));
    state.dedup.merge(batch, &other.dedup, neighbour.view, now_ms)?;
    state.locks.merge(batch, &other.locks);
    let is_newer = |keyspace| other.history.revision(keyspace) > state.history.revision(keyspace);
    state.indexes.merge(&other.indexes, is_newer);
    state.history.merge(&other.history);
    state.change_log.merge(&other.change_log);
    state.lineage.add_rules(&plan.rules);
    // Exceed every version at which the neighbour served reads: this group's leader continues with
    // its own timestamps.
    let version = context.timestamp.max(state.clock.max(other.clock).max(other.ceiling) + 1);
    state.clock = version;
    state.ceiling = state.ceiling.max(other.ceiling);
    let position = Position { term: context.term, index: context.index };
    state.lineage.inherit(version, position);
    state.descriptor = Some(merged);
    state.merge.absorbed = Some(plan.merge);
    state.merge.mark_changed();
    Ok(Ok(Reshaped { index: context.index, ..reshaped(state) }))
}

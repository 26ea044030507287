//! Applies merge commands to the replicated state of the frozen and the absorbing group. Pure: the
//! state machine copies the keys and orders the flushes.
//!
//! **The frozen group** changes no keys, clock, version ceiling, pins or settings, whatever entries
//! follow. All its replicas therefore present the same state to the absorbing group. Only a thaw
//! ends this.
//!
//! **The absorbing group** takes the higher clock, version ceiling, eviction watermark and GC
//! thresholds, and the union of results, client watermarks and pins. A pin below the other group's
//! GC threshold is dropped, because its data there is already gone. The clock moves past the
//! neighbour's version ceiling, so no version at which the neighbour served reads is assigned
//! again.
//!
//! Ending a merge raises the epoch on both sides, whether or not it had started there, so its
//! delayed commands fail.

use bytes::{BufMut, BytesMut};
use coracle_storage::state::{IndexedBatch, View};

use super::reshape::planned;
use super::{ApplyError, EntryContext, GroupState, ReshapeRefusal, Reshaped};
use crate::apply::history::physical_ms;
use crate::command::descriptor::Descriptor;
use crate::command::{AbsorbShard, AnnounceMerge, EndMerge, FreezeShard};
use crate::position::Position;
use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;

/// Merge progress. Part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeState {
    /// The id of the merge in progress, and whether this group is the absorbing side.
    pub merging: Option<(u64, bool)>,
    /// The id of the merge that froze the group, and the index of the freeze entry.
    pub frozen: Option<(u64, u64)>,
    /// The id of the last merge in which the group absorbed a neighbour.
    pub absorbed: Option<u64>,
    /// Whether the stored record is out of date.
    changed: bool,
}

/// The local frozen replica of the group being absorbed.
pub struct Neighbour<'a> {
    /// Its replicated state.
    pub state: &'a GroupState,
    /// Its records.
    pub view: &'a dyn View,
}

impl MergeState {
    pub(super) fn take_changed(&mut self) -> Option<BytesMut> {
        std::mem::replace(&mut self.changed, false).then(|| {
            let mut out = BytesMut::with_capacity(40);
            out.put_u8(FORMAT_VERSION);
            out.put_u8(u8::from(self.merging.is_some()));
            if let Some((merge, absorbs)) = self.merging {
                out.put_u64(merge);
                out.put_u8(u8::from(absorbs));
            }
            out.put_u8(u8::from(self.frozen.is_some()));
            if let Some((merge, index)) = self.frozen {
                out.put_u64(merge);
                out.put_u64(index);
            }
            out.put_u8(u8::from(self.absorbed.is_some()));
            if let Some(merge) = self.absorbed {
                out.put_u64(merge);
            }
            out
        })
    }

    pub(super) fn get(reader: &mut Reader) -> Result<MergeState, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown merge record format version"));
        }
        let merging = reader.option(|reader| Ok((reader.u64()?, reader.bool()?)))?;
        let frozen = reader.option(|reader| Ok((reader.u64()?, reader.u64()?)))?;
        let absorbed = reader.option(Reader::u64)?;
        Ok(MergeState { merging, frozen, absorbed, changed: false })
    }

    pub(super) fn mark_changed(&mut self) {
        self.changed = true;
    }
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
        planned(state, &plan.planned)?;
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
    at: &EntryContext,
    plan: &FreezeShard,
) -> Result<Reshaped, ReshapeRefusal> {
    match (state.merge.frozen, state.merge.merging) {
        (Some((merge, _)), _) if merge == plan.merge => {}
        (Some(_), _) => return Err(ReshapeRefusal::Merging),
        (None, Some((merge, absorbs))) if merge != plan.merge || absorbs => {
            return Err(ReshapeRefusal::Merging);
        }
        (None, _) => {
            planned(state, &plan.planned)?;
            state.clock = at.timestamp.max(state.clock + 1);
            state.merge.frozen = Some((plan.merge, at.index));
            state.merge.mark_changed();
        }
    }
    let place = state.merge.frozen.map_or(0, |(_, index)| index);
    Ok(Reshaped { index: place, ..reshaped(state) })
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
pub(super) fn may_absorb(
    state: &GroupState,
    plan: &AbsorbShard,
) -> Result<Descriptor, ReshapeRefusal> {
    let own = planned(state, &plan.planned)?;
    if state.merge.merging != Some((plan.merge, true)) || state.merge.frozen.is_some() {
        return Err(ReshapeRefusal::Merging);
    }
    let arcs = own.arc.zip(plan.other.arc);
    let ((start, middle), (begin, end)) = arcs.ok_or(ReshapeRefusal::Position)?;
    if middle != begin || middle == 0 {
        return Err(ReshapeRefusal::Position);
    }
    if !plan.replicas.keys().eq(&state.membership.replicas) {
        return Err(ReshapeRefusal::Replicas);
    }
    let epoch = own.epoch.max(plan.other.epoch) + 1;
    Ok(Descriptor { arc: Some((start, end)), epoch, ..own })
}

/// Absorbs all of the neighbour's state except its keys.
pub(super) fn absorb(
    overlay: &mut IndexedBatch,
    state: &mut GroupState,
    at: &EntryContext,
    plan: &AbsorbShard,
    neighbour: &Neighbour<'_>,
) -> Result<Result<Reshaped, ReshapeRefusal>, ApplyError> {
    let merged = match may_absorb(state, plan) {
        Ok(merged) => merged,
        Err(refused) => return Ok(Err(refused)),
    };
    let other = neighbour.state;
    assert_eq!(
        (other.merge.frozen, other.descriptor.as_ref()),
        (Some((plan.merge, plan.frozen_at)), Some(&plan.other)),
        "the neighbour must be unchanged since its freeze"
    );
    let now_ms = physical_ms(at.timestamp.max(state.clock).max(other.clock));
    state.dedup.merge(overlay, &other.dedup, neighbour.view, now_ms)?;
    state.history.merge(&other.history);
    state.lineage.add_rules(&plan.rules);
    // Exceed every version at which the neighbour served reads: this group's leader continues with
    // its own timestamps.
    let version = at.timestamp.max(state.clock.max(other.clock).max(other.ceiling) + 1);
    state.clock = version;
    state.ceiling = state.ceiling.max(other.ceiling);
    let place = Position { term: at.term, index: at.index };
    state.lineage.inherit(version, place);
    state.descriptor = Some(merged);
    state.merge.absorbed = Some(plan.merge);
    state.merge.mark_changed();
    Ok(Ok(Reshaped { index: at.index, ..reshaped(state) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut state = MergeState {
            merging: Some((1, true)),
            frozen: Some((2, 3)),
            absorbed: Some(4),
            changed: true,
        };
        let bytes = state.take_changed().expect("the record changed").freeze();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let wanted = "01".to_owned()
            + "01000000000000000101"
            + "0100000000000000020000000000000003"
            + "010000000000000004";
        assert_eq!(hex, wanted);
        assert_eq!(MergeState::get(&mut Reader::new(bytes)), Ok(state));
        assert_eq!(state.take_changed(), None);
    }
}

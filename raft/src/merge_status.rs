//! Defines the merge progress that a replica reports to the controller.

/// The freeze of a group, which then serves nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frozen {
    /// The merge id.
    pub merge: u64,
    /// The index of the freeze entry in R's log; durable on this replica.
    pub index: u64,
}

/// An applied absorb command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Absorbed {
    /// The merge id.
    pub merge: u64,
    /// Whether the absorbed data is durable here, so that the node's replica of R is no longer
    /// needed.
    pub flushed: bool,
}

/// A replica's merge progress. Everything reported during a merge survives a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeStatus {
    /// The merge announced by [`crate::group::Group::prepare_merge`].
    pub merging: Option<u64>,
    /// The freeze, on the absorbed side (R).
    pub frozen: Option<Frozen>,
    /// The epoch at which this replica was found free of out-of-range keys, if it still is. Until
    /// a merge is announced, that disregards keyspaces whose entity rule the group lacks.
    pub clean_epoch: Option<u64>,
    /// The last absorb, on the absorbing side (L).
    pub absorbed: Option<Absorbed>,
}

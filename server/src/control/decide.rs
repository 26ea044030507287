//! Decides the controller's next steps from the records and the observed state.
//!
//! Nothing here awaits, sends a command or reads a clock: callers pass the time in. The `*_step`
//! modules choose a step, and the `*_records` modules apply its result to a copy of the records.
//! `balancer`, `auto_split` and `auto_merge` choose the operations that start automatically.

pub(super) mod operations;
pub(super) mod planning;
pub(super) mod balancer;
pub(super) mod replica_step;
pub(super) mod replica_backoff;
pub(super) mod replica_records;
pub(super) mod reshape;
pub(super) mod merge_step;
pub(super) mod reshape_step;
pub(super) mod reshape_records;
pub(super) mod auto_split;
pub(super) mod auto_merge;

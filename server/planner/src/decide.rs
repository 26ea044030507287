//! Decides the controller's next steps from the records and the observed state.
//!
//! Nothing here awaits, sends a command or reads a clock: callers pass the time in. The `*_step`
//! modules choose a step, and the `*_records` modules apply its result to a copy of the records.
//! `balancer`, `auto_split` and `auto_merge` choose the operations that start automatically.

pub mod operations;
pub mod planning;
pub mod balancer;
pub mod outlook;
pub mod ring;
pub mod voters;
pub mod scale;
pub mod shard_count;
pub mod replica_step;
pub mod replica_backoff;
pub mod replica_records;
pub mod reshape;
pub mod merge_step;
pub mod reshape_step;
pub mod reshape_records;
mod spread;
pub mod auto_split;
pub mod auto_merge;

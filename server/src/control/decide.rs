//! OVERVIEW

pub(crate) mod operations;
pub(crate) mod balancer;
pub(crate) mod reshape;
pub(crate) mod auto_split;
pub(crate) mod auto_merge;
pub(crate) mod replica_backoff;
pub(crate) mod replica_records;
pub(crate) mod replica_step;
pub(crate) mod merge_step;
pub(crate) mod reshape_records;

//! OVERVIEW

pub(crate) mod node_reports;
pub(crate) mod leaders;
pub(crate) mod replicas;
pub(crate) mod reshape;
pub(crate) mod replica_failpoints;
pub(crate) mod reshape_failpoints;
pub(crate) mod auto_reshape;

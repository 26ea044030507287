//! Runs workloads through the client, records their histories, and checks them. It must not know
//! whether the cluster is simulated.

pub mod rng;
pub mod history;
pub mod trace;
pub mod ledger;
pub mod checker;
pub mod timeline;
pub mod replay;
pub mod export;
pub mod agreement;
pub mod situation;
pub mod ring;
pub mod workload;
pub mod epilogue;

//! Plans where replicas and leaders belong, and decides the controller's next steps. Everything
//! here is a pure function of the records and the observed state: it must not know Raft or I/O.

pub mod placement;
pub mod obstacle;
pub mod replica_status;
pub mod operations_record;
pub mod record_set;
pub mod size;
pub mod plan_cache;
pub mod observed;
pub mod decide;
pub mod testing;

#[cfg(test)]
mod growth_tests;
#[cfg(test)]
mod ring_tests;

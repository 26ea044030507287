//! Runs scenarios on clusters of real processes. It must not know a node's internals: it acts
//! through the client, the `coracle` program and the operating system.

pub mod cluster;
pub mod testbed;
pub mod chaos;
pub mod scenario;
// A dependency on the benchmarks would bring in RocksDB.
#[path = "../../../benches/src/chart.rs"]
pub mod chart;

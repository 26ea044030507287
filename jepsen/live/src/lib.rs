//! Runs scenarios on clusters of real processes. It must not know a node's internals: it acts
//! through the client, the `coracle` program and the operating system.

pub use coracle_jepsen_cluster as cluster;

mod machines;
pub mod testbed;
pub mod case;
pub mod chaos;
pub mod scenario;

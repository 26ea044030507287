//! Starts clusters of real processes, for tests and benchmarks. It must not know workloads or their
//! checkers.
//!
//! `process` provides the cluster. Five tools act on its nodes from outside: `relay` slows traffic
//! to a node, `slow_io` its disk, `quota` sets limits, and `proxy` and `balancer` sit between nodes
//! and clients. `operator` runs `coracle` commands against it.
//!
//! The demo has a launcher of its own, which keeps namespaces and faked clocks out of `coracle`.

pub mod relay;
mod node_process;
pub mod process;
pub mod operator;
pub mod proxy;
pub mod balancer;
pub mod quota;
pub mod slow_io;

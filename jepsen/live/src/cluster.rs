//! Provides a cluster of real processes in `process`. Three tools act on its nodes from outside:
//! `relay` delays traffic to a node, `quota` limits CPU, and `proxy` sits between nodes and
//! clients. `operator` runs `coracle` commands against it.

mod relay;
mod node_process;
pub mod process;
pub mod operator;
pub mod proxy;
pub mod quota;

//! Provides the clusters under test: simulated in `sim`, real processes in `process`. Three tools
//! act on real nodes from outside: `relay` delays traffic to a node, `quota` limits CPU, and
//! `proxy` sits between nodes and clients.

mod relay;
mod node_process;
pub mod process;
pub mod proxy;
pub mod quota;
pub mod sim;

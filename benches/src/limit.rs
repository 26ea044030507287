//! Measures the components under a node in isolation. They bound the sustained throughput of any
//! cluster on this machine.

pub mod rocksdb;
pub mod disk;
pub mod echo;
pub mod state_store;

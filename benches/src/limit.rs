//! Measures the components under a node in isolation. They bound the sustained throughput of any
//! cluster on this machine.

pub mod alone;
pub mod disk;
pub mod echo;
pub mod rocksdb;

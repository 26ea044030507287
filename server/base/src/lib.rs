//! Holds what all parts of a node share: settings, metrics, time, identity, sockets and the cached
//! shard map. It must not know Raft or RocksDB.

pub mod release;
pub mod config;
pub mod rounds;
pub mod metrics;
pub mod clock;
pub mod lateness;
pub mod identity;
pub mod net;
pub mod shard_map;
pub mod load;
pub mod activity;
pub mod spans;

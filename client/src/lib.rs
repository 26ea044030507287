//! Lists the client's modules in dependency order.
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

#[cfg(feature = "serde")]
mod json;
pub mod topology;
mod mark;
pub mod answer;
pub mod net;
mod session;
mod error;
mod retry;
mod retry_budget;
mod replica_selector;
mod hedge;
mod stats;
mod distance;
mod span;
mod route;
mod credentials;
mod tls;
mod renewal;
mod node_health;
mod liveness;
mod connector;
mod cluster_header;
mod connection;
mod adaptive_limit;
mod node_limiter;
mod page_nodes;
mod pipeline;
mod idleness;
mod map_watcher;
mod refusals;
mod attempts;
mod in_turn;
mod cache_store;
mod turns;
mod busy;
mod driver;
pub mod admin;
pub mod request;
mod any_node;
mod resume;
pub mod scan;
pub mod index;
pub mod range;
mod snapshot;
pub mod watch;
pub mod near_cache;
mod client;
pub mod transaction;
pub mod lock;
pub mod election;
pub mod queue;
pub mod subscription;
pub mod testing;

pub use admin::Admin;
pub use answer::{
    BatchOutcome, Cas, Counter, Entry, KeyValue, OperationOutcome, Read, Served, Version, Written,
};
pub use cache_store::CacheStats;
pub use client::{Builder, Client, Keyspace};
pub use coracle_proto::key_parts::{Part as KeyPart, join as key, split as split_key};
pub use coracle_proto::trace_context::TraceContext;
pub use credentials::{Credentials, Token};
pub use election::{Election, Leadership};
pub use error::{Error, ErrorKind, Outcome};
pub use index::{FieldValue, Index, IndexInfo};
pub use lock::{Lock, NamedLock};
pub use map_watcher::KnownCluster;
pub use pipeline::WhenFull;
pub use queue::{Queue, Task};
pub use range::{DeleteProgress, DeletedRange};
pub use request::{Appended, Counted, Operation, Replaced};
pub use scan::{Listing, Page, Pages, ScanStream};
pub use session::{Consistency, RequestId, SessionMark};
pub use snapshot::Snapshot;
pub use stats::Stats;
pub use subscription::Subscription;
pub use topology::{ClusterMap, EntityRule, NodeId, ShardId};
pub use transaction::{Transact, Transaction};
pub use watch::{Change, Event, WatchStream};

/// Builds a key from texts and numbers, as [`key()`] does: `key!("general", "msg", 17)`.
#[macro_export]
macro_rules! key {
    ($($part:expr),+ $(,)?) => {
        $crate::key([$($crate::KeyPart::from($part)),+])
    };
}

//! Serves reads and writes: the data plane. It never imports the control plane.
//!
//! The modules below are layers, from the bottom up, and each imports only those before it.
//!
//! - [`entry`] is the only way in. It checks rights, limits, capacity and bytes, and audits.
//! - [`dispatch`] names the feature that serves an operation.
//! - Each feature has a folder, and a type that owns its state. It may use an earlier feature, as
//!   queues use gets. [`holds`] keeps old versions readable for those that need them.
//! - [`route`] finds a shard's replica, forwards and retries. A feature hands it what to do there.
//! - [`admission`] counts the work in flight, and [`call`] describes a request.

pub mod call;
pub mod admission;
pub mod route;
mod get;
mod write;
pub mod holds;
pub mod scan;
pub mod delete_range;
pub mod commit;
pub mod queue;
pub mod import;
pub mod index;
pub mod feed;
pub mod dispatch;
pub mod entry;

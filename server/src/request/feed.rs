//! Serves the change feed: watches, snapshots, and the history that subscriptions need.
//!
//! **On a shard's leader**, `leader` reads pages of the change log, `poll` waits for changed keys,
//! and `fixer` fixes versions on quiet shards. [`peers`] carries these requests from any node.
//!
//! **On the client's node**, [`watch`] opens a watch at a version from [`snapshot`]. `notifier`
//! polls the leaders for all watches together, and `intervals` finds the watches of a changed key.
//!
//! **In the background**, [`upkeep`] starts the change logs and [`retention`] holds history.

mod fixer;
mod leader;
mod poll;
pub mod peers;
pub mod snapshot;
pub mod retention;
pub mod upkeep;
mod intervals;
mod cursors;
mod checks;
mod pages;
mod outlet;
mod registry;
mod reads;
mod notifier;
pub mod watch;

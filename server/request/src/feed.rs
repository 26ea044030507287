//! Serves the change feed: watches, snapshots, and the history that subscriptions need.
//!
//! **On a shard's leader**, `leader` reads pages of the change log, `poll` waits for changed keys,
//! [`attached`] adds their pages if they are few, and `fixer` fixes versions on quiet shards.
//! [`peers`] carries these requests from any node.
//!
//! **On the client's node**, [`watch`] opens a watch at a version from [`snapshot`]. `notifier`
//! polls the leaders for the `ranges` of all watches of a ring together, as often as `pace` allows,
//! and `intervals` finds the watches of a changed key. `reach` decides when they should move to
//! another node. `batches` lets the reads of different ranges share a pass over the log, and `line`
//! wakes one of a lock's waiters.
//!
//! **In the background**, [`upkeep`] starts the change logs and [`retention`] holds history, for
//! [`subscriptions`], and for the other readers in [`crate::holds`]. [`queues`] counts tasks.
//! Both read their keys through `walk`.

mod fixer;
mod leader;
pub mod attached;
mod ranges;
mod poll;
pub mod peers;
pub mod snapshot;
mod walk;
pub mod letters;
pub mod subscriptions;
pub mod retention;
pub mod queues;
pub mod upkeep;
mod intervals;
mod cursors;
mod checks;
mod pages;
mod outlet;
mod line;
mod registry;
mod batches;
mod reads;
mod pace;
mod reach;
mod notifier;
pub mod watch;

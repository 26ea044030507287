//! Runs backups on the controller. Each covers one `ring`, whose nodes alone use its bucket; a
//! controller outside it goes through the `relay`.
//!
//! A base is a job of one or more attempts, each at a new version:
//!
//! 1. `begin` fixes a version on the ring's shards, and records a `plan`: the keyspaces, and one
//!    node for each arc.
//! 2. `rounds` sends the plan to those nodes until each arc has a checkpoint. From then on splits,
//!    merges, moves and elections do not affect the base.
//! 3. `rounds` lets the nodes upload, and records each complete arc.
//! 4. `finish` writes the manifest, which makes the base restorable, and prunes older bases.
//!
//! A continuous backup also has a `chain` of deltas. `holds` makes the shards keep the changes,
//! until `deltas` has written them:
//!
//! 1. `span` chooses the delta's end, and `writers` divides its arcs among the nodes.
//! 2. `parts` lets each write its `part`: it reads its `places` in the change `feed`, into files.
//! 3. The controller puts the delta, which lists those files.
//!
//! A recovery moves each backup to a new `series`. `successor` marks the old one, and stops the
//! backups of a cluster that finds a marker in its own. `rival` stops those of a copy.
//!
//! `settings`, `jobs`, `series`, `plan`, `attempt`, `chain`, `span`, `writers` and `health` decide
//! in pure functions. Every write names its attempt and has no effect once that has ended, so the
//! next controller continues from the records alone.
//!
//! A base is read from checkpoints, because pinning its version for the whole upload would hold
//! back garbage collection on every replica.

mod chain;
mod feed;
mod ring;
mod relay;
mod span;
mod places;
mod part;
mod writers;
mod record;
mod state;
mod settings;
mod jobs;
mod series;
mod plan;
mod attempt;
mod health;
mod store;
mod check;
mod api;
mod rounds;
mod departure;
mod holds;
mod begin;
mod finish;
mod rival;
mod migration;
mod parts;
mod deltas;
mod successor;
mod promotion;
mod tasks;
mod run;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

pub use feed::{ChangeFeed, FeedPlace, KeyspaceArc};
pub(crate) use part::PartServer;
pub(crate) use record::Backups;
pub(crate) use relay::find_changes;
pub(crate) use series::Loss;
pub use state::BackupControl;
pub(crate) use store::begin_all_series;
pub(crate) use successor::MARKER_WAIT;

//! Records restores, and closes and opens their keyspaces. The client copies the data.
//!
//! A restore fills keyspaces of one `ring`.
//!
//! A closed keyspace has a *fence* in the shard map, and nodes serve only requests that name it.
//! Each run of a restore has its own fence, so a new run shuts out the previous one. `begin` and
//! `update` decide in pure functions, `record` writes the map and the restores in one batch, and
//! `confirm` makes a new fence effective. Until then the fence is recorded as *pending*, so a retry
//! or the next controller repeats the confirmation.
//!
//! A node that misses a change keeps its old map until it returns:
//!
//! | the old map shows the keyspace | the node could | therefore |
//! |---|---|---|
//! | open | serve any request | closing needs every member of the cluster |
//! | not at all | serve nothing in it; ids are never reused | creating needs no node |
//! | with an earlier fence | serve an earlier run, if it wins an election | see below |
//!
//! Every change of a fence also raises the keyspace's revision, which reaches the log of each
//! group. A node refuses writes to a closed keyspace while the group's revision is ahead of its
//! map. So replacing a fence and opening need only the nodes that respond.
//!
//! A restore's imports stay out of the change log, so a keyspace that an operator opens half filled
//! also gets `readable_from`. Its fence is replaced first, which ends the imports.

mod record;
mod checks;
mod ring;
mod begin;
mod update;
mod state;
mod confirm;
mod handlers;
#[cfg(test)]
mod tests;

pub(crate) use state::RestoreControl;

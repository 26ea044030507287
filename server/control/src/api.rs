//! Handles operators' requests.
//!
//! Any node accepts a request and forwards it to the controller, which validates it and changes the
//! records. The loops in `reconcile` do the resulting work.

mod forward;
mod keyspaces;
mod delete_keyspace;
mod read_replicas;
mod backup;
mod upgrade;
pub(super) mod admin;
mod reshape;

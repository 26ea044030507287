//! OVERVIEW

pub(crate) mod forward;
pub(crate) mod delete_keyspace;
pub(crate) mod keyspaces;
pub(crate) mod admin;
pub(crate) mod read_replicas;
pub(crate) mod reshape;

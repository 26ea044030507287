//! Starts each command in its crate, and implements `coracle demo`. It must not know Raft, storage
//! or how a node works.

pub mod demo;
pub mod dispatch;

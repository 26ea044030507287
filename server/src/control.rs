//! OVERVIEW

pub mod records;
pub mod controller;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod bootstrap;
pub(crate) mod observed;
pub(crate) mod failpoints;
pub mod operations_record;
pub mod api;
pub mod commands;
pub mod decide;
pub mod reconcile;

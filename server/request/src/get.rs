//! Serves gets.

pub(crate) mod consistency;
pub(crate) mod read;
pub(crate) mod forward;
mod multi_get;
pub mod run;

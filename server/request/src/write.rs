//! Serves writes within one entity.

pub mod run;

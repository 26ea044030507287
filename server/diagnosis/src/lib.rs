//! Finds a cluster's problems and their causes in a [`Snapshot`]. Performs no I/O.
//!
//! Every node runs [`diagnose`] periodically on what it knows, for `coracle_problem`, and on all
//! nodes' reports for `coracle doctor`. [`Health`] condenses the same facts for `coracle status`.

mod problem;
mod snapshot;
mod text;
mod ring_view;
mod view;
mod finding;
mod remedy;
mod claim;
mod reach;
mod reported;
mod vitals;
mod replicas;
mod capacity;
mod zones;
mod regions;
mod region_problems;
mod ring_problems;
mod settings;
mod encryption;
mod operations;
mod indexes;
mod outcome;
mod health;
mod notices;
mod readiness;
#[cfg(test)]
mod tests;

pub use claim::ClaimAdvice;
pub use health::{Health, SickNode};
pub use notices::{replacement_notices, running_gone_nodes};
pub use outcome::{Diagnosis, diagnose};
pub use problem::Problem;
pub use readiness::stop_obstacle;
pub use regions::{Link, Region, Regions};
pub use remedy::COMMAND_EXAMPLES;
pub use ring_view::fellow_nodes;
pub use snapshot::Snapshot;
pub use text::{shards_with_verb, span};
pub use view::is_in_contact;
pub use zones::zone_warning;

//! Records how far a standby has come, promotes it, and retires a primary. The client reads the
//! bucket and imports the data; `standby.proto` gives the order of its calls.
//!
//! `follow` and `roles` decide in pure functions, and `record` writes the map and the standby's
//! record in one batch. `handlers` answers the calls, and `confirm` makes each change effective.
//! `watch` reports a standby that is behind, and retires a primary that has a successor. `gate`
//! keeps a starting node from serving until then.
//! `checks` finds out beforehand what would stop a promotion half way.
//!
//! Two clusters never both accept writes in a switchover: the standby opens only after a decision,
//! which needs the primary's final version, and the primary reopens only for an attempt that the
//! standby can no longer decide.

mod record;
mod follow;
mod roles;
mod confirm;
mod watch;
mod checks;
mod handlers;
mod gate;
#[cfg(test)]
mod tests;

pub(crate) use record::check_keyspaces_kept;
pub(crate) use watch::StandbyWatch;

//! Tests and measures clusters of real processes, one property per command.
//!
//! A module named after a command runs it; modules with that name as a prefix are its parts. What
//! several scenarios need belongs in [`testbed`](crate::testbed), which shows how to write a new
//! one.

mod failover_cold;
mod failover_seldom;
pub mod failover;
pub mod saturation;
pub mod exactly_once;
mod reads_record;
pub mod reads;
pub mod reclaim;
pub mod elastic;
pub mod grow;
mod steps_work;
pub mod steps;
pub mod plan;
pub mod hot;
pub mod recover;
pub mod standby;
pub mod restart;
pub mod security;
pub mod backup;
pub mod clients;
pub mod transactions;
pub mod upgrade;
pub mod regions;
pub mod traces;
pub mod slow;
pub mod everything;
pub mod application;

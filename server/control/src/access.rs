//! Distributes the access policy, the shares of rate limits and the quotas.
//!
//! `api` changes the recorded policy. On the controller, `run` starts a `round` every second and
//! keeps the reports in `state`. Each node's agent applies its part of a round.

mod state;
mod round;
mod api;
mod run;

#[cfg(test)]
pub(crate) use round::Ask;
pub use state::AccessControl;

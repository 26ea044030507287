//! Authenticates callers and authorizes their requests by the cluster's access policy.
//!
//! The node that a request enters decides alone, from its copy of the policy ([`Access`]). Each
//! gRPC call has a [`Caller`]. Its credential and the policy yield [`Rights`]: the grants
//! and limits that apply. Rights are cached until the policy changes, so a request only
//! compares its keys with its own grants.
//!
//! [`change`] edits the policy for the controller, which distributes it.

mod principal;
mod grant;
pub mod change;
mod file;
mod usage;
mod refusals;
mod rights;
mod prepared;
mod state;
mod caller;
mod warnings;
#[cfg(test)]
mod tests;

pub use caller::Caller;
pub use grant::{ALL_KEYSPACES, ALL_KEYSPACES_NAME, Keys, Need, explain};
pub use prepared::Protection;
pub use principal::missing_credential;
pub(crate) use principal::quoted;
pub use rights::{DataResult, IdSecret, Rights};
pub use state::{Access, AccessParts};

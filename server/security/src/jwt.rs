//! Verifies JWTs, and fetches the keys of their issuers.
//!
//! Every node verifies tokens against the keys in the policy, without I/O. Only the controller
//! contacts issuers: it calls [`fetch_keys`] when the [`Refresher`] says so, and stores the result
//! in the policy.
//!
//! If each node fetched them, one that restarts during an issuer's outage would refuse all JWTs.

mod keys;
mod url;
mod server_trust;
mod login;
mod issuer;
mod verifier;
mod fetch;
mod refresher;

pub use fetch::fetch_keys;
pub use issuer::{check_authorities, check_issuer, check_keys, count_keys};
pub use login::Login;
pub use refresher::Refresher;
pub use verifier::{Claims, JwtError, Verifier};

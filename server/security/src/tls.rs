//! Encrypts a node's connections, and identifies their other ends by certificate.
//!
//! [`Tls`] holds the node's credentials and reloads them. `files` reads and validates them, and
//! `trust` verifies certificate chains. `accept` shakes hands on the client and HTTP ports, and
//! `peer` between nodes. Each client request carries its connection's [`Channel`].
//!
//! Sessions are never resumed, so every connection presents its certificate and proves its key.
//! What a client may do, and whether its certificate is revoked, is decided for each request.
//!
//! A bad client certificate passes the handshake, because after an alert of TLS 1.3, a client that
//! had sent a write would see only a broken connection. Revoked keys are in the access policy,
//! since revocation lists would need the CA's key and a distribution of their own.

mod defect;
mod trust;
mod channel;
mod configs;
mod files;
mod store;
mod accept;
mod peer;
mod inspect;

pub use channel::{Channel, Verified};
pub use defect::format_time;
pub use store::{Tls, TlsStatus};

pub use accept::{Opening, sniff};
pub use peer::{PeerError, PeerSession, explain_alert};

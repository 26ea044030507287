//! Describes a client connection to its requests: its source, encryption and certificate.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use coracle_proto::credentials::{CertificateInfo, Sha256};

/// A certificate that was valid at the handshake, and whose key the other end has proved. It may
/// have expired or been revoked since.
#[derive(Debug)]
pub struct Verified {
    /// The certificate's content.
    pub info: CertificateInfo,
    /// Whether it is a node's certificate.
    pub is_node: bool,
    /// Key hash of the CA that signed it.
    pub authority: Sha256,
    /// Earliest end of the certificates in its chain, in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
    trusted: AtomicBool,
}

impl Verified {
    /// Creates a trusted certificate without verifying anything.
    pub fn new(
        info: CertificateInfo,
        is_node: bool,
        authority: Sha256,
        expires_at_ms: Option<u64>,
    ) -> Verified {
        Verified { info, is_node, authority, expires_at_ms, trusted: AtomicBool::new(true) }
    }

    /// Returns whether the node still trusts the certificate's CA. One atomic load.
    pub fn is_trusted(&self) -> bool {
        self.trusted.load(Ordering::Relaxed)
    }

    /// Records the result of verifying the chain against changed CAs.
    pub fn set_trusted(&self, trusted: bool) {
        self.trusted.store(trusted, Ordering::Relaxed);
    }
}

/// The connection of a request on the client port, attached as an HTTP extension. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Channel(Arc<ChannelState>);

#[derive(Debug)]
struct ChannelState {
    source: OnceLock<String>,
    is_encrypted: bool,
    certificate: Option<Result<Arc<Verified>, String>>,
    is_authenticated: AtomicBool,
}

impl Channel {
    /// Describes a new connection in plain text.
    pub fn plain() -> Channel {
        Channel::new(false, None)
    }

    /// Describes a new TLS connection.
    pub fn encrypted(certificate: Option<Result<Arc<Verified>, String>>) -> Channel {
        Channel::new(true, certificate)
    }

    fn new(is_encrypted: bool, certificate: Option<Result<Arc<Verified>, String>>) -> Channel {
        let (source, is_authenticated) = (OnceLock::new(), AtomicBool::new(false));
        Channel(Arc::new(ChannelState { source, is_encrypted, certificate, is_authenticated }))
    }

    /// Records the client's `host:port`.
    pub fn set_source(&self, address: &str) {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.0.source.get_or_init(|| host.trim_matches(['[', ']']).to_owned());
    }

    /// Returns the client's host.
    pub fn source(&self) -> Option<&str> {
        self.0.source.get().map(String::as_str)
    }

    /// Returns whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        self.0.is_encrypted
    }

    /// Returns the client's certificate, or why it is not valid. `None` if it presented none.
    pub fn certificate(&self) -> Option<&Result<Arc<Verified>, String>> {
        self.0.certificate.as_ref()
    }

    /// Exempts the connection from the limit on unauthenticated connections.
    pub fn mark_authenticated(&self) {
        // Most calls only read, which keeps the cache line shared between threads.
        if !self.is_authenticated() {
            self.0.is_authenticated.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether the connection is exempt from that limit.
    pub fn is_authenticated(&self) -> bool {
        self.0.is_authenticated.load(Ordering::Relaxed)
    }
}

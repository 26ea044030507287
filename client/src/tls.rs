//! Runs the client's side of the TLS handshake, verifies the node's certificate, and explains a
//! failure.

use std::io;
use std::sync::Arc;

use coracle_proto::credentials::{Bundle, provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use tokio_rustls::TlsConnector;

use crate::net::Stream;

/// A TLS configuration. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Tls {
    connector: TlsConnector,
    node_name: ServerName<'static>,
    /// Whether the client presents a certificate.
    pub(crate) has_certificate: bool,
}

/// A failed handshake.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The node has no TLS or an unacceptable certificate. A retry fails the same way until the
    /// files of the node or the client change.
    #[error("{0}")]
    Mismatch(String),
    /// The node ended the connection, which it may also do when it is busy or stops.
    #[error("the TLS handshake broke off: {0}; check that the node runs with --credentials")]
    Broken(io::Error),
}

impl Tls {
    /// Creates the configuration. The error gives cause and remedy.
    pub(crate) fn new(bundle: Bundle, node_name: &str) -> Result<Tls, String> {
        let node_name = ServerName::try_from(node_name.to_owned()).map_err(|_| {
            format!("node name {node_name:?} is not a DNS name; use the nodes' tls.node_name")
        })?;
        let mut authorities = RootCertStore::empty();
        for authority in bundle.authorities {
            let added = authorities.add(authority);
            added.map_err(|error| format!("a CA certificate is unusable: {error}; remove it"))?;
        }
        let provider = provider();
        let algorithms = provider.signature_verification_algorithms;
        let verifier = NodeVerifier { authorities, node_name: node_name.clone(), algorithms };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let has_certificate = bundle.identity.is_some();
        let mut config = match bundle.identity {
            Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would skip the verification of both certificates.
        config.resumption = Resumption::disabled();
        Ok(Tls { connector: TlsConnector::from(Arc::new(config)), node_name, has_certificate })
    }

    /// Starts TLS on a new connection to `address`, a `host:port`.
    pub(crate) async fn handshake(
        &self,
        address: &str,
        stream: Box<dyn Stream>,
    ) -> Result<Box<dyn Stream>, HandshakeError> {
        let host = host_of(address).unwrap_or_else(|| self.node_name.clone());
        match self.connector.connect(host, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(self.explain(error)),
        }
    }

    fn explain(&self, error: io::Error) -> HandshakeError {
        let message = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(cause)) => {
                format!("the node's certificate {}", self.explain_certificate(cause))
            }
            Some(rustls::Error::InvalidMessage(_)) => "the node does not speak TLS: start it with \
                --credentials, or give this client no credentials"
                .to_owned(),
            _ => return HandshakeError::Broken(error),
        };
        HandshakeError::Mismatch(message)
    }

    fn explain_certificate(&self, cause: &CertificateError) -> String {
        use CertificateError::{
            BadSignature, Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext,
            NotValidForName, NotValidForNameContext, NotValidYet, NotValidYetContext,
            UnknownIssuer,
        };
        match cause {
            Expired | ExpiredContext { .. } => format!(
                "has expired ({cause}): renew it with `coracle cert node`, or correct this \
                 machine's clock"
            ),
            NotValidYet | NotValidYetContext { .. } => {
                format!("is not valid yet ({cause}): correct this machine's clock")
            }
            // A signature is bad if another CA has the same name as a trusted one.
            UnknownIssuer | BadSignature => "is from a CA that this client does not trust: use \
                credentials of this cluster, or append its CA's certificate to them"
                .to_owned(),
            NotValidForName | NotValidForNameContext { .. } => format!(
                "names neither the dialled host nor {} ({cause}): dial one of its names, or set \
                 the client's node name to the nodes' tls.node_name",
                self.node_name.to_str()
            ),
            InvalidPurpose | InvalidPurposeContext { .. } => {
                "is not for servers: give the node one from `coracle cert node`".to_owned()
            }
            _ => format!("is unusable ({cause}): give the node one from `coracle cert node`"),
        }
    }
}

/// Returns the host of a `host:port`, if a certificate can name it.
fn host_of(address: &str) -> Option<ServerName<'static>> {
    let (host, _) = address.rsplit_once(':')?;
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()
}

/// The standard verification of a server's certificate, except that it accepts a second name.
#[derive(Debug)]
struct NodeVerifier {
    authorities: RootCertStore,
    node_name: ServerName<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        // This also checks the dates and the server usage.
        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.authorities,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        verify_server_name(&certificate, &self.node_name)
            .or_else(|_| verify_server_name(&certificate, host))?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_a_name_or_an_ip_address() {
        let host = |address| host_of(address).map(|host| host.to_str().into_owned());
        assert_eq!(host("n1.example:7400").as_deref(), Some("n1.example"));
        assert_eq!(host("10.0.0.1:7400").as_deref(), Some("10.0.0.1"));
        assert_eq!(host("[::1]:7400").as_deref(), Some("::1"));
        assert_eq!(host("n1..example:7400"), None);
    }
}

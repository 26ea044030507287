//! Verifies the certificate of an issuer's HTTPS server.

use coracle_proto::credentials::{CertificateInfo, provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// The servers from which keys are accepted.
#[derive(Debug)]
pub(super) struct ServerTrust {
    roots: RootCertStore,
    /// Certificates that the server may present as its own. `openssl req -x509` marks its result as
    /// a CA, which rustls refuses for a server. Host names are not checked, because the private key
    /// of a trusted CA can sign any name.
    pinned: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerTrust {
    pub(super) fn new(roots: RootCertStore, pinned: Vec<CertificateDer<'static>>) -> ServerTrust {
        ServerTrust { roots, pinned, algorithms: provider().signature_verification_algorithms }
    }
}

impl ServerCertVerifier for ServerTrust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.pinned.iter().any(|pinned| pinned[..] == leaf[..]) {
            check_dates(leaf, now.as_secs().saturating_mul(1_000))?;
        } else {
            let (leaf, all) = (ParsedCertificate::try_from(leaf)?, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, all)?;
            verify_server_name(&leaf, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn check_dates(certificate: &[u8], now_ms: u64) -> Result<(), CertificateError> {
    let info = CertificateInfo::parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
    match info.expires_at_ms {
        Some(end_ms) if end_ms < now_ms => Err(CertificateError::Expired),
        _ if now_ms < info.starts_at_ms => Err(CertificateError::NotValidYet),
        _ => Ok(()),
    }
}

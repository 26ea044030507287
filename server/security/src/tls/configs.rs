//! Builds rustls configurations: with the env's clock, and without session resumption.

use std::fmt;
use std::sync::Arc;

use coracle_proto::credentials::version_1_key;
use coracle_server_base::clock::Clock;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

use super::trust::unix_time;

/// Decides during a handshake whether the other end's chain is acceptable.
pub(super) type ChainCheck =
    Box<dyn Fn(Vec<CertificateDer<'static>>) -> Result<(), CertificateError> + Send + Sync>;

/// What every configuration of a node needs.
pub(super) struct Configs {
    pub(super) identity: Arc<CertifiedKey>,
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) clock: Arc<dyn Clock>,
}

impl Configs {
    /// Configures the client port. Any certificate passes the handshake, and is verified after it.
    pub(super) fn client_port(&self) -> Arc<ServerConfig> {
        self.server(self.verifier(None), &[b"h2"])
    }

    /// Configures the HTTP port, which asks for no certificate.
    pub(super) fn http_port(&self) -> Arc<ServerConfig> {
        self.server(Arc::new(rustls::server::NoClientAuth), &[b"http/1.1"])
    }

    /// Configures one accepted connection of the peer port.
    pub(crate) fn peer_port(&self, check: ChainCheck) -> Arc<ServerConfig> {
        self.server(self.verifier(Some(check)), &[])
    }

    /// Configures one connection to another node.
    pub(crate) fn peer_dialler(&self, check: ChainCheck) -> Arc<ClientConfig> {
        let mut config = ClientConfig::builder_with_details(self.provider.clone(), self.time())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(self.verifier(Some(check)))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(self.identity.clone())));
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }

    fn server(&self, verifier: Arc<dyn ClientCertVerifier>, alpn: &[&[u8]]) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_details(self.provider.clone(), self.time())
            .with_protocol_versions(&[&TLS13, &TLS12])
            .expect("the provider supports TLS 1.2 and 1.3")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(self.identity.clone())));
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    fn verifier(&self, check: Option<ChainCheck>) -> Arc<Verifier> {
        Arc::new(Verifier { provider: self.provider.clone(), check })
    }

    fn time(&self) -> Arc<dyn TimeProvider> {
        Arc::new(EnvTime(self.clock.clone()))
    }
}

struct EnvTime(Arc<dyn Clock>);

impl TimeProvider for EnvTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.now_ms()))
    }
}

impl fmt::Debug for EnvTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EnvTime")
    }
}

/// Always verifies that the other end has the key of the certificate that it presents.
struct Verifier {
    provider: Arc<CryptoProvider>,
    /// With a check, a certificate is required.
    check: Option<ChainCheck>,
}

impl Verifier {
    fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.provider.signature_verification_algorithms
    }

    /// Verifies the signature of a client whose certificate rustls has refused with `error`. One of
    /// version 1 is never valid, but passes the handshake so that its holder learns why.
    fn verify_version_1(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
        error: Error,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(version_1_key(leaf).ok_or(error)?);
        // rustls has no such function for TLS 1.2, whose usual schemes this one covers too.
        verify_tls13_signature_with_raw_key(message, &key, signed, self.algorithms())
    }

    fn check(&self, leaf: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> Result<(), Error> {
        let Some(check) = &self.check else { return Ok(()) };
        let chain = std::iter::once(leaf.clone().into_owned());
        Ok(check(chain.chain(rest.iter().map(|der| der.clone().into_owned())).collect())?)
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.check.is_some()
    }

    /// Names no CA. Some clients would withhold a certificate from another one, and never learn
    /// what is wrong with it.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(leaf, intermediates).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signed, self.algorithms())
            .or_else(|error| self.verify_version_1(message, leaf, signed, error))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signed, self.algorithms())
            .or_else(|error| self.verify_version_1(message, leaf, signed, error))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms().supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(leaf, intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signed, self.algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signed, self.algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms().supported_schemes()
    }
}

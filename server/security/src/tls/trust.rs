//! Verifies certificate chains against the trusted CAs, and decides which certificates are nodes'.
//!
//! rustls reports only whether a chain is valid. To learn which CA and intermediates made it so,
//! each CA has a verifier of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_proto::credentials::{CertificateInfo, Sha256, version_1_key};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, RootCertStore};

use super::defect::{Defect, clock_note, format_time};

/// Certificates used from a chain; further ones are ignored. If the intermediates share a name,
/// rustls tries them in every order, for each CA, on an async thread: 65 paths with this limit, and
/// 8,660 with eight.
pub(super) const CHAIN_MAX: usize = 5;

/// Converts the env's time to rustls's.
pub(super) fn unix_time(ms: u64) -> UnixTime {
    UnixTime::since_unix_epoch(std::time::Duration::from_millis(ms))
}

/// A trusted CA.
pub(super) struct Authority {
    pub(super) info: CertificateInfo,
    root: Arc<RootCertStore>,
    verifier: Arc<dyn ClientCertVerifier>,
    /// Whether a valid chain has led to it since the files were loaded.
    is_used: AtomicBool,
}

/// A valid chain from a certificate to a trusted CA.
#[derive(Clone, Debug)]
pub(super) struct ValidChain {
    pub(super) info: CertificateInfo,
    pub(super) is_node: bool,
    /// Key hash of the CA that signed the certificate.
    pub(super) authority: Sha256,
    /// The intermediates that the chain needs, and the trusted CA.
    pub(super) cas: Vec<CertificateInfo>,
    /// Earliest end of the certificates that the chain needs, including the trusted CA's.
    pub(super) expires_at_ms: Option<u64>,
}

impl Authority {
    pub(super) fn new(
        der: &CertificateDer<'static>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Authority, String> {
        let info = CertificateInfo::parse(der).map_err(|error| error.to_string())?;
        let unusable = |error: String| format!("the CA {} is unusable: {error}", info.subject);
        let mut root = RootCertStore::empty();
        root.add(der.clone()).map_err(|error| unusable(error.to_string()))?;
        let root = Arc::new(root);
        let builder = WebPkiClientVerifier::builder_with_provider(root.clone(), provider.clone());
        let verifier = builder.build().map_err(|error| unusable(error.to_string()))?;
        Ok(Authority { info, root, verifier, is_used: AtomicBool::new(false) })
    }

    /// Verifies that `chain` leads to this CA and allows client use.
    fn verify(&self, chain: &Chain<'_>, now_ms: u64) -> Result<ValidChain, Defect> {
        let Chain { leaf, info, intermediates } = chain;
        let verify = |intermediates: &[CertificateDer<'_>]| {
            self.verifier.verify_client_cert(leaf, intermediates, unix_time(now_ms))
        };
        verify(intermediates).map_err(|error| Defect::of_chain(error, info, "client auth"))?;
        // rustls ignores the dates of a trusted CA.
        if let Some(end) = self.info.expires_at_ms.filter(|end| *end < now_ms) {
            let (end, note) = (format_time(end), clock_note(now_ms));
            let what = format!("is signed by a CA that expired on {end} {note}");
            return Err(Defect::new(CertificateError::Expired, info, &what));
        }
        // The sender chooses the intermediates, so only those that the chain needs may count.
        let mut needed = intermediates.to_vec();
        for at in (0..needed.len()).rev() {
            let removed = needed.remove(at);
            if verify(&needed).is_err() {
                needed.insert(at, removed);
            }
        }
        let mut cas: Vec<_> = needed.iter().flat_map(|der| CertificateInfo::parse(der)).collect();
        cas.push(self.info.clone());
        let issuer = cas.iter().find(|ca| ca.subject == info.issuer).unwrap_or(&self.info);
        let authority = issuer.key_hash;
        let expires_at_ms = cas.iter().chain([info]).filter_map(|info| info.expires_at_ms).min();
        Ok(ValidChain { info: info.clone(), is_node: false, authority, cas, expires_at_ms })
    }
}

/// A chain as presented.
struct Chain<'a> {
    leaf: &'a CertificateDer<'a>,
    info: CertificateInfo,
    intermediates: &'a [CertificateDer<'a>],
}

impl<'a> Chain<'a> {
    fn parse(chain: &'a [CertificateDer<'a>]) -> Result<Chain<'a>, Defect> {
        let damaged = |cause| Defect { kind: CertificateError::BadEncoding, cause };
        let Some((leaf, intermediates)) = chain[..chain.len().min(CHAIN_MAX)].split_first() else {
            return Err(damaged("there is no certificate".to_owned()));
        };
        let info = CertificateInfo::parse(leaf)
            .map_err(|error| damaged(format!("the certificate cannot be parsed: {error}")))?;
        if version_1_key(leaf).is_some() {
            let what = "has X.509 version 1, and so no subject alternative names: sign it with a \
                        DNS name or URI, as by `openssl x509 -req -extfile FILE`";
            return Err(Defect::new(CertificateError::BadEncoding, &info, what));
        }
        Ok(Chain { leaf, info, intermediates })
    }

    /// Returns the longest-lived way to one of `authorities` that passes none of the keys in
    /// `client_only`, or else the most specific defect.
    fn verify<'t>(
        &self,
        authorities: impl Iterator<Item = &'t Authority>,
        client_only: &[Sha256],
        now_ms: u64,
    ) -> Result<(ValidChain, &'t Authority), Defect> {
        let unknown = CertificateError::UnknownIssuer;
        let mut defect = Defect::of_chain(unknown.clone().into(), &self.info, "");
        let mut ways = Vec::new();
        for authority in authorities {
            match authority.verify(self, now_ms) {
                Ok(valid) if valid.cas.iter().any(|ca| client_only.contains(&ca.key_hash)) => {
                    let what = "is not a node's: it is from a CA in tls.client_ca";
                    defect = Defect::new(unknown.clone(), &self.info, what);
                }
                Ok(valid) => ways.push((valid, authority)),
                Err(found) if found.kind != unknown => defect = found,
                Err(_) => {}
            }
        }
        // The second end prefers a renewed CA to its old certificate, if both outlive the holder's.
        let ends = |way: &(ValidChain, &Authority)| {
            [way.0.expires_at_ms, way.1.info.expires_at_ms].map(|end| end.unwrap_or(u64::MAX))
        };
        let (valid, authority) = ways.into_iter().max_by_key(ends).ok_or(defect)?;
        authority.is_used.store(true, Ordering::Relaxed);
        Ok((valid, authority))
    }
}

/// The CAs that a node trusts.
pub(super) struct Trust {
    /// The CAs in `tls.credentials`.
    pub(super) node_cas: Vec<Authority>,
    /// The CAs in `tls.client_ca`.
    pub(super) client_cas: Vec<Authority>,
    /// Key hashes of the CAs that no node's chain may pass, although they may be below a node CA.
    pub(super) client_only: Vec<Sha256>,
    pub(super) node_name: ServerName<'static>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl Trust {
    /// Bars the client CAs from nodes' chains, except those that are node CAs too or that the
    /// node's `own` chain needs: the nodes would refuse each other, as during a change of their CA.
    pub(super) fn bar_client_cas(&mut self, own: &ValidChain) {
        let for_nodes = self.node_cas.iter().map(|ca| &ca.info).chain(&own.cas);
        let for_nodes: Vec<Sha256> = for_nodes.map(|ca| ca.key_hash).collect();
        let keys = self.client_cas.iter().map(|ca| ca.info.key_hash);
        self.client_only = keys.filter(|key| !for_nodes.contains(key)).collect();
    }

    /// Returns a client CA that can make nodes, because `tls.credentials` has it too.
    pub(super) fn shared_ca(&self) -> Option<&CertificateInfo> {
        let mut cas = self.client_cas.iter().map(|ca| &ca.info);
        cas.find(|ca| !self.client_only.contains(&ca.key_hash))
    }

    /// Returns the CAs whose end would refuse someone. A file of several CAs often has unused and
    /// even expired ones.
    pub(super) fn cas_in_use(&self) -> impl Iterator<Item = &CertificateInfo> {
        [&self.node_cas, &self.client_cas].into_iter().flat_map(|file| {
            let is_alone = file.len() == 1;
            let used = file.iter().filter(move |ca| is_alone || ca.is_used.load(Ordering::Relaxed));
            used.map(|ca| &ca.info)
        })
    }

    /// Verifies the chain of a client, which may be a node.
    pub(super) fn verify_client(
        &self,
        chain: &[CertificateDer<'_>],
        now_ms: u64,
    ) -> Result<ValidChain, Defect> {
        let parsed = Chain::parse(chain)?;
        if self.has_node_name(&parsed)
            && let Ok(node) = self.verify_node(chain, now_ms)
        {
            return Ok(node);
        }
        let authorities = self.node_cas.iter().chain(&self.client_cas);
        parsed.verify(authorities, &[], now_ms).map(|(valid, _)| valid)
    }

    /// Verifies a node's chain: it leads to a node CA without passing a client CA, has the node
    /// name, and allows both client and server use.
    pub(super) fn verify_node(
        &self,
        chain: &[CertificateDer<'_>],
        now_ms: u64,
    ) -> Result<ValidChain, Defect> {
        let chain = Chain::parse(chain)?;
        if !self.has_node_name(&chain) {
            let name = self.node_name.to_str();
            let what = format!("is not a node's: it lacks the DNS name {name} (tls.node_name)");
            return Err(Defect::new(CertificateError::NotValidForName, &chain.info, &what));
        }
        let (valid, authority) = chain.verify(self.node_cas.iter(), &self.client_only, now_ms)?;
        let as_server = ParsedCertificate::try_from(chain.leaf).and_then(|leaf| {
            verify_server_cert_signed_by_trust_anchor(
                &leaf,
                &authority.root,
                chain.intermediates,
                unix_time(now_ms),
                self.provider.signature_verification_algorithms.all,
            )
        });
        as_server.map_err(|error| Defect::of_chain(error, &chain.info, "server auth"))?;
        Ok(ValidChain { is_node: true, ..valid })
    }

    /// Needs both checks: `names` includes URIs, and rustls accepts a wildcard.
    fn has_node_name(&self, chain: &Chain<'_>) -> bool {
        let wanted = self.node_name.to_str();
        chain.info.names.iter().any(|name| name.eq_ignore_ascii_case(&wanted))
            && ParsedCertificate::try_from(chain.leaf)
                .is_ok_and(|leaf| verify_server_name(&leaf, &self.node_name).is_ok())
    }
}

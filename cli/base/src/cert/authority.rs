//! Creates, rotates and uses a CA, and decides which certificates each file contains.
//!
//! | file | at first | during a rotation | after it |
//! |---|---|---|---|
//! | `ca.pem` | CA | CA, cross, old CA | CA, cross |
//! | `node.pem` | node, CA | node, cross, CA, old CA | node, cross, CA |
//! | a client's | client, CA | client, cross, CA, old CA | client, CA |
//! | `trust.pem` | CA | CA, old CA | CA |
//!
//! "Cross" is the CA's name and key, signed by the old CA. The next rotation replaces it, so a
//! chain never has more than one.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_proto::credentials::{CertificateInfo, NODE_NAME, Sha256};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
};

use super::names::{SUBJECT_FIELD_BYTES_MAX, is_uri};
use super::pem::{Certificate, PemFile};
use crate::failure::Failure;

/// Start of a CA's common name. A hash of its key follows, so that no two CAs share a subject.
const CA_NAME: &str = "Coracle CA";

/// How long before its creation a certificate is valid, for machines whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(3_600);

/// 9999-12-31T23:59:59Z, which RFC 5280 defines as no end date.
const NO_END: Duration = Duration::from_secs(253_402_300_799);

const DAY: Duration = Duration::from_secs(86_400);

/// CAs allowed below a root: two cross-signed ones. A client that was renewed during a rotation has
/// one in its file, and OpenSSL appends it to the one that nodes send after the next rotation.
const PATH_LENGTH: u8 = 2;

/// Longest validity with an end, a century.
pub(super) const DAYS_MAX: u32 = 36_500;

/// The validity that a command asks for.
#[derive(Clone, Copy)]
pub(super) enum Validity {
    /// As long as that of the replaced certificate; without one, no end.
    AsBefore,
    /// This many days; `None` for no end.
    Days(Option<u32>),
}

/// A CA with its key.
pub(super) struct Authority {
    root: Certificate,
    issuer: Issuer<'static, KeyPair>,
    /// This CA, signed by the one before it.
    cross: Option<Certificate>,
    /// The CA before it, until the rotation is finished.
    old_root: Option<Certificate>,
}

impl Authority {
    /// Creates a CA whose nodes have this name.
    pub(super) fn new(node_name: &str) -> Result<Authority, Failure> {
        let key = new_key()?;
        let params = ca_params(&key, node_name, PATH_LENGTH);
        let root = parsed(params.self_signed(&key))?;
        Ok(Authority { root, issuer: Issuer::new(params, key), cross: None, old_root: None })
    }

    /// Loads the content of `ca.pem`. Returns `None` unless it has a self-signed CA with its key.
    pub(super) fn from_file(file: PemFile) -> Option<Authority> {
        let key = KeyPair::from_pem(file.key.as_ref()?).ok()?;
        let key_hash = file.first().key_hash;
        let find = |has_key: bool, is_root: bool| {
            let mut cas = file.certificates.iter().filter(|ca| ca.info.is_authority);
            cas.find(|ca| (ca.info.key_hash == key_hash, ca.is_root()) == (has_key, is_root))
                .cloned()
        };
        let root = find(true, true)?;
        let issuer = Issuer::from_ca_cert_pem(&root.pem(), key).ok()?;
        Some(Authority { root, issuer, cross: find(true, false), old_root: find(false, true) })
    }

    /// Creates the next CA, and cross-signs it.
    pub(super) fn successor(&self) -> Result<Authority, Failure> {
        let next = Authority::new(self.node_name())?;
        let mut params = ca_params(next.issuer.key(), self.node_name(), PATH_LENGTH - 1);
        params.use_authority_key_identifier_extension = true;
        let cross = parsed(params.signed_by(next.issuer.key(), &self.issuer))?;
        Ok(Authority { cross: Some(cross), old_root: Some(self.root.clone()), ..next })
    }

    /// Ends trust in the old CA.
    pub(super) fn finish_rotation(&mut self) {
        self.old_root = None;
    }

    /// Returns whether the old CA is still trusted.
    pub(super) fn is_rotating(&self) -> bool {
        self.old_root.is_some()
    }

    /// Returns the subject of the CA that cross-signed this one.
    pub(super) fn predecessor(&self) -> Option<&str> {
        self.cross.as_ref().map(|cross| cross.info.issuer.as_str())
    }

    /// Returns whether the certificate names this CA as its issuer.
    pub(super) fn issued(&self, certificate: &CertificateInfo) -> bool {
        certificate.issuer == self.root.info.subject
    }

    /// Returns the name that marks its nodes.
    pub(super) fn node_name(&self) -> &str {
        node_name_of(&self.root.info.subject)
    }

    /// Returns the content of `ca.pem`.
    pub(super) fn ca_file(&self) -> PemFile {
        let all = [&self.root].into_iter().chain(&self.cross).chain(&self.old_root);
        let key = Some(self.issuer.key().serialize_pem());
        PemFile { certificates: all.cloned().collect(), key }
    }

    /// Returns the content of `trust.pem`.
    pub(super) fn trust_file(&self) -> PemFile {
        PemFile { certificates: self.roots().collect(), key: None }
    }

    /// Returns the content of `node.pem` for an existing certificate and key.
    pub(super) fn node_file(&self, node: Certificate, key: Option<String>) -> PemFile {
        let certificates = [node].into_iter().chain(self.cross.clone()).chain(self.roots());
        PemFile { certificates: certificates.collect(), key }
    }

    /// Creates a key and a certificate for the nodes.
    pub(super) fn new_node(&self, hosts: &[String], days: Option<u32>) -> Result<PemFile, Failure> {
        let mut names = vec![self.node_name().to_owned()];
        names.extend(hosts.iter().filter(|host| *host != self.node_name()).cloned());
        let mut params = params(self.node_name(), days);
        params.subject_alt_names = CertificateParams::new(names).map_err(failed)?.subject_alt_names;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        let (node, key) = self.sign(params)?;
        Ok(self.node_file(node, Some(key)))
    }

    /// Creates a key and a certificate for a client.
    pub(super) fn new_client(&self, name: &str, days: Option<u32>) -> Result<PemFile, Failure> {
        let kind = if is_uri(name) { SanType::URI } else { SanType::DnsName };
        let mut params = params(name, days);
        params.subject_alt_names = vec![kind(name.try_into().map_err(failed)?)];
        params.extended_key_usages = vec![ClientAuth];
        let (client, key) = self.sign(params)?;
        // With this file as its CAs, OpenSSL may follow the cross-signed certificate, and then
        // fails unless the old CA is there too.
        let cross = self.cross.clone().filter(|_| self.is_rotating());
        let certificates = [client].into_iter().chain(cross).chain(self.roots()).collect();
        Ok(PemFile { certificates, key: Some(key) })
    }

    fn roots(&self) -> impl Iterator<Item = Certificate> {
        [self.root.clone()].into_iter().chain(self.old_root.clone())
    }

    /// Signs a certificate for a new key, and returns both.
    fn sign(&self, mut params: CertificateParams) -> Result<(Certificate, String), Failure> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        Ok((parsed(params.signed_by(&key, &self.issuer))?, key.serialize_pem()))
    }
}

/// Returns the node name that a CA of `cert new` has in its subject, or the default for other CAs.
pub(super) fn node_name_of(ca_subject: &str) -> &str {
    let ours = ca_subject.strip_prefix("CN=").filter(|name| name.starts_with(CA_NAME));
    ours.and_then(|name| name.split_once(", OU=")).map_or(NODE_NAME, |(_, node_name)| node_name)
}

/// Returns a node's DNS names and addresses, without the node name.
pub(super) fn hosts_of(node: &CertificateInfo) -> Vec<String> {
    let names = node.names.iter().filter(|name| *name != node_name_of(&node.issuer)).cloned();
    names.chain(node.addresses.iter().map(ToString::to_string)).collect()
}

/// Returns the days for which a certificate was signed, rounded up; `None` if it has no end.
pub(super) fn days_of(certificate: &CertificateInfo) -> Option<u32> {
    let life_ms = certificate.expires_at_ms?.saturating_sub(certificate.starts_at_ms);
    let life = Duration::from_millis(life_ms).saturating_sub(BACKDATING);
    Some(life.as_secs().div_ceil(DAY.as_secs()).clamp(1, u64::from(DAYS_MAX)) as u32)
}

/// Returns the time since 1970.
pub(super) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn params(common_name: &str, days: Option<u32>) -> CertificateParams {
    let (epoch, now) = (rcgen::date_time_ymd(1970, 1, 1), now());
    let mut params = CertificateParams::default();
    params.not_before = epoch + now.saturating_sub(BACKDATING);
    params.not_after = epoch + days.map_or(NO_END, |days| now + DAY * days);
    params.distinguished_name = DistinguishedName::new();
    let common_name: String = common_name.chars().take(SUBJECT_FIELD_BYTES_MAX).collect();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

/// Describes a CA. Subject and key identifier depend only on the key and the node name, so the
/// self-signed and the cross-signed certificate agree.
fn ca_params(key: &KeyPair, node_name: &str, path_length: u8) -> CertificateParams {
    let key_hash = Sha256::of(&key.subject_public_key_info()).to_string();
    let mut params = params(&format!("{CA_NAME} {key_hash:.8}"), None);
    params.distinguished_name.push(DnType::OrganizationalUnitName, node_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn parsed(signed: Result<rcgen::Certificate, rcgen::Error>) -> Result<Certificate, Failure> {
    Certificate::parse(signed.map_err(failed)?.der()).map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("cannot create a certificate: {error}"))
}

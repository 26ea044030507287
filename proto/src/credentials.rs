//! Parses TLS credentials and tokens, which clients, nodes and the CLI share. Reading the files is
//! up to them.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// The default DNS name that marks a node's certificate.
pub const NODE_NAME: &str = "node.coracle.internal";

/// The files of a credentials directory, as Kubernetes names them: certificate chain, key, CAs.
pub const DIRECTORY_FILES: [&str; 3] = ["tls.crt", "tls.key", "ca.crt"];

/// Start of every token of the form `coracle_ID_SECRET`. Other bearer tokens are JWTs.
pub const TOKEN_PREFIX: &str = "coracle_";

/// Header with a random text that a client keeps for its life. Over TLS, nodes keep the request ids
/// of different texts apart, and without one those of different principals.
pub const ID_SECRET: &str = "coracle-id-secret";

/// Returns the cryptography for every TLS configuration. Naming it keeps the process's default free
/// for the application.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// A SHA-256 hash. Displays as hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sha256(pub [u8; 32]);

impl Sha256 {
    /// Hashes `bytes`.
    pub fn of(bytes: &[u8]) -> Sha256 {
        Sha256(digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Converts from the wire; `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Sha256> {
        bytes.try_into().ok().map(Sha256)
    }
}

impl fmt::Display for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the ID of a token of the form `coracle_ID_SECRET`.
pub fn token_id(token: &str) -> Option<&str> {
    let (id, secret) = token.strip_prefix(TOKEN_PREFIX)?.split_once('_')?;
    (!id.is_empty() && !secret.is_empty()).then_some(id)
}

/// Returns whether a supposed file name is a key or a token itself, which no message may repeat.
pub fn is_secret(path: &std::path::Path) -> bool {
    let text = path.to_string_lossy();
    // The secret of a token has 64 digits, and a JWT begins with the base64 of `{"`.
    let is_token = (token_id(&text).is_some() || text.starts_with("eyJ")) && text.len() > 64;
    text.contains("-----BEGIN") || (is_token && !text.contains('/'))
}

/// Why credentials are unusable. The caller adds the file's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// The text has no certificate.
    #[error(
        "no PEM certificate found (-----BEGIN CERTIFICATE-----); convert DER or PKCS#12 with openssl"
    )]
    NoCertificate,
    /// The PEM text or a certificate cannot be parsed.
    #[error("damaged PEM: {0}")]
    Damaged(String),
    /// The key needs a passphrase.
    #[error("the private key is encrypted; decrypt it with: openssl pkey -in FILE")]
    EncryptedKey,
    /// The key is damaged, or of an unknown type.
    #[error("unusable private key: {0}")]
    BadKey(String),
    /// There is more than one key.
    #[error("found {0} private keys, expected one")]
    SeveralKeys(usize),
    /// No certificate has the key's public half.
    #[error("the private key belongs to none of the certificates")]
    KeyMismatch,
}

/// What a certificate says about itself. Parsing verifies nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// Hash of its SubjectPublicKeyInfo, by which it is revoked.
    pub key_hash: Sha256,
    /// Its subject, such as `CN=checkout`.
    pub subject: String,
    /// Its issuer's subject.
    pub issuer: String,
    /// Its DNS names and URIs, each of which is a principal.
    pub names: Vec<String>,
    /// Its IP addresses.
    pub addresses: Vec<std::net::IpAddr>,
    /// Start of its validity, in milliseconds since 1970.
    pub starts_at_ms: u64,
    /// End of its validity; `None` for the year 9999, which RFC 5280 defines as no end.
    pub expires_at_ms: Option<u64>,
    /// Whether it may sign certificates.
    pub is_authority: bool,
}

/// The start of the year 9999, in milliseconds since 1970.
const NO_END_MS: u64 = 253_370_764_800_000;

impl CertificateInfo {
    /// Parses a DER certificate.
    pub fn parse(der: &[u8]) -> Result<CertificateInfo, CredentialsError> {
        let damaged = |error: &dyn fmt::Display| CredentialsError::Damaged(error.to_string());
        let (_, parsed) = X509Certificate::from_der(der).map_err(|error| damaged(&error))?;
        let alternatives = parsed.subject_alternative_name().map_err(|error| damaged(&error))?;
        let (mut names, mut addresses) = (Vec::new(), Vec::new());
        for name in alternatives.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => names.push(name.to_string()),
                // Without a scheme, a URI could pose as a DNS name.
                GeneralName::URI(name) if name.contains(':') => names.push(name.to_string()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(*bytes).map(std::net::IpAddr::from);
                    addresses.extend(v4.or(<[u8; 16]>::try_from(*bytes).map(Into::into)).ok());
                }
                _ => {}
            }
        }
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
        let validity = parsed.validity();
        Ok(CertificateInfo {
            key_hash: Sha256::of(parsed.public_key().raw),
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            names,
            addresses,
            starts_at_ms: ms(validity.not_before.timestamp()),
            expires_at_ms: Some(ms(validity.not_after.timestamp())).filter(|at| *at < NO_END_MS),
            is_authority: parsed.is_ca(),
        })
    }
}

/// Returns the SubjectPublicKeyInfo of a certificate of X.509 version 1, which rustls cannot parse;
/// `None` for any other. OpenSSL 3.0 makes one whenever it is given no extensions.
pub fn version_1_key(der: &[u8]) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    (parsed.version() == X509Version::V1).then(|| parsed.public_key().raw.to_vec())
}

/// The content of a credentials file or directory.
#[derive(Clone, Debug)]
pub struct Bundle {
    /// The holder's key, with its certificate first in the chain. `None` if there are only CAs.
    pub identity: Option<Arc<CertifiedKey>>,
    /// The trusted CAs.
    pub authorities: Vec<CertificateDer<'static>>,
}

impl Bundle {
    /// Parses one PEM file, in any order. The certificate that matches the key is the holder's.
    /// Self-signed ones are trusted, and the others complete the holder's chain. If none is
    /// self-signed, or there is no key, all of them are trusted.
    pub fn parse(text: &[u8]) -> Result<Bundle, CredentialsError> {
        let (certificates, key) = sections(text)?;
        let Some(key) = key else {
            return Ok(Bundle { identity: None, authorities: certificates });
        };
        let mut identity = certified(certificates, key)?;
        let is_root = |der: &CertificateDer<'_>| {
            CertificateInfo::parse(der).is_ok_and(|info| info.subject == info.issuer)
        };
        let (roots, chain): (Vec<_>, Vec<_>) = identity.cert.drain(1..).partition(is_root);
        let authorities = if roots.is_empty() { chain.clone() } else { roots };
        identity.cert.extend(chain);
        Ok(Bundle { identity: Some(Arc::new(identity)), authorities })
    }

    /// Parses the [`DIRECTORY_FILES`].
    pub fn from_parts(chain: &[u8], key: &[u8], cas: &[u8]) -> Result<Bundle, CredentialsError> {
        let (certificates, key) = sections(&[chain, b"\n", key].concat())?;
        let key = key.ok_or_else(|| CredentialsError::BadKey("no PEM key found".to_owned()))?;
        let identity = Some(Arc::new(certified(certificates, key)?));
        Ok(Bundle { identity, authorities: sections(cas)?.0 })
    }

    /// Describes the holder's certificate.
    pub fn holder(&self) -> Option<CertificateInfo> {
        CertificateInfo::parse(self.identity.as_ref()?.cert.first()?).ok()
    }
}

type Sections = (Vec<CertificateDer<'static>>, Option<PrivateKeyDer<'static>>);

/// Removes what editors, YAML and `cat` add: indentation, carriage returns, byte order marks, and
/// sections that begin on the last line of the one before.
fn normalized(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text).replace('\u{feff}', "");
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Describes a PEM error. The parser's own messages quote the input, which may be a key.
fn damaged_pem(error: pem::Error) -> CredentialsError {
    let cause = match error {
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } => {
            "a section is cut off, or its BEGIN and END markers lack their own lines"
        }
        _ => "a section is not base64",
    };
    CredentialsError::Damaged(cause.to_owned())
}

/// Returns at least one certificate, and the key if there is one.
fn sections(text: &[u8]) -> Result<Sections, CredentialsError> {
    let text = normalized(text);
    if text.contains("ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(CredentialsError::EncryptedKey);
    }
    let (mut certificates, mut keys) = (Vec::new(), Vec::new());
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text.as_bytes()) {
        match section.map_err(damaged_pem)? {
            (SectionKind::Certificate, der) => {
                CertificateInfo::parse(&der)?;
                certificates.push(CertificateDer::from(der));
            }
            (kind, der) => keys.extend(PrivateKeyDer::from_pem(kind, der)),
        }
    }
    match (certificates.len(), keys.len()) {
        (0, _) => Err(CredentialsError::NoCertificate),
        (_, 0 | 1) => Ok((certificates, keys.pop())),
        (_, count) => Err(CredentialsError::SeveralKeys(count)),
    }
}

/// Pairs the key with its certificate, which moves to the front.
fn certified(
    mut certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, CredentialsError> {
    let key = provider().key_provider.load_private_key(key);
    let key = key.map_err(|error| CredentialsError::BadKey(error.to_string()))?;
    // rustls's own comparison reports a mismatch for every certificate that it cannot parse.
    let key_hash = key.public_key().map(|public| Sha256::of(&public));
    let matches = |der: &CertificateDer<'static>| {
        CertificateInfo::parse(der).is_ok_and(|info| Some(info.key_hash) == key_hash)
    };
    let at = certificates.iter().position(matches).ok_or(CredentialsError::KeyMismatch)?;
    certificates[..=at].rotate_right(1);
    Ok(CertifiedKey::new(certificates, key))
}

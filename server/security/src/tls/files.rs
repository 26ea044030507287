//! Reads a node's credentials, and validates them. Each error names the file, the cause and the
//! remedy.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_proto::credentials::{Bundle, CredentialsError, DIRECTORY_FILES, Sha256, provider};
use coracle_server_base::clock::Clock;
use coracle_storage_env::fs::{Fs, OpenMode, read_full_at};
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};

use super::configs::Configs;
use super::trust::{Authority, Trust, ValidChain};

/// Maximum size of one file: four times a system's list of public CAs. A larger one is an error.
const FILE_BYTES_MAX: u64 = 1 << 20;

const USE_NODE_PEM: &str = "Use the node.pem that `coracle cert new HOST…` creates once for a \
    cluster, or make another with `coracle cert node HOST…`";
const USE_CA_CERTIFICATES: &str =
    "Give it only the certificates of CAs; `openssl x509 -in FILE` extracts one";

/// Identifies a chain, so that any renewal shows as a change.
pub(super) fn fingerprint(chain: &[CertificateDer<'_>]) -> Sha256 {
    Sha256::of(&chain.iter().flat_map(|der| der.iter().copied()).collect::<Vec<u8>>())
}

/// Location of a node's credentials.
pub(super) struct Files {
    pub(super) credentials: PathBuf,
    pub(super) client_ca: Option<PathBuf>,
    pub(super) node_name: ServerName<'static>,
    pub(super) fs: Arc<dyn Fs>,
}

/// The bytes of the files, including the private key.
pub(super) struct Content {
    /// One PEM file, or the [`DIRECTORY_FILES`].
    credentials: Vec<Vec<u8>>,
    client_ca: Option<Vec<u8>>,
}

impl Content {
    pub(super) fn hash(&self) -> Sha256 {
        let files = self.credentials.iter().chain(&self.client_ca);
        Sha256::of(&files.flat_map(|bytes| Sha256::of(bytes).0).collect::<Vec<u8>>())
    }
}

/// Validated credentials.
pub(super) struct Credentials {
    /// Hash of the files that they come from.
    pub(super) content: Sha256,
    /// The node's own certificate.
    pub(super) own: ValidChain,
    /// [`fingerprint`] of the node's own chain.
    pub(super) fingerprint: Sha256,
    pub(super) trust: Trust,
    pub(super) configs: Configs,
    pub(super) client_port: Arc<ServerConfig>,
    pub(super) http_port: Arc<ServerConfig>,
}

impl Files {
    /// Reads the files. Blocks.
    pub(super) fn read(&self) -> Result<Content, String> {
        let paths = match self.fs.read_dir(&self.credentials) {
            Ok(_) => DIRECTORY_FILES.map(|name| self.credentials.join(name)).to_vec(),
            Err(_) => vec![self.credentials.clone()],
        };
        let credentials = paths.iter().map(|path| self.read_one("tls.credentials", path));
        let client_ca = self.client_ca.as_ref().map(|path| self.read_one("tls.client_ca", path));
        Ok(Content {
            credentials: credentials.collect::<Result<_, _>>()?,
            client_ca: client_ca.transpose()?,
        })
    }

    fn read_one(&self, key: &str, path: &Path) -> Result<Vec<u8>, String> {
        let read = || -> io::Result<Vec<u8>> {
            let file = self.fs.open(path, OpenMode::Read)?;
            let len = file.len()?;
            if len > FILE_BYTES_MAX {
                return Err(io::Error::other(format!("it has over {FILE_BYTES_MAX} bytes")));
            }
            let mut bytes = vec![0; len as usize];
            let read = read_full_at(&*file, &mut bytes, 0)?;
            bytes.truncate(read);
            Ok(bytes)
        };
        read().map_err(|error| {
            let remedy = match error.kind() {
                io::ErrorKind::PermissionDenied => "Let the node's user read it: `chown USER FILE`",
                _ if key == "tls.client_ca" => "Correct the path, or remove the setting",
                _ => USE_NODE_PEM,
            };
            format!("cannot read {} ({key}): {error}. {remedy}", path.display())
        })
    }

    /// Parses the files, and checks that they hold a node's valid certificate and its CA.
    pub(super) fn validate(
        &self,
        content: &Content,
        clock: &Arc<dyn Clock>,
    ) -> Result<Credentials, String> {
        let unusable = |cause: &str| format!("{}: {cause}. {USE_NODE_PEM}", self.name());
        let bundle = match &content.credentials[..] {
            [chain, key, cas] => Bundle::from_parts(chain, key, cas),
            file => Bundle::parse(&file.concat()),
        };
        let bundle = bundle.map_err(|error| unusable(&error.to_string()))?;
        if bundle.holder().is_some_and(|holder| holder.is_authority) {
            return Err(unusable(
                "it holds the key of a CA, like ca.pem, which no node should have",
            ));
        }
        let identity = bundle.identity.ok_or_else(|| unusable("it has no private key"))?;
        if bundle.authorities.is_empty() {
            return Err(unusable("it has no CA certificate"));
        }
        let provider = provider();
        let mut trust = Trust {
            node_cas: authorities(&bundle.authorities, &provider).map_err(|why| unusable(&why))?,
            client_cas: self.client_cas(content, &provider)?,
            client_only: Vec::new(),
            node_name: self.node_name.clone(),
            provider: provider.clone(),
        };
        let own = trust.verify_node(&identity.cert, clock.now_ms());
        let own = own.map_err(|defect| unusable(&defect.cause))?;
        trust.bar_client_cas(&own);
        let configs = Configs { identity, provider, clock: clock.clone() };
        Ok(Credentials {
            content: content.hash(),
            own,
            fingerprint: fingerprint(&configs.identity.cert),
            trust,
            client_port: configs.client_port(),
            http_port: configs.http_port(),
            configs,
        })
    }

    fn client_cas(
        &self,
        content: &Content,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Vec<Authority>, String> {
        let (Some(path), Some(text)) = (&self.client_ca, &content.client_ca) else {
            return Ok(Vec::new());
        };
        let parsed = match Bundle::parse(text) {
            Ok(Bundle { identity: None, authorities: cas }) => authorities(&cas, provider),
            Ok(_) | Err(CredentialsError::KeyMismatch) => Err("it has a private key".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        let path = path.display();
        parsed.map_err(|cause| format!("{path} (tls.client_ca): {cause}. {USE_CA_CERTIFICATES}"))
    }

    /// Names the credentials in a message.
    pub(super) fn name(&self) -> String {
        format!("{} (tls.credentials)", self.credentials.display())
    }
}

fn authorities(
    certificates: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Vec<Authority>, String> {
    certificates.iter().map(|der| Authority::new(der, provider)).collect()
}

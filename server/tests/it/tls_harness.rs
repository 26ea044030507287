//! Provides CAs, certificates, credentials files and TLS clients for tests.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_proto::credentials::{Bundle, CertificateInfo, NODE_NAME, Sha256, provider};
use coracle_server_base::clock::Clock;
use coracle_server_base::config::{Config, Sources};
use coracle_server_security::tls::Tls;
use coracle_storage_env::RealFs;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use tempfile::TempDir;

/// 2030-01-01, at which a [`TestClock`] starts.
pub(crate) const NOW_MS: u64 = 1_893_456_000_000;
/// The length of 2030.
pub(crate) const YEAR_MS: u64 = 365 * 86_400_000;

pub(crate) struct TestClock(pub(crate) AtomicU64);

impl Clock for TestClock {
    fn now_ms(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// A CA.
pub(crate) struct Ca {
    params: CertificateParams,
    pub(crate) key: KeyPair,
    pub(crate) pem: String,
}

impl Ca {
    pub(crate) fn new(name: &str) -> Ca {
        Ca::until(name, 9999)
    }

    pub(crate) fn until(name: &str, year: i32) -> Ca {
        let mut params = params(&[], year);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Ca { pem: params.self_signed(&key).unwrap().pem(), params, key }
    }

    pub(crate) fn key_hash(&self) -> Sha256 {
        let der = &Bundle::parse(self.pem.as_bytes()).unwrap().authorities[0];
        CertificateInfo::parse(der).unwrap().key_hash
    }

    fn sign(&self, params: &CertificateParams, key: &KeyPair) -> String {
        params.signed_by(key, &Issuer::from_params(&self.params, &self.key)).unwrap().pem()
    }

    /// Returns a certificate for the key of `other`.
    pub(crate) fn cross_sign(&self, other: &Ca) -> String {
        self.sign(&other.params, &other.key)
    }

    /// Returns a new key and its certificate, without this CA's.
    pub(crate) fn issue(&self, params: &CertificateParams) -> String {
        let key = KeyPair::generate().unwrap();
        key.serialize_pem() + &self.sign(params, &key)
    }

    /// Returns the content of a node's credentials file.
    pub(crate) fn node(&self) -> String {
        self.issue(&node_params(9999)) + &self.pem
    }

    /// Returns the content of a client's credentials file.
    pub(crate) fn client(&self, name: &str, year: i32) -> String {
        let mut params = params(&[name], year);
        params.extended_key_usages = vec![ClientAuth];
        self.issue(&params) + &self.pem
    }
}

/// Describes a certificate for any use that ends when `year` begins.
pub(crate) fn params(names: &[&str], year: i32) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.not_after = date_time_ymd(year, 1, 1);
    params
}

pub(crate) fn node_params(year: i32) -> CertificateParams {
    let mut params = params(&[NODE_NAME], year);
    params.extended_key_usages = vec![ServerAuth, ClientAuth];
    params
}

pub(crate) fn chain(pem: &str) -> Vec<CertificateDer<'static>> {
    Bundle::parse(pem.as_bytes()).unwrap().identity.unwrap().cert.clone()
}

pub(crate) fn key_hash(pem: &str) -> Sha256 {
    Bundle::parse(pem.as_bytes()).unwrap().holder().unwrap().key_hash
}

/// Configures a client that trusts `ca`, with or without credentials.
pub(crate) fn client_config(ca: &Ca, identity: Option<rustls::sign::CertifiedKey>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(Bundle::parse(ca.pem.as_bytes()).unwrap().authorities);
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let Some(identity) = identity else { return builder.with_no_client_auth() };
    builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(identity)))
}

pub(crate) fn identity(pem: &str) -> rustls::sign::CertifiedKey {
    Arc::unwrap_or_clone(Bundle::parse(pem.as_bytes()).unwrap().identity.unwrap())
}

/// The credentials files, settings and clock of one node.
pub(crate) struct NodeFiles {
    dir: TempDir,
    pub(crate) clock: Arc<TestClock>,
    set: Vec<(String, String)>,
}

impl NodeFiles {
    pub(crate) fn new(credentials: &str) -> NodeFiles {
        let clock = Arc::new(TestClock(AtomicU64::new(NOW_MS)));
        let files = NodeFiles { dir: tempfile::tempdir().unwrap(), clock, set: Vec::new() };
        let path = files.write("node.pem", credentials);
        files.with("tls.credentials", path.to_str().unwrap())
    }

    pub(crate) fn with(mut self, key: &str, value: &str) -> NodeFiles {
        self.set.push((key.to_owned(), value.to_owned()));
        self
    }

    pub(crate) fn with_client_ca(self, pem: &str) -> NodeFiles {
        let path = self.write("clients.pem", pem);
        self.with("tls.client_ca", path.to_str().unwrap())
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    pub(crate) fn config(&self) -> Config {
        Config::load(&Sources { set: self.set.clone(), ..Sources::default() }).unwrap()
    }

    pub(crate) fn load(&self) -> Result<Arc<Tls>, String> {
        Tls::load(&self.config(), Arc::new(RealFs), self.clock.clone()).map(Option::unwrap)
    }

    /// Replaces the credentials file and reloads it. Returns why it is rejected.
    pub(crate) fn replace(&self, tls: &Tls, credentials: &str) -> Option<String> {
        self.write("node.pem", credentials);
        tls.reload();
        tls.status().rejected
    }
}

//! Mocks an OpenID issuer: signs JWTs, and publishes its keys over HTTPS on 127.0.0.1.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_proto::credentials::provider;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

/// The `aud` claim of all JWTs.
pub(super) const AUDIENCE: &str = "coracle";

const HOST: &str = "127.0.0.1";
/// Time for one request, after which its connection is closed and the next one is served.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a request's head; a longer one gets no response.
const HEAD_BYTES_MAX: u64 = 8 << 10;

/// The running issuer. Dropping it stops its server.
pub(super) struct Issuer {
    /// The `iss` claim, and the base of discovery.
    pub(super) url: String,
    /// The CA of its server's certificate.
    pub(super) ca_pem: String,
    /// The published keys, oldest first. A key's `kid` is its index.
    keys: Arc<Mutex<Vec<Ed25519KeyPair>>>,
    server: JoinHandle<()>,
}

impl Issuer {
    /// Starts an issuer with one key.
    pub(super) async fn start() -> Result<Issuer, String> {
        let (ca_pem, tls) = acceptor().map_err(|error| format!("the issuer's TLS: {error}"))?;
        let failed = |error: io::Error| format!("the issuer's port: {error}");
        let listener = TcpListener::bind((HOST, 0)).await.map_err(failed)?;
        let url = format!("https://{}", listener.local_addr().map_err(failed)?);
        let keys = Arc::new(Mutex::new(Vec::new()));
        let (own_url, published) = (url.clone(), keys.clone());
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // A node may stop in the middle of a fetch.
                let answer = answer(&tls, stream, &own_url, &published);
                let _ = tokio::time::timeout(REQUEST_TIMEOUT, answer).await;
            }
        });
        let issuer = Issuer { url, ca_pem, keys, server };
        issuer.add_key()?;
        Ok(issuer)
    }

    /// Publishes a new key beside the old ones, and signs with it from now on.
    pub(super) fn add_key(&self) -> Result<(), String> {
        let key = Ed25519KeyPair::generate().map_err(|error| format!("a signing key: {error}"))?;
        self.keys.lock().push(key);
        Ok(())
    }

    /// Returns a JWT that the newest key has signed.
    pub(super) fn sign(&self, subject: &str, expires_at_ms: u64) -> String {
        let keys = self.keys.lock();
        let newest = keys.len() - 1;
        let header = json!({"alg": "EdDSA", "typ": "JWT", "kid": newest.to_string()});
        let exp = expires_at_ms.div_ceil(1_000);
        let claims = json!({"iss": self.url, "aud": AUDIENCE, "sub": subject, "exp": exp});
        let signed = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        format!("{signed}.{}", encode(keys[newest].sign(signed.as_bytes())))
    }
}

impl Drop for Issuer {
    fn drop(&mut self) {
        self.server.abort();
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Creates a CA and a server with a certificate from it. Returns the CA as PEM.
fn acceptor() -> Result<(String, TlsAcceptor), Box<dyn Error>> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "mock issuer CA");
    let ca = CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate()?)?;
    let key = rcgen::KeyPair::generate()?;
    let certificate = CertificateParams::new([HOST.to_owned()])?.signed_by(&key, &ca)?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())?;
    Ok((ca.pem(), TlsAcceptor::from(Arc::new(config))))
}

async fn answer(
    tls: &TlsAcceptor,
    stream: TcpStream,
    url: &str,
    keys: &Mutex<Vec<Ed25519KeyPair>>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = tls.accept(stream).await?;
    let (mut request, mut head) = ((&mut stream).take(HEAD_BYTES_MAX), String::new());
    while !head.ends_with("\r\n\r\n") {
        head.push(char::from(request.read_u8().await?));
    }
    let (status, body) = match head.split(' ').nth(1) {
        Some("/.well-known/openid-configuration") => {
            ("200 OK", json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
        }
        Some("/keys") => ("200 OK", key_set(&keys.lock())),
        _ => ("404 Not Found", json!({})),
    };
    let body = body.to_string();
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

fn key_set(keys: &[Ed25519KeyPair]) -> Value {
    let public = |(id, key): (usize, &Ed25519KeyPair)| {
        let (id, x) = (id.to_string(), encode(key.public_key()));
        json!({"kid": id, "kty": "OKP", "crv": "Ed25519", "x": x})
    };
    json!({"keys": keys.iter().enumerate().map(public).collect::<Vec<_>>()})
}

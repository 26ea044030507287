//! Tests fetching keys from a mock issuer on the loopback interface.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::credentials::provider;
use coracle_proto::v1;
use coracle_server_base::net::RealNet;
use coracle_server_security::jwt::{Login, Verifier, check_issuer, fetch_keys};
use coracle_storage_env::RealExec;
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::{Fs, write_file_atomic};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::jwt_harness::{NOW_MS, Signer, assert_contains, issuer, payload, with};

const DISCOVERY: &str = "/id/.well-known/openid-configuration";
const KEYS: &str = "/keys?tenant=7";
/// Stands for the target of every request that carries the token `right`.
const WITH_TOKEN: &str = "with the token";
/// Header of a response after which the server closes without TLS's `close_notify`.
const ABRUPT: &str = "x-abrupt: 1";

/// Raw HTTP responses by request target.
type Responses = Arc<Mutex<BTreeMap<&'static str, String>>>;

struct MockIssuer {
    /// `https://127.0.0.1:PORT`.
    origin: String,
    issuer: v1::Issuer,
    responses: Responses,
    _server: AbortOnDropHandle<()>,
}

impl MockIssuer {
    /// Starts an issuer with one key, whose certificate is for `host`.
    async fn start(host: &str) -> MockIssuer {
        let ca = authority();
        MockIssuer::serve(acceptor(&ca, host), ca.pem()).await
    }

    async fn serve(acceptor: TlsAcceptor, ca_pem: String) -> MockIssuer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = format!("https://{}", listener.local_addr().unwrap());
        let responses = Responses::default();
        let served = responses.clone();
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                // Several tests make the client hang up.
                let _ = answer(&acceptor, stream, &served).await;
            }
        });
        let issuer = fetched_issuer(format!("{origin}/id"), ca_pem);
        let mock =
            MockIssuer { origin, issuer, responses, _server: AbortOnDropHandle::new(server) };
        mock.set(DISCOVERY, response(200, &mock.configuration().to_string()));
        mock.set_keys(&[Signer::ed25519().jwk("a")]);
        mock
    }

    fn configuration(&self) -> Value {
        json!({"issuer": self.issuer.url, "jwks_uri": format!("{}{KEYS}", self.origin)})
    }

    fn set(&self, target: &'static str, response: String) {
        self.responses.lock().insert(target, response);
    }

    fn set_keys(&self, keys: &[Value]) {
        self.set(KEYS, response(200, &json!({"keys": keys}).to_string()));
    }
}

fn fetched_issuer(url: String, ca_pem: String) -> v1::Issuer {
    v1::Issuer { url, ca_pem, jwks: String::new(), fixed_keys: false, ..issuer(&[]) }
}

fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "mock CA");
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Returns a server whose certificate is valid at [`NOW_MS`], but not today.
fn acceptor(ca: &CertifiedIssuer<'static, KeyPair>, host: &str) -> TlsAcceptor {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2002, 1, 1);
    presenting(params.signed_by(&key, ca).unwrap().der().clone(), &key)
}

fn presenting(certificate: CertificateDer<'static>, key: &KeyPair) -> TlsAcceptor {
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], PrivatePkcs8KeyDer::from(key.serialize_der()).into());
    TlsAcceptor::from(Arc::new(config.unwrap()))
}

async fn answer(tls: &TlsAcceptor, stream: TcpStream, responses: &Responses) -> io::Result<()> {
    let host = format!("host: {}\r\n", stream.local_addr()?);
    stream.set_nodelay(true)?;
    let mut stream = tls.accept(stream).await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(char::from(stream.read_u8().await?));
    }
    assert_contains(&head, &host);
    let has_token = head.contains("authorization: Bearer right\r\n");
    let target = if has_token { WITH_TOKEN } else { head.split(' ').nth(1).unwrap() };
    let found = responses.lock().get(target).cloned().unwrap_or_else(|| response(404, ""));
    stream.write_all(found.as_bytes()).await?;
    if found.contains(ABRUPT) { stream.flush().await } else { stream.shutdown().await }
}

fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} secret\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

async fn fetch_at(now_ms: u64, issuer: &v1::Issuer) -> Result<String, String> {
    fetch_as(None, now_ms, issuer).await
}

async fn fetch_as(
    login: Option<&Login>,
    now_ms: u64,
    issuer: &v1::Issuer,
) -> Result<String, String> {
    fn require_send<T: Send>(future: T) -> T {
        future
    }
    let exec = RealExec::new(Handle::current(), 1);
    let result = require_send(fetch_keys(&RealNet, &exec, now_ms, issuer, login)).await;
    exec.shutdown().await;
    result
}

async fn fetch(issuer: &v1::Issuer) -> Result<String, String> {
    fetch_at(NOW_MS, issuer).await
}

#[tokio::test]
async fn fetched_keys_are_canonical_and_verify_tokens() {
    let mock = MockIssuer::start("127.0.0.1").await;
    let (a, b) = (Signer::p256(), Signer::ed25519());
    mock.set_keys(&[a.jwk("a"), b.jwk("b")]);
    let jwks = fetch(&mock.issuer).await.unwrap();

    mock.set_keys(&[
        with(b.jwk("b"), json!({"use": "sig", "x5c": ["AQ"]})),
        json!({"kty": "oct", "k": "secret"}),
        with(Signer::p256().jwk("c"), json!({"d": "secret"})),
        a.jwk("a"),
        a.jwk("a"),
    ]);
    assert_eq!(fetch(&mock.issuer).await.unwrap(), jwks);

    let stored = v1::Issuer { jwks, ..mock.issuer.clone() };
    assert_eq!(check_issuer(&stored), Ok(()));
    let payload = with(payload(), json!({"iss": stored.url}));
    let verifier = Verifier::new(&[stored]);
    for (key, algorithm, id) in [(a, "ES256", "a"), (b, "EdDSA", "b")] {
        let token = key.sign(&json!({"alg": algorithm, "kid": id}), &payload);
        assert!(verifier.verify(&token, NOW_MS).is_ok());
    }
}

#[tokio::test]
async fn a_body_may_be_chunked_or_end_with_the_connection() {
    let mock = MockIssuer::start("127.0.0.1").await;
    let expected = fetch(&mock.issuer).await.unwrap();
    let chunks = format!("{:x}\r\n{expected}\r\n0\r\n\r\n", expected.len());
    for raw in [
        format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{chunks}"),
        format!("HTTP/1.0 200 OK\r\n\r\n{expected}"),
        format!("HTTP/1.0 200 OK\r\n{ABRUPT}\r\n\r\n{expected}"),
    ] {
        mock.set(KEYS, raw);
        assert_eq!(fetch(&mock.issuer).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn wrong_answers_name_url_and_cause_but_not_the_body() {
    let mock = MockIssuer::start("127.0.0.1").await;
    let good = mock.responses.lock().clone();
    let changed = |changes| response(200, &with(mock.configuration(), changes).to_string());
    let plain = format!("{}{KEYS}", mock.origin.replace("https", "http"));
    let redirect = format!("HTTP/1.1 302 Found\r\nlocation: {}{KEYS}\r\n\r\n", mock.origin);
    let many: Vec<Value> = (0..33).map(|id| Signer::ed25519().jwk(&id.to_string())).collect();
    for (target, raw, cause) in [
        (DISCOVERY, response(401, "secret"), "system:service-account-issuer-discovery"),
        (KEYS, response(403, "secret"), "system:unauthenticated"),
        (DISCOVERY, response(404, "secret"), "HTTP 404"),
        (KEYS, response(503, "secret"), "HTTP 503"),
        (DISCOVERY, redirect, "redirects are not followed"),
        (DISCOVERY, "secret\r\n\r\n".to_owned(), "HTTP failed"),
        (DISCOVERY, String::new(), "HTTP failed"),
        (KEYS, "HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\nsecret".to_owned(), "HTTP failed"),
        (KEYS, format!("HTTP/1.0 200 OK\r\n{ABRUPT}\r\n\r\n{{\"secret\":"), "HTTP failed"),
        (DISCOVERY, response(200, "<html>secret"), "not JSON"),
        (DISCOVERY, changed(json!({"issuer": "secret"})), "is another URL"),
        (DISCOVERY, changed(json!({"issuer": format!("{}/", mock.issuer.url)})), "a final '/'"),
        (DISCOVERY, changed(json!({"jwks_uri": null})), "no \"jwks_uri\""),
        (DISCOVERY, changed(json!({"jwks_uri": plain})), "must start with https://"),
        (KEYS, response(200, &"secret".repeat(50_000)), "exceeds"),
        (KEYS, response(200, r#"{"keys": [{"kty": "secret"}]}"#), "no usable key"),
        (KEYS, response(200, &json!({"keys": many}).to_string()), "33 keys"),
    ] {
        mock.responses.lock().clone_from(&good);
        mock.set(target, raw);
        let error = fetch(&mock.issuer).await.unwrap_err();
        assert_contains(&error, &format!("{}{target}: ", mock.origin));
        assert_contains(&error, cause);
        assert!(!error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn the_certificate_must_be_trusted_current_and_for_the_host() {
    let mock = MockIssuer::start("127.0.0.1").await;
    // Without ca_pem the system's CAs count, and the mock's is not among them.
    for ca_pem in [authority().pem(), String::new()] {
        let error = fetch(&v1::Issuer { ca_pem, ..mock.issuer.clone() }).await.unwrap_err();
        assert_contains(&error, "with --ca");
    }
    assert_contains(&fetch_at(2 * NOW_MS, &mock.issuer).await.unwrap_err(), "expired");
    let misnamed = MockIssuer::start("other.example").await;
    assert_contains(&fetch(&misnamed.issuer).await.unwrap_err(), "not valid for name");
}

#[tokio::test]
async fn a_self_signed_server_may_be_its_own_ca() {
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(2002, 1, 1);
    let own = params.self_signed(&key).unwrap();
    let mock = MockIssuer::serve(presenting(own.der().clone(), &key), own.pem()).await;
    fetch(&mock.issuer).await.unwrap();
    assert_contains(&fetch_at(2 * NOW_MS, &mock.issuer).await.unwrap_err(), "names and dates");
    let other = v1::Issuer { ca_pem: authority().pem(), ..mock.issuer.clone() };
    assert_contains(&fetch(&other).await.unwrap_err(), "with --ca");
}

#[tokio::test]
async fn a_keys_url_replaces_discovery_and_only_one_host_gets_the_token() {
    let mock = MockIssuer::start("127.0.0.1").await;
    let expected = fetch(&mock.issuer).await.unwrap();
    let jwks_url = format!("{}{KEYS}", mock.origin);
    let issuer = v1::Issuer { url: "any".to_owned(), jwks_url, ..mock.issuer.clone() };
    assert_eq!(fetch(&issuer).await.unwrap(), expected);

    mock.set(KEYS, response(401, ""));
    mock.set(WITH_TOKEN, response(200, &expected));
    let (fs, file) = (FaultyFs::new(1), Path::new("/run/token"));
    fs.create_dir_all(Path::new("/run")).unwrap();
    let login = Login { host: "127.0.0.1".to_owned(), file: file.into(), fs: Arc::new(fs.clone()) };
    let missing = fetch_as(Some(&login), NOW_MS, &issuer).await.unwrap_err();
    assert_contains(&missing, "cannot use /run/token");
    write_file_atomic(&fs, file, b"wrong").unwrap();
    assert_contains(&fetch_as(Some(&login), NOW_MS, &issuer).await.unwrap_err(), "401 despite");
    write_file_atomic(&fs, file, b"right\n").unwrap();
    assert_eq!(fetch_as(Some(&login), NOW_MS, &issuer).await.unwrap(), expected);

    let elsewhere = Login { host: "other.example".to_owned(), ..login };
    let refused = fetch_as(Some(&elsewhere), NOW_MS, &issuer).await.unwrap_err();
    assert_contains(&refused, "HTTP 401; set tls.issuer_token");
}

#[tokio::test(start_paused = true)]
async fn a_silent_issuer_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let start = Instant::now();
    let error = fetch(&fetched_issuer(url, authority().pem())).await.unwrap_err();
    assert_contains(&error, "no answer within 5 s");
    assert!(start.elapsed() >= Duration::from_secs(5));
}

//! Fetches an issuer's keys over HTTPS, from a given URL or by OpenID discovery.

use std::error::Error;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::credentials::provider;
use coracle_proto::v1;
use coracle_server_base::net::Net;
use coracle_storage_env::Exec;
use futures_util::future::{Either, select};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

use super::issuer::authorities;
use super::keys::{KeySet, parse_json};
use super::login::Login;
use super::server_trust::ServerTrust;
use super::url::HttpsUrl;

/// Time for a whole fetch, so that a silent issuer is reported while its operator still waits.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response body: ten times a large JWK set with certificate chains. Beyond it
/// the fetch fails.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;

const UNREACHABLE_REMEDY: &str =
    "check the URL and that every node can reach it without a proxy, or use --jwks";

const URL_REMEDY: &str =
    "check that --issuer is exactly the tokens' \"iss\", or use --jwks-url or --jwks";

/// Returns the issuer's usable public keys as a JWK set. Equal sets give equal text.
///
/// Certificates must be valid at `now_ms`. Follows no redirect, and starts no task. An error names
/// URL, cause and remedy, but never quotes a body: the URL could lead to an internal service.
pub async fn fetch_keys(
    net: &dyn Net,
    exec: &dyn Exec,
    now_ms: u64,
    issuer: &v1::Issuer,
    login: Option<&Login>,
) -> Result<String, String> {
    let deadline = Instant::now() + FETCH_TIMEOUT;
    let discovers = issuer.jwks_url.is_empty();
    let url = if discovers {
        HttpsUrl::discovery(&issuer.url)
    } else {
        HttpsUrl::parse(&issuer.jwks_url)
    };
    let mut url = url.map_err(|cause| format!("the issuer's URL {cause}"))?;
    let trust = if issuer.ca_pem.is_empty() {
        system_authorities(exec, deadline).await.map(|roots| ServerTrust::new(roots, Vec::new()))
    } else {
        authorities(&issuer.ca_pem)
    };
    let trust = trust.map_err(|cause| format!("{url}: {cause}"))?;
    let client = HttpsClient { net, exec, tls: connector(trust, now_ms), login, deadline };

    if discovers {
        let configuration = client.get(&url).await?;
        url = keys_url(&configuration, &issuer.url).map_err(|cause| format!("{url}: {cause}"))?;
    }
    let jwks = client.get(&url).await?;
    KeySet::parse(&jwks)
        .and_then(|set| set.canonical())
        .map_err(|cause| format!("{url}: {cause}; correct the issuer's key set, or use --jwks"))
}

/// Checks that an OpenID configuration belongs to `issuer_url`, and returns its `jwks_uri`.
fn keys_url(configuration: &[u8], issuer_url: &str) -> Result<HttpsUrl, String> {
    let document = parse_json(configuration).map_err(|cause| format!("{cause}; {URL_REMEDY}"))?;
    let text = |name: &str| {
        let text = document.get(name).and_then(Value::as_str);
        text.ok_or_else(|| format!("the document has no {name:?}; {URL_REMEDY}"))
    };
    let stated = text("issuer")?;
    if stated != issuer_url {
        let is_close = stated.trim_end_matches('/') == issuer_url.trim_end_matches('/');
        let difference = if is_close { "differs by a final '/'" } else { "is another URL" };
        return Err(format!("the document's \"issuer\" {difference}; {URL_REMEDY}"));
    }
    HttpsUrl::parse(text("jwks_uri")?)
        .map_err(|cause| format!("the document's \"jwks_uri\" {cause}; correct it, or use --jwks"))
}

/// Reads the system's CAs. Doing so for every fetch makes an update count without a restart.
async fn system_authorities(exec: &dyn Exec, deadline: Instant) -> Result<RootCertStore, String> {
    let (sender, receiver) = oneshot::channel();
    exec.blocking(Box::new(move || {
        let mut roots = RootCertStore::empty();
        // One unreadable file must not disable the other CAs.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        // The caller may have timed out.
        let _ = sender.send(roots);
    }));
    match timeout_at(deadline, receiver).await {
        Ok(Ok(roots)) if !roots.is_empty() => Ok(roots),
        Ok(Ok(_)) => Err("the node's system has no CAs; install ca-certificates on every node, \
                          or give the issuer's CA with --ca"
            .to_owned()),
        _ => Err("the node is too busy to read the system's CAs, or stopping; retry".to_owned()),
    }
}

/// The env's time, for checking certificates.
#[derive(Debug)]
struct FixedTime(UnixTime);

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.0)
    }
}

fn connector(trust: ServerTrust, now_ms: u64) -> TlsConnector {
    let now = FixedTime(UnixTime::since_unix_epoch(Duration::from_millis(now_ms)));
    let mut config = ClientConfig::builder_with_details(provider(), Arc::new(now))
        .with_safe_default_protocol_versions()
        .expect("aws-lc supports the default TLS versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    TlsConnector::from(Arc::new(config))
}

/// An HTTP/1.1 client with one connection per request, and one deadline for all of them.
struct HttpsClient<'a> {
    net: &'a dyn Net,
    exec: &'a dyn Exec,
    tls: TlsConnector,
    login: Option<&'a Login>,
    deadline: Instant,
}

impl HttpsClient<'_> {
    /// Returns the body of a response with status 200.
    async fn get(&self, url: &HttpsUrl) -> Result<Vec<u8>, String> {
        let result = timeout_at(self.deadline, self.exchange(url)).await.unwrap_or_else(|_| {
            Err(format!("no answer within {} s; {UNREACHABLE_REMEDY}", FETCH_TIMEOUT.as_secs()))
        });
        result.map_err(|cause| format!("{url}: {cause}"))
    }

    async fn exchange(&self, url: &HttpsUrl) -> Result<Vec<u8>, String> {
        let mut request = Request::get(url.target.as_str())
            .header(header::HOST, url.authority.as_str())
            .header(header::ACCEPT, "application/json, application/jwk-set+json")
            .header(header::USER_AGENT, "coracle")
            .body(Empty::<Bytes>::new())
            .map_err(|error| format!("{error}; {URL_REMEDY}"))?;
        let login = self.login.filter(|login| login.is_for(url));
        if let Some(login) = login {
            let token = login.header(self.exec).await?;
            request.headers_mut().insert(header::AUTHORIZATION, token);
        }
        let stream = self.net.connect(&url.address).await;
        let stream =
            stream.map_err(|error| format!("cannot connect: {error}; {UNREACHABLE_REMEDY}"))?;
        let stream =
            self.tls.connect(url.server_name.clone(), stream).await.map_err(tls_failure)?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(http_failure)?;
        let body = pin!(async move {
            let response = sender.send_request(request).await.map_err(http_failure)?;
            match response.status() {
                StatusCode::OK => read_body(response.into_body()).await,
                status => Err(status_failure(status, login.is_some())),
            }
        });
        // Polling the connection here instead of in a task closes it when the call ends.
        match select(body, connection).await {
            Either::Left((body, _)) => body,
            // The rest of the response, or the connection's error, is already queued.
            Either::Right((_, body)) => body.await,
        }
    }
}

async fn read_body(mut body: Incoming) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = match frame {
            Ok(frame) => frame.into_data().unwrap_or_default(),
            // Some servers end a body by closing without TLS's `close_notify`. A JSON object that
            // was cut off does not parse.
            Err(_) if parse_json(&bytes).is_ok_and(|json| json.is_object()) => break,
            Err(error) => return Err(http_failure(error)),
        };
        if bytes.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err(format!("the response exceeds {RESPONSE_BYTES_MAX} bytes; {URL_REMEDY}"));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

fn status_failure(status: StatusCode, has_token: bool) -> String {
    let status = status.as_u16();
    match status {
        401 | 403 if has_token => format!(
            "HTTP {status} despite tls.issuer_token; check the token's audience and end, and on \
             Kubernetes that it has the role system:service-account-issuer-discovery"
        ),
        401 | 403 => format!(
            "HTTP {status}; set tls.issuer_token on the nodes and give a --jwks-url on \
             tls.issuer_token_host, or on Kubernetes run: kubectl create clusterrolebinding \
             issuer-discovery --clusterrole=system:service-account-issuer-discovery \
             --group=system:unauthenticated, or use --jwks"
        ),
        300..=399 => format!("HTTP {status}, and redirects are not followed; {URL_REMEDY}"),
        429 | 500..=599 => format!("HTTP {status}; check the issuer's health, and retry"),
        _ => format!("HTTP {status}; {URL_REMEDY}"),
    }
}

fn tls_failure(error: io::Error) -> String {
    let remedy = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => "give the CA that signed the server's certificate with --ca",
        // Such as a self-signed certificate that is marked as a CA.
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(_))) => {
            "if the server's certificate is self-signed, give it with --ca"
        }
        Some(rustls::Error::InvalidCertificate(_)) => {
            "check the names and dates of the server's certificate, and the node's clock"
        }
        _ => "check that this port serves HTTPS",
    };
    format!("TLS failed: {error}; {remedy}")
}

fn http_failure(error: hyper::Error) -> String {
    let detail = error.source().map(|source| format!(" ({source})")).unwrap_or_default();
    format!("HTTP failed: {error}{detail}; check that the server speaks HTTP/1.1, and retry")
}

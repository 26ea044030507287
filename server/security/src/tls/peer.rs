//! Shakes hands between nodes, and watches that the other node's certificate stays valid.
//!
//! Both ends must present a node's certificate whose key is not revoked. Callers apply timeouts.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coracle_proto::credentials::Sha256;
use coracle_server_base::net::{Stream, close_after_reply};
use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError};
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::configs::ChainCheck;
use super::defect::Defect;
use super::files::fingerprint;
use super::store::Tls;
use super::trust::ValidChain;

/// Interval for comparing a certificate's end with the wall clock, which can jump.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why there is no TLS connection to another node.
#[derive(Debug)]
pub enum PeerError {
    /// The other end closed the connection before it showed a certificate. A node without
    /// credentials does, because it reads the hello as a frame that is too large.
    NoTls,
    /// Either end refused the other. The text has cause and remedy.
    Refused(String),
    /// The connection failed for another reason.
    Io(io::Error),
}

/// The certificates of a connection between nodes.
#[derive(Clone)]
pub struct PeerSession {
    /// Fingerprint of the chain that this node presented.
    local: Sha256,
    /// Fingerprint of the chain that the other node presented.
    pub remote: Sha256,
    /// When the handshake began.
    pub started_at: Instant,
    remote_chain: Arc<[CertificateDer<'static>]>,
}

/// The other end's chain or its defect, once the handshake has reached it.
type Outcome = Arc<OnceLock<Result<Vec<CertificateDer<'static>>, Defect>>>;

impl Tls {
    /// Shakes hands on a dialled connection. If the other node refuses this one's certificate, the
    /// first read fails; see [`explain_alert`].
    pub async fn connect_peer(
        self: &Arc<Self>,
        stream: Box<dyn Stream>,
    ) -> Result<(Box<dyn Stream>, PeerSession), PeerError> {
        let (started_at, credentials) = (Instant::now(), self.credentials.load_full());
        let (check, outcome) = self.peer_check();
        let connector = TlsConnector::from(credentials.configs.peer_dialler(check));
        let name = credentials.trust.node_name.clone();
        match connector.connect(name, stream).await {
            Ok(stream) => {
                Ok((Box::new(stream), session(&outcome, credentials.fingerprint, started_at)?))
            }
            Err(error) if outcome.get().is_none() && is_closed(&error) => Err(PeerError::NoTls),
            Err(error) => Err(failure(&outcome, error)),
        }
    }

    /// Shakes hands on an accepted connection.
    pub async fn accept_peer(
        self: &Arc<Self>,
        stream: Box<dyn Stream>,
    ) -> Result<(Box<dyn Stream>, PeerSession), PeerError> {
        let (started_at, credentials) = (Instant::now(), self.credentials.load_full());
        let (check, outcome) = self.peer_check();
        let acceptor = TlsAcceptor::from(credentials.configs.peer_port(check));
        match acceptor.accept(stream).into_fallible().await {
            Ok(stream) => {
                Ok((Box::new(stream), session(&outcome, credentials.fingerprint, started_at)?))
            }
            Err((error, stream)) => {
                close_after_reply(stream).await;
                Err(failure(&outcome, error))
            }
        }
    }

    /// Returns whether this node presented the certificate that it has now.
    pub fn is_current(&self, session: &PeerSession) -> bool {
        self.credentials.load().fingerprint == session.local
    }

    /// Waits until the other node's certificate is revoked, expires or loses trust. Returns cause
    /// and remedy.
    pub async fn until_invalid(&self, session: &PeerSession) -> String {
        let mut changes = self.changes.subscribe();
        loop {
            let end_ms = match self.verify_peer(&session.remote_chain) {
                Ok(valid) => valid.expires_at_ms.unwrap_or(u64::MAX),
                Err(defect) => return refusal(&defect),
            };
            while timeout(EXPIRY_CHECK_INTERVAL, changes.changed()).await.is_err() {
                if self.clock.now_ms() > end_ms {
                    break;
                }
            }
        }
    }

    fn verify_peer(&self, chain: &[CertificateDer<'_>]) -> Result<ValidChain, Defect> {
        let valid = self.credentials.load().trust.verify_node(chain, self.clock.now_ms())?;
        if self.is_revoked(&valid.info) {
            return Err(Defect::new(CertificateError::Revoked, &valid.info, "is revoked"));
        }
        Ok(valid)
    }

    /// Returns the check for one handshake, and the place of its outcome. rustls would keep only
    /// the kind of a defect.
    fn peer_check(self: &Arc<Self>) -> (ChainCheck, Outcome) {
        let outcome = Outcome::default();
        let (tls, recorded) = (self.clone(), outcome.clone());
        let check = move |chain: Vec<CertificateDer<'static>>| {
            let result = tls.verify_peer(&chain).map(|_| chain);
            let verdict = result.as_ref().map(|_| ()).map_err(|defect| defect.kind.clone());
            recorded.get_or_init(|| result);
            verdict
        };
        (Box::new(check), outcome)
    }
}

fn session(
    outcome: &Outcome,
    local: Sha256,
    started_at: Instant,
) -> Result<PeerSession, PeerError> {
    let Some(Ok(chain)) = outcome.get() else {
        return Err(PeerError::Refused("the other end presented no certificate".to_owned()));
    };
    let remote_chain = chain.iter().cloned().collect();
    Ok(PeerSession { local, remote: fingerprint(chain), started_at, remote_chain })
}

fn is_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe)
}

fn refusal(defect: &Defect) -> String {
    format!("{defect}. Give that node this cluster's node.pem, made by `coracle cert node HOST…`")
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Explains a failed handshake.
fn failure(outcome: &Outcome, error: io::Error) -> PeerError {
    if let Some(Err(defect)) = outcome.get() {
        return PeerError::Refused(refusal(defect));
    }
    let other = |error: &rustls::Error| {
        format!("the TLS handshake failed: {error}. Only nodes may use listen.peer")
    };
    match explain_alert(&error).or_else(|| tls_error(&error).map(other)) {
        Some(why) => PeerError::Refused(why),
        None => PeerError::Io(error),
    }
}

/// Returns cause and remedy if `error` is the other node's refusal of this node's certificate.
pub fn explain_alert(error: &io::Error) -> Option<String> {
    let rustls::Error::AlertReceived(alert) = tls_error(error)? else { return None };
    let cause = match alert {
        AlertDescription::CertificateExpired => {
            "it has expired or is not valid yet, or the other node's clock is wrong"
        }
        AlertDescription::CertificateRevoked => "it is revoked",
        AlertDescription::UnknownCA => "it is signed by a CA that the other node does not trust",
        AlertDescription::BadCertificate => "it lacks the other node's tls.node_name",
        AlertDescription::UnsupportedCertificate | AlertDescription::CertificateUnknown => {
            "the other node's log has the cause"
        }
        _ => return None,
    };
    Some(format!(
        "the other node refuses this node's certificate: {cause}. Compare the credentials of both \
         with `coracle cert show`"
    ))
}

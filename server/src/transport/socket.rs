//! Opens the byte stream of a connection between nodes, in TLS or plain text.
//!
//! | this node | dials | accepts |
//! |---|---|---|
//! | no credentials | plain text | plain text |
//! | credentials and `listen.insecure` | TLS; plain text if the other end speaks no TLS | both |
//! | credentials | TLS | TLS |

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::{Hello, KnownNode};
use coracle_server_base::net::{Stream, close_after_reply};
use coracle_server_security::tls::{Opening, PeerError, PeerSession, Tls, explain_alert, sniff};
use tokio::time::timeout;

use super::directory::PROTOCOL;
use super::frame::{Activity, FrameWriter, LinkError};
use super::hub::Hub;

/// Connect timeout. A live machine in the same region answers within it.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the TLS handshake, and for both Hellos. Longer than the connect timeout, because the
/// other process may be busy.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// The step before the handshakes, in [`LinkError::Slow`].
pub(crate) const CONNECTING: &str = "connecting";

const SPEAKS_NO_TLS: &str = "the other node closed the connection without speaking TLS. Unless it \
    is stopping, start it with --credentials node.pem, or this node with --insecure while the \
    cluster migrates";
const WANTS_TLS: &str = "the accepting node requires TLS, but the dialling node sent plain text. \
    Start the dialling node with --credentials node.pem";

/// An open stream that has carried no frame yet.
pub(crate) struct Socket {
    pub(crate) stream: Box<dyn Stream>,
    /// The other end's resolved address.
    pub(crate) address: String,
    /// `None` for plain text.
    pub(crate) session: Option<PeerSession>,
}

impl From<PeerError> for LinkError {
    fn from(error: PeerError) -> LinkError {
        match error {
            PeerError::NoTls => LinkError::Refused(SPEAKS_NO_TLS.to_owned()),
            PeerError::Refused(why) => LinkError::Refused(why),
            PeerError::Io(error) => LinkError::Io(error),
        }
    }
}

/// Connects to a resolved address.
pub(crate) async fn open(hub: &Hub, address: &str) -> Result<Socket, LinkError> {
    if let Some(tls) = hub.tls.get() {
        match open_encrypted(hub, tls, address).await? {
            Some(socket) => return Ok(socket),
            None if tls.is_required() => return Err(PeerError::NoTls.into()),
            None => {}
        }
    }
    Ok(Socket { stream: connect(hub, address).await?, address: address.to_owned(), session: None })
}

/// Connects to a resolved address with TLS. Returns `None` if the other end speaks none.
pub(crate) async fn open_encrypted(
    hub: &Hub,
    tls: &Arc<Tls>,
    address: &str,
) -> Result<Option<Socket>, LinkError> {
    let handshake = tls.connect_peer(connect(hub, address).await?);
    match timeout(hub.timing().stretch(HELLO_TIMEOUT, 2), handshake).await {
        Ok(Ok((stream, session))) => {
            Ok(Some(Socket { stream, address: address.to_owned(), session: Some(session) }))
        }
        Ok(Err(PeerError::NoTls)) => Ok(None),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(LinkError::Slow("the TLS handshake")),
    }
}

/// Opens a TCP connection to a resolved address.
pub(crate) async fn connect(hub: &Hub, address: &str) -> Result<Box<dyn Stream>, LinkError> {
    let connected =
        timeout(hub.timing().stretch(CONNECT_TIMEOUT, 1), hub.net.connect(address)).await;
    Ok(connected.map_err(|_| LinkError::Slow(CONNECTING))??)
}

/// Opens an accepted connection. The caller must apply a timeout.
pub(crate) async fn accept(
    hub: &Hub,
    stream: Box<dyn Stream>,
    address: &str,
) -> Result<Socket, LinkError> {
    let address = address.to_owned();
    let Some(tls) = hub.tls.get() else { return Ok(Socket { stream, address, session: None }) };
    match sniff(stream).await? {
        Opening::Tls(stream) => {
            let (stream, session) = tls.accept_peer(stream).await?;
            Ok(Socket { stream, address, session: Some(session) })
        }
        Opening::Plain(stream) if tls.is_required() => {
            refuse_plain_text(stream).await?;
            Err(LinkError::Refused(WANTS_TLS.to_owned()))
        }
        Opening::Plain(stream) => Ok(Socket { stream, address, session: None }),
    }
}

/// Answers with a refusal that every release logs. Parses no frame, and reveals nothing about the
/// node or its cluster.
async fn refuse_plain_text(mut stream: Box<dyn Stream>) -> Result<(), LinkError> {
    let refusal = Hello {
        protocol: PROTOCOL,
        from: Some(KnownNode::default()),
        refused: WANTS_TLS.to_owned(),
        ..Default::default()
    };
    FrameWriter::new(&mut stream).send(&refusal, &Activity::default()).await?;
    close_after_reply(stream).await;
    Ok(())
}

/// Converts a TLS alert to a refusal. The dialler receives it in place of the other node's Hello.
pub(crate) fn explain(error: LinkError) -> LinkError {
    let refusal = match &error {
        LinkError::Io(error) => explain_alert(error),
        _ => None,
    };
    refusal.map_or(error, LinkError::Refused)
}

/// Converts a close that comes after `elapsed` to a timeout, if it is one. The accepting node waits
/// as long as the dialling one, but may have begun sooner.
pub(crate) fn explain_late_close(error: LinkError, elapsed: Duration) -> LinkError {
    let is_close = match &error {
        LinkError::Refused(why) => why == SPEAKS_NO_TLS,
        other => matches!(other, LinkError::Closed | LinkError::Io(_)),
    };
    if is_close && elapsed >= HELLO_TIMEOUT { LinkError::Slow("the handshake") } else { error }
}

/// Waits until the other node's certificate is no longer valid; forever for plain text.
pub(crate) async fn until_invalid(hub: &Hub, session: Option<&PeerSession>) -> LinkError {
    match hub.tls.get().zip(session) {
        Some((tls, session)) => LinkError::Refused(tls.until_invalid(session).await),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prompt_close_shows_that_a_node_lacks_tls() {
        let explained = |why: PeerError, after| explain_late_close(why.into(), after).to_string();
        assert!(explained(PeerError::NoTls, HELLO_TIMEOUT / 2).contains("without speaking TLS"));
        assert_eq!(explained(PeerError::NoTls, HELLO_TIMEOUT), "the handshake timed out");
        let expired = PeerError::Refused("expired".to_owned());
        assert_eq!(explained(expired, HELLO_TIMEOUT), "refused: expired");
    }
}

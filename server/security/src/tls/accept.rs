//! Distinguishes TLS from plain text, and shakes hands on the client and HTTP ports.

use std::io;
use std::time::Duration;

use coracle_server_base::net::{Stream, peek};
use rustls::server::Acceptor;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};

use super::channel::Channel;
use super::store::Tls;

/// First byte of a TLS handshake record. A frame starts with 0 or 1, and HTTP with a letter.
const HANDSHAKE_RECORD: u8 = 0x16;
/// Time for a handshake, after which the connection is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a handshake occupies a slot. One that takes longer is waiting for its client, and
/// continues without a slot, so that slow clients cannot keep others waiting.
const SLOT_TIME_MAX: Duration = Duration::from_millis(50);

/// An accepted connection of known protocol. None of its bytes has been consumed.
pub enum Opening {
    /// Its first byte begins a TLS handshake.
    Tls(Box<dyn Stream>),
    /// It is in plain text.
    Plain(Box<dyn Stream>),
}

/// Waits for the first byte of an accepted connection. The caller must apply a timeout.
pub async fn sniff(stream: Box<dyn Stream>) -> io::Result<Opening> {
    let (first, stream) = peek(stream).await?;
    Ok(if first == HANDSHAKE_RECORD { Opening::Tls(stream) } else { Opening::Plain(stream) })
}

impl Tls {
    /// Opens a connection of the client port, in TLS or plain text. A bad certificate is no error:
    /// the channel carries its cause to the requests.
    pub async fn accept_client(
        &self,
        stream: Box<dyn Stream>,
    ) -> io::Result<(Box<dyn Stream>, Channel)> {
        let accept = async {
            match sniff(stream).await? {
                Opening::Plain(stream) => Ok((stream, Channel::plain())),
                Opening::Tls(stream) => self.client_handshake(stream).await,
            }
        };
        timeout(HANDSHAKE_TIMEOUT, accept).await?
    }

    async fn client_handshake(
        &self,
        stream: Box<dyn Stream>,
    ) -> io::Result<(Box<dyn Stream>, Channel)> {
        // Only a complete hello gets a slot.
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let slot = self.handshakes.acquire().await.expect("the semaphore is never closed");
        let config = self.credentials.load().client_port.clone();
        let mut handshake = hello.into_stream(config);
        let stream = match timeout(SLOT_TIME_MAX, &mut handshake).await {
            Ok(stream) => stream?,
            Err(_) => {
                drop(slot);
                handshake.await?
            }
        };
        let chain = stream.get_ref().1.peer_certificates();
        let channel = Channel::encrypted(chain.map(|chain| self.verify_client(chain)));
        if matches!(channel.certificate(), Some(Ok(verified)) if !self.is_revoked(&verified.info)) {
            channel.mark_authenticated();
        }
        Ok((Box::new(stream), channel))
    }

    /// Opens a connection of the HTTP port, in TLS or plain text. The caller must limit the wait
    /// for the first byte.
    pub async fn accept_http(
        &self,
        stream: Box<dyn Stream>,
    ) -> io::Result<(Box<dyn Stream>, Channel)> {
        match sniff(stream).await? {
            Opening::Plain(stream) => Ok((stream, Channel::plain())),
            Opening::Tls(stream) => {
                let acceptor = TlsAcceptor::from(self.credentials.load().http_port.clone());
                let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
                Ok((Box::new(stream), Channel::encrypted(None)))
            }
        }
    }
}

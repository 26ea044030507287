//! Fetches a page over HTTP, such as a node's `/metrics` or `/readyz`, for tests and tools.

use std::fmt::Display;
use std::io;
use std::pin::pin;

use futures_util::future::{Either, select};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;

use super::{Net, RealNet, Stream};

/// Size limit of a page; a larger one is an error. Metrics take a few dozen kilobytes.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// Sends a `GET` to `address` in plain text, and returns the response of any status. The caller
/// must apply a timeout.
pub async fn http_get(address: impl Display, path: &str) -> io::Result<Response<String>> {
    let address = address.to_string();
    http_get_over(RealNet.connect(&address).await?, &address, path).await
}

/// Does the same as [`http_get`] over an open connection, which may use TLS.
pub async fn http_get_over(
    stream: impl Stream,
    host: &str,
    path: &str,
) -> io::Result<Response<String>> {
    let request = Request::get(path).header(HOST, host).header(CONNECTION, "close");
    let request = request.body(String::new()).map_err(io::Error::other)?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    let response = pin!(async move {
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, PAGE_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        Ok(Response::from_parts(head, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
    });
    // Polling the connection here instead of in a task closes it when the call ends.
    match select(response, connection).await {
        Either::Left((response, _)) => response,
        // The rest of the response, or the connection's error, is already queued.
        Either::Right((_, response)) => response.await,
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests run outside the env")]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Fetches from a server that sends `reply` and closes the connection.
    async fn get(reply: &str) -> io::Result<Response<String>> {
        let (client, mut server) = duplex(1_024);
        let serve = async move {
            server.read_u8().await.unwrap();
            server.write_all(reply.as_bytes()).await.unwrap();
        };
        tokio::join!(http_get_over(client, "n1", "/readyz"), serve).0
    }

    #[tokio::test]
    async fn any_status_is_a_response_and_an_incomplete_one_is_an_error() {
        let page = get("HTTP/1.1 503 Busy\r\ncontent-length: 2\r\n\r\nno").await.unwrap();
        assert_eq!((page.status().as_u16(), page.body().as_str()), (503, "no"));
        for broken in ["", "not HTTP\r\n\r\n", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nno"] {
            assert!(get(broken).await.is_err(), "{broken}");
        }
    }
}

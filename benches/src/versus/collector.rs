//! Accepts the nodes' exports of traces over HTTP, and discards them.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::failure::Failure;

/// A listening collector. Dropping it stops it.
pub(super) struct Collector {
    url: String,
    has_received: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

impl Collector {
    pub(super) async fn start() -> Result<Collector, Failure> {
        let failed = || Failure::of("listen for traces");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed())?;
        let url = format!("http://{}", listener.local_addr().map_err(failed())?);
        let (has_received, mut task) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let received = has_received.clone();
        task.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                if accept(stream).await.is_ok_and(|bytes| bytes > 0) {
                    received.store(true, Ordering::Relaxed);
                }
            }
        });
        Ok(Collector { url, has_received, _task: task })
    }

    /// Returns the variables with which a node traces 1 % of its requests.
    pub(super) fn variables(&self) -> Vec<(String, String)> {
        let variables = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", self.url.as_str()),
            ("OTEL_TRACES_SAMPLER", "traceidratio"),
            ("OTEL_TRACES_SAMPLER_ARG", "0.01"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// Fails unless a node has exported something.
    pub(super) fn check(&self) -> Result<(), Failure> {
        match self.has_received.load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err(Failure::new("no node exported a span: build with the feature otlp")),
        }
    }
}

/// Answers one request, and returns the size of its body.
async fn accept(stream: TcpStream) -> io::Result<u64> {
    let (mut stream, mut line, mut length) = (BufStream::new(stream), String::new(), 0_u64);
    while stream.read_line(&mut line).await? > "\r\n".len() {
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().map_err(io::Error::other)?;
        }
        line.clear();
    }
    let bytes = tokio::io::copy(&mut (&mut stream).take(length), &mut tokio::io::sink()).await?;
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").await?;
    stream.shutdown().await?;
    Ok(bytes)
}

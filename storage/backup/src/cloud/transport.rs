//! Sends the HTTP requests of `object_store`, repeats those that get no answer, and checks listings.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::path::Path;
use tokio::time::{Instant, timeout};

use crate::bucket::BYTES_PER_SECOND_MIN;

/// Silence after which a request is sent again, as when a gateway has dropped its connection. It
/// doubles each time.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Smallest upload whose duration shows the speed of the link, and not only its latency.
const MEASURED_BYTES_MIN: u64 = 256 << 10;

/// An upload shows no progress, so it counts as silent once it is this many times slower than the
/// previous one.
const SLOWDOWN_MAX: u64 = 4;

/// The outermost element of a listing: that of S3 and GCS, and that of Azure.
const LISTINGS: [&str; 2] = ["ListBucketResult", "EnumerationResults"];

/// The elements of a listing's entries, each with the element of its name.
const ENTRIES: [(&str, &str); 4] =
    [("Contents", "Key"), ("CommonPrefixes", "Prefix"), ("Blob", "Name"), ("BlobPrefix", "Name")];

/// The source of a client's connections.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Transport { client, bytes_per_second: BYTES_PER_SECOND_MIN.into() }))
    }
}

#[derive(Debug)]
struct Transport {
    client: HttpClient,
    /// The lowest speed that is expected of an upload. Never 0.
    bytes_per_second: AtomicU64,
}

impl HttpService for Transport {
    /// Returns the first answer to any copy of the request. Earlier copies stay open, so a server
    /// that is only slow still succeeds. The caller's deadline limits their number.
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'b, Result<HttpResponse, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let bytes = request.body().content_length() as u64;
            let upload_ms = bytes * 1_000 / self.bytes_per_second.load(Ordering::Relaxed);
            let mut silence = SILENCE_MAX + Duration::from_millis(upload_ms);
            let mut copies = FuturesUnordered::new();
            loop {
                copies.push(self.send(request.clone()));
                if let Ok(Some(answer)) = timeout(silence, copies.next()).await {
                    return answer;
                }
                // The link may have slowed down, and further copies would take it from the first.
                if bytes >= MEASURED_BYTES_MIN {
                    self.bytes_per_second.store(BYTES_PER_SECOND_MIN, Ordering::Relaxed);
                }
                let slowest = Duration::from_millis(bytes * 1_000 / BYTES_PER_SECOND_MIN);
                silence = slowest.max(silence * 2);
            }
        })
    }
}

impl Transport {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("delimiter="));
        let (bytes, began) = (request.body().content_length() as u64, Instant::now());
        let response = self.client.execute(request).await?;
        if !response.status().is_success() {
            return Ok(response);
        }
        if bytes >= MEASURED_BYTES_MIN {
            let speed = bytes * 1_000 / (began.elapsed().as_millis() as u64).max(1);
            let expected = (speed / SLOWDOWN_MAX).max(BYTES_PER_SECOND_MIN);
            self.bytes_per_second.store(expected, Ordering::Relaxed);
        }
        if !is_listing {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let page = String::from_utf8_lossy(&body.bytes().await?).into_owned();
        // `object_store` would take a gateway's own page for an empty folder.
        if !LISTINGS.iter().any(|element| page.contains(element)) {
            let why = "the answer is not a listing: check the endpoint and any gateway";
            return Err(HttpError::new_boxed(HttpErrorKind::Decode, why.into()));
        }
        Ok(HttpResponse::from_parts(head, ENTRIES.into_iter().fold(page, without_strays).into()))
    }
}

/// Removes the entries of one kind for whose names `object_store` would fail the whole listing.
/// Only other programs write such names.
fn without_strays(page: String, (entry, name): (&str, &str)) -> String {
    let (open, close) = (format!("<{entry}>"), format!("</{entry}>"));
    let (name_open, name_close) = (format!("<{name}>"), format!("</{name}>"));
    let has_stray_name = |entry: &'_ str| -> Option<bool> {
        Some(is_stray(entry.split_once(&name_open)?.1.split_once(&name_close)?.0))
    };
    page.split_inclusive(&close)
        .map(|piece| match piece.split_once(&open) {
            Some((before, entry)) if has_stray_name(entry) == Some(true) => before,
            _ => piece,
        })
        .collect()
}

/// Returns whether a name, as XML writes it, has an empty part, `.`, `..` or a control character.
fn is_stray(name: &str) -> bool {
    let referenced = |rest: &str| {
        let (number, _) = rest.split_once(';')?;
        number.strip_prefix('x').map_or(number.parse(), |hex| u8::from_str_radix(hex, 16)).ok()
    };
    Path::parse(name).is_err()
        || name.split("&#").skip(1).filter_map(referenced).any(|byte| byte.is_ascii_control())
}

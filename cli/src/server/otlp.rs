//! Exports a node's spans to an OpenTelemetry collector, over HTTP or gRPC.
//!
//! `settings` reads the variables, and `message` encodes the spans. Each export opens its own
//! connection and is tried once: spans are not worth a backlog.
//!
//! The few messages are our own, because `opentelemetry-otlp` would add 61,000 lines to the build.

mod message;
mod settings;

use std::time::Duration;

use bytes::Bytes;
use coracle_server::RunningNode;
use coracle_server_base::spans::{SPANS_MAX, Span, SpanQueue};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use settings::{Settings, Variables};

/// Pause after an export, in which the next one's spans gather. The queue holds more than that.
const PAUSE: Duration = Duration::from_millis(250);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Has the node record spans, and exports them. Once `stop` changes, exports those that wait, and
/// then drops it.
pub(super) fn start(
    node: &RunningNode,
    variables: Variables<'_>,
    stop: watch::Receiver<()>,
) -> Result<(), String> {
    let settings = Settings::read(variables)?;
    for remedy in &settings.ignored {
        tracing::warn!("a wrong OpenTelemetry variable is ignored: {remedy}");
    }
    tracing::info!(collector = %settings.address, sampler = ?settings.sampler, "exporting traces");
    tokio::spawn(run(node.trace(settings.sampler), settings, stop));
    Ok(())
}

async fn run(mut queue: SpanQueue, settings: Settings, mut stop: watch::Receiver<()>) {
    let (mut spans, mut was_failing) = (Vec::new(), false);
    while receive(&mut queue, &mut spans, &mut stop).await > 0 {
        let body = message::encode(&settings.resource, &spans);
        let failed = match timeout(settings.timeout, export(&settings, body)).await {
            Ok(sent) => sent.err().map(|error| error.to_string()),
            Err(_) => Some("no answer in time".to_owned()),
        };
        match &failed {
            Some(error) if !was_failing => tracing::warn!(
                collector = %settings.address, %error,
                "cannot export spans, so they are dropped: check the collector and \
                 OTEL_EXPORTER_OTLP_PROTOCOL"
            ),
            None if was_failing => tracing::info!("spans are exported again"),
            _ => {}
        }
        was_failing = failed.is_some();
        if was_failing {
            queue.dropped.inc_by(spans.len() as u64);
        }
        spans.clear();
        if !queue.spans.is_closed() {
            sleep(PAUSE).await;
        }
    }
}

/// Waits for spans, and returns their number. After a stop, returns those left and then 0.
async fn receive(
    queue: &mut SpanQueue,
    spans: &mut Vec<Span>,
    stop: &mut watch::Receiver<()>,
) -> usize {
    tokio::select! {
        biased;
        _ = stop.changed() => queue.spans.close(),
        count = queue.spans.recv_many(spans, SPANS_MAX) => return count,
    }
    queue.spans.recv_many(spans, SPANS_MAX).await
}

async fn export(settings: &Settings, body: Vec<u8>) -> Result<(), Failure> {
    let request = request(settings, body)?;
    let stream = TcpStream::connect(settings.address.as_str()).await?;
    stream.set_nodelay(true)?;
    match &settings.tls {
        Some((connector, name)) => {
            let stream = connector.connect(name.clone(), stream).await?;
            exchange(stream, request, settings.is_grpc).await
        }
        None => exchange(stream, request, settings.is_grpc).await,
    }
}

fn request(settings: &Settings, mut body: Vec<u8>) -> Result<Request<Full<Bytes>>, Failure> {
    if settings.is_grpc {
        body = [&[0][..], &(body.len() as u32).to_be_bytes()[..], &body[..]].concat();
    }
    let mut request = Request::new(Full::new(Bytes::from(body)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = settings.target.clone();
    let headers = request.headers_mut();
    headers.clone_from(&settings.headers);
    if settings.is_grpc {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    } else {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        headers.insert(header::HOST, HeaderValue::from_str(&settings.authority)?);
    }
    Ok(request)
}

/// Sends the request. The connection's task ends once the sender and the response are dropped.
async fn exchange<S>(stream: S, request: Request<Full<Bytes>>, is_grpc: bool) -> Result<(), Failure>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let stream = TokioIo::new(stream);
    if is_grpc {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let response = sender.send_request(request).await?;
        check(response, is_grpc).await
    } else {
        let (mut sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        let response = sender.send_request(request).await?;
        check(response, is_grpc).await
    }
}

async fn check(response: Response<hyper::body::Incoming>, is_grpc: bool) -> Result<(), Failure> {
    let (head, mut body) = response.into_parts();
    if !head.status.is_success() {
        return Err(format!("HTTP {}", head.status).into());
    }
    if !is_grpc {
        return Ok(());
    }
    // A refusal has its status in the headers.
    let mut last = head.headers;
    while let Some(frame) = body.frame().await {
        last = frame?.into_trailers().unwrap_or(last);
    }
    let status = last.get("grpc-status");
    match status.and_then(|status| status.to_str().ok()).unwrap_or("missing") {
        "0" => Ok(()),
        status => Err(format!("gRPC status {status}").into()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coracle_proto::shard_map::NodeId;
    use coracle_proto::trace_context::TraceContext;
    use coracle_server_base::spans::Work;

    use super::*;

    fn span() -> Span {
        let context = TraceContext { trace_id: [1; 16], span_id: [2; 8], sampled: true };
        let work = Work::step("read", None, tokio::time::Instant::now(), Duration::ZERO);
        Span { context, parent: None, node: NodeId(7), work }
    }

    #[test]
    fn the_instance_is_the_node_unless_a_variable_names_another() {
        let name = "service.instance.id";
        let instances = |resource: BTreeMap<String, String>| {
            let encoded = message::encode(&resource, &[span()]);
            let text = String::from_utf8_lossy(&encoded).into_owned();
            // Four bytes of tags and lengths precede the value.
            text.split(name).skip(1).map(|rest| rest[4..6].to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(instances(BTreeMap::new()), ["n7"]);
        assert_eq!(instances([(name.to_owned(), "db".to_owned())].into()), ["db"]);
    }

    #[tokio::test]
    async fn a_stop_hands_over_the_waiting_spans_and_then_ends() {
        let (sink, spans) = tokio::sync::mpsc::channel(SPANS_MAX);
        let mut queue = SpanQueue { spans, dropped: Default::default() };
        sink.try_send(span()).unwrap();
        let (stop, mut stopped) = watch::channel(());
        stop.send_replace(());
        for expected in [1, 0] {
            assert_eq!(receive(&mut queue, &mut Vec::new(), &mut stopped).await, expected);
        }
    }
}

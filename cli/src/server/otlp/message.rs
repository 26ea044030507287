//! Encodes spans as OTLP's `ExportTraceServiceRequest`. The few fields needed are stable since
//! OTLP 1.0, and `coracle-jepsen traces` decodes them with OpenTelemetry's own protos.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use coracle_server_base::spans;
use prost::Message;
use tokio::time::Instant;

const KIND_INTERNAL: i32 = 1;
const KIND_SERVER: i32 = 2;
const STATUS_ERROR: i32 = 2;
const INSTANCE: &str = "service.instance.id";

#[derive(Message)]
struct Export {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<Attribute>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_unix_ns: u64,
    #[prost(fixed64, tag = "8")]
    end_unix_ns: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<Attribute>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

#[derive(Message)]
struct Status {
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Message)]
struct Attribute {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Value>,
}

/// Exactly one field is set.
#[derive(Message)]
struct Value {
    #[prost(string, optional, tag = "1")]
    text: Option<String>,
    #[prost(int64, optional, tag = "3")]
    number: Option<i64>,
}

/// Encodes the spans of the process that `resource` describes.
pub(super) fn encode(resource: &BTreeMap<String, String>, recorded: &[spans::Span]) -> Vec<u8> {
    let now = (Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    let to_span = |span: &spans::Span| {
        let began = now.1.saturating_sub(now.0.saturating_duration_since(span.work.began));
        convert(span, began.as_nanos() as u64)
    };
    let scope = Some(Scope { name: "coracle".to_owned() });
    let scope_spans = vec![ScopeSpans { scope, spans: recorded.iter().map(to_span).collect() }];
    let mut attributes: Vec<_> = resource.iter().map(|(name, value)| text(name, value)).collect();
    // A node has no id yet when it first starts.
    let node = recorded.last().filter(|_| !resource.contains_key(INSTANCE));
    attributes.extend(node.map(|span| text(INSTANCE, &format!("n{}", span.node))));
    let resource = Some(Resource { attributes });
    Export { resource_spans: vec![ResourceSpans { resource, scope_spans }] }.encode_to_vec()
}

fn convert(span: &spans::Span, start_unix_ns: u64) -> Span {
    let work = &span.work;
    let mut attributes = vec![number("coracle.node", span.node.0)];
    attributes.extend(work.shard.map(|shard| number("coracle.shard", shard.0)));
    attributes.extend(work.index.map(|index| number("coracle.index", index)));
    attributes.extend(work.peer.map(|peer| number("coracle.peer", peer.0)));
    if work.is_request {
        attributes
            .extend([text("db.system.name", "coracle"), text("db.operation.name", work.name)]);
    }
    if let Some(reason) = work.failed {
        let names = ["error.type", "db.response.status_code"];
        attributes.extend(names.map(|name| text(name, reason.as_str())));
    }
    Span {
        trace_id: span.context.trace_id.to_vec(),
        span_id: span.context.span_id.to_vec(),
        parent_span_id: span.parent.map(Vec::from).unwrap_or_default(),
        name: if work.is_request { format!("coracle {}", work.name) } else { work.name.to_owned() },
        kind: if work.is_request { KIND_SERVER } else { KIND_INTERNAL },
        start_unix_ns,
        end_unix_ns: start_unix_ns + work.took.as_nanos() as u64,
        attributes,
        status: work.failed.map(|_| Status { code: STATUS_ERROR }),
    }
}

fn text(name: &str, text: &str) -> Attribute {
    let value = Value { text: Some(text.to_owned()), number: None };
    Attribute { name: name.to_owned(), value: Some(value) }
}

fn number(name: &str, number: u64) -> Attribute {
    let value = Value { text: None, number: Some(number as i64) };
    Attribute { name: name.to_owned(), value: Some(value) }
}

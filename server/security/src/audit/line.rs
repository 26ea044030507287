//! Formats audit lines as JSON, with the field names of the Elastic Common Schema (ECS).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub(super) use coracle_proto::utc::rfc3339;
use serde::Serialize;

use super::event::{Entry, Kind};

/// The value of `event.dataset`, by which collectors tell audit lines from other logs.
const DATASET: &str = "coracle.audit";

#[derive(Default, Serialize)]
struct Line<'a> {
    #[serde(rename = "@timestamp")]
    timestamp: String,
    #[serde(rename = "event.dataset")]
    dataset: &'a str,
    #[serde(rename = "event.category")]
    category: [&'a str; 1],
    #[serde(rename = "event.action")]
    action: &'a str,
    #[serde(rename = "event.outcome")]
    outcome: &'a str,
    #[serde(rename = "user.name", skip_serializing_if = "str::is_empty")]
    principal: &'a str,
    #[serde(rename = "source.address", skip_serializing_if = "Option::is_none")]
    source: Option<&'a str>,
    #[serde(rename = "source.port", skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    #[serde(rename = "error.code", skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    message: &'a str,
    #[serde(rename = "coracle.kind")]
    kind: &'a str,
    #[serde(rename = "coracle.node", skip_serializing_if = "Option::is_none")]
    node: Option<u64>,
    #[serde(rename = "coracle.count")]
    count: u64,
    #[serde(rename = "coracle.keyspace", skip_serializing_if = "Option::is_none")]
    keyspace: Option<&'a str>,
    #[serde(rename = "coracle.keys", skip_serializing_if = "Vec::is_empty")]
    keys: Vec<&'a str>,
    #[serde(rename = "coracle.keys_base64", skip_serializing_if = "Vec::is_empty")]
    binary_keys: Vec<String>,
}

impl Line<'_> {
    fn text(&self) -> String {
        serde_json::to_string(self).expect("texts and numbers serialize") + "\n"
    }
}

/// Formats an entry, with its newline.
pub(super) fn of_entry(entry: &Entry, node: Option<u64>) -> String {
    let event = &entry.event;
    let outcome = match (event.is_uncertain, event.error) {
        (true, _) => "unknown",
        (false, Some(_)) => "failure",
        (false, None) => "success",
    };
    let refusal = if event.error == Some("UNAUTHENTICATED") { "authentication" } else { "api" };
    let (kind, category, outcome) = match event.kind {
        Kind::Admin => ("admin", "configuration", outcome),
        Kind::Refusal => ("refusal", refusal, "failure"),
        // The request goes on, so its error is no failure.
        Kind::WouldRefuse => ("would_refuse", refusal, "unknown"),
        Kind::Data => ("data", "database", outcome),
    };
    let mut line = Line {
        timestamp: rfc3339(entry.at_ms),
        dataset: DATASET,
        category: [category],
        action: event.action,
        outcome,
        principal: &event.principal,
        source: event.source.as_deref(),
        port: entry.port,
        error: event.error,
        message: &event.detail,
        kind,
        node,
        count: entry.count,
        keyspace: event.keyspace.as_deref(),
        ..Line::default()
    };
    for key in &event.keys {
        match std::str::from_utf8(key) {
            Ok(text) => line.keys.push(text),
            Err(_) => line.binary_keys.push(STANDARD.encode(key)),
        }
    }
    line.text()
}

/// Formats the line that marks a gap of `count` events, with its newline.
pub(super) fn of_loss(count: u64, at_ms: u64, node: Option<u64>) -> String {
    let line = Line {
        timestamp: rfc3339(at_ms),
        dataset: DATASET,
        category: ["database"],
        action: "audit",
        outcome: "failure",
        message: "audit events were lost: the queue was full, or a write failed",
        kind: "lost",
        node,
        count,
        ..Line::default()
    };
    line.text()
}

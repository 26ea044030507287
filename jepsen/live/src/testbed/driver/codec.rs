//! Encodes requests as the lines that a driver reads, and decodes the lines that it writes.
//!
//! Each line is one JSON object. Bytes are base64, and versions are decimal strings, because
//! JavaScript's numbers cannot hold them. An option that is not set is left out, so that the driver
//! uses its client's default.
//!
//! ```text
//! {"id":7,"call":"put","key":"bG9jaw==","value":"bWU=","if_version":"112589990684262400"}
//! {"id":7,"ok":{"write":{"applied":false,"version":null,"mark":null,"current":null}}}
//! {"id":8,"error":{"kind":"TimedOut","outcome":"unknown","message":"…","attempts":2}}
//! ```
//!
//! A request with `"stream":N` asks for the next item of that stream, and opens it if it is new.
//! The answer after the last item is `"done"`. `{"call":"drop","stream":N}` has no answer.
//!
//! The cases of the rules write their requests as JSON, and also have these calls. Python serves
//! them only with asyncio. The answer is `"done"` unless the table has another.
//!
//! | Call | Effect |
//! |---|---|
//! | `open` | Connects a further client with `settings`. Requests name it by `"client":N`. |
//! | `close` | Closes that client. |
//! | `transact` | Reads the `keys` one by one, and commits the puts and checks in `operations`. |
//! | `lock` | Waits for the lock `key` with `ttl_ms`. Requests name it by `"lock":N`. |
//! | `is_held` | Answers `{"held":true}` or `{"held":false}`. |
//! | `release` | Releases that lock. |
//! | `watch` | Streams `{"change":KEY}` and `{"resolved":VERSION}` for a `prefix`. |
//! | `push` | Adds `body` to `queue`; only in a batch. |
//!
//! With a `key`, a transaction's closure ends by starting a read of it, and returns half a second
//! later without its result. The settings are `seeds`, `address_map`, `credentials`, `token_file`
//! and `timeout_ms`.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_client::testing::conformance::{
    Answer, BatchResult, Condition, Failure, Method, Operation, Request, WriteResult,
};
use coracle_client::{
    Consistency, DeleteProgress, DeletedRange, Entry, KeyValue, OperationOutcome, Outcome, Page,
    Version,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// Encodes call `id`, which asks for the next item of `stream` if that is set.
pub(super) fn encode(id: u64, stream: Option<u64>, request: &Request) -> String {
    let mut line = operation(&request.operation);
    line.set("id", Some(id));
    line.set("stream", stream);
    line.set("keyspace", request.keyspace.as_deref());
    line.set("timeout_ms", request.timeout.map(millis));
    match request.operation.method {
        Method::Get => read_options(&mut line, request),
        Method::MultiGet => {
            line.set("keys", Some(request.keys.iter().map(to_base64).collect::<Vec<_>>()));
            read_options(&mut line, request);
        }
        Method::Batch => {
            let operations = request.operations.iter().map(|each| operation(each).0);
            line.set("operations", Some(operations.collect::<Vec<_>>()));
        }
        Method::Scan | Method::DeleteRange => range_options(&mut line, request),
        _ => {}
    }
    Value::Object(line.0).to_string()
}

/// Encodes the end of a stream.
pub(super) fn encode_drop(stream: u64) -> String {
    json!({ "call": "drop", "stream": stream }).to_string()
}

/// Decodes the number of a call and its result.
pub(super) fn decode(line: &str) -> Result<(u64, Result<Answer, Failure>), String> {
    decode_as::<LineAnswer>(line).map(|(id, result)| (id, result.map(Answer::from)))
}

/// Decodes the number of a call and its result, whose answer has the type `T`.
pub(super) fn decode_as<T: DeserializeOwned>(
    line: &str,
) -> Result<(u64, Result<T, Failure>), String> {
    let malformed = |why: String| format!("{why} in the line {line:.200}");
    match serde_json::from_str(line).map_err(|error| malformed(error.to_string()))? {
        Line { id, ok: Some(answer), error: None } => Ok((id, Ok(answer))),
        Line { id, ok: None, error: Some(error) } => Ok((id, Err(error.into()))),
        _ => Err(malformed("expected either ok or error".to_owned())),
    }
}

#[derive(Default)]
struct Fields(Map<String, Value>);

impl Fields {
    fn set(&mut self, name: &str, value: Option<impl Into<Value>>) {
        self.0.extend(value.map(|value| (name.to_owned(), value.into())));
    }

    fn flag(&mut self, name: &str, is_set: bool) {
        self.set(name, is_set.then_some(true));
    }
}

fn operation(operation: &Operation) -> Fields {
    let Operation { method, key, value, by, condition, ttl, keep_ttl } = operation;
    let (call, has_key) = match method {
        Method::Get => ("get", true),
        Method::Put => ("put", true),
        Method::Delete => ("delete", true),
        Method::Increment => ("increment", true),
        Method::Check => ("check", true),
        Method::MultiGet => ("multi_get", false),
        Method::Batch => ("batch", false),
        Method::Scan => ("scan", false),
        Method::DeleteRange => ("delete_range", false),
        Method::SessionMark => ("session_mark", false),
        Method::TakeIn => ("take_in", false),
    };
    let mut fields = Fields::default();
    fields.set("call", Some(call));
    fields.set("key", has_key.then(|| to_base64(key)));
    fields.set("value", matches!(method, Method::Put | Method::TakeIn).then(|| to_base64(value)));
    fields.set("ttl_ms", ttl.map(millis));
    if *method == Method::Increment {
        fields.set("by", Some(*by));
        // In Python and Node.js an increment keeps the TTL by default.
        fields.set("keep_ttl", (!keep_ttl && ttl.is_none()).then_some(false));
    }
    match condition {
        None => {}
        Some(Condition::Absent) => fields.flag("if_absent", true),
        Some(Condition::Version(version)) => fields.set("if_version", Some(version.to_string())),
        Some(Condition::Value(value)) => fields.set("if_value", Some(to_base64(value))),
    }
    fields
}

fn read_options(line: &mut Fields, request: &Request) {
    match request.consistency {
        None => {}
        Some(Consistency::Linearizable) => line.set("consistency", Some("linearizable")),
        Some(Consistency::Session) => line.set("consistency", Some("session")),
        Some(Consistency::Any) => line.set("consistency", Some("any")),
        Some(Consistency::Bounded(bound)) => line.set("max_staleness_ms", Some(millis(bound))),
    }
    line.flag("any_replica", request.any_replica);
    line.set("at", request.at.map(|version| version.to_string()));
    line.set("after_write", request.after_write.as_deref());
}

fn range_options(line: &mut Fields, request: &Request) {
    line.set("start", (!request.start.is_empty()).then(|| to_base64(&request.start)));
    line.set("end", request.end.as_ref().map(to_base64));
    line.set("prefix", request.prefix.as_ref().map(to_base64));
    line.set("resume", request.resume.as_ref().filter(|token| !token.is_empty()).map(to_base64));
    line.set("at", request.at.map(|version| version.to_string()));
    line.set("limit", request.limit);
    line.set("step_keys", request.step_keys);
    line.flag("reverse", request.reverse);
    line.flag("keys_only", request.keys_only);
    line.flag("atomic", request.atomic);
}

fn to_base64(bytes: &Bytes) -> String {
    STANDARD.encode(bytes)
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

#[derive(Deserialize)]
struct Line<T> {
    id: u64,
    ok: Option<T>,
    error: Option<LineError>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum LineAnswer {
    Read(Option<LineEntry>),
    Entries(Vec<Option<LineEntry>>),
    Write {
        applied: bool,
        version: Option<Decimal>,
        mark: Option<String>,
        current: Option<LineEntry>,
    },
    Counter(i64),
    Batch {
        applied: bool,
        version: Option<Decimal>,
        mark: Option<String>,
        results: Vec<LineResult>,
    },
    Pairs(Vec<(Base64, LineEntry)>),
    Page {
        pairs: Vec<(Base64, LineEntry)>,
        version: Decimal,
        resume: Base64,
        is_last: bool,
    },
    Deleted {
        deleted: u64,
        version: Option<Decimal>,
    },
    Progress {
        deleted: u64,
        version: Option<Decimal>,
        resume: Base64,
        done: bool,
    },
    SessionMark(Base64),
    Done,
}

#[derive(Deserialize)]
struct LineEntry {
    value: Base64,
    version: Decimal,
    expires_at_ms: Option<u64>,
}

#[derive(Deserialize)]
struct LineResult {
    condition_failed: bool,
    current: Option<LineEntry>,
    counter: Option<i64>,
}

#[derive(Deserialize)]
struct LineError {
    kind: String,
    outcome: LineOutcome,
    message: String,
    reason: Option<String>,
    limit: Option<String>,
    attempts: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum LineOutcome {
    NotApplied,
    Applied,
    Unknown,
}

/// Bytes that a line has as base64.
#[derive(Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Base64(pub(super) Bytes);

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Decimal(Version);

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Base64, Self::Error> {
        Ok(Base64(STANDARD.decode(text)?.into()))
    }
}

impl TryFrom<String> for Decimal {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Decimal, Self::Error> {
        Ok(Decimal(Version(text.parse()?)))
    }
}

impl From<LineAnswer> for Answer {
    fn from(answer: LineAnswer) -> Answer {
        let or_zero = |version: Option<Decimal>| version.map_or(Version(0), |version| version.0);
        match answer {
            LineAnswer::Read(entry) => Answer::Read(entry.map(Entry::from), None),
            LineAnswer::Entries(all) => {
                Answer::Entries(all.into_iter().map(|entry| entry.map(Entry::from)).collect())
            }
            LineAnswer::Write { applied, version, mark, current } => {
                let (version, current) = (or_zero(version), current.map(Entry::from));
                Answer::Write(WriteResult { applied, version, mark, current, served: None })
            }
            LineAnswer::Counter(value) => Answer::Counter(value),
            LineAnswer::Batch { applied, version, mark, results } => Answer::Batch(BatchResult {
                applied: applied.then_some(or_zero(version)),
                mark,
                results: results.into_iter().map(OperationOutcome::from).collect(),
            }),
            LineAnswer::Pairs(pairs) => Answer::Pairs(pairs.into_iter().map(pair).collect()),
            LineAnswer::Page { pairs, version, resume, is_last } => Answer::Page(Page {
                entries: pairs.into_iter().map(pair).collect(),
                version: version.0,
                resume_token: resume.0,
                is_last,
            }),
            LineAnswer::Deleted { deleted, version } => {
                Answer::Deleted(DeletedRange { deleted, version: or_zero(version), served: None })
            }
            LineAnswer::Progress { deleted, version, resume, done } => {
                let (version, resume_token, served) = (or_zero(version), resume.0, None);
                Answer::Progress(DeleteProgress { deleted, version, served, resume_token, done })
            }
            LineAnswer::SessionMark(mark) => Answer::SessionMark(mark.0),
            LineAnswer::Done => Answer::Done,
        }
    }
}

impl From<LineEntry> for Entry {
    fn from(LineEntry { value, version, expires_at_ms }: LineEntry) -> Entry {
        Entry { value: value.0, version: version.0, expires_at_ms }
    }
}

impl From<LineResult> for OperationOutcome {
    fn from(result: LineResult) -> OperationOutcome {
        OperationOutcome {
            condition_failed: result.condition_failed,
            current: result.current.map(Entry::from),
            counter: result.counter.unwrap_or(0),
            ..OperationOutcome::default()
        }
    }
}

impl From<LineError> for Failure {
    fn from(LineError { kind, outcome, message, reason, limit, attempts }: LineError) -> Failure {
        let outcome = match outcome {
            LineOutcome::NotApplied => Outcome::NotApplied,
            LineOutcome::Applied => Outcome::Applied,
            LineOutcome::Unknown => Outcome::Unknown,
        };
        Failure { kind, outcome, message, reason, limit, attempts }
    }
}

fn pair((key, entry): (Base64, LineEntry)) -> KeyValue {
    let Entry { value, version, expires_at_ms } = entry.into();
    KeyValue { key: key.0, value, version, expires_at_ms }
}

#[cfg(test)]
mod tests {
    use coracle_client::ErrorKind;

    use super::*;

    fn encoded(request: &Request) -> Value {
        serde_json::from_str(&encode(7, None, request)).unwrap()
    }

    #[test]
    fn a_write_has_only_its_own_options_and_a_version_as_text() {
        let condition = Some(Condition::Version(Version(u64::MAX)));
        let operation = Operation { condition, ..Operation::put("lock", "") };
        let consistency = Some(Consistency::Session);
        assert_eq!(
            encoded(&Request { operation, consistency, ..Request::default() }),
            json!({ "id": 7, "call": "put", "key": "bG9jaw==", "value": "",
                "if_version": "18446744073709551615" })
        );
    }

    #[test]
    fn only_an_increment_that_clears_the_ttl_says_so() {
        let plain = Operation::increment("n", -2);
        let operations = vec![
            plain.clone(),
            Operation { keep_ttl: true, ..plain.clone() },
            Operation { ttl: Some(Duration::from_secs(1)), ..plain },
        ];
        let operation = Operation { method: Method::Batch, ..Operation::default() };
        assert_eq!(
            encoded(&Request { operation, operations, ..Request::default() })["operations"],
            json!([
                { "call": "increment", "key": "bg==", "by": -2, "keep_ttl": false },
                { "call": "increment", "key": "bg==", "by": -2 },
                { "call": "increment", "key": "bg==", "by": -2, "ttl_ms": 1000 },
            ])
        );
    }

    #[test]
    fn answers_keep_binary_values_and_large_versions() {
        let entry = r#"{"value":"/wA=","version":"18446744073709551615","expires_at_ms":5}"#;
        let line = format!(r#"{{"id":3,"ok":{{"read":{entry}}}}}"#);
        let Ok((3, Ok(Answer::Read(Some(entry), None)))) = decode(&line) else { panic!("{line}") };
        assert_eq!(&entry.value[..], [255, 0]);
        assert_eq!((entry.version, entry.expires_at_ms), (Version(u64::MAX), Some(5)));
        let absent = decode(r#"{"id":4,"ok":{"read":null}}"#);
        assert!(matches!(absent, Ok((4, Ok(Answer::Read(None, None))))));
        assert!(matches!(decode(r#"{"id":5,"ok":"done"}"#), Ok((5, Ok(Answer::Done)))));
    }

    #[test]
    fn an_error_keeps_its_kind_and_outcome() {
        let error = r#"{"kind":"TimedOut","outcome":"unknown","message":"late","attempts":2}"#;
        let (_, result) = decode(&format!(r#"{{"id":1,"error":{error}}}"#)).unwrap();
        let failure = result.unwrap_err();
        assert!(failure.is(ErrorKind::TimedOut));
        assert_eq!((failure.outcome, failure.attempts), (Outcome::Unknown, 2));
    }

    #[test]
    fn malformed_lines_are_refused() {
        for line in [
            "Traceback",
            r#"{"id":1}"#,
            r#"{"id":1,"ok":{"read":{"value":"","version":5}}}"#,
            r#"{"id":1,"ok":{"session_mark":"no base64"}}"#,
            r#"{"id":1,"error":{"kind":"TimedOut","outcome":"maybe","message":"","attempts":1}}"#,
        ] {
            assert!(decode(line).unwrap_err().contains(line), "{line}");
        }
    }
}

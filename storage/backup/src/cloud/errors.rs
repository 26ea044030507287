//! Turns the errors of `object_store` into short causes and what the caller must do.
//!
//! `object_store` gives only text for a redirect, for the source of credentials and for a part of an
//! Azure batch. The tests against mock servers fail if that text changes.

use std::error::Error as StdError;
use std::iter::successors;

use object_store::RetryError;

use super::settings::Variables;
use crate::error::Error;

/// Length of a cause that a server wrote. The rest is cut, since causes go into job records.
const CAUSE_CHARS_MAX: usize = 240;

pub(super) const NO_BUCKET: &str =
    "the bucket does not exist: create it, or check its name and the endpoint";

const ARCHIVED: &str = "(it is archived: bring it back to an online storage class first)";

const NOT_THE_STORE: &str =
    "(the answer is not the store's own: check the endpoint and any gateway)";

/// Codes with which a store says that it lacks an object. A gateway without a route answers 404
/// too, so the status proves nothing.
const MISSING_CODES: [&str; 2] = ["NoSuchKey", "BlobNotFound"];

/// Codes of refusals that a retry may overcome, besides those with `Throttl`. The last three come
/// with status 409, which Azure also gives for what lasts: archived and immutable objects.
const TRANSIENT_CODES: [&str; 13] = [
    "SlowDown",
    "RequestLimitExceeded",
    "BandwidthLimitExceeded",
    "TooManyRequestsException",
    "PriorRequestNotComplete",
    "IDPCommunicationError",
    "RequestTimeoutException",
    "RequestTimeout",
    "IncompleteBody",
    "BadDigest",
    "OperationAborted",
    "ConditionalRequestConflict",
    "Conflict",
];

/// Parts of the addresses at which the three clouds' instances get their credentials.
const METADATA_PATHS: [&str; 3] = ["/latest/api/token", "/computeMetadata/", "/metadata/identity/"];

/// Classifies the failure of a call about `object`.
pub(super) fn classify(
    object: String,
    error: &object_store::Error,
    variables: &Variables,
) -> Error {
    let text = variables.redact(&error.to_string());
    let hint = variables.profile_hint(&object).map(|hint| format!("; {hint}")).unwrap_or_default();
    if METADATA_PATHS.iter().any(|path| text.contains(path)) {
        let why = "no credentials: the environment has none, and the instance metadata service \
                   gave none";
        return Error::Unavailable { object, why: format!("{why}{hint}") };
    }
    if text.contains("redirect without LOCATION") {
        let why = "the bucket is in another region: set AWS_REGION".to_owned();
        return Error::Denied { object, why };
    }
    let response = causes(error).find_map(|cause| cause.downcast_ref::<RetryError>());
    let body = variables.redact(response.and_then(RetryError::body).unwrap_or_default());
    let code = element(&body, "Code");
    // The answer to an Azure delete has no code.
    if matches!(code, Some("NoSuchBucket" | "ContainerNotFound"))
        || text.contains("container does not exist")
    {
        return Error::Denied { object, why: NO_BUCKET.to_owned() };
    }
    let in_batch = batch_status(&text).filter(|_| response.is_none());
    if code.is_some_and(|code| MISSING_CODES.contains(&code)) || in_batch == Some(404) {
        return Error::Missing { object };
    }
    let Some(status) = response.and_then(RetryError::status).map(u16::from).or(in_batch) else {
        // Outer errors repeat the address. The innermost says, for example, "Connection refused".
        let cause = causes(error).last().map(ToString::to_string).unwrap_or_default();
        return Error::Unavailable { object, why: shorten(&variables.redact(&cause)) };
    };
    // The body's other elements can repeat the request's credentials.
    let message = element(&body, "Message").or_else(|| batch_reason(&text));
    let details = [code, message].into_iter().flatten();
    let why = shorten(&details.fold(label(status), |why, more| why + ": " + more));
    let why = if status == 403 { format!("{why}{hint}") } else { why };
    let why = match code {
        Some("BlobArchived" | "InvalidObjectState") => format!("{why} {ARCHIVED}"),
        None if status == 404 => format!("{why} {NOT_THE_STORE}"),
        _ => why,
    };
    let is_transient = matches!(status, 404 | 408 | 429 | 500 | 502..)
        || code.is_some_and(|code| TRANSIENT_CODES.contains(&code) || code.contains("Throttl"));
    if is_transient { Error::Unavailable { object, why } } else { Error::Denied { object, why } }
}

/// Returns whether the server refused the form of a request.
pub(super) fn is_bad_request(error: &Error) -> bool {
    matches!(error, Error::Denied { why, .. } if why.starts_with(&label(400)))
}

/// Returns the start of the cause of a response with this status.
fn label(status: u16) -> String {
    format!("HTTP {status}")
}

/// Finds the HTTP status of a part of an Azure batch.
fn batch_status(text: &str) -> Option<u16> {
    let (_, rest) = text.split_once("(code: ")?;
    rest.get(..3)?.parse().ok()
}

/// Finds the reason for which a part of an Azure batch failed.
fn batch_reason(text: &str) -> Option<&str> {
    let (before, _) = text.split_once(" (code: ")?;
    Some(before.rsplit_once(": ")?.1)
}

/// Returns the first line of an XML element's text.
fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    rest.split(['<', '\n']).next().filter(|line| !line.is_empty())
}

/// Returns an error and its sources, from the outside in.
fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    successors(Some(error as &dyn StdError), |&cause| cause.source())
}

fn shorten(cause: &str) -> String {
    cause.chars().filter(|char| !char.is_control()).take(CAUSE_CHARS_MAX).collect()
}

//! Defines the JSON answers of the routes, and the status of each kind of failure.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use coracle_cli_base::args::Format;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use serde::Serialize;
use serde_json::json;

/// A JSON answer, which several requests can share.
#[derive(Clone)]
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) body: Bytes,
}

impl Reply {
    /// Creates a document as `-o json` prints it.
    pub(crate) fn document(kind: &str, content: &impl Serialize) -> Reply {
        let output = Output::capturing(Format::Json);
        let result = output.document(kind, content);
        Reply::printed(result, &output)
    }

    /// Takes what a command has printed. One that finds a problem fails after a whole document.
    pub(crate) fn printed(result: Result<(), Failure>, output: &Output) -> Reply {
        let body = Bytes::from(output.take_captured());
        match result {
            Err(failure) if failure.exit != Exit::Unhealthy || body.is_empty() => {
                Reply::failure(&failure)
            }
            _ => Reply { status: StatusCode::OK, body },
        }
    }

    pub(crate) fn failure(failure: &Failure) -> Reply {
        let status = match failure.exit {
            Exit::Usage => StatusCode::BAD_REQUEST,
            Exit::Denied => StatusCode::FORBIDDEN,
            Exit::NotFound => StatusCode::NOT_FOUND,
            Exit::Precondition => StatusCode::CONFLICT,
            Exit::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            Exit::Unreachable | Exit::Unhealthy => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let body = json!({"kind": "Failure", "what": failure.what, "next": failure.next});
        Reply { status, body: format!("{body}\n").into() }
    }

    /// Creates a failure that no command has an exit code for.
    pub(crate) fn refusal(status: StatusCode, what: &str) -> Reply {
        Reply { status, ..Reply::failure(&Failure::failed(what)) }
    }

    pub(crate) fn into_response(self) -> Response {
        response(self.status, "application/json", Body::from(self.body))
    }
}

pub(crate) fn response(status: StatusCode, content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

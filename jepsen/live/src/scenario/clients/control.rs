//! Breaks a client on purpose, for the negative control: it reads from any replica whatever the
//! caller asks for, and repeats increments whose outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::testing::conformance::{Answer, Failure, Method, Request, Subject};
use coracle_client::{Consistency, ErrorKind};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

/// Timeout of an increment; it expires before the client itself retries after a lost answer.
const INCREMENT_TIMEOUT: Duration = Duration::from_millis(300);

/// A subject with both defects.
pub(super) struct Defective(pub(super) Arc<dyn Subject>);

impl Subject for Defective {
    fn call(&self, mut request: Request) -> BoxFuture<'static, Result<Answer, Failure>> {
        let subject = self.0.clone();
        match request.operation.method {
            Method::Get if request.at.is_none() => {
                (request.consistency, request.after_write) = (Some(Consistency::Any), None);
                request.any_replica = false;
                subject.call(request)
            }
            Method::Increment => Box::pin(async move {
                request.timeout = Some(INCREMENT_TIMEOUT);
                loop {
                    match subject.call(request.clone()).await {
                        Err(failure) if failure.is(ErrorKind::TimedOut) => {}
                        result => return result,
                    }
                }
            }),
            _ => subject.call(request),
        }
    }

    fn stream(&self, request: Request) -> BoxStream<'static, Result<Answer, Failure>> {
        self.0.stream(request)
    }
}

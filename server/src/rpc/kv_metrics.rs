//! Counts and times the requests of the key-value service, by method and consistency.

use std::ops::Deref;
use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::queue_request::Kind;
use coracle_server_base::metrics::{Consistency, Method, Metrics};
use tokio::time::Instant;

/// Metric handles per method.
pub(super) struct KvMetrics {
    get: Arc<Method>,
    batch_get: Arc<Method>,
    put: Arc<Method>,
    delete: Arc<Method>,
    write: Arc<Method>,
    commit: Arc<Method>,
    pub(super) delete_range: Arc<Method>,
    pub(super) scan: Arc<Method>,
    take: Arc<Method>,
    extend: Arc<Method>,
    finish: Arc<Method>,
    fail: Arc<Method>,
}

impl KvMetrics {
    pub(super) fn new(metrics: &Metrics) -> KvMetrics {
        let method = |name| Arc::new(metrics.method(name));
        KvMetrics {
            get: method("Get"),
            batch_get: method("BatchGet"),
            put: method("Put"),
            delete: method("Delete"),
            write: method("Write"),
            commit: method("Commit"),
            delete_range: method("DeleteRange"),
            scan: method("Scan"),
            take: method("Take"),
            extend: method("Extend"),
            finish: method("Finish"),
            fail: method("Fail"),
        }
    }

    /// Returns the handles of a unary call on keys, and the consistency that it has by default.
    pub(super) fn of_path(&self, path: &str) -> Option<(&Method, Consistency)> {
        Some(match path.strip_prefix("/coracle.v1.KvService/")? {
            "Get" => (&self.get, Consistency::Linearizable),
            "BatchGet" => (&self.batch_get, Consistency::Linearizable),
            "Put" => (&self.put, Consistency::None),
            "Delete" => (&self.delete, Consistency::None),
            "Write" => (&self.write, Consistency::None),
            "Commit" => (&self.commit, Consistency::None),
            _ => return None,
        })
    }

    /// Starts measuring an operation, under its unary method's name.
    pub(super) fn start_timer(&self, operation: &Operation, now: Instant) -> RequestTimer<&Method> {
        let method = match operation {
            Operation::Get(_) => &self.get,
            Operation::BatchGet(_) => &self.batch_get,
            Operation::Put(_) => &self.put,
            Operation::Delete(_) => &self.delete,
            Operation::Write(_) | Operation::ImportArc(_) => &self.write,
            Operation::Commit(_) | Operation::Step(_) => &self.commit,
            Operation::DeleteRange(_) => &self.delete_range,
            Operation::Scan(_) | Operation::FixVersion(_) | Operation::PinVersion(_) => &self.scan,
            Operation::Queue(request) => match request.kind {
                Some(Kind::Extend(_)) => &self.extend,
                Some(Kind::Finish(_)) => &self.finish,
                Some(Kind::Fail(_)) => &self.fail,
                _ => &self.take,
            },
        };
        RequestTimer::begin(&**method, consistency_of(operation), now)
    }
}

/// Metrics guard for one request. Dropping it unfinished records a cancellation.
pub(super) struct RequestTimer<M: Deref<Target = Method> = Arc<Method>> {
    method: M,
    consistency: Consistency,
    began: Instant,
    ended: bool,
}

impl<M: Deref<Target = Method>> RequestTimer<M> {
    pub(super) fn begin(method: M, consistency: Consistency, began: Instant) -> RequestTimer<M> {
        method.in_flight().inc();
        RequestTimer { method, consistency, began, ended: false }
    }

    pub(super) fn end<T>(self, result: Result<T, Fault>) -> Result<T, Fault> {
        self.end_at(Instant::now(), result.as_ref().err());
        result
    }

    pub(super) fn end_at(mut self, now: Instant, fault: Option<&Fault>) {
        self.ended = true;
        match fault {
            None => self.method.succeed(self.consistency, now - self.began),
            Some(fault) => self.method.fail(fault.sent_as(), self.consistency, now - self.began),
        }
    }
}

impl<M: Deref<Target = Method>> Drop for RequestTimer<M> {
    fn drop(&mut self) {
        self.method.in_flight().dec();
        if !self.ended {
            self.method.cancel(self.consistency, self.began.elapsed());
        }
    }
}

fn consistency_of(operation: &Operation) -> Consistency {
    match operation {
        Operation::Get(request) => read_consistency(request.read.as_ref()),
        Operation::BatchGet(request) => read_consistency(request.read.as_ref()),
        Operation::Scan(request) => read_consistency(request.read.as_ref()),
        _ => Consistency::None,
    }
}

pub(super) fn read_consistency(read: Option<&v1::ReadOptions>) -> Consistency {
    match read.map(v1::ReadOptions::consistency) {
        Some(v1::Consistency::Session) => Consistency::Session,
        Some(v1::Consistency::Bounded) => Consistency::Bounded,
        Some(v1::Consistency::Any) => Consistency::Any,
        _ => Consistency::Linearizable,
    }
}

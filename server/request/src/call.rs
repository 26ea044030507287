//! Describes a request to every layer: its operation, its context, and its response or error.

pub mod context;
pub mod fields;
pub mod request_ids;
pub mod growth;
pub mod response;
pub mod error;
pub(crate) mod trace;

use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use prost::Message;

use context::RequestContext;

/// One operation of a run.
pub struct Call {
    /// The number under which its result returns.
    pub index: usize,
    /// What its caller asks for.
    pub operation: Operation,
    /// The size of its request.
    pub bytes: u64,
    /// Its deadline, origin and routing options.
    pub ctx: RequestContext,
}

/// The index of a [`Call`], and its result.
pub type CallResult = (usize, Result<Answer, Fault>);

/// Takes the results of a run that are ready together.
pub(crate) type Respond<'a> = &'a (dyn Fn(Vec<CallResult>) + Sync);

impl Call {
    /// Creates the only call of a run.
    pub fn lone(operation: Operation, ctx: RequestContext) -> Call {
        Call { index: 0, bytes: operation.encoded_len() as u64, operation, ctx }
    }

    /// Unpacks a pipelined or forwarded request. `ctx` has its deadline already.
    pub fn unpack(
        index: usize,
        request: v1::PipelineRequest,
        ctx: RequestContext,
    ) -> Result<Call, Fault> {
        let bytes = request.encoded_len() as u64;
        let ctx = ctx.with_features(request.needs).with_trace(&request.trace_context);
        let operation = request.operation.ok_or_else(|| {
            let message = "the operation kind is missing or unknown to this version";
            Fault::new(Reason::Unsupported, message)
        })?;
        Ok(Call { index, operation, bytes, ctx })
    }
}

//! Builds the replies to cluster commands.

use bytes::Bytes;
use coracle_proto::peer;
use coracle_proto::reason::Reason;
use prost::Message;

/// Reason code and message of a refused request.
pub(super) type Refusal = (Reason, String);

pub(super) fn conflict(why: impl Into<String>) -> Refusal {
    (Reason::Conflict, why.into())
}

pub(super) fn refused(error: String) -> peer::CommandDone {
    peer::CommandDone { error, ..Default::default() }
}

pub(super) fn refused_for(reason: Reason, why: &str) -> peer::CommandDone {
    let (reason, error) = (reason.as_str().to_owned(), why.to_owned());
    peer::CommandDone { error, reason, ..Default::default() }
}

pub(super) fn encode(message: &impl Message) -> Result<Bytes, peer::CommandDone> {
    Ok(message.encode_to_vec().into())
}

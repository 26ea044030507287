//! Builds and interprets the replies to cluster commands.
//!
//! The handler of an operator's request returns a [`Fault`]. A reply names the fault's reason only
//! if it is final: without a reason, the calling node tries again.

use bytes::Bytes;
use coracle_proto::peer;
use coracle_proto::reason::{Fault, Reason, Retry};
use coracle_proto::shard_map::NodeId;
use coracle_server_planner::record_set::RecordsError;
use prost::Message;

pub(super) fn conflict(why: impl Into<String>) -> Fault {
    Fault::new(Reason::Conflict, why)
}

pub(super) fn invalid(why: impl Into<String>) -> Fault {
    Fault::new(Reason::InvalidArgument, why)
}

/// Creates a refusal that the calling node retries until its deadline.
pub(super) fn try_again(why: impl Into<String>) -> Fault {
    Fault::new(Reason::NoQuorum, why)
}

/// Creates the refusal of a later release's request.
pub(super) fn unknown_request() -> Fault {
    Fault::new(Reason::Unsupported, "the controller's release does not know this request")
}

/// Converts a refusal of the planner.
pub(super) fn planner_fault((reason, why): (Reason, String)) -> Fault {
    Fault::new(reason, why)
}

pub(super) fn decode<M: Message + Default>(body: Bytes) -> Result<M, Fault> {
    M::decode(body).map_err(|error| invalid(format!("not a request: {error}")))
}

pub(super) fn encode(message: &impl Message) -> Result<Bytes, Fault> {
    Ok(message.encode_to_vec().into())
}

/// Encodes the body of a reply. That of `()` is empty.
pub(super) fn encoded(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(super) fn refused(error: String) -> peer::CommandDone {
    peer::CommandDone { error, ..Default::default() }
}

fn refused_for(reason: Reason, why: &str) -> peer::CommandDone {
    let (reason, error) = (reason.as_str().to_owned(), why.to_owned());
    peer::CommandDone { error, reason, ..Default::default() }
}

/// Converts a failed access of the records to a reply that redirects the caller to `meta_leader`.
pub(super) fn records_failure(
    error: &RecordsError,
    meta_leader: Option<NodeId>,
) -> peer::CommandDone {
    peer::CommandDone {
        error: error.to_string(),
        ask_node: meta_leader.map_or(0, |node| node.0),
        unknown: matches!(error, RecordsError::Unknown(_)),
        ..Default::default()
    }
}

/// Converts a handler's error to a reply. A transient one redirects the caller to `meta_leader`.
fn fault_reply(fault: Fault, meta_leader: Option<NodeId>) -> peer::CommandDone {
    if fault.reason.retry() == Retry::Never {
        return refused_for(fault.reason, &fault.message);
    }
    peer::CommandDone {
        error: fault.message,
        ask_node: meta_leader.map_or(0, |node| node.0),
        unknown: fault.reason == Reason::OutcomeUnknown,
        ..Default::default()
    }
}

/// Converts a handler's result to a reply.
pub(super) fn respond(
    result: Result<Bytes, Fault>,
    meta_leader: impl FnOnce() -> Option<NodeId>,
) -> peer::CommandDone {
    match result {
        Ok(body) => peer::CommandDone { body, ..Default::default() },
        Err(fault) => fault_reply(fault, meta_leader()),
    }
}

/// Converts the last refusal of a call to the error for its client.
pub(super) fn fault_of(refusal: peer::CommandDone) -> Fault {
    Fault::new(Reason::parse(&refusal.reason).unwrap_or(Reason::NoQuorum), refusal.error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transient_fault_is_retried_and_an_unanswered_write_stays_unknown() {
        let reply = |fault| {
            let done = fault_reply(fault, Some(NodeId(3)));
            (done.reason, done.ask_node, done.unknown)
        };
        assert_eq!(reply(conflict("busy")), ("CONFLICT".to_owned(), 0, false));
        assert_eq!(reply(try_again("soon")), (String::new(), 3, false));
        assert_eq!(reply(RecordsError::NotLeader.into()), (String::new(), 3, false));
        assert_eq!(reply(RecordsError::Unknown("late".into()).into()), (String::new(), 3, true));
    }
}

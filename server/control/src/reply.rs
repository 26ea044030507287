//! Builds and interprets the replies to cluster commands.

use bytes::Bytes;
use coracle_proto::peer;
use coracle_proto::reason::Reason;
use coracle_proto::shard_map::NodeId;
use coracle_server_planner::record_set::RecordsError;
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

pub(super) fn encode(message: &impl Message) -> Result<Bytes, peer::CommandDone> {
    Ok(message.encode_to_vec().into())
}

/// Returns whether this is the error of a node that predates a command. Release 431e8ab uses the
/// first wording.
pub fn is_unknown_command(error: &str) -> bool {
    matches!(error, "this command is not known here" | "unknown cluster command")
}

//! Asks the other nodes for their status over the peer transport.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use coracle_server_control::{CommandError, CommandTarget, PeerCommands};
use prost::Message;

/// Time for a node to answer. One that hangs delays every diagnosis by this much.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a node said when asked for its status.
#[derive(Debug, PartialEq)]
pub(super) enum Answer {
    /// Its status.
    Status(Box<v1::NodeStatusResponse>),
    /// It runs, but sent no status, for example because it is too busy.
    Refused,
    /// It is unreachable, or did not answer in time.
    Silent,
}

/// Asks one of the map's nodes.
pub(super) async fn ask(commands: &dyn PeerCommands, node: NodeId) -> Answer {
    let (target, command) = (CommandTarget::Node(node), Kind::NodeStatus(Bytes::new()));
    answer_of(commands.command(target, command, ANSWER_TIMEOUT).await)
}

fn answer_of(reply: Result<peer::CommandDone, CommandError>) -> Answer {
    let Ok(done) = reply else { return Answer::Silent };
    match v1::NodeStatusResponse::decode(done.body) {
        Ok(status) if done.error.is_empty() => Answer::Status(Box::new(status)),
        _ => Answer::Refused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_not_silence() {
        let status = v1::NodeStatusResponse { start_count: 7, ..Default::default() };
        let sent = peer::CommandDone { body: status.encode_to_vec().into(), ..Default::default() };
        assert_eq!(answer_of(Ok(sent)), Answer::Status(Box::new(status)));
        let busy = peer::CommandDone { error: "too many requests".into(), ..Default::default() };
        assert_eq!(answer_of(Ok(busy)), Answer::Refused);
        let lost = CommandError { why: "no answer".to_owned(), was_sent: true };
        assert_eq!(answer_of(Err(lost)), Answer::Silent);
    }
}

//! Asks the other nodes for their status over the peer transport.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::shard_map::NodeId;
use coracle_proto::{peer, v1};
use coracle_server_control::{CommandTarget, PeerCommands, is_unknown_command};
use prost::Message;

/// Time for a node to answer. One that hangs delays every diagnosis by this much.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The only release that lacks the status command.
const FIRST_RELEASE: &str = "0.1.0";
/// Silence up to which a peer of such a node counts as connected. Peers send every second.
const CONNECTED_MS: u64 = 3_000;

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
pub(super) async fn ask(commands: &dyn PeerCommands, cluster_id: &str, node: &v1::Node) -> Answer {
    let target = CommandTarget::Node(NodeId(node.id));
    let send = |kind: Kind| commands.command(target.clone(), kind, ANSWER_TIMEOUT);
    let Ok(done) = send(Kind::NodeStatus(Bytes::new())).await else { return Answer::Silent };
    let status = if is_unknown_command(&done.error) {
        let probed = send(Kind::Probe(peer::Probe { node: true, ..Default::default() })).await;
        let report = probed.ok().and_then(decode::<peer::NodeReport>);
        report.map(|report| status_of_first_release(cluster_id, node, report))
    } else {
        decode::<v1::NodeStatusResponse>(done)
    };
    status.map_or(Answer::Refused, |status| Answer::Status(Box::new(status)))
}

fn decode<M: Message + Default>(done: peer::CommandDone) -> Option<M> {
    if done.error.is_empty() { M::decode(done.body).ok() } else { None }
}

/// Converts the answer to a probe, which is empty while the node starts.
fn status_of_first_release(
    cluster_id: &str,
    node: &v1::Node,
    report: peer::NodeReport,
) -> v1::NodeStatusResponse {
    let others = report.heard.iter().filter(|heard| heard.node != node.id);
    let peers = others.map(|heard| v1::PeerStatus {
        node: heard.node,
        connected: heard.silent_ms <= CONNECTED_MS,
        silent_ms: heard.silent_ms,
        ..Default::default()
    });
    let groups = report.replicas.iter().filter_map(|it| v1::GroupStatus::decode(it.clone()).ok());
    v1::NodeStatusResponse {
        // The map has the version of the node that admitted this one.
        node: Some(v1::Node { version: FIRST_RELEASE.to_owned(), ..node.clone() }),
        cluster_id: cluster_id.to_owned(),
        groups: groups.collect(),
        peers: peers.collect(),
        disk_free_bytes: report.disk_free_bytes,
        disk_total_bytes: report.disk_total_bytes,
        // A lower bound: no node reports a silence longer than its uptime.
        uptime_ms: report.heard.iter().map(|heard| heard.silent_ms).max().unwrap_or(0),
        ..Default::default()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tokio::test expands to Runtime::block_on")]
mod tests {
    use coracle_proto::peer::{CommandDone, KnownNode};
    use coracle_server_control::CommandError;
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;

    use super::*;

    /// A peer whose answers a function gives; `None` is no answer.
    struct Peer(fn(Kind) -> Option<CommandDone>);

    impl PeerCommands for Peer {
        fn command(
            &self,
            _: CommandTarget,
            command: Kind,
            _: Duration,
        ) -> BoxFuture<'static, Result<CommandDone, CommandError>> {
            let lost = CommandError { why: "no answer".to_owned(), was_sent: true };
            std::future::ready((self.0)(command).ok_or(lost)).boxed()
        }

        fn local_node(&self) -> KnownNode {
            KnownNode::default()
        }

        fn known_nodes(&self) -> Vec<KnownNode> {
            Vec::new()
        }

        fn since_contact(&self, _: NodeId) -> Option<Duration> {
            None
        }

        fn forget(&self, _: NodeId) {}

        fn unjoined_nodes(&self) -> Vec<KnownNode> {
            Vec::new()
        }

        fn seed_members(&self) -> Vec<KnownNode> {
            Vec::new()
        }
    }

    fn reply(body: &impl Message) -> Option<CommandDone> {
        Some(CommandDone { body: body.encode_to_vec().into(), ..Default::default() })
    }

    fn refusal(error: &str) -> Option<CommandDone> {
        Some(CommandDone { error: error.to_owned(), ..Default::default() })
    }

    async fn answer_of(peer: Peer) -> Answer {
        let node = v1::Node { id: 2, version: "0.2.0".to_owned(), ..Default::default() };
        ask(&peer, "c", &node).await
    }

    #[tokio::test]
    async fn a_refusal_is_not_silence() {
        fn status() -> v1::NodeStatusResponse {
            v1::NodeStatusResponse { start_count: 7, ..Default::default() }
        }
        assert_eq!(answer_of(Peer(|_| reply(&status()))).await, Answer::Status(Box::new(status())));
        assert_eq!(answer_of(Peer(|_| refusal("too many requests"))).await, Answer::Refused);
        assert_eq!(answer_of(Peer(|_| None)).await, Answer::Silent);
    }

    #[tokio::test]
    async fn a_node_of_the_first_release_is_probed() {
        let first_release = Peer(|command| match command {
            Kind::Probe(peer::Probe { node: true, .. }) => {
                let group = v1::GroupStatus { shard: 4, ..Default::default() };
                let heard = [(1, 20), (2, 0), (3, 9_000)];
                reply(&peer::NodeReport {
                    disk_free_bytes: 5,
                    replicas: vec![group.encode_to_vec().into()],
                    heard: heard
                        .map(|(node, silent_ms)| peer::NodeHeard { node, silent_ms })
                        .into(),
                    ..Default::default()
                })
            }
            _ => refusal("this command is not known here"),
        });
        let Answer::Status(status) = answer_of(first_release).await else { panic!("no status") };
        let peers: Vec<_> = status.peers.iter().map(|peer| (peer.node, peer.connected)).collect();
        assert_eq!(peers, [(1, true), (3, false)]);
        assert_eq!((status.disk_free_bytes, status.groups[0].shard), (5, 4));
        assert_eq!(status.node.unwrap().version, "0.1.0");
    }
}

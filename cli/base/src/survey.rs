//! Asks many nodes at once, each at its own address, so that no answer needs a quorum and a silent
//! node delays no other. Every command that asks all nodes does so here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use coracle_client::admin::{DiagnosisAdmin, NodeActivity};
use coracle_client::topology::Node;
use coracle_client::{Client, ClusterMap, Error, ErrorKind, NodeId};
use coracle_proto::v1;
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::failure::{Exit, Failure};
use crate::output::duration;

/// Timeout of a node's status or activity. A slower node is treated as down.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Questions in flight. Silent nodes cost one timeout together unless they are more than half as
/// many. Further questions wait.
const QUESTIONS_AT_A_TIME: usize = 128;

/// Why a request brought no result.
#[derive(Clone, Debug)]
pub enum Miss {
    /// No answer came within this time.
    Late(Duration),
    /// The call ended with this error.
    Failed(Error),
}

/// What to ask the nodes of the shard map.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Topic {
    /// The status, also of the nodes that have left, in case one still runs.
    Status,
    /// The status and the activity of the members.
    Activity,
}

/// The shard map, and what its nodes have answered.
#[derive(Clone, Default)]
pub struct Answers {
    /// The newest shard map, parsed and as it was sent, or why there is none.
    pub maps: Option<Result<(ClusterMap, v1::ShardMap), Error>>,
    /// The nodes that have answered or timed out.
    pub nodes: BTreeMap<NodeId, NodeAnswers>,
}

/// The latest answers of one node. `None` means that it gave none in time.
#[derive(Clone, Default)]
pub struct NodeAnswers {
    /// Its status.
    pub status: Option<Result<v1::NodeStatusResponse, Error>>,
    /// Its activity.
    pub activity: Option<Result<NodeActivity, Error>>,
    /// The activity before that one, for rates.
    pub earlier_activity: Option<NodeActivity>,
    /// The cluster's claim on an empty node that has answered in its place.
    pub claim: Option<v1::Claim>,
}

/// Asks each question once. `receive` gets the answers as they arrive, and returns the questions
/// that follow from each, such as those for the nodes of a shard map.
pub async fn ask_all<Q: Clone + Ord, F: Future>(
    mut found: Vec<Q>,
    ask: impl Fn(Q) -> F,
    mut receive: impl FnMut(F::Output) -> Vec<Q>,
) {
    let (mut known, mut waiting) = (BTreeSet::new(), VecDeque::new());
    let mut running = FuturesUnordered::new();
    loop {
        waiting.extend(found.into_iter().filter(|question| known.insert(question.clone())));
        let room = waiting.len().min(QUESTIONS_AT_A_TIME - running.len());
        running.extend(waiting.drain(..room).map(&ask));
        let Some(answer) = running.next().await else { return };
        found = receive(answer);
    }
}

/// Asks about each item, and returns the answers in the items' order.
pub async fn ask_each<'a, I, F: Future>(
    items: &'a [I],
    ask: impl Fn(&'a I) -> F,
) -> Vec<(&'a I, F::Output)> {
    let mut answers = BTreeMap::new();
    let numbered = |at: usize| {
        let answer = ask(&items[at]);
        async move { (at, answer.await) }
    };
    let receive = |(at, answer)| {
        answers.insert(at, answer);
        Vec::new()
    };
    ask_all((0..items.len()).collect(), numbered, receive).await;
    items.iter().zip(answers.into_values()).collect()
}

/// Awaits a request for at most `limit`.
pub async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Miss> {
    timeout(limit, request).await.map_err(|_| Miss::Late(limit))?.map_err(Miss::Failed)
}

/// Returns whether a node refused the caller, and so is reachable.
pub fn is_refusal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotAllowed | ErrorKind::Unauthenticated)
}

impl Miss {
    /// Returns the error if the node refused the caller.
    pub fn refusal(&self) -> Option<&Error> {
        match self {
            Miss::Failed(error) if is_refusal(error) => Some(error),
            _ => None,
        }
    }

    /// Formats the cause for a person.
    pub fn text(&self) -> String {
        match self {
            Miss::Late(limit) => format!("no answer within {}", duration(*limit)),
            Miss::Failed(error) => error.to_string(),
        }
    }
}

impl Answers {
    /// Reads the shard map, and asks its nodes.
    pub async fn ask(client: &Client, topic: Topic) -> Answers {
        let admin = client.admin().diagnosis();
        let maps = admin.map_with_wire().await;
        let mut nodes = BTreeMap::new();
        if let Ok((map, _)) = &maps {
            let mut asked: Vec<Node> = map.nodes.clone();
            asked.retain(|node| topic == Topic::Status || !node.state.has_left());
            let answers = ask_each(&asked, |node| {
                NodeAnswers::ask(&admin, &map.cluster_id, node.id, &node.address, topic)
            });
            nodes.extend(answers.await.into_iter().map(|(node, answers)| (node.id, answers)));
            let has_answered = |it: &NodeAnswers| match &it.status {
                Some(Err(error)) => is_refusal(error),
                status => status.is_some(),
            };
            if topic == Topic::Status && !nodes.values().any(has_answered) {
                nodes.extend(ask_through_tunnel(&admin, &asked).await.unwrap_or_default());
            }
        }
        Answers { maps: Some(maps), nodes }
    }

    /// Returns the shard map, parsed and as it was sent.
    pub fn maps(&self) -> Result<&(ClusterMap, v1::ShardMap), Failure> {
        match &self.maps {
            Some(Ok(maps)) => Ok(maps),
            Some(Err(error)) => Err(Failure::call("read the shard map", error)),
            None => Err(Failure::new(Exit::Unreachable, "no node has sent the shard map yet")
                .next("coracle doctor shows the cause")),
        }
    }
}

/// Has the node that sent the map ask the others for their status. Returns `None` if it is too old
/// for that, and so gives its own: the others would seem to be down.
async fn ask_through_tunnel(
    admin: &DiagnosisAdmin,
    nodes: &[Node],
) -> Option<Vec<(NodeId, NodeAnswers)>> {
    let answers = ask_each(nodes, |node| timeout(STATUS_TIMEOUT, admin.relayed_status(node.id)));
    let checked = answers.await.into_iter().map(|(node, status)| {
        let is_other =
            matches!(&status, Ok(Ok(it)) if it.node.as_ref().is_none_or(|it| it.id != node.id.0));
        (!is_other).then(|| (node.id, NodeAnswers { status: status.ok(), ..Default::default() }))
    });
    checked.collect()
}

impl NodeAnswers {
    /// Asks one node. It counts as silent if another node has its address now.
    pub async fn ask(
        admin: &DiagnosisAdmin,
        cluster_id: &str,
        id: NodeId,
        address: &str,
        topic: Topic,
    ) -> NodeAnswers {
        let activity = (topic == Topic::Activity)
            .then(|| timeout(STATUS_TIMEOUT, admin.node_activity(address)));
        let status = timeout(STATUS_TIMEOUT, admin.wire_status(address));
        let (status, activity) = tokio::join!(status, OptionFuture::from(activity));
        let is_stranger = |status: &v1::NodeStatusResponse| {
            let is_foreign = !status.cluster_id.is_empty() && status.cluster_id != cluster_id;
            is_foreign || status.node.as_ref().is_none_or(|it| it.id != id.0)
        };
        if let Ok(Ok(status)) = &status
            && is_stranger(status)
        {
            let claim = status.claim.clone().filter(|claim| claim.cluster_id == cluster_id);
            return NodeAnswers { claim, ..Default::default() };
        }
        let activity = activity.and_then(Result::ok);
        NodeAnswers { status: status.ok(), activity, ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_client::net::{Connecting, Net};
    use coracle_client::testing::FakeCluster;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_nodes_cost_one_wait_together_and_answers_keep_their_order() {
        let (began, seconds) = (Instant::now(), [2, 0, 2, 1]);
        let answers = ask_each(&seconds, |wait| async move {
            sleep(Duration::from_secs(*wait)).await;
            wait * 10
        });
        assert_eq!(answers.await, [(&2, 20), (&0, 0), (&2, 20), (&1, 10)]);
        assert_eq!(began.elapsed().as_secs(), 2);
    }

    /// A network in which only the address `tunnel:1` leads to a node.
    struct Tunnel(FakeCluster);

    impl Net for Tunnel {
        fn connect(&self, address: &str) -> Connecting {
            match address {
                "tunnel:1" => self.0.connect("n2:7400"),
                _ => Box::pin(std::future::pending()),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_node_at_the_end_of_a_tunnel_asks_the_others() {
        let cluster = FakeCluster::start();
        let builder = cluster.client_builder().net(Arc::new(Tunnel(cluster.clone())));
        let client = builder.seeds(["tunnel:1"]).connect().await.unwrap();
        let heard = async || -> Vec<u64> {
            let nodes = Answers::ask(&client, Topic::Status).await.nodes.into_values();
            nodes.filter_map(|it| Some(it.status?.ok()?.node?.id)).collect()
        };
        assert_eq!(heard().await, [1, 2, 3]);
        cluster.stop(NodeId(3));
        assert_eq!(heard().await, [1, 2]);
    }

    #[tokio::test]
    async fn another_node_at_a_members_address_is_no_answer() {
        let cluster = FakeCluster::shape().cluster_id("ours").start();
        let client = cluster.client().await;
        let (admin, map) = (client.admin().diagnosis(), client.admin().map().await.unwrap());
        let (id, address) = (map.nodes[0].id, &map.nodes[0].address);
        for (cluster_id, id, is_heard) in
            [("ours", id, true), ("ours", NodeId(9), false), ("theirs", id, false)]
        {
            let answers = NodeAnswers::ask(&admin, cluster_id, id, address, Topic::Status).await;
            assert_eq!(answers.status.is_some(), is_heard, "n{id} of {cluster_id}");
        }
    }
}

//! Asks the nodes at an address for their version and cluster, without introducing this node.
//!
//! An inquiry is a Hello that every release refuses. The refusal describes the other node, which
//! records nothing. So a node can inquire before it counts a start, and can recognize itself.

use coracle_proto::peer::{Hello, KnownNode};
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::directory::PROTOCOL;
use super::frame::{Activity, LinkError};
use super::hub::Hub;
use super::{handshake, socket};

/// A node's description of itself at the time of an inquiry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Introduction {
    /// The node. Its version is empty if it runs 0.1.0.
    pub node: KnownNode,
    /// Its cluster; empty if it has none.
    pub cluster_id: String,
    /// The nodes that it knows. A member that runs 0.1.0 names none.
    pub known: Vec<KnownNode>,
}

/// Returns the answers that arrive by `deadline` from the addresses of a name.
pub(crate) async fn run(hub: &Hub, address: &str, deadline: Instant) -> Vec<Introduction> {
    let Ok(Ok(resolved)) = timeout_at(deadline, handshake::resolve(hub, address)).await else {
        return Vec::new();
    };
    let inquiries =
        resolved.addresses.iter().map(|address| timeout_at(deadline, inquire(hub, address)));
    let replies = join_all(inquiries).await.into_iter().flatten().flatten();
    replies.filter_map(introduction).collect()
}

async fn inquire(hub: &Hub, address: &str) -> Result<Hello, LinkError> {
    let (mut reader, mut writer) = handshake::halves(socket::open(hub, address).await?.stream);
    let hello = Hello {
        protocol: PROTOCOL,
        from: Some(KnownNode::default()),
        inquiry: true,
        ..Default::default()
    };
    let activity = Activity::default();
    writer.send(&hello, &activity).await?;
    reader.next::<Hello>(&activity).await
}

fn introduction(reply: Hello) -> Option<Introduction> {
    // A node that requires TLS answers plain text without describing itself.
    let node = reply.from.filter(|from| from.incarnation != 0)?;
    Some(Introduction { node, cluster_id: reply.cluster_id, known: reply.known })
}

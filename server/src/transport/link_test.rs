//! Tests the link between two other nodes, which tells a node whether only its own links are slow.
//!
//! A test is a request to [`TEST_SHARD`], whose `to_replica` names the far node. Its body is
//! `[bytes u32][time limit in ms u32]`, big-endian. The receiver sends that many bytes of padding to
//! the far node, with a `to_replica` of 0, and responds with one byte: 1 if they arrived in time.
//! Release 0.2 refuses both requests.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use coracle_proto::peer::GroupMessage;
use coracle_raft::network::transport::{Address, LinkTest};
use coracle_raft::types::{NodeId, ShardId};
use coracle_storage::ReplicaId;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::hub::Hub;
use super::message::{Connection, PeerRequest, PeerResponse};

/// The shard of tests and their padding, which no cluster has.
pub(super) const TEST_SHARD: u64 = u64::MAX - 1;
/// Time for a test's request and response, which cross a slow link.
const TRAVEL_TIMEOUT: Duration = Duration::from_secs(1);

/// Has another node run `test`. Returns `None` without a result.
pub(super) async fn ask(hub: &Hub, test: LinkTest) -> Option<bool> {
    let mut body = Vec::new();
    body.put_u32(test.bytes);
    body.put_u32(u32::try_from(test.within.as_millis()).ok()?);
    let request = request(test.from, test.to.0, body.into());
    let lane = hub.peer(test.from)?.lane(Connection::Control).clone();
    match lane
        .enqueue(request, hub.timing().stretch(test.within + TRAVEL_TIMEOUT, 1), hub.timing())
        .ok()?
        .response()
        .await
    {
        Ok(PeerResponse::Bytes(result)) => Some(result[..] == [1]),
        _ => None,
    }
}

/// Handles a request to [`TEST_SHARD`].
pub(super) fn serve(
    hub: Arc<Hub>,
    message: GroupMessage,
) -> BoxFuture<'static, Result<Bytes, String>> {
    Box::pin(async move {
        let GroupMessage { to_replica: to, mut body, .. } = message;
        if to == 0 {
            return Ok(Bytes::new());
        }
        if body.len() != 8 {
            return Err("the link test is malformed".to_owned());
        }
        let bytes = body.get_u32().min(LinkTest::BYTES_MAX);
        let within = Duration::from_millis(body.get_u32().into());
        let peer = hub.peer(NodeId(to)).ok_or_else(|| format!("node {to} is not known here"))?;
        let padding = request(peer.node, 0, vec![0; bytes as usize].into());
        let sent = async {
            peer.lane(Connection::Appends)
                .enqueue(padding, within * 2, hub.timing())?
                .response()
                .await
        };
        match timeout(within, sent).await {
            Ok(Ok(_)) => Ok(Bytes::from_static(&[1])),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Ok(Bytes::from_static(&[0])),
        }
    })
}

fn request(node: NodeId, far_node: u64, body: Bytes) -> PeerRequest {
    let to = Address { node, shard: ShardId(TEST_SHARD), replica: ReplicaId(far_node) };
    PeerRequest::Group { to, body, lingers: false }
}

//! Exchanges Hello frames on a new connection, with timeouts.
//!
//! Afterwards both ends know each other's identity and the connection's access level. `directory`
//! decides which nodes are accepted.

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::{Hello, KnownNode};
use coracle_raft::types::NodeId;
use coracle_server_base::net::Stream;
use coracle_server_security::tls::PeerSession;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::time::{Instant, timeout};

use super::directory::Access;
use super::frame::{
    Activity, FRAME_BYTES_MAX, FrameReader, FrameWriter, HELLO_BYTES_MAX, LinkError,
};
use super::hub::Hub;
use super::message::Connection;
use super::socket::{self, HELLO_TIMEOUT, Socket};

/// DNS timeout. A name server in the same region answers within it unless the query is lost.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum addresses tried per name; gossip finds any further nodes.
const RESOLVED_MAX: usize = 16;

pub(crate) type Reader = FrameReader<ReadHalf<Box<dyn Stream>>>;
pub(crate) type Writer = FrameWriter<WriteHalf<Box<dyn Stream>>>;

/// A connection that has completed the handshake.
pub(crate) struct Link {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
    pub(crate) activity: Activity,
    pub(crate) from: KnownNode,
    pub(crate) access: Access,
    pub(crate) connection: Connection,
    /// Directory version sent in this node's Hello.
    pub(crate) gossip_version: u64,
    /// The other end's resolved address.
    pub(crate) address: String,
    /// `None` for plain text.
    pub(crate) session: Option<PeerSession>,
}

/// Resolves `host:port`. A name may yield several nodes, including this one.
pub(crate) async fn resolve(hub: &Hub, address: &str) -> Result<Vec<String>, LinkError> {
    let resolved = timeout(RESOLVE_TIMEOUT, hub.net.resolve(address)).await;
    let mut addresses = resolved.map_err(|_| LinkError::Slow("the name lookup"))??;
    addresses.truncate(RESOLVED_MAX);
    Ok(addresses)
}

/// Connects and shakes hands. A `to_node` of 0 accepts any node, as a guest. Tries each address of
/// a name until it reaches the intended node, which is never this node itself.
pub(crate) async fn dial(
    hub: &Arc<Hub>,
    address: &str,
    to_node: u64,
    connection: Connection,
) -> Result<Link, LinkError> {
    let mut last_error = None;
    for address in resolve(hub, address).await? {
        match dial_one(hub, &address, to_node, connection).await {
            Ok(link) => return Ok(link),
            // Keep the earlier error, which is more informative than reaching this node itself.
            Err(LinkError::Myself) if last_error.is_some() => {}
            Err(why) => last_error = Some(why),
        }
    }
    Err(last_error.unwrap_or_else(|| std::io::Error::from(std::io::ErrorKind::NotFound).into()))
}

/// Connects to one resolved address and shakes hands.
pub(crate) async fn dial_one(
    hub: &Arc<Hub>,
    address: &str,
    to_node: u64,
    connection: Connection,
) -> Result<Link, LinkError> {
    greet(hub, socket::open(hub, address).await?, to_node, connection).await
}

/// Exchanges Hellos on a dialled socket.
pub(crate) async fn greet(
    hub: &Arc<Hub>,
    Socket { stream, address, session }: Socket,
    to_node: u64,
    connection: Connection,
) -> Result<Link, LinkError> {
    let exchange = async {
        let (mut reader, mut writer) = halves(stream);
        let activity = Activity::default();
        let (mut hello, gossip_version) = hub.directory(|directory| {
            let now = Instant::now();
            let hello = directory.hello(to_node, connection.to_wire(), now, String::new());
            (hello, directory.version())
        });
        hub.complete_hello(&mut hello, to_node);
        writer.send(&hello, &activity).await?;
        let reply: Hello = reader.next(&activity).await.map_err(socket::explain)?;
        if reply.shut_out && reply.cluster_id == hello.cluster_id && hub.started() {
            let by = reply.from.as_ref().map_or(0, |from| from.node);
            hub.handlers().events.on_shut_out(NodeId(by));
        }
        let access = hub.admit(&reply, to_node)?;
        if let Access::Member(node) = access {
            hub.leases.record(node, &reply);
        }
        reader.set_bytes_max(FRAME_BYTES_MAX);
        let from = reply.from.unwrap_or_default();
        Ok(Link {
            reader,
            writer,
            activity,
            from,
            access,
            connection,
            gossip_version,
            address,
            session,
        })
    };
    timeout(hub.timing().stretch(HELLO_TIMEOUT, 1), exchange)
        .await
        .map_err(|_| LinkError::Slow("the handshake"))?
}

/// Receives the Hello sent by `dial`. `send_hello` replies once the connection is registered.
pub(crate) async fn receive(
    hub: &Arc<Hub>,
    stream: Box<dyn Stream>,
    address: &str,
) -> Result<Link, LinkError> {
    let receive = async {
        let Socket { stream, address, session } = socket::accept(hub, stream, address).await?;
        let (mut reader, mut writer) = halves(stream);
        let activity = Activity::default();
        let hello: Hello = reader.next(&activity).await?;
        let admitted =
            hub.admit(&hello, 0).and_then(|access| match Connection::from_wire(hello.lane) {
                Some(connection) => Ok((access, connection)),
                None => Err(LinkError::Refused(format!("lane {} is unknown", hello.lane))),
            });
        match admitted {
            Ok((access, connection)) => {
                reader.set_bytes_max(FRAME_BYTES_MAX);
                let from = hello.from.unwrap_or_default();
                Ok(Link {
                    reader,
                    writer,
                    activity,
                    from,
                    access,
                    connection,
                    gossip_version: 0,
                    address,
                    session,
                })
            }
            Err(why) => {
                refuse(hub, &hello, &why, &mut writer, &activity).await?;
                Err(why)
            }
        }
    };
    timeout(hub.timing().stretch(HELLO_TIMEOUT, 2), receive)
        .await
        .map_err(|_| LinkError::Slow("the handshake"))?
}

/// Replies to the Hello of an accepted connection.
pub(crate) async fn send_hello(hub: &Arc<Hub>, link: &mut Link) -> Result<(), LinkError> {
    let to_node = match link.access {
        Access::Member(node) => node.0,
        Access::Guest => 0,
    };
    let mut hello = hub.directory(|directory| {
        directory.hello(to_node, link.connection.to_wire(), Instant::now(), String::new())
    });
    hub.complete_hello(&mut hello, link.from.node);
    timeout(HELLO_TIMEOUT, link.writer.send(&hello, &link.activity))
        .await
        .map_err(|_| LinkError::Slow("the handshake"))?
}

/// Sends the reason for a rejection, unless a partition is being simulated.
async fn refuse(
    hub: &Arc<Hub>,
    hello: &Hello,
    why: &LinkError,
    writer: &mut Writer,
    activity: &Activity,
) -> Result<(), LinkError> {
    let reason = match why {
        LinkError::Cut => return Ok(()),
        LinkError::Refused(why) => why.clone(),
        other => other.to_string(),
    };
    let mut reply =
        hub.directory(|directory| directory.hello(0, hello.lane, Instant::now(), reason));
    if reply.cluster_id == hello.cluster_id {
        hub.complete_hello(&mut reply, hello.from.as_ref().map_or(0, |from| from.node));
        let from = hello.from.as_ref().map_or(0, |from| from.node);
        reply.shut_out = hub.started() && hub.handlers().events.is_lost(NodeId(from));
    } else if !hello.inquiry {
        reply.known.clear();
    }
    writer.send(&reply, activity).await
}

/// Splits a stream that has carried no frame yet.
pub(crate) fn halves(stream: Box<dyn Stream>) -> (Reader, Writer) {
    let (read, write) = tokio::io::split(stream);
    (FrameReader::new(read, HELLO_BYTES_MAX), FrameWriter::new(write))
}

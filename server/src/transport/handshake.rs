//! Exchanges Hello frames on a new connection, with timeouts.
//!
//! Afterwards both ends know each other's identity and the connection's access level. `directory`
//! decides which nodes are accepted.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use coracle_proto::peer::{Hello, KnownNode};
use coracle_raft::types::NodeId;
use coracle_server_base::net::{Resolved, Stream};
use coracle_server_security::tls::PeerSession;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::time::{Instant, timeout};

use super::directory::LinkAccess;
use super::frame::{
    Activity, FRAME_BYTES_MAX, FrameReader, FrameWriter, HELLO_BYTES_MAX, LinkError,
};
use super::hub::Hub;
use super::message::Connection;
use super::padding;
use super::socket::{self, HELLO_TIMEOUT, Socket};

/// Wait for the first addresses of a name. The lookup goes on, and serves a later dial.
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
    pub(crate) access: LinkAccess,
    pub(crate) connection: Connection,
    /// Directory version sent in this node's Hello.
    pub(crate) gossip_version: u64,
    /// The other end's resolved address.
    pub(crate) address: String,
    /// `None` for plain text.
    pub(crate) session: Option<PeerSession>,
}

/// A failed dial.
pub(crate) struct DialError {
    pub(crate) why: LinkError,
    /// The resolved address, if the dial got that far.
    pub(crate) dialled: Option<String>,
    /// See [`Resolved::is_stale`].
    is_stale: bool,
}

impl From<LinkError> for DialError {
    fn from(why: LinkError) -> DialError {
        DialError { why, dialled: None, is_stale: false }
    }
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.why.fmt(f)?;
        self.dialled.iter().try_for_each(|address| write!(f, " at {address}"))?;
        match self.is_stale {
            true => f.write_str(" (its last known address, since the name server is late)"),
            false => Ok(()),
        }
    }
}

/// Resolves `host:port`. A name may yield several nodes, including this one.
pub(crate) async fn resolve(hub: &Hub, address: &str) -> Result<Resolved, LinkError> {
    let late = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "the name server does not answer"));
    let resolved = timeout(RESOLVE_TIMEOUT, hub.names.resolve(&*hub.net, address)).await;
    let mut resolved = resolved.unwrap_or_else(late).map_err(LinkError::Lookup)?;
    resolved.addresses.truncate(RESOLVED_MAX);
    Ok(resolved)
}

/// Connects and shakes hands. A `to_node` of 0 accepts any node, as a guest. Tries each address of
/// a name until it reaches the intended node, which is never this node itself.
pub(crate) async fn dial(
    hub: &Arc<Hub>,
    address: &str,
    to_node: u64,
    connection: Connection,
) -> Result<Link, DialError> {
    let mut last_error = None;
    let Resolved { addresses, is_stale } = resolve(hub, address).await?;
    for address in addresses {
        match dial_one(hub, &address, to_node, connection).await {
            Ok(link) => return Ok(link),
            // Keep the earlier error, which is more informative than reaching this node itself.
            Err(LinkError::Myself) if last_error.is_some() => {}
            Err(why) => last_error = Some(DialError { why, dialled: Some(address), is_stale }),
        }
    }
    Err(last_error.unwrap_or_else(|| LinkError::Lookup(io::ErrorKind::NotFound.into()).into()))
}

/// Connects to one resolved address and shakes hands.
pub(crate) async fn dial_one(
    hub: &Arc<Hub>,
    address: &str,
    to_node: u64,
    connection: Connection,
) -> Result<Link, LinkError> {
    let began = Instant::now();
    let link = async { greet(hub, socket::open(hub, address).await?, to_node, connection).await };
    link.await.map_err(|why| socket::explain_late_close(why, began.elapsed()))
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
        if to_node != 0 {
            hello.padding = padding::full_packet(hub);
        }
        writer.send(&hello, &activity).await?;
        let reply: Hello = reader.next(&activity).await.map_err(socket::explain)?;
        if reply.shut_out && reply.cluster_id == hello.cluster_id && hub.started() {
            let by = reply.from.as_ref().map_or(0, |from| from.node);
            hub.handlers().events.on_shut_out(NodeId(by));
        }
        let access = hub.admit(&reply, to_node)?;
        if let LinkAccess::Member(node) = access {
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
        LinkAccess::Member(node) => node.0,
        LinkAccess::Guest => 0,
    };
    let mut hello = hub.directory(|directory| {
        directory.hello(to_node, link.connection.to_wire(), Instant::now(), String::new())
    });
    hub.complete_hello(&mut hello, link.from.node);
    if to_node != 0 {
        hello.padding = padding::full_packet(hub);
    }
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

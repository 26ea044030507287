//! Persists the known nodes' addresses and start counts in `PEERS`, so that a cluster can reconnect
//! after restarting at new addresses. The handshake in `transport` detects copied or rolled-back
//! directories.

use std::collections::BTreeMap;
use std::path::Path;

use coracle_proto::shard_map::NodeId;
use coracle_storage_env::Fs;
use coracle_storage_env::fs::{read_file, write_file_atomic};

use super::error::Error;
use super::file::{FieldReader, FieldWriter, exists};

const PEERS: &str = "PEERS";

/// Addresses and zone of a known node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its peer listener, `host:port`.
    pub peer_address: String,
    /// Its public listener, `host:port`.
    pub client_address: String,
    /// Its HTTP listener, `host:port`.
    pub http_address: String,
    /// Its failure domain.
    pub zone: String,
    /// The start that reported these values; a later start overrides them.
    pub start_count: u64,
}

/// The known nodes. Changes are made in memory; [`Peers::save`] makes them durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    nodes: BTreeMap<NodeId, Peer>,
}

impl Peers {
    /// Reads `PEERS`. A missing file means no known nodes.
    pub fn load(fs: &dyn Fs, dir: &Path) -> Result<Peers, Error> {
        let path = dir.join(PEERS);
        if !exists(fs, &path)? {
            return Ok(Peers::default());
        }
        let bytes = read_file(fs, &path).map_err(|error| Error::io(&path, error))?;
        let mut reader = FieldReader::new(&path, &bytes)?;
        let mut nodes = BTreeMap::new();
        while let Some(line) = reader.next_if("peer") {
            let (node, peer) = parse(line)
                .ok_or_else(|| reader.damaged(format!("{line:?} is not a valid peer")))?;
            nodes.insert(node, peer);
        }
        reader.end()?;
        Ok(Peers { nodes })
    }

    /// Writes the file atomically. Durable when it returns.
    pub fn save(&self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        let mut fields = FieldWriter::new("The nodes that this node has met. Written by the node.");
        for (node, peer) in &self.nodes {
            fields.put(
                "peer",
                format_args!(
                    "{} start_count={} peer={} client={} http={} zone={}",
                    node.0,
                    peer.start_count,
                    peer.peer_address,
                    peer.client_address,
                    peer.http_address,
                    peer.zone
                ),
            );
        }
        let path = dir.join(PEERS);
        write_file_atomic(fs, &path, &fields.finish()).map_err(|error| Error::io(&path, error))
    }

    /// Looks up a node.
    pub fn get(&self, node: NodeId) -> Option<&Peer> {
        self.nodes.get(&node)
    }

    /// Iterates over the nodes in id order.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.nodes.iter().map(|(node, peer)| (*node, peer))
    }

    /// Records a node if it is new or has a higher start count. Returns whether there is a change
    /// to save.
    pub fn update(&mut self, node: NodeId, peer: Peer) -> bool {
        let is_newer =
            self.nodes.get(&node).is_none_or(|stored| peer.start_count > stored.start_count);
        is_newer && self.put(node, peer)
    }

    /// Removes a node that left the cluster. This is safe because node ids are never reused.
    pub fn forget(&mut self, node: NodeId) -> bool {
        self.nodes.remove(&node).is_some()
    }

    fn put(&mut self, node: NodeId, peer: Peer) -> bool {
        // Prevent values from the network from injecting fields or lines.
        let is_valid = [&peer.peer_address, &peer.client_address, &peer.http_address, &peer.zone]
            .into_iter()
            .all(|word| is_word(word));
        if node.0 == 0 || !is_valid {
            return false;
        }
        self.nodes.insert(node, peer.clone()) != Some(peer)
    }
}

/// The longest host name, and a port.
const WORD_BYTES_MAX: usize = 256 + 6;

/// Returns whether `text` fits in one field: possibly empty, without spaces or line breaks.
fn is_word(text: &str) -> bool {
    text.len() <= WORD_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn parse(line: &str) -> Option<(NodeId, Peer)> {
    let mut words = line.split(' ');
    let node = words.next()?.parse().ok()?;
    let mut field = |name: &str| words.next()?.strip_prefix(name)?.strip_prefix('=');
    let peer = Peer {
        start_count: field("start_count")?.parse().ok()?,
        peer_address: field("peer")?.to_owned(),
        client_address: field("client")?.to_owned(),
        http_address: field("http")?.to_owned(),
        zone: field("zone")?.to_owned(),
    };
    words.next().is_none().then_some((NodeId(node), peer))
}

//! Lets a controller outside a ring work on its backups through the ring's nodes.
//!
//! Only they have the bucket's credentials, and only they may see the ring's keys. So one of them
//! makes each call to the bucket, and polls the shards for changes. `node_backup` has their side of
//! the calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_backup::manifest::JSON_BYTES_MAX;
use coracle_backup::{Bucket, BucketUrl, Error, LIST_TIMEOUT, Listing, transfer_timeout};
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{self, BucketCall, BucketVerb};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{NodeId, RingId};
use coracle_server_base::shard_map::MapCache;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::feed::{ChangeFeed, KeyspaceArc};
use super::ring;
use crate::node_backup::{CHUNK_BYTES_MAX, Uploader, decode_failure};
use crate::nodes::Nodes;

/// Nodes that one call tries. Beyond them it fails, and the next call begins with others.
const TRIES_MAX: usize = 3;
/// Time for a node's answer beyond its bucket's own deadline, whose error names the cause.
const ANSWER_MARGIN: Duration = Duration::from_secs(5);
/// Time for a node to poll the shards. It outlasts the node's own wait for a leader.
const FIND_TIMEOUT: Duration = Duration::from_secs(5);

/// The controller's way to the nodes of other rings.
pub(super) struct Relay {
    nodes: Arc<Nodes>,
    map: Arc<MapCache>,
    uploader: Arc<Uploader>,
    /// When a call last failed on each node. Calls stay with one node until it fails.
    failed_at: Mutex<BTreeMap<NodeId, Instant>>,
}

/// The nodes that may make a call.
#[derive(Clone, Copy)]
enum Choice {
    Any,
    First,
    Only(NodeId),
}

/// Counts as a node's failure when it is dropped. Callers give up on a node that hangs before its
/// call times out.
struct Try<'a> {
    relay: &'a Relay,
    /// `None` once it has succeeded.
    node: Option<NodeId>,
}

impl Try<'_> {
    fn succeed(mut self) {
        self.node = None;
    }
}

impl Drop for Try<'_> {
    fn drop(&mut self) {
        if let Some(node) = self.node {
            self.relay.failed_at.lock().insert(node, Instant::now());
        }
    }
}

impl Relay {
    pub(super) fn new(nodes: Arc<Nodes>, map: Arc<MapCache>, uploader: Arc<Uploader>) -> Relay {
        Relay { nodes, map, uploader, failed_at: Mutex::default() }
    }

    /// Opens a bucket of a ring without contacting a node.
    pub(super) fn open(self: &Arc<Self>, ring: &str, url: &str) -> Result<Arc<dyn Bucket>, String> {
        let url = BucketUrl::parse(url).map_err(|error| error.to_string())?;
        let (relay, ring) = (self.clone(), ring.to_owned());
        Ok(Arc::new(RelayedBucket { relay, ring, url, mounted_on: Mutex::default() }))
    }

    /// Asks a node of a ring for [`ChangeFeed::changed`].
    pub(super) async fn changed(
        &self,
        ring: &str,
        find: peer::FindChanges,
    ) -> Result<Vec<KeyspaceArc>, String> {
        let ask = |node| {
            let command = Kind::FindChanges(find.clone());
            self.nodes.ask::<peer::ChangedArcs>(node, command, FIND_TIMEOUT).boxed()
        };
        let found = self.on_some_node(ring, Choice::Any, ask).await?;
        let mut arcs = Vec::new();
        for peer::ChangedArc { start, end, keyspaces } in found.arcs {
            arcs.extend(keyspaces.into_iter().map(|keyspace| KeyspaceArc { keyspace, start, end }));
        }
        Ok(arcs)
    }

    /// Runs `call` on nodes of a ring until it succeeds. The error has the last one's cause.
    async fn on_some_node<'a, T>(
        &self,
        ring: &str,
        choice: Choice,
        call: impl Fn(NodeId) -> BoxFuture<'a, Result<T, String>>,
    ) -> Result<T, String> {
        let (name, mut nodes) = self.candidates(ring)?;
        match choice {
            Choice::Any => nodes.truncate(TRIES_MAX),
            Choice::First => nodes.truncate(1),
            Choice::Only(node) => nodes = vec![node],
        }
        let mut why = format!("the controller reaches no node of ring {name}: coracle doctor");
        for node in nodes {
            let attempt = Try { relay: self, node: Some(node) };
            match call(node).await {
                Ok(answer) => {
                    attempt.succeed();
                    return Ok(answer);
                }
                Err(cause) => why = format!("through n{node} of ring {name}: {cause}"),
            }
        }
        Err(why)
    }

    /// Returns a ring's full name and its reachable nodes, those that have failed lately last.
    fn candidates(&self, name: &str) -> Result<(String, Vec<NodeId>), String> {
        let map = self.map.current().ok_or("the controller has no shard map yet")?;
        let ring = ring::named(&map, name).map_err(|error| error.to_string())?;
        let mut nodes = ring::reachable(&map, ring, &*self.nodes.commands);
        let failed_at = self.failed_at.lock();
        nodes.sort_by_key(|node| failed_at.get(node).copied());
        Ok((ring.name().to_owned(), nodes))
    }
}

/// Answers a controller that asks where this node's ring has changes.
pub(crate) async fn find_changes(
    feed: Result<&Arc<dyn ChangeFeed>, Fault>,
    find: peer::FindChanges,
) -> Result<peer::ChangedArcs, String> {
    let feed = feed.map_err(|fault| fault.message)?;
    let changed = feed.changed(RingId(find.ring), find.keyspaces, find.after).await;
    let mut by_arc = BTreeMap::<(u64, u64), Vec<u32>>::new();
    for KeyspaceArc { keyspace, start, end } in changed.map_err(|fault| fault.message)? {
        by_arc.entry((start, end)).or_default().push(keyspace);
    }
    let arc = |((start, end), keyspaces)| peer::ChangedArc { start, end, keyspaces };
    Ok(peer::ChangedArcs { arcs: by_arc.into_iter().map(arc).collect() })
}

/// A bucket that the nodes of a ring call.
struct RelayedBucket {
    relay: Arc<Relay>,
    ring: String,
    url: BucketUrl,
    /// The last node that has found an object, and so has the mount of a folder.
    mounted_on: Mutex<Option<NodeId>>,
}

impl RelayedBucket {
    /// Makes one call, and returns the body of its answer. `object` is empty unless it is a put.
    async fn call(
        &self,
        (verb, name): (BucketVerb, &str),
        size: u64,
        object: Bytes,
    ) -> Result<Bytes, Error> {
        let call = BucketCall {
            url: self.url.to_string(),
            verb: verb.into(),
            name: name.to_owned(),
            transfer: self.relay.uploader.tag(),
            size,
            ..Default::default()
        };
        let exchange = |node| self.exchange(node, call.clone(), object.clone()).boxed();
        let choice = match verb == BucketVerb::Put && self.url.is_folder() {
            // Callers look for an object first. A node without the mount would write to its own disk.
            true => self.mounted_on.lock().map_or(Choice::First, Choice::Only),
            false => Choice::Any,
        };
        let answer = self.relay.on_some_node(&self.ring, choice, exchange).await;
        if answer.is_err() && matches!(choice, Choice::Only(_)) {
            // That node may be gone, and callers look again before they repeat a put.
            *self.mounted_on.lock() = None;
        }
        answer.unwrap_or_else(|why| Err(Error::Unavailable { object: self.url.object(name), why }))
    }

    /// Sends all chunks of a call to a node, and fetches those of its answer. After the outer error,
    /// another node may succeed.
    async fn exchange(
        &self,
        node: NodeId,
        mut call: BucketCall,
        mut object: Bytes,
    ) -> Result<Result<Bytes, Error>, String> {
        let mut within = ANSWER_MARGIN
            + match call.verb() {
                BucketVerb::List | BucketVerb::Size => LIST_TIMEOUT,
                _ => transfer_timeout(call.size.min(JSON_BYTES_MAX)),
            };
        let mut body = Vec::new();
        loop {
            call.chunk = object.split_to(object.len().min(CHUNK_BYTES_MAX));
            let asked = self.relay.nodes.ask(node, Kind::BucketCall(call.clone()), within);
            let answer: peer::BucketAnswer = asked.await?;
            match answer.failure.map(decode_failure) {
                Some(Error::Unavailable { why, .. }) => return Err(why),
                Some(error) => return Ok(Err(error)),
                None => {}
            }
            if !object.is_empty() {
                call.offset += call.chunk.len() as u64;
                continue;
            }
            body.extend_from_slice(&answer.chunk);
            if body.len() as u64 >= answer.size {
                // Only a call that finds something has a body.
                if !body.is_empty() {
                    *self.mounted_on.lock() = Some(node);
                }
                return Ok(Ok(body.into()));
            }
            call.set_verb(BucketVerb::Continue);
            (call.offset, within) = (body.len() as u64, transfer_timeout(CHUNK_BYTES_MAX as u64));
        }
    }

    async fn listing(&self, verb: BucketVerb, name: &str) -> Result<Listing, Error> {
        let body = self.call((verb, name), 0, Bytes::new()).await?;
        let listing = peer::BucketListing::decode(body).map_err(|error| Error::Unavailable {
            object: self.url.object(name),
            why: format!("a node sent an invalid listing: {error}"),
        })?;
        let objects = listing.objects.into_iter().map(|it| (it.name, it.size)).collect();
        Ok(Listing { folders: listing.folders, objects })
    }
}

impl Bucket for RelayedBucket {
    fn url(&self) -> &BucketUrl {
        &self.url
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), Error>> {
        let put = self.call((BucketVerb::Put, name), bytes.len() as u64, bytes);
        put.map(|answer| answer.map(drop)).boxed()
    }

    fn get<'a>(&'a self, name: &'a str, bytes_max: u64) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.call((BucketVerb::Get, name), bytes_max, Bytes::new()).boxed()
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Listing, Error>> {
        self.listing(BucketVerb::List, folder).boxed()
    }

    fn size<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u64>, Error>> {
        let size = |listing: Listing| listing.objects.first().map(|(_, size)| *size);
        self.listing(BucketVerb::Size, name).map(move |listing| listing.map(size)).boxed()
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        let delete = self.call((BucketVerb::Delete, name), 0, Bytes::new());
        delete.map(|answer| answer.map(drop)).boxed()
    }
}

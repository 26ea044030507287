//! Tracks this node's identity and the known nodes, and decides which handshakes to accept.
//!
//! Does no I/O and reads no clock: decisions depend only on the stored state and the Hello.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::peer::{Hello, KnownNode};
use coracle_proto::v1::Claim;
use coracle_raft::types::NodeId;
use coracle_server_base::release::Release;
use tokio::time::Instant;

use super::frame::LinkError;

/// Wire protocol version. Raise it with every change that an older node could misread.
pub(crate) const PROTOCOL: u32 = 1;

/// Maximum known members, and likewise unjoined nodes; further ones are ignored. Far above the
/// intended cluster size.
const KNOWN_MAX: usize = 1024;
/// Maximum nodes gossiped per envelope; the rest follow in the next.
const GOSSIP_MAX: usize = 256;
/// Time without contact after which an unjoined node, or a member of a cluster that this node has
/// yet to join, is dropped. They shake hands once a second.
const DISCOVERY_TTL: Duration = Duration::from_secs(10);

/// Access level of a connection.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum LinkAccess {
    /// Both ends are identified members of the same cluster: all messages are allowed.
    Member(NodeId),
    /// One end has no cluster yet, or was dialled by address: only gossip and cluster commands are
    /// allowed.
    Guest,
}

/// Changes caused by a handshake or gossip.
#[derive(Debug, Default)]
pub(crate) struct DirectoryChanges {
    /// New or restarted nodes, with their current data.
    pub(crate) changed: Vec<KnownNode>,
    /// Another process with this node's id and an equal or higher start count.
    pub(crate) superseded: Option<KnownNode>,
}

struct Entry {
    known: KnownNode,
    /// Directory version at which this entry last changed.
    version: u64,
}

struct UnjoinedNode {
    known: KnownNode,
    last_seen: Instant,
    /// Whether it is known from a direct handshake. Only such nodes are gossiped; otherwise two
    /// nodes could keep a dead one alive by echoing it.
    direct: bool,
}

/// A member of a cluster that this node is not in.
struct JoinTarget {
    known: KnownNode,
    last_seen: Instant,
    /// Its last handshake with this node. Gossip also lists dead members.
    last_heard: Option<Instant>,
}

/// The known nodes.
///
/// Invariants: `nodes` holds each node's highest start count seen, and for equal counts the first
/// incarnation seen. It never contains this node or one in `removed`.
pub(crate) struct Directory {
    cluster_id: String,
    local: KnownNode,
    nodes: BTreeMap<u64, Entry>,
    /// Nodes without an id, by peer address.
    unjoined: BTreeMap<String, UnjoinedNode>,
    /// Cluster members discovered while this node has no cluster, by cluster and peer address. They
    /// are not yet peers.
    join_targets: BTreeMap<(String, String), JoinTarget>,
    /// The only cluster that this node asks to join: the last that a seed led to, or that has added
    /// it. Any other may just be dialling a former member that had this address.
    chosen: Option<String>,
    /// Ids are never reused, so a removed node stays out.
    removed: BTreeSet<u64>,
    version: u64,
}

impl Directory {
    pub(crate) fn new(cluster_id: String, local: KnownNode) -> Self {
        assert!(local.incarnation != 0, "incarnation 0 means unknown");
        Self {
            cluster_id,
            local,
            nodes: BTreeMap::new(),
            unjoined: BTreeMap::new(),
            join_targets: BTreeMap::new(),
            chosen: None,
            removed: BTreeSet::new(),
            version: 0,
        }
    }

    pub(crate) fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    pub(crate) fn local(&self) -> &KnownNode {
        &self.local
    }

    /// Sets the identity and turns the discovered members into peers, since the node may know no
    /// others.
    pub(crate) fn set_identity(&mut self, cluster_id: &str, node: NodeId) -> DirectoryChanges {
        assert!(
            self.cluster_id.is_empty() || self.cluster_id == cluster_id,
            "a node never changes its cluster"
        );
        assert!(self.local.node == 0 || self.local.node == node.0, "a node never changes its id");
        self.cluster_id = cluster_id.to_owned();
        self.local.node = node.0;
        let mut changes = DirectoryChanges::default();
        self.chosen = None;
        for ((cluster, _), target) in std::mem::take(&mut self.join_targets) {
            if cluster == cluster_id {
                self.learn(&target.known, &mut changes);
            }
        }
        changes
    }

    /// Raises this node's start count. Returns whether it changed.
    pub(crate) fn raise_start_count(&mut self, start_count: u64) -> bool {
        let raised = start_count > self.local.start_count;
        self.local.start_count = self.local.start_count.max(start_count);
        raised
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&KnownNode> {
        self.nodes.get(&node.0).map(|entry| &entry.known)
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &KnownNode> {
        self.nodes.values().map(|entry| &entry.known)
    }

    /// Returns whether a later node advertises the peer address of `node`, and is this one or runs.
    pub(crate) fn has_successor(&self, node: NodeId, runs: impl Fn(NodeId) -> bool) -> bool {
        let Some(old) = self.get(node) else { return false };
        let succeeds =
            |new: &KnownNode| new.node > old.node && new.peer_address == old.peer_address;
        succeeds(&self.local) || self.nodes().any(|new| succeeds(new) && runs(NodeId(new.node)))
    }

    pub(crate) fn unjoined(&self, now: Instant) -> Vec<KnownNode> {
        self.unjoined
            .values()
            .filter(|entry| now - entry.last_seen < DISCOVERY_TTL)
            .map(|entry| entry.known.clone())
            .collect()
    }

    /// Returns the recently discovered cluster members; empty once this node has joined.
    pub(crate) fn join_targets(&self, now: Instant) -> Vec<KnownNode> {
        let fresh =
            self.join_targets.values().filter(|target| now - target.last_seen < DISCOVERY_TTL);
        fresh.map(|target| target.known.clone()).collect()
    }

    /// Returns those of them that this node may ask to join.
    pub(crate) fn chosen_targets(&self, now: Instant) -> Vec<KnownNode> {
        let chosen = self.join_targets.iter().filter(|((cluster, _), target)| {
            Some(cluster) == self.chosen.as_ref() && now - target.last_seen < DISCOVERY_TTL
        });
        chosen.map(|(_, target)| target.known.clone()).collect()
    }

    /// Returns the cluster that claims this node: the chosen one, or else any that dials it.
    pub(crate) fn claim(&self, now: Instant) -> Option<Claim> {
        let is_fresh = |at: Instant| now - at < DISCOVERY_TTL;
        let is_chosen = |cluster: &String| Some(cluster) == self.chosen.as_ref();
        let fresh = self.join_targets.iter().filter(|(_, target)| is_fresh(target.last_seen));
        let ((cluster, _), member) = fresh.min_by_key(|((cluster, _), target)| {
            (!is_chosen(cluster), !target.last_heard.is_some_and(is_fresh))
        })?;
        Some(Claim {
            cluster_id: cluster.clone(),
            member_address: member.known.address.clone(),
            peer_address: self.local.peer_address.clone(),
            is_joining: is_chosen(cluster),
        })
    }

    /// Chooses the cluster of a node that has just shaken hands, if it has one and this node none.
    pub(crate) fn choose_cluster_of(&mut self, member: &KnownNode) {
        if let Some(cluster) = self.cluster_of(member) {
            self.chosen = Some(cluster.clone());
        }
    }

    /// Returns whether a node that has just shaken hands is outside the chosen cluster.
    pub(crate) fn is_stranger(&self, node: &KnownNode) -> bool {
        self.chosen.is_some() && self.cluster_of(node) != self.chosen.as_ref()
    }

    fn cluster_of(&self, node: &KnownNode) -> Option<&String> {
        let mut targets = self.join_targets.iter();
        let found = targets.find(|(_, target)| target.known.incarnation == node.incarnation);
        found.map(|((cluster, _), _)| cluster)
    }

    /// Removes a node permanently, unless it is this node. Returns whether anything changed.
    pub(crate) fn forget(&mut self, node: NodeId) -> bool {
        if node.0 == self.local.node {
            return false;
        }
        self.nodes.remove(&node.0);
        self.removed.insert(node.0)
    }

    /// Builds the first frame of a connection. `refused` is empty unless the connection is
    /// rejected.
    pub(crate) fn hello(&self, to_node: u64, lane: i32, now: Instant, refused: String) -> Hello {
        let unjoined = self
            .unjoined
            .values()
            .filter(|entry| entry.direct && now - entry.last_seen < DISCOVERY_TTL)
            .map(|entry| entry.known.clone());
        Hello {
            protocol: PROTOCOL,
            cluster_id: self.cluster_id.clone(),
            from: Some(self.local.clone()),
            to_node,
            lane,
            known: self.nodes().cloned().chain(unjoined).collect(),
            refused,
            ..Default::default()
        }
    }

    /// Decides whether to accept the sender of a Hello. `expected` is the dialled node's id, or 0
    /// if only its address was known.
    pub(crate) fn check_hello(
        &self,
        hello: &Hello,
        expected: u64,
    ) -> Result<LinkAccess, LinkError> {
        let refuse = |why: String| Err(LinkError::Refused(why));
        let Some(from) = &hello.from else {
            return refuse("a Hello without a sender".into());
        };
        if hello.inquiry {
            return Err(LinkError::Inquiry);
        }
        if from.incarnation == self.local.incarnation {
            return Err(LinkError::Myself);
        }
        if !hello.refused.is_empty() {
            return refuse(hello.refused.clone());
        }
        if hello.protocol != PROTOCOL {
            return refuse(format!("protocol {}, not {PROTOCOL}", hello.protocol));
        }
        if from.incarnation == 0 {
            return refuse("a Hello without an incarnation".into());
        }
        check_releases(&self.local, from).map_err(LinkError::Refused)?;
        if hello.cluster_id.is_empty() || self.cluster_id.is_empty() {
            return Ok(LinkAccess::Guest);
        }
        if hello.cluster_id != self.cluster_id {
            return refuse(format!(
                "this is a node of cluster {}, not {}",
                self.cluster_id, hello.cluster_id
            ));
        }
        let access =
            self.check_member(from, hello.to_node, expected).map_err(LinkError::Refused)?;
        Ok(if hello.copied { LinkAccess::Guest } else { access })
    }

    /// Checks a sender from the same cluster.
    fn check_member(
        &self,
        from: &KnownNode,
        to_node: u64,
        expected: u64,
    ) -> Result<LinkAccess, String> {
        if to_node != 0 && to_node != self.local.node {
            return Err(format!("this is node {}, not {to_node}", self.local.node));
        }
        if expected != 0 && from.node != expected {
            return Err(format!("node {} answered instead of {expected}", from.node));
        }
        if from.node == 0 {
            return Err("a node of this cluster without an id".into());
        }
        if from.node == self.local.node {
            return Err(format!("this is node {}: another process uses its id", from.node));
        }
        if self.removed.contains(&from.node) {
            return Err(format!("node {} was removed from the cluster", from.node));
        }
        if let Some(known) = self.get(NodeId(from.node)) {
            let (node, claimed) = (from.node, from.start_count);
            if claimed < known.start_count {
                return Err(format!(
                    "node {node} reports start {claimed}, but start {} was seen: its directory \
                     was copied or rolled back",
                    known.start_count
                ));
            }
            if is_duplicate_start(known, from) {
                return Err(format!(
                    "start {claimed} of node {node} was seen from another process: its directory \
                     was copied"
                ));
            }
        }
        // A connection dialled by address is a guest connection on both ends.
        Ok(if to_node == 0 { LinkAccess::Guest } else { LinkAccess::Member(NodeId(from.node)) })
    }

    /// Records the sender and the gossip of a Hello. Call it after `check_hello`, under the same
    /// lock. A rejected Hello counts only if it comes from this cluster.
    pub(crate) fn learn_hello(
        &mut self,
        hello: &Hello,
        admitted: bool,
        now: Instant,
    ) -> DirectoryChanges {
        let mut changes = DirectoryChanges::default();
        let from = hello.from.as_ref().map(|from| KnownNode {
            version: Release::name_of_sender(&from.version),
            ..from.clone()
        });
        if self.cluster_id.is_empty() && !hello.cluster_id.is_empty() && admitted {
            self.join_targets.retain(|_, target| now - target.last_seen < DISCOVERY_TTL);
            // An unverified copy has a higher start count than its original, and would displace it.
            let sender = from.iter().filter(|_| !hello.copied);
            // The sender comes last, because its gossip may list an earlier node at its address.
            let gossip = hello.known.iter().map(|known| (known, None));
            let members = gossip.chain(sender.map(|known| (known, Some(now))));
            for (known, heard) in members.filter(|(known, _)| known.node != 0) {
                if self.join_targets.len() < KNOWN_MAX {
                    let place = (hello.cluster_id.clone(), known.peer_address.clone());
                    let last_heard = heard.or_else(|| self.join_targets.get(&place)?.last_heard);
                    let target = JoinTarget { known: known.clone(), last_seen: now, last_heard };
                    self.join_targets.insert(place, target);
                }
            }
            return changes;
        }
        let same_cluster = hello.cluster_id == self.cluster_id;
        if let Some(from) = &from {
            if from.node == 0 && admitted {
                self.record_unjoined(from, true, now);
            } else if same_cluster && !hello.copied && from.node != self.local.node {
                // A handshake from a copy of this node does not mean that it was superseded; peers
                // report when it is.
                self.learn(from, &mut changes);
            }
        }
        if same_cluster {
            self.learn_all(&hello.known, now, &mut changes);
        }
        changes
    }

    /// Merges gossip.
    pub(crate) fn learn_all(
        &mut self,
        gossip: &[KnownNode],
        now: Instant,
        changes: &mut DirectoryChanges,
    ) {
        for known in gossip {
            if known.node == 0 {
                self.record_unjoined(known, false, now);
            } else {
                self.learn(known, changes);
            }
        }
    }

    fn learn(&mut self, claimed: &KnownNode, changes: &mut DirectoryChanges) {
        if claimed.node == 0 || self.cluster_id.is_empty() || self.removed.contains(&claimed.node) {
            return;
        }
        if claimed.node == self.local.node {
            let other_process = claimed.incarnation != self.local.incarnation;
            let is_duplicate = is_duplicate_start(&self.local, claimed);
            if other_process && claimed.start_count > self.local.start_count || is_duplicate {
                changes.superseded = Some(claimed.clone());
            }
            return;
        }
        if let Some(Entry { known, .. }) = self.nodes.get_mut(&claimed.node)
            && known.region.is_empty()
            && known.start_count == claimed.start_count
        {
            // The file of peers lacks the region.
            known.region.clone_from(&claimed.region);
        }
        match self.nodes.get(&claimed.node) {
            None if self.nodes.len() >= KNOWN_MAX => return,
            Some(Entry { known, .. })
                if claimed.start_count < known.start_count
                    || (claimed.start_count == known.start_count
                        && (known.incarnation != 0 || claimed.incarnation == 0)) =>
            {
                return;
            }
            _ => {}
        }
        self.version += 1;
        self.unjoined.remove(&claimed.peer_address);
        self.nodes.insert(claimed.node, Entry { known: claimed.clone(), version: self.version });
        changes.changed.push(claimed.clone());
    }

    fn record_unjoined(&mut self, claimed: &KnownNode, direct: bool, now: Instant) {
        let is_self = claimed.incarnation == self.local.incarnation;
        let member = self.nodes().any(|known| known.peer_address == claimed.peer_address);
        if is_self || (member && !direct) {
            return;
        }
        self.unjoined.retain(|_, entry| now - entry.last_seen < DISCOVERY_TTL);
        if self.unjoined.len() >= KNOWN_MAX && !self.unjoined.contains_key(&claimed.peer_address) {
            return;
        }
        let direct_before =
            self.unjoined.get(&claimed.peer_address).is_some_and(|entry| entry.direct);
        if !direct && direct_before {
            return;
        }
        let entry = UnjoinedNode { known: claimed.clone(), last_seen: now, direct };
        self.unjoined.insert(claimed.peer_address.clone(), entry);
    }

    /// Returns a batch of the nodes changed after `version`, and the version that the batch
    /// reaches.
    pub(crate) fn changed_since(&self, version: u64) -> (Vec<KnownNode>, u64) {
        let mut changed: Vec<&Entry> =
            self.nodes.values().filter(|entry| entry.version > version).collect();
        changed.sort_by_key(|entry| entry.version);
        let upto = match changed.get(GOSSIP_MAX - 1) {
            Some(last) => last.version,
            None => self.version,
        };
        changed.truncate(GOSSIP_MAX);
        (changed.into_iter().map(|entry| entry.known.clone()).collect(), upto)
    }
}

/// Checks that two nodes may work together. Both ends log the error, so it takes neither's view.
fn check_releases(local: &KnownNode, from: &KnownNode) -> Result<(), String> {
    let releases = Release::of_sender(&local.version).zip(Release::of_sender(&from.version));
    let (own, other) = releases.ok_or("a Hello with a malformed version")?;
    let (older, newer) = (own.min(other), own.max(other));
    match older.step_towards(newer) {
        Some(step) => Err(format!(
            "the nodes run versions {older} and {newer}, but may be only one minor version apart: \
             install {step} first, on every node"
        )),
        None => Ok(()),
    }
}

fn is_duplicate_start(known: &KnownNode, claimed: &KnownNode) -> bool {
    claimed.start_count == known.start_count
        && claimed.incarnation != known.incarnation
        && claimed.incarnation != 0
        && known.incarnation != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node: u64, start_count: u64, incarnation: u64) -> KnownNode {
        KnownNode {
            node,
            peer_address: format!("n{node}:{start_count}"),
            start_count,
            incarnation,
            version: "0.2.0".to_owned(),
            ..Default::default()
        }
    }

    fn directory(id: u64) -> Directory {
        Directory::new(if id == 0 { "" } else { "c" }.into(), node(id, 1, 1000 + id))
    }

    fn hello(from: KnownNode, to_node: u64) -> Hello {
        Hello {
            protocol: PROTOCOL,
            cluster_id: if from.node == 0 { "" } else { "c" }.into(),
            from: Some(from),
            to_node,
            lane: 1,
            ..Default::default()
        }
    }

    fn refusal(result: Result<LinkAccess, LinkError>) -> String {
        match result {
            Err(LinkError::Refused(why)) => why,
            other => panic!("not refused: {other:?}"),
        }
    }

    #[test]
    fn handshake_admission_rules() {
        let directory = directory(1);
        let from_2 = hello(node(2, 1, 7), 1);
        assert_eq!(
            directory.check_hello(&from_2, 0).expect("a member"),
            LinkAccess::Member(NodeId(2))
        );
        let by_address = hello(node(2, 1, 7), 0);
        assert_eq!(directory.check_hello(&by_address, 0).expect("a guest"), LinkAccess::Guest);
        let unjoined = hello(node(0, 1, 7), 0);
        assert_eq!(directory.check_hello(&unjoined, 0).expect("a guest"), LinkAccess::Guest);

        let other_cluster = Hello { cluster_id: "d".into(), ..from_2.clone() };
        assert!(refusal(directory.check_hello(&other_cluster, 0)).contains("cluster c, not d"));
        let newer = Hello { protocol: PROTOCOL + 1, ..from_2.clone() };
        assert!(refusal(directory.check_hello(&newer, 0)).contains("protocol"));
        let misdirected = hello(node(2, 1, 7), 3);
        assert!(refusal(directory.check_hello(&misdirected, 0)).contains("this is node 1, not 3"));
        assert!(refusal(directory.check_hello(&from_2, 3)).contains("instead of 3"));
        let duplicate = hello(node(1, 9, 7), 0);
        assert!(refusal(directory.check_hello(&duplicate, 0)).contains("uses its id"));
        let own = hello(directory.local().clone(), 0);
        assert!(matches!(directory.check_hello(&own, 0), Err(LinkError::Myself)));
        assert!(refusal(directory.check_hello(&Hello::default(), 0)).contains("without a sender"));
    }

    #[test]
    fn a_lower_start_or_a_second_process_with_the_same_one_is_refused() {
        let mut directory = directory(1);
        let now = Instant::now();
        let first = hello(node(2, 5, 7), 1);
        assert_eq!(directory.learn_hello(&first, true, now).changed.len(), 1);
        assert!(directory.check_hello(&first, 2).is_ok(), "the same process again");
        assert!(
            refusal(directory.check_hello(&hello(node(2, 4, 8), 1), 2)).contains("rolled back")
        );
        assert!(refusal(directory.check_hello(&hello(node(2, 5, 8), 1), 2)).contains("was copied"));
        assert!(directory.check_hello(&hello(node(2, 6, 8), 1), 2).is_ok(), "a restart");

        let stale = hello(node(2, 4, 8), 1);
        assert!(directory.learn_hello(&stale, false, now).changed.is_empty());
        assert_eq!(directory.get(NodeId(2)).expect("known").start_count, 5);
    }

    #[test]
    fn an_incarnation_that_was_not_known_is_learned_with_the_same_start() {
        let mut directory = directory(1);
        let mut changes = DirectoryChanges::default();
        directory.learn_all(&[node(2, 5, 0)], Instant::now(), &mut changes);
        assert!(directory.check_hello(&hello(node(2, 5, 7), 1), 2).is_ok());
        directory.learn_hello(&hello(node(2, 5, 7), 1), true, Instant::now());
        assert!(refusal(directory.check_hello(&hello(node(2, 5, 8), 1), 2)).contains("was copied"));
    }

    #[test]
    fn node_detects_its_duplicate_from_gossip() {
        let mut directory = directory(1);
        let now = Instant::now();
        for (claimed, superseded) in [
            (node(1, 0, 9), false),
            (directory.local().clone(), false),
            (node(1, 1, 9), true),
            (node(1, 2, 9), true),
        ] {
            let mut changes = DirectoryChanges::default();
            directory.learn_all(std::slice::from_ref(&claimed), now, &mut changes);
            assert_eq!(changes.superseded.is_some(), superseded, "{claimed:?}");
        }
    }

    #[test]
    fn a_later_node_at_the_same_address_is_a_successor() {
        let mut directory = directory(9);
        let at =
            |id, address: &str| KnownNode { peer_address: address.to_owned(), ..node(id, 1, id) };
        let known = [at(2, "a:1"), at(3, "n9:1"), at(4, "b:1"), at(5, "a:1")];
        directory.learn_all(&known, Instant::now(), &mut DirectoryChanges::default());
        let found = [2, 3, 4, 5, 6].map(|id| directory.has_successor(NodeId(id), |_| true));
        assert_eq!(found, [true, true, false, false, false]);
        let found = [2, 3].map(|id| directory.has_successor(NodeId(id), |_| false));
        assert_eq!(found, [false, true], "n2 may be back at its address");
    }

    #[test]
    fn a_forgotten_node_stays_out() {
        let mut directory = directory(1);
        let now = Instant::now();
        directory.learn_hello(&hello(node(2, 5, 7), 1), true, now);
        directory.forget(NodeId(2));
        assert!(refusal(directory.check_hello(&hello(node(2, 6, 8), 1), 0)).contains("removed"));
        let changes = directory.learn_hello(&hello(node(2, 6, 8), 1), false, now);
        assert!(changes.changed.is_empty() && directory.get(NodeId(2)).is_none());
    }

    #[test]
    fn gossip_resumes_from_the_last_version() {
        let mut directory = directory(1);
        let all: Vec<_> = (2..2 + 600).map(|id| node(id, 1, id)).collect();
        directory.learn_all(&all, Instant::now(), &mut DirectoryChanges::default());
        let (mut received, mut version) = (Vec::new(), 0);
        while version < directory.version() {
            let (batch, upto) = directory.changed_since(version);
            assert!(!batch.is_empty() && batch.len() <= GOSSIP_MAX && upto > version);
            received.extend(batch);
            version = upto;
        }
        assert_eq!(received, all);
    }

    #[test]
    fn unjoined_nodes_are_gossiped_one_hop_and_expire() {
        let mut directory = directory(0);
        let now = Instant::now();
        let mut from = hello(node(0, 1, 7), 0);
        from.from.as_mut().expect("set above").peer_address = "direct:1".into();
        from.known = vec![KnownNode { peer_address: "gossiped:1".into(), ..node(0, 1, 8) }];
        directory.learn_hello(&from, true, now);
        let known: Vec<_> = directory.unjoined(now).into_iter().map(|s| s.peer_address).collect();
        assert_eq!(known, ["direct:1", "gossiped:1"]);
        let claimed = directory.hello(0, 1, now, String::new()).known;
        assert_eq!(claimed.len(), 1, "only the direct contact");
        assert!(directory.unjoined(now + DISCOVERY_TTL).is_empty());
    }

    #[test]
    fn joining_node_does_not_prefer_a_copy_to_its_original() {
        let (mut directory, now) = (directory(0), Instant::now());
        let (original, copy) = (node(3, 6, 7), node(3, 7, 8));
        directory.learn_hello(&hello(original.clone(), 0), true, now);
        directory.learn_hello(&Hello { copied: true, ..hello(copy, 0) }, true, now);
        directory.set_identity("c", NodeId(4));
        assert_eq!(directory.get(NodeId(3)), Some(&original));
        assert!(directory.check_hello(&hello(original, 4), 0).is_ok());
    }

    #[test]
    fn only_the_chosen_cluster_is_asked_to_join() {
        let (mut directory, now) = (directory(0), Instant::now());
        let (member, stranger) = (node(2, 5, 7), node(3, 1, 8));
        // The cluster's gossip has former members at the addresses of both.
        let known = vec![KnownNode { node: 1, incarnation: 5, ..member.clone() }, node(3, 1, 6)];
        directory.learn_hello(&Hello { known, ..hello(member.clone(), 9) }, true, now);
        let other = Hello { cluster_id: "d".into(), ..hello(stranger.clone(), 0) };
        directory.learn_hello(&other, true, now);
        assert!(directory.chosen_targets(now).is_empty());
        directory.choose_cluster_of(&member);
        directory.choose_cluster_of(&node(0, 1, 9));
        assert_eq!(directory.chosen_targets(now), [member.clone(), node(3, 1, 6)]);
        assert!(directory.is_stranger(&stranger) && !directory.is_stranger(&member));
        directory.set_identity("c", NodeId(4));
        assert!(!directory.is_stranger(&member), "the handshake checks a member's cluster");
    }

    #[test]
    fn a_claim_names_a_running_member_and_prefers_the_chosen_cluster() {
        let (mut directory, now) = (directory(0), Instant::now());
        let member = |id| KnownNode { address: format!("client{id}"), ..node(id, 1, id) };
        let claim = |directory: &Directory, at| {
            directory.claim(at).map(|it| (it.cluster_id + " " + &it.member_address, it.is_joining))
        };
        assert_eq!(claim(&directory, now), None);
        for (sender, other) in [(2, 3), (3, 2)] {
            let known = vec![member(1), member(other)];
            directory.learn_hello(&Hello { known, ..hello(member(sender), 1) }, true, now);
            assert_eq!(claim(&directory, now), Some(("c client2".to_owned(), false)));
        }
        directory.learn_hello(&Hello { cluster_id: "d".into(), ..hello(member(7), 0) }, true, now);
        directory.choose_cluster_of(&member(7));
        assert_eq!(claim(&directory, now), Some(("d client7".to_owned(), true)));
        assert_eq!(claim(&directory, now + DISCOVERY_TTL), None);
    }

    #[test]
    fn unjoined_node_discovers_join_targets() {
        let mut directory = directory(0);
        let mut from = hello(node(2, 5, 7), 0);
        from.known = vec![node(3, 1, 8), node(0, 1, 9)];
        assert_eq!(directory.check_hello(&from, 0).expect("a guest"), LinkAccess::Guest);
        let now = Instant::now();
        let changes = directory.learn_hello(&from, true, now);
        assert!(changes.changed.is_empty() && directory.nodes().next().is_none(), "no peers");
        let targets = |directory: &Directory, at| {
            directory.join_targets(at).into_iter().map(|known| known.node).collect::<Vec<_>>()
        };
        assert_eq!(targets(&directory, now), [2, 3]);
        assert_eq!(targets(&directory, now + DISCOVERY_TTL), [0_u64; 0]);
        directory.learn_hello(&hello(node(4, 1, 9), 0), false, now);
        assert_eq!(targets(&directory, now), [2, 3], "not one that was refused");
        let mut of_another = hello(node(5, 1, 3), 0);
        of_another.cluster_id = "d".into();
        directory.learn_hello(&of_another, true, now);
        let changes = directory.set_identity("c", NodeId(9));
        assert_eq!(changes.changed.iter().map(|known| known.node).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(targets(&directory, now), [0_u64; 0], "it has joined");
        directory.learn_hello(&from, true, now);
        assert_eq!(directory.nodes().count(), 2);
        assert_eq!(targets(&directory, now), [0_u64; 0]);
    }
}

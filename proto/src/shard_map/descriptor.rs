//! Defines and validates the parts of a shard map: ids, shards, replicas, keyspaces and nodes.
//! [`super::ShardMap`] checks the invariants between them.

use std::collections::BTreeSet;
use std::fmt;

use crate::entity::{EntityRule, EntityRuleError};
use crate::limits::{KeyspaceNameError, check_keyspace_name};
use crate::reason::{Fault, Reason, metadata};
use crate::ring::{Arc, Position, TilingError};
use crate::v1;
pub use crate::v1::NodeState;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
        #[cfg_attr(feature = "serde", serde(transparent))]
        pub struct $name(pub $inner);

        /// Formats the plain number.
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Id of a node, stored in its data directory and independent of its address. Starts at 1.
    NodeId(u64)
}
number! {
    /// Id of a shard and its group. [`META_SHARD`] is 0; data shards start at 1.
    ShardId(u64)
}
number! {
    /// Id of a replica. Starts at 1 and is never reused.
    ReplicaId(u64)
}
number! {
    /// Id of a keyspace. Never reused.
    KeyspaceId(u32)
}
number! {
    /// Id of a ring. [`DEFAULT_RING_ID`] is 0, and any other is that of the ring's first shard.
    RingId(u64)
}
number! {
    /// Change counter of a shard's descriptor or of the whole map. Higher is newer.
    Epoch(u64)
}

/// The ring that always exists. The meta group has its layout.
pub const DEFAULT_RING_ID: RingId = RingId(0);
/// The meta group: holds the cluster's own records. It has no arc.
pub const META_SHARD: ShardId = ShardId(0);
/// Keyspace of the cluster's records. It lives in [`META_SHARD`], outside the ring; clients may not
/// write it.
pub const SYSTEM_KEYSPACE: KeyspaceId = KeyspaceId(0);
/// See [`SYSTEM_KEYSPACE`].
pub const SYSTEM_KEYSPACE_NAME: &str = "system";
/// Reserved name prefix of deleted keyspaces.
pub const DELETED_KEYSPACE_PREFIX: &str = "_deleted-";
/// The keyspace that always exists. An empty name refers to it.
pub const DEFAULT_KEYSPACE: KeyspaceId = KeyspaceId(1);
/// See [`DEFAULT_KEYSPACE`].
pub const DEFAULT_KEYSPACE_NAME: &str = "default";
/// The bit that is set in the id under which a keyspace's indexes keep their entries, and in no id
/// of the map.
pub const HIDDEN_BIT: u32 = 1 << 31;

/// Role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaRole {
    /// Votes and counts for the quorum.
    Voter,
    /// A read replica.
    Learner,
    /// A role from a newer version, which may not serve reads. Occurs only in a client's map.
    Newer,
}

/// One replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    /// The replica's id.
    pub id: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// The replica's role.
    pub role: ReplicaRole,
    /// Whether the replica is still catching up and serves no reads.
    pub joining: bool,
    /// Whether this joining learner will be promoted to voter.
    pub becomes_voter: bool,
    /// The replica that is removed when this one is promoted.
    pub replaces: Option<ReplicaId>,
    /// Whether this voter is being removed without a replacement.
    pub goes: bool,
}

/// Desired number of read replicas per data shard in one zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadReplicas {
    /// The zone. Empty means any node, in addition to the per-zone settings.
    pub zone: String,
    /// Read replicas per shard.
    pub learners: u32,
}

/// A shard and its replicas.
///
/// Invariants: `replicas` has at most one entry per node and, except in a client's map, at least
/// one voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// Its id.
    pub id: ShardId,
    /// Its ring, which never changes.
    pub ring: RingId,
    /// The shard's arc; `None` exactly for [`META_SHARD`].
    pub arc: Option<Arc>,
    /// Raised by every split, merge and membership change.
    pub epoch: Epoch,
    /// All replicas.
    pub replicas: Vec<Replica>,
    /// The last known leader: a hint. Always one of the replicas' nodes.
    pub leader: Option<NodeId>,
    /// The term of that hint; 0 before the first.
    pub leader_term: u64,
    /// True until all initial replicas exist.
    pub forming: bool,
}

/// A keyspace and its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyspace {
    /// Its id.
    pub id: KeyspaceId,
    /// `[a-z0-9_-]{1,64}`.
    pub name: String,
    /// The ring that holds its keys. Fixed at creation.
    pub ring: RingId,
    /// The entity rule. Fixed at creation.
    pub rule: EntityRule,
    /// How long old versions stay readable, in milliseconds.
    pub history_ms: u64,
    /// Increases with every change of the settings; 0 means the defaults.
    pub revision: u64,
    /// 0 if the keyspace is open. Otherwise requests must name it as [`fenced_name`] does.
    pub fence: u64,
    /// Earliest creation time of a request id that may write here, in milliseconds; 0 for any.
    pub retries_from_ms: u64,
    /// The version at which a restore opened the keyspace, or at which it was created under what
    /// may be a deleted one's name; otherwise 0.
    pub readable_from: u64,
    /// Its ring's [`v1::Losses::kept_upto`].
    pub kept_upto: u64,
    /// Its ring's [`v1::Losses::lost_before`].
    pub lost_before: u64,
    /// Whether shards keep no change log for the keyspace.
    pub change_log_off: bool,
    /// Its indexes by ascending id. They stay unparsed, so that a client can use a map with fields
    /// of a newer version.
    pub indexes: Vec<v1::Index>,
}

/// A node's entry in the map. Unknown addresses are empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// host:port of the public listener.
    pub address: String,
    /// host:port of the listener for peers.
    pub peer_address: String,
    /// host:port of the HTTP listener.
    pub http_address: String,
    /// Failure domain.
    pub zone: String,
    /// The region that contains its zone; empty if it names none.
    pub region: String,
    /// Lifecycle state; `Unspecified` for a state from a newer version.
    pub state: NodeState,
    /// Software version.
    pub version: String,
    /// Random value of the node's join request; 0 for nodes present at bootstrap.
    pub join_nonce: u64,
    /// Share of replicas in thousandths of the default; 0 means 1,000.
    pub weight: u32,
}

/// A defect in a shard map that could misroute requests.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShardMapError {
    /// The arcs do not tile the ring.
    #[error("shard map: {0}")]
    Tiling(#[from] TilingError),
    /// An invalid ring.
    #[error("shard map: ring {id}: {why}")]
    Ring {
        /// Its id.
        id: RingId,
        /// The defect.
        why: &'static str,
    },
    /// An invalid shard.
    #[error("shard map: shard {id}: {why}")]
    Shard {
        /// Its id.
        id: ShardId,
        /// The defect.
        why: &'static str,
    },
    /// An invalid keyspace.
    #[error("shard map: keyspace {id}: {why}")]
    Keyspace {
        /// Its id.
        id: KeyspaceId,
        /// The defect.
        why: &'static str,
    },
    /// An invalid keyspace name.
    #[error("shard map: {0}")]
    Name(#[from] KeyspaceNameError),
    /// An invalid entity rule.
    #[error("shard map: {0}")]
    Rule(#[from] EntityRuleError),
    /// An invalid node.
    #[error("shard map: node {id}: {why}")]
    Node {
        /// Its id.
        id: NodeId,
        /// The defect.
        why: &'static str,
    },
    /// The cluster id is wrong or missing.
    #[error("shard map: cluster id is {got:?}, expected {wanted:?}")]
    Cluster {
        /// The expected cluster; empty if any is accepted.
        wanted: String,
        /// The cluster in the map.
        got: String,
    },
    /// A count exceeds the limit for writing a map.
    #[error("shard map: {got} {what}, at most {max}")]
    TooMany {
        /// The counted items.
        what: &'static str,
        /// The limit.
        max: usize,
        /// The actual count.
        got: usize,
    },
}

impl Shard {
    /// Validates one shard.
    pub fn from_proto(shard: &v1::Shard) -> Result<Shard, ShardMapError> {
        let checked = Shard::for_client(shard)?;
        let invalid = |why| Err(ShardMapError::Shard { id: checked.id, why });
        if checked.replicas.iter().any(|replica| replica.role == ReplicaRole::Newer) {
            return invalid("a replica has no known role");
        }
        if checked.voters().next().is_none() {
            return invalid("it has no voter");
        }
        Ok(checked)
    }

    /// Validates one shard, allowing replica roles from a newer version.
    pub(super) fn for_client(shard: &v1::Shard) -> Result<Shard, ShardMapError> {
        let id = ShardId(shard.id);
        let invalid = |why| ShardMapError::Shard { id, why };
        let arc = match id {
            META_SHARD if shard.start == 0 && shard.end == 0 && shard.ring == 0 => None,
            META_SHARD => return Err(invalid("the meta group has no arc")),
            _ => {
                Some(Arc::new(shard.start, shard.end).ok_or(invalid("its arc is empty or wraps"))?)
            }
        };
        let mut replicas = Vec::with_capacity(shard.replicas.len());
        let mut nodes = BTreeSet::new();
        for replica in &shard.replicas {
            let role = match replica.role() {
                v1::ReplicaRole::Voter => ReplicaRole::Voter,
                v1::ReplicaRole::Learner => ReplicaRole::Learner,
                v1::ReplicaRole::Unspecified => ReplicaRole::Newer,
            };
            if replica.id == 0 || replica.node == 0 {
                return Err(invalid("a replica has no id or no node"));
            }
            if !nodes.insert(replica.node) {
                return Err(invalid("a node holds two of its replicas"));
            }
            replicas.push(Replica {
                id: ReplicaId(replica.id),
                node: NodeId(replica.node),
                role,
                joining: replica.joining,
                becomes_voter: replica.becomes_voter,
                replaces: (replica.replaces != 0).then_some(ReplicaId(replica.replaces)),
                goes: replica.goes,
            });
        }
        let epoch = Epoch(shard.epoch);
        let mut checked = Shard {
            id,
            ring: RingId(shard.ring),
            arc,
            epoch,
            replicas,
            leader: None,
            leader_term: 0,
            forming: shard.forming,
        };
        checked.learn_leader(NodeId(shard.leader_node), shard.leader_term);
        Ok(checked)
    }

    /// Converts to the wire form.
    pub fn to_proto(&self) -> v1::Shard {
        let replica = |replica: &Replica| v1::Replica {
            id: replica.id.0,
            node: replica.node.0,
            role: match replica.role {
                ReplicaRole::Voter => v1::ReplicaRole::Voter,
                ReplicaRole::Learner => v1::ReplicaRole::Learner,
                ReplicaRole::Newer => v1::ReplicaRole::Unspecified,
            }
            .into(),
            joining: replica.joining,
            becomes_voter: replica.becomes_voter,
            replaces: replica.replaces.map_or(0, |id| id.0),
            goes: replica.goes,
        };
        v1::Shard {
            id: self.id.0,
            start: self.arc.map_or(0, |arc| arc.start().0),
            end: self.arc.map_or(0, |arc| arc.end()),
            epoch: self.epoch.0,
            replicas: self.replicas.iter().map(replica).collect(),
            leader_node: self.leader.map_or(0, |node| node.0),
            leader_term: self.leader_term,
            forming: self.forming,
            ring: self.ring.0,
        }
    }

    /// Returns whether the shard holds this position of a ring. Always false for the meta group.
    pub fn contains(&self, ring: RingId, position: Position) -> bool {
        self.ring == ring && self.arc.is_some_and(|arc| arc.contains(position))
    }

    /// Returns the replica on a node.
    pub fn replica_on(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// Returns the voters.
    pub fn voters(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.role == ReplicaRole::Voter)
    }

    /// Returns the learners.
    pub fn learners(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.role == ReplicaRole::Learner)
    }

    /// Applies a leader hint if its term is higher, or equal while no leader is known. Returns
    /// whether it did. Ignores a node without a replica: either the hint or the map is stale.
    pub fn learn_leader(&mut self, node: NodeId, term: u64) -> bool {
        let applies = self.is_news(node, term);
        if applies {
            (self.leader, self.leader_term) = (Some(node), term);
        }
        applies
    }

    /// Returns whether [`Shard::learn_leader`] would apply the hint.
    pub fn is_news(&self, node: NodeId, term: u64) -> bool {
        let newer = term > self.leader_term || (term == self.leader_term && self.leader.is_none());
        newer && self.replica_on(node).is_some()
    }
}

impl Keyspace {
    /// Returns the name that a deleted keyspace has until its keys are gone. Clients of every
    /// version accept it, and nodes of the first release preserve it when they write the map.
    pub fn deleted_name(id: KeyspaceId) -> String {
        format!("{DELETED_KEYSPACE_PREFIX}{}", id.0)
    }

    /// Returns whether the keyspace is deleted and so hidden from clients.
    pub fn is_deleted(&self) -> bool {
        self.name
            .strip_prefix(DELETED_KEYSPACE_PREFIX)
            .is_some_and(|id| id == self.id.0.to_string())
    }

    /// Returns whether only requests with the keyspace's fence are served.
    pub fn is_closed(&self) -> bool {
        self.fence != 0
    }

    /// Fails with `UNSUPPORTED` if the keyspace's change log is off.
    pub fn check_change_log(&self) -> Result<(), Fault> {
        if self.change_log_off { Err(crate::feed::log_off(&self.name)) } else { Ok(()) }
    }

    /// Looks up an index, or fails with `INDEX_NOT_FOUND`.
    pub fn index(&self, name: &str) -> Result<&v1::Index, Fault> {
        let found = self.indexes.iter().find(|index| index.name == name);
        found.ok_or_else(|| index_not_found(&self.name, name))
    }

    /// Checks a request's fence, which is 0 if it names none. An open keyspace refuses every fence,
    /// and so the late requests of a restore that has ended.
    pub fn check_fence(&self, fence: u64) -> Result<(), Fault> {
        let name = &self.name;
        let message = match (self.fence, fence) {
            (current, named) if current == named => return Ok(()),
            (_, 0) => format!(
                "keyspace {name} is closed, by an operator or until its restore ends: look for a \
                 restore with `coracle operation ls`, or run `coracle keyspace open {name}`"
            ),
            (0, _) => format!(
                "keyspace {name} is open and accepts no fence: the restore that used this one has \
                 ended or was cancelled; see `coracle operation ls`"
            ),
            _ => format!(
                "keyspace {name} is closed with another fence: a later run of a restore has taken \
                 over, or an operator has closed it; see `coracle operation ls`"
            ),
        };
        Err(Fault::new(Reason::KeyspaceClosed, message).with(metadata::KEYSPACE, name))
    }

    /// Checks the creation time of a write's request id. A restored backup may hold an older write,
    /// but not its result, so a retry would be applied twice. A closed keyspace accepts any time:
    /// only its restore can write to it.
    pub fn check_request_id(&self, created_ms: u64) -> Result<(), Fault> {
        if created_ms >= self.retries_from_ms || self.is_closed() {
            return Ok(());
        }
        let message = format!(
            "keyspace {} was created or restored after this write began: use a new request id, \
             unless an earlier attempt may have been applied",
            self.name
        );
        Err(Fault::new(Reason::RetryWindowPassed, message)
            .with(metadata::KEYSPACE, &self.name)
            .with(metadata::FLOOR, self.retries_from_ms - 1))
    }

    /// Checks the version of a read or a resume token, which is 0 while a leader may choose it. One
    /// from before the end of a restore would miss restored keys, and one from before the creation
    /// may be a deleted keyspace's. A reader from before a recovery may have seen lost writes.
    pub fn check_version(&self, version: u64) -> Result<(), Fault> {
        self.check_loss(version, 0)?;
        self.check_readable_from(version)
    }

    /// Checks the version of a reader that has seen nothing above it, and so may pass a recovery.
    pub fn check_cursor(&self, version: u64) -> Result<(), Fault> {
        self.check_loss(version, self.kept_upto)?;
        self.check_readable_from(version)
    }

    fn check_loss(&self, version: u64, kept_upto: u64) -> Result<(), Fault> {
        if version <= kept_upto || version >= self.lost_before {
            return Ok(());
        }
        let oldest = self.lost_before.max(self.readable_from);
        let message = format!(
            "the cluster has lost writes that this version may have shown, and the oldest is \
             {oldest}: start again without the version or the resume token"
        );
        Err(Fault::new(Reason::VersionGone, message)
            .with(metadata::KEYSPACE, &self.name)
            .with(metadata::OLDEST_VERSION, oldest))
    }

    /// Checks a version like [`Keyspace::check_version`], but ignores lost writes.
    pub fn check_readable_from(&self, version: u64) -> Result<(), Fault> {
        if version == 0 || version >= self.readable_from {
            return Ok(());
        }
        let (name, oldest) = (&self.name, self.readable_from.max(self.lost_before));
        let message = format!(
            "keyspace {name} was created or restored after this version, and the oldest is \
             {oldest}: start again without the version or the resume token"
        );
        Err(Fault::new(Reason::VersionGone, message)
            .with(metadata::KEYSPACE, name)
            .with(metadata::OLDEST_VERSION, oldest))
    }

    /// Validates one keyspace.
    pub fn from_proto(keyspace: &v1::Keyspace) -> Result<Keyspace, ShardMapError> {
        let id = KeyspaceId(keyspace.id);
        check_keyspace_name(&keyspace.name)?;
        let reserved = match keyspace.name.as_str() {
            SYSTEM_KEYSPACE_NAME => Some(SYSTEM_KEYSPACE),
            DEFAULT_KEYSPACE_NAME => Some(DEFAULT_KEYSPACE),
            _ => None,
        };
        if reserved.unwrap_or(id) != id
            || (reserved.is_none() && (id == SYSTEM_KEYSPACE || id == DEFAULT_KEYSPACE))
        {
            let why = "system and default must have the reserved ids 0 and 1";
            return Err(ShardMapError::Keyspace { id, why });
        }
        if id.0 & HIDDEN_BIT != 0 {
            return Err(ShardMapError::Keyspace { id, why: "its id is reserved for indexes" });
        }
        let rule = keyspace.entity_rule.as_ref().ok_or(EntityRuleError::Unknown)?;
        let (rule, name) = (EntityRule::try_from(rule)?, keyspace.name.clone());
        Ok(Keyspace {
            id,
            name,
            ring: RingId(keyspace.ring),
            rule,
            history_ms: keyspace.history_ms,
            revision: keyspace.revision,
            fence: keyspace.fence,
            retries_from_ms: keyspace.retries_from_ms,
            readable_from: keyspace.readable_from,
            kept_upto: 0,
            lost_before: 0,
            change_log_off: keyspace.change_log_off,
            indexes: keyspace.indexes.clone(),
        })
    }

    /// Converts to the wire form.
    pub fn to_proto(&self) -> v1::Keyspace {
        v1::Keyspace {
            id: self.id.0,
            name: self.name.clone(),
            entity_rule: Some(self.rule.into()),
            history_ms: self.history_ms,
            revision: self.revision,
            fence: self.fence,
            retries_from_ms: self.retries_from_ms,
            readable_from: self.readable_from,
            change_log_off: self.change_log_off,
            ring: self.ring.0,
            indexes: self.indexes.clone(),
        }
    }
}

/// Returns the error for an index that a keyspace does not have.
pub fn index_not_found(keyspace: &str, name: &str) -> Fault {
    let message = format!(
        "keyspace {keyspace} has no index {name:.64}: create it, or see \
         `coracle index ls -k {keyspace}`"
    );
    Fault::new(Reason::IndexNotFound, message)
        .with(metadata::KEYSPACE, keyspace)
        .with(metadata::INDEX_NAME, format_args!("{name:.64}"))
}

/// Returns the name by which requests address a keyspace with this fence: `NAME@FENCE`, or `NAME`
/// for 0.
pub fn fenced_name(name: &str, fence: u64) -> String {
    match fence {
        0 => name.to_owned(),
        _ => format!("{name}@{fence}"),
    }
}

/// Splits a request's keyspace into its name and its fence, which is 0 if there is none. Only what
/// [`fenced_name`] writes counts as a fence; any other `@` stays in the name and makes it invalid.
pub fn split_fence(requested: &str) -> (&str, u64) {
    let split = requested.split_once('@').and_then(|(name, digits)| {
        // `parse` also accepts a sign and leading zeros.
        let is_canonical = digits.starts_with(|first| matches!(first, '1'..='9'));
        Some((name, digits.parse().ok().filter(|_| is_canonical && !name.is_empty())?))
    });
    split.unwrap_or((requested, 0))
}

impl Node {
    /// Validates one node.
    pub fn from_proto(node: &v1::Node) -> Result<Node, ShardMapError> {
        let id = NodeId(node.id);
        if id.0 == 0 {
            return Err(ShardMapError::Node { id, why: "ids start at 1" });
        }
        Ok(Node {
            id,
            address: node.address.clone(),
            peer_address: node.peer_address.clone(),
            http_address: node.http_address.clone(),
            zone: node.zone.clone(),
            region: node.region.clone(),
            state: node.state(),
            version: node.version.clone(),
            join_nonce: node.join_nonce,
            weight: node.weight,
        })
    }

    /// Converts to the wire form.
    pub fn to_proto(&self) -> v1::Node {
        v1::Node {
            id: self.id.0,
            address: self.address.clone(),
            peer_address: self.peer_address.clone(),
            zone: self.zone.clone(),
            region: self.region.clone(),
            state: self.state.into(),
            version: self.version.clone(),
            join_nonce: self.join_nonce,
            weight: self.weight,
            http_address: self.http_address.clone(),
        }
    }
}

pub(super) fn check_count(what: &'static str, max: usize, got: usize) -> Result<(), ShardMapError> {
    if got > max {
        return Err(ShardMapError::TooMany { what, max, got });
    }
    Ok(())
}

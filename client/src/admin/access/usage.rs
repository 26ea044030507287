//! Defines what nodes report about their callers and security settings, and recorded erasures.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::credentials::Sha256;
use coracle_proto::v1;

use crate::topology::NodeId;

/// Result of [`Access::usage`](super::Access::usage).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Usage {
    /// The reports of the nodes that answered.
    pub nodes: BTreeMap<NodeId, NodeUsage>,
    /// The other nodes, each with the cause.
    pub unreported: BTreeMap<NodeId, String>,
    /// The estimated size of one replica of each keyspace with a quota, by keyspace id.
    pub stored_bytes: BTreeMap<u32, u64>,
}

/// A node's security settings and callers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct NodeUsage {
    /// The revision of the policy that it has stored, if any.
    pub revision: Option<u64>,
    /// Whether it accepts plain text by `listen.insecure`.
    pub insecure: bool,
    /// Hash of its certificate's key; `None` without credentials.
    pub key_hash: Option<Sha256>,
    /// Key hash of the CA that signed its certificate.
    pub authority: Option<Sha256>,
    /// Key hashes of the CAs that it trusts for nodes.
    pub trusted: Vec<Sha256>,
    /// Its `storage.forget_after`.
    pub forget_after: Duration,
    /// Its callers since it started.
    pub callers: Vec<CallerUsage>,
}

/// Requests of one principal over one kind of connection, on one node.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct CallerUsage {
    /// The caller's first principal; `anyone` without a credential.
    pub principal: String,
    /// Whether the connections were not encrypted.
    pub plain_text: bool,
    /// Key hash of the CA that signed its certificate, if it has one.
    pub authority: Option<Sha256>,
    /// Operations admitted.
    pub operations: u64,
    /// Bytes of their requests and responses.
    pub bytes: u64,
    /// Requests refused for lack of a grant or by a limit.
    pub refused: u64,
    /// Time since its last request.
    pub idle: Duration,
    /// End of its latest credential in milliseconds since 1970, if any.
    pub expires_at_ms: Option<u64>,
}

/// Result of [`Access::record_erasure`](super::Access::record_erasure).
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ErasureRecorded {
    /// The time within which deleted values leave the disks of the nodes that answered.
    pub forget_after: Duration,
    /// Nodes that did not answer.
    pub unreached_nodes: Vec<NodeId>,
    /// The time by which each scheduled backup that is not continuous begins a base that lists the
    /// erasure, in milliseconds since 1970; `None` if the keyspace's ring has no such backup.
    pub bases_due_ms: Option<u64>,
    /// The ring's backups with neither deltas nor a schedule. They lack the erasure until their next
    /// base.
    pub unscheduled_backups: Vec<String>,
}

/// An erased prefix. A key was erased if its first `prefix_length` bytes have `prefix_hash`.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "camelCase"))]
pub struct Erasure {
    /// The keyspace's name.
    pub keyspace: String,
    /// The keyspace's id.
    pub keyspace_id: u32,
    /// Length of the prefix.
    pub prefix_length: u32,
    /// SHA-256 of the prefix.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::json::hex"))]
    pub prefix_hash: Bytes,
    /// Time of the latest erasure in milliseconds since 1970.
    pub erased_at_ms: u64,
}

/// Result of [`Access::erasures`](super::Access::erasures).
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ErasurePage {
    /// At most 1,000 erasures.
    pub erasures: Vec<Erasure>,
    /// The token for the next page; `None` after the last.
    pub resume_token: Option<Bytes>,
}

impl Usage {
    pub(super) fn from_wire(response: v1::GetUsageResponse) -> Usage {
        let (reported, unreported): (Vec<_>, Vec<_>) =
            response.nodes.into_iter().partition(|node| node.error.is_empty());
        let report = |node: v1::NodeUsage| (NodeId(node.node), NodeUsage::from_wire(node));
        Usage {
            nodes: reported.into_iter().map(report).collect(),
            unreported: unreported.into_iter().map(|it| (NodeId(it.node), it.error)).collect(),
            stored_bytes: response.stored.iter().map(|it| (it.keyspace, it.bytes)).collect(),
        }
    }
}

impl NodeUsage {
    fn from_wire(node: v1::NodeUsage) -> NodeUsage {
        NodeUsage {
            revision: node.revision,
            insecure: node.insecure,
            key_hash: Sha256::from_bytes(&node.key_hash),
            authority: Sha256::from_bytes(&node.authority),
            trusted: node.trusted.iter().filter_map(|hash| Sha256::from_bytes(hash)).collect(),
            forget_after: Duration::from_millis(node.forget_after_ms),
            callers: node.callers.into_iter().map(CallerUsage::from_wire).collect(),
        }
    }
}

impl CallerUsage {
    fn from_wire(caller: v1::CallerUsage) -> CallerUsage {
        CallerUsage {
            principal: caller.principal,
            plain_text: caller.plain_text,
            authority: Sha256::from_bytes(&caller.authority),
            operations: caller.operations,
            bytes: caller.bytes,
            refused: caller.refused,
            idle: Duration::from_millis(caller.idle_ms),
            expires_at_ms: Some(caller.expires_at_ms).filter(|at| *at > 0),
        }
    }
}

impl Erasure {
    /// Creates the record of an erasure that another cluster made. The keyspace's id is left 0.
    pub fn new(
        keyspace: impl Into<String>,
        prefix_length: u32,
        prefix_hash: Bytes,
        erased_at_ms: u64,
    ) -> Erasure {
        let keyspace = keyspace.into();
        Erasure { keyspace, keyspace_id: 0, prefix_length, prefix_hash, erased_at_ms }
    }

    pub(in crate::admin) fn to_wire(&self) -> v1::Erasure {
        v1::Erasure {
            keyspace: Some(v1::KeyspaceRef { name: self.keyspace.clone(), id: self.keyspace_id }),
            prefix_length: self.prefix_length,
            prefix_hash: self.prefix_hash.clone(),
            erased_at_ms: self.erased_at_ms,
        }
    }
}

impl ErasureRecorded {
    pub(super) fn from_wire(response: v1::RecordErasureResponse) -> ErasureRecorded {
        ErasureRecorded {
            forget_after: Duration::from_millis(response.forget_after_ms),
            unreached_nodes: response.unreached_nodes.into_iter().map(NodeId).collect(),
            unscheduled_backups: response.unscheduled_backups,
            bases_due_ms: Some(response.bases_due_ms).filter(|ms| *ms != 0),
        }
    }
}

impl ErasurePage {
    pub(super) fn from_wire(response: v1::ListErasuresResponse) -> ErasurePage {
        let erasure = |erasure: v1::Erasure| {
            let v1::KeyspaceRef { name, id } = erasure.keyspace.unwrap_or_default();
            Erasure {
                keyspace: name,
                keyspace_id: id,
                prefix_length: erasure.prefix_length,
                prefix_hash: erasure.prefix_hash,
                erased_at_ms: erasure.erased_at_ms,
            }
        };
        ErasurePage {
            erasures: response.erasures.into_iter().map(erasure).collect(),
            resume_token: Some(response.resume_token).filter(|token| !token.is_empty()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_did_not_report_is_not_mistaken_for_one_without_credentials() {
        let plain = v1::NodeUsage { node: 1, insecure: true, ..Default::default() };
        let silent = v1::NodeUsage { node: 2, error: "no answer".to_owned(), ..Default::default() };
        let response = v1::GetUsageResponse { nodes: vec![plain, silent], stored: Vec::new() };
        let usage = Usage::from_wire(response);
        let expected = NodeUsage { insecure: true, ..NodeUsage::default() };
        assert_eq!(usage.nodes, BTreeMap::from([(NodeId(1), expected)]));
        assert_eq!(usage.unreported, BTreeMap::from([(NodeId(2), "no answer".to_owned())]));
    }
}

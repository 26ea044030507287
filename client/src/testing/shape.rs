//! Defines a fake cluster's initial layout and settings.

use crate::topology::NodeId;

/// Builder of a [`FakeCluster`](super::FakeCluster).
#[derive(Clone, Debug)]
#[must_use = "call start"]
pub struct Shape {
    pub(super) nodes: u32,
    pub(super) shards: u32,
    pub(super) voters: Option<u32>,
    pub(super) spares: u32,
    pub(super) zones: Vec<String>,
    pub(super) leader: Option<NodeId>,
    pub(super) forwards: bool,
    pub(super) page_entries: usize,
    pub(super) initialized: bool,
    pub(super) cluster_id: String,
    pub(super) continues: String,
    /// The rings other than `default`, each with its nodes.
    pub(super) rings: Vec<(String, Vec<NodeId>)>,
}

impl Shape {
    /// Sets the number of nodes. Default 3.
    pub fn nodes(self, nodes: u32) -> Shape {
        Shape { nodes, ..self }
    }

    /// Sets the number of shards. Default 4.
    pub fn shards(self, shards: u32) -> Shape {
        Shape { shards, ..self }
    }

    /// Makes the first `voters` nodes voters and the rest read replicas. Default: all vote.
    pub fn voters(self, voters: u32) -> Shape {
        Shape { voters: Some(voters), ..self }
    }

    /// Leaves the last `spares` nodes empty, as if they had just joined. Default: none.
    pub fn spares(self, spares: u32) -> Shape {
        Shape { spares, ..self }
    }

    /// Assigns zones to the nodes round-robin. Default: none.
    pub fn zones<S: Into<String>>(self, zones: impl IntoIterator<Item = S>) -> Shape {
        Shape { zones: zones.into_iter().map(Into::into).collect(), ..self }
    }

    /// Adds a ring with as many shards as `default`, whose voters are `nodes`. They form a region
    /// of the ring's name, and the other nodes form the region `home` of `default`.
    pub fn ring(
        mut self,
        name: impl Into<String>,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> Shape {
        self.rings.push((name.into(), nodes.into_iter().collect()));
        self
    }

    /// Makes one node lead all shards. Default: round-robin over the voters.
    pub fn led_by(self, node: NodeId) -> Shape {
        Shape { leader: Some(node), ..self }
    }

    /// Makes followers redirect the client to the leader. By default they forward the request one
    /// hop, as servers do.
    pub fn without_forwarding(self) -> Shape {
        Shape { forwards: false, ..self }
    }

    /// Limits the entries per scan page and the keys per delete-range step. Default: the server's
    /// limits.
    pub fn page_entries(self, entries: usize) -> Shape {
        Shape { page_entries: entries, ..self }
    }

    /// Sets the cluster id. Default: `fake`. Like servers, nodes reject clients of another cluster.
    pub fn cluster_id(self, id: impl Into<String>) -> Shape {
        Shape { cluster_id: id.into(), ..self }
    }

    /// Names a lost cluster that this one replaces, so that its clients switch to this one.
    pub fn continues(self, id: impl Into<String>) -> Shape {
        Shape { continues: id.into(), ..self }
    }

    /// Leaves the cluster uninitialized until [`Admin::init`](crate::Admin::init).
    pub fn before_init(self) -> Shape {
        Shape { initialized: false, ..self }
    }
}

//! Creates the initial replicas of a shard.
//!
//! They are created only while their shard is *forming*. The controller clears that flag with a
//! conditional write once all of them exist, or a majority exists and creation has stalled. From
//! then on their ids are never created again: a lost replica must not come back empty under the
//! same id.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_proto::{peer, v1};
use tokio::time::Instant;

use crate::nodes::{Nodes, create_command};

/// Time without a new initial replica after which a shard forms with just a majority. A node that
/// dies during init may never return; its replicas are then repaired like any lost replica.
pub(crate) const FORMING_STALL_MAX: Duration = Duration::from_secs(10);
/// A command that takes this long to fail indicates a stalled node. A faster failure may concern
/// one shard only.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The progress of init, or of one controller, in creating initial replicas.
pub(crate) struct Forming<'a> {
    nodes: &'a Nodes,
    /// The replicas created so far.
    pub(crate) created: BTreeSet<u64>,
    /// When each ring that has forming shards got its last one, or else when it was first seen.
    progressed_at: BTreeMap<u64, Instant>,
}

impl<'a> Forming<'a> {
    pub(crate) fn new(nodes: &'a Nodes) -> Self {
        Forming { nodes, created: BTreeSet::new(), progressed_at: BTreeMap::new() }
    }

    /// Begins a round, and returns the rings that have waited `stall_max` for a new replica. The wait
    /// of a ring begins when it is first seen, which may be long after the controller's start.
    pub(crate) fn late_rings(&mut self, map: &v1::ShardMap, stall_max: Duration) -> BTreeSet<u64> {
        let mut rings: BTreeSet<u64> =
            map.shards.iter().filter(|it| it.forming).map(|it| it.ring).collect();
        self.progressed_at.retain(|ring, _| rings.contains(ring));
        rings.retain(|ring| {
            self.progressed_at.entry(*ring).or_insert_with(Instant::now).elapsed() >= stall_max
        });
        rings
    }

    /// Creates a shard's initial replicas and initializes its group. The error lists missing
    /// replicas. If `is_late`, a majority suffices.
    pub(crate) async fn form_shard(
        &mut self,
        shard: &v1::Shard,
        is_late: bool,
        stalled: &mut BTreeSet<u64>,
    ) -> Result<(), String> {
        let Some(first) = shard.replicas.first() else { return Ok(()) };
        let (mut created, mut missing) = (Vec::new(), Vec::new());
        // The initializing replica comes last, so that the others can already vote.
        for replica in shard.replicas[1..].iter().chain([first]) {
            if !self.created.contains(&replica.id) {
                let create = create_command(shard, replica, replica.id == first.id);
                if let Err(why) = self.try_create(replica.node, create, stalled).await {
                    missing.push(format!("n{}: {why}", replica.node));
                    continue;
                }
                self.created.insert(replica.id);
                self.progressed_at.insert(shard.ring, Instant::now());
            }
            created.push(replica);
        }
        if missing.is_empty() {
            return Ok(());
        }
        if !is_late || 2 * created.len() <= shard.replicas.len() {
            return Err(missing.join("; "));
        }
        self.initialize_empty_log(shard, created[0], stalled).await
    }

    /// Creates a replica unless its node is in `stalled`, and adds the node if the command fails
    /// slowly. A node that hangs then costs one timeout per round, not one per shard.
    pub(crate) async fn try_create(
        &self,
        node: u64,
        create: peer::CreateReplica,
        stalled: &mut BTreeSet<u64>,
    ) -> Result<(), String> {
        if stalled.contains(&node) {
            return Err("skipped, because it does not answer".to_owned());
        }
        let started = Instant::now();
        let created = self.nodes.send_create(node, create).await;
        let stalled_after = self.nodes.local.host.timing().stretch(STALLED_AFTER, 2);
        if created.is_err() && started.elapsed() >= stalled_after {
            stalled.insert(node);
        }
        created
    }
}

//! Acts on this node's replicas for the controller, and reports those that differ.

use std::time::Duration;

use bytes::Bytes;
use coracle_proto::peer;
use coracle_proto::peer::compare::Kind as Step;
use coracle_proto::shard_map::{DELETED_KEYSPACE_PREFIX, SYSTEM_KEYSPACE, ShardId};
use coracle_proto::v1::{self, ReplicaVerdict};
use coracle_raft::apply::history::RETENTION_MS;
use coracle_raft::clock::HybridTime;
use coracle_raft::command::Pin;
use coracle_raft::error::GroupError;
use coracle_raft::group::{Agreement, Group};
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use crate::agent::Agent;
use crate::reply::encoded;

/// Time to fix a version. It ends before the command's timeout.
const FIX_TIMEOUT: Duration = Duration::from_secs(4);
/// Keyspaces with a short history that one comparison pins, which leaves most pins to scans and
/// backups. In further ones, the checkpoints must be made within that history.
const PINS_MAX: usize = 8;

impl Agent {
    /// Runs one step of a comparison.
    pub(super) async fn handle_compare(&self, command: peer::Compare) -> Result<Bytes, String> {
        match command.kind {
            Some(Step::Fix(shard)) => self.fix_shard(shard).await.map(encoded),
            Some(Step::Hash(request)) => self.hasher.poll(request).map(encoded),
            Some(Step::Mark(mark)) => self.mark_replica(mark).map(encoded),
            Some(Step::Request(_) | Step::Rebuild(_)) | None => {
                Err("unknown cluster command".to_owned())
            }
        }
    }

    /// Fixes the newest version of a shard through its local replica.
    async fn fix_shard(&self, shard: u64) -> Result<peer::FixedShard, String> {
        let group = self.host.group(ShardId(shard)).ok_or("the replica does not run")?;
        let deadline = Instant::now() + self.host.timing().stretch(FIX_TIMEOUT, 3);
        let fix = async {
            let fixed = group.fix_version(None).await?;
            let applied = group.wait_for_version(fixed, deadline).await?;
            Ok::<_, GroupError>(peer::FixedShard { version: fixed.version, index: applied.index })
        };
        let fixed = timeout_at(deadline, fix).await.map_err(|_| "the shard does not answer")?;
        let fixed = fixed.map_err(|error| error.to_string())?;
        // Without the pins a replica may be left out, but no hash changes.
        let _ = timeout_at(deadline, self.pin_short_histories(&group, fixed.version)).await;
        Ok(fixed)
    }

    async fn pin_short_histories(&self, group: &Group, version: u64) {
        let Some(map) = self.map.current() else { return };
        let until_ms = HybridTime(version).ms() + RETENTION_MS;
        let mut pins = Vec::new();
        let ring = group.descriptor().map_or(0, |descriptor| descriptor.ring);
        for keyspace in compared_keyspaces(&map.to_proto(), ring) {
            if keyspace.history_ms < RETENTION_MS && pins.len() < PINS_MAX {
                pins.push(group.pin(Pin { keyspace: keyspace.id, version, until_ms }));
            }
        }
        join_all(pins).await;
    }

    /// Applies the controller's mark to a local replica.
    fn mark_replica(&self, mark: peer::MarkReplica) -> Result<(), String> {
        let group = self.host.group(ShardId(mark.shard));
        let group = group.filter(|group| group.replica().0 == mark.replica);
        let group = group.ok_or("the replica does not run")?;
        match ReplicaVerdict::try_from(mark.verdict) {
            Ok(ReplicaVerdict::Equal) => group.set_agreement(Agreement::Equal),
            Ok(ReplicaVerdict::Differs) => group.set_agreement(Agreement::Differs),
            Ok(ReplicaVerdict::Disputed) => group.set_agreement(Agreement::Disputed),
            Ok(ReplicaVerdict::Unspecified) | Err(_) => {}
        }
        if mark.rebuild {
            group.mark_for_rebuild();
        }
        Ok(())
    }

    /// Returns the warning `replicas_differ` if it concerns a replica of this node.
    pub(crate) fn difference_warning(&self) -> Option<v1::NodeProblem> {
        let (mut shards, mut details) = (Vec::new(), Vec::new());
        for group in self.host.groups() {
            let what = match group.agreement() {
                Agreement::Equal => continue,
                Agreement::Differs => "differs from two others",
                Agreement::Disputed => "differs from another, and either may be wrong",
            };
            shards.push(group.shard().0);
            details.push(format!("its replica of shard {} {what}", group.shard()));
        }
        let first = details.first()?;
        let detail = match details.len() {
            1 => first.clone(),
            count => format!("{first}; {count} of its replicas are affected"),
        };
        let next = "coracle doctor --explain replicas_differ".to_owned();
        let name = "replicas_differ".to_owned();
        Some(v1::NodeProblem { name, detail, next, shards, ..Default::default() })
    }
}

/// Lists the keyspaces that are compared in a ring's shards.
pub(crate) fn compared_keyspaces(map: &v1::ShardMap, ring: u64) -> Vec<v1::Keyspace> {
    let has_user_data = |keyspace: &&v1::Keyspace| {
        keyspace.id != SYSTEM_KEYSPACE.0 && !keyspace.name.starts_with(DELETED_KEYSPACE_PREFIX)
    };
    map.keyspaces.iter().filter(|it| it.ring == ring).filter(has_user_data).cloned().collect()
}

//! Finds the indexes that shards are filling, and those whose fill has stopped.

use std::collections::BTreeMap;

use coracle_proto::v1::{self, ClusterRole, IndexFill};

use super::finding::{CLUSTER, Draft, Findings};
use super::problem::Problem;
use super::text::{count, span};
use super::view::{ShardView, View};

/// Time without a step after which a fill is stuck. A step takes milliseconds, and a failover, a
/// split or a merge delays it by seconds.
const STUCK_MS: u64 = 60_000;

/// A shard that has not filled an index, with its leader's report.
type Unfilled<'a> = (&'a ShardView<'a>, &'a IndexFill);

/// Adds a finding for each index that a shard's leader reports as unfilled.
pub(super) fn find(view: &View<'_>, findings: &mut Findings) {
    let is_primary = |map: &&v1::ShardMap| map.role() == ClusterRole::Primary;
    let Some(map) = view.snapshot.map.as_ref().filter(is_primary) else { return };
    let mut unfilled: BTreeMap<(u32, u32), Vec<Unfilled<'_>>> = BTreeMap::new();
    for shard in view.shards.values() {
        let led = shard.groups.iter().filter(|(node, _)| shard.leader == Some(*node));
        for fill in led.flat_map(|(_, group)| &group.indexes).filter(|it| !it.filled) {
            unfilled.entry((fill.keyspace, fill.index)).or_default().push((shard, fill));
        }
    }
    for keyspace in &map.keyspaces {
        for index in &keyspace.indexes {
            if let Some(shards) = unfilled.get(&(keyspace.id, index.id)) {
                findings.add(describe(keyspace, index, shards));
            }
        }
    }
}

/// Builds the finding. It names no field, since any caller with the role `monitor` can read it.
fn describe(keyspace: &v1::Keyspace, index: &v1::Index, unfilled: &[Unfilled<'_>]) -> Draft {
    let subject = format!("index {} of keyspace {}", index.name, keyspace.name);
    let is_closed = keyspace.fence != 0;
    let is_stuck = |(_, fill): &Unfilled<'_>| !is_closed && fill.stalled_ms >= STUCK_MS;
    let stuck: Vec<Unfilled<'_>> = unfilled.iter().copied().filter(is_stuck).collect();
    let ids = |all: &[Unfilled<'_>]| all.iter().map(|(shard, _)| shard.id).collect::<Vec<_>>();
    let Some((_, worst)) = stuck.iter().max_by_key(|(_, fill)| fill.stalled_ms) else {
        let shards = count(unfilled.len(), "shard");
        let evidence = format!("{subject} refuses queries until it is filled: {shards} to go");
        let advice = match is_closed {
            true => {
                "the fill waits until the keyspace is open; see coracle operation ls".to_owned()
            }
            false => format!("wait; coracle index ls -k {} shows the progress", keyspace.name),
        };
        return Draft::new(Problem::IndexFilling, CLUSTER, evidence)
            .shards(&ids(unfilled))
            .advice(advice);
    };
    let (shards, time) = (count(stuck.len(), "shard"), span(worst.stalled_ms));
    let separator = if worst.waits_for.is_empty() { "" } else { ": " };
    let evidence = format!(
        "{subject} refuses queries, and its fill has stood still for {time} in {shards}{separator}{}",
        worst.waits_for
    );
    Draft::new(Problem::IndexStuck, CLUSTER, evidence)
        .shards(&ids(&stuck))
        .suspect(stuck.iter().flat_map(|(shard, _)| shard.voters.iter().copied()))
        .advice("remove the cause, and the fill goes on; or drop the index if it is not needed")
}

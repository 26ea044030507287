//! Finds the ids that the keyspaces of restored subscriptions have in this cluster.

use std::collections::BTreeMap;

use coracle_proto::feed_keys::{SUBSCRIPTIONS, name_in};
use coracle_proto::v1;

use super::plan::Plan;
use super::policy::Destination;
use super::ring::source_ring;

/// Pairs the keyspaces of a base with those of this cluster. Returns `None` if the subscriptions
/// stay as they are.
pub(super) fn renumbering(plan: &Plan, here: Destination<'_>) -> Option<v1::LoadRenumbering> {
    let manifest = plan.manifest();
    // In the base's own cluster, another id means another keyspace, unless --all fills it.
    if manifest.cluster_id == here.cluster_id && plan.options.keyspace.is_some() {
        return None;
    }
    let own = name_in(SUBSCRIPTIONS, source_ring(manifest));
    let subscriptions_id = manifest.keyspaces.iter().find(|it| it.name == own)?.id;
    // A base may lack the id of a keyspace that it leaves out.
    let left_out = manifest.without.iter().map(|name| (name, 0));
    let known = manifest.keyspaces.iter().chain(&manifest.omitted).map(|it| (&it.name, it.id));
    let source_ids: BTreeMap<&String, u32> = left_out.chain(known).collect();
    let keyspaces = source_ids.into_iter().filter_map(|(name, source_id)| {
        let target_id = *here.ids.get(name)?;
        Some(v1::RenumberedKeyspace { name: name.clone(), source_id, target_id })
    });
    Some(v1::LoadRenumbering { subscriptions_id, keyspaces: keyspaces.collect() })
}

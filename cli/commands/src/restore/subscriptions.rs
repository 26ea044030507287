//! Gives restored subscriptions the ids that their keyspaces have in this cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_proto::feed_keys::{SUBSCRIPTIONS, SubscriptionKey, parse_subscription_key};
use coracle_proto::shard_map::DEFAULT_KEYSPACE;
use coracle_proto::v1;
use prost::Message;

use super::plan::Plan;
use super::policy::Destination;

/// The id for a subscription whose keyspace is missing here, or was deleted before the backup. It
/// never fits the name, since `default` cannot be deleted, so the subscription fails instead of
/// following a stranger. Nodes take 0 for any id, and members of 0.2.0 accept a higher one.
const ORPHANED: u32 = DEFAULT_KEYSPACE.0;

/// The ids of keyspaces in one base and in this cluster.
pub(super) struct Renumbering {
    /// The id of the keyspace `subscriptions` in the base; `None` if its records stay as they are.
    subscriptions: Option<u32>,
    /// By name, the id in the base and the id here. A base may lack that of a keyspace left out.
    ids: BTreeMap<String, (Option<u32>, u32)>,
}

impl Renumbering {
    /// Pairs the keyspaces of a base with those of this cluster.
    pub(super) fn new(plan: &Plan, here: Destination<'_>) -> Renumbering {
        let manifest = plan.manifest();
        let left_out = manifest.without.iter().map(|name| (name, None));
        let known = manifest.keyspaces.iter().chain(&manifest.omitted);
        let mut ids = BTreeMap::new();
        for (name, old) in left_out.chain(known.map(|it| (&it.name, Some(it.id)))) {
            if let Some(new) = here.ids.get(name) {
                ids.insert(name.clone(), (old, *new));
            }
        }
        // In the base's own cluster, another id means another keyspace, unless --all fills it.
        let keeps_ids = manifest.cluster_id == here.cluster_id && plan.options.keyspace.is_some();
        let subscriptions =
            manifest.keyspaces.iter().find(|it| it.name == SUBSCRIPTIONS).filter(|_| !keeps_ids);
        Renumbering { subscriptions: subscriptions.map(|it| it.id), ids }
    }

    /// Returns the value to restore for a record of the base.
    pub(super) fn apply(&self, keyspace: u32, key: &[u8], value: Bytes) -> Bytes {
        let is_settings = self.subscriptions == Some(keyspace)
            && matches!(parse_subscription_key(key), Some((_, SubscriptionKey::Settings)));
        if !is_settings {
            return value;
        }
        let Ok(settings) = v1::SubscriptionRecord::decode(&value[..]) else { return value };
        let keyspace_id = match self.ids.get(&settings.keyspace) {
            Some((old, new)) if old.is_none_or(|old| old == settings.keyspace_id) => *new,
            _ => ORPHANED,
        };
        if keyspace_id == settings.keyspace_id {
            return value;
        }
        v1::SubscriptionRecord { keyspace_id, ..settings }.encode_to_vec().into()
    }
}

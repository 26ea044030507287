//! Reads a ring's subscriptions, finds their keyspaces, and refuses settings that would cost them
//! changes.
//!
//! A member may write any key below its subscription's name. So the bytes read for one name are
//! limited, and what lies there can harm no other subscription.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::entity::successor;
use coracle_proto::feed::SUBSCRIBED_HISTORY_MIN_MS;
use coracle_proto::feed_keys::{
    PARTITIONS, Progress, SUBSCRIPTIONS_MAX, SubscriptionKey, progress, subscription_key,
};
use coracle_proto::limits::KEYSPACE_NAME_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::shard_map::{
    DEFAULT_RING_ID, Keyspace, KeyspaceId, RingId, SYSTEM_KEYSPACE, ShardMap, fenced_name,
};
use coracle_proto::v1;

use super::walk::{self, NAME_MAX, RULE};
use crate::call::context::RequestContext;
use crate::call::response::entry_bytes;
use crate::route::Router;

/// Timeout of one scan.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes read for one name: twice a subscription's largest records. Beyond it only the
/// name's settings and partitions are read, and if those exceed it too, nothing is held for it.
pub(super) const NAME_BYTES_MAX: usize = 1 << 20;
/// Most bytes of one name that count toward [`ALL_BYTES_MAX`]: ten times the usual records.
const SHARE_BYTES: usize = 128 << 10;
/// Bytes of all names. Only more names than a ring may have subscriptions can exceed it, and
/// reading then fails.
const ALL_BYTES_MAX: usize = SUBSCRIPTIONS_MAX * SHARE_BYTES;
/// Bytes that a key counts beyond its size, so that the limits also bound the number of keys.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The subscriptions of a ring at one version.
#[derive(Default)]
pub(super) struct Subscriptions {
    pub(super) version: u64,
    /// Their progress, without prefixes and with unreliable numbers of members.
    pub(super) all: Vec<Progress>,
    /// The names whose settings and partitions exceed [`NAME_BYTES_MAX`].
    pub(super) oversized: Vec<String>,
}

/// A pass over a keyspace of subscriptions, which keeps the keys of one name at a time.
#[derive(Default)]
struct Reading {
    /// The keyspace's name.
    keyspace: String,
    found: Subscriptions,
    /// The bytes of the earlier names, each up to [`SHARE_BYTES`].
    all_bytes: usize,
    /// The current name with its slash, its keys and values, and their size.
    entity: Vec<u8>,
    records: Vec<(Bytes, Bytes)>,
    bytes: usize,
}

/// Refuses a change of settings under which a subscription of the keyspace would lose changes.
/// Reads the subscriptions themselves, because a new one has no hold yet.
pub async fn check_settings(
    router: &Arc<Router>,
    request: &v1::UpdateKeyspaceRequest,
) -> Result<(), Fault> {
    let map = router.current_map()?;
    let Some(keyspace) = map.keyspace(&request.name) else { return Ok(()) };
    let sets_history = request.has_history || request.history_ms > 0;
    let history_min_ms = SUBSCRIBED_HISTORY_MIN_MS.min(keyspace.history_ms);
    let (field, need) = if request.change_log_off == Some(true) && !keyspace.change_log_off {
        ("change_log_off", "its change log")
    } else if sets_history && request.history_ms < history_min_ms {
        ("history_ms", "a history of at least a minute")
    } else {
        return Ok(());
    };
    let (name, ring) = (&keyspace.name, keyspace.ring);
    let Some(records) = walk::subscriptions(map.ring(ring)) else { return Ok(()) };
    let found = read(router, records).await.map_err(|fault| {
        let message =
            format!("cannot check whether keyspace {name} has a subscription: {}", fault.message);
        Fault::new(fault.reason, message)
    })?;
    let is_of_keyspace = |it: &&Progress| {
        keyspace_of(&map, ring, &it.settings).is_some_and(|its| its.id == keyspace.id)
    };
    let Some(subscription) = found.all.iter().find(is_of_keyspace) else { return Ok(()) };
    let flag = if ring == DEFAULT_RING_ID { String::new() } else { format!(" -k {name}") };
    let message = format!(
        "keyspace {name} has a subscription, which needs {need}: first run `coracle subscription \
         rm {}{flag}`",
        subscription.name
    );
    Err(Fault::invalid(field, message))
}

/// Reads the subscriptions in `records`, at a version that covers every write acknowledged before
/// the call.
pub(super) async fn read(router: &Arc<Router>, records: &Keyspace) -> Result<Subscriptions, Fault> {
    let name = &records.name;
    let mut reading = Reading { keyspace: name.clone(), ..Reading::default() };
    let mut start = Vec::new();
    while !reading.scan(router, start, Vec::new()).await? {
        if reading.all_bytes > ALL_BYTES_MAX {
            let message = format!(
                "keyspace {name} holds more than {ALL_BYTES_MAX} bytes under more than \
                 {SUBSCRIPTIONS_MAX} names: delete the keys that belong to no subscription"
            );
            return Err(Fault::new(Reason::TooLarge, message));
        }
        start = successor(&reading.entity).expect("the entity ends with a slash");
        reading.reread_name(router).await?;
    }
    reading.finish_name();
    Ok(reading.found)
}

/// Returns a subscription's keyspace: the one in its ring that has both its name and its id. After
/// a deletion or a restore, either alone can be another keyspace's.
pub(super) fn keyspace_of<'a>(
    map: &'a ShardMap,
    ring: RingId,
    settings: &v1::SubscriptionRecord,
) -> Option<&'a Keyspace> {
    let keyspace = map.keyspace(&settings.keyspace).filter(|it| it.ring == ring)?;
    let is_same = [0, keyspace.id.0].contains(&settings.keyspace_id);
    (is_same && keyspace.id != SYSTEM_KEYSPACE && !keyspace.is_deleted()).then_some(keyspace)
}

/// Returns the keyspace whose history a subscription holds. An id that the map lacks may be new.
pub(super) fn held_id(
    map: &ShardMap,
    ring: RingId,
    settings: &v1::SubscriptionRecord,
) -> Option<KeyspaceId> {
    let id = KeyspaceId(settings.keyspace_id);
    let may_be_new = id != SYSTEM_KEYSPACE && map.keyspace_by_id(id).is_none();
    keyspace_of(map, ring, settings).map(|keyspace| keyspace.id).or(may_be_new.then_some(id))
}

/// Returns the name under which the subscriptions are read. A standby keeps the changes above their
/// cursors too, although its keyspaces are closed.
fn name_to_scan(map: &ShardMap, name: &str) -> String {
    let closed = map.keyspace(name).filter(|_| map.role() == v1::ClusterRole::Standby);
    fenced_name(name, closed.map_or(0, |keyspace| keyspace.fence))
}

impl Reading {
    /// Adds the keys of a range. Returns false if it stopped at a limit.
    async fn scan(
        &mut self,
        router: &Arc<Router>,
        start: Vec<u8>,
        end: Vec<u8>,
    ) -> Result<bool, Fault> {
        let at_version = self.found.version;
        let request = v1::ScanRequest {
            keyspace: name_to_scan(&*router.current_map()?, &self.keyspace),
            start: start.into(),
            end: end.into(),
            read: (at_version > 0).then(|| v1::ReadOptions { at_version, ..Default::default() }),
            ..Default::default()
        };
        let ctx = RequestContext::internal(SCAN_TIMEOUT);
        let (version, is_whole) =
            walk::visit(router, request, ctx, |record| self.add(record)).await?;
        self.found.version = version;
        Ok(is_whole)
    }

    fn add(&mut self, record: v1::KeyValue) -> ControlFlow<()> {
        let entity = RULE.entity(&record.key);
        if entity != self.entity.as_slice() {
            self.finish_name();
            self.entity = entity.to_vec();
        }
        self.bytes += entry_bytes(&record) + KEY_OVERHEAD_BYTES;
        self.records.push((record.key, record.entry.unwrap_or_default().value));
        // An entity without a slash is a single key, so there is nothing to skip.
        let skips_name = self.bytes > NAME_BYTES_MAX && self.entity.ends_with(b"/");
        match skips_name || self.all_bytes > ALL_BYTES_MAX {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }

    /// Replaces the keys of the current name by its settings and partitions.
    async fn reread_name(&mut self, router: &Arc<Router>) -> Result<(), Fault> {
        self.records.clear();
        let name = self.entity.strip_suffix(b"/").and_then(|name| std::str::from_utf8(name).ok());
        let Some(name) = name.filter(|name| name.len() <= NAME_MAX).map(str::to_owned) else {
            return Ok(());
        };
        self.bytes = 0;
        let partitions =
            (SubscriptionKey::Partition(0), SubscriptionKey::Partition(PARTITIONS - 1));
        for (first, last) in [(SubscriptionKey::Settings, SubscriptionKey::Settings), partitions] {
            let mut end = subscription_key(&name, last);
            end.push(0);
            if !self.scan(router, subscription_key(&name, first), end).await? {
                self.records.clear();
                self.found.oversized.push(name);
                break;
            }
        }
        self.bytes = SHARE_BYTES;
        Ok(())
    }

    fn finish_name(&mut self) {
        self.all_bytes += std::mem::take(&mut self.bytes).min(SHARE_BYTES);
        let records = std::mem::take(&mut self.records);
        for mut found in progress(records.iter().map(|(key, value)| (&key[..], &value[..]))) {
            found.settings.prefix = Bytes::new();
            if found.name.len() <= NAME_MAX && found.settings.keyspace.len() <= KEYSPACE_NAME_MAX {
                self.found.all.push(found);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: String, bytes: usize) -> v1::KeyValue {
        let entry = v1::Entry { value: vec![0; bytes].into(), ..Default::default() };
        v1::KeyValue { key: key.into(), entry: Some(entry), ..Default::default() }
    }

    #[test]
    fn only_more_names_than_subscriptions_exceed_the_limit_of_all() {
        let mut reading = Reading::default();
        for name in 0..=SUBSCRIPTIONS_MAX {
            assert!(reading.add(record(format!("{name}/notes"), 2 * SHARE_BYTES)).is_continue());
        }
        assert!(reading.add(record("last/notes".to_owned(), 0)).is_break());
    }

    #[test]
    fn a_large_key_without_a_name_skips_no_others() {
        let mut reading = Reading::default();
        assert!(reading.add(record("a".to_owned(), NAME_BYTES_MAX)).is_continue());
        assert!(reading.add(record("a/notes".to_owned(), NAME_BYTES_MAX)).is_break());
    }
}

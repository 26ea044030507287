//! Decides which records a load imports, and with which value and expiry.

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::feed_keys::{SubscriptionKey, parse_subscription_key};
use coracle_proto::limits::TTL_MAX;
use coracle_proto::shard_map::DEFAULT_KEYSPACE;
use coracle_proto::{ring, v1};
use coracle_storage_env::mutant::Mutant;
use prost::Message;

use crate::delta::Change;
use crate::erasures::{Erased, version_ms};
use crate::error::Error;

/// The id for a subscription whose keyspace is missing here, or was deleted before the backup. It
/// never fits the name, since `default` cannot be deleted, so the subscription fails instead of
/// following a stranger. Nodes take 0 for any id, and members of 0.2.0 accept a higher one.
const ORPHANED: u32 = DEFAULT_KEYSPACE.0;

/// The records or changes of a load. A base's record appears as a change with a value.
pub(super) type Source = Box<dyn Iterator<Item = Result<Change, Error>> + Send>;

/// A keyspace of the backup, and the one that it fills.
pub(super) struct Target {
    source_id: u32,
    pub(super) id: u32,
    fence: u64,
    pub(super) rule: EntityRule,
    erased: Erased,
}

/// The checked filters of a request.
pub(super) struct Filter {
    request: v1::LoadRequest,
    /// Ascending by their ids in the backup.
    targets: Vec<Target>,
    arcs: Vec<ring::Arc>,
    /// Whether the records are changes, which must hide what earlier loads wrote.
    has_changes: bool,
}

impl Filter {
    pub(super) fn new(request: &v1::LoadRequest, has_changes: bool) -> Result<Filter, Error> {
        if has_changes && request.version == 0 {
            return Err(invalid("changes need the version of a restore"));
        }
        if has_changes && request.moment_version == 0 {
            return Err(invalid("changes need the version of the moment"));
        }
        if request.renew_ttl && (request.now_ms == 0 || request.moment_version == 0) {
            return Err(invalid("renew_ttl needs the time, and the version of the moment"));
        }
        let mut targets = request.keyspaces.iter().map(target).collect::<Result<Vec<_>, _>>()?;
        targets.sort_by_key(|target| target.source_id);
        if !targets.is_sorted_by(|one, next| one.source_id < next.source_id) {
            return Err(invalid("it names a keyspace twice"));
        }
        let arcs = request.arcs.iter().map(|arc| ring::Arc::new(arc.start, arc.end));
        let arcs = arcs.collect::<Option<_>>().ok_or_else(|| invalid("an arc is empty"))?;
        Ok(Filter { request: request.clone(), targets, arcs, has_changes })
    }

    /// Reduces changes to the last one of each selected key up to the moment, in the order of the
    /// keys. The records of a base are like that already.
    pub(super) fn last_changes(&self, source: Source) -> Result<Source, Error> {
        if !self.has_changes {
            return Ok(source);
        }
        let v1::LoadRequest { after_version, moment_version, .. } = self.request;
        let mut changes = Vec::new();
        for change in source {
            let change = change?;
            let counts = change.version > after_version && change.version <= moment_version;
            if counts && self.target_of(&change).is_some() {
                changes.push(change);
            }
        }
        changes.sort_unstable_by(|one, other| {
            (one.keyspace, &one.key, other.version).cmp(&(other.keyspace, &other.key, one.version))
        });
        changes.dedup_by(|older, last| older.keyspace == last.keyspace && older.key == last.key);
        Ok(Box::new(changes.into_iter().map(Ok)))
    }

    /// Returns the keyspace that a record fills, if the record is selected.
    pub(super) fn target_of(&self, change: &Change) -> Option<&Target> {
        let Change { keyspace, key, .. } = change;
        let index = self.targets.binary_search_by_key(keyspace, |it| it.source_id).ok()?;
        let target = &self.targets[index];
        let is_in_arcs = || {
            let entity = target.rule.entity(key);
            let position = ring::position(self.request.hash_seed, *keyspace, entity);
            self.arcs.iter().any(|arc| arc.contains(position))
        };
        let is_selected =
            key.starts_with(&self.request.prefix) && (self.arcs.is_empty() || is_in_arcs());
        is_selected.then_some(target)
    }

    /// Counts a selected record, and returns what to import for it.
    pub(super) fn convert(
        &self,
        target: &Target,
        change: Change,
        counts: &mut v1::LoadResponse,
    ) -> Option<v1::ImportRecord> {
        let Change { keyspace, key, value, version, expires_at_ms } = change;
        let expires_at_ms = self.expiry_ms(expires_at_ms);
        match value {
            None => counts.deletions += 1,
            Some(_) if target.erased.covers(&key, version) => counts.erased += 1,
            Some(_) if (1..=self.request.now_ms).contains(&expires_at_ms) => {
                counts.expired += 1;
                if Mutant::DropsExpiredChange.enabled() {
                    return None;
                }
            }
            Some(value) => {
                counts.records += 1;
                let value = match &self.request.renumbering {
                    Some(renumbering) => renumber(renumbering, keyspace, &key, value),
                    None => value,
                };
                // A restore's one version is the import's position.
                let version = if self.is_restore() { 0 } else { version };
                let deleted = false;
                return Some(v1::ImportRecord { key, version, value, expires_at_ms, deleted });
            }
        }
        // Without a deletion, the key's value in an earlier file would return.
        self.has_changes.then(|| v1::ImportRecord { key, deleted: true, ..Default::default() })
    }

    /// Returns an import without records.
    pub(super) fn import(&self, target: &Target) -> v1::ImportRequest {
        let is_restore = self.is_restore();
        v1::ImportRequest {
            keyspace_id: target.id,
            fence: target.fence,
            position: if is_restore { self.request.version } else { self.request.position },
            is_base: !is_restore,
            is_restore,
            records: Vec::new(),
        }
    }

    fn is_restore(&self) -> bool {
        self.request.version != 0
    }

    /// Returns when a record expires in this cluster; 0 means never.
    fn expiry_ms(&self, expires_at_ms: u64) -> u64 {
        let v1::LoadRequest { now_ms, renew_ttl, moment_version, .. } = self.request;
        if expires_at_ms == 0 || now_ms == 0 {
            return expires_at_ms;
        }
        // A record may have expired between its write and the moment.
        let due_ms = match expires_at_ms.saturating_sub(version_ms(moment_version)) {
            left_ms if renew_ttl && left_ms > 0 => now_ms.saturating_add(left_ms),
            _ => expires_at_ms,
        };
        due_ms.min(now_ms.saturating_add(TTL_MAX.as_millis() as u64))
    }
}

/// Returns the value to restore for a record. The settings of a subscription get the id that its
/// keyspace has in this cluster.
pub fn renumber(
    renumbering: &v1::LoadRenumbering,
    keyspace: u32,
    key: &[u8],
    value: Bytes,
) -> Bytes {
    let is_settings = renumbering.subscriptions_id == keyspace
        && matches!(parse_subscription_key(key), Some((_, SubscriptionKey::Settings)));
    if !is_settings {
        return value;
    }
    let Ok(settings) = v1::SubscriptionRecord::decode(&value[..]) else { return value };
    let named = renumbering.keyspaces.iter().find(|it| it.name == settings.keyspace);
    let same = named.filter(|it| it.source_id == 0 || it.source_id == settings.keyspace_id);
    let keyspace_id = same.map_or(ORPHANED, |it| it.target_id);
    if keyspace_id == settings.keyspace_id {
        return value;
    }
    v1::SubscriptionRecord { keyspace_id, ..settings }.encode_to_vec().into()
}

fn target(keyspace: &v1::LoadKeyspace) -> Result<Target, Error> {
    let erased = Erased::from_proto(&keyspace.erased);
    Ok(Target {
        source_id: keyspace.source_id,
        id: keyspace.target_id,
        fence: keyspace.fence,
        rule: EntityRule::from_request(keyspace.entity_rule.as_ref())
            .map_err(|error| invalid(&error.to_string()))?,
        erased: erased.ok_or_else(|| invalid("the hash of an erased prefix is no SHA-256"))?,
    })
}

fn invalid(why: &str) -> Error {
    Error::Invalid(format!("invalid load: {why}"))
}

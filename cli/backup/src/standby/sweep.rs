//! Deletes the standby's keys that a base lacks or an erasure covers, which a scan finds.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::erasures::Erased;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::letters::ErasedLetters;
use coracle_client::scan::Scan;
use coracle_client::{Error, KeyValue, Keyspace};
use coracle_proto::ring::Position;
use coracle_proto::shard_map::{KeyspaceId, ShardMap};
use coracle_proto::v1;
use futures_util::TryStreamExt;

use super::follower::StandbyFollower;
use super::stop::{Stop, call};
use super::windows::{GROUP_BYTES_MAX, Span, Tally, WINDOW_BYTES_MAX, Window, Windows, groups};

/// Why a standby is outdated whose keys are newer than those of a base. A promotion compares
/// `StandbyRecord.outdated` with it, whatever release wrote that, so it is data and must not change.
pub(super) const LOST_UNMARKED: &str =
    "the standby has writes that the primary has lost since, as in a recovery";

/// How the keys of a keyspace are deleted: at `version`, as a part of a base or as changes.
#[derive(Clone, Copy)]
struct Deletion {
    id: u32,
    version: u64,
    is_base: bool,
}

impl StandbyFollower<'_> {
    /// Deletes the keys that an imported base lacks, and compares the others' versions. They
    /// differ if the primary has lost writes that the standby has. Only this shows a recovery by
    /// nodes of 0.3.0, which put no marker.
    pub(super) async fn sweep(&self, base: &Base, keyspaces: &BTreeSet<u32>) -> Result<(), Stop> {
        let (manifest, mut map) = (base.manifest(), self.map().await?);
        let (mut expected, mut found) = (Tally::default(), Tally::default());
        for (span, arcs) in groups(&manifest.arcs, GROUP_BYTES_MAX) {
            let mut windows = Windows::open(base, arcs, WINDOW_BYTES_MAX).await?;
            for &id in keyspaces {
                let deletion = Deletion { id, version: manifest.version, is_base: true };
                let mut next = Some(Bytes::new());
                while let Some(start) = next {
                    let window = windows.next(id, start, &mut expected).await?;
                    self.sweep_window(deletion, &span, &window, &mut map, &mut found).await?;
                    next = window.end;
                }
            }
        }
        if found == expected { Ok(()) } else { Err(lost_unmarked()) }
    }

    /// Deletes the keys that a window lacks, and adds the others to `found`. It scans only the
    /// shards that overlap `span`, and replaces `map` when one of them has changed.
    async fn sweep_window(
        &self,
        deletion: Deletion,
        span: &Span,
        window: &Window,
        map: &mut ShardMap,
        found: &mut Tally,
    ) -> Result<(), Stop> {
        let Some(handle) = self.handle(deletion.id) else { return Ok(()) };
        // Each span that remains, with the last key that was seen in it.
        let mut remaining = vec![(span.clone(), None::<Bytes>)];
        while let Some((span, mut last)) = remaining.pop() {
            let Some(keyspace) = map.keyspace_by_id(KeyspaceId(deletion.id)) else {
                let what = format!("the standby's map lacks keyspace {} so far", deletion.id);
                return Err(Stop::Outage(Failure::failed(what)));
            };
            let shard = map.default_ring().locate(Position(*span.start()));
            let arc = shard.arc.expect("a located shard has an arc");
            let own = *span.start()..=arc.last().0.min(*span.end());
            if own.end() < span.end() {
                remaining.push((own.end() + 1..=*span.end(), last.clone()));
            }
            let is_own = |key: &[u8]| own.contains(&map.position_of(keyspace, key).0);
            let (before, start) = (last.clone(), last.as_ref().unwrap_or(&window.start).clone());
            let end = window.end.clone();
            // Only its own shard accepts a range within one entity.
            let entity = keyspace.rule.entity_of_range(&start, end.as_deref().unwrap_or_default());
            if entity.is_some() && !is_own(&start) {
                continue;
            }
            let scan = match end {
                Some(end) => handle.scan(start..end),
                None => handle.scan(start..),
            };
            // With the epoch, a split fails the scan instead of hiding keys from it.
            let route = (shard.id, shard.epoch);
            let scan = scan.only_shard(route.0.0, route.1.0).keys_only();
            let keeps = |entry: &KeyValue| {
                if !is_own(&entry.key) {
                    return true;
                }
                let is_listed = window.keys.binary_search(&entry.key).is_ok();
                if is_listed {
                    found.add(entry.version.0, entry.expires_at_ms.is_some());
                }
                is_listed
            };
            if let Some(error) = self.delete_scanned(deletion, scan, &mut last, keeps).await? {
                *map = self.map().await?;
                let shard = map.default_ring().locate(Position(*own.start()));
                if last == before && (shard.id, shard.epoch) == route {
                    return Err(Stop::call("scan the standby", &error));
                }
                remaining.push((own, last));
            }
        }
        Ok(())
    }

    /// Deletes all keys of a keyspace whose changes the deltas no longer hold.
    pub(super) async fn empty(&self, id: u32) -> Result<(), Stop> {
        if self.standby.keyspaces.iter().any(|it| it.id == id) {
            self.announce_base(id, self.position.applied).await?;
        }
        let deletion = Deletion { id, version: self.position.applied, is_base: true };
        self.delete_others(deletion, Scan::keys_only, |_| false).await
    }

    /// Deletes erased keys by a change after the imported ones, so that subscriptions learn of it.
    pub(super) async fn erase(&self, id: u32, erased: &Erased) -> Result<(), Stop> {
        let deletion = Deletion { id, version: self.position.applied + 1, is_base: false };
        let keeps = |entry: &KeyValue| !erased.covers(&entry.key, entry.version.0);
        self.delete_others(deletion, Scan::keys_only, keeps).await
    }

    /// Likewise deletes the dead letters of erased keys from the keyspace of queues.
    pub(super) async fn erase_letters(&self, id: u32, erased: &ErasedLetters) -> Result<(), Stop> {
        let deletion = Deletion { id, version: self.position.applied + 1, is_base: false };
        self.delete_others(deletion, |scan| scan, |it| !erased.covers_entry(&it.key, &it.value))
            .await
    }

    /// Deletes all keys of a keyspace that `keeps` refuses. `narrow` may leave out the values.
    async fn delete_others(
        &self,
        deletion: Deletion,
        narrow: fn(Scan) -> Scan,
        keeps: impl Fn(&KeyValue) -> bool,
    ) -> Result<(), Stop> {
        let Some(handle) = self.handle(deletion.id) else { return Ok(()) };
        let mut last = None::<Bytes>;
        loop {
            let before = last.clone();
            let scan = narrow(handle.scan(before.clone().unwrap_or_default()..));
            let Some(error) = self.delete_scanned(deletion, scan, &mut last, &keeps).await? else {
                return Ok(());
            };
            if last == before {
                return Err(Stop::call("scan the standby", &error));
            }
        }
    }

    /// Deletes the scanned keys after `last` that `keeps` refuses, and advances `last`. Returns the
    /// scan's error, if any. Only this follower writes, so another may go on at a newer version.
    async fn delete_scanned(
        &self,
        Deletion { id, version, is_base }: Deletion,
        scan: Scan,
        last: &mut Option<Bytes>,
        mut keeps: impl FnMut(&KeyValue) -> bool,
    ) -> Result<Option<Error>, Stop> {
        let mut pages = scan.pages();
        loop {
            let mut entries = match pages.try_next().await {
                Ok(Some(page)) => page.entries,
                end => return Ok(end.err()),
            };
            entries.retain(|it| last.as_ref().is_none_or(|last| it.key > *last));
            let mut deletions = Vec::new();
            for entry in entries {
                *last = Some(entry.key.clone());
                if !keeps(&entry) {
                    let (key, deleted) = (entry.key, true);
                    deletions.push(v1::ImportRecord {
                        key,
                        version,
                        deleted,
                        ..Default::default()
                    });
                }
            }
            if !deletions.is_empty() {
                let position = if is_base { version } else { self.position.kept.from };
                self.import(id, position, is_base, deletions).await?;
            }
        }
    }

    /// Returns a handle that reads under the fence, if the standby has the keyspace.
    fn handle(&self, id: u32) -> Option<Keyspace> {
        let keyspace = self.standby.keyspaces.iter().find(|it| it.id == id)?;
        Some(self.client.keyspace(format!("{}@{}", keyspace.name, self.fence)))
    }

    async fn map(&self) -> Result<ShardMap, Stop> {
        let admin = self.client.admin();
        let diagnosis = admin.diagnosis();
        let (_, wire) = call("read the standby's map", || diagnosis.map_with_wire()).await?;
        Ok(ShardMap::for_client(&wire).expect("the client has parsed this map"))
    }
}

/// Creates the stop of a standby that no base can make whole again.
pub(super) fn lost_unmarked() -> Stop {
    let next = "wipe the standby's nodes, and make it anew: coracle init --standby-of URL";
    Stop::Outdated(Failure::new(Exit::Unhealthy, LOST_UNMARKED).next(next))
}

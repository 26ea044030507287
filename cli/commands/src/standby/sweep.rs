//! Deletes the standby's keys that a base lacks or an erasure covers, which a scan finds.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::erasures::Erased;
use coracle_backup::last_changes::Collector;
use coracle_client::KeyValue;
use coracle_proto::v1;
use futures_util::TryStreamExt;

use crate::failure::{Exit, Failure};

use super::follower::StandbyFollower;
use super::stop::{Stop, fetch};

/// Why a standby is outdated whose keys are newer than those of a base. A promotion compares
/// `StandbyRecord.outdated` with it, whatever release wrote that, so it is data and must not change.
pub(super) const LOST_UNMARKED: &str =
    "the standby has writes that the primary has lost since, as in a recovery";

/// The number of some keys, and the sum of their versions. It leaves out keys that expire, because
/// a scan may no longer show them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Tally {
    keys: u64,
    versions: u64,
}

impl Tally {
    fn add(&mut self, version: u64, expires: bool) {
        if !expires {
            (self.keys, self.versions) = (self.keys + 1, self.versions.wrapping_add(version));
        }
    }
}

impl StandbyFollower<'_> {
    /// Deletes the keys that an imported base lacks, and compares the others' versions. They
    /// differ if the primary has lost writes that the standby has. Only this shows a recovery by
    /// nodes of 0.3.0, which put no marker.
    pub(super) async fn sweep(&self, base: &Base, keyspaces: &BTreeSet<u32>) -> Result<(), Stop> {
        let mut index = Collector::new(base.key_id().is_some()).map_err(no_room)?;
        let mut expected = Tally::default();
        for arc in &base.manifest().arcs {
            for file in fetch(|| base.files(arc)).await? {
                for record in fetch(|| base.read(&file)).await? {
                    let record = record?;
                    if keyspaces.contains(&record.keyspace) {
                        // As a deletion, so that no value is stored.
                        index.push(&record, true).map_err(no_room)?;
                        expected.add(record.version, record.expires_at_ms != 0);
                    }
                }
            }
        }
        let (index, mut found) = (index.finish().map_err(no_room)?, Tally::default());
        for id in keyspaces {
            let keeps = |entry: &KeyValue| -> Result<bool, Stop> {
                let is_listed = index.find(*id, &entry.key).map_err(no_room)?.is_some();
                if is_listed {
                    found.add(entry.version.0, entry.expires_at_ms.is_some());
                }
                Ok(is_listed)
            };
            self.delete_others(*id, base.manifest().version, true, keeps).await?;
        }
        if found == expected { Ok(()) } else { Err(lost_unmarked()) }
    }

    /// Deletes all keys of a keyspace whose changes the deltas no longer hold.
    pub(super) async fn empty(&self, id: u32) -> Result<(), Stop> {
        if self.standby.keyspaces.iter().any(|it| it.id == id) {
            self.announce_base(id, self.position.applied).await?;
        }
        self.delete_others(id, self.position.applied, true, |_| Ok(false)).await
    }

    /// Deletes erased keys by a change after the imported ones, so that subscriptions learn of it.
    pub(super) async fn erase(&self, id: u32, erased: &Erased) -> Result<(), Stop> {
        let keeps = |entry: &KeyValue| Ok(!erased.covers(&entry.key, entry.version.0));
        self.delete_others(id, self.position.applied + 1, false, keeps).await
    }

    /// Deletes at `version` the keys that `keeps` refuses, as a part of a base or as changes.
    async fn delete_others(
        &self,
        id: u32,
        version: u64,
        is_base: bool,
        mut keeps: impl FnMut(&KeyValue) -> Result<bool, Stop>,
    ) -> Result<(), Stop> {
        let Some(keyspace) = self.standby.keyspaces.iter().find(|it| it.id == id) else {
            return Ok(());
        };
        let handle = self.client.keyspace(format!("{}@{}", keyspace.name, self.fence));
        let scan_from = |key: Bytes| handle.scan(key..).keys_only().pages();
        let (mut pages, mut last, mut has_advanced) =
            (scan_from(Bytes::new()), Bytes::new(), false);
        loop {
            let mut entries = match pages.try_next().await {
                Ok(Some(page)) => page.entries,
                Ok(None) => return Ok(()),
                // Only this follower writes, so a scan may go on at a newer version.
                Err(_) if has_advanced => {
                    (pages, has_advanced) = (scan_from(last.clone()), false);
                    continue;
                }
                Err(error) => return Err(Stop::call("scan the standby", &error)),
            };
            entries.retain(|it| it.key > last);
            let mut deletions = Vec::new();
            for entry in entries {
                (last, has_advanced) = (entry.key.clone(), true);
                if !keeps(&entry)? {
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
}

/// Creates the stop of a standby that no base can make whole again.
pub(super) fn lost_unmarked() -> Stop {
    let next = "wipe the standby's nodes, and make it anew: coracle init --standby-of URL";
    Stop::Outdated(Failure::new(Exit::Unhealthy, LOST_UNMARKED).next(next))
}

fn no_room(error: io::Error) -> Stop {
    let failure = Failure::io("keep the base's keys in", std::env::temp_dir(), &error);
    failure.next("set TMPDIR to a directory with room for them").into()
}

//! Deletes the standby's keys that a base lacks, by comparing a scan with the base's keys.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_proto::v1;
use futures_util::TryStreamExt;

use crate::backup::last_changes::{Collector, LastChanges};
use crate::failure::{Exit, Failure};

use super::follower::Follower;
use super::stop::{Stop, fetch};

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

impl Follower<'_> {
    /// Deletes the keys that an imported base lacks, and compares the others' versions. They
    /// differ if the primary has lost writes that the standby has, as `coracle recover` may.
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
            let version = base.manifest().version;
            self.delete_others(*id, version, Some(&index), &mut found).await?;
        }
        if found == expected {
            return Ok(());
        }
        let what = "the standby has writes that the primary has lost since, as in a recovery";
        let next = "wipe the standby's nodes, and make it anew: coracle init --standby-of URL";
        Err(Failure::new(Exit::Unhealthy, what).next(next).into())
    }

    /// Deletes all keys of a keyspace whose changes the deltas no longer hold.
    pub(super) async fn empty(&self, id: u32) -> Result<(), Stop> {
        self.delete_others(id, self.position.applied, None, &mut Tally::default()).await
    }

    /// Deletes a keyspace's keys that are not in `index` at `version`, and tallies those that stay.
    async fn delete_others(
        &self,
        id: u32,
        version: u64,
        index: Option<&LastChanges>,
        kept: &mut Tally,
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
                let found = index.map(|index| index.find(id, &entry.key));
                if found.transpose().map_err(no_room)?.flatten().is_some() {
                    kept.add(entry.version.0, entry.expires_at_ms.is_some());
                } else {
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
                self.import(id, version, true, deletions).await?;
            }
        }
    }
}

fn no_room(error: io::Error) -> Stop {
    let failure = Failure::io("keep the base's keys in", std::env::temp_dir(), &error);
    failure.next("set TMPDIR to a directory with room for them").into()
}

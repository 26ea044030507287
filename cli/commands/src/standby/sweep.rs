//! Deletes the standby's keys that a base lacks, by comparing a scan with the base's keys.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_proto::v1;

use crate::failure::{Exit, Failure};
use crate::restore::key_index::{IndexWriter, KeyIndex};
use crate::restore::sweep::KeyScan;
use crate::restore::writer::Target;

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
    /// Deletes the keys that an imported base lacks, and checks that the others are the base's. They
    /// differ if the primary has lost writes that the standby has, as `coracle recover` may.
    pub(super) async fn sweep(&self, base: &Base, keyspaces: &BTreeSet<u32>) -> Result<(), Stop> {
        let (mut index, mut expected) = (IndexWriter::new().map_err(no_room)?, Tally::default());
        for arc in &base.manifest().arcs {
            for file in fetch(|| base.files(arc)).await? {
                for record in fetch(|| base.read(&file)).await? {
                    let record = record?;
                    if keyspaces.contains(&record.keyspace) {
                        index.push(record.keyspace, &record.key).map_err(no_room)?;
                        expected.add(record.version, record.expires_at_ms != 0);
                    }
                }
            }
        }
        let (mut index, mut found) = (index.finish().map_err(no_room)?, Tally::default());
        // The index needs ascending ids.
        for id in keyspaces {
            let version = base.manifest().version;
            self.delete_others(*id, version, Some(&mut index), &mut found).await?;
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
        mut index: Option<&mut KeyIndex>,
        kept: &mut Tally,
    ) -> Result<(), Stop> {
        let Some(keyspace) = self.standby.keyspaces.iter().find(|it| it.id == id) else {
            return Ok(());
        };
        let handle = self.client.keyspace(format!("{}@{}", keyspace.name, self.fence));
        let (target, prefix) = (Target { handle, name: keyspace.name.clone() }, Bytes::new());
        let mut scan = KeyScan::new(&target, &prefix);
        while let Some(entries) = scan.next_page().await.map_err(Stop::Outage)? {
            let mut deletions = Vec::new();
            for entry in entries {
                let held = index.as_mut().map(|index| index.contains(id, &entry.key));
                if held.transpose().map_err(no_room)? == Some(true) {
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
        Ok(())
    }
}

fn no_room(error: io::Error) -> Stop {
    let failure = Failure::io("keep the base's keys in", std::env::temp_dir(), &error);
    failure.next("set TMPDIR to a directory with room for them").into()
}

//! Imports a base, a few arcs at a time.

use std::collections::BTreeSet;

use coracle_backup::base::Base;
use coracle_backup::catalog::BaseName;
use coracle_backup::data::Record;
use coracle_backup::manifest::ArcEntry;
use coracle_proto::v1;
use futures_util::future::try_join_all;

use crate::failure::Failure;
use crate::output::bytes;

use super::decide::{self, FollowerPosition, Importing, Kept};
use super::follower::StandbyFollower;
use super::stop::{Stop, fetch};

/// Arcs that are imported at once, each with one file in memory. They load different shards.
const ARCS_AT_ONCE: usize = 4;

/// Bytes of records that are decoded before they are sent: about one call.
const CHUNK_BYTES: usize = 900 << 10;

/// Memory of a record or change besides its key and value.
pub(super) const RECORD_BYTES: usize = 96;

impl StandbyFollower<'_> {
    /// Imports a base or the rest of it, and deletes the keys that it lacks.
    pub(super) async fn import_base(&mut self, name: &BaseName) -> Result<(), Stop> {
        let base = self.origin.base(&name.folder).await?;
        let (manifest, version) = (base.manifest(), name.version);
        if manifest.hash_seed != self.standby.hash_seed {
            let failure = Failure::failed("the base has another hash seed than the standby");
            return Err(failure
                .next("make the standby anew: coracle init --standby-of URL")
                .into());
        }
        let mut position = self.position.clone();
        let importing = position.begin_base(name);
        self.record(position).await?;
        let state = decide::state_of_base(manifest);
        self.mirror(decide::mirror_step(&state, &self.standby, false)).await?;
        let keyspaces = decide::imported(&state, &decide::record_of(&self.standby).deleted);
        for id in &keyspaces {
            self.import(*id, version, true, Vec::new()).await?;
        }
        let mut arcs = importing.arcs.min(manifest.arcs.len());
        for group in manifest.arcs[arcs..].chunks(ARCS_AT_ONCE) {
            let done: u64 = manifest.arcs[..arcs].iter().map(ArcEntry::bytes).sum();
            let (done, all, time) =
                (bytes(done), bytes(manifest.bytes()), decide::time_of(version));
            self.activity.set(&format!("importing the base of {time}: {done} of {all}"));
            try_join_all(group.iter().map(|arc| self.import_arc(&base, arc, &keyspaces))).await?;
            arcs += group.len();
            let importing = Some(Importing { arcs, ..importing });
            self.record(FollowerPosition { importing, ..self.position.clone() }).await?;
        }
        if importing.sweeps {
            self.activity.set("deleting the keys that the base lacks");
            self.sweep(&base, &keyspaces).await?;
        }
        let is_stored = self.store(&state, version).await?;
        self.activity.set(&format!("following: at {}", decide::time_of(version)));
        self.record(FollowerPosition {
            base: version,
            base_completed_ms: manifest.completed_at_ms,
            applied: version,
            delta: None,
            importing: None,
            kept: Kept::of_base(version),
            is_stored,
            ..self.position.clone()
        })
        .await
    }

    async fn import_arc(
        &self,
        base: &Base,
        arc: &ArcEntry,
        keyspaces: &BTreeSet<u32>,
    ) -> Result<(), Stop> {
        let position = base.manifest().version;
        let (mut chunk, mut chunk_keyspace, mut size) = (Vec::new(), 0, 0);
        for file in fetch(|| base.files(arc)).await? {
            for record in fetch(|| base.read(&file)).await? {
                let Record { keyspace, key, value, version, expires_at_ms } = record?;
                if !keyspaces.contains(&keyspace) {
                    continue;
                }
                if !chunk.is_empty() && (keyspace != chunk_keyspace || size >= CHUNK_BYTES) {
                    self.import(chunk_keyspace, position, true, std::mem::take(&mut chunk)).await?;
                    size = 0;
                }
                chunk_keyspace = keyspace;
                size += key.len() + value.len() + RECORD_BYTES;
                chunk.push(v1::ImportRecord { key, version, value, expires_at_ms, deleted: false });
            }
        }
        if chunk.is_empty() {
            return Ok(());
        }
        self.import(chunk_keyspace, position, true, chunk).await
    }
}

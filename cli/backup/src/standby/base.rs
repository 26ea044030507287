//! Imports a base by loads, which the nodes run if they can read the backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::base::Base;
use coracle_backup::catalog::BaseName;
use coracle_backup::load::data_file;
use coracle_backup::manifest::{ArcEntry, Manifest};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::bytes;
use coracle_proto::v1;
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::Instant;

use crate::loads::{Load, Loader, base_files};

use super::decide::{self, FollowerPosition, Importing, Kept};
use super::follower::StandbyFollower;
use super::stop::{OUTAGE_MAX, Stop};

/// Minimum interval between the positions of a base, each of which is a write of the meta group.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

impl StandbyFollower<'_> {
    /// Imports a base or the rest of it, and deletes the keys that it lacks.
    pub(super) async fn import_base(&mut self, name: &BaseName) -> Result<(), Stop> {
        let base = self.origin.base(&name.folder).await?;
        let (manifest, version) = (base.manifest(), name.version);
        coracle_cli_base::rings::check_standby(manifest.ring.is_some())?;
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
            self.announce_base(*id, version).await?;
        }
        self.load_files(&base, &keyspaces, importing).await?;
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

    /// Loads the files after those that are done, and records how far it has come.
    async fn load_files(
        &mut self,
        base: &Base,
        keyspaces: &BTreeSet<u32>,
        mut importing: Importing,
    ) -> Result<(), Stop> {
        let (manifest, origin, activity) = (base.manifest(), self.origin, self.activity);
        let (earlier, arcs) = manifest.arcs.split_at(importing.arcs.min(manifest.arcs.len()));
        let earlier_bytes: u64 = earlier.iter().map(ArcEntry::bytes).sum();
        let (time, all) = (decide::time_of(manifest.version), bytes(manifest.bytes()));
        let request = self.load_request(manifest, keyspaces);
        let loads = base_files(base.clone(), arcs.to_vec(), importing.files).map(|file| {
            let file = file?;
            let request = v1::LoadRequest { file: Some(data_file(&file)), ..request.clone() };
            Ok::<_, Stop>((file.bytes(), Load::File(request)))
        });
        let (cluster, note) = (Arc::new(self.client.clone()), |text: &str| activity.note(text));
        let loader =
            Loader::new(cluster, origin.bucket.clone(), origin.keys.clone(), OUTAGE_MAX, &note);
        let (mut loaded, mut recorded_at) = (std::pin::pin!(loader.run(loads)), Instant::now());
        loop {
            let done = bytes(earlier_bytes + importing.bytes);
            activity.set(&format!("importing the base of {time}: {done} of {all}"));
            let next = loaded.try_next().await;
            if let Ok(Some((file_bytes, _))) = &next {
                importing.files += 1;
                importing.bytes += file_bytes;
                if recorded_at.elapsed() < RECORD_INTERVAL {
                    continue;
                }
            }
            // Also before an error, so that another attempt does not load the same files again.
            if self.position.importing != Some(importing) {
                let importing = Some(importing);
                self.record(FollowerPosition { importing, ..self.position.clone() }).await?;
                recorded_at = Instant::now();
            }
            if next?.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns what all loads of a base have in common. Its records keep their versions.
    fn load_request(&self, manifest: &Manifest, keyspaces: &BTreeSet<u32>) -> v1::LoadRequest {
        let keyspace = |keyspace: &v1::Keyspace| v1::LoadKeyspace {
            source_id: keyspace.id,
            target_id: keyspace.id,
            fence: self.fence,
            entity_rule: keyspace.entity_rule,
            erased: Vec::new(),
        };
        let imported = manifest.keyspaces.iter().filter(|it| keyspaces.contains(&it.id));
        v1::LoadRequest {
            url: self.origin.bucket.url().to_string(),
            keyspaces: imported.map(keyspace).collect(),
            hash_seed: manifest.hash_seed,
            moment_version: manifest.version,
            position: manifest.version,
            ..Default::default()
        }
    }
}

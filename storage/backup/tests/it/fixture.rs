//! Writes small bases into a bucket in memory.

use std::sync::Arc;

use coracle_backup::base::Base;
use coracle_backup::catalog::{self, BaseName};
use coracle_backup::data::FileWriter;
use coracle_backup::manifest::{ArcEntry, FileList, Manifest};
use coracle_backup::{Bucket, BucketUrl, Buckets, Error, Keys, MemoryBuckets, layout};
use coracle_proto::entity::EntityRule;
use coracle_proto::{ring, v1};

/// Records of a base, each with 10 bytes of key and value.
pub(crate) const RECORDS: u64 = 60;

const RULE: EntityRule = EntityRule::Delimiter(b'/');
const HASH_SEED: u64 = 7;
const FILE_RECORDS: usize = 5;

/// The keys of each file of each arc.
pub(crate) type Contents = Vec<Vec<Vec<String>>>;

pub(crate) struct Backup {
    pub(crate) store: MemoryBuckets,
    pub(crate) bucket: Arc<dyn Bucket>,
}

impl Backup {
    pub(crate) fn new() -> Self {
        let store = MemoryBuckets::default();
        let bucket = store.open(&BucketUrl::parse("s3://b/prod/main").unwrap()).unwrap();
        Self { store, bucket }
    }

    pub(crate) fn url(&self, name: &str) -> String {
        self.bucket.url().object(name)
    }

    /// Writes a base of two arcs that is dated `ms`. Its records have version 1.
    pub(crate) fn write(&self, cluster_id: &str, ms: u64) -> BaseName {
        self.write_changed(cluster_id, ms, |_| {})
    }

    /// Writes a base with valid checksums whose keys `change` has rearranged.
    pub(crate) fn write_changed(
        &self,
        cluster_id: &str,
        ms: u64,
        change: impl FnOnce(&mut Contents),
    ) -> BaseName {
        let (series, version) = (layout::series(0, cluster_id), ms << 16);
        let (folder, cluster_id) = (layout::base(&series, version), cluster_id.to_owned());
        let arcs = ring::equal_arcs(2);
        let mut contents: Contents = arcs.iter().map(|arc| files_of(*arc)).collect();
        change(&mut contents);
        let keyspace = v1::Keyspace {
            id: 1,
            name: "users".to_owned(),
            entity_rule: Some(RULE.into()),
            ..v1::Keyspace::default()
        };
        let manifest = Manifest {
            cluster_id: cluster_id.clone(),
            version,
            hash_seed: HASH_SEED,
            keyspaces: vec![keyspace],
            arcs: (0..2)
                .map(|n| self.write_arc(&folder, n as u64, arcs[n], &contents[n]))
                .collect(),
            ..Manifest::default()
        };
        let name = layout::manifest(&folder);
        self.store.insert(&self.url(&name), manifest.seal(&name, &Keys::default(), [0; 32]));
        BaseName { series, cluster_id, folder, version, complete: true }
    }

    fn write_arc(&self, folder: &str, shard: u64, arc: ring::Arc, all: &[Vec<String>]) -> ArcEntry {
        let mut list = FileList::default();
        for (n, keys) in (0..).zip(all) {
            let name = layout::data_file(folder, shard, 0, n);
            let mut writer = FileWriter::new(name.clone(), &Keys::default(), [0; 32]);
            keys.iter().for_each(|key| writer.push(1, key.as_bytes(), b"value", 1, 0));
            let (bytes, entry) = writer.finish();
            self.store.insert(&self.url(&name), bytes);
            list.files.push(entry);
        }
        let name = layout::file_list(folder, shard, 0);
        let (bytes, object) = list.seal(&name, &Keys::default(), [0; 32]);
        self.store.insert(&self.url(&name), bytes);
        ArcEntry::new(shard, arc.start().0, arc.end(), object, &list)
    }

    /// Writes a base without its manifest.
    pub(crate) fn write_incomplete(&self, cluster_id: &str, ms: u64) -> BaseName {
        let base = self.write(cluster_id, ms);
        self.store.remove(&self.url(&layout::manifest(&base.folder))).unwrap();
        BaseName { complete: false, ..base }
    }

    pub(crate) async fn open(&self, base: &BaseName) -> Base {
        Base::open(Arc::clone(&self.bucket), &base.folder, Keys::default()).await.unwrap()
    }

    pub(crate) async fn bases(&self) -> Vec<BaseName> {
        catalog::list(&*self.bucket).await.unwrap()
    }
}

fn files_of(arc: ring::Arc) -> Vec<Vec<String>> {
    let position = |key: &String| ring::position(HASH_SEED, 1, RULE.entity(key.as_bytes()));
    let keys = (0..RECORDS).map(|n| format!("{n:03}/k"));
    let keys: Vec<_> = keys.filter(|key| arc.contains(position(key))).collect();
    keys.chunks(FILE_RECORDS).map(<[String]>::to_vec).collect()
}

/// Returns the object that an error reports as missing or damaged.
pub(crate) fn bad_object(error: &Error) -> &str {
    match error {
        Error::Missing { object } | Error::Damaged { object, .. } => object,
        other => panic!("neither missing nor damaged: {other}"),
    }
}

/// Fails to compile unless a task could run the future.
pub(crate) fn sendable<F: Future + Send>(future: F) -> F {
    future
}

//! Reads whole bases from a bucket, intact and with one bad object.

use bytes::Bytes;
use coracle_proto::v1;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::bucket::Buckets;
use crate::data::FileWriter;
use crate::keys::Key;
use crate::memory::MemoryBuckets;
use crate::url::BucketUrl;

const FOLDER: &str = "s/base/00000000000000000042";

type Objects = Vec<(String, Bytes)>;

fn keys(seeds: &[u8]) -> Keys {
    Keys::new(seeds.iter().map(|seed| Key::parse(&[*seed; 32]).unwrap()).collect())
}

/// Returns the objects of a base with two arcs, each of which has one record with `value`.
fn write(value: &[u8], node_keys: &Keys, controller_keys: &Keys) -> Objects {
    let (mut objects, mut arcs) = (Vec::new(), Vec::new());
    for (shard, start, end) in [(1, 0, 9), (2, 9, 0)] {
        let mut writer =
            FileWriter::new(layout::data_file(FOLDER, shard, 5, 0), node_keys, [1; 32]);
        writer.push(1, &[shard as u8], value, 40, 0);
        let (stored, file) = writer.finish();
        objects.push((file.object.name.clone(), stored));
        let files = FileList { files: vec![file] };
        let (stored, list) = files.seal(&layout::file_list(FOLDER, shard, 5), node_keys, [2; 32]);
        objects.push((list.name.clone(), stored));
        arcs.push(ArcEntry::new(shard, start, end, list, &files));
    }
    let keyspaces = vec![v1::Keyspace { id: 1, name: "a".to_owned(), ..Default::default() }];
    let manifest = Manifest { version: 42, keyspaces, arcs, ..Manifest::default() };
    let name = layout::manifest(FOLDER);
    let stored = manifest.seal(&name, controller_keys, [3; 32]);
    objects.push((name, stored));
    objects
}

fn url() -> BucketUrl {
    BucketUrl::parse("/backups/main").unwrap()
}

/// Stores the objects in a new bucket, and returns the manifest's key id and all values.
async fn read(objects: &Objects, keys: &Keys) -> Result<(Option<String>, Vec<Bytes>), Error> {
    let buckets = MemoryBuckets::default();
    let bucket = buckets.open(&url()).unwrap();
    for (name, stored) in objects {
        bucket.put(name, stored.clone()).await.unwrap();
    }
    let base = Base::open(bucket, FOLDER, keys.clone()).await?;
    let mut values = Vec::new();
    for arc in &base.manifest().arcs {
        for file in base.files(arc).await? {
            for record in base.read(&file).await? {
                values.push(record?.value);
            }
        }
    }
    Ok((base.key_id(), values))
}

#[tokio::test]
async fn small_and_large_files_return() {
    let mut large = vec![0; HASH_INLINE_BYTES_MAX];
    StdRng::seed_from_u64(1).fill_bytes(&mut large);
    for keys in [keys(&[]), keys(&[1])] {
        for value in [&b"small"[..], &large[..]] {
            let (key_id, values) = read(&write(value, &keys, &keys), &keys).await.unwrap();
            assert_eq!(key_id, keys.first_id());
            assert!(values == vec![Bytes::copy_from_slice(value); 2]);
        }
    }
}

#[tokio::test]
async fn a_base_from_a_key_rotation_needs_both_keys() {
    let objects = write(b"v", &keys(&[1]), &keys(&[2]));
    assert_eq!(read(&objects, &keys(&[1, 2])).await.unwrap().0, keys(&[2]).first_id());
    let (object, key_id) = (url().object(&objects[1].0), keys(&[1]).first_id().unwrap());
    assert_eq!(read(&objects, &keys(&[2])).await, Err(Error::NoKey { object, key_id }));
}

#[tokio::test]
async fn the_error_names_the_bad_object() {
    for keys in [keys(&[]), keys(&[1])] {
        let intact = write(b"v", &keys, &keys);
        for (at, (name, stored)) in intact.iter().enumerate() {
            let url = url().object(name);
            let mut objects = intact.clone();
            objects.remove(at);
            assert_eq!(read(&objects, &keys).await, Err(Error::Missing { object: url.clone() }));

            let mut flipped = stored.to_vec();
            flipped[stored.len() / 2] ^= 1;
            let extended = [&stored[..], &[0][..]].concat();
            let mut bad = vec![flipped.into(), extended.into(), stored.slice(..stored.len() - 1)];
            bad.extend(objects.iter().map(|(_, other)| other.clone()));
            for bytes in bad {
                let mut objects = intact.clone();
                objects[at].1 = bytes;
                let result = read(&objects, &keys).await;
                let is_named =
                    matches!(&result, Err(Error::Damaged { object, .. }) if *object == url);
                assert!(is_named, "{name}: {result:?}");
            }
        }
    }
}

//! Tests that the windows of a base cover every key once, and list exactly those of the base.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::data::FileWriter;
use coracle_backup::manifest::{ArcEntry, FileList, Manifest};
use coracle_backup::{BucketUrl, Buckets, Keys, MemoryBuckets, layout};
use coracle_proto::{ring, v1};

use super::{GROUP_BYTES_MAX, Tally, WINDOW_BYTES_MAX, Windows, groups};

/// Returns the keyspace, key and number of each key that the standby has.
fn standby_keys() -> impl Iterator<Item = (u32, Bytes, u64)> {
    (1..=4).flat_map(|id| (0..=99).map(move |n| (id, format!("key {n:02}").into(), n)))
}

/// Every third key is deleted, which includes the first and the last, and all of keyspace 3.
fn is_in_base(id: u32, n: u64) -> bool {
    id != 3 && !n.is_multiple_of(3)
}

/// Writes five arcs with seven records in a file. Keys with even numbers expire.
async fn base() -> Base {
    let (buckets, keys) = (MemoryBuckets::default(), Keys::default());
    let bucket = buckets.open(&BucketUrl::parse("/backups/main").unwrap()).unwrap();
    let put = |name: &str, bytes| buckets.insert(&bucket.url().object(name), bytes);
    let (cluster_id, version, mut arcs) = ("source".to_owned(), 1 << 16, Vec::new());
    let folder = layout::base(&layout::series(1_800_000_000_000, &cluster_id), version);
    for (shard, arc) in (1..).zip(ring::equal_arcs(5)) {
        let own: Vec<_> = standby_keys()
            .filter(|(id, key, n)| is_in_base(*id, *n) && arc.contains(ring::position(0, *id, key)))
            .collect();
        let mut list = FileList::default();
        for (number, chunk) in (0..).zip(own.chunks(7)) {
            let name = layout::data_file(&folder, shard, 1, number);
            let mut writer = FileWriter::new(name.clone(), &keys, [0; 32]);
            for (id, key, n) in chunk {
                writer.push(*id, key, b"value", *n, (n + 1) % 2);
            }
            let (bytes, entry) = writer.finish();
            put(&name, bytes);
            list.files.push(entry);
        }
        assert!(list.files.len() > 1);
        let (bytes, object) = list.seal(&layout::file_list(&folder, shard, 1), &keys, [0; 32]);
        put(&object.name, bytes);
        arcs.push(ArcEntry::new(shard, arc.start().0, arc.end(), object, &list));
    }
    let keyspace = |id| v1::Keyspace { id, name: format!("k{id}"), ..Default::default() };
    let keyspaces = (1..=4).map(keyspace).collect();
    let manifest = Manifest { cluster_id, version, keyspaces, arcs, ..Manifest::default() };
    let name = layout::manifest(&folder);
    put(&name, manifest.seal(&name, &keys, [0; 32]));
    Base::open(bucket.clone(), &folder, keys).await.unwrap()
}

#[tokio::test]
async fn each_key_lies_in_one_window_which_lists_it_unless_it_was_deleted() {
    let base = base().await;
    for (group_bytes, group_count, window_bytes) in
        [(0, 5, 1), (600 << 10, 3, 500), (GROUP_BYTES_MAX, 1, WINDOW_BYTES_MAX)]
    {
        let groups = groups(&base.manifest().arcs, group_bytes);
        assert_eq!(groups.len(), group_count);
        let (mut covered, mut expected, mut found) =
            (BTreeSet::new(), Tally::default(), Tally::default());
        for (span, arcs) in groups {
            let mut windows = Windows::open(&base, arcs, window_bytes).await.unwrap();
            // Keyspace 2 is not imported.
            for id in [1, 3, 4] {
                let mut next = Some(Bytes::new());
                while let Some(start) = next {
                    let window = windows.next(id, start, &mut expected).await.unwrap();
                    assert!(window.keys.len() <= window_bytes.div_ceil(70));
                    for (_, key, n) in standby_keys().filter(|it| it.0 == id) {
                        if span.contains(&ring::position(0, id, &key).0)
                            && key >= window.start
                            && window.end.as_ref().is_none_or(|end| key < *end)
                        {
                            let is_listed = window.keys.binary_search(&key).is_ok();
                            assert_eq!(is_listed, is_in_base(id, n), "{id} {key:?}");
                            assert!(covered.insert((id, n)));
                            if is_listed {
                                found.add(n, n.is_multiple_of(2));
                            }
                        }
                    }
                    next = window.end;
                }
            }
        }
        assert_eq!((covered.len(), expected.keys, found), (300, 66, expected));
    }
}

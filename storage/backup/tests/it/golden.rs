//! Tests that deltas of release 0.3.0 stay readable: those that hold their changes, one that names
//! a file, empty ones, and their state.
//!
//! `golden/deltas.txt` holds what a node wrote, one object per line, and is never regenerated.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_backup::Keys;
use coracle_backup::delta::{Change, Selection, Series};

use crate::fixture::Backup;

const CLUSTER_ID: &str = "980dc329-b4ba-443a-88aa-d2d8ac07a309";
/// The version of the first base, and the end of the last delta.
const BASE: u64 = 117_858_064_985_620_480;
const END: u64 = 117_858_065_379_557_376;

/// Returns the writes that the node acknowledged, in their order.
fn written(keyspace: u32) -> [Change; 5] {
    let change = |key: &'static str, value: Option<String>, version: u64| Change {
        keyspace,
        key: key.into(),
        value: value.map(Into::into),
        version,
        expires_at_ms: if key == "ttl" { 1_824_291_353_622 } else { 0 },
    };
    [
        change("a", Some("1".to_owned()), 117_858_065_022_058_496),
        change("a", Some("2".to_owned()), 117_858_065_027_039_232),
        change("ttl", Some("3".to_owned()), 117_858_065_030_971_392),
        change("a", None, 117_858_065_036_804_096),
        change("big", Some("x".repeat(300_000)), 117_858_065_206_149_120),
    ]
}

#[tokio::test]
async fn released_deltas_give_their_changes() {
    let backup = Backup::new();
    for line in include_str!("golden/deltas.txt").lines() {
        let (name, bytes) = line.split_once(' ').unwrap();
        backup.store.insert(&backup.url(name), STANDARD.decode(bytes).unwrap());
    }
    let folder = format!("20261227T113552Z-{CLUSTER_ID}");
    let series = Series::new(backup.bucket.clone(), &folder, Keys::default());
    let chain = series.chain(BASE, u64::MAX).await.unwrap();
    assert_eq!((chain.end, chain.links.len(), &chain.hole), (END, 4, &None));

    let with_file = series.open(chain.links[2]).await.unwrap();
    assert_eq!((with_file.files.len(), with_file.inline.len()), (1, 0));
    let state = series.state(&with_file).await.unwrap();
    assert_eq!(state.cluster_id, CLUSTER_ID);
    let keyspace = state.keyspaces.iter().find(|it| it.name == "default").unwrap().id;

    let selection = Selection { keyspaces: [keyspace].into(), base: BASE };
    let (mut changes, mut found) = (series.changes(&chain, Some(selection)), Vec::new());
    while let Some(batch) = changes.next().await.unwrap() {
        found.extend(batch.changes);
    }
    found.sort_by_key(|change| change.version);
    assert_eq!(found, written(keyspace));
}

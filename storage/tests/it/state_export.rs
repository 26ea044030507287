//! Tests reading a checkpoint at a version, on every engine: what it shows, and what it leaves
//! untouched.

use std::ops::ControlFlow;

use coracle_storage::Error;
use coracle_storage::state::{FilterState, Manifest, ReplicaState, SliceRequest, View, read_slice};

use crate::state_harness::{ALL, StoreHarness, flip_byte};

const VERSION: u64 = 50;

/// Writes keys with every kind of history around [`VERSION`] into keyspace 1.
fn fill(state: &ReplicaState) {
    let mut batch = state.indexed_batch();
    batch.put(1, b"", 50, b"at the version", 0);
    for version in 1..100 {
        batch.put(1, b"busy\0", version, version.to_string().as_bytes(), 0);
    }
    batch.put(1, b"deleted", 10, b"gone", 0);
    batch.delete(1, b"deleted", 50);
    batch.put(1, b"deleted later", 10, b"kept", 0);
    batch.delete(1, b"deleted later", 51);
    batch.put(1, b"expired", 5, b"hidden", 0);
    batch.put(1, b"expired", 10, b"gone", 50);
    batch.put(1, b"expires later", 10, b"kept", 51);
    batch.put(1, b"newer", 51, b"unseen", 0);
    batch.put(2, b"other keyspace", 10, b"unseen", 0);
    state.write(batch.into_batch()).expect("a healthy store");
}

/// Returns the live keys of keyspace 1, and the number of slices.
fn read_all(
    view: &dyn View,
    bytes_max: u64,
    flow: ControlFlow<()>,
) -> Result<(Vec<String>, usize), Error> {
    let (mut found, mut slices, mut next) = (Vec::new(), 0, Some(Vec::new()));
    while let Some(from) = next {
        let request = SliceRequest { keyspace: 1, from: &from, version: VERSION, bytes_max };
        let slice = read_slice(view, request, |live| {
            let (key, value) = (live.key.escape_ascii(), live.value.escape_ascii());
            found.push(format!("{key}={value} {} {}", live.version, live.expires_at_version));
            flow
        })?;
        (next, slices) = (slice.next, slices + 1);
    }
    Ok((found, slices))
}

#[test]
fn checkpoint_shows_the_live_keys_whatever_happens_to_its_store() {
    let expected = [
        "=at the version 50 0",
        "busy\\x00=50 50 0",
        "deleted later=kept 10 0",
        "expires later=kept 10 51",
    ];
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let (state, dir) = (harness.state("1"), harness.dir("copy"));
        fill(&state);
        state.checkpoint(&dir).expect("a healthy disk");
        state.filter().set(FilterState { clock: 200, threshold: 200, ..FilterState::default() });
        state.compact(None).expect("a healthy disk");
        drop(state);
        harness.engines.destroy(&harness.dir("1")).expect("a closed store");
        let files = || Manifest::of(&*harness.fs(), &dir).expect("readable");
        let (files_before, memory_before) = (files(), harness.engines.memory());
        let view = harness.engines.open_checkpoint(&dir).expect("a checkpoint");
        let (go_on, stop) = (ControlFlow::Continue(()), ControlFlow::Break(()));
        // With a limit of one byte, each key is a slice, dead or not.
        for (bytes_max, flow, slices) in [(u64::MAX, go_on, 1), (1, go_on, 7), (u64::MAX, stop, 5)]
        {
            let read = read_all(&*view, bytes_max, flow).expect("readable");
            assert_eq!(read, (expected.map(str::to_owned).to_vec(), slices), "{kind:?}");
        }
        assert!(harness.engines.memory().cache_bytes <= memory_before.cache_bytes, "{kind:?}");
        assert_eq!(harness.engines.memory().row_bytes, memory_before.row_bytes, "{kind:?}");
        drop(view);
        assert_eq!(files(), files_before, "{kind:?}");
    }
}

#[test]
fn damaged_or_missing_checkpoint_is_an_error() {
    for kind in ALL {
        let harness = StoreHarness::new(kind);
        let (state, dir) = (harness.state("1"), harness.dir("copy"));
        assert!(harness.engines.open_checkpoint(&dir).is_err(), "{kind:?}");
        fill(&state);
        state.checkpoint(&dir).expect("a healthy disk");
        let suffix = if kind.is_on_disk() { ".sst" } else { ".image" };
        let names = harness.fs().read_dir(&dir).expect("a directory");
        let newest = names.iter().rfind(|name| name.ends_with(suffix)).expect("a data file");
        flip_byte(&*harness.fs(), &dir.join(newest), 40);
        let view = harness.engines.open_checkpoint(&dir);
        let read = view.and_then(|view| read_all(&*view, u64::MAX, ControlFlow::Continue(())));
        assert!(matches!(read, Err(Error::Corruption { .. })), "{kind:?}: {read:?}");
    }
}

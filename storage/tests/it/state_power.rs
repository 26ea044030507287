//! Tests RocksDB under power loss at any file operation. A restart must find the state after some
//! whole batch, no older than the last successful flush.

use std::collections::BTreeMap;
use std::ffi::c_void;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_storage::Error;
use coracle_storage::encryption::DataKey;
use coracle_storage::state::{
    Batch, EncryptedEnv, Engine, Engines, OpenState, RocksEngines, StateOptions,
};
use coracle_storage_env::fs::faulty::SeededRng;
use coracle_storage_env::fs::{Fs, OpenMode, RealFs, read_file};

use crate::state_harness::{dump, new_encryption};

/// Bindings to `fault_env.cc`.
#[allow(unsafe_code, reason = "the shim is C++")]
mod shim {
    use std::ffi::c_void;

    unsafe extern "C" {
        pub(super) fn coracle_power_new() -> *mut c_void;
        pub(super) fn coracle_power_free(power: *mut c_void);
        pub(super) fn coracle_power_env(power: *mut c_void) -> *mut c_void;
        pub(super) fn coracle_power_base(power: *mut c_void) -> *mut c_void;
        pub(super) fn coracle_power_done(power: *mut c_void) -> u64;
        pub(super) fn coracle_power_cut_at(power: *mut c_void, operation: u64);
        pub(super) fn coracle_power_lose(power: *mut c_void, seed: u32) -> bool;
    }
}

/// A machine whose power can be cut under RocksDB, and its key if it has one.
struct Power(*mut c_void, Option<Arc<DataKey>>);

#[allow(unsafe_code, reason = "the shim is C++")]
impl Power {
    fn new(key: Option<Arc<DataKey>>) -> Power {
        // SAFETY: no arguments; freed in drop.
        Power(unsafe { shim::coracle_power_new() }, key)
    }

    /// Creates engines on this machine's files. Drop them before `self`.
    fn engines(&self) -> RocksEngines {
        let quiet = Arc::new(assert_no_reuse);
        if let Some(key) = self.1.clone() {
            // SAFETY: the base is alive as long as self.
            let env = unsafe { EncryptedEnv::above(shim::coracle_power_base(self.0), key) };
            return RocksEngines::on_encrypted_env(&StateOptions::test_min(), env, quiet)
                .expect("valid options");
        }
        // SAFETY: a fresh environment, whose ownership goes to the binding.
        let env = unsafe { rocksdb::Env::from_raw(shim::coracle_power_env(self.0).cast()) };
        RocksEngines::on_env(&StateOptions::test_min(), env, quiet).expect("valid options")
    }

    fn done(&self) -> u64 {
        // SAFETY: alive as long as self.
        unsafe { shim::coracle_power_done(self.0) }
    }

    fn cut_at(&self, operation: u64) {
        // SAFETY: alive as long as self.
        unsafe { shim::coracle_power_cut_at(self.0, operation) }
    }

    /// Drops unsynced data: all of it for seed 0, otherwise a random part.
    fn lose(&self, seed: u32) {
        // SAFETY: alive as long as self; the callers have closed their stores.
        assert!(unsafe { shim::coracle_power_lose(self.0, seed) }, "dropping unsynced data failed");
    }
}

#[allow(unsafe_code, reason = "the shim is C++")]
impl Drop for Power {
    fn drop(&mut self) {
        // SAFETY: made by new, freed once.
        unsafe { shim::coracle_power_free(self.0) }
    }
}

/// The cipher refuses a write that could reuse a keystream. That must not pass for a power cut.
fn assert_no_reuse(error: &Error) {
    assert!(!error.to_string().contains("no offset is encrypted twice"), "{error}");
}

type State = BTreeMap<Vec<u8>, Vec<u8>>;

/// Key of a deferred record kind.
const APPLIED: &[u8] = b"\x01a";

fn applied(state: &State) -> u64 {
    let bytes = state.get(APPLIED).map(|bytes| bytes.as_slice().try_into().expect("eight bytes"));
    bytes.map_or(0, u64::from_be_bytes)
}

fn state(engine: &dyn Engine) -> State {
    dump(engine).into_iter().collect()
}

/// Builds the next batch as apply does: data plus the applied position.
fn next(before: &State, rng: &mut SeededRng) -> (Batch, State) {
    let (mut batch, mut after) = (Batch::new(), before.clone());
    for _ in 0..1 + rng.below(4) {
        // Results and data.
        let kind = if rng.one_in(3) { 0x02 } else { 0x10 };
        let key = vec![kind, rng.below(24) as u8];
        if rng.one_in(4) {
            batch.delete(key.clone());
            after.remove(&key);
        } else {
            let value = vec![rng.below(256) as u8; 1 + rng.below(6_000) as usize];
            batch.put(key.clone(), value.clone());
            after.insert(key, value);
        }
    }
    let index = (applied(before) + 1).to_be_bytes().to_vec();
    batch.put(APPLIED, index.clone());
    after.insert(APPLIED.to_vec(), index);
    (batch, after)
}

/// Runs a store through several power cuts. Returns how many interrupted a flush or compaction.
fn run_power_cuts(seed: u64, key: Option<Arc<DataKey>>) -> u64 {
    let mut rng = SeededRng::new(seed);
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("1");
    let power = Power::new(key);
    // States that a restart may find: from the last successful flush to the latest write.
    let mut possible = vec![State::new()];
    let (mut exists, mut in_the_middle) = (false, 0);
    for _ in 0..6 {
        power.cut_at(power.done() + 1 + rng.below(60));
        let engines = power.engines();
        let create = OpenState { create: true };
        if let Ok(engine) = engines.open(&dir, create).inspect_err(assert_no_reuse) {
            exists = true;
            possible = vec![found(&*engine, &possible, seed)];
            for _ in 0..40 {
                let (batch, after) = next(possible.last().expect("never empty"), &mut rng);
                if engine.write(batch).is_err() {
                    break;
                }
                possible.push(after);
                let settled = match rng.below(12) {
                    0..=2 => engine.flush(),
                    3 => engine.compact(None),
                    _ => continue,
                };
                if settled.inspect_err(assert_no_reuse).is_err() {
                    in_the_middle += 1;
                    break;
                }
                possible = possible.split_off(possible.len() - 1);
            }
        }
        drop(engines);
        let loss = rng.below(3) as u32;
        power.lose(loss);
        // After a part of a record, zeros are damage even to a plain store.
        if loss == 0 {
            append_zeros(&dir, 1 + seed * 1_000);
        }
    }
    let engines = power.engines();
    let engine = engines.open(&dir, OpenState { create: !exists }).expect("the power is back");
    found(&*engine, &possible, seed);
    in_the_middle
}

fn manifests(dir: &Path) -> Vec<PathBuf> {
    let names = RealFs.read_dir(dir).unwrap_or_default().into_iter();
    names.filter(|name| name.starts_with("MANIFEST-")).map(|name| dir.join(name)).collect()
}

/// Leaves what an append leaves if the file's length has reached the disk, but not its data.
fn append_zeros(dir: &Path, bytes: u64) {
    for path in manifests(dir) {
        let file = RealFs.open(&path, OpenMode::ReadWrite).expect("it is listed");
        file.set_len(file.len().expect("a healthy disk") + bytes).expect("a healthy disk");
    }
}

/// Returns the store's state, which must be in `possible`.
fn found(engine: &dyn Engine, possible: &[State], seed: u64) -> State {
    let state = state(engine);
    assert!(
        possible.contains(&state),
        "seed {seed}: the recovered state at {} matches none of {:?}",
        applied(&state),
        possible.iter().map(applied).collect::<Vec<_>>()
    );
    state
}

#[test]
fn a_power_cut_at_any_operation_leaves_a_whole_state_no_older_than_the_last_flush() {
    for key in [None, new_encryption(Path::new("/data")).data_key()] {
        let in_the_middle: u64 = (0..40).map(|seed| run_power_cuts(seed, key.clone())).sum();
        assert!(in_the_middle >= 20, "only {in_the_middle} cuts hit a flush or compaction");
    }
}

#[test]
fn only_flushed_data_survives_power_loss() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("1");
    let power = Power::new(None);
    let write = |engine: &dyn Engine, value: &'static [u8]| {
        let mut batch = Batch::new();
        batch.put(&b"k"[..], value);
        engine.write(batch).expect("a healthy store");
    };
    let engines = power.engines();
    let open = |engines: &RocksEngines, create| engines.open(Path::new(&dir), OpenState { create });
    let engine = open(&engines, true).expect("a new store");
    write(&*engine, b"flushed");
    engine.flush().expect("a healthy disk");
    write(&*engine, b"not flushed");
    drop((engine, engines));
    power.lose(0);
    let engines = power.engines();
    let engine = open(&engines, false).expect("the power is back");
    assert_eq!(dump(&*engine), [(b"k".to_vec(), b"flushed".to_vec())]);
}

/// A header's type is the seventh byte. Under CTR, a stored bit flips the same plain bit.
#[test]
fn no_record_type_in_a_manifest_hangs_an_open() {
    for key in [None, new_encryption(Path::new("/data")).data_key()] {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let (dir, salt_bytes) = (temporary.path().join("1"), if key.is_some() { 32 } else { 0 });
        let power = Power::new(key);
        let engines = power.engines();
        drop(engines.open(&dir, OpenState { create: true }).expect("a new store"));
        let path = manifests(&dir).pop().expect("a manifest");
        let stored = read_file(&RealFs, &path).expect("a healthy disk");
        let file = RealFs.open(&path, OpenMode::ReadWrite).expect("it is listed");
        for kind in [5, 6, 7, 8, 11, 131] {
            let at = salt_bytes + 6;
            file.write_at(&[stored[at] ^ 1 ^ kind], at as u64).expect("a healthy disk");
            let opened = engines.open(&dir, OpenState { create: false }).map(drop);
            for refused in [opened, engines.open_checkpoint(&dir).map(drop)] {
                let error = refused.expect_err("it is damaged");
                assert!(matches!(error, Error::Corruption { .. }), "{error}");
                assert!(error.to_string().contains(&format!("type {kind},")), "{error}");
            }
            assert_eq!(file.len().expect("a healthy disk"), stored.len() as u64, "nothing is cut");
        }
    }
}

/// Each start draws a new salt, and so new noise. Of 256 starts, 6 would hang without the cut.
#[test]
fn zeros_after_an_encrypted_manifest_lose_no_flush() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().join("1");
    let power = Power::new(new_encryption(Path::new("/data")).data_key());
    let (mut rng, mut flushed) = (SeededRng::new(1), State::new());
    for start in 0..200 {
        let engines = power.engines();
        let engine = engines.open(&dir, OpenState { create: start == 0 }).expect("only zeros");
        assert_eq!(state(&*engine), flushed);
        let (batch, after) = next(&flushed, &mut rng);
        engine.write(batch).and_then(|()| engine.flush()).expect("a healthy disk");
        flushed = after;
        drop((engine, engines));
        power.lose(0);
        append_zeros(&dir, [3, 7, 64, 4_096, 70_000][start % 5]);
    }
}

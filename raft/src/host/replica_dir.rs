//! Prepares a replica's directory: clears leftovers, copies a parent's store, and records which
//! shard the store belongs to.

use std::io::ErrorKind;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_storage::Error;
use coracle_storage::state::{Engines, MetaName, OpenState, ReplicaState, checkpoint};

use crate::apply::CHILD_START;
use crate::command::descriptor::Descriptor;
use crate::state_machine::applied_bytes;
use crate::types::log_id;
use crate::wire::Reader;

/// The local record of a replica's initial descriptor.
pub(super) const INITIAL_DESCRIPTOR: MetaName = MetaName(0x80);

/// Removes the leftovers of a failed creation from the directory of a replica unknown to the log.
/// Fails if the replica may have been active.
pub(super) fn clear_dir(engines: &dyn Engines, dir: &Path) -> Result<(), Error> {
    let fs = engines.fs();
    // A failed child creation leaves a copy of the parent's state.
    let is_incomplete = checkpoint::is_incomplete(&*fs, dir)?;
    if !is_incomplete && !was_never_active(engines, dir) {
        let why = format!("{}: the log has lost the replica of this state", dir.display());
        return Err(Error::invalid(why));
    }
    engines.destroy(dir)?;
    if is_incomplete { checkpoint::finish_create(&*fs, dir) } else { Ok(()) }
}

/// Checkpoints the parent into `dir` and opens it. A restart discards this store.
pub(super) fn copy_store(
    engines: &dyn Engines,
    parent: &ReplicaState,
    dir: &Path,
) -> Result<ReplicaState, Error> {
    clear_dir(engines, dir)?;
    checkpoint::mark_incomplete(&*engines.fs(), dir)?;
    parent.checkpoint(dir)?;
    ReplicaState::open(engines, dir, OpenState { create: false })
}

/// Returns whether a directory has no store, or a new or split-off store that never applied an
/// entry. False if it cannot be read.
pub(super) fn was_never_active(engines: &dyn Engines, dir: &Path) -> bool {
    match ReplicaState::open(engines, dir, OpenState { create: false }) {
        Ok(store) => {
            let applied = store.applied_bytes();
            applied.is_none_or(|applied| applied == applied_bytes(&log_id(CHILD_START)))
        }
        Err(Error::Io { source, .. }) => source.kind() == ErrorKind::NotFound,
        Err(_) => false,
    }
}

pub(super) fn write_initial(store: &ReplicaState, initial: &Descriptor) -> Result<(), Error> {
    let mut batch = store.indexed_batch();
    batch.put_meta(INITIAL_DESCRIPTOR, initial_bytes(initial));
    store.write(batch.into_batch())?;
    store.flush().map(drop)
}

pub(super) fn initial_bytes(descriptor: &Descriptor) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(1);
    descriptor.put(&mut bytes);
    bytes.freeze()
}

pub(super) fn read_initial(store: &ReplicaState, dir: &Path) -> Result<Descriptor, Error> {
    let damaged = |why: &str| Error::corruption(dir, 0, why.to_owned());
    let bytes = store.meta(INITIAL_DESCRIPTOR)?;
    let mut bytes = bytes.ok_or_else(|| damaged("the store has no initial descriptor"))?;
    if bytes.try_get_u8() != Ok(1) {
        return Err(damaged("the store's initial descriptor has an unknown format"));
    }
    let mut reader = Reader::new(bytes);
    Descriptor::get(&mut reader).map_err(|error| damaged(&error.to_string()))
}

//! Puts deltas, and the states that they name.

use bytes::{BufMut, Bytes};

use super::{ChangeFile, DELTA_BYTES_MAX, DeltaName, Head, Series, State, change};
use crate::bucket::holds;
use crate::error::Error;
use crate::layout;
use crate::manifest::{ObjectRef, to_json};
use crate::object::{Kind, seal, sha256};

/// A delta to write.
#[derive(Clone, Debug, Default)]
pub struct NewDelta {
    /// Its versions.
    pub name: DeltaName,
    /// Whether no delta was written up to `name.from`: the backup has just become continuous, or
    /// has skipped versions. Readers then take the hole before it for a gap, and not for damage.
    pub begins: bool,
    /// The state at `name.to`.
    pub state: State,
    /// Changes from [`encode`](super::encode).
    pub inline: Bytes,
    /// The files with the other changes, which are in the bucket already.
    pub files: Vec<ChangeFile>,
}

/// Writes the deltas of a series. Keep it between deltas, so that they share their state.
pub struct DeltaWriter {
    series: Series,
    stored: Option<StoredState>,
}

/// The state that was put last.
struct StoredState {
    state: State,
    object: ObjectRef,
    bytes: Bytes,
    /// The folder of the delta for which it was last put or read back.
    minute: String,
}

impl DeltaWriter {
    /// Creates a writer, which encrypts with the series' first key.
    pub fn new(series: Series) -> DeltaWriter {
        DeltaWriter { series, stored: None }
    }

    /// Puts a delta, after its state if that is new. Both are durable when it returns. `salt` must
    /// be random. It may be cancelled and repeated. After [`Error::Denied`] the names may be taken,
    /// so repeat it with another salt and another end.
    ///
    /// Returns the stored size of the delta and its files. A delta that readers would refuse is
    /// [`Error::Invalid`].
    pub async fn put(&mut self, delta: &NewDelta, salt: [u8; 32]) -> Result<u64, Error> {
        let DeltaName { from, to } = delta.name;
        let path = layout::delta(&self.series.folder, from, to);
        let invalid = |why: String| Error::Invalid(format!("cannot write {path}: {why}"));
        if from >= to {
            return Err(invalid("it covers no version".to_owned()));
        }
        change::decode(delta.inline.clone(), delta.name).map_err(invalid)?;
        let state = self.put_state(delta, salt).await?;
        let head = Head { begins: delta.begins, state, files: delta.files.clone() };
        head.check(&self.series.folder, delta.name).map_err(invalid)?;

        let (json, mut content) = (to_json(&head), Vec::<u8>::new());
        content.put_u32_le(json.len() as u32);
        content.put_slice(&json);
        content.put_slice(&delta.inline);
        let stored = seal(Kind::Delta, &path, &self.series.keys, salt, &content);
        let size = stored.len() as u64;
        if size.max(content.len() as u64) > DELTA_BYTES_MAX {
            return Err(invalid(format!("it holds over {DELTA_BYTES_MAX} bytes")));
        }
        self.series.bucket.put(&path, stored).await?;
        Ok(size + delta.files.iter().map(|file| file.object.size).sum::<u64>())
    }

    /// Returns the object with the delta's state. Each hour has its own, so that pruning needs to
    /// read nothing. Each minute it is read back. If that fails, a new one takes its place, so that
    /// losing it spoils few later deltas.
    async fn put_state(&mut self, delta: &NewDelta, salt: [u8; 32]) -> Result<ObjectRef, Error> {
        let Series { bucket, folder, keys } = &self.series;
        let DeltaName { from, to } = delta.name;
        let (hour, minute) = (layout::delta_hour(folder, to), layout::delta_minute(folder, to));
        if let Some(known) = &mut self.stored
            && known.state == delta.state
            && layout::is_inside(&hour, &known.object.name)
            && (known.minute == minute || holds(&**bucket, &known.object.name, &known.bytes).await)
        {
            known.minute = minute;
            return Ok(known.object.clone());
        }
        let json = to_json(&delta.state);
        let hash = sha256(&[&salt[..], &json[..]].concat());
        let tag = u64::from_le_bytes(std::array::from_fn(|at| hash[at]));
        let name = layout::delta_state(folder, from, to, tag);
        let bytes = seal(Kind::State, &name, keys, salt, &json);
        bucket.put(&name, bytes.clone()).await?;
        let (state, object) = (delta.state.clone(), ObjectRef::new(name, &bytes));
        self.stored = Some(StoredState { state, object: object.clone(), bytes, minute });
        Ok(object)
    }
}

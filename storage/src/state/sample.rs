//! Samples a store's keys with size weights, without reading the whole store.

use std::collections::BTreeSet;

use crate::error::Error;
use crate::state::engine::{Engine, FileRange};
use crate::state::key::{self, Kind};

/// Minimum samples per file; fewer would not be representative.
const FILE_SAMPLES_MIN: usize = 16;

/// A sampled key and its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    /// Its keyspace.
    pub keyspace: u32,
    /// The user key.
    pub key: Vec<u8>,
    /// Approximate bytes of the store that it represents.
    pub bytes: u64,
}

/// Samples about `max` data entries across the store's files. Reads about `bytes_max` at most, and
/// one entry of each file at least.
pub(crate) fn sample(
    engine: &dyn Engine,
    max: usize,
    bytes_max: u64,
) -> Result<Vec<Sample>, Error> {
    let data = Kind::Data.range();
    let mut files = engine.file_ranges()?;
    files.retain(|file| file.last[..] >= data.start[..] && file.first[..] < data.end[..]);
    if files.is_empty() {
        let total = engine.approximate_bytes();
        let (first, last) = (data.start.clone().into(), data.end.clone().into());
        files.push(FileRange { first, last, bytes: total });
    }
    let per_file = (max / files.len()).max(FILE_SAMPLES_MIN);
    let bytes_per_file = bytes_max / files.len() as u64;
    let view = engine.data_view()?;
    let mut samples = Vec::new();
    for file in files {
        let from = file.first.to_vec().max(data.start.clone());
        let mut cursor = view.seek(from..data.end.clone(), false)?;
        let (begin, mut sampled) = (samples.len(), 0);
        while samples.len() - begin < per_file
            && sampled <= bytes_per_file
            && let Some((physical, stored)) = cursor.next()?
            && physical[..] <= file.last[..]
        {
            let bytes = (physical.len() + stored.len()) as u64;
            let prefix =
                key::split_data(&physical).and_then(|(prefix, _)| key::decode_prefix(prefix));
            let Some((keyspace, key)) = prefix else { continue };
            sampled += bytes;
            samples.push(Sample { keyspace, key, bytes });
        }
        for sample in &mut samples[begin..] {
            let share =
                u128::from(sample.bytes) * u128::from(file.bytes) / u128::from(sampled.max(1));
            // A small, fully sampled file may be smaller than its entries because of compression.
            sample.bytes = (share as u64).max(1);
        }
    }
    Ok(samples)
}

/// Returns the keyspaces with any entry in the store.
pub(crate) fn keyspaces(engine: &dyn Engine) -> Result<BTreeSet<u32>, Error> {
    let view = engine.data_view()?;
    let mut cursor = view.seek(Kind::Data.range(), false)?;
    let mut keyspaces = BTreeSet::new();
    while let Some((physical, _)) = cursor.next()? {
        let Some(keyspace) = key::keyspace_of(&physical) else { continue };
        keyspaces.insert(keyspace);
        cursor.seek_to(&key::data_range(keyspace, b"", None).end)?;
    }
    Ok(keyspaces)
}

//! Finds the frequent keys of a stream in fixed memory, with the Space-Saving algorithm: a new key
//! replaces the lightest one and inherits its weight.
//!
//! A key with more than one 64th of the total weight is always in the table, and its reads and
//! writes fall short by at most that much.

use coracle_proto::shard_map::KeyspaceId;

/// Keys tracked per table. The error, 1.6 %, is a third of the share that must be found.
const KEYS_MAX: usize = 64;
/// Bytes kept of a key. With [`KEYS_MAX`] it bounds a table at 21 KiB, whatever the keys are.
pub(super) const PREFIX_BYTES_MAX: usize = 256;
/// Samples of a key before its bytes are copied. Fewer say nothing, and evenly spread load then
/// allocates nothing and leaves no key in memory.
const SAMPLES_TO_NAME: u32 = 3;

/// What a request does with its keys.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    keyspace: KeyspaceId,
    is_write: bool,
}

impl Access {
    /// Describes a read in `keyspace`.
    pub fn read(keyspace: KeyspaceId) -> Access {
        Access { keyspace, is_write: false }
    }

    /// Describes a write in `keyspace`.
    pub fn write(keyspace: KeyspaceId) -> Access {
        Access { keyspace, is_write: true }
    }
}

/// A key, as far as it is kept.
#[derive(Clone, Debug)]
pub(super) struct KeyName {
    pub(super) keyspace: KeyspaceId,
    /// A copy, so that it keeps no request's buffer alive.
    pub(super) prefix: Box<[u8]>,
    /// Length of the whole key.
    pub(super) bytes: u32,
}

/// The weight of a key since it last entered the table.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) name: Option<KeyName>,
    samples: u32,
}

/// The table.
#[derive(Debug, Default)]
pub(super) struct SpaceSaving {
    /// Each key's id and weight, including the inherited one. Every sample searches only these.
    weights: Vec<(u64, u64)>,
    /// In the order of `weights`.
    tallies: Vec<Tally>,
    total: u64,
}

impl SpaceSaving {
    /// Adds a sample that stands for `weight` operations on the key at a ring position.
    pub(super) fn add(&mut self, access: Access, position: u64, key: &[u8], weight: u64) {
        // The position is a hash of keyspace and entity; the checksum separates an entity's keys.
        let id = position ^ u64::from(crc32fast::hash(key));
        let known = self.weights.iter().position(|(known, _)| *known == id);
        let index = known.unwrap_or_else(|| self.admit(id));
        self.total += weight;
        self.weights[index].1 += weight;
        let tally = &mut self.tallies[index];
        match access.is_write {
            true => tally.writes += weight,
            false => tally.reads += weight,
        }
        tally.samples += 1;
        if tally.samples == SAMPLES_TO_NAME {
            let prefix = key[..key.len().min(PREFIX_BYTES_MAX)].into();
            let (keyspace, bytes) = (access.keyspace, key.len() as u32);
            tally.name = Some(KeyName { keyspace, prefix, bytes });
        }
    }

    /// Makes room for a new key and returns its index.
    fn admit(&mut self, id: u64) -> usize {
        if self.weights.len() < KEYS_MAX {
            self.weights.push((id, 0));
            self.tallies.push(Tally::default());
            return self.weights.len() - 1;
        }
        let lightest = self.weights.iter().enumerate().min_by_key(|(_, (_, weight))| *weight);
        let (index, _) = lightest.expect("the table is full");
        self.weights[index].0 = id;
        self.tallies[index] = Tally::default();
        index
    }

    /// Returns the weight of all samples.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Returns the tracked keys by id.
    pub(super) fn tallies(&self) -> impl Iterator<Item = (u64, &Tally)> {
        self.weights.iter().map(|(id, _)| *id).zip(&self.tallies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: Access = Access { keyspace: KeyspaceId(1), is_write: false };

    fn names(table: &SpaceSaving) -> Vec<(&KeyName, u64)> {
        let tallies = table.tallies().map(|(_, tally)| tally);
        tallies.filter_map(|tally| Some((tally.name.as_ref()?, tally.reads))).collect()
    }

    #[test]
    fn a_late_key_displaces_others_and_is_not_overestimated() {
        let mut table = SpaceSaving::default();
        for number in 0..10_000_u64 {
            table.add(READ, number << 32, b"cold", 1);
            if number >= 5_000 && number % 10 == 0 {
                table.add(READ, u64::MAX, b"hot", 1);
            }
        }
        assert_eq!((table.tallies().count(), table.total()), (KEYS_MAX, 10_500));
        let [(name, reads)] = names(&table)[..] else { panic!("{:?}", names(&table)) };
        assert_eq!(&*name.prefix, b"hot");
        assert!((500 - 10_500 / 64..=500).contains(&reads), "{reads}");
    }

    #[test]
    fn long_keys_are_cut_but_counted_apart() {
        let mut table = SpaceSaving::default();
        for last in [1, 2, 1, 2, 1, 2, 1] {
            let mut key = vec![0; 4_096];
            key[4_095] = last;
            table.add(READ, 9, &key, 1);
        }
        let sizes = names(&table).into_iter().map(|(it, reads)| (it.prefix.len(), it.bytes, reads));
        assert_eq!(sizes.collect::<Vec<_>>(), [(256, 4_096, 4), (256, 4_096, 3)]);
    }
}

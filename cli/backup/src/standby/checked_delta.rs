//! Reads and checks all files of a delta on several cores, and holds them until they are imported.
//! Damage, or the loss of the bucket, thus leaves the standby whole.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use coracle_backup::delta::{Change, ChangeFile, Delta, DeltaName, Series, State};
use coracle_backup::scratch::Scratch;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::world::Environment;
use coracle_proto::entity::EntityRule;
use coracle_proto::{ring, v1};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use super::stop::Stop;

/// Imports in flight.
pub(super) const IMPORTS_AT_ONCE: usize = 8;

/// Memory for the decoded files that wait for the rest of their delta. Beyond: files wait in a
/// temporary file as they are stored, and are decoded again.
const HELD_BYTES_MAX: u64 = 128 << 20;

/// Memory for the files that are being decoded. Beyond: cores stay idle.
const DECODING_BYTES_MAX: u64 = 384 << 20;

/// Memory of a record besides its key and value.
const RECORD_BYTES: usize = 96;

/// Memory of one import's records, which fit into one call.
const IMPORT_BYTES_MAX: usize = 1 << 20;

/// A keyspace's id with the records of one call.
type Import = (u32, Vec<v1::ImportRecord>);

/// Turns the changes of one delta into imports.
pub(super) struct Decoder {
    series: Series,
    name: DeltaName,
    /// The version up to which changes are skipped, because deltas may overlap.
    after: u64,
    hash_seed: u64,
    /// The keyspaces to import.
    rules: BTreeMap<u32, EntityRule>,
}

/// A delta whose files are all intact, and which needs the bucket no more.
pub(super) struct CheckedDelta {
    /// The highest version of its imports; `None` without any.
    pub(super) highest: Option<u64>,
    decoder: Arc<Decoder>,
    files_at_once: usize,
    held: Vec<Import>,
    /// The other files, each with its offset in `scratch`.
    spilled: Vec<(ChangeFile, u64)>,
    scratch: Option<Scratch>,
}

/// Changes that were selected from one file, or from the delta itself.
#[derive(Default)]
struct Selected {
    highest: Option<u64>,
    records: BTreeMap<u32, Vec<v1::ImportRecord>>,
}

impl Decoder {
    /// Selects the changes of `keyspaces` above the version `after`.
    pub(super) fn new(
        series: Series,
        name: DeltaName,
        after: u64,
        state: &State,
        keyspaces: &BTreeSet<u32>,
    ) -> Decoder {
        let rule = |keyspace: &v1::Keyspace| {
            // It only orders the records. The standby itself refuses an unknown rule.
            let rule = EntityRule::from_request(keyspace.entity_rule.as_ref());
            (keyspace.id, rule.unwrap_or(EntityRule::Whole))
        };
        let rules = state.keyspaces.iter().filter(|it| keyspaces.contains(&it.id)).map(rule);
        Decoder { series, name, after, hash_seed: state.hash_seed, rules: rules.collect() }
    }

    /// Reads and checks the delta's files.
    pub(super) async fn check(self, delta: Delta, env: &Environment) -> Result<CheckedDelta, Stop> {
        self.check_within(delta, env, HELD_BYTES_MAX).await
    }

    async fn check_within(
        self,
        delta: Delta,
        env: &Environment,
        mut room: u64,
    ) -> Result<CheckedDelta, Stop> {
        let mut inline = Selected::default();
        delta.inline.into_iter().for_each(|change| self.select(change, true, &mut inline));
        let (highest, held) = self.divide(inline);
        let largest = delta.files.iter().map(|it| memory_of(it).saturating_add(it.object.size));
        let fitting = DECODING_BYTES_MAX / largest.max().unwrap_or(0).max(1);
        let (decoder, files_at_once) = (Arc::new(self), env.cores().min(fitting as usize).max(1));
        let checks = stream::iter(delta.files).map(|file| {
            let is_held = memory_of(&file) <= room;
            room -= if is_held { memory_of(&file) } else { 0 };
            let decoder = decoder.clone();
            async move {
                let stored = decoder.series.download(&file).await?;
                let spill = (!is_held).then(|| (file.clone(), stored.clone()));
                let decoded = env.blocking(move || decoder.decode(stored, &file, is_held)).await?;
                Ok::<_, Stop>((decoded, spill))
            }
        });
        let mut checks = std::pin::pin!(checks.buffered(files_at_once));
        let (decoder, spilled, scratch) = (decoder.clone(), Vec::new(), None);
        let mut checked = CheckedDelta { highest, decoder, files_at_once, held, spilled, scratch };
        while let Some(((highest, imports), spill)) = checks.try_next().await? {
            checked.highest = checked.highest.max(highest);
            checked.held.extend(imports);
            if let Some((file, stored)) = spill {
                checked.spill(file, &stored).map_err(no_room)?;
            }
        }
        Ok(checked)
    }

    /// Checks a file. Returns its highest selected version, and its imports if it `keeps` them.
    fn decode(
        &self,
        stored: Bytes,
        file: &ChangeFile,
        keeps: bool,
    ) -> Result<(Option<u64>, Vec<Import>), Stop> {
        let mut selected = Selected::default();
        self.series.decode(stored, file, self.name, |it| self.select(it, keeps, &mut selected))?;
        Ok(self.divide(selected))
    }

    fn select(&self, change: Change, keeps: bool, selected: &mut Selected) {
        let Change { keyspace, key, value, version, expires_at_ms } = change;
        if version <= self.after || !self.rules.contains_key(&keyspace) {
            return;
        }
        selected.highest = selected.highest.max(Some(version));
        if keeps {
            let (deleted, value) = (value.is_none(), value.unwrap_or_default());
            let record = v1::ImportRecord { key, version, value, expires_at_ms, deleted };
            selected.records.entry(keyspace).or_default().push(record);
        }
    }

    /// Cuts records into imports along the ring. An import costs a log entry in each shard that it
    /// touches, so all of them cost at most their number plus that of the shards.
    fn divide(&self, selected: Selected) -> (Option<u64>, Vec<Import>) {
        let mut imports: Vec<Import> = Vec::new();
        for (keyspace, mut records) in selected.records {
            let (rule, mut size) = (self.rules[&keyspace], IMPORT_BYTES_MAX);
            records.sort_by_cached_key(|it| {
                ring::position(self.hash_seed, keyspace, rule.entity(&it.key)).0
            });
            for record in records {
                let bytes = record.key.len() + record.value.len() + RECORD_BYTES;
                size += bytes;
                match imports.last_mut().filter(|_| size <= IMPORT_BYTES_MAX) {
                    Some((_, last)) => last.push(record),
                    None => {
                        imports.push((keyspace, vec![record]));
                        size = bytes;
                    }
                }
            }
        }
        // Those in flight together lie far apart, so that several shards work.
        let stride = imports.len().div_ceil(IMPORTS_AT_ONCE);
        let mut numbered: Vec<(usize, Import)> = imports.into_iter().enumerate().collect();
        numbered.sort_by_key(|(number, _)| number % stride);
        (selected.highest, numbered.into_iter().map(|(_, import)| import).collect())
    }
}

impl CheckedDelta {
    /// Returns all its imports. It decodes the spilled files a few ahead of the caller.
    pub(super) fn imports(self, env: Environment) -> impl Stream<Item = Result<Import, Stop>> {
        let CheckedDelta { decoder, files_at_once, held, spilled, scratch, .. } = self;
        let scratch = scratch.map(Arc::new);
        let decoded = stream::iter(spilled).map(move |(file, offset)| {
            let (decoder, scratch) = (decoder.clone(), scratch.clone());
            env.blocking(move || {
                let scratch = scratch.expect("a file was spilled");
                let mut stored = vec![0; file.object.size as usize];
                scratch.read_exact_at(&mut stored, offset).map_err(no_room)?;
                let (_, imports) = decoder.decode(stored.into(), &file, true)?;
                Ok::<_, Stop>(imports)
            })
        });
        let lists = stream::iter([Ok(held)]).chain(decoded.buffered(files_at_once));
        lists.map_ok(|imports| stream::iter(imports).map(Ok::<_, Stop>)).try_flatten()
    }

    fn spill(&mut self, file: ChangeFile, stored: &[u8]) -> io::Result<()> {
        let scratch = match &mut self.scratch {
            Some(scratch) => scratch,
            // The files of an encrypted backup are encrypted already.
            none => none.insert(Scratch::new(false)?),
        };
        let offset = self.spilled.last().map_or(0, |(last, offset)| offset + last.object.size);
        self.spilled.push((file, offset));
        scratch.write_all(stored)
    }
}

/// Returns the memory that a file needs once it is decoded.
fn memory_of(file: &ChangeFile) -> u64 {
    file.changes.saturating_mul(RECORD_BYTES as u64).saturating_add(file.bytes)
}

fn no_room(error: io::Error) -> Stop {
    let failure = Failure::io("keep a delta's files in", std::env::temp_dir(), &error);
    failure.next("set TMPDIR to a directory with room for them").into()
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use coracle_backup::delta::ChangeWriter;
    use coracle_backup::{Bucket, BucketUrl, Buckets, Keys, MemoryBuckets};

    use super::*;

    const NAME: DeltaName = DeltaName { from: 0, to: 1_000_000 };

    fn change(version: u64) -> Change {
        let (key, value) = (format!("k{version}").into(), Some(vec![7; 1_000].into()));
        Change { keyspace: 1, key, value, version, expires_at_ms: 0 }
    }

    fn bucket() -> Arc<dyn Bucket> {
        MemoryBuckets::default().open(&BucketUrl::parse("/b/main").unwrap()).unwrap()
    }

    /// Selects the changes of keyspace 1 above version 5.
    fn decoder(bucket: &Arc<dyn Bucket>) -> Decoder {
        let keyspaces = [1, 2].map(|id| v1::Keyspace { id, ..Default::default() }).to_vec();
        let series = Series::new(bucket.clone(), "series", Keys::default());
        let state = State { keyspaces, ..State::default() };
        Decoder::new(series, NAME, 5, &state, &BTreeSet::from([1]))
    }

    /// Puts a file for each range of versions. The delta itself has version 100, and a later change
    /// of keyspace 2.
    async fn delta(bucket: &Arc<dyn Bucket>, ranges: &[RangeInclusive<u64>]) -> Delta {
        let mut files = Vec::new();
        for (number, versions) in ranges.iter().enumerate() {
            let mut writer = ChangeWriter::new(format!("f{number}"), &Keys::default(), [0; 32]);
            versions.clone().for_each(|version| writer.push(&change(version)));
            let (stored, file) = writer.finish();
            bucket.put(&file.object.name, stored).await.unwrap();
            files.push(file);
        }
        let inline = vec![change(100), Change { keyspace: 2, ..change(900) }];
        Delta { name: NAME, begins: false, state: Default::default(), files, inline }
    }

    #[tokio::test]
    async fn a_checked_delta_needs_no_bucket_whether_it_fits_in_memory_or_not() {
        for (room, spilled) in [(HELD_BYTES_MAX, 0), (50_000, 2), (0, 3)] {
            let (bucket, env) = (bucket(), Environment::default());
            let delta = delta(&bucket, &[1..=40, 41..=99, 101..=150]).await;
            let checked = decoder(&bucket).check_within(delta.clone(), &env, room).await.unwrap();
            assert_eq!((checked.highest, checked.spilled.len()), (Some(150), spilled));
            for file in &delta.files {
                bucket.delete(&file.object.name).await.unwrap();
            }
            let imports: Vec<Import> = checked.imports(env).try_collect().await.unwrap();
            let records = imports.iter().flat_map(|(_, records)| records);
            let mut versions: Vec<u64> = records.map(|record| record.version).collect();
            versions.sort_unstable();
            assert_eq!(versions, (6..=150).collect::<Vec<_>>());
        }
    }

    #[tokio::test]
    async fn a_missing_or_damaged_last_file_fails_the_check() {
        let (bucket, env) = (bucket(), Environment::default());
        let intact = delta(&bucket, &[1..=40, 41..=99]).await;
        let (mut damaged, mut missing) = (intact.clone(), intact);
        damaged.files[1].object.sha256[0] ^= 1;
        missing.files[1].object.name = "f1-gone".to_owned();
        for delta in [damaged, missing] {
            let stop = decoder(&bucket).check_within(delta, &env, 0).await.err();
            assert!(matches!(&stop, Some(Stop::Blocked(it)) if it.what.contains("f1")), "{stop:?}");
        }
    }

    #[test]
    fn imports_cost_at_most_their_number_plus_that_of_the_shards() {
        let (decoder, mut selected) = (decoder(&bucket()), Selected::default());
        (6..20_000).for_each(|version| decoder.select(change(version), true, &mut selected));
        let (_, imports) = decoder.divide(selected);
        let shard_of = |record: &v1::ImportRecord| ring::position(0, 1, &record.key).0 >> 58;
        let shards = |(_, records): &Import| records.iter().map(shard_of).collect::<BTreeSet<_>>();
        let entries: usize = imports.iter().map(|import| shards(import).len()).sum();
        assert!(imports.len() <= 22 && entries < imports.len() + 64, "{entries}");
        assert!(shards(&imports[0]).is_disjoint(&shards(&imports[1])));
    }
}

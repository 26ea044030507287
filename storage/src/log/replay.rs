//! Rebuilds the index from the records that `scan` finds, in log order.
//!
//! The log may start after a replica's creation, because the cleaner copies live records forward
//! and deletes old segments. A replica's records may thus precede its `create`, and entries may
//! precede copies of older ones. Completeness is checked only at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::index::{Damage, Index, LiveBytes, Location, ReplicaLog, Slot, Stored};
use super::record::{Kind, RecordHeader, ReplicaId, split_id};
use super::segment::segment_path;

/// A record with a valid header.
pub(crate) struct ScannedRecord<'a> {
    pub(crate) header: RecordHeader,
    pub(crate) kind: Kind,
    pub(crate) location: Location,
    /// Number of the batch that contains it.
    pub(crate) batch: u64,
    /// None on a checksum mismatch.
    pub(crate) body: Option<&'a [u8]>,
}

/// A part of the log that was durable and cannot be read.
#[derive(Clone, Debug)]
pub(crate) struct LostRange {
    pub(crate) file: PathBuf,
    pub(crate) offset: u64,
    pub(crate) why: String,
    /// Number of the first batch after it.
    pub(crate) next_batch: u64,
    /// Replicas with records in it; None if unknown.
    pub(crate) replicas: Option<Vec<ReplicaId>>,
}

/// The newest record of its kind: its value, or none when it is damaged.
type Newest<T> = Option<(Option<T>, Location)>;

#[derive(Default)]
struct ReplicaReplay {
    created: Option<(u64, Location)>,
    vote: Newest<Bytes>,
    committed: Option<(Bytes, Location)>,
    purged: Option<(u64, Option<[u8; 16]>, Location)>,
    damage: Option<(Damage, Location)>,
    /// Id (None if damaged) and location of each entry, by index.
    entries: BTreeMap<u64, (Option<[u8; 16]>, Location)>,
    /// Expected index of the next appended entry, if known. Earlier entries may still be missing,
    /// because their copies come later in the log.
    next_index: Option<u64>,
    /// A record that contradicts the ones before it.
    conflict: Option<(Location, &'static str)>,
}

/// State built from the records replayed so far.
#[derive(Default)]
pub(crate) struct Replay {
    replicas: BTreeMap<ReplicaId, ReplicaReplay>,
    destroyed: BTreeMap<ReplicaId, Location>,
    forgotten: BTreeSet<ReplicaId>,
}

impl Replay {
    pub(crate) fn apply(&mut self, record: &ScannedRecord<'_>) {
        let id = record.header.replica;
        match record.kind {
            Kind::Batch => {}
            Kind::Forget => {
                self.replicas.remove(&id);
                self.destroyed.remove(&id);
                self.forgotten.insert(id);
            }
            Kind::Destroy => {
                self.replicas.remove(&id);
                self.destroyed.insert(id, record.location);
            }
            _ if self.destroyed.contains_key(&id) || self.forgotten.contains(&id) => {}
            _ => self.replicas.entry(id).or_default().apply(record),
        }
    }

    /// Returns the index and the replicas that lost data, now or earlier.
    pub(crate) fn finish(
        mut self,
        dir: &Path,
        losses: &[LostRange],
        cache_bytes: u64,
    ) -> (Index, Vec<Damage>) {
        for loss in losses {
            // These replicas may have had records only in the lost part.
            for id in loss.replicas.iter().flatten() {
                if !self.destroyed.contains_key(id) && !self.forgotten.contains(id) {
                    self.replicas.entry(*id).or_default();
                }
            }
        }
        let mut index = Index::new(cache_bytes);
        let mut damages = Vec::new();
        for (id, location) in self.destroyed {
            index.restore_destroyed(id, location);
        }
        for (id, replayed) in self.replicas {
            let recorded = replayed.damage.as_ref().map(|(damage, _)| damage.clone());
            let damage = recorded.or_else(|| replayed.find_damage(id, dir, losses));
            index.restore(id, replayed.into_log(damage.is_some()));
            damages.extend(damage);
        }
        (index, damages)
    }
}

impl ReplicaReplay {
    fn apply(&mut self, record: &ScannedRecord<'_>) {
        let ScannedRecord { header, location, .. } = *record;
        match record.kind {
            Kind::Create => {
                let created_in = if header.rewritten { header.index } else { record.batch };
                self.created = Some((created_in, location));
            }
            Kind::Vote => self.vote = Some((record.body.map(Bytes::copy_from_slice), location)),
            // Only a hint, so a damaged one is dropped.
            Kind::Committed => {
                self.committed = record.body.map(|body| (Bytes::copy_from_slice(body), location));
            }
            Kind::Truncate => {
                self.entries.split_off(&header.index);
                self.next_index = None;
            }
            Kind::Purge => {
                self.next_index = self.next_index.map(|next| next.max(header.index + 1));
                let id = record.body.and_then(split_id).map(|(id, _)| id);
                self.purged = Some((header.index, id, location));
                self.entries = self.entries.split_off(&(header.index + 1));
            }
            Kind::Damaged => {
                let damage = Damage::decode(header.replica, record.body.unwrap_or_default());
                self.damage = Some((damage, location));
            }
            Kind::Entry => {
                let id = record.body.and_then(split_id).map(|(id, _)| id);
                self.apply_entry(header.index, id, location, header.rewritten);
            }
            Kind::Batch | Kind::Destroy | Kind::Forget => {}
        }
    }

    fn apply_entry(
        &mut self,
        index: u64,
        id: Option<[u8; 16]>,
        location: Location,
        rewritten: bool,
    ) {
        let purged = self.purged.is_some_and(|(purged, ..)| index <= purged);
        let last = self.entries.last_key_value().map(|(&last, _)| last);
        let conflict = if rewritten {
            let other = self.entries.get(&index).and_then(|(existing, _)| *existing);
            let differs = other.is_some_and(|other| id.is_some_and(|id| id != other));
            (purged || differs).then_some("a copied record does not match the live entry")
        } else {
            let gap = self.next_index.is_some_and(|next| index != next);
            let existing = last.is_some_and(|last| index <= last);
            self.next_index = Some(index + 1);
            (purged || gap || existing).then_some("an entry does not follow the one before it")
        };
        match conflict {
            Some(why) => self.conflict = self.conflict.or(Some((location, why))),
            None => {
                self.entries.insert(index, (id, location));
            }
        }
    }

    fn find_damage(&self, id: ReplicaId, dir: &Path, losses: &[LostRange]) -> Option<Damage> {
        let damage_at = |location: Location, why: &str| Damage {
            replica: id,
            file: segment_path(dir, location.segment),
            offset: location.offset,
            why: why.to_owned(),
        };
        let created = self.created.map_or(0, |(batch, _)| batch);
        // A replica created after the lost part had no records in it.
        let lost = losses.iter().find(|loss| match &loss.replicas {
            Some(listed) => listed.contains(&id),
            None => created < loss.next_batch,
        });
        if let Some(loss) = lost {
            let (file, offset, why) = (loss.file.clone(), loss.offset, loss.why.clone());
            return Some(Damage { replica: id, file, offset, why });
        }
        if let Some((location, why)) = self.conflict {
            return Some(damage_at(location, why));
        }
        if let Some((None, location)) = self.vote {
            return Some(damage_at(location, "the vote does not match its checksum"));
        }
        if let Some((_, None, location)) = self.purged {
            return Some(damage_at(location, "the purge position does not match its checksum"));
        }
        let mut expected = self.purged.map(|(purged, ..)| purged + 1);
        for (&index, &(entry_id, location)) in &self.entries {
            if entry_id.is_none() {
                return Some(damage_at(
                    location,
                    &format!("entry {index} does not match its checksum"),
                ));
            }
            if expected.is_some_and(|expected| expected != index) {
                return Some(damage_at(
                    location,
                    &format!("the entries before entry {index} are missing"),
                ));
            }
            expected = Some(index + 1);
        }
        if self.created.is_none() {
            let why = "the replica's create record is missing".to_owned();
            return Some(Damage { replica: id, file: dir.to_path_buf(), offset: 0, why });
        }
        None
    }

    fn into_log(self, damaged: bool) -> ReplicaLog {
        fn stored<T>(value: T, location: Location) -> Stored<T> {
            Stored { value, seq: 0, location: Some(location) }
        }
        let created = match self.created {
            Some((batch, location)) => stored(batch, location),
            None => Stored { value: 0, seq: 0, location: None },
        };
        let mut replica = ReplicaLog::new(created);
        replica.damage = self.damage.map(|(damage, location)| stored(damage, location));
        if damaged {
            return replica;
        }
        let intact = "a replica without damage has no damaged record";
        replica.vote = self.vote.map(|(vote, location)| stored(vote.expect(intact), location));
        replica.committed = self.committed.map(|(committed, location)| stored(committed, location));
        replica.purged =
            self.purged.map(|(index, id, location)| stored((index, id.expect(intact)), location));
        replica.first = self.entries.keys().next().copied().unwrap_or(0);
        let mut live = LiveBytes::default();
        for (_, (id, location)) in self.entries {
            live.add(location);
            let payload_len = location.body_len - 16;
            replica.payload_bytes += u64::from(payload_len);
            replica.entries.push_back(Slot {
                id: id.expect(intact),
                payload_len,
                seq: 0,
                location: Some(location),
                payload: None,
            });
        }
        replica.entries_live = live;
        replica
    }
}

//! Checks the stored results of writes, across restarts, snapshots, splits and merges: an id gets
//! one result, which is kept while its client may ask for it, and whose version undercuts no read.
//!
//! **Kept.** A store must have a result if it owns the write's position and its clock has reached
//! the write's version. Versions rise along the history of a position, so the store has applied or
//! inherited that write. The result may go after ten minutes by that clock, or once any log has an
//! entry in which the client gives it up. No run fills a table, which would evict results sooner.
//!
//! **Fixed versions** are noted once their index is applied. A result is compared with those that
//! were noted when its entry was first applied, which is usually when it shows. But a batch in which
//! a new result also ages out may not write it. It then shows only when another store applies the
//! same entries in shorter batches.
//!
//! The steps of a delete-range share an id among shards, and are left out.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Action, Change, Command, Write};
use coracle_raft::types::Position;
use coracle_storage::state::{Batch, BatchOp, Engine, Key, Kind, MetaName, key};

use super::Checked;
use super::decode::Applied;

/// The age up to which a result is kept, as the protocol promises to clients.
pub const RESULT_AGE_MS: u64 = 600_000;

/// Offset of the version in a result, after the format, the term and the index.
const VERSION_OFFSET: usize = 17;

/// A request id: client, sequence and creation time.
pub(super) type Id = (u64, u64, u64);

/// An arc of the ring; `None` for the meta group.
type RingArc = Option<(u64, u64)>;

/// The observer's time: the number of times that a fixed version has risen.
type Moment = u64;

/// What a batch of applied entries changes in the table of results.
#[derive(Default)]
pub struct StoreChanges {
    results: Vec<(Id, Bytes)>,
    /// Clients, with their lowest unanswered sequence.
    watermarks: Vec<(u64, u64)>,
    /// Whether it deletes a result or changes the descriptor.
    pub(super) may_lose_results: bool,
}

impl StoreChanges {
    pub(super) fn of(batch: &Batch) -> Option<StoreChanges> {
        let (mut changes, mut applies) = (StoreChanges::default(), false);
        for op in &batch.ops {
            let (key, value) = match op {
                BatchOp::Put(key, value) | BatchOp::PutNew(key, value) => (&key[..], Some(value)),
                BatchOp::Delete(key) => (&key[..], None),
                BatchOp::DeleteRange(..) => continue,
                BatchOp::Result(op) => {
                    let id = (op.client, op.sequence, op.created);
                    match &op.values {
                        Some([result, _]) => changes.results.push((id, result.clone())),
                        None => changes.may_lose_results = true,
                    }
                    continue;
                }
            };
            if key[0] > Kind::Watermark as u8 {
                continue;
            }
            match (Key::decode(key)?, value) {
                (Key::Meta(MetaName::APPLIED), _) => applies = true,
                (Key::Meta(MetaName::DESCRIPTOR), _) | (Key::Result { .. }, None) => {
                    changes.may_lose_results = true;
                }
                (Key::Result { client, sequence, created }, Some(result)) => {
                    changes.results.push(((client, sequence, created), result.clone()));
                }
                (Key::Watermark { client }, Some(record)) => {
                    changes.watermarks.push((client, (&record[1..]).get_u64()));
                }
                _ => {}
            }
        }
        applies.then_some(changes)
    }
}

/// A write that is in some log.
struct Logged {
    keyspace: u32,
    position: u64,
    result: Option<Bytes>,
}

#[derive(Default)]
struct Client {
    /// The highest watermark that it has named in any log.
    named: u64,
    /// Its highest stored watermark in each arc that has existed.
    stored: BTreeMap<RingArc, u64>,
}

#[derive(Default)]
pub(super) struct Results {
    writes: BTreeMap<Id, Logged>,
    clients: BTreeMap<u64, Client>,
    /// The rising fixed versions of each arc that has existed, with the moment of each.
    fixed: BTreeMap<RingArc, BTreeMap<u64, Moment>>,
    now: Moment,
    /// The batches that took each shard further than before, by their last entry: their moment, and
    /// the store's clock after them.
    firsts: BTreeMap<u64, BTreeMap<Position, (Moment, u64)>>,
}

impl Results {
    /// Notes a command that a replica writes to its log.
    pub(super) fn log(&mut self, command: &Command) {
        match command {
            Command::Writes(writes) => writes.iter().for_each(|write| self.log_write(write)),
            Command::Steps(steps) => {
                let steps = steps.iter();
                let stored =
                    steps.filter(|it| matches!(it.action, Action::Write | Action::Commit { .. }));
                stored.for_each(|step| self.log_write(&step.write));
            }
            _ => {}
        }
    }

    fn log_write(&mut self, write: &Write) {
        let Write { id, keyspace, position, .. } = *write;
        let client = self.clients.entry(id.client).or_default();
        client.named = client.named.max(id.lowest_unanswered);
        if !write.operations.iter().any(|it| matches!(it.change, Change::DeleteRange(_))) {
            let logged = Logged { keyspace, position, result: None };
            self.writes.entry((id.client, id.sequence, id.created_ms)).or_insert(logged);
        }
    }

    pub(super) fn is_logged(&self, id: Id) -> bool {
        self.writes.contains_key(&id)
    }

    /// Returns whether an id is below its client's watermark in the shard that owns `position`.
    pub(super) fn is_given_up(&self, (client, sequence, _): Id, position: u64) -> bool {
        let mut stored = self.clients.get(&client).into_iter().flat_map(|it| &it.stored);
        stored.any(|(arc, watermark)| contains(*arc, position) && sequence < *watermark)
    }

    pub(super) fn fix(&mut self, descriptor: &Descriptor, version: u64) {
        let fixed = self.fixed.entry(descriptor.arc).or_default();
        if fixed.last_key_value().is_none_or(|(highest, _)| *highest < version) {
            self.now += 1;
            fixed.insert(version, self.now);
        }
    }

    /// Notes and checks what a store has written.
    pub(super) fn apply(&mut self, applied: &Applied, changes: &StoreChanges) -> Checked {
        let (shard, mut checked) = (applied.descriptor.shard, Ok(()));
        for (id, result) in &changes.results {
            checked = checked.and(self.store(shard, *id, result));
        }
        let firsts = self.firsts.entry(shard).or_default();
        if firsts.last_key_value().is_none_or(|(last, _)| *last < applied.position) {
            firsts.insert(applied.position, (self.now, applied.clock));
        }
        for &(id, watermark) in &changes.watermarks {
            let client = self.clients.entry(id).or_default();
            let stored = client.stored.entry(applied.descriptor.arc).or_default();
            *stored = watermark.max(*stored);
            if watermark > client.named {
                let why =
                    format!("shard {shard}: {watermark} of client {id}, not {}", client.named);
                checked = Err(("only a client raises its watermark", why));
            }
        }
        checked
    }

    fn store(&mut self, shard: u64, id: Id, result: &Bytes) -> Checked {
        let Some(write) = self.writes.get_mut(&id) else { return Ok(()) };
        let (version, position) = (version_of(result), write.position);
        let violated = |rule| Err((rule, format!("shard {shard}: {id:?} at version {version}")));
        match write.result.replace(result.clone()) {
            Some(first) if first == *result => return Ok(()),
            Some(_) => return violated("a request id has one result"),
            // The meta group's keys are not on the ring.
            None if shard == 0 => return Ok(()),
            None => {}
        }
        if self.is_given_up(id, position) {
            return violated("an id below its client's watermark is refused");
        }
        let made = self.made_unseen(shard, id, result).unwrap_or(self.now);
        let arcs = self.fixed.iter().filter(|(arc, _)| contains(**arc, position));
        if arcs.filter_map(|(_, fixed)| fixed.range(version..).next()).any(|(_, at)| *at <= made) {
            return violated("no write gets a version that is fixed for reads");
        }
        Ok(())
    }

    /// Returns the moment of the earlier batch that applied the result's entry, if the result aged
    /// out in that batch.
    fn made_unseen(&self, shard: u64, id: Id, result: &[u8]) -> Option<Moment> {
        let (_, &(moment, clock)) = self.firsts.get(&shard)?.range(entry_of(result)..).next()?;
        is_aged(id, clock).then_some(moment)
    }

    /// Checks that a store has all results that a retry may still ask it for.
    pub(super) fn check_kept(&self, applied: &Applied, store: &dyn Engine) -> Checked {
        let Applied { descriptor, position, clock } = applied;
        let open = self.clients.iter().flat_map(|(id, client)| {
            self.writes.range((*id, client.named, 0)..=(*id, u64::MAX, u64::MAX))
        });
        for (&id, write) in open {
            let (client, sequence, created) = id;
            let Some(result) = &write.result else { continue };
            let is_due = descriptor.owns(write.keyspace, write.position)
                && version_of(result) <= *clock
                && !is_aged(id, *clock);
            let stored = || store.get(&key::result(client, sequence, created));
            if is_due && stored().is_ok_and(|stored| stored.as_ref() != Some(result)) {
                let why = format!("shard {} lacks {id:?} at {position:?}", descriptor.shard);
                return Err(("a result is kept while its client may retry", why));
            }
        }
        Ok(())
    }
}

fn is_aged((_, _, created): Id, clock: u64) -> bool {
    created + RESULT_AGE_MS <= clock >> 16
}

fn entry_of(result: &[u8]) -> Position {
    let mut fields = &result[1..];
    Position { term: fields.get_u64(), index: fields.get_u64() }
}

fn version_of(result: &[u8]) -> u64 {
    (&result[VERSION_OFFSET..]).get_u64()
}

fn contains(arc: RingArc, position: u64) -> bool {
    arc.is_some_and(|(start, end)| start <= position && position <= end.wrapping_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIXED: &str = "no write gets a version that is fixed for reads";

    /// Returns a store after entry `index`, at which the ids created up to `index` have aged.
    fn at(index: u64) -> Applied {
        Applied {
            position: Position { term: 1, index },
            descriptor: Descriptor { shard: 1, arc: Some((0, 0)), epoch: 1 },
            clock: (RESULT_AGE_MS + index) << 16,
        }
    }

    /// One store applies batches up to the entries 5, 20 and 30, and shows no result. Another then
    /// shows that of entry 10. Returns the violated rule, if its version is fixed after `fixes`.
    fn replay(created: u64, fixes: u64) -> Option<&'static str> {
        let (mut results, id) = (Results::default(), (7, 1, created));
        results.writes.insert(id, Logged { keyspace: 1, position: 5, result: None });
        for index in [5, 20, 30] {
            assert_eq!(results.apply(&at(index), &StoreChanges::default()), Ok(()));
            if index == fixes {
                results.fix(&at(index).descriptor, at(10).clock);
            }
        }
        let result = [vec![0], [1, 10, at(10).clock].map(u64::to_be_bytes).concat()].concat();
        let changes = StoreChanges { results: vec![(id, result.into())], ..Default::default() };
        results.apply(&at(10), &changes).err().map(|(rule, _)| rule)
    }

    #[test]
    fn a_result_that_aged_out_unseen_is_judged_as_of_its_first_batch() {
        assert_eq!(replay(15, 20), None);
        assert_eq!(replay(15, 5), Some(FIXED), "it was fixed before");
        assert_eq!(replay(25, 20), Some(FIXED), "the first batch had to keep it");
    }
}

//! Checks the stored results of writes, across restarts, snapshots, splits and merges: an id gets
//! one result, which is kept while its client may ask for it, and whose version undercuts no read.
//!
//! **Kept.** A store must have a result if it owns the write's position and its clock has reached
//! the write's version. Versions rise along the history of a position, so the store has applied or
//! inherited that write. The result may go after ten minutes by that clock, or once any log has an
//! entry in which the client gives it up. No run fills a table, which would evict results sooner.
//!
//! **Fixed versions** are noted once their index is applied, so all writes up to them are known.
//! That includes a write whose result ages out within its own batch, and so is never written.
//!
//! The rules also hold for each member of a round, and for the result that closes the round's own id.
//! The marker of a withdrawn batch has an id that no log names, and is left out.
//!
//! A write with a note stores a result only if it is applied. So a queue's leader may log several
//! writes under one id, all at the queue's position, and at most one of them gets a result.
//!
//! The steps of a delete-range share an id among shards, and are left out.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Action, Change, Command, Member, RequestId, Step, Write};
use coracle_storage::state::{Batch, BatchOp, Engine, Key, Kind, MetaName, ResultOp, key};

use super::Checked;
use super::decode::Applied;

/// The age up to which a result is kept, as the protocol promises to clients.
pub const RESULT_AGE_MS: u64 = 600_000;

/// Offset of the version in a result, after the format, the term and the index.
const VERSION_OFFSET: usize = 17;

/// A request id: client, sequence and creation time.
pub(super) type Id = (u64, u64, u64);

/// A ring, and an arc of it; `None` for the meta group.
type RingArc = (u64, Option<(u64, u64)>);

/// A ring, and a position on it.
pub(super) type Place = (u64, u64);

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
                    changes.add(op);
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

    /// Adds an operation on a result.
    pub(crate) fn add(&mut self, op: &ResultOp) {
        let id = (op.client, op.sequence, op.created);
        match &op.values {
            Some([result, _]) => self.results.push((id, result.clone())),
            None => self.may_lose_results = true,
        }
    }
}

/// A way to commit a batch over several entities.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommitPath {
    /// The commit carries the operations of all entities.
    OneEntry,
    /// The participants prepare first.
    TwoPhases,
}

/// A write that is in some log.
struct Logged {
    keyspace: u32,
    position: u64,
    /// Its result, and the ring that has stored it.
    result: Option<(Bytes, u64)>,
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
    /// The highest fixed version of each arc that has existed.
    fixed: BTreeMap<RingArc, u64>,
    /// The distinct paths of each batch, in the order in which they reached a log.
    paths: BTreeMap<Id, Vec<CommitPath>>,
}

impl Results {
    /// Notes a command that a replica writes to its log.
    pub(super) fn log(&mut self, command: &Command) {
        match command {
            Command::Writes(writes) => writes.iter().for_each(|write| self.log_write(write)),
            Command::Steps(steps) => steps.iter().for_each(|step| self.log_step(step)),
            _ => {}
        }
    }

    fn log_step(&mut self, Step { write, action }: &Step) {
        match action {
            Action::Prepare { .. } => self.log_path(write, CommitPath::TwoPhases),
            Action::Write | Action::Commit { .. } | Action::CommitRound { .. } | Action::Recall => {
                self.log_write(write);
            }
            _ => {}
        }
        if !action.others().is_empty() {
            self.log_path(write, CommitPath::OneEntry);
        }
        for Member { commit, votes, .. } in action.members() {
            let path = if votes.is_empty() { CommitPath::OneEntry } else { CommitPath::TwoPhases };
            self.log_path(&commit.write, path);
            self.log_write(&commit.write);
        }
    }

    fn log_path(&mut self, write: &Write, path: CommitPath) {
        let RequestId { client, sequence, created_ms, .. } = write.id;
        let paths = self.paths.entry((client, sequence, created_ms)).or_default();
        if !paths.contains(&path) {
            paths.push(path);
        }
    }

    pub(super) fn paths(&self, id: Id) -> Vec<CommitPath> {
        self.paths.get(&id).cloned().unwrap_or_default()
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

    /// Returns whether an id is below its client's watermark in the shard that owns `place`.
    pub(super) fn is_given_up(&self, (client, sequence, _): Id, place: Place) -> bool {
        let mut stored = self.clients.get(&client).into_iter().flat_map(|it| &it.stored);
        stored.any(|(arc, watermark)| contains(*arc, place) && sequence < *watermark)
    }

    pub(super) fn fix(&mut self, descriptor: &Descriptor, version: u64) {
        let fixed = self.fixed.entry((descriptor.ring, descriptor.arc)).or_default();
        *fixed = version.max(*fixed);
    }

    /// Notes and checks what a store has written.
    pub(super) fn apply(&mut self, applied: &Applied, changes: &StoreChanges) -> Checked {
        let (Descriptor { shard, ring, arc, .. }, mut checked) =
            (applied.descriptor.clone(), Ok(()));
        for (id, result) in &changes.results {
            checked = checked.and(self.store(shard, ring, *id, result));
        }
        for &(id, watermark) in &changes.watermarks {
            let client = self.clients.entry(id).or_default();
            let stored = client.stored.entry((ring, arc)).or_default();
            *stored = watermark.max(*stored);
            if watermark > client.named {
                let why =
                    format!("shard {shard}: {watermark} of client {id}, not {}", client.named);
                checked = Err(("only a client raises its watermark", why));
            }
        }
        checked
    }

    fn store(&mut self, shard: u64, ring: u64, id: Id, result: &Bytes) -> Checked {
        let Some(write) = self.writes.get_mut(&id) else { return Ok(()) };
        let (version, place) = (version_of(result), (ring, write.position));
        let violated = |rule| Err((rule, format!("shard {shard}: {id:?} at version {version}")));
        match write.result.replace((result.clone(), ring)) {
            Some((first, _)) if first == *result => return Ok(()),
            Some(_) => return violated("a request id has one result"),
            // The meta group's keys are not on the ring.
            None if shard == 0 => return Ok(()),
            None => {}
        }
        if self.is_given_up(id, place) {
            return violated("an id below its client's watermark is refused");
        }
        if self.fixed.iter().any(|(arc, fixed)| contains(*arc, place) && version <= *fixed) {
            return violated("no write gets a version that is fixed for reads");
        }
        Ok(())
    }

    /// Checks that a store has all results that a retry may still ask it for.
    pub(super) fn check_kept(&self, applied: &Applied, store: &dyn Engine) -> Checked {
        let Applied { descriptor, position, clock } = applied;
        let open = self.clients.iter().flat_map(|(id, client)| {
            self.writes.range((*id, client.named, 0)..=(*id, u64::MAX, u64::MAX))
        });
        for (&id, write) in open {
            let (client, sequence, created) = id;
            let Some((result, ring)) = &write.result else { continue };
            let is_due = descriptor.ring == *ring
                && descriptor.owns(write.keyspace, write.position)
                && version_of(result) <= *clock
                && created + RESULT_AGE_MS > clock >> 16;
            let stored = || store.get(&key::result(client, sequence, created));
            if is_due && stored().is_ok_and(|stored| stored.as_ref() != Some(result)) {
                let why = format!("shard {} lacks {id:?} at {position:?}", descriptor.shard);
                return Err(("a result is kept while its client may retry", why));
            }
        }
        Ok(())
    }
}

fn version_of(result: &[u8]) -> u64 {
    (&result[VERSION_OFFSET..]).get_u64()
}

fn contains((owner, arc): RingArc, (ring, position): Place) -> bool {
    owner == ring
        && arc.is_some_and(|(start, end)| start <= position && position <= end.wrapping_sub(1))
}

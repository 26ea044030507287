//! Defines the commands that a group replicates and their encoding (FORMAT.md). See `apply` for
//! their effects and `entry` for Raft's own entries.

mod encoding;
pub mod descriptor;
pub mod entity_rules;
mod lifetime;
mod delete_range;
pub(crate) mod index;
mod retention;
mod import;
mod reshape;
mod transaction;
pub(crate) mod transaction_bytes;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_proto::formats;

use crate::wire::Reader;
use descriptor::Descriptor;
use encoding::put_len;
use retention::Layout;

pub use delete_range::{DeleteRange, KeyHashing, NO_FENCE};
pub use encoding::{DecodeError, FORMAT_VERSION};
pub(crate) use encoding::{get_list, put_bytes, put_list};
pub use import::{Import, ImportKind, ImportRecord};
pub use index::{IndexSet, IndexStep};
pub(crate) use lifetime::COUNTER_BITS;
pub use lifetime::Lifetime;
pub use reshape::{AbsorbShard, AnnounceMerge, EndMerge, FreezeShard, PlannedState, SplitShard};
pub use retention::{Hold, Pin, Settings};
pub use transaction::{
    Action, Addition, Cause, Claim, Committed, Decision, Entity, FailedCondition, LogPlace,
    MEMBERS_MAX, Member, MemberSet, MemberVote, Prepared, RangeCheck, Refusal, Reserved, Step,
    StepOutcome, Terms, TransactionRecord, Vote,
};

const KIND_WRITES: u8 = 1;
const KIND_RAISE_CEILING: u8 = 2;
const KIND_INIT_DESCRIPTOR: u8 = 3;
const KIND_SETTINGS: u8 = 4;
const KIND_PIN: u8 = 5;
const KIND_SPLIT: u8 = 6;
const KIND_ANNOUNCE: u8 = 7;
const KIND_FREEZE: u8 = 8;
const KIND_THAW: u8 = 9;
const KIND_ABSORB: u8 = 10;
const KIND_END_MERGE: u8 = 11;
const KIND_STEPS: u8 = 12;
const KIND_START_LOG: u8 = 13;
const KIND_HOLDS: u8 = 14;
const KIND_LOG_SETTINGS: u8 = 15;
const KIND_BEGIN_IMPORTS: u8 = 16;
const KIND_IMPORT: u8 = 17;
const KIND_END_IMPORTS: u8 = 18;
const KIND_SHARING_WRITES: u8 = 19;
const KIND_SHARING_STEPS: u8 = 20;
const KIND_INDEX_SETTINGS: u8 = 21;
const KIND_INDEX_STEP: u8 = 22;

const CONDITION_NONE: u8 = 0;
const CONDITION_IF_ABSENT: u8 = 1;
const CONDITION_IF_VERSION: u8 = 2;
const CONDITION_IF_VALUE: u8 = 3;
const CONDITION_IF_PRESENT: u8 = 4;

const CHANGE_PUT: u8 = 1;
const CHANGE_DELETE: u8 = 2;
const CHANGE_INCREMENT: u8 = 3;
const CHANGE_CHECK: u8 = 4;
const CHANGE_DELETE_RANGE: u8 = 5;
const CHANGE_INCREMENT_KEEP_TTL: u8 = 6;
const CHANGE_CHECK_RANGE: u8 = 7;
const CHANGE_TOUCH: u8 = 8;
const CHANGE_PUT_KEEP_TTL: u8 = 9;
const CHANGE_INCREMENT_WITHIN: u8 = 10;
const CHANGE_GET: u8 = 11;
const CHANGE_NOTE: u8 = 12;
const CHANGE_APPEND: u8 = 13;
/// The bit of a change's kind that marks its lifetime as [`Lifetime::Until`].
const CHANGE_UNTIL: u8 = 0x80;

/// Bytes charged for the value that a touch writes again, whose size only apply knows. Limits an
/// entry to 64 touches and a group's queue to a thousand.
const TOUCH_WEIGHT_BYTES: usize = 16 << 10;

/// Format version, kind, leader timestamp, version ceiling, and the number of writes.
const ENTRY_OVERHEAD_BYTES: usize = 1 + 1 + 8 + 8 + 4;
/// Request id, keyspace, position, epoch, and the number of operations.
const WRITE_OVERHEAD_BYTES: usize = 4 * 8 + 4 + 8 + 8 + 4;
/// The length of the key, the kinds of condition and change.
const OPERATION_OVERHEAD_BYTES: usize = 4 + 1 + 1;

/// The id of a logical write, identical on every retry. Results are keyed by client, sequence and
/// creation time.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct RequestId {
    /// The client's id, never reused.
    pub client: u64,
    /// The client's sequence number for the write.
    pub sequence: u64,
    /// Creation time in milliseconds, taken from a time that a server reported.
    pub created_ms: u64,
    /// The client watermark: lower sequences need no result. At most `sequence`; may rise between
    /// retries.
    pub lowest_unanswered: u64,
}

/// A condition that must hold at the write's version for any of its operations to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist (never did, was deleted, has expired).
    IfAbsent,
    /// The key exists at exactly this version.
    IfVersion(u64),
    /// The key exists with exactly this value.
    IfValue(Bytes),
    /// The key exists.
    IfPresent,
}

/// A mutation of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets the key's value.
    Put {
        /// The new value.
        value: Bytes,
        /// Its expiry.
        lifetime: Lifetime,
    },
    /// Deletes the key, whether or not it exists.
    Delete,
    /// Adds to the key's decimal value; an absent key counts as 0. Clears its expiry.
    Increment {
        /// May be negative.
        by: i64,
    },
    /// Like `Increment`, but a live key keeps its expiry.
    IncrementKeepTtl {
        /// May be negative.
        by: i64,
        /// The expiry if the key is absent or expired.
        lifetime: Lifetime,
    },
    /// Changes nothing; only the condition is checked.
    Check,
    /// Deletes live keys starting at the operation's key. Must be the only operation and have no
    /// condition.
    DeleteRange(DeleteRange),
    /// Changes nothing, and fails like a condition. Valid only in a [`Step`].
    CheckRange(RangeCheck),
    /// Writes the live value again with a new expiry; without one, fails like a condition.
    Touch {
        /// Its expiry.
        lifetime: Lifetime,
    },
    /// Like `Put`, but a live key keeps its expiry.
    PutKeepTtl {
        /// The new value.
        value: Bytes,
        /// The expiry if the key is absent or expired.
        lifetime: Lifetime,
    },
    /// Like `IncrementKeepTtl`, but fails like a condition if the sum is out of bounds.
    IncrementWithin {
        /// May be negative.
        by: i64,
        /// The expiry if the key is absent or expired.
        lifetime: Lifetime,
        /// The lowest sum allowed.
        min: i64,
        /// The highest sum allowed.
        max: i64,
    },
    /// Changes nothing, and returns the key's state before the write. In a [`Step`] of a batch over
    /// several entities it returns nothing.
    Get,
    /// Changes nothing. As the last operation of a write, it becomes the result if the write is
    /// applied. If a condition fails, no result is stored, so the leader may try other operations
    /// under the same id.
    Note(Bytes),
    /// Adds 1 to a counter, which keeps its expiry, and puts a value under the operation's key
    /// followed by that number. Fails like a condition if that key exists, or if the number is
    /// below 1. Invalid in a prepare, so that the entry that decides a batch draws its numbers.
    Append {
        /// The counter's key.
        counter: Bytes,
        /// The new value.
        value: Bytes,
        /// Its expiry.
        lifetime: Lifetime,
    },
}

impl Change {
    /// Returns the lifetime that the change names, if any.
    pub(crate) fn lifetime(&self) -> Option<Lifetime> {
        match *self {
            Change::Put { lifetime, .. }
            | Change::PutKeepTtl { lifetime, .. }
            | Change::Touch { lifetime }
            | Change::IncrementKeepTtl { lifetime, .. }
            | Change::IncrementWithin { lifetime, .. }
            | Change::Append { lifetime, .. } => Some(lifetime),
            _ => None,
        }
    }
}

/// A write's operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The key.
    pub key: Bytes,
    /// Evaluated against the state before the write. If any condition fails, nothing is applied.
    pub condition: Option<Condition>,
    /// Applied in the order of the request's operations.
    pub change: Change,
}

impl Operation {
    /// Returns whether its evaluation reads the key's newest version.
    pub(crate) fn reads_key(&self) -> bool {
        match self.change {
            Change::Put { .. }
            | Change::Delete
            | Change::Check
            | Change::Note(_)
            | Change::Append { .. }
            | Change::DeleteRange(_)
            | Change::CheckRange(_) => self.condition.is_some(),
            Change::Increment { .. }
            | Change::IncrementKeepTtl { .. }
            | Change::IncrementWithin { .. }
            | Change::PutKeepTtl { .. }
            | Change::Touch { .. }
            | Change::Get => true,
        }
    }

    /// Returns whether it writes its key, and needs the old value only for an index.
    pub(crate) fn replaces_key(&self) -> bool {
        matches!(self.change, Change::Put { .. } | Change::Delete)
    }
}

/// An atomic write inside one entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The request id.
    pub id: RequestId,
    /// The keyspace of all its keys.
    pub keyspace: u32,
    /// The entity's ring position. It follows from the keys and the immutable entity rule, and is
    /// carried so that apply needs no settings.
    pub position: u64,
    /// The shard epoch used for routing; 0 skips the check.
    pub epoch: u64,
    /// At least one.
    pub operations: Vec<Operation>,
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Writes, applied in order, each at its own version.
    Writes(Vec<Write>),
    /// Steps and writes, applied in order, each at its own version.
    Steps(Vec<Step>),
    /// Only raises the version ceiling.
    RaiseCeiling,
    /// Sets the group's first descriptor. No effect if it has one.
    InitDescriptor(Descriptor),
    /// Updates keyspace settings. Advances the group clock to the leader timestamp, even if the
    /// list is empty.
    Settings(Vec<Settings>),
    /// Keeps a version readable. Advances the group clock to the leader timestamp.
    Pin(Pin),
    /// Moves the arc from a position onward to a new group.
    Split(SplitShard),
    /// Starts a merge, which blocks splits and membership changes.
    AnnounceMerge(AnnounceMerge),
    /// Stops the group from serving before it is absorbed.
    Freeze(FreezeShard),
    /// Cancels the merge on the frozen side.
    Thaw(EndMerge),
    /// Absorbs the frozen neighbour.
    Absorb(AbsorbShard),
    /// Ends a completed or cancelled merge.
    EndMerge(EndMerge),
    /// Starts the change log at the group clock, unless it runs.
    StartLog,
    /// Replaces all holds. Does not advance the group clock.
    Holds {
        /// The version at which the subscriptions were read. Lower ones than before have no effect.
        read_at: u64,
        /// One per keyspace.
        holds: Vec<Hold>,
    },
    /// Makes the empty group of a standby accept imports, and lowers its GC thresholds for them.
    BeginImports,
    /// Writes records with given versions, and raises the group clock to the highest. That of a
    /// restore needs no `BeginImports`.
    Import(Import),
    /// Refuses all later imports, and releases the GC thresholds.
    EndImports,
    /// Continues to fill an index or to delete its entries, at a new version.
    IndexStep(IndexStep),
}

/// A command with its leader timestamp and version ceiling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimestampedCommand {
    /// The leader's clock, as a version.
    pub timestamp: u64,
    /// The version up to which the leader may serve reads without another entry.
    pub ceiling: u64,
    /// The command.
    pub command: Command,
}

/// Returns whether an encoded [`TimestampedCommand`] holds [`Command::Writes`].
pub(crate) fn is_writes(encoded: &[u8]) -> bool {
    matches!(encoded, [FORMAT_VERSION, KIND_WRITES | KIND_SHARING_WRITES, ..])
}

/// Returns whether an encoded [`TimestampedCommand`] makes its group share the dedup table among
/// the clients, from this entry on.
pub(crate) fn shares_results(encoded: &[u8]) -> bool {
    matches!(encoded, [FORMAT_VERSION, KIND_SHARING_WRITES | KIND_SHARING_STEPS, ..])
}

/// Returns the number of writes or steps in an encoded [`TimestampedCommand`], without decoding
/// them; 0 for other commands.
pub(crate) fn request_count(encoded: &[u8]) -> usize {
    let [FORMAT_VERSION, kind, rest @ ..] = encoded else { return 0 };
    if !matches!(*kind, KIND_WRITES | KIND_STEPS | KIND_SHARING_WRITES | KIND_SHARING_STEPS) {
        return 0;
    }
    // It follows the timestamp and the ceiling.
    let count = rest.get(8 + 8..).and_then(<[u8]>::first_chunk);
    count.map_or(0, |count| u32::from_be_bytes(*count) as usize)
}

impl TimestampedCommand {
    /// Encodes the entry's payload, in the oldest format that can hold it.
    pub fn encode(&self) -> Bytes {
        self.encode_at(formats::FLOOR)
    }

    /// Encodes the entry's payload, so that apply follows the rules of an active version.
    pub fn encode_at(&self, active_version: u32) -> Bytes {
        let shares = active_version >= formats::SAFE_DEFAULTS;
        let mut out = BytesMut::with_capacity(self.command.size());
        out.put_u8(FORMAT_VERSION);
        out.put_u8(match &self.command {
            Command::Writes(_) if shares => KIND_SHARING_WRITES,
            Command::Writes(_) => KIND_WRITES,
            Command::Steps(_) if shares => KIND_SHARING_STEPS,
            Command::Steps(_) => KIND_STEPS,
            Command::RaiseCeiling => KIND_RAISE_CEILING,
            Command::InitDescriptor(_) => KIND_INIT_DESCRIPTOR,
            Command::Settings(settings) => match Layout::of(settings) {
                Layout::Plain => KIND_SETTINGS,
                Layout::WithLog => KIND_LOG_SETTINGS,
                Layout::WithIndexes => KIND_INDEX_SETTINGS,
            },
            Command::Pin(_) => KIND_PIN,
            Command::Split(_) => KIND_SPLIT,
            Command::AnnounceMerge(_) => KIND_ANNOUNCE,
            Command::Freeze(_) => KIND_FREEZE,
            Command::Thaw(_) => KIND_THAW,
            Command::Absorb(_) => KIND_ABSORB,
            Command::EndMerge(_) => KIND_END_MERGE,
            Command::StartLog => KIND_START_LOG,
            Command::Holds { .. } => KIND_HOLDS,
            Command::BeginImports => KIND_BEGIN_IMPORTS,
            Command::Import(_) => KIND_IMPORT,
            Command::EndImports => KIND_END_IMPORTS,
            Command::IndexStep(_) => KIND_INDEX_STEP,
        });
        out.put_u64(self.timestamp);
        out.put_u64(self.ceiling);
        match &self.command {
            Command::Writes(writes) => {
                put_len(&mut out, writes.len());
                writes.iter().for_each(|write| put_write(&mut out, write));
            }
            Command::Steps(steps) => put_list(&mut out, steps, Step::put),
            Command::RaiseCeiling | Command::StartLog => {}
            Command::BeginImports | Command::EndImports => {}
            Command::Import(import) => import.put(&mut out),
            Command::InitDescriptor(descriptor) => descriptor.put(&mut out),
            Command::Settings(settings) => {
                let layout = Layout::of(settings);
                put_list(&mut out, settings, |settings, out| settings.put(out, layout));
            }
            Command::IndexStep(step) => step.put(&mut out),
            Command::Pin(pin) => pin.put(&mut out),
            Command::Split(split) => split.put(&mut out),
            Command::AnnounceMerge(announced) => announced.put(&mut out),
            Command::Freeze(freeze) => freeze.put(&mut out),
            Command::Thaw(end) | Command::EndMerge(end) => end.put(&mut out),
            Command::Absorb(absorb) => absorb.put(&mut out),
            Command::Holds { read_at, holds } => {
                out.put_u64(*read_at);
                put_len(&mut out, holds.len());
                holds.iter().for_each(|hold| hold.put(&mut out));
            }
        }
        out.freeze()
    }

    /// Reads an entry. Keys and values are slices of `bytes`; nothing is copied.
    pub fn decode(bytes: &Bytes) -> Result<TimestampedCommand, DecodeError> {
        let mut reader = Reader::new(bytes.clone());
        let version = reader.u8()?;
        if version != FORMAT_VERSION {
            return Err(DecodeError::UnknownVersion { found: version });
        }
        let kind = reader.u8()?;
        let (timestamp, ceiling) = (reader.u64()?, reader.u64()?);
        let command = match kind {
            KIND_WRITES | KIND_SHARING_WRITES => {
                let count = reader.count(WRITE_OVERHEAD_BYTES)?;
                let mut writes = Vec::with_capacity(count);
                for _ in 0..count {
                    writes.push(get_write(&mut reader)?);
                }
                Command::Writes(writes)
            }
            KIND_STEPS | KIND_SHARING_STEPS => {
                let count = reader.count(WRITE_OVERHEAD_BYTES)?;
                let steps = (0..count).map(|_| Step::get(&mut reader));
                Command::Steps(steps.collect::<Result<_, _>>()?)
            }
            KIND_RAISE_CEILING => Command::RaiseCeiling,
            KIND_INIT_DESCRIPTOR => Command::InitDescriptor(Descriptor::get(&mut reader)?),
            KIND_SETTINGS => get_settings(&mut reader, Layout::Plain)?,
            KIND_LOG_SETTINGS => get_settings(&mut reader, Layout::WithLog)?,
            KIND_INDEX_SETTINGS => get_settings(&mut reader, Layout::WithIndexes)?,
            KIND_INDEX_STEP => Command::IndexStep(IndexStep::get(&mut reader)?),
            KIND_PIN => Command::Pin(Pin::get(&mut reader)?),
            KIND_SPLIT => Command::Split(SplitShard::get(&mut reader)?),
            KIND_ANNOUNCE => Command::AnnounceMerge(AnnounceMerge::get(&mut reader)?),
            KIND_FREEZE => Command::Freeze(FreezeShard::get(&mut reader)?),
            KIND_THAW => Command::Thaw(EndMerge::get(&mut reader)?),
            KIND_ABSORB => Command::Absorb(AbsorbShard::get(&mut reader)?),
            KIND_END_MERGE => Command::EndMerge(EndMerge::get(&mut reader)?),
            KIND_START_LOG => Command::StartLog,
            KIND_BEGIN_IMPORTS => Command::BeginImports,
            KIND_IMPORT => Command::Import(Import::get(&mut reader)?),
            KIND_END_IMPORTS => Command::EndImports,
            KIND_HOLDS => {
                let (read_at, count) = (reader.u64()?, reader.count(Hold::BYTES)?);
                let holds = (0..count).map(|_| Hold::get(&mut reader));
                Command::Holds { read_at, holds: holds.collect::<Result<_, _>>()? }
            }
            found => {
                return Err(DecodeError::UnknownKind { what: "command", found });
            }
        };
        reader.end()?;
        Ok(TimestampedCommand { timestamp, ceiling, command })
    }
}

/// Returns whether the entry needs its own write batch: earlier entries are written first, and
/// later ones see its result.
pub(crate) fn needs_own_batch(entry: &[u8]) -> bool {
    matches!(
        entry,
        [FORMAT_VERSION, KIND_SPLIT | KIND_FREEZE | KIND_ABSORB | KIND_BEGIN_IMPORTS, ..]
    )
}

/// Returns whether an encoded [`TimestampedCommand`] holds an import.
pub(crate) fn is_import(entry: &[u8]) -> bool {
    entry.starts_with(&[FORMAT_VERSION, KIND_IMPORT])
}

/// Returns whether an encoded [`TimestampedCommand`] holds [`Command::BeginImports`].
pub(crate) fn begins_imports(entry: &[u8]) -> bool {
    entry.starts_with(&[FORMAT_VERSION, KIND_BEGIN_IMPORTS])
}

impl Command {
    /// Returns the encoded size; an upper bound for a descriptor.
    pub fn size(&self) -> usize {
        ENTRY_OVERHEAD_BYTES
            + match self {
                Command::Writes(writes) => writes.iter().map(Write::size).sum(),
                Command::Steps(steps) => {
                    steps.iter().map(|step| step.write.size() + step.action.size()).sum()
                }
                Command::RaiseCeiling | Command::StartLog => 0,
                Command::BeginImports | Command::EndImports => 0,
                Command::Import(import) => import.size(),
                Command::InitDescriptor(_) => 64,
                Command::Settings(settings) => Settings::size_of(settings),
                Command::IndexStep(step) => step.size(),
                Command::Pin(_) => Pin::BYTES,
                Command::Split(split) => split.size(),
                Command::AnnounceMerge(announced) => announced.size(),
                Command::Freeze(_) => FreezeShard::BYTES,
                Command::Thaw(_) | Command::EndMerge(_) => EndMerge::BYTES,
                Command::Absorb(absorb) => absorb.size(),
                Command::Holds { holds, .. } => 8 + holds.len() * Hold::BYTES,
            }
    }
}

impl Write {
    /// Returns the note, if the last operation is one.
    pub(crate) fn note(&self) -> Option<&Bytes> {
        match &self.operations.last()?.change {
            Change::Note(note) => Some(note),
            _ => None,
        }
    }

    /// Returns the exact encoded size, which the proposer uses to fill an entry.
    pub fn size(&self) -> usize {
        WRITE_OVERHEAD_BYTES + self.operations.iter().map(Operation::size).sum::<usize>()
    }

    /// Returns the write's cost in bytes: its encoded size plus the additional data that apply may
    /// write.
    pub fn weight(&self) -> usize {
        let extra = |operation: &Operation| match &operation.change {
            Change::DeleteRange(range) => range.weight(),
            Change::Touch { .. } => TOUCH_WEIGHT_BYTES,
            Change::CheckRange(range) => range.keys as usize * delete_range::KEY_WEIGHT_BYTES,
            _ => 0,
        };
        self.size() + self.operations.iter().map(extra).sum::<usize>()
    }
}

impl Operation {
    fn size(&self) -> usize {
        let condition = match &self.condition {
            None | Some(Condition::IfAbsent | Condition::IfPresent) => 0,
            Some(Condition::IfVersion(_)) => 8,
            Some(Condition::IfValue(value)) => 4 + value.len(),
        };
        let change = match &self.change {
            Change::Put { value, .. } | Change::PutKeepTtl { value, .. } => 8 + 4 + value.len(),
            Change::Increment { .. } | Change::Touch { .. } => 8,
            Change::IncrementWithin { .. } => 4 * 8,
            Change::IncrementKeepTtl { .. } => 8 + 8,
            Change::Delete | Change::Check | Change::Get => 0,
            Change::Note(note) => 4 + note.len(),
            Change::Append { counter, value, .. } => 4 + counter.len() + 8 + 4 + value.len(),
            Change::DeleteRange(range) => range.size(),
            Change::CheckRange(range) => 4 + range.end.len() + 4 + 8,
        };
        OPERATION_OVERHEAD_BYTES + self.key.len() + condition + change
    }
}

fn get_settings(reader: &mut Reader, layout: Layout) -> Result<Command, DecodeError> {
    Ok(Command::Settings(get_list(reader, |reader| Settings::get(reader, layout))?))
}

fn put_write(out: &mut BytesMut, write: &Write) {
    write.id.put(out);
    out.put_u32(write.keyspace);
    out.put_u64(write.position);
    out.put_u64(write.epoch);
    put_operations(out, &write.operations);
}

fn put_operations(out: &mut BytesMut, operations: &[Operation]) {
    put_len(out, operations.len());
    operations.iter().for_each(|operation| put_operation(out, operation));
}

pub(crate) fn put_operation(out: &mut BytesMut, operation: &Operation) {
    put_bytes(out, &operation.key);
    match &operation.condition {
        None => out.put_u8(CONDITION_NONE),
        Some(Condition::IfAbsent) => out.put_u8(CONDITION_IF_ABSENT),
        Some(Condition::IfPresent) => out.put_u8(CONDITION_IF_PRESENT),
        Some(Condition::IfVersion(version)) => {
            out.put_u8(CONDITION_IF_VERSION);
            out.put_u64(*version);
        }
        Some(Condition::IfValue(value)) => {
            out.put_u8(CONDITION_IF_VALUE);
            put_bytes(out, value);
        }
    }
    put_change(out, &operation.change);
}

fn put_change(out: &mut BytesMut, change: &Change) {
    let until =
        if matches!(change.lifetime(), Some(Lifetime::Until(_))) { CHANGE_UNTIL } else { 0 };
    match change {
        Change::Put { value, lifetime } => {
            out.put_u8(CHANGE_PUT | until);
            out.put_u64(lifetime.number());
            put_bytes(out, value);
        }
        Change::Delete => out.put_u8(CHANGE_DELETE),
        Change::Increment { by } => {
            out.put_u8(CHANGE_INCREMENT);
            out.put_i64(*by);
        }
        Change::IncrementKeepTtl { by, lifetime } => {
            out.put_u8(CHANGE_INCREMENT_KEEP_TTL | until);
            out.put_i64(*by);
            out.put_u64(lifetime.number());
        }
        Change::Check => out.put_u8(CHANGE_CHECK),
        Change::DeleteRange(range) => {
            out.put_u8(CHANGE_DELETE_RANGE);
            range.put(out);
        }
        Change::CheckRange(range) => {
            out.put_u8(CHANGE_CHECK_RANGE);
            put_bytes(out, &range.end);
            out.put_u32(range.keys);
            out.put_u64(range.version);
        }
        Change::Touch { lifetime } => {
            out.put_u8(CHANGE_TOUCH | until);
            out.put_u64(lifetime.number());
        }
        Change::PutKeepTtl { value, lifetime } => {
            out.put_u8(CHANGE_PUT_KEEP_TTL | until);
            out.put_u64(lifetime.number());
            put_bytes(out, value);
        }
        Change::IncrementWithin { by, lifetime, min, max } => {
            out.put_u8(CHANGE_INCREMENT_WITHIN | until);
            out.put_i64(*by);
            out.put_u64(lifetime.number());
            out.put_i64(*min);
            out.put_i64(*max);
        }
        Change::Append { counter, value, lifetime } => {
            out.put_u8(CHANGE_APPEND | until);
            put_bytes(out, counter);
            out.put_u64(lifetime.number());
            put_bytes(out, value);
        }
        Change::Get => out.put_u8(CHANGE_GET),
        Change::Note(note) => {
            out.put_u8(CHANGE_NOTE);
            put_bytes(out, note);
        }
    }
}

fn get_write(reader: &mut Reader) -> Result<Write, DecodeError> {
    let id = RequestId::get(reader)?;
    let keyspace = reader.u32()?;
    let (position, epoch) = (reader.u64()?, reader.u64()?);
    Ok(Write { id, keyspace, position, epoch, operations: get_operations(reader)? })
}

fn get_operations(reader: &mut Reader) -> Result<Vec<Operation>, DecodeError> {
    let count = reader.count(OPERATION_OVERHEAD_BYTES)?;
    let mut operations = Vec::with_capacity(count);
    for _ in 0..count {
        operations.push(get_operation(reader)?);
    }
    Ok(operations)
}

fn get_operation(reader: &mut Reader) -> Result<Operation, DecodeError> {
    let key = reader.bytes()?;
    let condition = match reader.u8()? {
        CONDITION_NONE => None,
        CONDITION_IF_ABSENT => Some(Condition::IfAbsent),
        CONDITION_IF_PRESENT => Some(Condition::IfPresent),
        CONDITION_IF_VERSION => Some(Condition::IfVersion(reader.u64()?)),
        CONDITION_IF_VALUE => Some(Condition::IfValue(reader.bytes()?)),
        found => {
            return Err(DecodeError::UnknownKind { what: "condition", found });
        }
    };
    Ok(Operation { key, condition, change: get_change(reader)? })
}

fn get_change(reader: &mut Reader) -> Result<Change, DecodeError> {
    let found = reader.u8()?;
    let is_until = found & CHANGE_UNTIL != 0;
    let lifetime = |number| if is_until { Lifetime::Until(number) } else { Lifetime::Ttl(number) };
    let change = match found & !CHANGE_UNTIL {
        CHANGE_PUT => Change::Put { lifetime: lifetime(reader.u64()?), value: reader.bytes()? },
        CHANGE_DELETE => Change::Delete,
        // The same 64 bits, read as two's complement.
        CHANGE_INCREMENT => Change::Increment { by: reader.u64()? as i64 },
        CHANGE_INCREMENT_KEEP_TTL => {
            Change::IncrementKeepTtl { by: reader.u64()? as i64, lifetime: lifetime(reader.u64()?) }
        }
        CHANGE_CHECK => Change::Check,
        CHANGE_DELETE_RANGE => Change::DeleteRange(DeleteRange::get(reader)?),
        CHANGE_CHECK_RANGE => Change::CheckRange(RangeCheck {
            end: reader.bytes()?,
            keys: reader.u32()?,
            version: reader.u64()?,
        }),
        CHANGE_TOUCH => Change::Touch { lifetime: lifetime(reader.u64()?) },
        CHANGE_PUT_KEEP_TTL => {
            Change::PutKeepTtl { lifetime: lifetime(reader.u64()?), value: reader.bytes()? }
        }
        CHANGE_INCREMENT_WITHIN => Change::IncrementWithin {
            by: reader.u64()? as i64,
            lifetime: lifetime(reader.u64()?),
            min: reader.u64()? as i64,
            max: reader.u64()? as i64,
        },
        CHANGE_GET => Change::Get,
        CHANGE_NOTE => Change::Note(reader.bytes()?),
        CHANGE_APPEND => Change::Append {
            counter: reader.bytes()?,
            lifetime: lifetime(reader.u64()?),
            value: reader.bytes()?,
        },
        _ => return Err(DecodeError::UnknownKind { what: "change", found }),
    };
    match is_until && change.lifetime().is_none() {
        true => Err(DecodeError::UnknownKind { what: "change", found }),
        false => Ok(change),
    }
}

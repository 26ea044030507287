//! Encodes steps and their outcomes, for the log, the store and other nodes (FORMAT.md).

use bytes::{BufMut, Bytes, BytesMut};

use super::encoding::{DecodeError, FORMAT_VERSION, get_list, put_bytes, put_len, put_list};
use super::transaction::{
    Action, Addition, Cause, Claim, Committed, Decision, Entity, FailedCondition, LogPlace, Member,
    MemberVote, Prepared, Refusal, Reserved, Step, StepOutcome, Terms, TransactionRecord, Vote,
};
use super::{Operation, RequestId, Write, get_operations, get_write, put_operations, put_write};
use crate::wire::{Malformed, Reader};

/// The keyspace, position and number of operations of each other entity in a commit.
const OTHER_OVERHEAD_BYTES: usize = 4 + 8 + 4;

impl Step {
    /// Encodes the step for another node.
    pub fn encode(&self) -> Bytes {
        encode_record(|out| self.put(out))
    }

    /// Reads the result of [`Step::encode`].
    pub fn decode(bytes: Bytes) -> Result<Step, DecodeError> {
        decode_record(bytes, Step::get)
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        put_write(out, &self.write);
        self.action.put_head(out);
        put_others(out, self.action.others());
        for Member { commit, .. } in self.action.members() {
            put_write(out, &commit.write);
            put_len(out, commit.action.others().len());
            put_others(out, commit.action.others());
        }
    }

    pub(super) fn get(reader: &mut Reader) -> Result<Step, DecodeError> {
        let write = get_write(reader)?;
        let action = match reader.u8()? {
            0 => Action::Write,
            kind @ (1 | 9) => Action::Prepare {
                home: Entity::get(reader)?,
                span_ms: reader.u64()?,
                members: match kind {
                    9 => get_list(reader, |reader| Ok((reader.u8()?, reader.u32()?)))?,
                    _ => Vec::new(),
                },
            },
            kind @ (2 | 7 | 8) => Action::Commit {
                votes: get_list(reader, get_vote)?,
                others: if kind == 7 { get_others(reader, write.id)? } else { Vec::new() },
                withdraws: kind == 8,
            },
            kind @ (3 | 11) => Action::Resolve {
                prepared: reader.u64()?,
                committed: reader.u64()?,
                members: if kind == 11 { reader.u128()? } else { 0 },
            },
            4 => Action::Discard { prepared: reader.u64()? },
            5 => Action::Inquire { deadline: reader.u64()? },
            6 => Action::Forget,
            10 => Action::CommitRound { members: get_members(reader)? },
            12 => Action::Recall,
            13 => Action::Reserve {
                claim: Claim { locks: reader.bool()?, writes: reader.bool()? },
                is_patient: reader.bool()?,
            },
            14 => Action::Release,
            found => return Err(DecodeError::UnknownKind { what: "step", found }),
        };
        Ok(Step { write, action })
    }
}

impl Action {
    /// Returns the encoded size.
    pub(crate) fn size(&self) -> usize {
        let mut out = BytesMut::new();
        self.put_head(&mut out);
        let commits = self.members().iter().map(|member| &member.commit);
        let members = commits.map(|it| it.write.size() + 4 + size_of_others(it.action.others()));
        out.len() + size_of_others(self.others()) + members.sum::<usize>()
    }

    /// Returns the cost in bytes, as [`Write::weight`] does.
    pub(crate) fn weight(&self) -> usize {
        let extra = self.carried().map(|other| other.weight() - other.size());
        self.size() + extra.sum::<usize>()
    }

    /// Writes all that precedes the operations that the action carries.
    fn put_head(&self, out: &mut BytesMut) {
        match self {
            Action::Write => out.put_u8(0),
            Action::Prepare { home, span_ms, members } => {
                out.put_u8(if members.is_empty() { 1 } else { 9 });
                home.put(out);
                out.put_u64(*span_ms);
                if !members.is_empty() {
                    put_list(out, members, |(number, operations), out| {
                        out.put_u8(*number);
                        out.put_u32(*operations);
                    });
                }
            }
            Action::Commit { votes, others, withdraws } if others.is_empty() => {
                out.put_u8(if *withdraws { 8 } else { 2 });
                put_list(out, votes, put_vote);
            }
            Action::Commit { votes, others, .. } => {
                out.put_u8(7);
                put_list(out, votes, put_vote);
                put_len(out, others.len());
            }
            Action::CommitRound { members } => {
                out.put_u8(10);
                put_list(out, members, |member, out| {
                    out.put_u8(member.number);
                    put_list(out, &member.votes, |(lock, terms), out| {
                        lock.put(out);
                        terms.put(out);
                    });
                });
            }
            Action::Resolve { prepared, committed, members } => {
                out.put_u8(if *members == 0 { 3 } else { 11 });
                out.put_u64(*prepared);
                out.put_u64(*committed);
                if *members != 0 {
                    out.put_u128(*members);
                }
            }
            Action::Discard { prepared } => {
                out.put_u8(4);
                out.put_u64(*prepared);
            }
            Action::Inquire { deadline } => {
                out.put_u8(5);
                out.put_u64(*deadline);
            }
            Action::Forget => out.put_u8(6),
            Action::Recall => out.put_u8(12),
            Action::Reserve { claim, is_patient } => {
                out.put_slice(&[13, u8::from(claim.locks), u8::from(claim.writes)]);
                out.put_u8(u8::from(*is_patient));
            }
            Action::Release => out.put_u8(14),
        }
    }
}

impl StepOutcome {
    /// Encodes the outcome for another node.
    pub fn encode(&self) -> Bytes {
        encode_record(|out| match self {
            StepOutcome::Voted(vote) => {
                out.put_u8(1);
                put_vote(vote, out);
            }
            StepOutcome::Decided(decision) => {
                out.put_u8(2);
                put_decision(decision, out);
            }
            StepOutcome::Found(record) => {
                out.put_u8(3);
                out.put_u8(u8::from(record.is_some()));
                record.iter().for_each(|record| record.put(out));
            }
            StepOutcome::Done => out.put_u8(4),
            StepOutcome::MembersVoted(lock, votes) => {
                out.put_u8(5);
                lock.put(out);
                put_list(out, votes, MemberVote::put);
            }
            StepOutcome::Reserved(Reserved::AtOnce) => out.put_u8(6),
            StepOutcome::Reserved(Reserved::AfterWait) => out.put_u8(7),
            StepOutcome::Reserved(Reserved::NotYet) => out.put_u8(8),
            StepOutcome::Reserved(Reserved::Refused) => out.put_u8(9),
        })
    }

    /// Reads the result of [`StepOutcome::encode`].
    pub fn decode(bytes: Bytes) -> Result<StepOutcome, Malformed> {
        decode_record(bytes, |reader| match reader.u8()? {
            1 => get_vote(reader).map(StepOutcome::Voted),
            2 => get_decision(reader).map(StepOutcome::Decided),
            3 => reader.option(TransactionRecord::get).map(StepOutcome::Found),
            4 => Ok(StepOutcome::Done),
            5 => {
                let lock = Prepared::get(reader)?;
                Ok(StepOutcome::MembersVoted(lock, get_list(reader, MemberVote::get)?))
            }
            6 => Ok(StepOutcome::Reserved(Reserved::AtOnce)),
            7 => Ok(StepOutcome::Reserved(Reserved::AfterWait)),
            8 => Ok(StepOutcome::Reserved(Reserved::NotYet)),
            9 => Ok(StepOutcome::Reserved(Reserved::Refused)),
            _ => Err(Malformed("unknown outcome of a step")),
        })
    }
}

impl Entity {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.keyspace);
        out.put_u64(self.position);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Entity, Malformed> {
        Ok(Entity { keyspace: reader.u32()?, position: reader.u64()? })
    }
}

impl RequestId {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.client);
        out.put_u64(self.sequence);
        out.put_u64(self.created_ms);
        out.put_u64(self.lowest_unanswered);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<RequestId, Malformed> {
        Ok(RequestId {
            client: reader.u64()?,
            sequence: reader.u64()?,
            created_ms: reader.u64()?,
            lowest_unanswered: reader.u64()?,
        })
    }
}

impl TransactionRecord {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        self.id.put(out);
        self.home.put(out);
        out.put_u64(self.version);
        put_list(out, &self.participants, |(entity, prepared), out| {
            entity.put(out);
            out.put_u64(*prepared);
        });
        if self.members != 0 {
            out.put_u128(self.members);
        }
    }

    /// Reads a record that ends its input.
    pub(crate) fn get(reader: &mut Reader) -> Result<TransactionRecord, Malformed> {
        Ok(TransactionRecord {
            id: RequestId::get(reader)?,
            home: Entity::get(reader)?,
            version: reader.u64()?,
            participants: get_list(reader, |reader| Ok((Entity::get(reader)?, reader.u64()?)))?,
            members: if reader.is_at_end() { 0 } else { reader.u128()? },
        })
    }
}

impl Prepared {
    fn put(&self, out: &mut BytesMut) {
        self.entity.put(out);
        out.put_u64(self.version);
        out.put_u64(self.deadline);
        put_counters(out, &self.counters);
        for number in [self.shard, self.epoch, self.term, self.index] {
            out.put_u64(number);
        }
    }

    fn get(reader: &mut Reader) -> Result<Prepared, Malformed> {
        Ok(Prepared {
            entity: Entity::get(reader)?,
            version: reader.u64()?,
            deadline: reader.u64()?,
            counters: get_counters(reader)?,
            shard: reader.u64()?,
            epoch: reader.u64()?,
            term: reader.u64()?,
            index: reader.u64()?,
        })
    }
}

impl Refusal {
    fn put(&self, out: &mut BytesMut) {
        self.entity.put(out);
        out.put_u64(self.version);
        self.cause.put(out);
    }

    fn get(reader: &mut Reader) -> Result<Refusal, Malformed> {
        let (entity, version) = (Entity::get(reader)?, reader.u64()?);
        Ok(Refusal { entity, version, cause: Cause::get(reader)? })
    }
}

impl Cause {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Cause::Conditions(failed) => {
                out.put_u8(1);
                put_list(out, failed, |failed, out| {
                    out.put_u32(failed.operation);
                    out.put_u8(u8::from(failed.found.is_some()));
                    if let Some((version, expires_at)) = failed.found {
                        out.put_u64(version);
                        out.put_u64(expires_at);
                    }
                });
            }
            Cause::NotANumber => out.put_u8(2),
            Cause::Overflow => out.put_u8(3),
            Cause::Locked => out.put_u8(4),
            Cause::Late => out.put_u8(5),
            Cause::Overloaded => out.put_u8(6),
            Cause::Unanswered => out.put_u8(7),
            Cause::Other(reason) => {
                out.put_u8(8);
                put_bytes(out, reason);
            }
        }
    }

    fn get(reader: &mut Reader) -> Result<Cause, Malformed> {
        Ok(match reader.u8()? {
            1 => Cause::Conditions(get_list(reader, |reader| {
                let operation = reader.u32()?;
                let found = reader.option(|reader| Ok((reader.u64()?, reader.u64()?)))?;
                Ok(FailedCondition { operation, found })
            })?),
            2 => Cause::NotANumber,
            3 => Cause::Overflow,
            4 => Cause::Locked,
            5 => Cause::Late,
            6 => Cause::Overloaded,
            7 => Cause::Unanswered,
            8 => Cause::Other(reader.bytes()?),
            _ => return Err(Malformed("unknown cause of a refusal")),
        })
    }
}

impl MemberVote {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_slice(&[self.number, u8::from(self.terms.is_ok())]);
        match &self.terms {
            Ok(terms) => terms.put(out),
            Err(cause) => cause.put(out),
        }
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<MemberVote, Malformed> {
        let number = reader.u8()?;
        let terms = if reader.bool()? { Ok(Terms::get(reader)?) } else { Err(Cause::get(reader)?) };
        Ok(MemberVote { number, terms })
    }
}

impl Terms {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.expiry);
        put_counters(out, &self.counters);
        out.put_u128(self.conflicts);
        put_list(out, &self.additions, |addition, out| {
            out.put_u32(addition.operation);
            out.put_u32(addition.key);
            for number in [addition.by, addition.min, addition.max] {
                out.put_i64(number);
            }
        });
        out.put_u32(self.writes);
    }

    fn get(reader: &mut Reader) -> Result<Terms, Malformed> {
        Ok(Terms {
            expiry: reader.u64()?,
            counters: get_counters(reader)?,
            conflicts: reader.u128()?,
            additions: get_list(reader, |reader| {
                let (operation, key) = (reader.u32()?, reader.u32()?);
                let [by, min, max] =
                    [reader.u64()?, reader.u64()?, reader.u64()?].map(u64::cast_signed);
                Ok(Addition { operation, key, by, min, max })
            })?,
            writes: reader.u32()?,
        })
    }
}

fn get_members(reader: &mut Reader) -> Result<Vec<Member>, DecodeError> {
    let get_vote = |reader: &mut Reader| Ok((Prepared::get(reader)?, Terms::get(reader)?));
    let heads = get_list(reader, |reader| Ok((reader.u8()?, get_list(reader, get_vote)?)))?;
    let mut members = Vec::with_capacity(heads.len());
    for (number, votes) in heads {
        let write = get_write(reader)?;
        let action = Action::commit_with(get_others(reader, write.id)?);
        members.push(Member { number, commit: Step { write, action }, votes });
    }
    Ok(members)
}

fn put_others(out: &mut BytesMut, others: &[Write]) {
    for other in others {
        other.entity().put(out);
        put_operations(out, &other.operations);
    }
}

fn size_of_others(others: &[Write]) -> usize {
    let operations = others.iter().flat_map(|other| &other.operations);
    others.len() * OTHER_OVERHEAD_BYTES + operations.map(Operation::size).sum::<usize>()
}

fn get_others(reader: &mut Reader, id: RequestId) -> Result<Vec<Write>, DecodeError> {
    let count = reader.count(OTHER_OVERHEAD_BYTES)?;
    let mut others = Vec::with_capacity(count);
    for _ in 0..count {
        let Entity { keyspace, position } = Entity::get(reader)?;
        let operations = get_operations(reader)?;
        others.push(Write { id, keyspace, position, epoch: 0, operations });
    }
    Ok(others)
}

fn put_vote(vote: &Vote, out: &mut BytesMut) {
    out.put_u8(u8::from(vote.is_ok()));
    match vote {
        Ok(prepared) => prepared.put(out),
        Err(refusal) => refusal.put(out),
    }
}

fn get_vote(reader: &mut Reader) -> Result<Vote, Malformed> {
    Ok(if reader.bool()? { Ok(Prepared::get(reader)?) } else { Err(Refusal::get(reader)?) })
}

pub(crate) fn put_decision(decision: &Decision, out: &mut BytesMut) {
    match decision {
        Ok(committed) => {
            out.put_u8(if committed.others_at.is_some() { 2 } else { 1 });
            out.put_u64(committed.version);
            put_counters(out, &committed.counters);
            put_list(out, &committed.participants, Prepared::put);
            if let Some(LogPlace { shard, epoch, term, index }) = committed.others_at {
                for number in [shard, epoch, term, index] {
                    out.put_u64(number);
                }
            }
        }
        Err(refusal) => {
            out.put_u8(0);
            refusal.put(out);
        }
    }
}

pub(crate) fn get_decision(reader: &mut Reader) -> Result<Decision, Malformed> {
    let has_others = match reader.u8()? {
        0 => return Ok(Err(Refusal::get(reader)?)),
        1 => false,
        2 => true,
        _ => return Err(Malformed("unknown kind of decision")),
    };
    let (version, counters) = (reader.u64()?, get_counters(reader)?);
    let (participants, mut others_at) = (get_list(reader, Prepared::get)?, None);
    if has_others {
        let (shard, epoch) = (reader.u64()?, reader.u64()?);
        others_at = Some(LogPlace { shard, epoch, term: reader.u64()?, index: reader.u64()? });
    }
    Ok(Ok(Committed { version, counters, participants, others_at }))
}

pub(crate) fn put_counters(out: &mut BytesMut, counters: &[(u32, i64)]) {
    put_list(out, counters, |(operation, number), out| {
        out.put_u32(*operation);
        out.put_i64(*number);
    });
}

pub(crate) fn get_counters(reader: &mut Reader) -> Result<Vec<(u32, i64)>, Malformed> {
    get_list(reader, |reader| Ok((reader.u32()?, reader.u64()? as i64)))
}

/// Returns the format version, followed by what `put` writes.
pub(crate) fn encode_record(put: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(FORMAT_VERSION);
    put(&mut out);
    out.freeze()
}

/// Reads the result of [`encode_record`] to its end.
pub(crate) fn decode_record<T, E: From<Malformed>>(
    bytes: Bytes,
    get: impl FnOnce(&mut Reader) -> Result<T, E>,
) -> Result<T, E> {
    let mut reader = Reader::new(bytes);
    if reader.u8()? != FORMAT_VERSION {
        return Err(Malformed("unknown format version of a step, lock or record").into());
    }
    let value = get(&mut reader)?;
    reader.end()?;
    Ok(value)
}

//! Models apply without sharing code with it. The model keeps every evaluated request, so it knows
//! what *must not* be applied again. The implementation chooses when to evict, so the model only
//! checks that evictions are allowed; it predicts everything else exactly.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_raft::apply::dedup::Bounds;
use coracle_raft::apply::history::PinOutcome;
use coracle_raft::apply::{CurrentValue, OperationResult, Outcome, Reply};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{
    Change, Command, Condition, DeleteRange, Lifetime, NO_FENCE, Operation, Pin, Settings,
    TimestampedCommand, Write,
};
use coracle_storage::state::Key;

use crate::apply_generator::ARC;
use crate::apply_store::{Entry, Payload, Raw};

/// Limits small enough for every history to reach.
pub(crate) const BOUNDS: Bounds = Bounds { results: 12, result_bytes: 3_000, watermarks: 3 };
/// The keyspaces that the histories use, and one more.
pub(crate) const KEYSPACES: std::ops::Range<u32> = 0..5;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Cell {
    pub(crate) version: u64,
    /// `None`: deleted.
    pub(crate) value: Option<Bytes>,
    /// In milliseconds; `None`: never.
    expires_ms: Option<u64>,
}

impl Cell {
    fn is_live_at(&self, version: u64) -> bool {
        self.value.is_some() && self.expires_ms.is_none_or(|expires_ms| version >> 16 < expires_ms)
    }

    fn shown(self, has_value: bool) -> CurrentValue {
        let expires_at = self.expires_ms.map_or(0, |ms| ms << 16);
        CurrentValue { version: self.version, expires_at, value: self.value.filter(|_| has_value) }
    }
}

/// Why a change fails although all conditions hold.
enum Refused {
    Invalid,
    LikeCondition,
}

#[derive(Clone, Debug)]
pub(crate) struct Evaluated {
    term: u64,
    index: u64,
    pub(crate) version: u64,
    verdict: Verdict,
}

#[derive(Clone, Debug)]
enum Verdict {
    /// Per operation: the sum of an increment, and the cell that a get saw.
    Applied(Vec<(Option<i64>, Option<Cell>)>),
    /// Per operation: whether its condition failed, and the cell that it saw.
    Failed(Vec<Option<Option<Cell>>>),
    Invalid,
    RangeDeleted(u32, Bytes),
    RangeTooLarge(u32),
}

#[derive(Default)]
pub(crate) struct Model {
    pub(crate) clock: u64,
    pub(crate) ceiling: u64,
    /// GC thresholds by keyspace; they advance at the end of an entry and never decrease.
    pub(crate) thresholds: BTreeMap<u32, u64>,
    /// By keyspace: revision, and retention in milliseconds.
    settings: BTreeMap<u32, (u64, u64)>,
    /// Every pin that was ever taken: keyspace, version, until.
    pins: Vec<(u32, u64, u64)>,
    epoch: u64,
    pub(crate) cells: BTreeMap<Bytes, Vec<Cell>>,
    /// Every request ever evaluated; only these can have duplicates.
    pub(crate) evaluated: BTreeMap<(u64, u64, u64), Evaluated>,
    /// The highest watermark that each client has sent.
    lowest: BTreeMap<u64, u64>,
}

impl Model {
    /// Applies one entry and checks its replies. `before` holds the records before the entry.
    pub(crate) fn follow(&mut self, entry: &Entry, replies: &[Reply], before: &Raw) {
        let (term, index, logged) = entry;
        let Payload::Command(bytes) = logged else {
            self.epoch += 1;
            assert!(replies.is_empty());
            return;
        };
        let timestamped = TimestampedCommand::decode(bytes).expect("valid bytes");
        match timestamped.command {
            Command::Writes(requests) => {
                assert_eq!(replies.len(), requests.len(), "one reply per request");
                for (request, reply) in requests.iter().zip(replies) {
                    self.follow_request(
                        timestamped.timestamp,
                        (*term, *index),
                        request,
                        reply,
                        before,
                    );
                }
                self.clock = self.clock.max(timestamped.timestamp);
            }
            Command::RaiseCeiling => assert!(replies.is_empty()),
            // Only the first one counts.
            Command::InitDescriptor(descriptor) if self.epoch == 0 => self.epoch = descriptor.epoch,
            Command::InitDescriptor(_) => assert!(replies.is_empty()),
            Command::Settings(settings) => {
                assert!(replies.is_empty());
                for Settings { keyspace, history_ms, revision, .. } in settings {
                    let known = self.settings.entry(keyspace).or_insert((0, 60_000));
                    if revision > known.0 {
                        *known = (revision, history_ms);
                    }
                    // Apply them sequentially, as if each were an entry without a leader timestamp.
                    self.end_entry();
                }
                self.clock = self.clock.max(timestamped.timestamp);
            }
            Command::Pin(pin) => {
                self.clock = self.clock.max(timestamped.timestamp);
                let outcome = Outcome::Pinned(self.pin(&pin));
                let [reply] = replies else { panic!("one reply to a pin") };
                let wanted = Reply {
                    outcome,
                    term: *term,
                    index: *index,
                    or_earlier: false,
                    duplicate: false,
                };
                assert_eq!(*reply, wanted, "{pin:?}");
            }
            _ => unreachable!("see `apply_reshape`, `change_log` and `holds`"),
        }
        self.ceiling = self.ceiling.max(timestamped.ceiling).max(self.clock);
        self.end_entry();
    }

    fn end_entry(&mut self) {
        for keyspace in KEYSPACES {
            let asked_ms = self.settings.get(&keyspace).map_or(60_000, |(_, history)| *history);
            let reach_ms = (self.clock >> 16).saturating_sub(asked_ms.max(5_000));
            let held = self
                .pins
                .iter()
                .filter(|(of, _, until_ms)| *of == keyspace && *until_ms > self.clock >> 16);
            let wanted = held.map(|(_, version, _)| *version).fold(reach_ms << 16, u64::min);
            let threshold = self.thresholds.entry(keyspace).or_default();
            *threshold = wanted.max(*threshold);
        }
    }

    fn pin(&mut self, pin: &Pin) -> PinOutcome {
        let (now_ms, oldest) = (self.clock >> 16, self.thresholds[&pin.keyspace]);
        if pin.version < oldest {
            return PinOutcome::Gone { oldest };
        }
        let too_far = |from_ms: u64| pin.until_ms > from_ms + 600_000;
        if pin.until_ms <= now_ms || too_far(now_ms) || too_far(pin.version >> 16) {
            return PinOutcome::OutOfRange;
        }
        self.pins.push((pin.keyspace, pin.version, pin.until_ms));
        let same = self.pins.iter().filter(|held| (held.0, held.1) == (pin.keyspace, pin.version));
        PinOutcome::Held { until_ms: same.map(|held| held.2).max().expect("just added") }
    }

    fn follow_request(
        &mut self,
        timestamp: u64,
        at: (u64, u64),
        request: &Write,
        reply: &Reply,
        before: &Raw,
    ) {
        let id = request.id;
        let now_ms = timestamp.max(self.clock) >> 16;
        let routed = request.keyspace == 1
            && (ARC.0..ARC.1).contains(&request.position)
            && (request.epoch == 0 || request.epoch == self.epoch);
        if !routed {
            let descriptor = Descriptor { shard: 1, ring: 0, arc: Some(ARC), epoch: self.epoch };
            assert_eq!(reply.outcome, Outcome::StaleRoute { descriptor: Some(descriptor) });
            return;
        }
        if let Change::DeleteRange(range) = &request.operations[0].change {
            let ahead = range.fence != NO_FENCE && range.fence >= timestamp.max(self.clock + 1);
            assert_eq!(reply.outcome == Outcome::FenceBeyondClock, ahead, "{request:?}");
            if ahead {
                return;
            }
        }
        let lowest = self.lowest.get(&id.client).copied().unwrap_or_default();
        let lowest = lowest.max(id.lowest_unanswered);
        self.lowest.insert(id.client, lowest);
        let evaluated = self.evaluated.get(&(id.client, id.sequence, id.created_ms)).cloned();
        let young = id.created_ms >= now_ms.saturating_sub(60_000);
        check_watermark(before, request, reply, now_ms);
        match &reply.outcome {
            Outcome::RetryWindowPassed => assert!(
                id.sequence < lowest || !young,
                "a recent id above its client watermark has not expired: {request:?}"
            ),
            _ if reply.duplicate => {
                let evaluated = evaluated.expect("a duplicate has an original");
                assert_eq!(
                    without_message(reply),
                    self.reply(&evaluated, request, true),
                    "differs from the first reply"
                );
            }
            _ => {
                assert!(evaluated.is_none(), "evaluated twice: {request:?} {reply:?}");
                let beyond = id.created_ms > now_ms + 500;
                assert_eq!(reply.outcome == Outcome::CreatedInFuture, beyond, "{request:?}");
                if let Outcome::Overloaded { .. } = reply.outcome {
                    assert!(self.may_be_full(now_ms), "overloaded below the limits");
                } else if !beyond {
                    let evaluated = self.evaluate(timestamp, at, request);
                    assert_eq!(without_message(reply), self.reply(&evaluated, request, false));
                    self.evaluated.insert((id.client, id.sequence, id.created_ms), evaluated);
                }
            }
        }
    }

    /// Returns whether results or client watermarks too recent to evict may have reached a limit.
    fn may_be_full(&self, now_ms: u64) -> bool {
        let since = |age_ms| {
            let ids = self.evaluated.keys();
            ids.filter(move |(_, _, birth_ms)| birth_ms + age_ms >= now_ms)
        };
        // A client watermark ages from the minute of its newest request.
        let clients: BTreeSet<_> = since(120_000).map(|id| id.0).collect();
        // The largest results of these histories take a quarter of a kilobyte.
        // One client gets half of the table.
        since(60_000).count() as u64 >= BOUNDS.results.min(BOUNDS.result_bytes / 250) / 2
            || clients.len() as u64 >= BOUNDS.watermarks
    }

    pub(crate) fn at(&self, key: &Bytes, version: u64) -> Option<Cell> {
        let cells = self.cells.get(key)?;
        let cell = cells.iter().rev().find(|cell| cell.version <= version)?;
        cell.is_live_at(version).then(|| cell.clone())
    }

    fn evaluate(
        &mut self,
        timestamp: u64,
        (term, index): (u64, u64),
        request: &Write,
    ) -> Evaluated {
        let version = timestamp.max(self.clock + 1);
        self.clock = version;
        let verdict = self.verdict(version, request);
        Evaluated { term, index, version, verdict }
    }

    fn delete_range(&mut self, version: u64, start: &Bytes, range: &DeleteRange) -> Verdict {
        let own = |key: &Bytes| {
            let position = range.hashing.map(|owned| {
                let entity = owned.rule.entity(key);
                coracle_proto::ring::position(owned.hash_seed, 1, entity).0
            });
            position.is_none_or(|position| (ARC.0..ARC.1).contains(&position))
        };
        let inside = |key: &Bytes| key >= start && (range.end.is_empty() || *key < range.end);
        let mut live: Vec<_> =
            self.cells.keys().filter(|key| inside(key) && own(key)).cloned().collect();
        live.retain(|key| self.at(key, version).is_some_and(|cell| cell.version <= range.fence));
        let limit = range.limit as usize;
        if range.atomic && live.len() > limit {
            return Verdict::RangeTooLarge(range.limit);
        }
        let next = match live.get(limit - 1).filter(|_| !range.atomic) {
            Some(last) => [last, &b"\0"[..]].concat().into(),
            None => range.end.clone(),
        };
        live.truncate(limit);
        for key in &live {
            let cells = self.cells.get_mut(key).expect("a live key");
            cells.push(Cell { version, value: None, expires_ms: None });
        }
        Verdict::RangeDeleted(live.len() as u32, next)
    }

    fn verdict(&mut self, version: u64, request: &Write) -> Verdict {
        if let Change::DeleteRange(range) = &request.operations[0].change {
            return self.delete_range(version, &request.operations[0].key, range);
        }
        let met: Vec<_> = request
            .operations
            .iter()
            .map(|operation| {
                let cell = self.at(&operation.key, version);
                let holds = match (&operation.condition, &cell) {
                    (None, _) => true,
                    (Some(Condition::IfAbsent), cell) => cell.is_none(),
                    (Some(Condition::IfPresent), cell) => cell.is_some(),
                    (Some(Condition::IfVersion(version)), Some(cell)) => cell.version == *version,
                    (Some(Condition::IfValue(value)), Some(cell)) => {
                        cell.value.as_ref() == Some(value)
                    }
                    (Some(_), None) => false,
                };
                (!holds).then_some(cell)
            })
            .collect();
        if met.iter().any(Option::is_some) {
            return Verdict::Failed(met);
        }
        let mut after = self.cells.clone();
        let mut results = Vec::new();
        for (index, Operation { key, change, .. }) in request.operations.iter().enumerate() {
            let written = match change {
                Change::Check | Change::Get => {
                    let found = self.at(key, version).filter(|_| matches!(change, Change::Get));
                    results.push((None, found));
                    continue;
                }
                Change::Append { counter, value, lifetime } => {
                    let put = Change::Put { value: value.clone(), lifetime: *lifetime };
                    append(&mut after, (key, counter), &put, version)
                }
                _ => write(&mut after, key, change, version),
            };
            match written {
                Ok(counter) => results.push((counter, None)),
                Err((Refused::Invalid, _)) => return Verdict::Invalid,
                Err((Refused::LikeCondition, key)) => {
                    let mut met = met;
                    let is_append = matches!(change, Change::Append { .. });
                    met[index] = Some(self.at(&key, version).filter(|_| !is_append));
                    return Verdict::Failed(met);
                }
            }
        }
        self.cells = after;
        Verdict::Applied(results)
    }

    fn reply(&self, evaluated: &Evaluated, request: &Write, duplicate: bool) -> Reply {
        let is_kept = |version: u64| version >= self.thresholds[&request.keyspace];
        let outcome = match &evaluated.verdict {
            Verdict::Applied(results) => {
                let results = results.iter().zip(&request.operations);
                let results = results.map(|((counter, found), operation)| OperationResult {
                    condition_failed: false,
                    current: found.clone().map(|cell| cell.shown(is_kept(evaluated.version - 1))),
                    counter: *counter,
                    expires_at: self
                        .at(&operation.key, evaluated.version)
                        .filter(|_| counter.is_some() && is_kept(evaluated.version))
                        .filter(|_| !matches!(operation.change, Change::Append { .. }))
                        .map_or(0, |cell| cell.shown(false).expires_at),
                });
                Outcome::Applied { version: evaluated.version, results: results.collect() }
            }
            Verdict::Failed(met) => {
                assert_eq!(met.len(), request.operations.len());
                let results = met.iter().zip(&request.operations).map(|(met, operation)| {
                    let compares = operation.condition.is_some()
                        || matches!(operation.change, Change::IncrementWithin { .. });
                    let has_value = compares && is_kept(evaluated.version);
                    let current = met.clone().flatten().map(|cell| cell.shown(has_value));
                    OperationResult {
                        condition_failed: met.is_some(),
                        current,
                        ..Default::default()
                    }
                });
                Outcome::ConditionFailed { results: results.collect() }
            }
            Verdict::Invalid => Outcome::Invalid { why: "" },
            Verdict::RangeDeleted(deleted, next) => Outcome::RangeDeleted {
                version: evaluated.version,
                deleted: *deleted,
                next: next.clone(),
                arc: Some(ARC),
            },
            Verdict::RangeTooLarge(limit) => Outcome::RangeTooLarge { limit: *limit },
        };
        Reply {
            outcome,
            term: evaluated.term,
            index: evaluated.index,
            or_earlier: false,
            duplicate,
        }
    }
}

/// Applies a change to a key. Returns the sum of an increment, or the refusal with its key.
fn write(
    all: &mut BTreeMap<Bytes, Vec<Cell>>,
    key: &Bytes,
    change: &Change,
    version: u64,
) -> Result<Option<i64>, (Refused, Bytes)> {
    let cells = all.entry(key.clone()).or_default();
    let live = cells.last().filter(|cell| cell.is_live_at(version));
    let (cell, counter) = changed(change, live, version).map_err(|why| (why, key.clone()))?;
    cells.retain(|cell| cell.version < version);
    cells.push(cell);
    Ok(counter)
}

/// Like [`write`], for an append.
fn append(
    all: &mut BTreeMap<Bytes, Vec<Cell>>,
    (prefix, counter): (&Bytes, &Bytes),
    put: &Change,
    version: u64,
) -> Result<Option<i64>, (Refused, Bytes)> {
    let increment = Change::IncrementKeepTtl { by: 1, lifetime: Lifetime::FOREVER };
    let number = write(all, counter, &increment, version)?.expect("an increment has a sum");
    let key = Bytes::from([&prefix[..], format!("{number:020}").as_bytes()].concat());
    let newest = all.get(&key).and_then(|cells| cells.last());
    if number < 1 || newest.is_some_and(|cell| cell.is_live_at(version)) {
        return Err((Refused::LikeCondition, key));
    }
    write(all, &key, put, version).map(|_| Some(number))
}

/// Returns the cell that a change writes over the `live` one, and the sum of an increment.
fn changed(
    change: &Change,
    live: Option<&Cell>,
    version: u64,
) -> Result<(Cell, Option<i64>), Refused> {
    let last_ms = (1 << 48) - 1;
    let fresh = |lifetime: Lifetime| match lifetime {
        Lifetime::Ttl(0) => None,
        Lifetime::Ttl(ttl_ms) => Some((version >> 16).saturating_add(ttl_ms).min(last_ms)),
        Lifetime::Until(expires_at) => Some(expires_at >> 16),
    };
    let kept = |lifetime| live.map_or(fresh(lifetime), |cell| cell.expires_ms);
    let before = live.and_then(|cell| cell.value.clone());
    let cell = |value: Option<Bytes>, expires_ms| Cell { version, value, expires_ms };
    let (by, expires_ms, bounds) = match change {
        Change::Put { value, lifetime } => {
            return Ok((cell(Some(value.clone()), fresh(*lifetime)), None));
        }
        Change::PutKeepTtl { value, lifetime } => {
            return Ok((cell(Some(value.clone()), kept(*lifetime)), None));
        }
        Change::Touch { .. } if live.is_none() => return Err(Refused::LikeCondition),
        Change::Touch { lifetime } => return Ok((cell(before, fresh(*lifetime)), None)),
        Change::Delete => return Ok((cell(None, None), None)),
        Change::Increment { by } => (*by, None, i64::MIN..=i64::MAX),
        Change::IncrementKeepTtl { by, lifetime } => (*by, kept(*lifetime), i64::MIN..=i64::MAX),
        Change::IncrementWithin { by, lifetime, min, max } => (*by, kept(*lifetime), *min..=*max),
        Change::Check | Change::Get | Change::DeleteRange(_) | Change::Append { .. } => {
            unreachable!("see the caller")
        }
        Change::CheckRange(_) | Change::Note(_) => unreachable!("the generator creates neither"),
    };
    let text = before.map_or("0".to_owned(), |value| {
        String::from_utf8(value.to_vec()).expect("the histories write text")
    });
    let sum = text.parse::<i64>().ok().and_then(|n| n.checked_add(by)).ok_or(Refused::Invalid)?;
    if !bounds.contains(&sum) {
        return Err(Refused::LikeCondition);
    }
    Ok((cell(Some(Bytes::from(sum.to_string())), expires_ms), Some(sum)))
}

/// Checks that a request below its client watermark is refused, unless this entry could have
/// evicted the watermark.
fn check_watermark(before: &Raw, request: &Write, reply: &Reply, now_ms: u64) {
    let Some(watermark) = watermark(before, request.id.client) else {
        return;
    };
    let below = request.id.sequence < watermark.lowest && watermark.newest_ms + 60_000 >= now_ms;
    assert!(
        !below || reply.outcome == Outcome::RetryWindowPassed,
        "accepted below its client watermark: {request:?}"
    );
}

/// Returns the reply without its error message.
fn without_message(reply: &Reply) -> Reply {
    match &reply.outcome {
        Outcome::Invalid { .. } => Reply { outcome: Outcome::Invalid { why: "" }, ..reply.clone() },
        _ => reply.clone(),
    }
}

pub(crate) struct Watermark {
    pub(crate) lowest: u64,
    pub(crate) newest_ms: u64,
}

pub(crate) fn number(bytes: &Bytes, at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

pub(crate) fn watermark(raw: &Raw, client: u64) -> Option<Watermark> {
    let bytes = raw.get(&Key::Watermark { client }.encode()[..])?;
    Some(Watermark { lowest: number(bytes, 1), newest_ms: number(bytes, 17) })
}

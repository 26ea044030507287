//! Decides what the calls of a queue write. Pure: the queue's leader uses it, and so do the client's
//! fake cluster and the moves that it makes itself.
//!
//! A task is a key that begins with its due time. A take moves it to the end of its lease, so the
//! task of a dead worker comes due by itself. Every move is conditional on the key's version.
//!
//! A receipt names the key and version that the take has written. An extension moves the task again,
//! and leaves a [`v1::LeaseRecord`] that leads there. So a receipt stays usable, whether or not its
//! worker learns of the extension.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;

use crate::queue_keys::{BODY_BYTES_MAX, DUE_MS_MAX, QueueKey};
use crate::reason::Fault;
use crate::v1::queue_request::Kind;
use crate::v1::{self, operation};

/// Tasks of one take, which needs two operations for each. A request for more gets this many.
pub const TAKE_TASKS_MAX: usize = 256;
/// Bytes of tasks from which a take adds no further one, so that its response stays below gRPC's
/// default limit.
pub const TAKE_BYTES_MAX: usize = 1 << 20;
/// Longest wait of one call, which leaves a take the rest of the longest deadline. A longer wait
/// ends early.
pub const WAIT_MAX: Duration = Duration::from_secs(20);
/// Lease of a request that names none.
pub const LEASE_MS_DEFAULT: u64 = 30_000;
/// Attempts of a request that names none. With the default backoff, they last for seven hours.
pub const ATTEMPTS_DEFAULT: u32 = 100;
/// Wait after the first failure, of a request that names none.
pub const BACKOFF_MIN_MS_DEFAULT: u64 = 100;
/// Longest wait between attempts, of a request that names none.
pub const BACKOFF_MAX_MS_DEFAULT: u64 = 300_000;
/// Longest wait between attempts that can be set.
pub const BACKOFF_MS_MAX: u64 = 24 * 3_600 * 1_000;
/// Bytes of a reason that a dead task keeps. The rest is cut off.
pub const REASON_BYTES_MAX: usize = 1_024;

/// The reason of a task whose last attempt has had no answer.
const LEASE_RAN_OUT: &str = "its lease ran out: the worker has died or was cut off";
/// Time after an extended lease for which its receipt works, unless the task is taken again.
const LEASE_RECORD_MS: u64 = 600_000;
/// Tasks whose leases have run out together and that get different delays. Further ones share them.
const STAGGERED_MAX: u64 = 16;
/// Longest such delay.
const STAGGER_MS_MAX: u64 = 3_600_000;
/// Time for which a producer remembers that a queue exists. Its next push then looks again.
const KNOWN_MS: u64 = 60_000;
const RECEIPT_FORMAT: u8 = 1;
const RECEIPT_BYTES: usize = 1 + 16 + 3 * 8;

/// The settings of a take, with the defaults filled in.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Terms {
    /// From 1 to [`TAKE_TASKS_MAX`].
    pub tasks_max: usize,
    /// Time for which a taken task is hidden.
    pub lease_ms: u64,
    attempts_max: u32,
    backoff_min_ms: u64,
    backoff_max_ms: u64,
}

/// A stored task that is not dead.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StoredTask {
    /// Its key, which has the next two fields.
    pub key: Bytes,
    /// When it is due.
    pub due_ms: u64,
    /// Its id.
    pub id: u128,
    /// The key's version.
    pub version: u64,
    /// The key's value.
    pub value: Bytes,
}

/// What a take does with a due task.
#[derive(Clone, Debug, PartialEq)]
pub enum Fate {
    /// The worker gets it, and this record moves to the end of the lease.
    Taken(v1::TaskRecord),
    /// These operations move it to the dead tasks, or delay it.
    Moved(Vec<v1::Operation>),
}

/// Separates tasks whose leases keep running out together.
///
/// If one task kills its worker, the others of that worker come due with it, and would share all its
/// attempts. So from the second such end, or before its last attempt, each is delayed by another
/// multiple of a gap. The gap grows with the attempts, until it is longer than the work.
///
/// For a take that has no other task, the delay counts from the end of the lease. So a worker that
/// comes long afterwards gets the task at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stagger {
    /// The tasks that were delayed in quick succession, and the time at which that ends.
    count: u64,
    until_ms: u64,
}

/// The name of one attempt at a task.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Receipt {
    /// The task's id.
    pub id: u128,
    /// The time in the key that the take has written.
    pub due_ms: u64,
    /// The version of that key.
    pub version: u64,
    /// The wait after a failure; `None` if the attempt is the last.
    pub backoff_ms: Option<u64>,
}

/// What a worker does with a task that it holds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Settlement {
    /// Hides it for this many milliseconds from now.
    Extend(u64),
    /// Deletes it.
    Finish,
    /// Makes it due after this many milliseconds, or after its backoff, or dead for this reason.
    Fail(Option<u64>, String),
    /// Makes it due after this many milliseconds, and does not count the attempt.
    Release(u64),
}

/// The queues that a producer has found lately, so that a push to one of them needs no read.
#[derive(Debug, Default)]
pub struct KnownQueues {
    since_ms: u64,
    /// Each as `KEYSPACE/NAME`.
    names: BTreeSet<String>,
}

impl KnownQueues {
    /// Returns whether the queue was found within the last minute.
    pub fn has(&mut self, keyspace: &str, queue: &str, now_ms: u64) -> bool {
        if now_ms.abs_diff(self.since_ms) >= KNOWN_MS {
            *self = KnownQueues { since_ms: now_ms, names: BTreeSet::new() };
        }
        self.names.contains(&format!("{keyspace}/{queue}"))
    }

    /// Notes that the queue exists.
    pub fn add(&mut self, keyspace: &str, queue: &str) {
        self.names.insert(format!("{keyspace}/{queue}"));
    }
}

impl Terms {
    /// Reads and checks the settings of a request.
    pub fn of(request: &v1::TakeRequest) -> Result<Terms, Fault> {
        let backoff_min_ms = or_default(request.backoff_min_ms, BACKOFF_MIN_MS_DEFAULT);
        let backoff_max_ms =
            or_default(request.backoff_max_ms, backoff_min_ms.max(BACKOFF_MAX_MS_DEFAULT));
        if backoff_min_ms > backoff_max_ms || backoff_max_ms > BACKOFF_MS_MAX {
            let message = format!(
                "the backoff runs from {backoff_min_ms} ms to {backoff_max_ms} ms: its maximum must \
                 be between its minimum and 24 h"
            );
            return Err(Fault::invalid("backoff_max_ms", message));
        }
        Ok(Terms {
            tasks_max: (request.tasks_max as usize).clamp(1, TAKE_TASKS_MAX),
            lease_ms: or_default(request.lease_ms, LEASE_MS_DEFAULT),
            attempts_max: if request.attempts_max == 0 {
                ATTEMPTS_DEFAULT
            } else {
                request.attempts_max
            },
            backoff_min_ms,
            backoff_max_ms,
        })
    }

    /// Decides what a take at `now_ms` does with a due task. A value that is no task is dead at once.
    /// `is_alone` says that the take has no other task so far.
    pub fn judge(
        &self,
        task: &StoredTask,
        now_ms: u64,
        is_alone: bool,
        stagger: &mut Stagger,
    ) -> Fate {
        let mut record = match decode(task.value.clone()) {
            Ok(record) if !self.is_used_up(record.attempts) => record,
            Ok(record) if record.taken_ms != 0 => {
                return Fate::Moved(task.bury(record, LEASE_RAN_OUT));
            }
            _ => return Fate::Moved(task.move_value(QueueKey::Dead(task.id), task.value.clone())),
        };
        let attempt = record.attempts.saturating_add(1);
        if record.taken_ms != 0 && (record.attempts > 1 || self.is_used_up(attempt)) {
            let held_ms = task.due_ms.saturating_sub(record.taken_ms);
            let delay_ms = stagger.delay_ms(held_ms, record.attempts, now_ms);
            let due_ms = after(if is_alone { task.due_ms } else { now_ms }, delay_ms);
            if due_ms > now_ms {
                return Fate::Moved(task.relocate(QueueKey::Due(due_ms, task.id), &unheld(record)));
            }
        }
        (record.attempts, record.taken_ms) = (attempt, now_ms);
        Fate::Taken(record)
    }

    /// Returns the receipt for this `attempt`, whose take has written `version` at `due_ms`.
    pub fn receipt(&self, (due_ms, id): (u64, u128), version: u64, attempt: u32) -> Receipt {
        let factor = 2_u64.saturating_pow(attempt.saturating_sub(1));
        let backoff_ms = self.backoff_min_ms.saturating_mul(factor).min(self.backoff_max_ms);
        Receipt {
            id,
            due_ms,
            version,
            backoff_ms: (!self.is_used_up(attempt)).then_some(backoff_ms),
        }
    }

    /// Returns whether no attempt is left after this many.
    pub fn is_used_up(&self, attempts: u32) -> bool {
        self.attempts_max != u32::MAX && attempts >= self.attempts_max
    }
}

impl StoredTask {
    /// Returns the operations that move the task to another key of its queue, unless it has changed.
    pub fn relocate(&self, to: QueueKey, record: &v1::TaskRecord) -> Vec<v1::Operation> {
        self.move_value(to, record.encode_to_vec().into())
    }

    fn bury(&self, record: v1::TaskRecord, reason: &str) -> Vec<v1::Operation> {
        // A dead letter may fill its value.
        let room = if record.body.len() <= BODY_BYTES_MAX { REASON_BYTES_MAX } else { 0 };
        let reason = reason[..reason.floor_char_boundary(room)].to_owned();
        self.relocate(QueueKey::Dead(self.id), &v1::TaskRecord { reason, ..unheld(record) })
    }

    fn move_value(&self, to: QueueKey, value: Bytes) -> Vec<v1::Operation> {
        let put = put(to.encode(self.queue()), value, 0);
        match put.key == self.key {
            true => vec![v1::Operation { condition: if_version(self.version), ..put }],
            false => vec![delete(self.key.clone(), if_version(self.version)), put],
        }
    }

    fn queue(&self) -> &str {
        QueueKey::parse(&self.key).expect("a stored task has a queue's key").0
    }
}

impl Stagger {
    fn delay_ms(&mut self, held_ms: u64, attempts: u32, now_ms: u64) -> u64 {
        let gap_ms = held_ms.saturating_mul(u64::from(attempts.max(2))) / 4;
        let gap_ms = gap_ms.clamp(1, STAGGER_MS_MAX / STAGGERED_MAX);
        self.count = if now_ms < self.until_ms { self.count % STAGGERED_MAX + 1 } else { 1 };
        self.until_ms = now_ms + gap_ms;
        gap_ms * self.count
    }
}

impl Receipt {
    /// Returns the bytes that a worker gets.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(RECEIPT_BYTES);
        out.put_u8(RECEIPT_FORMAT);
        out.put_u128(self.id);
        for number in [self.due_ms, self.version, self.backoff_ms.unwrap_or(u64::MAX)] {
            out.put_u64(number);
        }
        out.into()
    }

    /// Reads what [`Receipt::encode`] has returned.
    pub fn decode(mut bytes: &[u8]) -> Result<Receipt, Fault> {
        if bytes.len() != RECEIPT_BYTES || bytes.get_u8() != RECEIPT_FORMAT {
            let message = "this is no receipt: send the bytes of TakenTask.receipt unchanged";
            return Err(Fault::invalid("receipt", message));
        }
        let (id, due_ms, version) = (bytes.get_u128(), bytes.get_u64(), bytes.get_u64());
        let backoff_ms = Some(bytes.get_u64()).filter(|it| *it != u64::MAX);
        Ok(Receipt { id, due_ms, version, backoff_ms })
    }

    /// Returns the task as its worker gets it, with the end of its lease.
    pub fn to_task(&self, record: v1::TaskRecord, lease_end_ms: u64) -> v1::TakenTask {
        let (id, receipt) = (format!("{:032x}", self.id), self.encode());
        let v1::TaskRecord { body, attempts: attempt, created_ms, .. } = record;
        v1::TakenTask { id, body, attempt, created_ms, receipt, lease_end_ms }
    }

    /// Finds the task if this attempt still holds it. `get` reads a live key, always from one state.
    pub fn find<E>(
        &self,
        queue: &str,
        mut get: impl FnMut(&Bytes) -> Result<Option<v1::Entry>, E>,
    ) -> Result<Option<StoredTask>, E> {
        let id = self.id;
        let at = |due_ms, version, entry: Option<v1::Entry>, key| {
            let value = entry.filter(|entry| entry.version == version)?.value;
            Some(StoredTask { key, due_ms, id, version, value })
        };
        let key = QueueKey::Due(self.due_ms, id).encode(queue);
        if let Some(task) = at(self.due_ms, self.version, get(&key)?, key) {
            return Ok(Some(task));
        }
        let Some(lease) = get(&QueueKey::Lease(id).encode(queue))? else { return Ok(None) };
        let moved = v1::LeaseRecord::decode(lease.value).ok();
        let Some(moved) = moved.filter(|it| it.taken_version == self.version) else {
            return Ok(None);
        };
        let key = QueueKey::Due(moved.due_ms, id).encode(queue);
        Ok(at(moved.due_ms, lease.version, get(&key)?, key))
    }

    /// Returns the operations that settle `task`, which [`Receipt::find`] has returned. If the task
    /// is to be extended, the last one writes the [`v1::LeaseRecord`].
    pub fn settle(&self, task: &StoredTask, how: &Settlement, now_ms: u64) -> Vec<v1::Operation> {
        let record = || decode(task.value.clone()).unwrap_or_else(|wrapped| wrapped);
        let lease_key = || QueueKey::Lease(self.id).encode(task.queue());
        let mut operations = match (how, self.backoff_ms) {
            (&Settlement::Extend(lease_ms), _) => {
                let due_ms = after(now_ms, lease_ms);
                let mut operations = task.relocate(QueueKey::Due(due_ms, self.id), &record());
                let lease = v1::LeaseRecord { taken_version: self.version, due_ms };
                let lease = lease.encode_to_vec().into();
                operations.push(put(lease_key(), lease, lease_ms.saturating_add(LEASE_RECORD_MS)));
                return operations;
            }
            (Settlement::Finish, _) => vec![delete(task.key.clone(), if_version(task.version))],
            (Settlement::Fail(delay_ms, _), Some(backoff_ms)) => {
                let key = QueueKey::Due(after(now_ms, delay_ms.unwrap_or(backoff_ms)), self.id);
                task.relocate(key, &unheld(record()))
            }
            (Settlement::Fail(_, reason), None) => task.bury(record(), reason),
            (&Settlement::Release(delay_ms), _) => {
                let mut record = unheld(record());
                record.attempts = record.attempts.saturating_sub(1);
                task.relocate(QueueKey::Due(after(now_ms, delay_ms), self.id), &record)
            }
        };
        operations.extend((task.version != self.version).then(|| delete(lease_key(), None)));
        operations
    }

    /// Returns an operation that fails once [`Receipt::find`] has found nothing. Writing it tells a
    /// retry, which gets its stored result, from a lost lease.
    pub fn check(&self, queue: &str) -> v1::Operation {
        let key = QueueKey::Due(self.due_ms, self.id).encode(queue);
        let kind = Some(operation::Kind::Check(v1::CheckOperation {}));
        v1::Operation { key, condition: if_version(self.version), kind }
    }
}

impl v1::QueueRequest {
    /// Returns the queue's name; empty if the kind is unknown.
    pub fn queue(&self) -> &str {
        match &self.kind {
            Some(Kind::Take(v1::TakeRequest { queue, .. }))
            | Some(Kind::Extend(v1::ExtendRequest { queue, .. }))
            | Some(Kind::Finish(v1::FinishRequest { queue, .. }))
            | Some(Kind::Fail(v1::FailRequest { queue, .. }))
            | Some(Kind::Wait(v1::WaitRequest { queue, .. })) => queue,
            None => "",
        }
    }

    /// Returns the field of the request id; `None` if the call writes nothing.
    pub fn request_id_mut(&mut self) -> Option<&mut Option<v1::RequestId>> {
        match self.kind.as_mut()? {
            Kind::Take(v1::TakeRequest { request_id, .. })
            | Kind::Extend(v1::ExtendRequest { request_id, .. })
            | Kind::Finish(v1::FinishRequest { request_id, .. })
            | Kind::Fail(v1::FailRequest { request_id, .. }) => Some(request_id),
            Kind::Wait(_) => None,
        }
    }

    /// Returns the receipt and what to do with it, unless this is a take or a wait.
    pub fn settlement(&self) -> Option<(&Bytes, Settlement)> {
        Some(match self.kind.as_ref()? {
            Kind::Extend(it) => {
                (&it.receipt, Settlement::Extend(or_default(it.lease_ms, LEASE_MS_DEFAULT)))
            }
            Kind::Finish(it) => (&it.receipt, Settlement::Finish),
            Kind::Fail(it) if it.release => {
                (&it.receipt, Settlement::Release(it.delay_ms.unwrap_or(0)))
            }
            Kind::Fail(it) => (&it.receipt, Settlement::Fail(it.delay_ms, it.reason.clone())),
            Kind::Take(_) | Kind::Wait(_) => return None,
        })
    }

    /// Returns whether this is a wait, or a take that may wait.
    pub fn waits(&self) -> bool {
        matches!(self.kind, Some(Kind::Wait(_) | Kind::Take(v1::TakeRequest { wait_ms: 1.., .. })))
    }

    /// Returns whether this is a wait.
    pub fn is_wait(&self) -> bool {
        matches!(self.kind, Some(Kind::Wait(_)))
    }
}

/// Returns the due time that lies `delay_ms` after `now_ms`, as a key holds it.
pub fn after(now_ms: u64, delay_ms: u64) -> u64 {
    now_ms.saturating_add(delay_ms).min(DUE_MS_MAX)
}

/// Decodes a task. Any other value becomes the body of the error, so that it does not get lost.
pub fn decode(value: Bytes) -> Result<v1::TaskRecord, v1::TaskRecord> {
    let wrapped = v1::TaskRecord { body: value.clone(), ..Default::default() };
    v1::TaskRecord::decode(value).ok().ok_or(wrapped)
}

/// Returns the value of a task that nobody has taken.
pub fn new_record(body: Bytes, created_ms: u64) -> Bytes {
    v1::TaskRecord { body, created_ms, ..Default::default() }.encode_to_vec().into()
}

/// Returns the id of the task that the push with this request id adds, so that a retry returns it
/// too. The ids of one client id rise, which orders its pushes within a millisecond.
pub fn pushed_id(id: &v1::RequestId) -> u128 {
    let hash = xxhash_rust::xxh3::xxh3_64_with_seed(&id.client.to_be_bytes(), id.birth);
    u128::from(id.sequence) << 64 | u128::from(hash)
}

fn unheld(record: v1::TaskRecord) -> v1::TaskRecord {
    v1::TaskRecord { taken_ms: 0, ..record }
}

fn or_default(number: u64, default: u64) -> u64 {
    if number == 0 { default } else { number }
}

fn if_version(version: u64) -> Option<v1::Condition> {
    Some(v1::Condition { kind: Some(v1::condition::Kind::IfVersion(version)) })
}

fn put(key: Bytes, value: Bytes, ttl_ms: u64) -> v1::Operation {
    let put = v1::PutOperation { value, ttl_ms, expires_at_ms: 0 };
    v1::Operation { key, condition: None, kind: Some(operation::Kind::Put(put)) }
}

fn delete(key: Bytes, condition: Option<v1::Condition>) -> v1::Operation {
    v1::Operation { key, condition, kind: Some(operation::Kind::Delete(v1::DeleteOperation {})) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue_keys::parse_due;

    fn expired(attempts: u32, taken_ms: u64) -> StoredTask {
        let value = v1::TaskRecord { attempts, taken_ms, ..Default::default() }.encode_to_vec();
        let key = QueueKey::Due(5_000, 7).encode("q");
        StoredTask { key, due_ms: 5_000, id: 7, version: 1, value: value.into() }
    }

    /// Returns the delay of a task that is found at 5 s; 0 if it is taken, and `None` if it is dead.
    fn delay_ms(attempts_max: u32, task: &StoredTask, stagger: &mut Stagger) -> Option<u64> {
        let terms = Terms::of(&v1::TakeRequest { attempts_max, ..Default::default() }).unwrap();
        match terms.judge(task, 5_000, true, stagger) {
            Fate::Taken(_) => Some(0),
            Fate::Moved(operations) => Some(parse_due(&operations[1].key)?.0 - 5_000),
        }
    }

    #[test]
    fn tasks_whose_leases_keep_running_out_get_different_delays() {
        let stagger = &mut Stagger::default();
        assert_eq!(delay_ms(10, &expired(1, 1_000), stagger), Some(0), "the first crash");
        assert_eq!(delay_ms(10, &expired(5, 0), stagger), Some(0), "a failure");
        assert_eq!(delay_ms(10, &expired(10, 1_000), stagger), None);
        let delays = [(); 17].map(|()| delay_ms(10, &expired(2, 1_000), stagger).unwrap());
        assert_eq!((&delays[..2], &delays[15..]), (&[2_000, 4_000][..], &[32_000, 2_000][..]));
        let first =
            |most, attempts| delay_ms(most, &expired(attempts, 1_000), &mut Stagger::default());
        assert_eq!([first(10, 8), first(2, 1)], [Some(8_000), Some(2_000)]);
    }

    #[test]
    fn an_overdue_task_is_delayed_only_beside_another() {
        let terms = Terms::of(&v1::TakeRequest { attempts_max: 2, ..Default::default() }).unwrap();
        let due_ms = |now_ms, is_alone| match terms.judge(
            &expired(1, 1_000),
            now_ms,
            is_alone,
            &mut Stagger::default(),
        ) {
            Fate::Taken(_) => None,
            Fate::Moved(operations) => Some(parse_due(&operations[1].key).unwrap().0),
        };
        let found = [due_ms(6_000, true), due_ms(7_000, true), due_ms(7_000, false)];
        assert_eq!(found, [Some(7_000), None, Some(9_000)]);
    }

    #[test]
    fn a_release_restores_the_attempt_and_a_dead_task_keeps_its_reason() {
        let terms = Terms::of(&v1::TakeRequest { attempts_max: 1, ..Default::default() }).unwrap();
        let (task, receipt) = (expired(1, 1_000), terms.receipt((5_000, 7), 1, 1));
        let stored = |mut operations: Vec<v1::Operation>| {
            let v1::Operation { key, kind, .. } = operations.remove(1);
            let Some(operation::Kind::Put(put)) = kind else { panic!("{kind:?}") };
            let record = decode(put.value).unwrap();
            (parse_due(&key).map(|it| it.0), record.attempts, record.reason)
        };
        let settled = |how| stored(receipt.settle(&task, &how, 2_000));
        assert_eq!(settled(Settlement::Release(30)), (Some(2_030), 0, String::new()));
        assert_eq!(settled(Settlement::Fail(None, "€".repeat(999))), (None, 1, "€".repeat(341)));
        let Fate::Moved(buried) = terms.judge(&task, 5_000, true, &mut Stagger::default()) else {
            panic!("the task has no attempt left");
        };
        assert_eq!(stored(buried), (None, 1, LEASE_RAN_OUT.to_owned()));
    }

    #[test]
    fn a_receipt_has_the_backoff_of_its_attempt_and_survives_its_encoding() {
        let terms = Terms::of(&v1::TakeRequest::default()).unwrap();
        let receipts = Vec::from_iter((1..=100).map(|attempt| terms.receipt((1, 2), 3, attempt)));
        assert_eq!(receipts.iter().filter_map(|it| it.backoff_ms).sum::<u64>(), 26_509_500);
        assert_eq!(receipts[99].backoff_ms, None);
        for receipt in receipts {
            assert_eq!(Receipt::decode(&receipt.encode()), Ok(receipt));
            assert!(Receipt::decode(&receipt.encode()[1..]).is_err());
        }
    }
}

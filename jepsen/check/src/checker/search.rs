//! Checks linearizability by searching for an order of a key's operations that explains every
//! response and respects real time. Ignores the order that the servers report. `shrink` minimizes
//! counterexamples.
//!
//! The search makes one pass over a key's history. A *configuration* is one possible state: which
//! pending operations have taken effect, and the key's value. When an operation completes, every
//! configuration must apply it, after other pending operations if necessary; configurations that
//! cannot are dropped. If none remains, the history is not linearizable at that operation. There is
//! no backtracking, so memory depends on concurrency, not on the history's length.
//!
//! Operations with unknown outcome stay pending forever, which makes the search expensive. An
//! unknown write whose value was never read is omitted: no response depends on it. One that was
//! read took effect before the first response that shows it. Unknown deletes leave no value and are
//! interchangeable, so a configuration only counts how many it used; fewer is never worse.
//!
//! Versions serve only as names: a condition on a version is a condition on the value read or
//! written at it. Weaker reads (session, bounded, at a version) are left to the witness checker.
//!
//! A search that exceeds its limits fails the check. A million operations take about 16 s; `cargo
//! test -p coracle-jepsen --test it -- --nocapture search` prints the rate.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use super::Violation;
use crate::history::{Action, History, Operation, Outcome, Response};

const LINEARIZABLE: &str = "some order of the operations explains every response";
const DECIDED: &str = "the search completes";

/// Maximum number of configurations per key. Beyond it the result is undecided, which fails the
/// check.
const CONFIGURATIONS_MAX: usize = 1 << 18;
/// Maximum number of concurrent operations on one key. Beyond it the result is undecided.
const PENDING_MAX: usize = 64;

/// A key's value as a number; 0 means absent.
type Value = u32;
const ABSENT: Value = 0;
/// Placeholder for the unknown value at a version that no response reported. No key holds it.
const UNREPORTED: Value = Value::MAX;

/// The effect of an operation on the value, according to its response.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Transition {
    /// Observed this value and left it unchanged.
    Read(Value),
    /// Set this value.
    Write(Value),
    /// Replaced the value `.0` with `.1`.
    Cas(Value, Value),
}

impl Transition {
    fn apply(self, value: Value) -> Option<Value> {
        match self {
            Transition::Read(seen) => (value == seen).then_some(value),
            Transition::Write(new) => Some(new),
            Transition::Cas(old, new) => (value == old).then_some(new),
        }
    }
}

/// An operation, prepared for the search.
#[derive(Clone, Copy, Debug)]
struct SearchOp {
    call: u64,
    begin: usize,
    /// The event index by which the operation has taken effect.
    end: usize,
    transition: Transition,
}

/// A key for which the search found no linearization.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Unexplained {
    /// The key.
    pub key: String,
    /// The operation whose response cannot be linearized; `None` if the search gave up.
    pub call: Option<u64>,
}

impl fmt::Display for Unexplained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Violation::from(self.clone()).fmt(f)
    }
}

impl From<Unexplained> for Violation {
    fn from(found: Unexplained) -> Violation {
        let (rule, why) = match found.call {
            Some(call) => (LINEARIZABLE, format!("no order explains the response of call {call}")),
            None => (DECIDED, "too many concurrent operations on the key".to_owned()),
        };
        let calls = found.call.into_iter().collect();
        Violation { rule, key: found.key, why, calls }
    }
}

/// Returns the keys without a linearization, sorted.
pub fn check(history: &History) -> Vec<Unexplained> {
    let mut keys: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    for operation in history.operations() {
        keys.entry(operation.key.clone()).or_default().push(operation);
    }
    keys.into_iter().filter_map(|(key, operations)| check_key(key, &operations)).collect()
}

/// Checks the operations of one key, which must be sorted by start.
pub fn check_key(key: String, operations: &[Operation]) -> Option<Unexplained> {
    let (ops, unknown_deletes) = prepare(operations);
    let call = match search(&ops, &unknown_deletes) {
        Ok(()) => return None,
        Err(call) => call,
    };
    Some(Unexplained { key, call })
}

/// Numbers for the values, and the value at each version.
#[derive(Default)]
struct ValueIds<'a> {
    values: HashMap<&'a str, Value>,
    versions: HashMap<u64, Value>,
}

impl<'a> ValueIds<'a> {
    fn of(operations: &'a [Operation]) -> ValueIds<'a> {
        let mut ids = ValueIds::default();
        for operation in operations {
            let written = operation.action.value();
            let written = written.map(|value| ids.intern(value));
            match &operation.outcome {
                Outcome::Ok(Response::Written { version, .. }) => {
                    ids.versions.extend(written.map(|value| (*version, value)));
                }
                Outcome::Ok(Response::Read { seen, .. } | Response::Mismatch { seen, .. }) => {
                    if let Some(seen) = seen {
                        let value = ids.intern(&seen.value);
                        ids.versions.insert(seen.version, value);
                    }
                }
                Outcome::Fail | Outcome::Unknown => {}
            }
        }
        ids
    }

    fn intern(&mut self, value: &'a str) -> Value {
        let next = self.values.len() as Value + 1;
        *self.values.entry(value).or_insert(next)
    }

    fn id_of(&self, value: &str) -> Value {
        self.values.get(value).copied().expect("every value of the key has a number")
    }

    /// Returns the value that a conditional write expects.
    fn expected(&self, action: &Action) -> Option<Value> {
        match action {
            Action::PutIfAbsent { .. } => Some(ABSENT),
            Action::PutIfVersion { version, .. } => {
                Some(self.versions.get(version).copied().unwrap_or(UNREPORTED))
            }
            _ => None,
        }
    }

    /// Returns an operation's effect if it happened; `None` for operations that this checker
    /// ignores.
    fn transition(&self, operation: &Operation) -> Option<Transition> {
        let action = &operation.action;
        let seen = |response: &Response| match response {
            Response::Read { seen, .. } | Response::Mismatch { seen, .. } => {
                seen.as_ref().map_or(ABSENT, |seen| self.id_of(&seen.value))
            }
            Response::Written { .. } => ABSENT,
        };
        match (&operation.outcome, action) {
            (_, Action::SessionGet | Action::BoundedGet { .. } | Action::GetAt { .. })
            | (Outcome::Fail, _)
            | (Outcome::Unknown, Action::Get | Action::ReplicaGet) => None,
            (Outcome::Ok(response @ Response::Mismatch { .. }), _) => {
                // The condition failed against the returned value, so that value cannot be the
                // expected one.
                match (seen(response), self.expected(action)) {
                    (seen, Some(expected)) if seen == expected => {
                        Some(Transition::Read(UNREPORTED))
                    }
                    (seen, _) => Some(Transition::Read(seen)),
                }
            }
            (Outcome::Ok(response), Action::Get | Action::ReplicaGet) => {
                Some(Transition::Read(seen(response)))
            }
            (_, Action::Delete | Action::DeleteRange) => Some(Transition::Write(ABSENT)),
            (_, action) => {
                let new = self.id_of(action.value()?);
                Some(match self.expected(action) {
                    Some(UNREPORTED) | None => Transition::Write(new),
                    Some(expected) => Transition::Cas(expected, new),
                })
            }
        }
    }
}

/// Returns the operations to search, without those that need not have happened, and the starts of
/// the deletes with unknown outcome.
fn prepare(operations: &[Operation]) -> (Vec<SearchOp>, Vec<usize>) {
    let ids = ValueIds::of(operations);
    // For each value, the first response that revealed it.
    let mut revealed_at: HashMap<Value, usize> = HashMap::new();
    for operation in operations {
        if let Outcome::Ok(_) = operation.outcome
            && let Some(Transition::Read(value) | Transition::Cas(value, _)) =
                ids.transition(operation)
        {
            let first = revealed_at.entry(value).or_insert(operation.end);
            *first = (*first).min(operation.end);
        }
    }
    // An unknown compare-and-set reveals the replaced value when its own value is revealed.
    loop {
        let mut changed = false;
        for operation in operations.iter().filter(|op| op.outcome == Outcome::Unknown) {
            if let Some(Transition::Cas(old, new)) = ids.transition(operation)
                && let Some(&end) = revealed_at.get(&new)
                && revealed_at.get(&old).is_none_or(|best| *best > end)
            {
                revealed_at.insert(old, end);
                changed = true;
            }
        }
        if !changed {
            break;
        }
    }
    let (mut ops, mut unknown_deletes) = (Vec::new(), Vec::new());
    for operation in operations {
        let Some(transition) = ids.transition(operation) else { continue };
        let mut end = operation.end;
        if operation.outcome == Outcome::Unknown {
            end = match transition {
                Transition::Write(ABSENT) => {
                    unknown_deletes.push(operation.begin);
                    continue;
                }
                Transition::Write(new) | Transition::Cas(_, new) => match revealed_at.get(&new) {
                    // The write takes effect before the response that shows it. It cannot explain a
                    // response that precedes its start.
                    Some(end) => (*end).max(operation.begin),
                    None => continue,
                },
                Transition::Read(_) => continue,
            };
        }
        ops.push(SearchOp { call: operation.call, begin: operation.begin, end, transition });
    }
    (ops, unknown_deletes)
}

/// One possible state: the set of pending operations that took effect, and the key's value.
type Configuration = (u64, Value);

/// The configurations, each with the minimum number of unknown deletes that it needs.
type Configurations = HashMap<Configuration, usize>;

/// Runs the search. `Err` holds the operation that leaves no configuration, or `None` if the search
/// gave up.
fn search(ops: &[SearchOp], unknown_deletes: &[usize]) -> Result<(), Option<u64>> {
    // At the same index, starts sort before ends.
    let mut events: BTreeSet<(usize, bool, usize)> = BTreeSet::new();
    for (at, op) in ops.iter().enumerate() {
        events.insert((op.begin, false, at));
        if op.end < usize::MAX {
            events.insert((op.end, true, at));
        }
    }
    let mut pending: [Option<usize>; PENDING_MAX] = [None; PENDING_MAX];
    let mut configs = Configurations::from([((0, ABSENT), 0)]);
    for (event_index, is_end, at) in events {
        let slot = |wanted| pending.iter().position(|occupant| *occupant == wanted);
        if !is_end {
            let free = slot(None).ok_or(None)?;
            pending[free] = Some(at);
            continue;
        }
        let slot = slot(Some(at)).expect("a completing operation is pending");
        let deletes = unknown_deletes.partition_point(|begin| *begin < event_index);
        configs = complete(configs, slot, ops, &pending, deletes)?;
        if configs.is_empty() {
            return Err(Some(ops[at].call));
        }
        pending[slot] = None;
    }
    Ok(())
}

/// Returns the configurations in which the operation in `slot` took effect.
fn complete(
    configs: Configurations,
    slot: usize,
    ops: &[SearchOp],
    pending: &[Option<usize>; PENDING_MAX],
    deletes: usize,
) -> Result<Configurations, Option<u64>> {
    let slot_bit = 1_u64 << slot;
    let (mut completed, mut visited) = (Configurations::new(), Configurations::new());
    let mut stack: Vec<(Configuration, usize)> = configs.into_iter().collect();
    while let Some((configuration, used)) = stack.pop() {
        if visited.get(&configuration).is_some_and(|best| *best <= used) {
            continue;
        }
        visited.insert(configuration, used);
        if visited.len() > CONFIGURATIONS_MAX {
            return Err(None);
        }
        let (applied, value) = configuration;
        if applied & slot_bit != 0 {
            let best = completed.entry((applied & !slot_bit, value)).or_insert(used);
            *best = (*best).min(used);
            continue;
        }
        for (bit, at) in pending.iter().enumerate() {
            let Some(at) = at.filter(|_| applied & (1 << bit) == 0) else { continue };
            if let Some(value) = ops[at].transition.apply(value) {
                stack.push(((applied | 1 << bit, value), used));
            }
        }
        if used < deletes && value != ABSENT {
            stack.push(((applied, ABSENT), used + 1));
        }
    }
    Ok(completed)
}

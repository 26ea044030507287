//! Records a workload's operations as a list of events that can be stored one per line. `workload`
//! produces histories and `checker` checks them.
//!
//! The list is in real-time order: an operation that completed before another started precedes it,
//! even within one microsecond.

pub mod calls;
pub mod model;
mod file;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The type of an event.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The operation started.
    Invoke,
    /// The operation succeeded.
    Ok,
    /// The operation definitely did not happen.
    Fail,
    /// The outcome is unknown; the operation may still take effect.
    Info,
}

/// The request of an operation.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Action {
    /// Reads the key, linearizably.
    Get,
    /// Reads the key, linearizably, from any replica.
    ReplicaGet,
    /// Reads the key with session consistency.
    SessionGet,
    /// Reads the key with bounded staleness.
    BoundedGet {
        /// The staleness bound.
        ms: u64,
    },
    /// Reads the key as it was at a version.
    GetAt {
        /// The version.
        #[serde(deserialize_with = "file::version")]
        version: u64,
    },
    /// Writes a value that no other operation writes.
    Put {
        /// The value.
        value: String,
    },
    /// Writes a unique value if the key is absent.
    PutIfAbsent {
        /// The value.
        value: String,
    },
    /// Writes a unique value if the key has the given version.
    PutIfVersion {
        /// The value.
        value: String,
        /// The version expected.
        #[serde(deserialize_with = "file::version")]
        version: u64,
    },
    /// Deletes the key, even if it is absent.
    Delete,
    /// Deletes the key with an atomic delete-range that covers only this key.
    DeleteRange,
}

impl Action {
    /// Returns whether the action deletes the key.
    pub fn is_delete(&self) -> bool {
        matches!(self, Action::Delete | Action::DeleteRange)
    }

    /// Returns the value written; `None` for deletes and reads.
    pub fn value(&self) -> Option<&str> {
        match self {
            Action::Put { value }
            | Action::PutIfAbsent { value }
            | Action::PutIfVersion { value, .. } => Some(value),
            Action::Get
            | Action::ReplicaGet
            | Action::SessionGet
            | Action::BoundedGet { .. }
            | Action::GetAt { .. }
            | Action::Delete
            | Action::DeleteRange => None,
        }
    }
}

/// A response's position in its shard's log; the default if the client cannot see it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Position {
    /// The shard.
    pub shard: u64,
    /// The term of the entry.
    pub term: u64,
    /// The index of a write's entry, or the applied index of a read.
    pub index: u64,
    /// Whether the write is in an earlier entry: a retry got a result from before a split or merge,
    /// whose position the shard no longer knows.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub or_earlier: bool,
}

/// An observed value.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct SeenValue {
    /// The value.
    pub value: String,
    /// The value's version.
    #[serde(deserialize_with = "file::version")]
    pub version: u64,
}

/// The response to an operation.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
// A misspelt `seen` would otherwise mean an absent key.
#[serde(tag = "answer", rename_all = "snake_case", deny_unknown_fields)]
pub enum Response {
    /// A read succeeded.
    Read {
        /// The value; `None` if the key was absent.
        seen: Option<SeenValue>,
        /// The applied position that served the read.
        #[serde(default)]
        at: Position,
        /// The maximum staleness, if reported.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        age_ms: Option<u64>,
    },
    /// A write was applied.
    Written {
        /// The write's version.
        #[serde(deserialize_with = "file::version")]
        version: u64,
        /// The write's entry.
        #[serde(default)]
        at: Position,
    },
    /// A condition did not hold: nothing was written.
    Mismatch {
        /// The current value.
        seen: Option<SeenValue>,
        /// The entry in which the condition was evaluated.
        #[serde(default)]
        at: Position,
    },
}

/// One line of a history.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Time since the start of the run.
    #[serde(default)]
    pub time_us: u64,
    /// The client's number.
    pub client: u32,
    /// The operation's number, shared by its start and end events.
    pub call: u64,
    /// The event type.
    pub kind: EventKind,
    /// The key.
    pub key: String,
    /// The request.
    pub action: Action,
    /// The response; set with [`EventKind::Ok`].
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub answer: Option<Response>,
    /// The error; set with [`EventKind::Fail`] and [`EventKind::Info`].
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub error: Option<String>,
}

/// How an operation ended.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// Succeeded.
    Ok(Response),
    /// Definitely did not happen.
    Fail,
    /// Unknown, or still pending.
    Unknown,
}

/// An operation, combined from its start and end events.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Operation {
    /// The operation's number.
    pub call: u64,
    /// The client's number.
    pub client: u32,
    /// The key.
    pub key: String,
    /// The request.
    pub action: Action,
    /// Index of the start event.
    pub begin: usize,
    /// Index of the end event; `usize::MAX` for an unknown outcome, because the operation may still
    /// take effect.
    pub end: usize,
    /// Start time.
    pub begin_us: u64,
    /// End time; `u64::MAX` unless the operation succeeded.
    pub end_us: u64,
    /// The outcome.
    pub outcome: Outcome,
}

/// The events of a run, in order.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct History {
    /// The events.
    pub events: Vec<Event>,
}

impl History {
    /// Returns all operations, sorted by start.
    pub fn operations(&self) -> Vec<Operation> {
        let mut operations: Vec<Operation> = Vec::new();
        let mut indexes: BTreeMap<u64, usize> = BTreeMap::new();
        for (at, event) in self.events.iter().enumerate() {
            if event.kind == EventKind::Invoke {
                let before = indexes.insert(event.call, operations.len());
                assert!(before.is_none(), "call {} begins once", event.call);
                operations.push(Operation {
                    call: event.call,
                    client: event.client,
                    key: event.key.clone(),
                    action: event.action.clone(),
                    begin: at,
                    end: usize::MAX,
                    begin_us: event.time_us,
                    end_us: u64::MAX,
                    outcome: Outcome::Unknown,
                });
                continue;
            }
            let index = indexes.get(&event.call);
            let index =
                *index.unwrap_or_else(|| panic!("call {} ends, but never began", event.call));
            let operation = &mut operations[index];
            (operation.end, operation.outcome) = match (event.kind, &event.answer) {
                (EventKind::Ok, Some(answer)) => {
                    operation.end_us = event.time_us;
                    (at, Outcome::Ok(answer.clone()))
                }
                (EventKind::Fail, _) => (at, Outcome::Fail),
                _ => (usize::MAX, Outcome::Unknown),
            };
        }
        operations
    }

    /// Writes one JSON object per line.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        for event in &self.events {
            serde_json::to_writer(&mut *out, event)?;
            out.write_all(b"\n")?;
        }
        Ok(())
    }
}

/// A recorder for a running history. Clones append to the same history.
#[derive(Clone, Default)]
pub struct Recorder(Arc<Mutex<History>>);

impl Recorder {
    /// Records the start of an operation and returns its number.
    pub fn invoke(&self, time_us: u64, client: u32, key: &str, action: &Action) -> u64 {
        let mut history = self.0.lock();
        let call = history.events.len() as u64;
        history.events.push(Event {
            time_us,
            client,
            call,
            kind: EventKind::Invoke,
            key: key.to_owned(),
            action: action.clone(),
            answer: None,
            error: None,
        });
        call
    }

    /// Records a success.
    pub fn ok(&self, time_us: u64, call: u64, answer: Response) {
        self.end(time_us, call, EventKind::Ok, Some(answer), None);
    }

    /// Records a failure; `may_have_happened` makes the outcome unknown.
    pub fn failed(&self, time_us: u64, call: u64, may_have_happened: bool, error: String) {
        let kind = if may_have_happened { EventKind::Info } else { EventKind::Fail };
        self.end(time_us, call, kind, None, Some(error));
    }

    fn end(
        &self,
        time_us: u64,
        call: u64,
        kind: EventKind,
        answer: Option<Response>,
        error: Option<String>,
    ) {
        let mut history = self.0.lock();
        let invocation = history.events[call as usize].clone();
        history.events.push(Event { time_us, kind, answer, error, ..invocation });
    }

    /// Returns the number of events of one kind.
    pub fn count(&self, kind: EventKind) -> u64 {
        self.0.lock().events.iter().filter(|event| event.kind == kind).count() as u64
    }

    /// Returns the newest event.
    pub fn last(&self) -> Option<Event> {
        self.0.lock().events.last().cloned()
    }

    /// Returns the history recorded so far.
    pub fn history(&self) -> History {
        self.0.lock().clone()
    }
}

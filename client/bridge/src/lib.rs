//! Runs the Rust client on a thread of its own for the Python and Node.js modules. It knows neither
//! language.
//!
//! A caller submits a numbered [`Call`] and a [`Mailbox`] to a [`Handle`]. The [`Engine`]'s thread
//! puts the [`Answer`] or [`Failure`] there and wakes the mailbox's owner.
//!
//! A false condition is an answer and no failure, because callers expect it and need the current
//! entry. An error would break a correct program only once it meets a rival.
//!
//! Not here: event loops, and the conversion of values. They belong to the two modules.

mod process;
mod failure;
pub mod options;
mod range;
mod query;
mod named;
mod call;
mod trace;
mod answer;
mod settings;
mod mailbox;
mod deadline;
mod batch;
mod kept_lock;
mod kept_transaction;
mod pending;
mod log;
mod engine;
mod resume;
mod locks;
mod transaction;
mod feed;
mod operations;
mod execute;
mod worker;
mod handle;
mod memory;

pub use answer::{Answer, Grant, Reply, WriteResult};
pub use call::{
    Acquire, Action, Call, Condition, DeleteMode, DeleteRange, Kind, Operation, ReadOptions, Scan,
    Step,
};
pub use coracle_client::testing::Counts;
pub use coracle_client::{
    BatchOutcome, Consistency, DeleteProgress, Entry, ErrorKind, FieldValue, KeyValue, NodeId,
    OperationOutcome, Outcome, Page, Read, Served, ShardId, Stats, Version, WhenFull,
};
pub use coracle_proto::key_parts;
pub use coracle_proto::trace_context::TraceContext;
pub use engine::Engine;
pub use failure::{Details, Failure};
pub use handle::Handle;
pub use mailbox::Mailbox;
pub use memory::MemoryCluster;
pub use named::{ARGUMENTS, Named, Type, Value};
pub use pending::PENDING_MAX;
pub use query::Query;
pub use range::Range;
pub use settings::{Secret, Settings};

//! Serves clients and operators over gRPC and HTTP.
//!
//! `listener` accepts client connections, and [`authenticate`] identifies each call's sender. Reads
//! and writes arrive at [`kv`], which passes a unary call directly to the data plane's [`Door`]. For
//! a pipeline stream, `pipeline` queues the operations and passes them on. [`coracle_server_request`]
//! describes the rest of the path. [`request_bytes`] and [`response_bytes`] count the messages that
//! are still arriving or not yet sent.
//!
//! [`feed`] serves watches and snapshots, [`queue`] the workers of queues, and [`cluster`] the shard
//! map and keyspaces. `admin`, `access`, `backup`, `diagnosis` and `recovery` serve operators, and
//! [`health`] and [`http`] serve probes and metrics.
//!
//! [`Door`]: coracle_server_request::entry::Door

pub mod http;
mod arrivals;
mod close_signal;
pub mod handler;
pub(crate) mod listener;
pub mod cluster_check;
pub mod authenticate;
pub mod request_bytes;
mod stream_messages;
pub mod response_bytes;
mod kv_metrics;
pub(crate) mod excess;
mod pipeline;
mod rings;
pub mod kv;
pub mod feed;
pub mod queue;
pub mod cluster;
pub(crate) mod admin;
pub(crate) mod access;
pub(crate) mod load;
pub(crate) mod import;
pub(crate) mod backup;
pub(crate) mod standby;
pub(crate) mod diagnosis;
pub(crate) mod recovery;
pub mod health;

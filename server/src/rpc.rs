//! Serves clients and operators over gRPC and HTTP.
//!
//! `listener` accepts client connections. Reads and writes arrive at [`kv`], which passes a unary
//! call directly to [`Router::admit_and_execute`]. For a pipeline stream, `pipeline` queues the
//! operations and passes them on. [`crate::request`] describes the rest of the path.
//!
//! [`cluster`] serves the shard map and keyspaces, `admin` serves operators, and [`health`] and
//! [`http`] serve probes and metrics.
//!
//! [`Router::admit_and_execute`]: crate::request::router::Router::admit_and_execute

pub mod http;
mod close_signal;
pub(crate) mod listener;
pub mod cluster_check;
pub mod response_bytes;
mod kv_metrics;
mod pipeline;
pub mod kv;
pub mod cluster;
pub(crate) mod admin;
pub mod health;

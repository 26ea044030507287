//! Tests the data plane of two nodes, without gRPC. `server` tests it through its services.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(clippy::disallowed_methods, reason = "tests run outside the env")]

mod feed_changes;
mod feed_retention;
mod feed_watch;
mod mutants;
mod service_append;
mod service_closed;
mod service_commit;
mod service_counters;
mod service_delete;
mod service_forward;
#[allow(dead_code, reason = "the tests of `server` use the rest")]
mod service_harness;
mod service_index;
mod service_locked_reads;
mod service_queue;
mod service_rings;
mod service_rounds;
mod service_router;
mod service_runs;
mod service_scan;
mod service_scan_holds;
mod service_scan_readers;
mod service_short_scans;
mod service_split;

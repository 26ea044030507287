//! Collects the server's integration tests. Each module's prefix names the part of `src` that it
//! tests; `generated` compares generated files with the checked-in copies.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(clippy::disallowed_methods, reason = "tests run outside the env")]

mod backup_harness;
mod backup_upload;
mod config_load;
mod config_display;
mod feed_changes;
mod feed_retention;
mod feed_watch;
mod generated;
mod http;
mod identity_copies;
mod identity_moved;
mod identity_open;
mod identity_peers;
mod identity_release;
mod jwt_fetch;
mod jwt_harness;
mod jwt_verify;
mod metrics;
mod node_diagnosis;
mod node_auto_init;
mod node_lifecycle;
mod node_pods;
mod node_releases;
mod node_starts;
mod node_upgrade;
mod service_access;
mod service_closed;
mod service_counters;
mod service_delete;
mod service_forward;
mod service_kv;
mod service_harness;
mod service_outcomes;
mod service_pipeline;
mod service_router;
mod service_scan;
mod service_scan_readers;
mod service_split;
mod tls_credentials;
mod tls_harness;
mod tls_peers;
mod tls_ports;
mod transport_cluster;
mod transport_handshake;
mod transport_lanes;
mod transport_net;
mod transport_harness;
mod transport_real;

//! Collects the server's integration tests. Each module's prefix names the part of `src` that it
//! tests.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(clippy::disallowed_methods, reason = "tests run outside the env")]

mod backup_harness;
mod backup_upload;
mod hooked_fs;
mod http;
mod identity_copies;
mod identity_moved;
mod identity_open;
mod identity_release;
mod node_diagnosis;
mod node_auto_init;
mod node_indexes;
mod node_joining;
mod node_lifecycle;
mod node_pods;
mod node_recovery;
mod node_releases;
mod node_rings;
mod node_starts;
mod node_traces;
mod node_upgrade;
mod service_access;
#[allow(dead_code, reason = "the tests of `request` use the rest")]
#[path = "../../request/tests/it/service_harness.rs"]
mod service_harness;
mod service_kv;
mod service_load;
mod service_outcomes;
mod service_pipeline;
mod tls_credentials;
mod tls_harness;
mod tls_peers;
mod tls_ports;
mod transport_cluster;
mod transport_handshake;
mod transport_lanes;
mod transport_net;
mod transport_outages;
mod transport_harness;
mod transport_real;
mod transport_slow;

//! Lists the client's integration tests, which run against the fake cluster on a paused clock.

mod calls;
mod another_cluster;
mod conformance;
mod counters;
mod deletes;
mod exactly_once;
mod examples;
mod faults;
mod marks;
mod nearest;
mod operations;
mod admin;
mod queues;
mod subscriptions;
mod scans;
mod sick_node;
mod randomness;
mod refusals;
mod renewal;
mod restores;
mod watches;
mod snapshots;
mod near_cache;
mod tls;
mod harness;
mod tls_front;

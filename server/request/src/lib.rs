//! Serves reads and writes: the data plane. It never imports the control plane.
//!
//! A put or a get arrives from the server's `rpc` with its [`context::RequestContext`] and passes these
//! files in order:
//!
//! 1. `authorize` checks the caller's grants and limits.
//! 2. [`router`] admits it, gives a write a request id if it has none, and runs the retry loop.
//! 3. `shard_request` validates it and finds its shard, which yields a `ShardRequest`.
//! 4. `local` serves that on this node's replica; a write leaves the crate there, through
//!    `Group::write`. If `target` chooses another node, `forward` sends it to that node's router.
//! 5. `read` reads a get's key from the group, at the required consistency.
//! 6. `response` converts the result.
//!
//! Pipelined gets and puts for a shard that this node leads enter through `get_batch` and
//! `put_batch` instead. On a follower, `forward_gets` sends plain gets to the leader.
//! [`scan`], [`delete_range`] and [`import`] span shards, and send each part through the router.
//! `scan_holds` keeps the versions of long scans readable, and `holders` names the readers whose
//! old versions may make a write fail.
//! `commit` serves batches over several entities, and `conflict` counts what fails because of a
//! rival.
//! `closed` explains how requests are kept out of a closed keyspace. [`feed`] streams changes.
//! [`queue`] hands out tasks. `rings` keeps the requests and tasks of different rings apart.

pub mod call;
pub mod admission;
pub mod route;
pub mod get;
pub mod write;
pub mod holds;
pub mod scan;
pub mod delete_range;
mod commit;
pub mod queue;
pub mod import;
pub mod feed;
pub mod entry;

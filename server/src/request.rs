//! OVERVIEW

pub mod admission;
pub mod error;
pub mod router;
pub(crate) mod fix_version;
pub mod scan;
pub mod delete_range;
pub(crate) mod response;
pub(crate) mod retry;
pub(crate) mod forward;
pub(crate) mod newer_owner;
pub(crate) mod request_ids;
pub(crate) mod scan_page;
pub(crate) mod pin;
pub(crate) mod shard_request;
pub(crate) mod delete_step;
pub(crate) mod read;
pub(crate) mod local;
pub(crate) mod slow_log;
pub(crate) mod trace;
pub(crate) mod get_batch;
pub(crate) mod target;

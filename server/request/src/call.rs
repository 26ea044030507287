//! Describes a request to every layer.

pub mod context;
pub mod error;
pub(crate) mod fields;
pub mod growth;
pub mod request_ids;
pub mod response;
pub(crate) mod trace;

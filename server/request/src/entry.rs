//! Admits requests.

pub mod authorize;
mod commit;

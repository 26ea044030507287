//! Keeps old versions readable.

pub(crate) mod scans;
pub(crate) mod renewal;
pub(crate) mod watches;
pub(crate) mod backups;
pub(crate) mod room;
pub(crate) mod names;

//! Decides how long old versions stay readable beyond a keyspace's history.
//!
//! A **hold** keeps a shard's GC threshold from rising. It has four kinds of holders:
//!
//! | Holder | Needs | See |
//! |---|---|---|
//! | a long scan | its version, until it ends | `scans`, `renewal` |
//! | a watch | the changes since its place, through an outage | `watches` |
//! | a continuous backup | the changes since its last delta | `backups` |
//! | a subscription | the changes since its cursors | `feed::retention` |
//!
//! The cursors are ordinary keys, which the feed reads and hands down. The [`setter`] joins the holds
//! of all four, and replicates them. All yield to a full disk by one rule (`room`), and errors name
//! them (`names`). A **pin** keeps one version for a few minutes (`pins`).

pub(crate) mod scans;
pub(crate) mod renewal;
pub(crate) mod watches;
pub mod backups;
pub mod room;
pub(crate) mod names;
mod pins;
pub mod setter;

/// What a node knows of the readers of old versions.
#[derive(Default)]
pub struct Holds {
    pub(crate) scans: scans::ScanHolds,
    pub(crate) watches: watches::WatchHolds,
    pub(crate) holders: names::Holders,
}

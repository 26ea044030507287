//! Shares a group's dedup table among its clients, from the first entry that asks for it.
//!
//! A client may have as many results as the table has room left. One client that releases nothing
//! thus gets half of the table. The last tenth is kept for clients with few results.
//!
//! A write drops only a few released results, and their client may never write again. So the group
//! lists the clients that have more, and every write drops some of theirs.
//!
//! Fixed shares would either slow a lone client early, or let a few clients fill the table.

use std::collections::BTreeSet;

use bytes::{BufMut, BytesMut};

use crate::wire::{Malformed, Reader};

/// Results that a client may have in the last tenth of the table.
pub(super) const SMALL_SHARE: u64 = 16;

/// Time for which a refusal hides those of clients with fewer results. Clients retry each second.
const REFUSAL_KEPT_MS: u64 = 10_000;

/// The replicated state of a shared table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shares {
    /// The creation time above which results count in their client's [`Share`]. Counting those
    /// that the table had before it was shared would take a scan.
    pub(super) counted_above_ms: u64,
    /// Clients whose last scan left released results. It takes the results of a whole scan to add
    /// one, and every write works on the first, so they are a few thousand at most.
    pub(super) releasing: BTreeSet<u64>,
}

/// The counted results of one client.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) results: u64,
    pub(super) bytes: u64,
}

/// A write that was refused for lack of room for its result. Not replicated.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct RefusedClient {
    /// The client in its request id.
    pub client: u64,
    /// The keyspace of the write.
    pub keyspace: u32,
    /// The results that the client had stored.
    pub results: u64,
    /// The group's time, in milliseconds.
    pub at_ms: u64,
}

impl Shares {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.counted_above_ms);
        out.put_u32(self.releasing.len() as u32);
        self.releasing.iter().for_each(|client| out.put_u64(*client));
    }

    pub(super) fn get(reader: &mut Reader) -> Result<Shares, Malformed> {
        let (counted_above_ms, count) = (reader.u64()?, reader.count(8)?);
        let releasing = (0..count).map(|_| reader.u64()).collect::<Result<_, _>>()?;
        Ok(Shares { counted_above_ms, releasing })
    }
}

impl Share {
    pub(super) fn add(&mut self, bytes: u64) {
        self.results += 1;
        self.bytes += bytes;
    }

    pub(super) fn remove(&mut self, bytes: u64) {
        self.results = self.results.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

impl RefusedClient {
    /// Returns whether this refusal says more about the cause than a `later` one.
    pub(super) fn outweighs(&self, later: &RefusedClient) -> bool {
        self.client != later.client
            && self.results > later.results
            && later.at_ms < self.at_ms + REFUSAL_KEPT_MS
    }
}

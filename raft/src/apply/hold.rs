//! Defines a group's holds and their encoding (FORMAT.md). A hold makes a keyspace's GC threshold
//! wait for its subscriptions and watches.
//!
//! With a fixed history, a subscriber that pauses for longer loses changes. If the threshold waited
//! without limit, an abandoned subscription would fill the disk. Let versions be seconds, and let a
//! keyspace have a history of 60. At 1,000 it gets a hold at version 970, to keep for 300:
//!
//! ```text
//! group clock  threshold without the hold  with it
//! 1,000          940                         940    the history still covers 970
//! 1,100        1,040                         970    the threshold waits
//! 1,400        1,340                       1,100    changes after 970 are lost, up to 1,100
//! ```
//!
//! - The threshold waits at the hold's version, but a hold makes it trail the group clock by at
//!   most `keep_ms`. The wait therefore ends by itself if nobody renews or releases the hold.
//! - A hold brings nothing back: the threshold stays at or above its value when the hold was set. A
//!   hold at 900 would have kept it at 940, since older versions may be gone.
//! - Several holds of one keyspace combine into the lowest version and the longest time.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};

use crate::command::Hold;
use crate::wire::{Malformed, Reader};

const FORMAT_VERSION: u8 = 1;
/// Encoded size of a hold with its floor.
const HELD_BYTES: usize = Hold::BYTES + 8;

/// All holds of a group. Part of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holds {
    /// The version at which the subscriptions were read.
    read_at: u64,
    keyspaces: BTreeMap<u32, Held>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Held {
    hold: Hold,
    /// The GC threshold when the hold was set; a lower bound from then on.
    floor: u64,
}

impl Holds {
    /// Creates holds above the GC thresholds that `floor` returns. Several holds of one keyspace
    /// combine into the lowest version and the longest time.
    pub(super) fn new(
        read_at: u64,
        holds: impl Iterator<Item = Hold>,
        floor: impl Fn(u32) -> u64,
    ) -> Holds {
        let mut keyspaces: BTreeMap<u32, Held> = BTreeMap::new();
        for hold in holds {
            let first = Held { hold, floor: floor(hold.keyspace) };
            let combined = &mut keyspaces.entry(hold.keyspace).or_insert(first).hold;
            combined.version = combined.version.min(hold.version);
            combined.keep_ms = combined.keep_ms.max(hold.keep_ms);
        }
        Holds { read_at, keyspaces }
    }

    pub(super) fn read_at(&self) -> u64 {
        self.read_at
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Hold> {
        self.keyspaces.values().map(|held| held.hold)
    }

    /// Returns a keyspace's GC threshold, given the one without holds. `ago` returns the version
    /// that lies a number of milliseconds before the group clock.
    pub(super) fn threshold(
        &self,
        keyspace: u32,
        unheld: u64,
        ago: impl FnOnce(u64) -> u64,
    ) -> u64 {
        let Some(Held { hold, floor }) = self.keyspaces.get(&keyspace) else { return unheld };
        unheld.min(hold.version.max(ago(hold.keep_ms))).max(*floor)
    }

    pub(super) fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(13 + HELD_BYTES * self.keyspaces.len());
        out.put_u8(FORMAT_VERSION);
        out.put_u64(self.read_at);
        out.put_u32(self.keyspaces.len() as u32);
        for Held { hold, floor } in self.keyspaces.values() {
            hold.put(&mut out);
            out.put_u64(*floor);
        }
        out
    }

    pub(super) fn get(reader: &mut Reader) -> Result<Holds, Malformed> {
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed("unknown holds record format version"));
        }
        let (read_at, mut keyspaces) = (reader.u64()?, BTreeMap::new());
        for _ in 0..reader.count(HELD_BYTES)? {
            let hold = Hold::get(reader)?;
            keyspaces.insert(hold.keyspace, Held { hold, floor: reader.u64()? });
        }
        Ok(Holds { read_at, keyspaces })
    }
}

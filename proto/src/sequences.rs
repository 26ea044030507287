//! Allocates a client id and sequence numbers per shard, and tracks which are unanswered.
//!
//! A group evicts results below the client watermark. With one watermark for all shards, a write
//! stuck on a shard without a quorum would make every other shard retain its results. So a write
//! gets the client id and next sequence number of the shard that it is first sent to, and keeps
//! both across splits, merges and map changes.
//!
//! Processes that resume from one memory snapshot share their client ids, and may not notice. So a
//! client leaves a random gap before each sequence number, and no two of them send the same id.
//!
//! A new client id for each write would instead fill the shards' tables of watermarks.

use std::collections::{BTreeMap, BTreeSet};

use crate::limits::SHARDS_MAX;
use crate::shard_map::ShardId;

/// Stride between client ids: 2⁶⁴ over the golden ratio, odd. It spreads them as well as random
/// ids.
const CLIENT_STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Sequence number from which a client needs new client ids. It takes 2³² writes to one shard.
pub const SEQUENCE_MAX: u64 = 1 << 63;

/// Allocator of per-shard client ids and sequence numbers.
///
/// Invariants:
/// - each pair of client id and sequence number is issued once;
/// - [`Sequences::lowest_unanswered`] never exceeds an open sequence number.
#[derive(Debug)]
pub struct Sequences {
    /// Client id for the next new shard.
    next_client: u64,
    by_shard: BTreeMap<ShardId, ShardCounter>,
}

#[derive(Debug)]
struct ShardCounter {
    client: u64,
    next: u64,
    unanswered: BTreeSet<u64>,
}

/// A request that is open until [`Sequences::close`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenSequence {
    /// The shard that the request was first sent to.
    pub shard: ShardId,
    /// The client id for that shard.
    pub client: u64,
    /// The sequence number under that client id.
    pub sequence: u64,
}

impl Sequences {
    /// Creates an allocator. `client` must be random.
    pub fn new(client: u64) -> Sequences {
        Sequences { next_client: client, by_shard: BTreeMap::new() }
    }

    /// Skips `gap` of the shard's sequence numbers, and allocates the next.
    pub fn open(&mut self, shard: ShardId, gap: u32) -> OpenSequence {
        if !self.by_shard.contains_key(&shard) {
            self.add_shard(shard);
        }
        let counter = self.by_shard.get_mut(&shard).expect("inserted above");
        let sequence = counter.next + u64::from(gap);
        counter.next = sequence + 1;
        counter.unanswered.insert(sequence);
        OpenSequence { shard, client: counter.client, sequence }
    }

    /// Assigns a client id to a new shard. At [`SHARDS_MAX`] shards, evicts those without open
    /// requests: most no longer exist, and the rest get a new id when needed.
    fn add_shard(&mut self, shard: ShardId) {
        if self.by_shard.len() >= SHARDS_MAX {
            self.by_shard.retain(|_, counter| !counter.unanswered.is_empty());
        }
        let client = self.next_client;
        // Skip 0, which means no client.
        self.next_client = if client == CLIENT_STRIDE.wrapping_neg() {
            CLIENT_STRIDE
        } else {
            client.wrapping_add(CLIENT_STRIDE)
        };
        self.by_shard.insert(shard, ShardCounter { client, next: 1, unanswered: BTreeSet::new() });
    }

    /// Returns the client watermark: the lowest open sequence number of this request's client id.
    pub fn lowest_unanswered(&self, open: &OpenSequence) -> u64 {
        let lowest = self.by_shard.get(&open.shard).and_then(|counter| counter.unanswered.first());
        let lowest = *lowest.expect("this request itself is open");
        assert!(lowest <= open.sequence, "the watermark must not pass an open request");
        lowest
    }

    /// Closes a request that will not be sent again, so that groups may evict its result.
    pub fn close(&mut self, open: &OpenSequence) {
        let counter = self.by_shard.get_mut(&open.shard);
        let was_open = counter.is_some_and(|counter| counter.unanswered.remove(&open.sequence));
        assert!(was_open, "a request is closed once");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_is_tracked_per_shard() {
        let mut sequences = Sequences::new(7);
        let stuck = sequences.open(ShardId(1), 0);
        let [first, second] = [2, 2].map(|shard| sequences.open(ShardId(shard), 0));
        assert_eq!((stuck.client, stuck.sequence), (7, 1));
        assert_eq!((first.sequence, second.sequence), (1, 2));
        assert_eq!(first.client, second.client);
        assert_ne!(first.client, stuck.client, "each shard has its own client id");
        assert_eq!(sequences.lowest_unanswered(&second), 1);
        sequences.close(&first);
        assert_eq!(sequences.lowest_unanswered(&second), 2, "independent of shard 1");
        assert_eq!(sequences.lowest_unanswered(&stuck), 1);
    }

    #[test]
    fn idle_shards_are_evicted_without_reusing_ids() {
        let mut sequences = Sequences::new(u64::MAX);
        let stuck = sequences.open(ShardId(0), 0);
        let mut clients = BTreeSet::from([stuck.client]);
        for shard in 1..=2 * SHARDS_MAX as u64 {
            let open = sequences.open(ShardId(shard), 0);
            assert!(clients.insert(open.client), "{shard}");
            sequences.close(&open);
            assert!(sequences.by_shard.len() <= SHARDS_MAX);
        }
        assert_eq!(
            sequences.open(ShardId(0), 0),
            OpenSequence { sequence: 2, ..stuck },
            "not evicted"
        );
        let again = sequences.open(ShardId(1), 0);
        assert!(again.sequence == 1 && clients.insert(again.client));
    }
}

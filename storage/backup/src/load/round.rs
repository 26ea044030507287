//! Decodes the records of a load in rounds, and divides each round into the imports of each shard.

use coracle_proto::ring::{self, Position};
use coracle_proto::shard_map::Shard;
use coracle_proto::v1;

use super::filter::{Filter, Source};
use crate::error::Error;

/// Memory of a decoded record besides its key and value.
pub(super) const RECORD_MEMORY_BYTES: u64 = 112;

/// Size of an import, so that its log entry is no larger than one of ordinary writes. A larger
/// record is sent alone.
const IMPORT_BYTES_MAX: u64 = 1 << 20;

/// Upper bound on a record's encoded size besides its key and value.
const RECORD_ENCODED_BYTES: u64 = 40;

/// A round's memory for each shard: a little less than an import, so that few shards need a second.
const SHARD_BYTES: u64 = 896 << 10;

/// Imports in a second under a rate, so that the load is even.
const PACED_IMPORTS_PER_SECOND: u64 = 4;

/// The records of one keyspace and shard that are sent together.
pub(super) struct Import {
    pub(super) request: v1::ImportRequest,
    /// Bytes of their keys and values.
    pub(super) bytes: u64,
}

/// The imports of one shard in one round, in the order of their keys.
pub(super) type Queue = Vec<Import>;

/// The rest of a load's records.
pub(super) struct Rounds {
    source: Source,
    filter: Filter,
    /// The seed of the cluster that is filled.
    hash_seed: u64,
    /// The first position of each shard of the keyspaces' ring, ascending from 0.
    starts: Vec<Position>,
    round_bytes: u64,
    import_bytes: u64,
    /// Whether the last round was decoded.
    pub(super) has_ended: bool,
    /// The totals of the rounds so far.
    pub(super) counts: v1::LoadResponse,
}

impl Rounds {
    pub(super) fn new(
        source: Source,
        filter: Filter,
        (hash_seed, shards): (u64, &[Shard]),
        round_bytes_max: u64,
        bytes_per_second: u64,
    ) -> Rounds {
        let arcs = shards.iter().filter_map(|shard| shard.arc);
        let starts: Vec<Position> = arcs.map(ring::Arc::start).collect();
        Rounds {
            source,
            filter,
            hash_seed,
            round_bytes: round_bytes_max.min(starts.len() as u64 * SHARD_BYTES),
            starts,
            import_bytes: match bytes_per_second {
                0 => IMPORT_BYTES_MAX,
                rate => IMPORT_BYTES_MAX.min(rate / PACED_IMPORTS_PER_SECOND),
            },
            has_ended: false,
            counts: v1::LoadResponse::default(),
        }
    }

    /// Decodes the next round, and returns a queue for each shard with records.
    pub(super) fn decode(&mut self) -> Result<Vec<Queue>, Error> {
        let mut queues: Vec<Queue> = self.starts.iter().map(|_| Queue::new()).collect();
        let mut memory_bytes = 0;
        while memory_bytes <= self.round_bytes {
            let Some(change) = self.source.next().transpose()? else {
                self.has_ended = true;
                break;
            };
            // A skipped record counts too, since it shares a block with its neighbours.
            memory_bytes += change.bytes() + RECORD_MEMORY_BYTES;
            let Some(target) = self.filter.target_of(&change) else { continue };
            let Some(record) = self.filter.convert(target, change, &mut self.counts) else {
                continue;
            };
            let bytes = (record.key.len() + record.value.len()) as u64;
            self.counts.bytes += bytes;
            let at = ring::position(self.hash_seed, target.id, target.rule.entity(&record.key));
            let queue = &mut queues[self.starts.partition_point(|start| *start <= at) - 1];
            let has_room = |last: &Import| {
                let overhead = (last.request.records.len() as u64 + 1) * RECORD_ENCODED_BYTES;
                last.request.keyspace_id == target.id
                    && last.bytes + bytes + overhead <= self.import_bytes
            };
            if !queue.last().is_some_and(has_room) {
                queue.push(Import { request: self.filter.import(target), bytes: 0 });
            }
            let import = queue.last_mut().expect("the record's import was added above");
            import.request.records.push(record);
            import.bytes += bytes;
        }
        queues.retain(|queue| !queue.is_empty());
        Ok(queues)
    }
}

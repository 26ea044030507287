//! Stores the latest comparison of each shard under the key `comparisons` of the system keyspace,
//! and derives the schedule from it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::{META_SHARD, SYSTEM_KEYSPACE};
use coracle_proto::v1::{self, ReplicaVerdict};
use coracle_raft::command::Condition;
use coracle_raft::state_machine::ReadView;
use coracle_server_planner::record_set::RecordsError;
use prost::Message;

use crate::records::{self, CONFLICTS_MAX, Records, put, unreadable};

const KEY: &[u8] = b"comparisons";

const DAY_MS: u64 = 86_400_000;
/// Time between a shard's comparisons. It leaves a day of the week for waiting and for a retry.
const INTERVAL_MS: u64 = 6 * DAY_MS;
/// That time after an incomplete comparison. A node may be down for days, and each attempt reads
/// all other replicas.
const RETRY_MS: u64 = DAY_MS / 2;
/// Latest results that keep their messages, for operators who wait. The record stays small, even if
/// a node fails for every shard.
const MESSAGES_KEPT: u64 = 16;

/// The record.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    /// When the schedule began, in milliseconds since 1970; 0 before.
    #[prost(uint64, tag = "1")]
    pub(super) since_ms: u64,
    /// Sequence number of the latest result.
    #[prost(uint64, tag = "2")]
    pub(super) sequence: u64,
    /// At most one for each shard, by ascending shard.
    #[prost(message, repeated, tag = "3")]
    pub(super) results: Vec<v1::ShardComparison>,
    /// Replicas that an operator has marked as damaged.
    #[prost(uint64, repeated, tag = "4")]
    pub(super) rebuilds: Vec<u64>,
}

impl Record {
    /// Returns a shard's latest result.
    pub(super) fn result(&self, shard: u64) -> Option<&v1::ShardComparison> {
        self.results.get(self.results.binary_search_by_key(&shard, |result| result.shard).ok()?)
    }

    /// Returns a replica's latest verdict.
    pub(super) fn verdict(&self, shard: u64, replica: u64) -> ReplicaVerdict {
        let mut replicas = self.result(shard).into_iter().flat_map(|result| &result.replicas);
        let found = replicas.find(|it| it.replica == replica);
        found.map_or(ReplicaVerdict::Unspecified, |it| it.verdict())
    }

    /// Adds a result, and drops what concerns shards and replicas that have left the map.
    pub(super) fn add(&mut self, mut result: v1::ShardComparison, map: &v1::ShardMap) {
        // Two replicas can agree because one was copied from the other.
        for replica in result.replicas.iter_mut().filter(|_| !result.complete) {
            let earlier = self.verdict(result.shard, replica.replica);
            if is_difference(earlier) && replica.verdict() != ReplicaVerdict::Differs {
                replica.set_verdict(earlier);
            }
        }
        self.sequence += 1;
        result.sequence = self.sequence;
        let exists = |shard: u64| map.shards.iter().any(|it| it.id == shard);
        self.results.retain(|it| it.shard != result.shard && exists(it.shard));
        for old in
            self.results.iter_mut().filter(|it| it.sequence + MESSAGES_KEPT < result.sequence)
        {
            old.replicas.iter_mut().for_each(|replica| replica.message.clear());
        }
        self.results.push(result);
        self.results.sort_by_key(|it| it.shard);
        let replicas = || map.shards.iter().flat_map(|shard| &shard.replicas);
        self.rebuilds.retain(|id| replicas().any(|replica| replica.id == *id));
    }

    /// Returns due shards that have no node in common, those first that have waited longest. A node
    /// hashes one replica at a time.
    pub(super) fn next_due(&self, map: &v1::ShardMap, now_ms: u64) -> Vec<u64> {
        let has_peers = |shard: &&v1::Shard| {
            shard.id != META_SHARD.0 && !shard.forming && members(shard).count() > 1
        };
        let due = map.shards.iter().filter(has_peers).filter_map(|shard| {
            let (from_ms, wait_ms) = self.wait_of(shard);
            // A time from a clock that was far ahead must not stop the schedule.
            (now_ms.abs_diff(from_ms) >= wait_ms).then_some(((from_ms, shard.id), shard))
        });
        let (mut chosen, mut busy) = (Vec::new(), BTreeSet::new());
        for shard in due.collect::<BTreeMap<_, _>>().into_values() {
            if members(shard).all(|replica| !busy.contains(&replica.node)) {
                busy.extend(members(shard).map(|replica| replica.node));
                chosen.push(shard.id);
            }
        }
        chosen
    }

    /// Returns from when and for how long a shard waits, in milliseconds.
    fn wait_of(&self, shard: &v1::Shard) -> (u64, u64) {
        let covers = |result: &&v1::ShardComparison| {
            result.ring == shard.ring
                && result.start <= shard.start
                && shard.end.wrapping_sub(1) <= result.end.wrapping_sub(1)
        };
        // After a split, the parent's result counts for both halves.
        let own = self.result(shard.id).filter(covers);
        let Some(result) = own.or_else(|| self.results.iter().find(covers)) else {
            // The first comparisons are spread over the interval, by position on the ring.
            let share = (u128::from(shard.start) * u128::from(INTERVAL_MS - DAY_MS)) >> 64;
            return (self.since_ms, DAY_MS + share as u64);
        };
        let has_changed = (result.start, result.end) != (shard.start, shard.end)
            || !members(shard).map(|it| it.id).eq(result.replicas.iter().map(|it| it.replica));
        // A difference may have been rebuilt, or copied into a new replica.
        let wait_ms = if has_changed && has_difference(result) {
            0
        } else if result.complete {
            INTERVAL_MS
        } else {
            RETRY_MS
        };
        (result.compared_ms, wait_ms)
    }
}

/// Lists the replicas of a shard that take part in a comparison.
pub(super) fn members(shard: &v1::Shard) -> impl Iterator<Item = &v1::Replica> {
    shard.replicas.iter().filter(|replica| !replica.joining)
}

/// Returns whether a verdict raises the problem `replicas_differ`.
pub(super) fn is_difference(verdict: ReplicaVerdict) -> bool {
    matches!(verdict, ReplicaVerdict::Differs | ReplicaVerdict::Disputed)
}

pub(super) fn has_difference(result: &v1::ShardComparison) -> bool {
    result.replicas.iter().any(|replica| is_difference(replica.verdict()))
}

/// Reads the latest record and map. Works only on the meta group's leader.
pub(super) async fn load(records: &Records) -> Result<(Record, v1::ShardMap), RecordsError> {
    records.read_as_leader(read).await.map(|(record, map, _)| (record, map))
}

/// Edits the record and writes it. `edit` runs again after a conflict.
pub(super) async fn change(
    records: &Records,
    mut edit: impl FnMut(&mut Record, &v1::ShardMap) -> Result<(), Fault> + Send,
) -> Result<(), Fault> {
    for _ in 0..CONFLICTS_MAX {
        let (mut record, map, condition) = records.read_as_leader(read).await?;
        edit(&mut record, &map)?;
        if record.since_ms == 0 {
            record.since_ms = records.now_ms();
        }
        if records.commit(vec![put(Bytes::from_static(KEY), &record, Some(condition))]).await? {
            return Ok(());
        }
    }
    Err(RecordsError::Unavailable("too many concurrent updates of the records".to_owned()).into())
}

fn read(state: &ReadView) -> Result<(Record, v1::ShardMap, Condition), RecordsError> {
    let map = records::read(state)?.map;
    let found = state.reader.get_at(SYSTEM_KEYSPACE.0, KEY, u64::MAX);
    let Some(found) = found.map_err(|error| unreadable(&error))? else {
        return Ok((Record::default(), map, Condition::IfAbsent));
    };
    let condition = Condition::IfVersion(found.version);
    let record = Record::decode(found.value).map_err(|error| unreadable(&error))?;
    Ok((record, map, condition))
}

#[cfg(test)]
mod tests {
    use ReplicaVerdict::{Differs, Equal, Unspecified};

    use super::*;

    const SINCE_MS: u64 = 1_000 * DAY_MS;
    const HALF: u64 = 1 << 63;

    fn map(shards: &[(u64, u64, u64)]) -> v1::ShardMap {
        let shard = |&(id, start, end): &(u64, u64, u64)| {
            let replica =
                |node: u64| v1::Replica { id: id * 10 + node, node, ..Default::default() };
            v1::Shard {
                id,
                start,
                end,
                replicas: (1..=3).map(replica).collect(),
                ..Default::default()
            }
        };
        v1::ShardMap { shards: shards.iter().map(shard).collect(), ..Default::default() }
    }

    fn result(shard: &v1::Shard, at_ms: u64, verdicts: [ReplicaVerdict; 3]) -> v1::ShardComparison {
        let compared = |(replica, verdict): (&v1::Replica, ReplicaVerdict)| v1::ComparedReplica {
            replica: replica.id,
            verdict: verdict.into(),
            ..Default::default()
        };
        v1::ShardComparison {
            shard: shard.id,
            start: shard.start,
            end: shard.end,
            compared_ms: at_ms,
            replicas: shard.replicas.iter().zip(verdicts).map(compared).collect(),
            complete: !verdicts.contains(&Unspecified),
            ..Default::default()
        }
    }

    fn record() -> Record {
        Record { since_ms: SINCE_MS, ..Record::default() }
    }

    #[test]
    fn each_shard_is_compared_within_every_week_but_not_on_the_first_day() {
        let (map, mut record) = (map(&[(0, 0, 0), (1, 0, HALF), (2, HALF, 0)]), record());
        let mut compared = Vec::new();
        for hour in 0..14 * 24 {
            let now_ms = SINCE_MS + hour * 3_600_000;
            for shard in record.next_due(&map, now_ms) {
                record.add(result(&map.shards[shard as usize], now_ms, [Equal; 3]), &map);
                compared.push((hour, shard));
            }
        }
        assert_eq!(compared, [(24, 1), (84, 2), (168, 1), (228, 2), (312, 1)]);
    }

    #[test]
    fn shards_without_a_common_node_are_compared_together() {
        let mut map = map(&[(1, 0, 1), (2, 1, 2), (3, 2, 3), (4, 3, 0)]);
        for (shard, offset) in map.shards.iter_mut().zip([0, 2, 3, 6]) {
            shard.replicas.iter_mut().for_each(|replica| replica.node += offset);
        }
        let (mut record, now_ms) = (record(), SINCE_MS + INTERVAL_MS);
        for round in [vec![1, 3, 4], vec![2], vec![]] {
            assert_eq!(record.next_due(&map, now_ms), round);
            for shard in round {
                record.add(result(&map.shards[shard as usize - 1], now_ms, [Equal; 3]), &map);
            }
        }
    }

    #[test]
    fn a_split_is_compared_at_once_only_after_a_difference() {
        let (before, after) = (map(&[(1, 0, 0)]), map(&[(1, 0, HALF), (2, HALF, 0)]));
        let now_ms = SINCE_MS + 30 * DAY_MS;
        for (verdict, due) in [(Equal, vec![]), (Differs, vec![1])] {
            let mut record = record();
            record.add(result(&before.shards[0], now_ms, [Equal, Equal, verdict]), &before);
            assert!(record.next_due(&before, now_ms).is_empty());
            assert_eq!(record.next_due(&after, now_ms), due, "{verdict:?}");
        }
    }

    #[test]
    fn an_incomplete_comparison_is_retried_and_withdraws_no_difference() {
        let (map, mut record) = (map(&[(1, 0, 0)]), record());
        let shard = &map.shards[0];
        record.add(result(shard, SINCE_MS, [Equal, Equal, Differs]), &map);
        record.add(result(shard, SINCE_MS, [Equal, Equal, Unspecified]), &map);
        assert_eq!(record.verdict(1, 13), Differs);
        assert!(record.next_due(&map, SINCE_MS + RETRY_MS - 1).is_empty());
        assert_eq!(record.next_due(&map, SINCE_MS + RETRY_MS), [1]);
        record.add(result(shard, SINCE_MS, [Equal; 3]), &map);
        assert_eq!((record.verdict(1, 13), record.sequence, record.results.len()), (Equal, 3, 1));
    }
}

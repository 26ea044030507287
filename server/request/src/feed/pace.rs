//! Decides how soon a node is polled again. Sparse changes that watches want are fetched at once.
//! Under load they gather, so that many share a poll and a response.

use std::time::Duration;

use coracle_proto::peer::PollResponse;

/// Longest time between the starts of polls to one node: the delay of a change under load.
pub(super) const INTERVAL_MAX: Duration = Duration::from_millis(10);
/// Interval per arc, each of which costs the leader a read in every poll.
const PER_ARC: Duration = Duration::from_micros(200);
/// Interval per key after the first. Above 1,000 changes a second, it grows to the maximum.
const PER_KEY: Duration = Duration::from_millis(1);
/// Interval per watch that gets a response: about the processor time of one.
const PER_WATCH: Duration = Duration::from_micros(10);

/// Returns the time from the start of a poll to that of the next, given its answer and the number
/// of watches that the answer concerns.
pub(super) fn interval(answer: &PollResponse, watches: usize) -> Duration {
    let keys: usize = answer.shards.iter().map(|shard| shard.keys.len()).sum();
    let lacks_keys = answer.shards.iter().any(|shard| shard.skipped || !shard.error.is_empty());
    // Writes that nobody watches must not cause more polls.
    if lacks_keys || (keys > 0 && watches == 0) {
        return INTERVAL_MAX;
    }
    let times =
        |each: Duration, count: usize| each.saturating_mul(count.try_into().unwrap_or(u32::MAX));
    let of_keys = times(PER_KEY, keys.saturating_sub(1));
    (times(PER_ARC, answer.shards.len()) + of_keys + times(PER_WATCH, watches)).min(INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use coracle_proto::peer::{ChangedKey, PolledShard};

    use super::*;

    fn answer(arcs: usize, keys: usize) -> PollResponse {
        let mut shards = vec![PolledShard::default(); arcs];
        shards[0].keys = vec![ChangedKey::default(); keys];
        PollResponse { shards, ..Default::default() }
    }

    #[test]
    fn only_sparse_changes_that_are_watched_shorten_the_interval() {
        for (keys, watches) in [(0, 0), (1, 1)] {
            let interval = interval(&answer(1, keys), watches);
            assert!(!interval.is_zero() && interval < Duration::from_millis(1), "{interval:?}");
        }
        for (arcs, keys, watches) in [(1, 1, 0), (1, 11, 1), (50, 1, 1), (1, 1, 1_000)] {
            assert_eq!(interval(&answer(arcs, keys), watches), INTERVAL_MAX);
        }
        let skipped = PolledShard { skipped: true, ..Default::default() };
        let failed = PolledShard { error: "x".into(), ..Default::default() };
        for shard in [skipped, failed] {
            let answer = PollResponse { shards: vec![shard], ..Default::default() };
            assert_eq!(interval(&answer, 1), INTERVAL_MAX);
        }
    }
}

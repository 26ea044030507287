//! Writes new keys and increments counters, and decides which of these writes a recovery must keep.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::{Client, Keyspace, ShardId};
use coracle_jepsen_check::ledger::contents::Owed;
use coracle_jepsen_check::ledger::{Ack, Change, Ledger, Stop, Writers};
use tokio::time::sleep;

const WRITERS: usize = 8;
/// A writer's pause between requests.
const PAUSE: Duration = Duration::from_millis(20);
/// Timeout of most writers. Their retries must span the recovery, to show that none applies twice.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of the other writers, which go on to shards that still serve.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

/// For each shard without a majority, the last log index that a survivor holds.
pub(super) type Held = BTreeMap<ShardId, u64>;

/// Starts the writers.
pub(super) fn start(client: &Client, ledger: &Arc<Ledger>) -> Writers {
    let mut writers = Writers::default();
    for writer in 0..WRITERS {
        writers.spawn(|stop| write(client.keyspace("default"), writer, ledger.clone(), stop));
    }
    writers
}

async fn write(keyspace: Keyspace, writer: usize, ledger: Arc<Ledger>, stop: Stop) {
    let timeout = Some(if writer < 2 { SHORT_TIMEOUT } else { TIMEOUT });
    let (counter, mut round) = (format!("counter/{writer}"), 0_u64);
    while !stop.is_set() {
        round += 1;
        let key = format!("key/{writer}/{round}");
        // The ledger has the results.
        let _ = ledger.write(&keyspace, &key, Change::put(key.clone()), timeout).await;
        let _ = ledger.write(&keyspace, &counter, Change::Increment(1), timeout).await;
        sleep(PAUSE).await;
    }
}

/// Decides whether a write must outlast the recovery. A recovered arc has a new shard id, so all of
/// its later writes must.
pub(super) fn owed(held: &Held, ack: Option<Ack>) -> Owed {
    let is_held = |ack: Ack| held.get(&ShardId(ack.shard)).is_none_or(|last| ack.index <= *last);
    if ack.is_some_and(is_held) { Owed::Effect } else { Owed::Nothing }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_beyond_the_survivors_log_may_be_lost() {
        let at = |shard, index| Some(Ack { shard, index, ..Ack::default() });
        let held = Held::from([(ShardId(1), 5)]);
        let all = [at(1, 5), at(1, 6), at(2, 9), None].map(|ack| owed(&held, ack));
        assert_eq!(all, [Owed::Effect, Owed::Nothing, Owed::Effect, Owed::Nothing]);
    }
}

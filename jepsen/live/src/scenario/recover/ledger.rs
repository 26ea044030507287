//! Writes new keys and increments a counter, records each outcome, and judges what a recovery kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_client::{Client, Error, Outcome, ShardId, Written};
use futures_util::TryStreamExt;
use parking_lot::Mutex;
use tokio::task::JoinSet;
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

/// What a client learned about a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Fate {
    /// It was acknowledged, at this index of this shard's log.
    Acknowledged(ShardId, u64),
    Refused,
    Unknown,
}

/// The outcomes of all writes.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Each key is written once, with itself as its value.
    puts: BTreeMap<String, Fate>,
    /// Each counter's increments by 1.
    increments: BTreeMap<String, Vec<Fate>>,
}

/// The running writers. Dropping it stops them.
pub(super) struct Load {
    ledger: Arc<Mutex<Ledger>>,
    is_stopped: Arc<AtomicBool>,
    writers: JoinSet<()>,
}

impl Load {
    pub(super) fn start(client: &Client) -> Load {
        let mut load =
            Load { ledger: Arc::default(), is_stopped: Arc::default(), writers: JoinSet::new() };
        for writer in 0..WRITERS {
            let (ledger, is_stopped) = (load.ledger.clone(), load.is_stopped.clone());
            load.writers.spawn(write(client.clone(), writer, ledger, is_stopped));
        }
        load
    }

    /// Counts the acknowledged puts of each shard.
    pub(super) fn acknowledged(&self) -> BTreeMap<ShardId, usize> {
        let (ledger, mut counts) = (self.ledger.lock(), BTreeMap::new());
        for fate in ledger.puts.values() {
            if let Fate::Acknowledged(shard, _) = fate {
                *counts.entry(*shard).or_default() += 1;
            }
        }
        counts
    }

    /// Waits for the writes in flight, and returns the ledger.
    pub(super) async fn stop(mut self) -> Result<Ledger, String> {
        self.is_stopped.store(true, Ordering::Relaxed);
        while let Some(ended) = self.writers.join_next().await {
            ended.map_err(|error| format!("a writer failed: {error}"))?;
        }
        let ledger = std::mem::take(&mut *self.ledger.lock());
        Ok(ledger)
    }
}

async fn write(
    client: Client,
    writer: usize,
    ledger: Arc<Mutex<Ledger>>,
    is_stopped: Arc<AtomicBool>,
) {
    let timeout = if writer < 2 { SHORT_TIMEOUT } else { TIMEOUT };
    let (counter, mut round) = (format!("counter/{writer}"), 0_u64);
    while !is_stopped.load(Ordering::Relaxed) {
        round += 1;
        let key = format!("key/{writer}/{round}");
        let put = client.put(key.clone(), key.clone()).timeout(timeout).await;
        ledger.lock().puts.insert(key, Fate::of(put));
        let added = client.increment(counter.clone(), 1).timeout(timeout).await;
        let fate = Fate::of(added.map(|counter| counter.written));
        ledger.lock().increments.entry(counter.clone()).or_default().push(fate);
        sleep(PAUSE).await;
    }
}

/// Reads all keys and values.
pub(super) async fn scan(client: &Client) -> Result<BTreeMap<String, String>, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let records = client.scan(..).stream().map_ok(|it| (text(&it.key), text(&it.value)));
    records.try_collect().await.map_err(|error| format!("scan: {error}"))
}

impl Fate {
    fn of(result: Result<Written, Error>) -> Fate {
        match result {
            Ok(written) => Fate::Acknowledged(written.served.shard, written.served.index),
            Err(error) if error.outcome() == Outcome::NotApplied => Fate::Refused,
            Err(_) => Fate::Unknown,
        }
    }

    /// Returns whether the write must outlast the recovery. A recovered arc has a new shard id, so
    /// all of its later writes must.
    fn must_stay(self, held: &Held) -> bool {
        match self {
            Fate::Acknowledged(shard, index) => held.get(&shard).is_none_or(|last| index <= *last),
            Fate::Refused | Fate::Unknown => false,
        }
    }
}

impl Ledger {
    /// Counts the acknowledged puts that are missing, rightly or not.
    pub(super) fn lost(&self, found: &BTreeMap<String, String>) -> usize {
        let acknowledged = self.puts.iter().filter(|(_, it)| matches!(it, Fate::Acknowledged(..)));
        acknowledged.filter(|(key, _)| !found.contains_key(*key)).count()
    }

    /// Lists what is wrong with the keys that were `found` after a recovery.
    pub(super) fn judge(&self, held: &Held, found: &BTreeMap<String, String>) -> Vec<String> {
        let mut problems = Vec::new();
        for (key, fate) in &self.puts {
            match found.get(key) {
                None if fate.must_stay(held) => problems.push(format!("{key} is lost: {fate:?}")),
                Some(_) if *fate == Fate::Refused => problems.push(format!("{key} was refused")),
                Some(value) if value != key => problems.push(format!("{key} holds {value:?}")),
                _ => {}
            }
        }
        for (key, fates) in &self.increments {
            let least = fates.iter().filter(|fate| fate.must_stay(held)).count();
            let most = fates.iter().filter(|fate| **fate != Fate::Refused).count();
            let value = found.get(key).map_or("0", String::as_str);
            if !value.parse::<usize>().is_ok_and(|value| (least..=most).contains(&value)) {
                problems.push(format!("{key} is {value}, not {least} to {most}"));
            }
        }
        let known: BTreeSet<&String> = self.puts.keys().chain(self.increments.keys()).collect();
        let strangers = found.keys().filter(|key| !known.contains(key));
        problems.extend(strangers.map(|key| format!("{key} was never written")));
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_beyond_the_survivors_log_may_be_lost() {
        let at = |shard, index| Fate::Acknowledged(ShardId(shard), index);
        let puts = [("a", at(1, 5)), ("b", at(1, 6)), ("c", at(2, 9)), ("d", Fate::Refused)];
        let ledger = Ledger {
            puts: puts.into_iter().map(|(key, fate)| (key.to_owned(), fate)).collect(),
            increments: [("n".to_owned(), vec![at(1, 4), Fate::Unknown, Fate::Refused])].into(),
        };
        let judge = |found: &[(&str, &str)]| {
            let found = found.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            ledger.judge(&Held::from([(ShardId(1), 5)]), &found.collect())
        };
        assert_eq!(judge(&[("a", "a"), ("c", "c"), ("n", "2")]), Vec::<String>::new());
        assert_eq!(judge(&[]).len(), 3, "a, c and the counter are lost");
        let wrong = judge(&[("a", "x"), ("c", "c"), ("d", "d"), ("e", "e"), ("n", "3")]);
        let expected =
            ["a holds \"x\"", "d was refused", "n is 3, not 1 to 2", "e was never written"];
        assert_eq!(wrong, expected);
    }
}

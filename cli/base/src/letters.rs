//! Deletes the dead letters that hold copies of erased values.
//!
//! Letters outlive their subscription, so they are found by the names of their queues.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_backup::erasures::Erased;
use coracle_client::{Error, KeyValue, Keyspace};
use coracle_proto::entity::successor;
use coracle_proto::{queue, v1};
use futures_util::TryStreamExt;
use prost::Message;

/// Deletes in flight. Further ones wait.
const DELETES_MAX: usize = 64;

/// The erasures that a restore or a failover repeats for letters.
#[derive(Clone)]
pub struct ErasedLetters {
    /// The erased prefixes of each keyspace, by name.
    pub erased: BTreeMap<String, Erased>,
    /// The version of the restored state. Letters about later changes stay.
    pub version: u64,
}

impl ErasedLetters {
    /// Returns whether a letter is about an erased key.
    pub fn covers(&self, letter: &v1::FailedChange) -> bool {
        let erased = self.erased.get(&letter.keyspace);
        letter.version <= self.version
            && erased.is_some_and(|it| it.covers(&letter.key, letter.version))
    }

    /// Returns whether an entry of a keyspace of queues is such a letter.
    pub fn covers_entry(&self, key: &[u8], value: &Bytes) -> bool {
        letter_in(key, value).is_some_and(|letter| self.covers(&letter))
    }
}

/// Deletes from `queues` the letters that match, and counts them.
pub async fn erase(
    queues: &Keyspace,
    matches: impl Fn(&v1::FailedChange) -> bool,
) -> Result<u64, Error> {
    let matches = |it: &KeyValue| letter_in(&it.key, &it.value).is_some_and(|it| matches(&it));
    let (mut start, mut deleted) = (Some(Bytes::new()), 0);
    // One key names a queue, so the tasks of other queues are never read.
    while let Some(from) = start
        && let Some(first) = queues.scan(from..).keys_only().limit(1).stream().try_next().await?
    {
        let Some(slash) = first.key.iter().position(|byte| *byte == b'/') else {
            start = Some([&first.key[..], &[0]].concat().into());
            continue;
        };
        let entity = first.key.slice(..=slash);
        if entity.ends_with(b"-failed/") {
            deleted += erase_in(queues, &entity, &matches).await?;
        }
        start = successor(&entity).map(Bytes::from);
    }
    Ok(deleted)
}

/// Deletes one queue's matching tasks. Looks again if one was gone: a redelivery may have moved it.
async fn erase_in(
    queues: &Keyspace,
    entity: &Bytes,
    matches: impl Fn(&KeyValue) -> bool,
) -> Result<u64, Error> {
    let mut deleted = 0;
    loop {
        let tasks = queues.scan(..).prefix(entity.clone()).stream();
        let letters = tasks.try_filter(|task| std::future::ready(matches(task)));
        let delete = |it: KeyValue| queues.delete(it.key).if_version(it.version).into_future();
        let mut results = std::pin::pin!(letters.map_ok(delete).try_buffer_unordered(DELETES_MAX));
        let mut has_missed = false;
        while let Some(result) = results.try_next().await? {
            deleted += u64::from(result.is_applied());
            has_missed |= !result.is_applied();
        }
        if !has_missed {
            return Ok(deleted);
        }
    }
}

fn letter_in(key: &[u8], value: &Bytes) -> Option<v1::FailedChange> {
    key.split(|byte| *byte == b'/').next().filter(|name| name.ends_with(b"-failed"))?;
    v1::FailedChange::decode(queue::decode(value.clone()).ok()?.body).ok()
}

#[cfg(test)]
mod tests {
    use coracle_client::testing::FakeCluster;
    use coracle_proto::entity::EntityRule;
    use coracle_proto::queue_keys::QueueKey;

    use super::*;

    #[tokio::test]
    async fn only_the_letters_of_the_erased_keys_are_deleted() {
        let cluster = FakeCluster::start();
        cluster.create_keyspace("queues", EntityRule::Delimiter(b'/'));
        let queues = cluster.client().await.keyspace("queues");
        queues.put("a", "no task").await.unwrap();
        let tasks = [
            (QueueKey::Due(1, 1).encode("a-failed"), "shop", "user/42/mail", false),
            (QueueKey::Due(1, 2).encode("a-failed"), "shop", "user/421/mail", true),
            (QueueKey::Due(1, 3).encode("a-failed"), "other", "user/42/mail", true),
            (QueueKey::Due(1, 4).encode("b"), "shop", "user/42/mail", true),
            (QueueKey::Dead(5).encode("c-failed"), "shop", "user/42/name", false),
        ];
        for (task, keyspace, key, _) in tasks.clone() {
            let (keyspace, key) = (keyspace.to_owned(), key.into());
            let letter = v1::FailedChange { keyspace, key, ..Default::default() };
            queues.put(task, queue::new_record(letter.encode_to_vec().into(), 1)).await.unwrap();
        }
        let matches =
            |it: &v1::FailedChange| it.keyspace == "shop" && it.key.starts_with(b"user/42/");
        assert_eq!(erase(&queues, matches).await.unwrap(), 2);
        for (task, _, _, stays) in tasks {
            assert_eq!(queues.get(task.clone()).await.unwrap().is_some(), stays, "{task:?}");
        }
    }
}

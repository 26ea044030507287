//! Tests what loads import, how they divide and pace it, and what they refuse.

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_proto::entity::EntityRule;
use coracle_proto::feed_keys::{SubscriptionKey, subscription_key};
use coracle_proto::ring;
use coracle_proto::shard_map::DEFAULT_RING_ID;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::*;
use crate::bucket::Buckets;
use crate::data::FileWriter;
use crate::delta::{ChangeWriter, DeltaName};
use crate::object::sha256;
use crate::{BucketUrl, Key, MemoryBuckets};

const NAME: &str = "series/1.crb";
const OBJECT: &str = "s3://bucket/main/series/1.crb";
const DELTA: DeltaName = DeltaName { from: 0, to: u64::MAX };
const MOMENT_MS: u64 = 1_000;
const NOW_MS: u64 = 5_000;
const VERSION: u64 = NOW_MS << 16;

/// A cluster that records its imports, each of which takes a millisecond.
struct Cluster {
    map: ShardMap,
    buckets: MemoryBuckets,
    imports: Mutex<Vec<v1::ImportRequest>>,
    /// The shards with an import in flight, and the most that there were.
    busy: Mutex<(BTreeSet<u64>, usize)>,
    refuses: bool,
}

impl Sink for Cluster {
    type Error = &'static str;

    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), &'static str>> {
        Box::pin(async move {
            let shard_of = |record: &v1::ImportRecord| {
                let keyspace = self.map.keyspace_by_id(KeyspaceId(request.keyspace_id));
                let own = self.map.ring(keyspace.map_or(DEFAULT_RING_ID, |it| it.ring));
                own.locate(ring::position(3, request.keyspace_id, &record.key)).id.0
            };
            let shard = shard_of(&request.records[0]);
            assert!(request.records.iter().all(|record| shard_of(record) == shard));
            assert!(request.records.len() == 1 || request.encoded_len() <= 1 << 20);
            {
                let mut busy = self.busy.lock();
                assert!(busy.0.insert(shard), "a shard has one import in flight");
                busy.1 = busy.1.max(busy.0.len());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            self.busy.lock().0.remove(&shard);
            self.imports.lock().push(request);
            if self.refuses { Err("refused") } else { Ok(()) }
        })
    }

    fn compute(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async move { job() })
    }
}

impl Cluster {
    fn new(shards: u32) -> Cluster {
        let shard = |(id, arc): (u64, ring::Arc)| v1::Shard {
            id,
            start: arc.start().0,
            end: arc.end(),
            ..Default::default()
        };
        let mut shards: Vec<_> = (1..).zip(ring::equal_arcs(shards)).map(shard).collect();
        shards.push(v1::Shard::default());
        let cluster_id = "c".to_owned();
        let map = v1::ShardMap { cluster_id, hash_seed: 3, shards, ..Default::default() };
        Cluster {
            map: ShardMap::for_client(&map).unwrap(),
            buckets: MemoryBuckets::default(),
            imports: Mutex::default(),
            busy: Mutex::default(),
            refuses: false,
        }
    }

    /// Stores a data file, and returns the request that restores it.
    fn base(&self, records: &[Change]) -> v1::LoadRequest {
        let mut writer = FileWriter::new(NAME.to_owned(), &keys(1), [1; 32]);
        for it in records {
            let value = it.value.as_ref().unwrap();
            writer.push(it.keyspace, &it.key, value, it.version, it.expires_at_ms);
        }
        let (stored, entry) = writer.finish();
        self.buckets.insert(OBJECT, stored);
        restore(data_file(&entry))
    }

    /// Does the same for a change file.
    fn delta(&self, changes: &[Change]) -> v1::LoadRequest {
        let mut writer = ChangeWriter::new(NAME.to_owned(), &keys(1), [1; 32]);
        changes.iter().for_each(|change| writer.push(change));
        let (stored, entry) = writer.finish();
        self.buckets.insert(OBJECT, stored);
        restore(change_file(&entry, DELTA))
    }

    async fn load(
        &self,
        request: &v1::LoadRequest,
    ) -> Result<v1::LoadResponse, LoadError<&'static str>> {
        let bucket = self.buckets.open(&BucketUrl::parse("s3://bucket/main").unwrap()).unwrap();
        load(request, &*bucket, &keys(1), &self.map, self).await
    }

    async fn error(&self, request: &v1::LoadRequest) -> String {
        let Err(LoadError::Read(error)) = self.load(request).await else { panic!("it was read") };
        error.to_string()
    }

    /// Takes the imported records: `key=value`, with `@expiry` if there is one, or `-key`.
    fn take(&self) -> Vec<String> {
        let show = |record: v1::ImportRecord| {
            let (key, value) = (record.key.escape_ascii(), record.value.escape_ascii());
            match (record.deleted, record.expires_at_ms) {
                (true, _) => format!("-{key}"),
                (false, 0) => format!("{key}={value}"),
                (false, at_ms) => format!("{key}={value}@{at_ms}"),
            }
        };
        let imports = std::mem::take(&mut *self.imports.lock());
        imports.into_iter().flat_map(|import| import.records).map(show).collect()
    }
}

fn keys(byte: u8) -> Keys {
    Keys::new(vec![Key::parse(&[byte; 32]).unwrap()])
}

/// Returns a request that restores the keyspace 2 as 12.
fn restore(file: v1::LoadFile) -> v1::LoadRequest {
    let keyspace = v1::LoadKeyspace { source_id: 2, target_id: 12, fence: 9, ..Default::default() };
    v1::LoadRequest {
        file: Some(file),
        keyspaces: vec![keyspace],
        moment_version: MOMENT_MS << 16,
        version: VERSION,
        now_ms: NOW_MS,
        ..Default::default()
    }
}

fn put(key: &str, value: &str, written_ms: u64) -> Change {
    let (key, value) = (Bytes::from(key.to_owned()), Some(Bytes::from(value.to_owned())));
    Change { keyspace: 2, key, value, version: written_ms << 16, expires_at_ms: 0 }
}

fn expiring(key: &str, expires_at_ms: u64) -> Change {
    Change { expires_at_ms, ..put(key, "v", 1) }
}

fn many(records: usize, value_bytes: usize) -> Vec<Change> {
    (0..records).map(|n| put(&format!("{n:08}"), &"v".repeat(value_bytes), 1)).collect()
}

fn erase(request: &mut v1::LoadRequest, prefix: &str, before_ms: u64) {
    let (prefix_length, hash) = (prefix.len() as u32, sha256(prefix.as_bytes()));
    let erased = v1::ErasedPrefix { prefix_length, prefix_hash: hash.to_vec().into(), before_ms };
    request.keyspaces[0].erased.push(erased);
}

#[tokio::test(start_paused = true)]
async fn a_restore_gives_one_version_and_a_standby_keeps_versions_and_expired_records() {
    let cluster = Cluster::new(1);
    let other = Change { keyspace: 3, ..put("a", "other", 1) };
    let request = cluster.base(&[put("a", "1", 7), expiring("b", NOW_MS), other]);
    let counts = cluster.load(&request).await.unwrap();
    assert_eq!(counts, v1::LoadResponse { records: 1, expired: 1, bytes: 2, ..Default::default() });
    let import = cluster.imports.lock().pop().unwrap();
    assert_eq!((import.keyspace_id, import.fence, import.position), (12, 9, VERSION));
    assert!(import.is_restore && !import.is_base && import.records.len() == 1);

    cluster.load(&v1::LoadRequest { version: 0, now_ms: 0, position: 8, ..request }).await.unwrap();
    let import = cluster.imports.lock()[0].clone();
    assert!(import.is_base && !import.is_restore && import.position == 8);
    assert_eq!(import.records[0].version, 7 << 16);
    assert_eq!(cluster.take(), ["a=1", "b=v@5000"]);
}

#[tokio::test(start_paused = true)]
async fn changes_give_each_keys_last_one_and_hide_what_has_expired_or_was_erased() {
    let cluster = Cluster::new(1);
    let changes = vec![
        put("hot", "last", MOMENT_MS),
        put("hot", "too late", MOMENT_MS + 1),
        put("hot", "early", 3),
        put("hot", "last", MOMENT_MS),
        put("in the base", "v", 2),
        put("gone", "v", 3),
        Change { value: None, ..put("gone", "", 4) },
        put("expired", "v", 3),
        Change { expires_at_ms: NOW_MS, ..put("expired", "v", 4) },
        put("erased/old", "v", 9),
        put("erased/new", "v", 10),
        Change { keyspace: 3, ..put("hot", "other", 5) },
    ];
    let mut request = v1::LoadRequest { after_version: 2 << 16, ..cluster.delta(&changes) };
    erase(&mut request, "erased/", 10);
    let expected = ["erased/new=v", "-erased/old", "-expired", "-gone", "hot=last"];
    let counts = cluster.load(&request).await.unwrap();
    assert_eq!((counts.records, counts.deletions, counts.expired, counts.erased), (2, 1, 1, 1));
    assert_eq!(cluster.take(), expected);
    assert_eq!(load_changes(&request, changes, &cluster.map, &cluster).await, Ok(counts));
    assert_eq!(cluster.take(), expected);
}

#[tokio::test(start_paused = true)]
async fn prefixes_arcs_and_erasures_select_the_records_of_a_base() {
    let (cluster, records) = (Cluster::new(1), many(200, 1));
    let arcs = vec![v1::LoadArc { start: 1 << 63, end: 0 }];
    let prefix = Bytes::from("000000");
    let mut request = v1::LoadRequest { arcs, prefix, hash_seed: 8, ..cluster.base(&records) };
    erase(&mut request, "0000000", u64::MAX);
    cluster.load(&request).await.unwrap();
    let inside = records[10..100].iter().filter(|it| ring::position(8, 2, &it.key).0 >= 1 << 63);
    let expected: Vec<_> = inside.map(|it| format!("{}=v", it.key.escape_ascii())).collect();
    assert!(expected.len() > 20);
    assert_eq!(cluster.take(), expected);
}

#[tokio::test(start_paused = true)]
async fn renewing_counts_from_the_requests_time_and_spares_what_was_live_at_the_moment() {
    let cluster = Cluster::new(1);
    let records = [expiring("a", MOMENT_MS), expiring("b", MOMENT_MS + 70), put("c", "v", 1)];
    let request = v1::LoadRequest { renew_ttl: true, ..cluster.base(&records) };
    cluster.load(&request).await.unwrap();
    assert_eq!(cluster.take(), ["b=v@5070", "c=v"]);
}

#[tokio::test(start_paused = true)]
async fn every_record_reaches_its_shard_once_in_few_imports() {
    // The first takes several rounds, and the last has records that fill an import.
    for (shards, records, value_bytes, imports_max) in
        [(2, 20_000, 100, 6), (64, 20_000, 100, 64), (3, 4, 1 << 20, 4)]
    {
        let (cluster, records) = (Cluster::new(shards), many(records, value_bytes));
        let counts = cluster.load(&cluster.base(&records)).await.unwrap();
        assert_eq!(counts.records, records.len() as u64);
        let imports = cluster.imports.lock().clone();
        assert!(imports.len() <= imports_max, "{} imports on {shards} shards", imports.len());
        let mut keys: Vec<_> =
            imports.iter().flat_map(|it| &it.records).map(|it| &it.key).collect();
        keys.sort();
        assert!(keys.into_iter().eq(records.iter().map(|it| &it.key)));
        assert!(shards != 64 || cluster.busy.lock().1 == SHARDS_AT_ONCE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rate_spreads_the_imports() {
    let cluster = Cluster::new(3);
    let request = v1::LoadRequest { bytes_per_second: 10_000, ..cluster.base(&many(1_000, 92)) };
    let began = Instant::now();
    cluster.load(&request).await.unwrap();
    assert!((10_000..10_100).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
    assert!(cluster.imports.lock().len() >= 40);
}

#[tokio::test(start_paused = true)]
async fn a_bad_file_is_named_and_nothing_is_imported() {
    let cluster = Cluster::new(1);
    for store in [Cluster::base, Cluster::delta] {
        let request = store(&cluster, &many(3, 1));
        let check = v1::LoadRequest { check_only: true, ..request.clone() };
        assert_eq!(cluster.load(&check).await, Ok(v1::LoadResponse::default()));
        let mut stored = cluster.buckets.remove(OBJECT).unwrap().to_vec();
        assert_eq!(cluster.error(&request).await, format!("{OBJECT} is missing"));
        *stored.last_mut().unwrap() ^= 1;
        cluster.buckets.insert(OBJECT, stored);
        for request in [&request, &check] {
            assert!(cluster.error(request).await.starts_with(&format!("{OBJECT} is damaged")));
        }
    }
    let Ok(File::Changes(mut entry, _)) = File::of(&cluster.delta(&many(3, 1))) else { panic!() };
    for (changes, why) in [(2, "more than its delta lists"), (4, "totals differ")] {
        entry.changes = changes;
        assert!(cluster.error(&restore(change_file(&entry, DELTA))).await.contains(why));
    }
    assert!(cluster.take().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_invalid_request_reads_nothing_and_a_failed_import_ends_the_load() {
    let cluster = Cluster { refuses: true, ..Cluster::new(1) };
    let request = cluster.delta(&many(3, 600 << 10));
    let spoilers: [fn(&mut v1::LoadRequest); 7] = [
        |it| it.file = None,
        |it| it.version = 0,
        |it| it.moment_version = 0,
        |it| (it.renew_ttl, it.now_ms) = (true, 0),
        |it| it.keyspaces.push(it.keyspaces[0].clone()),
        |it| it.keyspaces[0].erased.push(v1::ErasedPrefix::default()),
        |it| it.arcs.push(v1::LoadArc { start: 2, end: 1 }),
    ];
    for spoil in spoilers {
        let mut request = request.clone();
        spoil(&mut request);
        assert!(matches!(cluster.load(&request).await, Err(LoadError::Read(Error::Invalid(_)))));
    }
    assert_eq!(cluster.buckets.calls(), 0);
    assert_eq!(cluster.load(&request).await, Err(LoadError::Import("refused")));
    assert_eq!(cluster.imports.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_subscription_follows_its_keyspace_and_no_stranger() {
    let cluster = Cluster::new(1);
    let pair = |name: &str, source_id, target_id| v1::RenumberedKeyspace {
        name: name.to_owned(),
        source_id,
        target_id,
    };
    let keyspaces = vec![pair("users", 5, 15), pair("left-out", 0, 16)];
    let renumbering = Some(v1::LoadRenumbering { subscriptions_id: 2, keyspaces });
    for (name, old, new) in [("users", 5, 15), ("users", 4, 1), ("left-out", 6, 16), ("no", 7, 1)] {
        let keyspace = name.to_owned();
        let settings = v1::SubscriptionRecord { keyspace, keyspace_id: old, ..Default::default() };
        let key = subscription_key("s", SubscriptionKey::Settings).into();
        let record = Change { key, value: Some(settings.encode_to_vec().into()), ..put("", "", 1) };
        let request =
            v1::LoadRequest { renumbering: renumbering.clone(), ..cluster.base(&[record]) };
        cluster.load(&request).await.unwrap();
        let value = cluster.imports.lock().pop().unwrap().records.remove(0).value;
        assert_eq!(v1::SubscriptionRecord::decode(value).unwrap().keyspace_id, new);
    }
}

#[tokio::test(start_paused = true)]
async fn records_are_divided_by_the_shards_of_their_own_ring() {
    let mut cluster = Cluster::new(4);
    let mut map = cluster.map.to_proto();
    map.shards.iter_mut().filter(|shard| shard.id != 0).for_each(|shard| shard.ring = 1);
    map.shards.push(v1::Shard { id: 9, ..Default::default() });
    map.rings.push(v1::Ring { id: 1, name: "us".to_owned(), ..Default::default() });
    let (name, entity_rule) = ("users".to_owned(), Some(EntityRule::Whole.into()));
    map.keyspaces.push(v1::Keyspace { id: 12, name, entity_rule, ring: 1, ..Default::default() });
    cluster.map = ShardMap::for_client(&map).unwrap();
    cluster.load(&cluster.base(&many(100, 1))).await.unwrap();
    assert_eq!(cluster.imports.lock().len(), 4);
}

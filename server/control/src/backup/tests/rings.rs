//! Tests the backups of the ring `us` on n2 and n3, under a controller that may not use its bucket
//! and has no change feed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use coracle_backup::base::Base;
use coracle_backup::delta::{ChangeWriter, DeltaName, Series};
use coracle_backup::manifest::RingEntry;
use coracle_backup::{Bucket, BucketUrl, Buckets, Error, Keys, catalog, layout};
use coracle_proto::entity::EntityRule;
use coracle_proto::reason::Reason;
use coracle_proto::shard_map::{DEFAULT_RING_ID, RingId};
use coracle_proto::{peer, rings, v1};
use coracle_raft::state_machine::ReadView;

use super::cluster::{Nodes, start};
use super::continuous::{USERS, chain, soon, stored};
use super::series::entry;
use super::{backup, complete, create, run_until, single};
use crate::backup::testing::{US, add_ring, keyspace};
use crate::backup::{Loss, begin_all_series};
use crate::fake_cluster::Leader;
use crate::node_backup::CHUNK_BYTES_MAX;

/// A URL that n1 does not allow.
const US_URL: &str = "s3://us/prod";

fn of_us(name: &str) -> v1::BackupSettings {
    let (name, url, ring) = (name.to_owned(), US_URL.to_owned(), "us".to_owned());
    v1::BackupSettings { name, url, ring, ..Default::default() }
}

fn continuous(name: &str) -> v1::BackupSettings {
    v1::BackupSettings { continuous: true, ..of_us(name) }
}

fn us_entry() -> Option<RingEntry> {
    Some(RingEntry { name: "us".to_owned(), regions: vec!["iad".to_owned()] })
}

async fn change_map(controller: &Leader, edit: impl Fn(&mut v1::ShardMap) + Send + Sync) {
    let changed = controller.records.change(|map, _| {
        edit(map);
        Ok(true)
    });
    controller.map.update_from_proto(&changed.await.unwrap().map).unwrap();
}

/// Starts a cluster with the keyspace `users` in `us`, and `local` in `default`.
async fn start_rings() -> (Leader, Arc<Nodes>) {
    let (controller, nodes) = start().await;
    let edit = |map: &mut v1::ShardMap| {
        add_ring(map);
        for (id, name, ring) in [(USERS, "users", US), (3, "local", rings::DEFAULT)] {
            let entity_rule = Some(EntityRule::Whole.into());
            map.keyspaces.push(v1::Keyspace { entity_rule, ring, ..keyspace(id, name) });
        }
    };
    change_map(&controller, edit).await;
    *nodes.write_part.lock() = Some(Box::new(|nodes, _, part| Some(write_part(nodes, part))));
    (controller, nodes)
}

/// Writes the feed's changes into one file, as a node of the ring would.
fn write_part(nodes: &Nodes, part: &peer::WritePart) -> peer::PartWritten {
    let name = layout::change_file(&part.series, part.from, part.to, 1, 0);
    let mut file = ChangeWriter::new(name.clone(), &Keys::default(), [0; 32]);
    let log = nodes.feed.log.lock();
    let is_asked = |it: &&v1::Change| (part.from + 1..=part.to).contains(&it.version);
    for change in log.iter().filter(is_asked).filter(|_| !part.arcs.is_empty()) {
        file.push(&stored(change));
    }
    if file.is_empty() {
        return peer::PartWritten::default();
    }
    let (bytes, file) = file.finish();
    nodes.buckets.insert(&format!("{}/{name}", part.url), bytes);
    peer::PartWritten { files: vec![file.to_json()], bytes: file.bytes, ..Default::default() }
}

fn us_bucket(nodes: &Nodes) -> Arc<dyn Bucket> {
    nodes.buckets.open(&BucketUrl::parse(US_URL).unwrap().join("main")).unwrap()
}

#[tokio::test]
async fn a_controller_outside_the_ring_completes_and_prunes_its_bases() {
    let (controller, nodes) = start_rings().await;
    assert!(controller.backup.uploader.open(US_URL).is_err());
    for _ in 0..3 {
        create(&controller, v1::BackupSettings { keep_ms: 1, ..of_us("main") }).await.unwrap();
        let is_pruned = async || {
            let entry = entry(&controller, "main").await;
            !entry.is_running() && !entry.prune_due
        };
        run_until(&controller, is_pruned).await;
    }
    assert_eq!(backup(&controller).await.prune_error, "");
    let bases = catalog::list(&*us_bucket(&nodes)).await.unwrap();
    assert_eq!(bases.len(), 2);
    let base = Base::open(us_bucket(&nodes), &bases[1].folder, Keys::default()).await.unwrap();
    let manifest = base.manifest();
    let names: Vec<&str> = manifest.keyspaces.iter().map(|it| it.name.as_str()).collect();
    assert_eq!((names, manifest.without.len()), (vec!["users"], 0));
    assert_eq!((&manifest.ring, manifest.replicas, manifest.nodes), (&us_entry(), 2, 2));
    assert_eq!(*nodes.fixed_rings.lock(), BTreeSet::from([RingId(US)]));
    let warnings = controller.backup.warnings();
    let uncovered = warnings.iter().find(|it| it.name == "ring_without_backup").unwrap();
    assert!(uncovered.detail.starts_with("ring default has keyspaces"), "{uncovered:?}");
}

#[tokio::test]
async fn a_controller_outside_the_ring_reads_and_inlines_no_change() {
    let (controller, nodes) = start_rings().await;
    create(&controller, continuous("main")).await.unwrap();
    complete(&controller).await;
    let version = soon();
    nodes.feed.write(version, Some("secret".into()));
    run_until(&controller, async || chain(&controller).await.cursor >= version).await;

    let series = Series::all(&us_bucket(&nodes), &Keys::default()).await.unwrap().remove(0);
    let recorded = chain(&controller).await;
    let links: Vec<DeltaName> = series.chain(recorded.began, recorded.cursor).await.unwrap().links;
    let mut changes = 0;
    for name in links {
        let delta = series.open(name).await.unwrap();
        let state = series.state(&delta).await.unwrap();
        assert_eq!((delta.inline.len(), state.ring, state.keyspaces.len()), (0, us_entry(), 1));
        changes += delta.files.iter().map(|file| file.changes).sum::<u64>();
    }
    assert_eq!(changes, 1);
    let cursor = async |ring| controller.plane.backup_cursor(ring).await.unwrap();
    assert_eq!(cursor(RingId(US)).await, Some(recorded.cursor));
    assert_eq!(cursor(DEFAULT_RING_ID).await, None, "the other ring holds nothing");
}

#[tokio::test]
async fn the_relay_moves_large_objects_keeps_errors_and_tries_another_node() {
    let (controller, nodes) = start_rings().await;
    let bucket = controller.backup.open_url("us", US_URL).unwrap();
    nodes.refuses_relay.store(2, SeqCst);
    for size in [0, CHUNK_BYTES_MAX, 2 * CHUNK_BYTES_MAX + 1] {
        let object: Bytes = (0..size).map(|at| (at % 251) as u8).collect();
        bucket.put("folder/object", object.clone()).await.unwrap();
        assert!(bucket.get("folder/object", size as u64).await.unwrap() == object);
        assert_eq!(bucket.size("folder/object").await, Ok(Some(size as u64)));
    }
    assert_eq!(nodes.refused_relays.load(SeqCst), 1, "the calls stay with n3");
    assert_eq!(bucket.list("").await.unwrap().folders, ["folder"]);
    assert_eq!(bucket.list("folder").await.unwrap().objects[0].0, "object");
    assert!(matches!(bucket.get("folder/object", 1).await, Err(Error::Damaged { .. })));
    bucket.delete("folder/object").await.unwrap();
    assert_eq!(bucket.size("folder/object").await, Ok(None));
    assert!(matches!(bucket.get("folder/object", 1).await, Err(Error::Missing { .. })));
    nodes.buckets.deny_writes(true);
    assert!(matches!(bucket.put("other", Bytes::new()).await, Err(Error::Denied { .. })));
    nodes.are_cut_off.store(true, SeqCst);
    let error = bucket.list("").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert!(error.to_string().contains("reaches no node of ring us"), "{error}");
}

#[tokio::test]
async fn a_put_to_a_folder_goes_to_the_node_that_has_found_an_object_until_it_fails() {
    let (controller, nodes) = start_rings().await;
    let bucket = controller.backup.open_url("us", "/mnt/us/main").unwrap();
    nodes.refuses_relay.store(2, SeqCst);
    let error = bucket.put("delta", Bytes::new()).await.unwrap_err();
    assert!(error.to_string().contains("through n2"), "{error}");
    bucket.put("delta", Bytes::new()).await.unwrap();

    assert_eq!(bucket.size("delta").await, Ok(Some(0)));
    nodes.refuses_relay.store(3, SeqCst);
    assert_eq!(bucket.size("absent").await, Ok(None), "so would a node without the mount say");
    let error = bucket.put("next", Bytes::new()).await.unwrap_err();
    assert!(error.to_string().contains("through n3"), "{error}");
    bucket.put("next", Bytes::new()).await.unwrap();
}

#[tokio::test]
async fn a_node_relays_only_within_its_allowed_urls() {
    let (controller, _nodes) = start_rings().await;
    let (url, verb) = (US_URL.to_owned(), peer::BucketVerb::List.into());
    let call = peer::BucketCall { url, verb, ..Default::default() };
    let done = controller.plane.handle_command(peer::cluster_command::Kind::BucketCall(call)).await;
    assert!(done.error.contains("backup.allow of n1"), "{done:?}");
}

#[tokio::test]
async fn a_backup_keeps_its_ring_and_the_limit_counts_in_each() {
    let (controller, nodes) = start_rings().await;
    let refusal = async |settings| create(&controller, settings).await.unwrap_err();
    let unknown = refusal(v1::BackupSettings { ring: "su".to_owned(), ..single() }).await;
    assert_eq!(unknown.reason, Reason::InvalidArgument);
    nodes.are_cut_off.store(true, SeqCst);
    assert!(refusal(of_us("main")).await.message.contains("none has checked"));
    let ring = "default".to_owned();
    let home = v1::BackupSettings { name: "home".to_owned(), continuous: true, ring, ..single() };
    create(&controller, home).await.expect("the other ring takes no part");
    assert_eq!(entry(&controller, "home").await.settings.ring, "");

    nodes.are_cut_off.store(false, SeqCst);
    for name in ["main", "second"] {
        create(&controller, continuous(name)).await.unwrap();
    }
    assert!(refusal(continuous("third")).await.message.starts_with("ring us has 2 continuous"));
    let released = refusal(v1::BackupSettings { ring: String::new(), ..of_us("main") }).await;
    assert!(released.message.contains("covers ring us"), "{released}");
    assert_eq!(controller.backup.backups_of("us").await.unwrap(), ["main", "second"]);
    assert_eq!(controller.backup.backups_of("default").await.unwrap(), ["home"]);
}

#[tokio::test]
async fn a_loss_in_one_ring_moves_only_its_backups_to_a_new_series() {
    let (controller, _nodes) = start_rings().await;
    create(&controller, of_us("main")).await.unwrap();
    create(&controller, v1::BackupSettings { name: "home".to_owned(), ..single() }).await.unwrap();
    let (home, loss) =
        (entry(&controller, "home").await, Loss { kept_upto: 7, lost_before: soon() });
    let begin = move |state: &ReadView| {
        begin_all_series(state, "c", |ring, _| (ring == "us").then_some(loss), &mut 100, 0)
    };
    let write = controller.records.read_as_leader(begin).await.unwrap().unwrap();
    assert!(controller.records.commit(vec![write]).await.unwrap());
    let main = entry(&controller, "main").await;
    assert_eq!(main.marker.as_ref().map(|due| due.kept_upto), Some(7));
    assert_eq!(entry(&controller, "home").await, home);

    let record = |map: &mut v1::ShardMap| {
        (map.rings[1].kept_upto, map.rings[1].lost_before) = (7, loss.lost_before);
    };
    change_map(&controller, record).await;
    assert_eq!(controller.backup.cached_loss(&main).unwrap(), loss);
    assert_eq!(controller.backup.cached_loss(&home).unwrap().lost_before, 0);
}

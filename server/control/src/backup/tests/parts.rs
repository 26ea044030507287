//! Tests the parts of deltas against a change feed of many shards that counts what it sends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use coracle_backup::delta::{
    Change, ChangeFile, ChangeWriter, DeltaName, DeltaWriter, NewDelta, Series,
};
use coracle_backup::{Keys, layout};
use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{self, PartArc, WritePart};
use coracle_proto::reason::Fault;
use coracle_proto::shard_map::RingId;
use coracle_proto::{formats, v1};
use coracle_raft::clock::HybridTime;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, pending, ready};
use parking_lot::Mutex;
use prost::Message;

use super::cluster::{ALLOWED, FOLDER, Nodes, next_controller, start};
use super::continuous::{Feed, USERS, backed_up, chain, check_chain, rewind, soon, stored};
use super::run_until;
use super::series::bucket;
use crate::backup::part::{PartWriter, Written};
use crate::fake_cluster::Leader;
use crate::{ChangeFeed, FeedPlace, KeyspaceArc};

/// Positions of each of the 64 shards.
const WIDTH: u64 = 1 << 58;
const CHANGES: u64 = 2_000;
const PAGE_CHANGES: usize = 8;

#[derive(Default)]
struct Shards {
    feed: Arc<Feed>,
    /// Whether the shards split and merge between any two pages.
    reshape: bool,
    /// Sent changes after which they stop answering.
    stall_after: Option<u64>,
    pages: AtomicU64,
    /// Changes that were sent with their values.
    sent: AtomicU64,
}

impl Shards {
    /// Writes two keys of each shard in turns, at versions that lie `step` apart.
    fn fill(self, after: u64, step: u64) -> Arc<Shards> {
        self.feed.log.lock().extend((1..=CHANGES).map(|number| {
            let (version, half) = (after + number * step, number % 128);
            let entry = Some(v1::Entry { value: vec![7; 32].into(), version, expires_at_ms: 7 });
            let (key, position) = (format!("k{half}").into(), half * (WIDTH / 2));
            v1::Change { key, version, entry, position, ..Default::default() }
        }));
        Arc::new(self)
    }

    fn between(&self, (start, end): (u64, u64), after: u64, upto: u64) -> Vec<v1::Change> {
        let is_wanted = |it: &&v1::Change| {
            (start..=end.wrapping_sub(1)).contains(&it.position)
                && (after + 1..=upto).contains(&it.version)
        };
        self.feed.log.lock().iter().filter(is_wanted).cloned().collect()
    }

    /// Writes a part into one file, as another node would.
    fn write_part(&self, nodes: &Nodes, part: &WritePart) -> peer::PartWritten {
        let tag = part.arcs[0].start;
        let name = layout::change_file(&part.series, part.from, part.to, tag, 0);
        let mut file = ChangeWriter::new(name.clone(), &Keys::default(), [0; 32]);
        for arc in &part.arcs {
            let changes = self.between((arc.start, arc.end), arc.after, part.to);
            changes.iter().for_each(|change| file.push(&stored(change)));
        }
        let (bytes, file) = file.finish();
        self.sent.fetch_add(file.changes, SeqCst);
        nodes.buckets.insert(&format!("{}/{name}", part.url), bytes);
        let bytes = file.bytes + 128 * file.changes;
        peer::PartWritten { files: vec![file.to_json()], bytes, ..Default::default() }
    }
}

fn arcs() -> impl Iterator<Item = KeyspaceArc> {
    let starts = (0..64).map(|shard| shard * WIDTH);
    starts.map(|start: u64| KeyspaceArc { keyspace: USERS, start, end: start.wrapping_add(WIDTH) })
}

impl ChangeFeed for Shards {
    fn changed(
        &self,
        _: RingId,
        _: Vec<u32>,
        _: u64,
    ) -> BoxFuture<'static, Result<Vec<KeyspaceArc>, Fault>> {
        ready(Ok(arcs().collect())).boxed()
    }

    fn changes(
        &self,
        place: FeedPlace,
        upto: u64,
        keys_only: bool,
    ) -> BoxFuture<'static, Result<peer::ChangesResponse, Fault>> {
        if self.stall_after.is_some_and(|changes| self.sent.load(SeqCst) >= changes) {
            return pending().boxed();
        }
        let KeyspaceArc { start, end, .. } = place.arc;
        let is_split = self.reshape && self.pages.fetch_add(1, SeqCst) % 3 == 1;
        let end = if is_split { start.wrapping_add(WIDTH / 2) } else { end };
        let mut changes = self.between((start, end), place.after, upto);
        let more = changes.len() > PAGE_CHANGES;
        changes.truncate(PAGE_CHANGES);
        self.sent.fetch_add(if keys_only { 0 } else { changes.len() as u64 }, SeqCst);
        let upto = if more { changes[PAGE_CHANGES - 1].version } else { upto };
        let changes = changes.iter().map(|change| change.encode_to_vec().into()).collect();
        ready(Ok(peer::ChangesResponse { end, changes, upto, more, last_key: Bytes::new() }))
            .boxed()
    }

    fn renew_holds(&self, _: RingId) -> BoxFuture<'static, Result<(), Fault>> {
        ready(Ok(())).boxed()
    }
}

/// Returns a part with all arcs and tiny files.
fn whole(to: u64) -> WritePart {
    let arc = |KeyspaceArc { keyspace, start, end }| PartArc { keyspace, start, end, after: 0 };
    WritePart {
        url: format!("{ALLOWED}/main"),
        series: layout::series(0, "c"),
        to,
        arcs: arcs().map(arc).collect(),
        file_bytes: 512,
        delta_bytes_max: 1 << 30,
        timeout_ms: 30_000,
        ..Default::default()
    }
}

/// Asks a node for a part, as the controller of another would.
async fn ask(node: &Leader, part: WritePart) -> Result<Written, String> {
    let done = node.plane.handle_command(Kind::WritePart(part)).await;
    if !done.error.is_empty() {
        return Err(done.error);
    }
    Ok(Written::from_proto(peer::PartWritten::decode(done.body).unwrap()).unwrap())
}

/// Checks that the files have each change up to `to` once, and those of a key in order.
async fn check_files(nodes: &Nodes, shards: &Shards, files: Vec<ChangeFile>, to: u64) {
    let series = Series::new(bucket(nodes, "main"), &layout::series(0, "c"), Keys::default());
    let delta = NewDelta { name: DeltaName { from: 0, to }, files, ..NewDelta::default() };
    DeltaWriter::new(series.clone()).put(&delta, [0; 32]).await.unwrap();
    let mut changes = series.changes(&series.chain(0, to).await.unwrap(), None);
    let (mut found, mut newest) = (Vec::<Change>::new(), BTreeMap::new());
    while let Some(batch) = changes.next().await.unwrap() {
        found.extend(batch.changes);
    }
    for change in &found {
        assert!(newest.insert(change.key.clone(), change.version) < Some(change.version));
    }
    found.sort_by_key(|change| change.version);
    assert!(found == shards.between((0, 0), 0, to).iter().map(stored).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_backlog_on_many_shards_is_read_once_although_a_node_refuses_its_parts() {
    let (controller, nodes, feed) = backed_up().await;
    let finalize = controller.records.change(|map, _| {
        map.active_version = formats::FLOOR;
        Ok(true)
    });
    finalize.await.unwrap();
    controller.map.update_from_proto(&controller.records.load().await.unwrap().map).unwrap();
    let (now, at) = (soon(), |ms| HybridTime::at_ms(ms).0);
    rewind(&controller, &nodes, now - at(40_000)).await;
    let shards = Shards { feed: feed.clone(), ..Shards::default() }.fill(now - at(40_000), at(10));
    let (asked, remote) = (Arc::new(Mutex::new(Vec::new())), shards.clone());
    let record = asked.clone();
    *nodes.write_part.lock() = Some(Box::new(move |nodes, node, part| {
        record.lock().push((node, part.from));
        (node == 2).then(|| remote.write_part(nodes, part))
    }));
    nodes.small_deltas.store(true, SeqCst);
    nodes.buckets.deny_replacing(true);
    let controller = next_controller(&controller, &nodes);
    controller.plane.set_change_feed(shards.clone());

    run_until(&controller, async || chain(&controller).await.cursor >= now - at(10_000)).await;
    assert!(check_chain(&controller, &nodes, &feed).await >= 4);
    assert_eq!(shards.sent.load(SeqCst), CHANGES);
    let deltas_of = |node: u64| {
        let mut deltas = asked.lock().clone();
        deltas.retain(|it| it.0 == node);
        deltas.dedup();
        deltas.len()
    };
    assert!(deltas_of(2) >= 3);
    assert_eq!(deltas_of(3), 1, "a node that has failed is avoided");
}

#[tokio::test]
async fn a_keys_changes_ascend_through_the_files_across_splits_and_merges() {
    let (node, nodes) = start().await;
    let shards = Shards { reshape: true, ..Shards::default() }.fill(0, 1);
    node.plane.set_change_feed(shards.clone());
    let written = ask(&node, whole(1_500)).await.unwrap();
    assert!(written.files.len() > 50);
    check_files(&nodes, &shards, written.files, 1_500).await;
    assert!(shards.sent.load(SeqCst) <= 1_500);
}

#[tokio::test]
async fn a_part_reads_nothing_more_while_the_bucket_is_away_and_nothing_again_afterwards() {
    let ((controller, nodes), shards) = (start().await, Shards::default().fill(0, 1));
    let sent_at_waits = Mutex::new(Vec::new());
    let on_wait = |_: &str| {
        let mut sent = sent_at_waits.lock();
        sent.push(shards.sent.load(SeqCst));
        nodes.buckets.set_unavailable(sent.len() < 2);
    };
    let (part, bucket) = (whole(CHANGES), bucket(&nodes, "main"));
    let writer = PartWriter {
        part: &part,
        inline_bytes_max: Some(64),
        feed: &*shards,
        bucket: &*bucket,
        uploader: &controller.backup.uploader,
        exec: &*controller.backup.exec,
        name: "the controller",
        on_wait: &on_wait,
    };
    nodes.buckets.set_unavailable(true);
    let written = writer.write().await.unwrap();
    assert!(sent_at_waits.lock()[1] < 200, "only two files and the pages are in memory");
    assert_eq!(shards.sent.load(SeqCst), CHANGES);
    check_files(&nodes, &shards, written.files, CHANGES).await;
}

#[tokio::test]
async fn a_part_stops_once_its_delta_is_too_large() {
    let ((node, _nodes), shards) = (start().await, Shards::default().fill(0, 1_000));
    node.plane.set_change_feed(shards.clone());
    let part = WritePart { delta_bytes_max: 128 << 10, ..whole(CHANGES * 1_000) };
    let end = ask(&node, part).await.unwrap().tally.earlier_end(0).unwrap();
    assert!((150_000..300_000).contains(&end), "{end}");
    assert!(shards.sent.load(SeqCst) < CHANGES / 2);
}

#[tokio::test]
async fn a_node_deletes_the_files_of_a_part_that_takes_too_long() {
    let (node, nodes) = start().await;
    node.plane.set_change_feed(Shards { stall_after: Some(100), ..Shards::default() }.fill(0, 1));
    let error = ask(&node, WritePart { timeout_ms: 2_000, ..whole(CHANGES) }).await.unwrap_err();
    assert!(error.contains("too slow"), "{error}");
    assert!(nodes.buckets.calls() > 0 && nodes.buckets.objects().is_empty());
}

#[tokio::test]
async fn a_node_writes_no_part_with_another_key_or_without_the_mount() {
    let (node, nodes) = start().await;
    node.plane.set_change_feed(Shards::default().fill(0, 1));
    let (url, must_find) = (format!("{FOLDER}/main"), "manifest.crb".to_owned());
    for (part, why) in [
        (WritePart { key_id: "0123".to_owned(), ..whole(99) }, "the same first key"),
        (WritePart { url, must_find, ..whole(99) }, "mount one shared file system"),
        (WritePart { url: "s3://other/main".to_owned(), ..whole(99) }, "backup.allow"),
    ] {
        let error = ask(&node, part).await.unwrap_err();
        assert!(error.contains(why), "{error}");
    }
    assert!(nodes.buckets.objects().is_empty());
}

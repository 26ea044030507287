//! Tests how long scans keep their versions, what that costs, and what ends it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::shard_map::ShardId;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::feed::retention::Retention;
use coracle_server_request::scan::{Scan, ScanStream, open};
use coracle_storage_env::exec::Exec;
use coracle_storage_env::testing::VirtualExec;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::service_harness::{Node, Nodes, key_on, put, shard_map, until};
use crate::service_scan::{fill, keys, scan};
use crate::service_scan_readers::read_ahead;
use crate::service_split::{publish_map, split};

type Page = v1::ScanResponse;

/// Two nodes that hold history. `default` has 400 keys, in five pages or more.
struct Fixture {
    nodes: Nodes,
    all: Vec<Bytes>,
    is_short_of_space: Arc<AtomicBool>,
    _retention: DropGuard,
}

impl Fixture {
    async fn start() -> Fixture {
        let (nodes, stop) = (Nodes::start().await, CancellationToken::new());
        let is_short_of_space = Arc::new(AtomicBool::new(false));
        for node in [&nodes.one, &nodes.two] {
            let is_short = is_short_of_space.clone();
            let is_short = Arc::new(move |_| is_short.load(Ordering::SeqCst).then(String::new));
            tokio::spawn(Retention::new(node.feed.peers.clone(), is_short).run(stop.clone()));
        }
        let all = fill(&nodes.one, 400).await.into_keys().collect();
        Fixture { nodes, all, is_short_of_space, _retention: stop.drop_guard() }
    }

    /// Lets time pass, and then moves every shard's clock with a write.
    async fn pass(&self, seconds: u64) {
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            tokio::time::advance(Duration::from_millis(1_900)).await;
            sleep(Duration::from_millis(100)).await;
        }
        for shard in 1..=4 {
            self.nodes.one.put(put(&key_on(shard), "later")).await.unwrap();
        }
    }

    /// Returns on how many replicas a version of `default` is readable.
    fn readable(&self, version: u64) -> usize {
        let groups = [&self.nodes.one, &self.nodes.two].map(|node| node.host.groups()).concat();
        groups.iter().filter(|group| group.threshold(1) <= version).count()
    }

    async fn entries_of_shard_one(&self) -> u64 {
        let group = self.nodes.one.host.group(ShardId(1)).unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        group.read(deadline, |view| view.position.index).await.unwrap()
    }
}

async fn stream(node: &Node, request: v1::ScanRequest, reads_to_end: bool) -> ScanStream {
    stream_with(node, request, reads_to_end.then_some(("coracle-reads-to-end", "1"))).await
}

async fn stream_with(
    node: &Node,
    request: v1::ScanRequest,
    header: Option<(&'static str, &str)>,
) -> ScanStream {
    let mut headers = tonic::metadata::MetadataMap::new();
    if let Some((name, value)) = header {
        headers.insert(name, value.parse().unwrap());
    }
    let ctx = RequestContext::from_metadata(&headers).unwrap();
    let exec: Arc<dyn Exec> = Arc::new(VirtualExec::default());
    open(
        Scan::begin(node.router.clone(), request, ctx).await.unwrap(),
        node.door.features().holds.clone(),
        &exec,
    )
}

/// Reads one page on a stream of its own, as `scan_pages` does in Python.
async fn page(node: &Node, request: &v1::ScanRequest, after: Option<&Page>) -> Result<Page, Fault> {
    let resume_token = after.map(|page| page.resume_token.clone()).unwrap_or_default();
    let request = v1::ScanRequest { resume_token, ..request.clone() };
    let mut reader = stream_with(node, request, Some(("coracle-reads-first", "1"))).await;
    let first = reader.next().await?.unwrap();
    assert!(rest(&mut reader).await.is_empty(), "the node builds no page that would be dropped");
    Ok(first)
}

async fn rest(reader: &mut ScanStream) -> Vec<Page> {
    let mut pages = Vec::new();
    while let Some(page) = reader.next().await.unwrap() {
        pages.push(page);
    }
    pages
}

#[tokio::test(start_paused = true)]
async fn scan_by_tokens_lives_while_it_advances_on_any_node_and_through_a_split() {
    let it = Fixture::start().await;
    let (one, two) = (&it.nodes.one, &it.nodes.two);
    let mut pages = vec![page(one, &scan(), None).await.unwrap()];
    while !pages.last().unwrap().done {
        if pages.len() == 3 {
            // No node names the version any more, so the child's leader has only the hold.
            it.pass(100).await;
            publish_map(&it.nodes, &split(&it.nodes).await);
            it.pass(150).await;
        } else {
            it.pass(200).await;
        }
        pages.push(page([one, two][pages.len() % 2], &scan(), pages.last()).await.unwrap());
    }
    assert!(pages.len() > 4, "more than ten minutes: {} pages", pages.len());
    assert_eq!(keys(&pages), it.all);
    assert_eq!(it.readable(pages[0].version), 5);
    it.pass(410).await;
    assert_eq!(it.readable(pages[0].version), 0);
    let gone = page(two, &scan(), pages.first()).await.unwrap_err();
    assert_eq!(gone.reason, Reason::VersionGone);
    assert!(gone.message.contains("300 s after each page"), "{gone}");
    it.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scans_of_one_shard_outlive_the_history_on_a_stream_and_on_a_pipeline() {
    let it = Fixture::start().await;
    let (one, two) = (&it.nodes.one, &it.nodes.two);
    for key in ["r/1", "r/2", "r/3", "r/4"] {
        one.put(v1::PutRequest { keyspace: "rows".into(), ..put(key, "") }).await.unwrap();
    }
    let (keyspace, prefix) = ("rows".into(), "r/".into());
    let row = v1::ScanRequest { keyspace, prefix, page_entries: 1, ..scan() };
    let mut reader = stream(two, row, true).await;
    let mut found = vec![reader.next().await.unwrap().unwrap()];
    let pipelined = async |resume_token| {
        let only_shard = Some(v1::Route { shard: 3, shard_epoch: 0 });
        let request = Operation::Scan(v1::ScanRequest { only_shard, resume_token, ..scan() });
        let ctx = RequestContext::client(None);
        match one.enter(request, ctx).await.unwrap() {
            Answer::Scan(page) => page,
            other => panic!("{other:?}"),
        }
    };
    let first = pipelined(Bytes::new()).await;
    it.pass(200).await;
    assert!(!first.done && pipelined(first.resume_token).await.version == first.version);
    found.push(reader.next().await.unwrap().unwrap());
    it.pass(280).await;
    found.extend(rest(&mut reader).await);
    assert_eq!(keys(&found), ["r/1", "r/2", "r/3", "r/4"]);
    it.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn short_scans_hold_nothing_and_many_long_ones_cost_few_entries() {
    let it = Fixture::start().await;
    let one = &it.nodes.one;
    let whole = page(one, &v1::ScanRequest::default(), None).await.unwrap();
    let read = rest(&mut stream(one, scan(), true).await).await;
    assert!(whole.done && read.len() > 4);
    it.pass(1).await;
    let before = it.entries_of_shard_one().await;
    it.pass(70).await;
    assert_eq!(it.entries_of_shard_one().await, before + 1, "only the write");
    assert_eq!(it.readable(read[0].version), 0);

    let (small, mut pages) = (v1::ScanRequest { page_entries: 1, limit: 2, ..scan() }, Vec::new());
    for number in 0..300 {
        pages.push(page([one, &it.nodes.two][number % 2], &small, None).await.unwrap());
        sleep(Duration::from_millis(10)).await;
    }
    it.pass(1).await;
    let before = it.entries_of_shard_one().await;
    it.pass(200).await;
    assert_eq!(it.readable(pages[0].version), 4);
    let entries = it.entries_of_shard_one().await - before;
    assert!(entries <= 4, "{entries} entries");
    it.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn version_is_kept_unless_the_client_is_known_to_have_read_all() {
    for reads_to_end in [false, true] {
        let it = Fixture::start().await;
        let mut reader = stream(&it.nodes.one, scan(), reads_to_end).await;
        let first = reader.next().await.unwrap().unwrap();
        // The one client drops what was sent, and the other's connection breaks.
        if !reads_to_end {
            rest(&mut reader).await;
        }
        drop(reader);
        it.pass(100).await;
        page(&it.nodes.two, &scan(), Some(&first)).await.unwrap();
        it.nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn version_is_held_before_the_first_page() {
    let it = Fixture::start().await;
    let Nodes { one, net, clock, .. } = &it.nodes;
    read_ahead(&it.nodes).await;
    net.later_page_delay_ms.store(60_000, Ordering::SeqCst);
    let mut reader = stream(one, scan(), true).await;
    let (mut first, group) = (Box::pin(reader.next()), one.host.group(ShardId(1)).unwrap());
    let held = async {
        sleep(Duration::from_millis(100)).await;
        clock.advance(Duration::from_secs(20));
        until(|| !group.holds().is_empty()).await;
    };
    tokio::select! {
        page = &mut first => panic!("unexpected page: {page:?}"),
        () = held => {}
    }
    net.later_page_delay_ms.store(0, Ordering::SeqCst);
    assert_eq!(group.holds()[0].version, first.await.unwrap().unwrap().version);
    it.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_hold_ends_while_the_subscriptions_are_closed() {
    let it = Fixture::start().await;
    let mut map = shard_map(2);
    let name = coracle_proto::feed_keys::SUBSCRIPTIONS.to_owned();
    map.keyspaces.push(v1::Keyspace { id: 3, name, fence: 7, ..map.keyspaces[2].clone() });
    for node in [&it.nodes.one, &it.nodes.two] {
        node.map.update_from_proto(&map).unwrap();
    }
    let retention = Retention::new(it.nodes.one.feed.peers.clone(), Arc::new(|_| None));
    assert_eq!(retention.round().await.unwrap_err().reason, Reason::KeyspaceClosed);
    let first = page(&it.nodes.one, &scan(), None).await.unwrap();
    it.pass(280).await;
    assert_eq!(it.readable(first.version), 4);
    it.pass(70).await;
    assert_eq!(it.readable(first.version), 0);
    it.nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn hold_ends_with_the_last_page_that_its_reader_takes() {
    for pause in [0, 200] {
        let it = Fixture::start().await;
        let next = async |reading, after: Option<&Page>| {
            let resume_token = after.map(|page| page.resume_token.clone()).unwrap_or_default();
            let request = v1::ScanRequest { resume_token, ..scan() };
            let header = Some(("coracle-reads-page", reading));
            let mut sent = rest(&mut stream_with(&it.nodes.one, request, header).await).await;
            assert_eq!(sent.len(), 1, "the node builds no page that the reader would drop");
            sent.remove(0)
        };
        let mut pages = vec![next("next", None).await];
        while !pages.last().unwrap().done {
            // Its renewals do not end it.
            if next("renewal", pages.last()).await.done {
                it.pass(pause).await;
            }
            pages.push(next("next", pages.last()).await);
        }
        assert_eq!(keys(&pages), it.all);
        it.pass(if pause == 0 { 64 } else { 50 }).await;
        assert_eq!(it.readable(pages[0].version), 0, "after a pause of {pause} s");
        it.nodes.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lack_of_space_ends_a_scan_only_if_that_frees_some_and_says_so() {
    let it = Fixture::start().await;
    let one = &it.nodes.one;
    let first = page(one, &scan(), None).await.unwrap();
    it.is_short_of_space.store(true, Ordering::SeqCst);
    it.pass(100).await;
    sleep(Duration::from_secs(11)).await;
    page(one, &scan(), Some(&first)).await.unwrap();
    for key in &it.all {
        one.put(v1::PutRequest { key: key.clone(), ..Default::default() }).await.unwrap();
    }
    it.pass(80).await;
    let gone = page(one, &scan(), Some(&first)).await.unwrap_err();
    assert_eq!(gone.reason, Reason::VersionGone);
    assert!(gone.message.contains("most of its disks are full"), "{gone}");
    assert!(gone.number(metadata::OLDEST_VERSION) > Some(first.version));
    it.nodes.stop().await;
}

//! Tests scan streams over four shards on two nodes: stalled readers and their scan slots.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server_request::call::context::RequestContext;
use coracle_server_request::scan::{IDLE_MAX, RELEASE_AFTER, Scan, ScanStream};
use coracle_storage_env::exec::{Exec, Job, Task, Wake, WorkerStep};
use coracle_storage_env::testing::VirtualExec;

use crate::service_harness::{Node, Nodes, put, until};
use crate::service_scan::{fill, keys, pages, scan};

/// Opens a scan as a client stream does.
async fn open(
    node: &Node,
    exec: &Arc<dyn Exec>,
    request: v1::ScanRequest,
) -> Result<ScanStream, Fault> {
    let scan = Scan::begin(node.router.clone(), request, RequestContext::client(None)).await?;
    Ok(coracle_server_request::scan::open(scan, node.door.features().holds.clone(), exec))
}

fn exec() -> Arc<dyn Exec> {
    Arc::new(VirtualExec::default())
}

/// Executor that counts the background fetches that have ended.
struct CountedFetches(Arc<dyn Exec>, Arc<AtomicUsize>);

impl Exec for CountedFetches {
    fn worker(&self, name: &str, step: WorkerStep) -> Wake {
        self.0.worker(name, step)
    }

    fn blocking(&self, job: Job) {
        self.0.blocking(job);
    }

    fn spawn(&self, name: &'static str, task: Task) {
        let ended = self.1.clone();
        let counted = async move {
            task.await;
            ended.fetch_add(usize::from(name == "scan fetch"), Ordering::SeqCst);
        };
        self.0.spawn(name, Box::pin(counted));
    }
}

#[tokio::test(start_paused = true)]
async fn long_scan_fetches_in_the_background_and_releases_it_when_the_reader_stops() {
    let (nodes, ended) = (Nodes::start().await, Arc::new(AtomicUsize::new(0)));
    let exec: Arc<dyn Exec> = Arc::new(CountedFetches(exec(), ended.clone()));
    // A page holds one entry, and each shard's first page 25 of about 100.
    let value = "v".repeat(20 << 10);
    let all: Vec<_> = (0..400).map(|number| format!("k{number:04}")).collect();
    for key in &all {
        nodes.one.put(put(key, &value)).await.unwrap();
    }
    let admission = nodes.two.router.admission().clone();
    let mut reader = open(&nodes.two, &exec, scan()).await.unwrap();
    let mut found = vec![reader.next().await.unwrap().unwrap()];
    assert_eq!(ended.load(Ordering::SeqCst), 0, "the first page fetches on demand");
    while let Some(page) = reader.next().await.unwrap() {
        found.push(page);
        let (_, bytes) = admission.in_flight();
        assert!(bytes < 5 << 20, "{bytes} bytes are reserved");
        // No lane is empty yet.
        if found.len() == 50 {
            until(|| ended.load(Ordering::SeqCst) > 0).await;
            until(|| admission.in_flight() == (0, 0)).await;
        }
    }
    assert!(found.len() > 50, "{} pages", found.len());
    assert_eq!(keys(&found), all);
    until(|| admission.in_flight() == (0, 0)).await;
    // With half of the byte budget in use, a scan fetches on demand.
    let fetches = Arc::new(AtomicUsize::new(0));
    let exec: Arc<dyn Exec> = Arc::new(CountedFetches(exec, fetches.clone()));
    let half = admission.force_reserve(32 << 20);
    let mut reader = open(&nodes.two, &exec, scan()).await.unwrap();
    found.clear();
    while let Some(page) = reader.next().await.unwrap() {
        found.push(page);
    }
    assert_eq!(keys(&found), all);
    assert_eq!(fetches.load(Ordering::SeqCst), 0);
    drop(half);
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reader_that_stops_holds_nothing_and_then_gets_exactly_the_rest() {
    let (nodes, exec) = (Nodes::start().await, exec());
    let all = fill(&nodes.one, 400).await;
    let admission = nodes.two.router.admission().clone();
    for reverse in [false, true] {
        let request = v1::ScanRequest { reverse, ..scan() };
        let mut reader = open(&nodes.two, &exec, request).await.unwrap();
        let mut found = vec![reader.next().await.unwrap().unwrap()];
        let (requests, ahead) = admission.in_flight();
        assert_eq!((requests, admission.scans_open()), (0, 1), "no request between two pages");
        assert!(ahead > 64 << 10, "{ahead} bytes were read ahead");
        until(|| admission.in_flight() == (0, 0)).await;
        // The dropped pages are read again, at the first page's version.
        nodes.one.put(put("k0200x", "late")).await.unwrap();
        nodes.one.put(put("k0300", "changed")).await.unwrap();
        while let Some(page) = reader.next().await.unwrap() {
            found.push(page);
            if found.len() == 3 {
                until(|| admission.in_flight() == (0, 0)).await;
            }
        }
        let mut expected: Vec<_> = all.keys().cloned().collect();
        if reverse {
            expected.insert(201, "k0200x".into());
            expected.reverse();
        }
        assert!(found.len() > 4, "{} pages", found.len());
        assert_eq!(keys(&found), expected);
        assert!(found.iter().all(|page| page.version == found[0].version));
        until(|| admission.scans_open() == 0).await;
        assert_eq!(admission.in_flight(), (0, 0));
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn idle_scan_releases_its_slot_and_resumes_by_token() {
    let (nodes, exec) = (Nodes::start().await, exec());
    let all = fill(&nodes.one, 400).await;
    let admission = nodes.two.router.admission().clone();
    let mut reader = open(&nodes.two, &exec, scan()).await.unwrap();
    let mut found = vec![reader.next().await.unwrap().unwrap()];
    for away in [Duration::from_secs(90), IDLE_MAX - Duration::from_secs(5)] {
        nodes.advance_timers(away).await;
        found.push(reader.next().await.unwrap().unwrap());
        assert_eq!(admission.scans_open(), 1, "a reader may be idle for {away:?}");
    }
    nodes.advance_timers(IDLE_MAX).await;
    until(|| admission.scans_open() == 0).await;
    assert_eq!(admission.in_flight(), (0, 0));
    let left_alone = reader.next().await.unwrap_err();
    assert_eq!((left_alone.reason, left_alone.outcome), (Reason::Overloaded, Outcome::NotApplied));
    assert!(left_alone.message.contains("resume token"), "{left_alone}");
    assert!(reader.next().await.unwrap().is_none(), "the stream has ended");
    let resume_token = found.last().unwrap().resume_token.clone();
    let rest = pages(&nodes.one, v1::ScanRequest { resume_token, ..scan() }).await.unwrap();
    found.extend(rest);
    assert_eq!(keys(&found), all.into_keys().collect::<Vec<_>>());
    assert!(found.iter().all(|page| page.version == found[0].version));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn open_scans_are_bounded_and_released_on_drop() {
    let (nodes, exec) = (Nodes::start().await, exec());
    fill(&nodes.one, 40).await;
    let admission = nodes.one.router.admission().clone();
    let mut readers = Vec::new();
    for _ in 0..admission.scans_max() {
        let mut reader = open(&nodes.one, &exec, scan()).await.unwrap();
        readers.push(async move { reader.next().await.map(|page| (reader, page)) });
    }
    let beyond = open(&nodes.one, &exec, scan()).await.err().unwrap();
    assert_eq!((beyond.reason, beyond.retry_after_ms), (Reason::Overloaded, 100));
    assert!(beyond.message.contains("open scans"), "{beyond}");
    drop(readers.pop());
    until(|| admission.scans_open() < admission.scans_max()).await;
    let found = open(&nodes.one, &exec, scan()).await.unwrap().next().await.unwrap();
    assert_eq!(keys(&found.into_iter().collect::<Vec<_>>()).len(), 40);
    drop(readers);
    until(|| admission.scans_open() == 0).await;
    nodes.assert_drain_ends_scans(&exec).await;
}

#[tokio::test(start_paused = true)]
async fn paused_scans_keep_no_other_from_beginning_and_go_on_later() {
    let (nodes, exec) = (Nodes::start().await, exec());
    let all: Vec<_> = fill(&nodes.one, 100).await.into_keys().collect();
    let mut paused = Vec::new();
    for _ in 0..2 * nodes.one.router.admission().scans_max() {
        let mut reader = open(&nodes.one, &exec, scan()).await.unwrap();
        paused.push((reader.next().await.unwrap().unwrap(), reader));
        tokio::time::sleep(RELEASE_AFTER / 10).await;
    }
    assert_eq!(keys(&pages(&nodes.one, scan()).await.unwrap()), all);
    for (first, mut reader) in paused {
        assert_eq!(keys(&[first, reader.next().await.unwrap().unwrap()]), all);
    }
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_started_sends_scans_elsewhere_at_once() {
    let (nodes, exec) = (Nodes::start().await, exec());
    fill(&nodes.one, 4).await;
    let admission = nodes.one.router.admission();
    admission.set_starting(true);
    let refused = open(&nodes.one, &exec, scan()).await.err().unwrap();
    assert_eq!((refused.reason, refused.retry_after_ms), (Reason::TooStale, 0));
    // Only new scans are refused: other nodes request pages of shards that they expect here.
    assert_eq!(admission.scans_open(), 0);
    admission.set_starting(false);
    let found = open(&nodes.one, &exec, scan()).await.unwrap().next().await.unwrap();
    assert_eq!(keys(&found.into_iter().collect::<Vec<_>>()).len(), 4);
    nodes.stop().await;
}

impl Nodes {
    async fn assert_drain_ends_scans(self, exec: &Arc<dyn Exec>) {
        fill(&self.one, 400).await;
        let mut reader = open(&self.one, exec, scan()).await.unwrap();
        reader.next().await.unwrap().unwrap();
        self.one.draining.cancel();
        assert_eq!(reader.next().await.unwrap_err().reason, Reason::Draining);
        assert!(reader.next().await.unwrap().is_none(), "the stream has ended");
        self.stop().await;
    }
}

/// Fixes a future version on a shard of node one. Scans in the next half second must read at or
/// above it, so the other shards' versions are too low.
pub(crate) async fn read_ahead(nodes: &Nodes) -> u64 {
    let ahead = (nodes.one.router.now_ms() + 450) << 16;
    let route = Some(v1::Route { shard: 1, shard_epoch: 0 });
    let fix = v1::FixVersionRequest { route, version: ahead, ..Default::default() };
    nodes.one.execute(Operation::FixVersion(fix)).await.unwrap();
    ahead
}

#[tokio::test(start_paused = true)]
async fn leaders_read_again_where_one_shard_has_raised_the_version() {
    let nodes = Nodes::start().await;
    fill(&nodes.one, 40).await;
    let (ahead, before) = (read_ahead(&nodes).await, nodes.net.forwards.load(Ordering::SeqCst));
    let found = pages(&nodes.one, scan()).await.unwrap();
    assert_eq!((keys(&found).len(), found.len()), (40, 1));
    assert!(found[0].version >= ahead);
    let asked = nodes.net.forwards.load(Ordering::SeqCst) - before;
    assert_eq!(asked, 4, "two requests for each of node two's shards");
    assert_eq!(nodes.net.replica_pages.load(Ordering::SeqCst), 0, "a follower would have to wait");
    nodes.stop().await;
}

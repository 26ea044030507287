//! Tests scan streams over four shards on two nodes: stalled readers, their scan slots, and the
//! versions pinned for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::reason::{Fault, Outcome, Reason};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_server_request::context::RequestContext;
use coracle_server_request::router::Router;
use coracle_server_request::scan::{IDLE_MAX, Pins, PinsFactory, Scan, ScanStream, pins};
use coracle_storage_env::exec::{Exec, Job, Task, Wake, WorkerStep};
use coracle_storage_env::testing::VirtualExec;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;

use crate::service_harness::{Node, Nodes, key_on, put, until};
use crate::service_scan::{fill, keys, pages, scan};

/// Opens a scan as a client stream does.
async fn open(
    node: &Node,
    exec: &Arc<dyn Exec>,
    request: v1::ScanRequest,
    pins: Option<PinsFactory>,
) -> Result<ScanStream, Fault> {
    let scan = Scan::begin(node.router.clone(), request, RequestContext::client(None)).await?;
    Ok(coracle_server_request::scan::open(scan, exec, pins))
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
    let mut reader = open(&nodes.two, &exec, scan(), None).await.unwrap();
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
    let mut reader = open(&nodes.two, &exec, scan(), None).await.unwrap();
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
        let mut reader = open(&nodes.two, &exec, request, None).await.unwrap();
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
    let mut reader = open(&nodes.two, &exec, scan(), Some(pins())).await.unwrap();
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
        let mut reader = open(&nodes.one, &exec, scan(), None).await.unwrap();
        readers.push(async move { reader.next().await.map(|page| (reader, page)) });
    }
    let beyond = open(&nodes.one, &exec, scan(), None).await.err().unwrap();
    assert_eq!((beyond.reason, beyond.retry_after_ms), (Reason::Overloaded, 100));
    assert!(beyond.message.contains("open scans"), "{beyond}");
    drop(readers.pop());
    until(|| admission.scans_open() < admission.scans_max()).await;
    let found = open(&nodes.one, &exec, scan(), None).await.unwrap().next().await.unwrap();
    assert_eq!(keys(&found.into_iter().collect::<Vec<_>>()).len(), 40);
    drop(readers);
    until(|| admission.scans_open() == 0).await;
    nodes.assert_drain_ends_scans(&exec).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_started_sends_scans_elsewhere_at_once() {
    let (nodes, exec) = (Nodes::start().await, exec());
    fill(&nodes.one, 4).await;
    let admission = nodes.one.router.admission();
    admission.set_starting(true);
    let refused = open(&nodes.one, &exec, scan(), None).await.err().unwrap();
    assert_eq!((refused.reason, refused.retry_after_ms), (Reason::TooStale, 0));
    // Only new scans are refused: other nodes request pages of shards that they expect here.
    assert_eq!(admission.scans_open(), 0);
    admission.set_starting(false);
    let found = open(&nodes.one, &exec, scan(), None).await.unwrap().next().await.unwrap();
    assert_eq!(keys(&found.into_iter().collect::<Vec<_>>()).len(), 4);
    nodes.stop().await;
}

impl Nodes {
    async fn assert_drain_ends_scans(self, exec: &Arc<dyn Exec>) {
        fill(&self.one, 400).await;
        let mut reader = open(&self.one, exec, scan(), None).await.unwrap();
        reader.next().await.unwrap().unwrap();
        self.one.draining.cancel();
        assert_eq!(reader.next().await.unwrap_err().reason, Reason::Draining);
        assert!(reader.next().await.unwrap().is_none(), "the stream has ended");
        self.stop().await;
    }
}

/// A record of pin requests. The first one fails with a stale route.
#[derive(Default)]
struct PinLog {
    made: usize,
    kept: Vec<(Vec<u64>, String, u64)>,
}

struct LoggedPins(Arc<Mutex<PinLog>>);

impl Pins for LoggedPins {
    fn pin_if_due<'a>(
        &'a mut self,
        _: &'a Arc<Router>,
        shards: &'a [v1::Route],
        keyspace: &'a str,
        version: u64,
        _: &'a RequestContext,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        let shards = shards.iter().map(|route| route.shard).collect();
        let mut log = self.0.lock();
        log.kept.push((shards, keyspace.to_owned(), version));
        let stale = Err(Fault::new(Reason::StaleRoute, "a split"));
        Box::pin(ready(if log.kept.len() == 1 { stale } else { Ok(()) }))
    }
}

#[tokio::test(start_paused = true)]
async fn version_stays_pinned_until_the_reader_is_dropped() {
    let (nodes, exec) = (Nodes::start().await, exec());
    fill(&nodes.one, 200).await;
    let log = Arc::new(Mutex::new(PinLog::default()));
    let of_pins = log.clone();
    let new: PinsFactory = Arc::new(move || {
        of_pins.lock().made += 1;
        Box::new(LoggedPins(of_pins.clone()))
    });
    let mut reader = open(&nodes.one, &exec, scan(), Some(new.clone())).await.unwrap();
    let first = reader.next().await.unwrap().unwrap();
    let asked = nodes.one.source.asked.load(Ordering::SeqCst);
    until(|| log.lock().kept.len() == 3).await;
    let kept = (vec![1, 2, 3, 4], String::new(), first.version);
    assert!(log.lock().kept.iter().all(|it| *it == kept), "{:?}", log.lock().kept);
    assert_eq!(log.lock().made, 2, "pinning restarts when the shards change");
    assert!(nodes.one.source.asked.load(Ordering::SeqCst) > asked, "the map is refreshed");
    let mine = Arc::strong_count(&new);
    drop(reader);
    until(|| Arc::strong_count(&new) < mine).await;
    // A scan of one entity reads one shard and never pins.
    let row = v1::ScanRequest { keyspace: "rows".into(), prefix: "r/".into(), ..scan() };
    let mine = Arc::strong_count(&new);
    let mut reader = open(&nodes.one, &exec, row, Some(new.clone())).await.unwrap();
    until(|| Arc::strong_count(&new) == mine).await;
    assert!(reader.next().await.unwrap().unwrap().done);
    nodes.stop().await;
}

/// Fixes a future version on a shard of node one. Scans in the next half second must read at or
/// above it, so the other shards' versions are too low.
async fn read_ahead(nodes: &Nodes) -> u64 {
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

#[tokio::test(start_paused = true)]
async fn version_is_pinned_before_the_first_page() {
    let (nodes, exec) = (Nodes::start().await, exec());
    fill(&nodes.one, 40).await;
    let log = Arc::new(Mutex::new(PinLog::default()));
    let of_pins = log.clone();
    let new: PinsFactory = Arc::new(move || Box::new(LoggedPins(of_pins.clone())));
    read_ahead(&nodes).await;
    nodes.net.later_page_delay_ms.store(60_000, Ordering::SeqCst);
    let mut reader = open(&nodes.one, &exec, scan(), Some(new)).await.unwrap();
    let mut first = Box::pin(reader.next());
    tokio::select! {
        page = &mut first => panic!("unexpected page: {page:?}"),
        () = until(|| log.lock().kept.len() > 1) => {}
    }
    nodes.net.later_page_delay_ms.store(0, Ordering::SeqCst);
    let page = first.await.unwrap().unwrap();
    assert_eq!(log.lock().kept[0].2, page.version);
    nodes.stop().await;
}

/// The server's pins, with a call counter.
struct CountedPins(Box<dyn Pins>, Arc<AtomicUsize>);

impl Pins for CountedPins {
    fn pin_if_due<'a>(
        &'a mut self,
        router: &'a Arc<Router>,
        shards: &'a [v1::Route],
        keyspace: &'a str,
        version: u64,
        call: &'a RequestContext,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        let kept = self.0.pin_if_due(router, shards, keyspace, version, call);
        let count = self.1.clone();
        Box::pin(async move {
            let result = kept.await;
            count.fetch_add(1, Ordering::SeqCst);
            result
        })
    }
}

/// Advances the clock past half of the retention, then past all of it, writing to every shard.
/// Gives the idle scan time to pin its version in between.
async fn expire_retention(nodes: &Nodes, checks: Option<&AtomicUsize>) {
    for _ in 0..2 {
        nodes.clock.advance(Duration::from_secs(40));
        if let Some(checks) = checks {
            let before = checks.load(Ordering::SeqCst);
            // One pin check may have started before the clock advanced.
            until(|| checks.load(Ordering::SeqCst) >= before + 2).await;
        }
        for shard in 1..=4 {
            nodes.one.put(put(&key_on(shard), "later")).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scan_over_several_shards_outlives_the_history() {
    let (nodes, exec) = (Nodes::start().await, exec());
    // More than the scan reads ahead at once.
    let value = "v".repeat(20 << 10);
    let mut all = Vec::new();
    for number in 0..400 {
        let key = format!("k{number:04}");
        nodes.one.put(put(&key, &value)).await.unwrap();
        all.push(Bytes::from(key));
    }
    let request = v1::ScanRequest { prefix: Bytes::from_static(b"k0"), ..scan() };
    let checks = Arc::new(AtomicUsize::new(0));
    let (new, counted) = (pins(), checks.clone());
    let pins: PinsFactory = Arc::new(move || Box::new(CountedPins(new(), counted.clone())));
    let mut held = open(&nodes.two, &exec, request.clone(), Some(pins)).await.unwrap();
    let mut pages = vec![held.next().await.unwrap().unwrap()];
    expire_retention(&nodes, Some(&checks)).await;
    while let Some(page) = held.next().await.unwrap() {
        pages.push(page);
    }
    assert_eq!(keys(&pages), all);
    assert!(pages.iter().all(|page| page.version == pages[0].version));
    // Only the pins kept the version. They expire, because the scan no longer renews them.
    nodes.clock.advance(Duration::from_secs(120));
    for shard in 1..=4 {
        nodes.one.put(put(&key_on(shard), "last")).await.unwrap();
    }
    let read = Some(v1::ReadOptions { at_version: pages[0].version, ..Default::default() });
    let gone = self::pages(&nodes.one, v1::ScanRequest { read, ..request.clone() }).await;
    assert_eq!(gone.unwrap_err().reason, Reason::VersionGone);
    // Without pins the same scan loses its version midway.
    let mut loose = open(&nodes.two, &exec, request, None).await.unwrap();
    loose.next().await.unwrap().unwrap();
    expire_retention(&nodes, None).await;
    let gone = loop {
        match loose.next().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the scan completed"),
            Err(fault) => break fault,
        }
    };
    assert_eq!(gone.reason, Reason::VersionGone);
    nodes.stop().await;
}

//! Tests that work which moves is sent once, that a hung stream is left, and that calls keep to a
//! node's window.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use coracle_client::net::{Connecting, Net, Stream};
use coracle_client::testing::{Act, FakeCluster, address};
use coracle_client::{Client, ErrorKind};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, duplex, split};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::harness::{N1, N2, elect, refuse, shape, start};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const VALUE_BYTES: usize = 1_000_000;
/// What a sender hands over before it notices a narrow link, as to a kernel's buffer.
const BUFFER_BYTES: usize = 4 << 20;
const PROXY: &str = "proxy:443";

/// A link that all connections share. Each direction carries one packet in each `pause`.
#[derive(Clone)]
struct NarrowLink {
    cluster: FakeCluster,
    packet_bytes: usize,
    pause: Duration,
    turns: Arc<[Mutex<()>; 2]>,
    carried: Arc<AtomicUsize>,
}

impl NarrowLink {
    async fn carry(
        self,
        direction: usize,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut packet = vec![0; self.packet_bytes];
        while let len @ 1.. = from.read(&mut packet).await? {
            let _turn = self.turns[direction].lock().await;
            sleep(self.pause).await;
            self.carried.fetch_add(len, Ordering::Relaxed);
            to.write_all(&packet[..len]).await?;
        }
        Ok(())
    }

    /// Checks that the link has carried little more than `values` since the last check.
    fn assert_carried(&self, values: usize) {
        let ratio = self.carried.swap(0, Ordering::Relaxed) as f64 / (values * VALUE_BYTES) as f64;
        assert!((1.0..1.02).contains(&ratio), "{ratio} bytes for each byte of values");
    }
}

impl Net for NarrowLink {
    fn connect(&self, address: &str) -> Connecting {
        let (link, connecting) = (self.clone(), self.cluster.connect(address));
        Box::pin(async move {
            let (from_node, to_node) = split(connecting.await?);
            let (client, relay) = duplex(BUFFER_BYTES);
            let (from_client, to_client) = split(relay);
            tokio::spawn(link.clone().carry(0, from_client, to_node));
            tokio::spawn(link.carry(1, from_node, to_client));
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }
}

async fn behind_link(kbit_per_second: usize) -> (NarrowLink, Client) {
    let (cluster, turns, carried) = (start(3, 1), Arc::default(), Arc::default());
    let (packet_bytes, pause) = (kbit_per_second * 40 / 8, 40 * MS);
    let link = NarrowLink { cluster, packet_bytes, pause, turns, carried };
    let builder = link.cluster.client_builder().net(Arc::new(link.clone()));
    let kv = builder.operation_timeout(100 * SECOND).connect().await.expect("a client");
    (link, kv)
}

#[tokio::test(start_paused = true)]
async fn a_large_value_crosses_a_narrow_link_once() {
    for kbit_per_second in [6_000, 256] {
        let (link, kv) = behind_link(kbit_per_second).await;
        kv.put("a", vec![7; VALUE_BYTES]).await.expect("a put");
        link.assert_carried(1);
        kv.get("a").await.expect("a get");
        link.assert_carried(1);
        let scanned: Vec<_> = kv.scan(..).stream().try_collect().await.expect("a scan");
        assert_eq!(scanned.len(), 1);
        link.assert_carried(1);
    }
}

#[tokio::test(start_paused = true)]
async fn forty_large_calls_at_once_cross_a_narrow_link_once() {
    let (link, kv) = behind_link(40_000).await;
    let keys = || (0..40).map(|at| format!("photo/{at}"));
    let puts = keys().map(|key| kv.put(key, vec![7; VALUE_BYTES]).into_future());
    try_join_all(puts).await.expect("the puts");
    link.assert_carried(40);
    // Its response waits behind those of calls that were sent after it.
    link.cluster.script(N1, [Act::Delay(500 * MS)]);
    try_join_all(keys().map(|key| kv.get(key).into_future())).await.expect("the gets");
    link.assert_carried(40);
    assert_eq!(kv.stats().requests, 80);
}

#[tokio::test(start_paused = true)]
async fn an_upload_ends_a_second_after_its_node_freezes() {
    let (link, kv) = behind_link(1_000).await;
    let put = tokio::spawn(kv.put("a", vec![7; VALUE_BYTES]).into_future());
    sleep(3 * SECOND).await;
    assert_eq!(kv.stats().requests, 1);
    link.cluster.freeze(N1);
    sleep(1_400 * MS).await;
    assert_eq!(kv.stats().requests, 2);
    put.abort();
}

/// The only way to a cluster. Like a proxy whose node hangs, it can swallow the requests of one
/// stream while it answers all others.
struct Proxy {
    cluster: FakeCluster,
    /// Makes it swallow the stream of the next request.
    hangs: Arc<AtomicBool>,
}

async fn pass_frames(
    hangs: Arc<AtomicBool>,
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let (mut preface, mut header, mut hung) = ([0; 24], [0; 9], None);
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        from.read_exact(&mut header).await?;
        let [high, middle, low, kind, _, stream @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        from.read_exact(&mut payload).await?;
        let is_data = kind == 0;
        if is_data && hangs.swap(false, Ordering::Relaxed) {
            hung = Some(stream);
        }
        if !is_data || hung != Some(stream) {
            to.write_all(&[&header[..], &payload].concat()).await?;
        }
    }
}

impl Net for Proxy {
    fn connect(&self, to: &str) -> Connecting {
        if to != PROXY {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        let (hangs, connecting) = (self.hangs.clone(), self.cluster.connect(&address(N1)));
        Box::pin(async move {
            let (mut from_node, to_node) = split(connecting.await?);
            let (client, relay) = duplex(BUFFER_BYTES);
            let (from_client, mut to_client) = split(relay);
            tokio::spawn(pass_frames(hangs, from_client, to_node));
            tokio::spawn(async move { copy(&mut from_node, &mut to_client).await });
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_stream_on_a_live_connection_is_replaced() {
    let proxy = Arc::new(Proxy { cluster: start(3, 64), hangs: Arc::default() });
    let builder = proxy.cluster.client_builder().net(proxy.clone()).seeds([PROXY]);
    let kv = builder.connect().await.expect("a client");
    kv.put("a", "1").await.expect("a put");
    // Large maps keep arriving on another stream.
    let cluster = proxy.cluster.clone();
    tokio::spawn(async move {
        loop {
            sleep(100 * MS).await;
            cluster.publish_map();
        }
    });
    proxy.hangs.store(true, Ordering::Relaxed);
    let started = Instant::now();
    kv.put("a", "2").await.expect("a put on a new stream");
    assert!(started.elapsed() < 1_100 * MS, "{:?}", started.elapsed());

    proxy.hangs.store(true, Ordering::Relaxed);
    let error = kv.put("a", "3").timeout(700 * MS).await.expect_err("no response");
    assert!(error.to_string().contains(&format!("no answer from {PROXY}")), "{error}");
    kv.put("a", "4").timeout(700 * MS).await.expect("short calls leave the stream too");
}

#[tokio::test(start_paused = true)]
async fn attempts_grow_although_a_response_outlasts_several_streams() {
    let cluster = start(1, 1);
    let kv = cluster.client().await;
    cluster.script(N1, vec![Act::Delay(3_500 * MS); 30]);
    kv.put("a", "1").timeout(20 * SECOND).await.expect("a longer attempt");
}

/// Returns a cluster that node 1 leads, a client, and keys of two shards.
async fn two_shards(cluster: FakeCluster) -> (FakeCluster, Client, [&'static str; 2]) {
    let kv = cluster.client().await;
    let shard_of = async |key: &'static str| kv.get(key).read().await.expect("a get").served.shard;
    for other in ["b", "c", "d", "e", "f", "g", "h"] {
        if shard_of(other).await != shard_of("a").await {
            return (cluster, kv, ["a", other]);
        }
    }
    panic!("eight keys span at least two shards");
}

fn keep_reading(kv: &Client, key: &'static str) {
    let kv = kv.clone();
    tokio::spawn(async move {
        while kv.get(key).await.is_ok() {
            sleep(20 * MS).await;
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_hangs_on_one_shard_does_not_hold_a_call() {
    let (cluster, kv, [stuck, other]) = two_shards(shape(2, 4).start()).await;
    let shard = kv.get(stuck).read().await.expect("a get").served.shard;
    cluster.script(N1, [Act::LoseRequest]);
    let (started, put) = (Instant::now(), tokio::spawn(kv.put(stuck, "1").into_future()));
    sleep(MS).await;
    keep_reading(&kv, other);
    // The client hears nothing of the election.
    cluster.hold_map();
    cluster.move_leader(shard, N2);
    assert_eq!(put.await.expect("no panic").expect("a put").served.node, N2);
    assert!(started.elapsed() <= 1_600 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn more_writes_than_the_budget_leave_a_frozen_leader_at_once() {
    let cluster = start(2, 1);
    let kv = cluster.client().await;
    kv.put("warm", "1").await.expect("a put");
    cluster.freeze(N1);
    elect(&cluster, Some(N2));
    let started = Instant::now();
    let puts = (0..800).map(|at| tokio::spawn(kv.put(format!("k{at}"), "1").into_future()));
    assert!(try_join_all(puts).await.expect("no panic").iter().all(Result::is_ok));
    assert!(started.elapsed() < 1_500 * MS, "{:?}", started.elapsed());
    cluster.script(N2, vec![refuse("OVERLOADED"); 7]);
    kv.put("warm", "2").await.expect("the failover has cost no tokens");
}

#[tokio::test(start_paused = true)]
async fn calls_leave_a_leader_that_freezes_after_they_arrived() {
    let cluster = start(2, 1);
    let kv = cluster.client().await;
    kv.put("warm", "1").await.expect("a put");
    // One large write, and more reads than the budget has tokens.
    cluster.script(N1, vec![Act::LoseRequest; 801]);
    let started = Instant::now();
    let put = tokio::spawn(kv.put("a", vec![7; 100_000]).into_future());
    let gets: Vec<_> = (0..800).map(|_| tokio::spawn(kv.get("warm").into_future())).collect();
    sleep(10 * MS).await;
    kv.get("warm").await.expect("the last response");
    cluster.freeze(N1);
    elect(&cluster, Some(N2));
    assert!(try_join_all(gets).await.expect("no panic").iter().all(Result::is_ok));
    put.await.expect("no panic").expect("a put");
    assert!(started.elapsed() < 1_500 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_late_write_returns_to_a_leader_that_serves_its_shard() {
    let (cluster, kv, [key, _]) = two_shards(start(3, 4)).await;
    cluster.delay(300 * MS);
    cluster.script(N1, [Act::Serve, refuse("OUTCOME_UNKNOWN")]);
    cluster.take_requests();
    let (first, late) = tokio::join!(kv.put(key, "1").into_future(), async {
        sleep(100 * MS).await;
        kv.put(key, "2").await
    });
    assert!(first.is_ok() && late.is_ok());
    let nodes: Vec<_> = cluster.take_requests().iter().map(|seen| seen.node).collect();
    assert_eq!(nodes, [N1; 3]);
}

#[tokio::test(start_paused = true)]
async fn late_calls_stay_with_an_overloaded_leader() {
    let cluster = start(3, 1);
    cluster.set_window(1);
    let kv = cluster.client().await;
    kv.put("warm", "1").await.expect("a put");
    cluster.script(N1, [refuse("OUTCOME_UNKNOWN"), Act::Serve, Act::LoseRequest]);
    cluster.take_requests();
    for _ in 0..3 {
        kv.put("a", "1").await.expect("a put");
    }
    // Only the attempt that met silence is repeated elsewhere.
    let at_leader: Vec<_> = cluster.take_requests().iter().map(|seen| seen.node == N1).collect();
    assert_eq!(at_leader[..4], [true, true, true, false]);
    assert_eq!(at_leader.last(), Some(&true));
}

#[tokio::test(start_paused = true)]
async fn a_frozen_leader_is_left_although_it_was_overloaded() {
    let cluster = start(2, 1);
    cluster.set_window(1);
    let kv = cluster.client().await;
    kv.put("warm", "1").await.expect("a put");
    cluster.freeze(N1);
    elect(&cluster, Some(N2));
    let started = Instant::now();
    try_join_all((0..20).map(|_| kv.put("a", "1").into_future())).await.expect("the puts");
    assert!(started.elapsed() < 1_500 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn calls_do_not_wait_in_the_window_of_a_leader_whose_pipelines_hang() {
    let cluster = FakeCluster::shape().nodes(2).shards(1).led_by(N1).start();
    cluster.set_window(1);
    let kv = cluster.client().await;
    kv.put("warm", "1").await.expect("a put");
    // It still leads, answers probes, and serves what the other node forwards.
    cluster.script(N1, vec![Act::LoseRequest; 100]);
    let started = Instant::now();
    try_join_all((0..20).map(|_| kv.put("a", "1").into_future())).await.expect("the puts");
    assert!(started.elapsed() < 2_500 * MS, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_excess_of_a_hundred_clients_waits_in_them() {
    let cluster = start(3, 1);
    cluster.set_window(1);
    let mut clients = Vec::new();
    for _ in 0..100 {
        clients.push(cluster.client().await);
        clients.last().expect("a client").get("a").await.expect("a get");
    }
    cluster.delay(390 * MS);
    cluster.take_requests();
    let puts = clients.iter().flat_map(|kv| [kv; 22]).map(|kv| kv.put("a", "1").into_future());
    let puts: Vec<_> = puts.map(tokio::spawn).collect();
    let results = try_join_all(puts).await.expect("no panic");
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(errors.iter().all(|error| error.kind() == ErrorKind::TimedOut && error.is_retryable()));
    // Eleven calls of each client get its slot within four seconds.
    let counts = (errors.len(), cluster.take_requests().len(), cluster.most_at_once(N1));
    assert_eq!(counts, (1_100, 1_100, 100));

    cluster.set_window(0);
    let started = Instant::now();
    try_join_all((0..22).map(|_| clients[0].put("a", "1").into_future())).await.expect("the puts");
    assert!(started.elapsed() < SECOND, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_stalled_shard_does_not_use_up_the_window() {
    let cluster = start(1, 4);
    cluster.set_window(1);
    let (cluster, kv, [stuck, other]) = two_shards(cluster).await;
    cluster.silence(kv.get(stuck).read().await.expect("a get").served.shard);
    for _ in 0..50 {
        tokio::spawn(kv.put(stuck, "1").timeout(30 * SECOND).into_future());
    }
    sleep(1_200 * MS).await;
    for _ in 0..100 {
        kv.put(other, "1").timeout(50 * MS).await.expect("the other shard is healthy");
        sleep(50 * MS).await;
    }
}

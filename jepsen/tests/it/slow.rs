//! Tests that slow nodes and links make a cluster slow, but never stop it. Each test is a fixed
//! scenario with the default timeouts, unless it changes them.
//!
//! A failed test prints every change of role, term or leader, and each replica's indexes every five
//! seconds. `RUST_LOG=info,coracle_raft=debug` adds the nodes' logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_client::admin::{BalancingChange, NewKeyspace};
use coracle_client::{Client, Consistency, EntityRule, NodeId, Operation, ShardId};
use coracle_jepsen::cluster::net::Down;
use coracle_jepsen::cluster::{DEFAULT_RAFT_MS, Settings, SimCluster, seeded_runtime};
use coracle_jepsen::invariant::Monitor;
use coracle_jepsen::nemesis::Slowness;
use coracle_jepsen::progress::{PATIENCE, retry_overloaded};
use coracle_jepsen_check::trace::{Detail, Trace, init_logging};
use coracle_proto::limits::{BATCH_BYTES_MAX, VALUE_BYTES_MAX};
use coracle_raft::group::Group;
use coracle_storage_env::fs::faulty::Loss;
use coracle_storage_env::testing::until_within;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::clocks::{host, led_by};

const SECOND: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);
const POLLS_PER_REPORT: u32 = 100;
/// The only shard besides the meta group.
const SHARD: ShardId = ShardId(1);
/// Deadline for a few MiB to cross a link of 1 Mbit/s, which takes 8.4 s for each.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeouts whose lease outlasts several failovers at the defaults.
const LONG_RAFT_MS: [u64; 3] = [100, 250, 5_000];
/// The timeouts for a round trip of 400 ms, whose heartbeats are rarer than the default lease.
const DISTANT_RAFT_MS: [u64; 3] = [580, 1_450, 2_900];

/// A read of a disk so slow that a small load is three times what a replica can apply from it.
const COLD_READ: Duration = Duration::from_millis(200);

const SETTINGS: Settings = Settings::healthy(3, 1);

/// A cluster of three nodes, and a patient client.
struct Scenario {
    cluster: SimCluster,
    client: Client,
    trace: Trace,
}

/// Runs steps on a cluster whose groups n1 leads, and checks the invariants meanwhile.
fn run(steps: impl AsyncFnOnce(&Scenario)) {
    init_logging();
    seeded_runtime(7).block_on(async {
        let trace = Trace::begin(Detail::Events);
        let cluster = SimCluster::new(SETTINGS, 7, trace.clone());
        cluster.bootstrap().await.expect("a cluster");
        let client = cluster.client("c1").operation_timeout(PATIENCE).connect().await;
        let scenario = Scenario { cluster, client: client.expect("a client"), trace };
        let manual = BalancingChange { automatic: Some(false), ..BalancingChange::default() };
        scenario.client.admin().set_balancing(manual).await.expect("a healthy cluster");
        scenario.lead_from_first().await;
        tokio::select! {
            biased;
            () = steps(&scenario) => {}
            () = scenario.observe() => unreachable!("the observer never ends"),
        }
    });
}

impl Scenario {
    /// Traces the replicas, and fails if an invariant breaks or a node stops itself.
    async fn observe(&self) {
        let (mut monitor, mut roles) = (Monitor::default(), BTreeMap::new());
        for polls in 0_u32.. {
            for at in 0..self.cluster.len() {
                assert_eq!(self.cluster.stop_reason(at), None, "n{} has stopped", at + 1);
                let host = self.cluster.node(at).and_then(|node| node.host());
                for group in host.iter().flat_map(|host| host.groups()) {
                    let (shard, it) = (group.shard().0, group.status());
                    let role = format!("{:?} in term {} of {:?}", it.state, it.term, it.leader);
                    let has_changed = roles.insert((at, shard), role.clone()) != Some(role.clone());
                    if has_changed || polls.is_multiple_of(POLLS_PER_REPORT) {
                        let [committed, applied] =
                            [it.committed, it.applied].map(|at| at.map_or(0, |at| at.index));
                        let (node, last) = (at + 1, it.last_index.unwrap_or(0));
                        self.trace.event(format_args!(
                            "n{node}, shard {shard}: {role}; last {last}, committed {committed}, \
                             applied {applied}"
                        ));
                    }
                }
            }
            monitor.sample(&self.cluster);
            assert_eq!(monitor.violations(), [""; 0]);
            sleep(POLL).await;
        }
    }

    fn say(&self, what: &str) {
        self.trace.event(format_args!("{what}"));
    }

    fn replica(&self, at: usize) -> Arc<Group> {
        let groups = host(&self.cluster, at).groups();
        groups.into_iter().find(|group| group.shard().0 == SHARD.0).expect("a replica")
    }

    fn applied(&self, at: usize) -> u64 {
        self.replica(at).status().applied.map_or(0, |applied| applied.index)
    }

    async fn until(&self, what: &str, within: Duration, holds: impl FnMut() -> bool) {
        until_within(what, within, POLL, holds).await;
        self.say(what);
    }

    /// Gives n1 both leaderships.
    async fn lead_from_first(&self) {
        let node = self.cluster.node(0).and_then(|node| node.status().node).expect("a member");
        let deadline = Instant::now() + PATIENCE;
        while led_by(&self.cluster, 0) < 2 {
            assert!(Instant::now() < deadline, "n1 takes no leadership");
            for shard in [ShardId(0), SHARD] {
                // A node declines during its vote embargo.
                let _ = self.client.admin().transfer_leader(shard, Some(NodeId(node.id))).await;
            }
            sleep(SECOND / 2).await;
        }
        self.assert_serves(1).await;
    }

    fn slow_down(&self, slowness: Slowness, nodes: &[usize]) {
        for at in nodes {
            self.say(&format!("n{} is slow: {slowness:?}", at + 1));
            slowness.begin(&self.cluster, *at);
        }
    }

    async fn restart(&self, at: usize) {
        self.cluster.crash(at, Down::Process, Loss::Nothing);
        self.cluster.boot(at).await.expect("the node restarts");
    }

    /// Cuts n1 off from its peers.
    fn cut_off_first(&self) {
        self.say("n1 is cut off");
        for other in ["n2", "n3"] {
            self.cluster.net.block("n1", other);
            self.cluster.net.block(other, "n1");
        }
    }

    async fn put(&self, key: &str, value: Vec<u8>) {
        let written = retry_overloaded(|| self.client.put(key.to_owned(), value.clone())).await;
        written.unwrap_or_else(|error| panic!("put {key}: {error}"));
    }

    async fn keep_writing(&self, key: &str, value_bytes: usize) {
        loop {
            self.put(key, vec![7; value_bytes]).await;
            sleep(POLL).await;
        }
    }

    /// Increments up to 500 new keys a second for a while. Returns the latencies of the batches.
    async fn increment_new_keys(&self, time: Duration) -> Vec<Duration> {
        let end = Instant::now() + time;
        let caller = async |caller: u32| {
            let mut latencies = Vec::new();
            while Instant::now() < end {
                let (began, now) = (Instant::now(), self.trace.now_us());
                let key = |n| format!("{caller}/{now}/{n}");
                let increments = || (0..10).map(|n| Operation::increment(key(n), 1));
                let written = retry_overloaded(|| self.client.batch(increments())).await;
                let _ = written.expect("the shard takes writes");
                latencies.push(began.elapsed());
                sleep(SECOND / 10).await;
            }
            latencies
        };
        join_all((0..5).map(caller)).await.concat()
    }

    /// Kills n1, and checks that writes resume within three seconds.
    async fn assert_quick_failover(&self) {
        let began = Instant::now();
        self.cluster.crash(0, Down::Process, Loss::Nothing);
        self.put("after", Vec::new()).await;
        assert!(began.elapsed() < 3 * SECOND, "the failover took {:?}", began.elapsed());
    }

    /// Has four callers write and read back, once in each round.
    async fn assert_serves(&self, rounds: u32) {
        for _ in 0..rounds {
            let began = Instant::now();
            let value = &self.trace.now_us().to_string().into_bytes();
            let write_and_read = |key: &'static str| async move {
                self.put(key, value.clone()).await;
                let read = retry_overloaded(|| self.client.get(key)).await;
                let entry = read.unwrap_or_else(|error| panic!("get {key}: {error}"));
                assert_eq!(entry.map(|entry| entry.value.to_vec()), Some(value.clone()), "{key}");
            };
            join_all(["a", "b", "c", "d"].map(write_and_read)).await;
            self.say(&format!("puts and gets took {:?}", began.elapsed()));
            sleep(SECOND / 2).await;
        }
    }

    /// Applies batches over three entities, one after the other.
    async fn assert_commits(&self, batches: u32) {
        for number in 0..batches {
            let puts = || ["p", "q", "r"].map(|key| Operation::put(key, number.to_string()));
            let written = retry_overloaded(|| self.client.batch(puts())).await;
            let _ = written.unwrap_or_else(|error| panic!("batch {number}: {error}"));
            self.say("a batch over three entities is acknowledged");
        }
    }

    /// Makes n1 slow under steady writes. The others must take its groups within 5 s, for good.
    async fn assert_first_is_replaced(&self, slowness: Slowness, value_bytes: usize) {
        self.slow_down(slowness, &[0]);
        let is_replaced = || led_by(&self.cluster, 1) + led_by(&self.cluster, 2) >= 2;
        let writers = ["w", "x", "y", "z"].map(|key| self.keep_writing(key, value_bytes));
        tokio::select! {
            biased;
            () = self.until("the others lead both groups", 5 * SECOND, is_replaced) => {}
            _ = join_all(writers) => unreachable!("endless"),
        }
        self.assert_serves(10).await;
        assert!(is_replaced(), "the slow node leads again");
    }

    /// Writes through the others while n1 is cut off. Then n1 must serve no read.
    async fn assert_first_serves_no_stale_read(&self) {
        let is_replaced = || [1, 2].iter().any(|at| self.replica(*at).leads());
        self.until("another node leads", 20 * SECOND, is_replaced).await;
        let others = [1, 2].map(|at| self.cluster.client_address(at));
        let writer = self.cluster.client("c2").seeds(others).operation_timeout(PATIENCE);
        let writer = writer.connect_lazy().expect("a client");
        let read = async || self.replica(0).read(Instant::now() + POLL, |_| ()).await;
        // The put may be slower than the rest of the lease, so a read comes first too.
        assert!(read().await.is_err(), "n1 serves a read while another node leads");
        writer.put("a", "new").await.expect("a majority is connected");
        assert!(read().await.is_err(), "n1 serves a read after its successor's write");
    }
}

#[test]
fn nodes_with_slow_syncs_serve_and_elect() {
    run(async |it| {
        it.slow_down(Slowness::Syncs, &[0, 1, 2]);
        it.assert_serves(2).await;
        let leader = (0..3).find(|at| it.replica(*at).leads()).unwrap_or(0);
        it.restart(leader).await;
        it.assert_serves(2).await;
        let batches = timeout(PATIENCE, it.assert_commits(8)).await;
        batches.expect("a batch takes a few slow commits");
    });
}

#[test]
fn largest_entry_crosses_thin_links() {
    run(async |it| {
        let entity_rule = EntityRule::Delimiter(b'/');
        let keyspace = NewKeyspace { entity_rule, ..NewKeyspace::new("large") };
        it.client.admin().create_keyspace(keyspace).await.expect("a healthy cluster");
        let large = it.client.keyspace("large");
        large.put("e/0", "v").await.expect("a healthy cluster");
        it.slow_down(Slowness::ThinLinks, &[0, 1, 2]);
        // The keys and the framing count too.
        let value = vec![7_u8; VALUE_BYTES_MAX - 256];
        let put = |number: usize| Operation::put(format!("e/{number}"), value.clone());
        let puts = || (0..BATCH_BYTES_MAX / VALUE_BYTES_MAX).map(put);
        let written = retry_overloaded(|| large.batch(puts()).timeout(TRANSFER_TIMEOUT)).await;
        let _ = written.unwrap_or_else(|error| panic!("the batch: {error}"));
        it.say("the batch is acknowledged");
        it.assert_serves(2).await;
        let newest = (0..3).map(|at| it.applied(at)).max().expect("three nodes");
        let all_have_it = || (0..3).all(|at| it.applied(at) >= newest);
        it.until("every replica has the batch", TRANSFER_TIMEOUT, all_have_it).await;
    });
}

#[test]
fn largest_batch_over_two_entities_crosses_thin_links() {
    for is_home_large in [false, true] {
        run(async |it| {
            let entity_rule = EntityRule::Delimiter(b'/');
            let keyspace = NewKeyspace { entity_rule, ..NewKeyspace::new("large") };
            it.client.admin().create_keyspace(keyspace).await.expect("a healthy cluster");
            let large = it.client.keyspace("large");
            large.put("e/0", "v").await.expect("a healthy cluster");
            it.slow_down(Slowness::ThinLinks, &[0, 1, 2]);
            let value = vec![7_u8; VALUE_BYTES_MAX - 256];
            let put = |number: usize| Operation::put(format!("e/{number}"), value.clone());
            let mut puts: Vec<_> = (0..BATCH_BYTES_MAX / VALUE_BYTES_MAX).map(put).collect();
            let at = if is_home_large { puts.len() } else { 0 };
            puts.insert(at, Operation::put("index/e", "4"));
            let batch = || large.batch(puts.clone()).timeout(TRANSFER_TIMEOUT);
            let written = retry_overloaded(batch).await;
            let _ = written.unwrap_or_else(|error| panic!("the batch: {error}"));
            it.say("the batch is acknowledged");
            for (key, value) in [("index/e", &b"4"[..]), ("e/0", &value[..])] {
                let entry = retry_overloaded(|| large.get(key)).await.ok().flatten();
                assert!(entry.is_some_and(|entry| entry.value == value), "{key}");
            }
        });
    }
}

#[test]
fn snapshot_crosses_a_thin_link() {
    run(async |it| {
        // Without history, the snapshot holds only the last value.
        let set = it.client.admin().set_history("default", Duration::ZERO, false).await;
        set.expect("a healthy cluster");
        let last = it.replica(2).status().last_index.unwrap_or(0);
        it.cluster.crash(2, Down::Process, Loss::Nothing);
        let purged = |at| it.replica(at).status().purged.map_or(0, |purged| purged.index);
        let deadline = Instant::now() + PATIENCE;
        while purged(0).min(purged(1)) <= last + 1 {
            assert!(Instant::now() < deadline, "the logs are not purged");
            it.put("large", vec![7; VALUE_BYTES_MAX]).await;
            sleep(SECOND / 2).await;
        }
        for at in 0..2 {
            host(&it.cluster, at).reclaim(it.replica(at)).await.expect("a healthy store");
        }
        it.slow_down(Slowness::ThinLinks, &[0, 1, 2]);
        it.cluster.boot(2).await.expect("the node restarts");
        it.assert_serves(2).await;
        let newest = it.applied(0).max(it.applied(1));
        it.until("n3 has caught up", TRANSFER_TIMEOUT, || it.applied(2) >= newest).await;
        assert!((0..2).any(|at| host(&it.cluster, at).snapshot_bytes_sent() > 0));
        it.cluster.crash(1, Down::Process, Loss::Nothing);
        it.assert_serves(1).await;
    });
}

#[test]
fn late_answers_cost_no_leader_its_quorum() {
    run(async |it| {
        it.slow_down(Slowness::LateAnswers, &[0, 1, 2]);
        it.assert_serves(3).await;
        // Only heartbeats keep the quorum of an idle group.
        for _ in 0..100 {
            sleep(POLL).await;
            assert!((0..3).all(|at| !it.replica(at).leads_without_quorum()));
        }
        it.restart(0).await;
        it.assert_serves(3).await;
        it.assert_commits(3).await;
    });
}

#[test]
fn starved_nodes_serve_and_elect() {
    run(async |it| {
        it.slow_down(Slowness::Starved, &[0, 1, 2]);
        it.assert_serves(8).await;
        it.restart(0).await;
        it.assert_serves(3).await;
        it.assert_commits(3).await;
    });
}

#[test]
fn leader_with_slow_syncs_is_replaced() {
    run(async |it| it.assert_first_is_replaced(Slowness::Syncs, 100).await);
}

#[test]
fn leader_with_a_hung_store_is_replaced() {
    run(async |it| it.assert_first_is_replaced(Slowness::HungStore, 100).await);
}

#[test]
fn leader_with_a_thin_link_is_replaced() {
    run(async |it| it.assert_first_is_replaced(Slowness::ThinLinks, 64 << 10).await);
}

#[test]
fn starved_leader_is_replaced() {
    run(async |it| it.assert_first_is_replaced(Slowness::Starved, 100).await);
}

#[test]
fn leader_on_a_busy_machine_stays() {
    run(async |it| {
        let term = it.replica(0).status().term;
        // Its timers are 40 ms late, and those of its peers are on time.
        it.cluster.cpu(0).starve(Duration::from_millis(10), Duration::from_millis(80));
        it.assert_serves(40).await;
        assert_eq!((led_by(&it.cluster, 0), it.replica(0).status().term), (2, term));
    });
}

#[test]
fn leader_under_a_low_cpu_limit_is_replaced() {
    run(async |it| {
        // Its timers are 70 ms late.
        it.cluster.cpu(0).starve(Duration::from_millis(10), Duration::from_millis(90));
        let is_replaced = || led_by(&it.cluster, 1) + led_by(&it.cluster, 2) >= 2;
        it.until("the others lead both groups", 30 * SECOND, is_replaced).await;
    });
}

#[test]
fn stuttering_leader_is_replaced() {
    run(async |it| it.assert_first_is_replaced(Slowness::Stuttering, 100).await);
}

#[test]
fn followers_with_cold_data_slow_the_writers_and_take_over_quickly() {
    run(async |it| {
        [1, 2].iter().for_each(|at| it.cluster.disk(*at).set_read_time(COLD_READ));
        let latencies = it.increment_new_keys(12 * SECOND).await;
        assert!(latencies.iter().any(|latency| *latency > COLD_READ), "no writer has waited");
        it.assert_quick_failover().await;
    });
}

#[test]
fn one_follower_with_cold_data_slows_neither_writers_nor_a_failover() {
    for cold in [1, 2] {
        run(async |it| {
            it.cluster.disk(cold).set_read_time(COLD_READ * 4);
            let slowest = it.increment_new_keys(6 * SECOND).await.into_iter().max();
            assert!(slowest < Some(COLD_READ), "a write took {slowest:?}");
            assert!(it.applied(cold) + 20 < it.applied(0), "the follower has kept up");
            it.assert_quick_failover().await;
        });
    }
}

#[test]
fn shard_takes_writes_although_its_only_follower_is_far_behind_or_hangs() {
    run(async |it| {
        it.cluster.disk(1).set_read_time(COLD_READ * 2);
        it.increment_new_keys(6 * SECOND).await;
        it.cluster.crash(2, Down::Process, Loss::Nothing);
        let slowest = it.increment_new_keys(6 * SECOND).await.into_iter().max();
        assert!(slowest < Some(4 * SECOND), "a write took {slowest:?}");
        it.slow_down(Slowness::HungStore, &[1]);
        it.increment_new_keys(4 * SECOND).await;
        let slowest = it.increment_new_keys(SECOND).await.into_iter().max();
        assert!(slowest < Some(COLD_READ), "a write took {slowest:?}");
    });
}

#[test]
fn cold_keys_delay_neither_each_other_nor_the_warm_keys_of_their_message() {
    run(async |it| {
        it.put("warm", vec![7]).await;
        let get = async |key: String| {
            let began = Instant::now();
            it.client.get(key).await.expect("a healthy cluster");
            began.elapsed()
        };
        it.cluster.disk(0).set_read_time(COLD_READ / 10);
        for round in 0..4 {
            let cold = (0..20).map(|n| format!("cold/{round}/{n}"));
            it.client.multi_get(cold.clone().chain(["warm".to_owned()])).await.expect("healthy");
            for key in cold {
                get(key).await;
            }
        }
        let alone = get("warm".to_owned()).await;
        it.cluster.disk(0).set_read_time(COLD_READ);
        let keys = (0..40).map(|n| if n % 2 == 0 { format!("new/{n}") } else { "warm".to_owned() });
        let took = join_all(keys.map(get)).await;
        assert!(took.iter().skip(1).step_by(2).all(|warm| *warm < alone + POLL), "{took:?}");
        let slowest = took.into_iter().max().expect("some gets");
        assert!((COLD_READ..2 * COLD_READ).contains(&slowest), "{slowest:?}");
    });
}

#[test]
fn leader_serves_a_bounded_get_that_waits_longer_than_its_bound() {
    run(async |it| {
        it.slow_down(Slowness::Reads, &[0, 1, 2]);
        for n in 0..20 {
            let bounded = Consistency::Bounded(Duration::from_millis(5));
            let get = it.client.get(format!("cold/{n}")).consistency(bounded);
            get.await.expect("a linearizable get meets any bound");
        }
    });
}

#[test]
fn node_survives_a_long_pause() {
    run(async |it| {
        // With slow syncs, the pause begins during a probe of the disk.
        it.cluster.disk(0).set_sync_time(Some(SECOND / 2));
        sleep(SECOND + SECOND / 3).await;
        it.slow_down(Slowness::Paused, &[0]);
        it.assert_serves(2).await;
        sleep(25 * SECOND).await;
        it.say("n1 resumes");
        it.cluster.cpu(0).resume();
        sleep(2 * SECOND).await;
        it.cluster.restore_speed();
        it.cluster.crash(1, Down::Process, Loss::Nothing);
        it.assert_serves(2).await;
    });
}

#[test]
fn cluster_survives_a_pause_of_all_nodes() {
    run(async |it| {
        it.slow_down(Slowness::Paused, &[0, 1, 2]);
        sleep(25 * SECOND).await;
        it.cluster.restore_speed();
        it.assert_serves(4).await;
    });
}

#[test]
fn leader_with_longer_timeouts_serves_no_stale_read() {
    run(async |it| {
        it.cluster.set_timeouts(0, LONG_RAFT_MS);
        it.restart(0).await;
        it.lead_from_first().await;
        it.cut_off_first();
        it.assert_first_serves_no_stale_read().await;
    });
}

#[test]
fn leader_with_rare_heartbeats_stays_and_serves_no_stale_read() {
    run(async |it| {
        it.cluster.set_timeouts(0, DISTANT_RAFT_MS);
        it.restart(0).await;
        it.lead_from_first().await;
        let term = it.replica(0).status().term;
        sleep(30 * SECOND).await;
        assert_eq!((led_by(&it.cluster, 0), it.replica(0).status().term), (2, term));
        it.cut_off_first();
        it.assert_first_serves_no_stale_read().await;
    });
}

#[test]
fn followers_that_restart_with_shorter_timeouts_cause_no_stale_read() {
    run(async |it| {
        for at in 0..3 {
            it.cluster.set_timeouts(at, LONG_RAFT_MS);
            it.restart(at).await;
        }
        it.lead_from_first().await;
        it.cut_off_first();
        for at in [1, 2] {
            it.cluster.set_timeouts(at, DEFAULT_RAFT_MS);
            it.restart(at).await;
        }
        it.assert_first_serves_no_stale_read().await;
    });
}

//! Tests a rate limit across three nodes, quotas, and `coracle usage`.

use std::time::{Duration, Instant};

use coracle_proto::reason::Reason;
use coracle_proto::v1;
use futures_util::future::join_all;
use rand::Rng;

use super::cluster::{Cluster, Login, NODE};
use super::wire::{self, DEADLINE, Wire, refused};
use crate::e2e::until;

const ANALYTICS: Login<'static> = Login::Certificate("analytics");
const CHECKOUT: Login<'static> = Login::Certificate("checkout");

/// The limit in operations per second: far below what a loaded machine serves.
const RATE: u32 = 150;
/// Duration of the measurement. It starts with the burst used up, so it needs no ten seconds.
const WINDOW: Duration = Duration::from_secs(6);
/// Pause after a refusal. On an idle machine, demand is then about three times the limit.
const BACKOFF: Duration = Duration::from_millis(5);
/// A gap between responses from which the machine counts as loaded: half of a node's burst.
const STALL: Duration = Duration::from_millis(400);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_hold_for_the_whole_cluster() {
    let cluster = Cluster::start(3, &["analytics", "checkout"]).await;
    cluster.admin("access grant read shop --to cert:analytics").await;
    cluster.admin("access grant read,write shop --to cert:checkout").await;
    usage(&cluster).await;
    rate_limit(&cluster).await;
    quota(&cluster).await;
    quota_of_queues(&cluster).await;
    cluster.stop().await;
}

async fn usage(cluster: &Cluster) {
    for wire in cluster.wires(ANALYTICS) {
        // A retry would count again. A failed attempt counts like a successful one.
        let keys = wire::batch_get(&["a", "b", "c", "d"]);
        let _ = wire.attempt::<()>("KvService/BatchGet", &keys).await;
        refused(wire.put("a", "b").await, Reason::NotAllowed, "may not write");
    }
    let mut usage = serde_json::Value::Null;
    until("every node reports", DEADLINE, async || {
        let ran = cluster.run(NODE, "usage -o json").await;
        usage = serde_json::from_str(&ran.out).unwrap_or_default();
        ran.code == Some(0)
    })
    .await;
    let rows = usage["items"].as_array().unwrap();
    let row = rows.iter().find(|row| row["principal"] == "cert:analytics").unwrap();
    assert_eq!((row["operations"].as_u64(), row["refused"].as_u64()), (Some(12), Some(3)), "{row}");
    assert_eq!(usage["plainTextCallers"], serde_json::json!([]), "{usage}");
}

/// The requests of one caller to one node.
struct Tally {
    /// When the first refused request was sent. The node's burst was used up after that.
    began: Instant,
    sent: u32,
    admitted: u32,
    has_stalled: bool,
}

/// Uses up a node's burst, and then sends gets for [`WINDOW`].
async fn demand(wire: &Wire) -> Tally {
    let mut began = Instant::now();
    let keys = wire::batch_get(&["a/1", "a/2", "a/3", "a/4", "a/5"]);
    until("the limit refuses a request", DEADLINE, async || {
        began = Instant::now();
        let result = wire.attempt::<()>("KvService/BatchGet", &keys).await;
        result.is_err_and(|fault| fault.reason == Reason::RateLimited && fault.retry_after_ms > 0)
    })
    .await;
    let (mut tally, mut last) = (Tally { began, sent: 0, admitted: 0, has_stalled: false }, began);
    while began.elapsed() < WINDOW {
        tally.sent += 1;
        match wire.attempt::<()>("KvService/Get", &wire::get("a/1")).await {
            Ok(()) => tally.admitted += 1,
            Err(fault) => {
                tally.has_stalled |= fault.reason != Reason::RateLimited;
                tokio::time::sleep(BACKOFF).await;
            }
        }
        tally.has_stalled |= last.elapsed() > STALL;
        last = Instant::now();
    }
    tally
}

async fn rate_limit(cluster: &Cluster) {
    cluster.admin(&format!("limit set batch --to cert:analytics --ops {RATE}")).await;
    let tallies = join_all(cluster.wires(ANALYTICS).iter().map(demand)).await;
    let elapsed = tallies.iter().map(|tally| tally.began.elapsed()).max().unwrap();
    let sent = f64::from(tallies.iter().map(|tally| tally.sent).sum::<u32>());
    let admitted = f64::from(tallies.iter().map(|tally| tally.admitted).sum::<u32>());
    let report = format!("{admitted} of {sent} gets passed in {elapsed:?}, at {RATE} a second");
    assert!(admitted <= 1.1 * f64::from(RATE) * elapsed.as_secs_f64(), "{report}");
    // A loaded machine cannot keep up steady demand, which the lower bound presumes.
    let limit = f64::from(RATE) * WINDOW.as_secs_f64();
    let is_steady = sent > 2.0 * limit && tallies.iter().all(|tally| !tally.has_stalled);
    let lowest = if is_steady { 0.9 * limit } else { 0.25 * limit.min(sent) };
    assert!(admitted >= lowest, "{report}");

    // Each of these requests is as large as the limit of several seconds.
    let (keys, checkout) = (wire::batch_get(&["a/1"; 1_000]), cluster.wire(0, CHECKOUT));
    for _ in 0..2 {
        checkout.call::<()>("KvService/BatchGet", &keys).await.expect("it has no limit");
    }
}

async fn quota(cluster: &Cluster) {
    let (node, wires) = (cluster.wire(0, NODE), cluster.wires(CHECKOUT));
    let mut incompressible = vec![0; 32 << 10];
    for key in 0..32 {
        rand::rng().fill_bytes(&mut incompressible);
        node.put(&format!("photo/{key}"), &incompressible).await.unwrap();
    }
    // RocksDB estimates files well, but a few entries in memory hardly at all.
    let read: v1::GetResponse = node.call("KvService/Get", &wire::get("photo/0")).await.unwrap();
    let compact = v1::CompactShardRequest { shard: read.served.unwrap().shard };
    for wire in cluster.wires(NODE) {
        wire.call::<()>("AdminService/CompactShard", &compact).await.unwrap();
    }

    cluster.admin("limit set size --keyspace shop --stored 64KiB").await;
    for (at, wire) in wires.iter().enumerate() {
        until("the quota refuses puts", DEADLINE, async || {
            let result = wire.put("order/1", "paid").await;
            result.is_err_and(|fault| fault.reason == Reason::QuotaExceeded)
        })
        .await;
        let key = format!("photo/{at}");
        assert!(wire.get(&key).await.unwrap().is_some());
        wire.call::<()>("KvService/Delete", &wire::delete(&key)).await.unwrap();
        assert_eq!(wire.get(&key).await, Ok(None));
    }
    let next = ["QUOTA_EXCEEDED", "coracle limit ls"];
    cluster.expect(CHECKOUT, "put -k shop order/2 paid", 9, &next).await;
    cluster.expect(CHECKOUT, "increment -k shop order/2 --ttl 1h", 9, &next).await;
    assert_eq!(node.get("order/2").await, Ok(None));
    cluster.expect(NODE, "limit ls", 0, &["(exceeded)"]).await;
    cluster.admin("put another keyspace").await;

    cluster.admin("limit rm size").await;
    for wire in &wires {
        wire.put("order/2", "paid").await.unwrap();
    }
}

/// Only workers can bring a queue back below its quota. They may use only their own queue, also on
/// the nodes that forward.
async fn quota_of_queues(cluster: &Cluster) {
    cluster.admin("queue create jobs").await;
    cluster.admin("access grant scan,write queues --prefix jobs/ --to cert:checkout").await;
    let (wires, mut incompressible, mut shard) = (cluster.wires(CHECKOUT), vec![0; 32 << 10], 0);
    for wire in wires.iter().cycle().take(32) {
        rand::rng().fill_bytes(&mut incompressible);
        let push = wire::push("jobs", &incompressible);
        let pushed: v1::PushResponse = wire.call("QueueService/Push", &push).await.unwrap();
        shard = pushed.served.unwrap().shard;
    }
    let compact = v1::CompactShardRequest { shard };
    for wire in cluster.wires(NODE) {
        wire.call::<()>("AdminService/CompactShard", &compact).await.unwrap();
    }

    cluster.admin("limit set tasks --keyspace queues --stored 64KiB").await;
    for wire in &wires {
        let is_full = async || {
            let result = wire.call::<()>("QueueService/Push", &wire::push("jobs", "")).await;
            result.is_err_and(|fault| fault.reason == Reason::QuotaExceeded)
        };
        until("the quota refuses pushes", DEADLINE, &is_full).await;
        let foreign = wire.call::<()>("QueueService/Take", &wire::take("mails")).await;
        refused(foreign, Reason::NotAllowed, "coracle access grant");

        let take = v1::TakeRequest { tasks_max: 2, ..wire::take("jobs") };
        let taken: v1::TakeResponse = wire.call("QueueService/Take", &take).await.unwrap();
        let (queue, receipt) = (|| "jobs".to_owned(), |at: usize| taken.tasks[at].receipt.clone());
        let (request_id, lease_ms, delay_ms) = (None, 60_000, None);
        let extend = v1::ExtendRequest {
            queue: queue(),
            request_id,
            receipt: receipt(0),
            lease_ms,
            keyspace: String::new(),
        };
        let finish = v1::FinishRequest {
            queue: queue(),
            request_id,
            receipt: receipt(0),
            keyspace: String::new(),
        };
        let fail = v1::FailRequest {
            queue: queue(),
            request_id,
            receipt: receipt(1),
            delay_ms,
            ..Default::default()
        };
        let responses: [v1::LeaseResponse; 3] = [
            wire.call("QueueService/Extend", &extend).await.unwrap(),
            wire.call("QueueService/Finish", &finish).await.unwrap(),
            wire.call("QueueService/Fail", &fail).await.unwrap(),
        ];
        assert_eq!(responses.map(|response| response.applied), [true; 3]);
        assert!(is_full().await, "the worker has gone on above the quota");
    }
}

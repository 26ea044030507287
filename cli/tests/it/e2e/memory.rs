//! Tests that large values leave a node's resident memory within its limits. The kernel measures
//! it, because the node's counters miss what nothing counts.

use std::time::Duration;

use bytes::Bytes;
use coracle_client::watch::Event;
use coracle_proto::limits::VALUE_BYTES_MAX;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::kv_service_client::KvServiceClient;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::Fixture;

const SETTINGS: [&str; 2] =
    ["storage.memory_budget=128MiB", "limits.request_bytes_in_flight=32MiB"];
/// Those two, and the 100 MiB by which a node may exceed so small a budget.
const GROWTH_MIB_MAX: u64 = 128 + 32 + 100;
/// Each would exceed that if its streams kept their largest messages.
const WATCHES: usize = 400;
const CLIENTS: usize = 150;
const CHANNELS: usize = 20;
const PUTS_PER_CHANNEL: usize = 40;
const TIMEOUT: Duration = Duration::from_secs(60);

fn peak_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_clients_and_uploads_stay_within_the_memory_limits() {
    let mut bench = Fixture::prepare(1, &SETTINGS).await;
    bench.cluster.start(|_, _| {}).await.unwrap_or_else(|failure| panic!("{failure:?}"));
    let pid = bench.cluster.process(0).pid().unwrap();
    let before = peak_mib(pid);
    let check = |load: &str| {
        let growth = peak_mib(pid) - before;
        assert!(growth <= GROWTH_MIB_MAX, "the node has grown by {growth} MiB after the {load}");
    };
    let (own, value) = (bench.new_client(), Bytes::from(vec![7; VALUE_BYTES_MAX]));

    let mut watches: Vec<_> = (0..WATCHES).map(|_| own.watch(..).prefix("w").stream()).collect();
    let opened = join_all(watches.iter_mut().map(|watch| watch.next())).await;
    assert!(opened.iter().all(|first| matches!(first, Some(Ok(Event::Resolved(_))))));
    own.put("w", value.clone()).await.unwrap();
    let changed = watches.iter_mut().map(|watch| async move {
        while let Event::Resolved(_) = watch.next().await.unwrap().unwrap() {}
    });
    timeout(TIMEOUT, join_all(changed)).await.unwrap();
    check("watches");

    let clients: Vec<_> = (0..CLIENTS).map(|_| bench.new_client()).collect();
    for client in &clients {
        client.put("photo", value.clone()).await.unwrap();
        client.get("photo").await.unwrap().unwrap();
    }
    check("clients");

    let (url, mut uploads) = (format!("http://{}", bench.endpoints()), Vec::new());
    let put = v1::PutRequest { key: "photo".into(), value, ..Default::default() };
    for _ in 0..CHANNELS {
        let kv = KvServiceClient::connect(url.clone()).await.unwrap();
        let calls = std::iter::repeat_n((kv, put.clone()), PUTS_PER_CHANNEL);
        uploads.extend(calls.map(|(mut kv, put)| async move { kv.put(put).await }));
    }
    for status in
        timeout(TIMEOUT, join_all(uploads)).await.unwrap().into_iter().filter_map(Result::err)
    {
        let fault = Fault::from_status(&status);
        assert!(matches!(fault.reason, Reason::Overloaded | Reason::WriteStalled), "{fault}");
    }
    check("uploads");
    bench.stop().await;
}

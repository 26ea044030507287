//! Tests what a node refuses to load, and its limits on loads.

use std::sync::Arc;
use std::time::Duration;

use coracle_backup::data::FileWriter;
use coracle_backup::load::{LOADS_MAX, data_file};
use coracle_backup::manifest::FileEntry;
use coracle_backup::{Keys, MemoryBuckets};
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1;
use coracle_proto::v1::admin_service_client::AdminServiceClient;
use coracle_proto::v1::import_service_client::ImportServiceClient;
use coracle_server::node::{Node, NodeParts};
use coracle_storage_env::fs::faulty::FaultyFs;
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};

use crate::backup_harness::{key, node_parts};

const READABLE: &str = "s3://bucket/prod/main";
const LONG: Duration = Duration::from_secs(20);

/// A single node without a key, which has 8 MiB for loads.
struct Bed {
    node: Node,
    buckets: MemoryBuckets,
    channel: Channel,
}

impl Bed {
    async fn start() -> Bed {
        let settings = [
            ("backup.allow", "s3://bucket/own"),
            ("backup.read", "s3://bucket/prod"),
            ("limits.request_bytes_in_flight", "16MiB"),
        ];
        let (buckets, parts) = (MemoryBuckets::default(), node_parts(&FaultyFs::new(7), &settings));
        let parts = NodeParts { buckets: Arc::new(buckets.clone()), ..parts };
        let node = Node::start(parts).await.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", node.addresses().client));
        let channel = endpoint.unwrap().connect().await.unwrap();
        let init = v1::InitRequest { shards: 1, replicas: 1, nodes: 1, ..Default::default() };
        let deadline = Instant::now() + LONG;
        // The node installs its admin service shortly after it listens.
        while let Err(status) = AdminServiceClient::new(channel.clone()).init(init.clone()).await {
            assert!(Instant::now() < deadline, "{status}");
            sleep(Duration::from_millis(5)).await;
        }
        let bed = Bed { node, buckets, channel };
        bed.until_accepted().await;
        bed
    }

    /// Stores a file with one record of the keyspace 1.
    fn store(&self, url: &str, name: &str, keys: &Keys) -> FileEntry {
        let mut writer = FileWriter::new(name.to_owned(), keys, [1; 32]);
        writer.push(1, b"key", b"value", 5, 0);
        let (stored, entry) = writer.finish();
        self.buckets.insert(&format!("{url}/{name}"), stored);
        entry
    }

    async fn until_accepted(&self) {
        let request = check(READABLE, &self.store(READABLE, "probe.crb", &Keys::default()));
        let deadline = Instant::now() + LONG;
        while let Err(fault) = load(self.channel.clone(), request.clone()).await {
            assert!(Instant::now() < deadline, "{fault}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    async fn expect(&self, request: v1::LoadRequest, reason: Reason, text: &str) {
        let fault = load(self.channel.clone(), request).await.unwrap_err();
        assert!(fault.reason == reason && fault.message.contains(text), "{fault:?}");
    }
}

fn check(url: &str, entry: &FileEntry) -> v1::LoadRequest {
    let (url, file) = (url.to_owned(), Some(data_file(entry)));
    v1::LoadRequest { url, file, check_only: true, ..Default::default() }
}

async fn load(channel: Channel, request: v1::LoadRequest) -> Result<(), Fault> {
    let response = ImportServiceClient::new(channel).load(request).await;
    response.map(drop).map_err(|status| Fault::from_status(&status))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reads_only_below_the_urls_of_its_settings() {
    let (bed, plain) = (Bed::start().await, Keys::default());
    let own = bed.store("s3://bucket/own/main", "1.crb", &plain);
    load(bed.channel.clone(), check("s3://bucket/own/main", &own)).await.unwrap();
    let (entry, calls) =
        (bed.store("s3://bucket/production", "1.crb", &plain), bed.buckets.calls());
    for url in ["s3://bucket/production", "s3://bucket", "gs://bucket/prod"] {
        bed.expect(check(url, &entry), Reason::NotAllowed, "backup.read").await;
    }
    let above = check("s3://bucket/prod/../production", &entry);
    bed.expect(above, Reason::InvalidArgument, "invalid backup URL").await;
    for name in ["../../production/1.crb", "/1.crb", "%2e%2e/1.crb", "..\\1.crb", ""] {
        let mut entry = entry.clone();
        entry.object.name = name.to_owned();
        bed.expect(check(READABLE, &entry), Reason::NotAllowed, "invalid name").await;
    }
    bed.expect(v1::LoadRequest::default(), Reason::InvalidArgument, "needs the entry").await;
    assert_eq!(bed.buckets.calls(), calls);
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_leaves_the_files_that_it_cannot_read_to_the_caller() {
    let bed = Bed::start().await;
    let request = check(READABLE, &bed.store(READABLE, "1.crb", &key(1)));
    bed.expect(request.clone(), Reason::NotAllowed, "1.crb is encrypted with key").await;
    bed.buckets.insert(&format!("{READABLE}/1.crb"), "another file");
    bed.expect(request.clone(), Reason::NotAllowed, "1.crb is damaged").await;
    bed.buckets.remove(&format!("{READABLE}/1.crb"));
    bed.expect(request.clone(), Reason::NotAllowed, "1.crb is missing").await;
    bed.buckets.set_unavailable(true);
    bed.expect(request, Reason::Unreachable, "cannot reach").await;
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_cannot_write_to_an_open_keyspace() {
    let bed = Bed::start().await;
    let request = check(READABLE, &bed.store(READABLE, "1.crb", &Keys::default()));
    for (version, fence) in [(0, 0), (0, 9), (7, 0), (7, 9)] {
        let keyspaces =
            vec![v1::LoadKeyspace { source_id: 1, target_id: 1, fence, ..Default::default() }];
        let request = v1::LoadRequest { keyspaces, version, check_only: false, ..request.clone() };
        assert!(load(bed.channel.clone(), request).await.is_err(), "{version}, {fence}");
    }
    bed.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loads_are_limited_in_number_and_memory_and_end_with_their_callers() {
    let bed = Bed::start().await;
    let small = bed.store(READABLE, "1.crb", &Keys::default());
    let sized = |size| {
        let mut entry = small.clone();
        entry.object.size = size;
        check(READABLE, &entry)
    };
    bed.expect(sized(9 << 20), Reason::NotAllowed, "limits.request_bytes_in_flight").await;
    for (request, room) in [(sized(3 << 20), 2), (check(READABLE, &small), LOADS_MAX)] {
        // Longer than the wait for a free slot below, and shorter than the bucket's deadline.
        bed.buckets.set_delay(LONG + Duration::from_secs(5));
        let start = |_| Box::pin(load(bed.channel.clone(), request.clone()));
        let calls = (0..=room).map(start);
        let (first, _, waiting) = futures_util::future::select_all(calls).await;
        assert_eq!(first.unwrap_err().reason, Reason::Overloaded);
        drop(waiting);
        bed.buckets.set_delay(Duration::ZERO);
        bed.until_accepted().await;
    }
    bed.node.stop().await;
}

//! Searches the files of a node that has given up its last data shard, also after a crash at each
//! step and on a full disk.

#![allow(clippy::disallowed_methods, reason = "a test's own runtime")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_proto::shard_map::META_SHARD;
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::command::{Change, Lifetime};
use coracle_raft::host::{Host, ReplicaCondition};
use coracle_raft::types::NodeId;
use coracle_storage::ReplicaId;
use coracle_storage_env::fs::faulty::{FaultyFs, FsOp, Loss};
use coracle_storage_env::fs::{Fs, read_file};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::cluster::SHARD;
use crate::learners::{soon, until};
use crate::survivor::boot;
use crate::virtual_host::put_request;

const VALUE: &[u8] = b"a value that must leave the disk";
const DATA: ReplicaId = ReplicaId(11);
const META: ReplicaId = ReplicaId(10);
const DESCRIPTOR: Descriptor = Descriptor { shard: SHARD.0, ring: 0, arc: Some((0, 0)), epoch: 1 };

async fn create(host: &Arc<Host>, replica: ReplicaId, initial: Descriptor) {
    let group = host.create(replica, initial).await.expect("a new replica");
    group.initialize([(replica.0, NodeId(1))].into()).await.expect("a new group");
    until("the group starts", || group.descriptor().is_some()).await;
}

/// Starts a host whose only replica has [`VALUE`].
async fn with_value() -> (FaultyFs, Arc<Host>) {
    let disk = FaultyFs::new(1);
    let host = boot(&disk, &[]).await;
    create(&host, DATA, DESCRIPTOR).await;
    let mut put = put_request(1);
    put.operations[0].change =
        Change::Put { value: Bytes::from_static(VALUE), lifetime: Lifetime::FOREVER };
    host.group(SHARD).expect("a replica").write(put, soon()).await.expect("a sole voter");
    assert!(has_value(&disk) && host.remaining_data().is_some());
    (disk, host)
}

fn has_value(disk: &FaultyFs) -> bool {
    let mut paths = vec![PathBuf::from("/log"), PathBuf::from("/shards")];
    while let Some(path) = paths.pop() {
        if let Ok(names) = disk.read_dir(&path) {
            paths.extend(names.iter().map(|name| path.join(name)));
            continue;
        }
        let content = read_file(disk, &path).expect("a readable file");
        if content.windows(VALUE.len()).any(|it| it[0] == VALUE[0] && it == VALUE) {
            return true;
        }
    }
    false
}

#[tokio::test(start_paused = true)]
async fn last_data_shard_takes_its_values_along_and_the_other_records_stay() {
    let (disk, host) = with_value().await;
    create(&host, META, Descriptor { shard: META_SHARD.0, ring: 0, arc: None, epoch: 1 }).await;
    let before = host.group(META_SHARD).expect("a replica").status();
    host.destroy(SHARD, DATA).await.expect("a healthy disk");

    let disk = disk.fork().crash(Loss::All);
    assert!(!has_value(&disk));
    let host = boot(&disk, &[]).await;
    assert_eq!(host.condition(META), ReplicaCondition::Running);
    let meta = host.group(META_SHARD).expect("a replica");
    until("the meta group resumes from its log", || meta.leads()).await;
    let after = meta.status();
    assert!(after.term > before.term && after.last_index >= before.last_index, "{after:?}");
    assert!(host.create(DATA, DESCRIPTOR).await.is_err(), "the tombstone is lost");
    host.destroy(META_SHARD, META).await.expect("a healthy disk");
    assert_eq!(host.remaining_data(), None);
}

#[tokio::test(start_paused = true)]
async fn restart_finishes_the_removal_and_claims_nothing_before() {
    let (disk, host) = with_value().await;
    let crashes = Arc::new(Mutex::new(Vec::new()));
    let (source, sink) = (disk.clone(), crashes.clone());
    disk.set_hook(Some(Arc::new(move |op, _| {
        if op != FsOp::Read {
            sink.lock().push(source.fork().crash(Loss::All));
        }
    })));
    host.destroy(SHARD, DATA).await.expect("a healthy disk");
    disk.set_hook(None);

    let (crashes, mut unfinished) = (std::mem::take(&mut *crashes.lock()), 0);
    for disk in crashes {
        let host = boot(&disk, &[]).await;
        if host.condition(DATA) == ReplicaCondition::Running {
            continue;
        }
        if has_value(&disk) {
            unfinished += 1;
            assert!(host.remaining_data().is_some());
        }
        until("the node holds no data", || host.remaining_data().is_none()).await;
        assert!(!has_value(&disk));
        assert!(host.create(DATA, DESCRIPTOR).await.is_err(), "the tombstone is lost");
    }
    assert!(unfinished > 0, "no crash fell between the tombstone and the removal");
}

#[tokio::test(start_paused = true)]
async fn full_disk_postpones_the_removal_but_not_the_destruction() {
    let (disk, host) = with_value().await;
    host.shutdown().await;
    let disk = disk.fork().crash(Loss::Nothing);
    disk.remove_file(Path::new("/log/spare")).expect("a spare segment");
    disk.set_capacity(disk.used_bytes() + (512 << 10));
    let host = boot(&disk, &[]).await;
    host.destroy(SHARD, DATA).await.expect("the last segment has space");
    sleep(Duration::from_secs(30)).await;
    assert!(has_value(&disk));
    assert_eq!(host.remaining_data(), Some("/log/0000000000000001.log".into()));

    disk.set_capacity(1 << 30);
    until("the node holds no data", || host.remaining_data().is_none()).await;
    assert!(!has_value(&disk));
}

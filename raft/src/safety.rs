//! Tests the log store, state machine and snapshots under any call order from openraft. Each test
//! covers one way in which state could fall behind the purged log, be replaced while in use, or
//! stop a group that should only wait.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_storage::log::Log;
use coracle_storage::state::{
    Engines, Manifest, MapEngines, OpenState, ReplicaState, RocksEngines, StateOptions,
};
use coracle_storage::{LogOptions, ReplicaId};
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::faulty::{FaultyFs, FsOp, Loss};
use coracle_storage_env::fs::{Fs, OpenMode, RealFs};
use futures_util::{TryStreamExt, stream};
use openraft::EntryPayload;
use openraft::storage::{
    IOFlushed, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::type_config::TypeConfigExt;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::log_store::{LogStore, READ_BYTES_MAX};
use crate::network::message::{PeerRequest, PeerResponse};
use crate::network::snapshot::{CheckpointDir, Snapshot, SnapshotData, SnapshotSlots, Snapshots};
use crate::network::transport::{Address, Lane, ResponseFuture, Transport, TransportError};
use crate::room::SnapshotRoom;
use crate::space_wait::SpaceWatch;
use crate::state_machine::{AppliedState, MachineParts, Startup, StateMachine};
use crate::testing::NoopObserver;
use crate::types::{
    EncodedCommand, Entry, NodeId, Position, ShardId, SnapshotMeta, TypeConfig, Vote, log_id,
};

fn exec() -> Arc<dyn Exec> {
    Arc::new(RealExec::new(tokio::runtime::Handle::current(), 4))
}

fn machine(engines: &Arc<dyn Engines>, store_path: &Path, is_serving: bool) -> StateMachine {
    let create = !engines.fs().exists(store_path);
    let store = ReplicaState::open(&**engines, store_path, OpenState { create });
    let state = AppliedState::open(store.expect("a store")).expect("a readable state");
    let startup = Arc::new(Startup::default());
    if is_serving {
        startup.end();
    }
    StateMachine::new(MachineParts {
        state,
        exec: exec(),
        engines: engines.clone(),
        store_path: store_path.into(),
        startup,
        observer: Arc::new(NoopObserver),
        replica: ReplicaId(1),
        local_groups: Arc::default(),
        space: Arc::new(SpaceWatch::new(ShardId(1))),
        stop: CancellationToken::new(),
    })
}

async fn apply(machine: &mut StateMachine, indexes: std::ops::RangeInclusive<u64>) {
    let entries = indexes.map(|index| {
        let entry =
            Entry { log_id: log_id(Position { term: 1, index }), payload: EntryPayload::Blank };
        Ok((entry, None))
    });
    let entries = entries.collect::<Vec<_>>();
    machine.apply(stream::iter(entries)).await.expect("a healthy disk");
}

async fn applied(machine: &mut StateMachine) -> Option<u64> {
    machine.applied_state().await.expect("readable").0.map(|id| id.index())
}

#[tokio::test]
async fn a_position_up_to_which_the_log_may_be_purged_survives_a_crash() {
    let store_path = Path::new("/shards/1");
    let mut fs = FaultyFs::new(1);
    let engines =
        |fs: &FaultyFs| Arc::new(MapEngines::new(Arc::new(fs.clone()))) as Arc<dyn Engines>;
    fs.create_dir_all(Path::new("/shards")).expect("a healthy disk");
    fs.sync_dir(Path::new("/")).expect("a healthy disk");
    {
        let mut running = machine(&engines(&fs), store_path, true);
        apply(&mut running, 1..=5).await;
        let mut builder = running.get_snapshot_builder().await;
        apply(&mut running, 6..=7).await;
        let built = builder.build_snapshot().await.expect("a healthy disk");
        assert_eq!(built.meta.last_log_id.map(|id| id.index()), Some(5));
    }
    fs = fs.crash(Loss::All);
    let purged;
    {
        // At startup openraft replays committed entries, asks for the current snapshot, and may
        // purge up to it.
        let mut starting = machine(&engines(&fs), store_path, false);
        assert!(applied(&mut starting).await >= Some(5), "the snapshot's state is durable");
        apply(&mut starting, 8..=9).await;
        let current = starting.get_current_snapshot().await.expect("a healthy disk");
        let reported = current.expect("something was applied").meta.last_log_id;
        assert!(reported.map(|id| id.index()) >= Some(5), "the snapshot's state is durable");
        purged = reported;
    }
    fs = fs.crash(Loss::All);
    let durable = applied(&mut machine(&engines(&fs), store_path, false)).await;
    assert!(
        durable >= purged.map(|id| id.index()),
        "purged up to {purged:?}, but durable only up to {durable:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_swap_waits_for_reads_and_flushes() {
    let dir = tempfile::tempdir().expect("a scratch directory");
    let engines = RocksEngines::on_disk(&StateOptions::test_min(), Arc::new(|_| {}));
    let engines: Arc<dyn Engines> = Arc::new(engines.expect("valid options"));
    let (source, store_path) = (dir.path().join("1"), dir.path().join("2"));
    let mut leader = machine(&engines, &source, true);
    apply(&mut leader, 1..=9).await;
    let sent = leader.get_current_snapshot().await.expect("a healthy disk").expect("applied");
    let SnapshotData::Checkpoint(checkpoint) = &sent.snapshot else {
        panic!("a serving replica sends files");
    };
    let incoming = dir.path().join("2.incoming");
    RealFs.rename(&checkpoint.path, &incoming).expect("a healthy disk");
    let received = CheckpointDir::new(Arc::new(RealFs), exec(), incoming.clone(), None);
    let received = SnapshotData::Received(Arc::new(received));

    let mut follower = machine(&engines, &store_path, true);
    apply(&mut follower, 1..=3).await;
    let view = follower.state().read().expect("readable");
    let mut builder = follower.get_snapshot_builder().await;
    {
        let mut install = pin!(follower.install_snapshot(&sent.meta, received));
        let moment = Duration::from_millis(100);
        assert!(tokio::time::timeout(moment, &mut install).await.is_err(), "a read is open");
        assert!(RealFs.exists(&incoming), "the swap has not begun");
        assert_eq!(view.position.index, 3);
        drop(view);
        assert!(tokio::time::timeout(moment, &mut install).await.is_err(), "a flush is pending");
        assert!(RealFs.exists(&incoming), "the swap has not begun");
        let built = builder.build_snapshot().await.expect("the old store is still open");
        assert_eq!(built.meta.last_log_id.map(|id| id.index()), Some(3));
        let installed = tokio::time::timeout(Duration::from_secs(30), install).await;
        installed.expect("the store was released").expect("a healthy disk");
    }
    assert_eq!(applied(&mut follower).await, Some(9));
    assert_eq!(follower.state().read().expect("readable").position.index, 9);
}

#[tokio::test]
async fn entries_that_wait_to_be_applied_take_little_memory() {
    const BYTES: usize = 100 << 10;
    let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
    let fs = Arc::new(FaultyFs::new(1));
    let (log, _) = Log::open(fs, exec(), Path::new("/log"), options).expect("an empty log opens");
    let (sender, created) = tokio::sync::oneshot::channel();
    log.create(ReplicaId(1), Box::new(move |result| drop(sender.send(result))));
    created.await.expect("answered").expect("created");
    let mut store = LogStore::new(log, ReplicaId(1), exec());
    let entry = |index: u64| Entry {
        log_id: log_id(Position { term: 1, index }),
        payload: match index % 7 {
            0 => EntryPayload::Blank,
            _ => EntryPayload::Normal(EncodedCommand(vec![index as u8; BYTES].into())),
        },
    };
    for index in 1..=42 {
        let (sender, flushed) = TypeConfig::oneshot();
        store.append([entry(index)], IOFlushed::signal(sender)).await.expect("taken");
        flushed.await.expect("answered").expect("synced");
    }
    let bytes = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        _ => 0,
    };
    let (mut reader, mut held) = (store.get_log_reader().await, Vec::new());
    for range in [1..5, 5..30, 30..41] {
        let entries = reader.entries_stream(range).await.try_collect::<Vec<_>>().await;
        held.extend(entries.expect("readable"));
    }
    assert!(held.iter().map(bytes).sum::<usize>() < READ_BYTES_MAX + BYTES);
    let (mut following, mut restored) = (VecDeque::new(), Vec::new());
    for held in held {
        restored.push(store.restore(held, &mut following).await.expect("readable"));
    }
    assert_eq!(restored, (1..41).map(entry).collect::<Vec<_>>());
    let next = reader.entries_stream(41..42).await.try_collect::<Vec<_>>().await;
    assert_eq!(next.expect("readable"), [entry(41)], "there is room again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_waits_while_the_log_queue_is_full() {
    let fs = FaultyFs::new(1);
    let options = LogOptions::test_min();
    let queue_limit = options.queue_bytes;
    let (log, _) = Log::open(Arc::new(fs.clone()), exec(), Path::new("/log"), options)
        .expect("an empty log opens");
    let (sender, created) = tokio::sync::oneshot::channel();
    let done = move |result| drop(sender.send(result));
    log.create(ReplicaId(1), Box::new(done));
    created.await.expect("answered").expect("created");
    let stalled = Arc::new(AtomicBool::new(true));
    let stall = stalled.clone();
    fs.set_hook(Some(Arc::new(move |op, _| {
        while op == FsOp::Sync && stall.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
    })));
    let mut store = LogStore::new(log.clone(), ReplicaId(1), exec());
    let (mut flushed, mut waited) = (Vec::new(), false);
    for index in 1..=3 * queue_limit / 10_000 {
        let payload = EntryPayload::Normal(EncodedCommand(Bytes::from(vec![1; 10_000])));
        let entry = Entry { log_id: log_id(Position { term: 1, index }), payload };
        let (sender, receiver) = TypeConfig::oneshot();
        flushed.push(receiver);
        let mut append = pin!(store.append([entry], IOFlushed::signal(sender)));
        if waited {
            append.await.expect("taken");
        } else if tokio::time::timeout(Duration::from_secs(1), &mut append).await.is_err() {
            waited = true;
            assert!(log.stats().queue_bytes > queue_limit, "appends wait only on a full queue");
            stalled.store(false, Ordering::SeqCst);
            append.await.expect("taken");
        }
    }
    assert!(waited, "the queue must be bounded");
    for flushed in flushed {
        flushed.await.expect("answered").expect("no append is refused");
    }
    log.close();
}

#[tokio::test]
async fn replay_holds_few_commands_and_applies_all() {
    let options = LogOptions { segment_bytes: 4 << 20, ..LogOptions::default() };
    let (log, _) = Log::open(Arc::new(FaultyFs::new(1)), exec(), Path::new("/log"), options)
        .expect("an empty log opens");
    let (sender, created) = tokio::sync::oneshot::channel();
    log.create(ReplicaId(1), Box::new(move |result| drop(sender.send(result))));
    created.await.expect("answered").expect("created");
    let mut store = LogStore::new(log.clone(), ReplicaId(1), exec());
    let command = |index: u64| Bytes::from(vec![index as u8; READ_BYTES_MAX / 3]);
    for index in 1..=24 {
        let payload = EntryPayload::Normal(EncodedCommand(command(index)));
        let entry = Entry { log_id: log_id(Position { term: 1, index }), payload };
        let (sender, flushed) = TypeConfig::oneshot();
        store.append([entry], IOFlushed::signal(sender)).await.expect("taken");
        flushed.await.expect("answered").expect("synced");
    }
    let command_of = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => command.0.clone(),
        _ => panic!("only commands were appended"),
    };
    for chunk in [1..13, 13..25] {
        let entries = store.try_get_log_entries(chunk.clone()).await.expect("readable");
        assert!(entries.iter().map(|entry| entry.log_id.index()).eq(chunk));
        let held: usize = entries.iter().map(|entry| command_of(entry).len()).sum();
        assert!(held < 2 * READ_BYTES_MAX, "{held} bytes are held");
        let mut following = VecDeque::new();
        for entry in entries {
            let entry = store.restore(entry, &mut following).await.expect("readable");
            assert!(command_of(&entry) == command(entry.log_id.index()));
        }
    }
    log.close();
}

/// The receiving side of snapshot transfers.
struct Receiver {
    fs: Arc<FaultyFs>,
    slots: Arc<SnapshotSlots>,
    snapshots: Snapshots,
    manifest: Manifest,
    room: SnapshotRoom,
}

const CONTENT: &[u8] = b"the whole state";

impl Receiver {
    fn new() -> Self {
        let fs = Arc::new(FaultyFs::new(1));
        let source = PathBuf::from("/source");
        fs.create_dir_all(&source).expect("a healthy disk");
        fs.create_dir_all(Path::new("/shards")).expect("a healthy disk");
        let file = fs.open(&source.join("file"), OpenMode::CreateNew).expect("a healthy disk");
        file.write_at(CONTENT, 0).expect("a healthy disk");
        let manifest = Manifest::of(&*fs, &source).expect("readable");
        let slots: Arc<SnapshotSlots> = Arc::default();
        let snapshots = Snapshots::new(
            fs.clone(),
            exec(),
            slots.clone(),
            ShardId(1),
            Path::new("/shards/1"),
            0,
        );
        Self { fs, slots, snapshots, manifest, room: SnapshotRoom::default() }
    }

    async fn begin(&self, term: u64, transfer: u64) -> Result<(), String> {
        let manifest = self.manifest.encode().into();
        let vote = Vote::new_committed(term, 7);
        self.snapshots.begin(vote, transfer, SnapshotMeta::default(), manifest, self.room).await
    }

    async fn chunk(&self, transfer: u64) -> Result<(), String> {
        self.snapshots.chunk(transfer, 0, 0, CONTENT.into()).await
    }

    async fn end(&self, transfer: u64) -> Result<Arc<CheckpointDir>, String> {
        match self.snapshots.end(transfer).await?.snapshot {
            SnapshotData::Received(dir) => Ok(dir),
            other => panic!("{other:?} was not received"),
        }
    }
}

#[tokio::test]
async fn transfers_do_not_touch_each_others_files() {
    let receiver = Receiver::new();
    receiver.begin(1, 1).await.expect("a free slot");
    receiver.chunk(1).await.expect("a valid chunk");
    let waiting = receiver.end(1).await.expect("whole");
    // The next transfer starts while the first waits to be installed.
    receiver.begin(2, 2).await.expect("a newer leader");
    receiver.manifest.verify(&*receiver.fs, &waiting.path).expect("the files are intact");
    // A deposed leader cannot preempt a newer leader's transfer; the newer leader can.
    receiver.begin(1, 3).await.expect_err("an older leader");
    receiver.chunk(3).await.expect_err("never started");
    receiver.begin(2, 4).await.expect("the same leader, again");
    receiver.chunk(2).await.expect_err("abandoned by its leader");
    receiver.end(4).await.expect_err("no chunk was received");
    receiver.begin(2, 5).await.expect("again");
    receiver.chunk(5).await.expect("a valid chunk");
    let newest = receiver.end(5).await.expect("whole");
    assert_ne!(newest.path, waiting.path);
    receiver.manifest.verify(&*receiver.fs, &waiting.path).expect("the files are intact");
    drop((newest, waiting));
    let until = tokio::time::Instant::now() + Duration::from_secs(20);
    while !receiver.fs.read_dir(Path::new("/shards")).expect("readable").is_empty() {
        assert!(tokio::time::Instant::now() < until, "dropping the handle removes the directory");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn idle_transfer_releases_its_slot() {
    let receiver = Receiver::new();
    let free = || receiver.slots.receive.available_permits();
    let all = free();
    receiver.begin(1, 1).await.expect("a free slot");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(29)).await;
    receiver.snapshots.expire_idle();
    assert_eq!(free(), all - 1, "not timed out yet");
    tokio::time::advance(Duration::from_secs(2)).await;
    receiver.snapshots.expire_idle();
    assert_eq!(free(), all);
    receiver.chunk(1).await.expect_err("forgotten");
}

/// A follower that stalls snapshot chunks.
#[derive(Default)]
struct SlowFollower {
    resume: Arc<Notify>,
}

impl Transport for SlowFollower {
    fn ask(&self, _: Address, _: Lane, request: Bytes, _: Duration) -> ResponseFuture {
        let (request, resume) = (PeerRequest::decode(request), self.resume.clone());
        Box::pin(async move {
            let response = match request.expect("a valid request") {
                PeerRequest::SnapshotChunk { .. } => {
                    resume.notified().await;
                    PeerResponse::SnapshotAccepted
                }
                PeerRequest::SnapshotEnd { vote, .. } => PeerResponse::SnapshotInstalled(vote),
                _ => PeerResponse::SnapshotAccepted,
            };
            Ok(response.encode())
        })
    }
}

/// If a log over its budget were purged past a snapshot in transit, the follower would need a
/// second snapshot.
#[tokio::test]
async fn log_is_retained_during_and_after_a_snapshot() {
    let Receiver { fs, snapshots, .. } = Receiver::new();
    let (follower, vote) = (SlowFollower::default(), Vote::new_committed(1, 7));
    let to = Address { node: NodeId(2), shard: ShardId(1), replica: ReplicaId(2) };
    let dir = CheckpointDir::new(fs, exec(), "/source".into(), None);
    let last_log_id = Some(log_id(Position { term: 1, index: 7 }));
    let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
    let snapshot = Snapshot { meta, snapshot: SnapshotData::Checkpoint(Arc::new(dir)) };
    assert_eq!(snapshots.retained(0, true), None);
    let mut attempts = 0;
    let mut sending = pin!(snapshots.send(&follower, to, vote, snapshot, &mut attempts));
    let waits = tokio::time::timeout(Duration::from_millis(50), &mut sending).await;
    assert!(waits.is_err(), "the follower is slow");
    assert_eq!(snapshots.retained(7, true), Some(7));
    assert_eq!(snapshots.retained(8, true), None, "it needs another snapshot anyway");
    assert_eq!([1, 2].map(|replica| snapshots.is_recipient(replica)), [false, true]);
    follower.resume.notify_one();
    assert_eq!(sending.await, Ok(vote));
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(9)).await;
    snapshots.expire_idle();
    assert_eq!(snapshots.retained(0, true), Some(7), "it still needs the later entries");
    assert!(snapshots.is_recipient(2), "its lag must not trigger another snapshot");
    tokio::time::advance(Duration::from_secs(2)).await;
    snapshots.expire_idle();
    assert_eq!(snapshots.retained(0, true), None);
    assert!(!snapshots.is_recipient(2));
}

/// A follower that starts offline.
#[derive(Default)]
struct OfflineFollower {
    is_online: AtomicBool,
    /// Whether it received anything but snapshot offers and liveness probes.
    got_data: AtomicBool,
}

impl Transport for OfflineFollower {
    fn ask(&self, _: Address, _: Lane, request: Bytes, _: Duration) -> ResponseFuture {
        let request = PeerRequest::decode(request).expect("a valid request");
        let is_small = matches!(request, PeerRequest::SnapshotOffer { .. } | PeerRequest::MayLead);
        self.got_data.fetch_or(!is_small, Ordering::SeqCst);
        let response = match (self.is_online.load(Ordering::SeqCst), request) {
            (false, _) => Err(TransportError::Unreachable("away".to_owned())),
            (true, PeerRequest::SnapshotEnd { vote, .. }) => {
                Ok(PeerResponse::SnapshotInstalled(vote).encode())
            }
            (true, _) => Ok(PeerResponse::SnapshotAccepted.encode()),
        };
        Box::pin(std::future::ready(response))
    }
}

#[tokio::test]
async fn a_snapshot_for_a_dead_follower_is_neither_read_nor_kept_and_takes_no_slot() {
    let Receiver { fs, slots, snapshots, .. } = Receiver::new();
    let (follower, vote) = (OfflineFollower::default(), Vote::new_committed(1, 7));
    let to = Address { node: NodeId(2), shard: ShardId(1), replica: ReplicaId(2) };
    // The executor must stay alive to remove the directory.
    let exec = exec();
    let dir = CheckpointDir::new(fs.clone(), exec.clone(), "/source".into(), None);
    let meta = SnapshotMeta::default();
    let snapshot = Snapshot { meta, snapshot: SnapshotData::Checkpoint(Arc::new(dir)) };
    let reads = Arc::new(AtomicUsize::new(0));
    let counted = reads.clone();
    fs.set_hook(Some(Arc::new(move |op, _| {
        counted.fetch_add(usize::from(op == FsOp::Read), Ordering::SeqCst);
    })));
    let all = slots.send.available_permits();
    let mut attempts = 0;
    let mut sending = pin!(snapshots.send(&follower, to, vote, snapshot, &mut attempts));
    let waits = tokio::time::timeout(Duration::from_millis(500), &mut sending).await;
    assert!(waits.is_err(), "the send waits while the follower is offline");
    assert_eq!(slots.send.available_permits(), all);
    assert!(!fs.exists(Path::new("/source")), "the checkpoint would pin obsolete files");
    assert!(reads.load(Ordering::SeqCst) <= 2, "only the listing and the file length are read");
    follower.is_online.store(true, Ordering::SeqCst);
    let again = tokio::time::timeout(Duration::from_secs(20), sending).await.expect("back online");
    assert!(again.is_err(), "openraft asks for a new checkpoint: {again:?}");
    assert!(!follower.got_data.load(Ordering::SeqCst));
}

#[tokio::test]
async fn snapshot_is_unthrottled_under_log_pressure() {
    let Receiver { fs, .. } = Receiver::new();
    let second = fs.open(Path::new("/source/second"), OpenMode::CreateNew);
    second.and_then(|file| file.write_at(CONTENT, 0)).expect("a healthy disk");
    // One byte per second.
    let slots = Arc::new(SnapshotSlots { rate: 1.into(), ..SnapshotSlots::default() });
    slots.unthrottled.store(true, Ordering::SeqCst);
    let snapshots =
        Snapshots::new(fs.clone(), exec(), slots, ShardId(1), Path::new("/shards/1"), 0);
    let follower =
        OfflineFollower { is_online: AtomicBool::new(true), ..OfflineFollower::default() };
    let to = Address { node: NodeId(2), shard: ShardId(1), replica: ReplicaId(2) };
    let dir = CheckpointDir::new(fs, exec(), "/source".into(), None);
    let (meta, vote) = (SnapshotMeta::default(), Vote::new_committed(1, 7));
    let snapshot = Snapshot { meta, snapshot: SnapshotData::Checkpoint(Arc::new(dir)) };
    let mut attempts = 0;
    let sending = snapshots.send(&follower, to, vote, snapshot, &mut attempts);
    let sent = tokio::time::timeout(Duration::from_secs(10), sending).await;
    assert_eq!(sent.expect("throttling would take 15 s"), Ok(vote));
}

#[tokio::test]
async fn full_disk_refuses_a_snapshot_offer() {
    let receiver = Receiver::new();
    let (vote, bytes) = (Vote::new_committed(1, 7), CONTENT.len() as u64);
    receiver.snapshots.check_offer(vote, bytes, receiver.room).await.expect("an empty disk");
    let used = receiver.fs.used_bytes();
    receiver.fs.set_capacity(used + bytes);
    let refused =
        receiver.snapshots.check_offer(vote, bytes, receiver.room).await.expect_err("a full disk");
    assert!(refused.contains("no space left"), "{refused}");
    receiver.begin(1, 1).await.expect_err("a full disk");
    assert_eq!(receiver.fs.used_bytes(), used, "nothing was reserved");
    receiver.fs.set_capacity(1 << 30);
    receiver.begin(1, 2).await.expect("enough space");
    receiver
        .snapshots
        .check_offer(vote, bytes, receiver.room)
        .await
        .expect("it replaces the previous transfer");
}

#[tokio::test]
async fn snapshot_waits_while_it_would_enter_the_reserve() {
    let room = SnapshotRoom { reserve_bytes: 200, store_bytes: 0 };
    let receiver = Receiver { room, ..Receiver::new() };
    let (vote, bytes) = (Vote::new_committed(1, 7), CONTENT.len() as u64);
    receiver.fs.set_capacity(receiver.fs.used_bytes() + 200 + bytes - 1);
    let offered = receiver.snapshots.check_offer(vote, bytes, room).await;
    for refused in [offered, receiver.begin(1, 1).await] {
        assert!(refused.as_ref().is_err_and(|why| why.contains("reserve")), "{refused:?}");
    }
    receiver.fs.set_capacity(1 << 30);
    receiver.begin(1, 2).await.expect("enough space");
}

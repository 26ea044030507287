//! Runs openraft's storage test suite against our log store and state machine.
//!
//! It covers openraft's requirements. The log's own tests cover crashes, ordering and isolation.

use std::io;
use std::sync::Arc;

use coracle_storage::log::Log;
use coracle_storage::state::{Engines, MapEngines, OpenState, ReplicaState};
use coracle_storage::{LogOptions, ReplicaId};
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::{Fs, OpenMode, RealFs, read_file};
use futures_util::Stream;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, StorageError};
use tokio_util::sync::CancellationToken;

use crate::log_store::LogStore;
use crate::network::snapshot::{CheckpointDir, SnapshotData};
use crate::space_wait::SpaceWatch;
use crate::state_machine::{AppliedState, MachineParts, Startup, StateMachine};
use crate::testing::NoopObserver;
use crate::types::{LogId, ShardId, SnapshotMeta, StoredMembership, TypeConfig};

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Our state machine, adapted so that built snapshots have files and are installed by copying. In
/// production, building only flushes the state, and files go over the network.
struct LocalMachine {
    machine: StateMachine,
    store_path: std::path::PathBuf,
    exec: Arc<dyn Exec>,
}

struct BuiltSnapshot(Option<Snapshot>);

impl RaftSnapshotBuilder<TypeConfig> for BuiltSnapshot {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        self.0.take().ok_or_else(|| io::Error::other("snapshot already built"))
    }
}

impl RaftStateMachine<TypeConfig> for LocalMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = BuiltSnapshot;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        self.machine.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        self.machine.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> BuiltSnapshot {
        // The suite expects the current state; a sender would reuse a recent checkpoint.
        self.machine.last_checkpoint = None;
        let current = self.machine.get_current_snapshot().await.expect("a checkpoint can be made");
        let empty = || Snapshot { meta: SnapshotMeta::default(), snapshot: SnapshotData::Durable };
        BuiltSnapshot(Some(current.unwrap_or_else(empty)))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let SnapshotData::Checkpoint(from) = snapshot else {
            return Err(io::Error::other("snapshot has no files"));
        };
        let mut incoming = self.store_path.as_os_str().to_os_string();
        incoming.push(".incoming");
        let incoming = std::path::PathBuf::from(incoming);
        RealFs.create_dir_all(&incoming)?;
        for name in RealFs.read_dir(&from.path)? {
            let bytes = read_file(&RealFs, &from.path.join(&name))?;
            RealFs.open(&incoming.join(&name), OpenMode::CreateNew)?.write_at(&bytes, 0)?;
        }
        let received = CheckpointDir::new(Arc::new(RealFs), self.exec.clone(), incoming, None);
        self.machine.install_snapshot(meta, SnapshotData::Received(Arc::new(received))).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        self.machine.get_current_snapshot().await
    }
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, LocalMachine, tempfile::TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, LocalMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a scratch directory");
        let exec: Arc<dyn Exec> = Arc::new(RealExec::new(tokio::runtime::Handle::current(), 4));
        let fs: Arc<dyn Fs> = Arc::new(RealFs);
        let options = LogOptions::test_min();
        let (log, _) = Log::open(fs.clone(), exec.clone(), &dir.path().join("log"), options)
            .expect("an empty log opens");
        let replica = ReplicaId(1);
        let (sender, created) = tokio::sync::oneshot::channel();
        log.create(
            replica,
            Box::new(move |result| {
                let _ = sender.send(result);
            }),
        );
        created.await.expect("answered").expect("created");
        let engines: Arc<dyn Engines> = Arc::new(MapEngines::new(fs));
        let store_path = dir.path().join("1");
        let store = ReplicaState::open(&*engines, &store_path, OpenState { create: true });
        let state = AppliedState::open(store.expect("a new store")).expect("an empty state");
        let startup = Arc::new(Startup::default());
        startup.end();
        let machine = StateMachine::new(MachineParts {
            state,
            exec: exec.clone(),
            engines,
            store_path: store_path.clone(),
            startup,
            observer: Arc::new(NoopObserver),
            replica,
            local_groups: Arc::default(),
            space: Arc::new(SpaceWatch::new(ShardId(1))),
            stop: CancellationToken::new(),
        });
        Ok((
            dir,
            LogStore::new(log, replica, exec.clone()),
            LocalMachine { machine, store_path, exec },
        ))
    }
}

#[allow(clippy::disallowed_methods, reason = "a test's own runtime")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite() {
    Suite::test_all(Builder).await.expect("openraft's storage suite passes");
}

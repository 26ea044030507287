//! Runs a node on the real env: the operating system's files, sockets, clock and threads.
//!
//! Also terminates the process on a fatal error. Everything else is in `node`, which the simulation
//! starts with its own env.

use std::fmt;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use coracle_backup::RealBuckets;
use coracle_server_base::clock::RealClock;
use coracle_server_base::config::{self, Config, Pace};
use coracle_server_base::identity::Locking;
use coracle_server_base::net::RealNet;
use coracle_server_base::spans::{Sampler, SpanQueue};
use coracle_server_control::{InitError, InitOptions};
use coracle_storage::state::{Engines, RocksEngines, StateOptions};
use coracle_storage_env::Mutant;
use coracle_storage_env::exec::{Exec, RealExec};
use coracle_storage_env::fs::faulty::FaultyFs;
use coracle_storage_env::fs::{Fs, RealFs};
use futures_util::future::BoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Node;
use super::at_rest::AtRest;
use super::context::{Addresses, NodeParts};
use super::memory::MemoryShares;
use super::restart_check::RestartCheck;
use crate::rpc::admin::Operator;

/// Minimum number of stores to budget file descriptors for, since shards are created, split and
/// moved at run time. A new cluster has 17.
const STORES_MIN: u64 = 24;
/// RocksDB's minimum for open files.
const STORE_FILES_MIN: u64 = 20;
/// Time to report a fatal error before the process aborts, even if something hangs.
const ABORT_DELAY: Duration = Duration::from_secs(2);

/// Why a node did not start.
#[derive(Debug)]
pub struct StartError(String);

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for StartError {}

/// A node of this process.
pub struct RunningNode {
    node: Node,
    exec: Arc<RealExec>,
    fatal: watch::Receiver<Option<String>>,
    stop_delay: Duration,
    skip_drain: bool,
}

/// Raises the soft file descriptor limit to the hard limit. Shells and some containers default to
/// 1,024 for the sake of legacy programs.
fn raise_fd_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    if limit.current == limit.maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, limit = limit.current, "failed to raise the file descriptor limit");
    }
}

/// Returns the open-file limit per store, so that all stores together use half of the process's
/// limit.
fn files_per_store(fds_max: u64, stores: u64) -> u32 {
    let each = fds_max / 2 / stores.max(STORES_MIN);
    each.clamp(STORE_FILES_MIN, u64::from(StateOptions::default().open_files_max)) as u32
}

/// Fits the stores to the settings and the machine.
fn state_options(config: &Config, pace: Pace, seed: u64) -> StateOptions {
    let stores = RealFs.read_dir(&config.node.data_dir.join("shards")).map_or(0, |all| all.len());
    let fds_max = config::read_fd_usage(&RealFs).map_or(u64::MAX, |fds| fds.max);
    StateOptions {
        memory_bytes: MemoryShares::of(config.storage.memory_budget).state_bytes,
        background_threads: pace.compaction_threads,
        write_bytes_per_second: pace.compaction_rate,
        open_files_max: files_per_store(fds_max, stores as u64),
        open_files_total: fds_max / 2,
        reserve_bytes: config.storage.disk_reserve_bytes,
        seed,
    }
}

/// Starts a node. Returns when it listens.
pub fn run(config: Config) -> BoxFuture<'static, Result<RunningNode, StartError>> {
    Box::pin(run_unboxed(config))
}

async fn run_unboxed(config: Config) -> Result<RunningNode, StartError> {
    raise_fd_limit();
    let (fatal_sender, fatal) = watch::channel(None);
    let on_fatal: Arc<dyn Fn(String) + Send + Sync> = Arc::new(move |why: String| {
        tracing::error!(why, "fatal error: stopping the node");
        fatal_sender.send_replace(Some(why));
        std::mem::forget(abort_after(ABORT_DELAY));
    });
    let pace = config.pace(config.node.available_millicores(&RealFs));
    let exec = Arc::new(RealExec::new(tokio::runtime::Handle::current(), pace.blocking_jobs));
    let store_fatal = on_fatal.clone();
    let store_fatal = Arc::new(move |error: &coracle_storage::Error| {
        store_fatal(error.to_string());
    });
    #[allow(clippy::disallowed_methods, reason = "the one place where randomness enters a node")]
    let seed = rand::random();
    let options = state_options(&config, pace, seed);
    // A node in memory runs the same code, on another file system and RocksDB environment.
    let fs: Arc<dyn Fs> =
        if config.test.in_memory { Arc::new(FaultyFs::new(seed)) } else { Arc::new(RealFs) };
    // This precedes every other read, to which a wrong key would look like damage.
    let at_rest = AtRest::read(&config, &*fs).map_err(StartError)?;
    let fs = at_rest.encryption.wrap(fs);
    let engines = match config.test.in_memory {
        true => RocksEngines::in_memory(&options, fs.clone(), store_fatal),
        false => RocksEngines::in_directory(&options, &at_rest.encryption, store_fatal),
    };
    let engines: Arc<dyn Engines> =
        Arc::new(engines.map_err(|error| StartError(error.to_string()))?);
    let locking = if config.test.in_memory { Locking::None } else { Locking::Process };
    let (stop_delay, skip_drain) = (config.node.stop_delay, config.test.skip_drain);
    enable_mutant(&config.test.mutant)?;
    let restart_check = (!config.test.in_memory).then(|| RestartCheck::new(&config));
    let parts = NodeParts {
        config,
        net: Arc::new(RealNet),
        fs,
        engines,
        at_rest,
        buckets: Arc::new(RealBuckets::new()),
        exec: exec.clone() as Arc<dyn Exec>,
        clock: Arc::new(RealClock),
        locking,
        seed,
        on_fatal,
    };
    Node::check_peer_releases(&parts).await.map_err(StartError)?;
    let node = Node::start(parts).await.map_err(StartError)?;
    if let Some(check) = restart_check {
        exec.spawn("restart check", Box::pin(check.run(node.ctx.clone())));
    }
    Ok(RunningNode { node, exec, fatal, stop_delay, skip_drain })
}

/// Enables the named defect for the lifetime of the process.
fn enable_mutant(mutant: &str) -> Result<(), StartError> {
    match Mutant::from_name(mutant) {
        _ if mutant == Mutant::None.name() => Ok(()),
        Some(mutant) if mutant.enable() => {
            tracing::warn!(defect = mutant.name(), "running with an injected defect");
            Ok(())
        }
        Some(_) => Err(StartError("test.mutant: a release build has no defects".to_owned())),
        None => Err(StartError(format!("test.mutant: there is no defect {mutant}"))),
    }
}

impl RunningNode {
    /// Returns the listeners' addresses.
    pub fn addresses(&self) -> &Addresses {
        self.node.addresses()
    }

    /// See [`Node::is_peer_address`].
    pub async fn is_peer_address(&self, address: &str, timeout: Duration) -> bool {
        self.node.is_peer_address(address, timeout).await
    }

    /// See [`Node::trace`].
    pub fn trace(&self, sampler: Sampler) -> SpanQueue {
        self.node.trace(sampler)
    }

    /// Forms a cluster of this node alone, with one shard, unless it belongs to one. Resumes an
    /// interrupted init.
    pub async fn init_alone(&self, timeout: Duration) -> Result<(), String> {
        let options = InitOptions { nodes: 1, shards: 1, replicas: 1, ..InitOptions::default() };
        match self.node.ctx.init(options, Instant::now() + timeout).await {
            Ok(_) | Err(InitError::AlreadyInitialized) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// See [`Node::ready`].
    pub async fn ready(&self) {
        self.node.ready().await;
    }

    /// Waits for a fatal error: the disk failed, or another process has this node's identity.
    pub async fn stopped(&self) {
        let mut fatal = self.fatal.clone();
        // The sender lives in the node's callbacks, and the node in self.
        let _ = fatal.wait_for(Option::is_some).await;
    }

    /// Checks liveness. The error describes the failure.
    pub fn live(&self) -> Result<(), String> {
        self.node.live()
    }

    /// Returns `node.stop_delay`: how long the node keeps serving after a stop request.
    pub fn stop_delay(&self) -> Duration {
        self.stop_delay
    }

    /// Transfers all leaderships, serves for [`stop_delay`](Self::stop_delay), finishes requests in
    /// flight, and stops, at most `timeout` after that delay. With `test.skip_drain` it returns
    /// immediately, and the caller must exit.
    pub async fn drain_and_stop(&self, timeout: Duration) {
        let timeout = self.stop_delay + timeout;
        // A hung disk could block shutdown forever.
        let _watchdog = abort_after(timeout + ABORT_DELAY);
        if self.skip_drain {
            return;
        }
        let left = self.node.drain_and_stop(Instant::now() + timeout).await;
        if left > 0 {
            tracing::warn!(
                left,
                "some leaderships were not transferred: their shards will hold elections"
            );
        }
        self.exec.shutdown().await;
    }
}

/// Aborts the process after `timeout` unless the returned guard is dropped first. Works even if the
/// disk hangs.
#[allow(clippy::disallowed_methods, reason = "the runtime itself may hang")]
fn abort_after(timeout: Duration) -> mpsc::Sender<()> {
    let (guard, dropped) = mpsc::channel();
    let spawned = std::thread::Builder::new().name("last words".to_owned()).spawn(move || {
        if dropped.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Timeout) {
            std::process::abort()
        }
    });
    if spawned.is_err() {
        std::process::abort();
    }
    guard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_leave_half_of_the_handles_to_others() {
        assert_eq!(files_per_store(1 << 20, 0), 4_096);
        assert_eq!(files_per_store(u64::MAX, 4_096), 4_096);
        assert_eq!(files_per_store(4_096, 8), 85);
        assert_eq!(files_per_store(20_000, 160), 62);
        assert_eq!(files_per_store(1_024, 32), 20);
    }
}

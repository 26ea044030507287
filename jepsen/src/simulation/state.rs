//! Builds the state that all phases of a run share: the cluster, workloads and fault mix that the
//! seed draws, and the violations found so far.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_client::Client;
use coracle_jepsen_check::history::Recorder;
use coracle_jepsen_check::rng;
use coracle_jepsen_check::trace::Trace;
use coracle_jepsen_check::workload::register::{Caller, Load, RegisterClient, Worker};

use super::claims;
use super::draw;
use super::params::{Options, RunParams};
use super::regions::{self, World};
use super::rings;
use super::scaling;
use super::side_workload::{self, SideWorkload};
use crate::cluster::{Settings, SimCluster};
use crate::disaster::{Disaster, composed};
use crate::invariant::{Monitor, reads};
use crate::nemesis::{Fault, Mix, Slowness};
use crate::progress::{PATIENCE, Patient};

/// Interval between samples of the nodes.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Call timeout: longer than a failover, short enough for clients to make progress.
pub(super) const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of one run.
pub(super) struct Run {
    pub(super) seed: u64,
    pub(super) options: Options,
    pub(super) mix: Mix,
    /// The lasting slowness of a run that checks progress.
    pub(super) slowness: Option<Slowness>,
    /// The regions of a run that has any.
    pub(super) world: Option<World>,
    pub(super) load: Load,
    pub(super) clients: u32,
    /// Number of extra clients, including those of the final checks.
    pub(super) extra_clients: u32,
    pub(super) retention_ms: Option<u64>,
    /// The side workloads, which have their own clients.
    pub(super) sides: Vec<SideWorkload>,
    pub(super) trace: Trace,
    pub(super) cluster: SimCluster,
    pub(super) monitor: RefCell<Monitor>,
    pub(super) recorder: Recorder,
    pub(super) violations: Vec<String>,
    pub(super) faults: BTreeMap<String, u64>,
}

impl Run {
    /// Creates the run. Must be called inside the runtime, whose clock the trace uses.
    pub(super) fn new(seed: u64, options: &Options) -> Run {
        let trace = Trace::begin(options.detail);
        let mut settings = draw::settings(seed, &options.params);
        let (mut load, clients) =
            (draw::load(seed, &options.params), draw::clients(seed, &options.params));
        let mut mix = Mix::draw(seed);
        mix.0.retain(|fault| !options.params.without.contains(fault));
        if options.params.disaster == Some(Disaster::Backup) {
            // A shard whose disks are mostly full gives up its holds, so a gap would be no violation.
            mix.0.remove(&Fault::FullDisks);
        }
        let retention_ms = draw::retention_ms(seed);
        let mut sides = side_workload::draw(seed, options.params.feed);
        let slowness = options.params.slow.map(|kind| kind.unwrap_or(Slowness::draw(seed)));
        if slowness.is_some() {
            mix.0.retain(|fault| fault.is_work());
            // Their short timeouts would let them do little.
            sides.retain(|_| options.params.feed.is_some());
        }
        if let Some(named) = options.params.transactions {
            sides = vec![side_workload::of_transactions(seed, named)];
        }
        let world = options.params.regions.then(|| World::draw(seed, &options.params));
        if let Some(world) = world {
            (settings, load) = (world.settings(settings), regions::LOAD);
            mix.0.clear();
            sides.retain(|_| options.params.transactions.is_some());
        }
        if let Some(own) = of_story(&options.params, settings, load) {
            (settings, load) = own;
            mix.0.clear();
            sides = Vec::from_iter(options.params.rings.then(|| rings::side_workload(seed)));
        }
        trace.event(format_args!(
            "seed {seed}: {settings:?}, {mix:?}, {clients} clients, {load:?}, history {retention_ms:?}, {}",
            sides.iter().map(|side| side.name).collect::<Vec<_>>().join(", ")
        ));
        let cluster = SimCluster::new(settings, rng::of(seed, "cluster").next_u64(), trace.clone());
        if options.params.disaster != Some(Disaster::Composed) {
            cluster.observer.start();
        }
        if options.params.mixed_timeouts && world.is_none() {
            cluster.mix_timeouts();
        }
        for at in (0..cluster.len()).filter(|_| options.params.has_indexes()) {
            cluster.set(at, "test.index_step_keys", draw::index_step_keys(seed).to_string());
        }
        Run {
            seed,
            options: options.clone(),
            mix,
            slowness,
            world,
            load,
            clients,
            // The first extra client only reads.
            extra_clients: 1,
            retention_ms,
            sides,
            trace,
            cluster,
            monitor: RefCell::default(),
            recorder: Recorder::default(),
            violations: Vec::new(),
            faults: BTreeMap::new(),
        }
    }

    /// Reads from the replicas for the observer, until it is dropped.
    pub(super) async fn probe_reads(&self) {
        reads::probe(&self.cluster, self.read_extent(), rng::of(self.seed, "probes")).await;
    }

    /// Returns which further reads the run allows. One that promises progress gets none.
    pub(super) fn read_extent(&self) -> reads::Extent {
        let versions = self.mix.0.iter().any(|fault| !fault.is_work());
        let followers = versions && draw::reads_on_followers(self.seed);
        reads::Extent { followers, versions }
    }

    /// Creates a client of the register workload.
    pub(super) fn worker(&self, number: u32) -> Result<Worker, String> {
        Ok(self.worker_with(number, self.client(number, OPERATION_TIMEOUT)?))
    }

    /// Creates a client of the register workload whose operations must all succeed.
    pub(super) fn patient_worker(&self, number: u32) -> Result<Worker<Patient>, String> {
        Ok(self.worker_with(number, Patient(self.client(number, PATIENCE)?)))
    }

    fn client(&self, number: u32, timeout: Duration) -> Result<Client, String> {
        let builder = self.cluster.client(&client_name(number)).operation_timeout(timeout);
        builder.connect_lazy().map_err(|error| format!("a client: {error}"))
    }

    /// Creates a worker of the register workload for a client.
    pub(super) fn worker_with<C: RegisterClient>(&self, number: u32, client: C) -> Worker<C> {
        let (recorder, trace) = (self.recorder.clone(), self.trace.clone());
        let coverage = self.cluster.failpoints.coverage.clone();
        let caller = Caller { number, client, recorder, trace, coverage };
        let worker = Worker::new(caller, rng::of(self.seed, &client_name(number)), self.load);
        worker.reading_on_followers(draw::reads_on_followers(self.seed))
    }
}

/// Returns the machines and the load of a run that has steps of its own instead of drawn faults.
fn of_story(params: &RunParams, drawn: Settings, load: Load) -> Option<(Settings, Load)> {
    if let Some(kind) = params.scaling {
        Some((scaling::settings(kind, drawn), scaling::LOAD))
    } else if params.claims {
        Some((claims::settings(drawn), claims::LOAD))
    } else if params.rings {
        Some((rings::settings(drawn), rings::LOAD))
    } else {
        (params.disaster == Some(Disaster::Composed)).then(|| (composed::settings(drawn), load))
    }
}

/// Returns the host name of a register client.
pub(super) fn client_name(number: u32) -> String {
    format!("c{number}")
}

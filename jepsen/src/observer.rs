//! Observes what the simulated nodes send, sync and store, and checks each safety rule at the moment
//! when a node relies on it, whether or not harm follows.
//!
//! It reads only bytes in released formats, as they pass the simulated network, disks and stores.
//! It needs no failpoint and takes no virtual time. `leases`, `durability`, `results`, `entries`,
//! `replicas` and `requests` hold the rules, and each says why it raises no false alarm. The other
//! modules decode bytes for them.
//!
//! Replica ids and log positions must be unique, so it observes one cluster, and no recovery.

mod decode;
mod leases;
mod durability;
mod results;
mod entries;
mod replicas;
mod requests;
mod log_files;
mod peer_wire;
mod client_wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1::{PipelineRequest, RequestId};
use coracle_raft::command::descriptor::Descriptor;
use coracle_raft::raft_status::GroupStatus;
use coracle_raft::types::Role;
use coracle_storage::state::{Batch, Engine};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio::time::Instant;

use client_wire::ClientWire;
use durability::Durability;
pub use entries::{ENTRIES_MATCH, Records};
use leases::Leases;
pub use log_files::ObservedFs;
use peer_wire::PeerWire;
use replicas::Replicas;
use requests::Requests;
pub use requests::{Fate, for_any_node};
use results::Results;
pub use results::{CommitPath, RESULT_AGE_MS, StoreChanges};

/// Steps that a subscriber may lag behind. It skips older ones, which are of no use any more.
const STEPS_QUEUED_MAX: usize = 64;

/// A step of a group's protocol, as it enters the network.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// What happens.
    pub kind: StepKind,
    /// The group.
    pub shard: u64,
    /// The replica that leads or campaigns.
    pub leader: u64,
    /// The replica at the other end.
    pub peer: u64,
}

/// The kinds of steps.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StepKind {
    /// A voter grants its vote.
    Vote,
    /// A new leader sends its first message.
    Election,
    /// A leader asks another replica to take over.
    Transfer,
    /// A leader sends entries. Only a sample of these steps is published.
    Append,
    /// A snapshot begins or is complete.
    Snapshot,
    /// A leader sends a change of the membership.
    Membership,
    /// A leader sends a command of a split or merge.
    Reshape,
}

/// What was known of a group when a read began.
#[derive(Clone, Copy, Debug)]
pub struct ReadStart {
    shard: u64,
    at: Instant,
    applied: u64,
    ended_term: u64,
}

/// The observer of one cluster. Clones share it. The default one observes nothing.
#[derive(Clone, Default)]
pub struct Observer {
    state: Arc<Mutex<Option<State>>>,
    /// The first violation of each rule.
    violations: Arc<Mutex<BTreeMap<&'static str, String>>>,
}

/// The result of a check: a violated rule, and what happened.
type Checked = Result<(), (&'static str, String)>;

struct State {
    leases: Leases,
    durability: Durability,
    results: Results,
    replicas: Replicas,
    requests: Requests,
    steps: broadcast::Sender<Step>,
}

/// The decoder of one connection.
pub struct Wire(Observer, Protocol);

enum Protocol {
    Peer(PeerWire),
    Client(ClientWire),
}

impl Observer {
    /// Begins to observe. No node may have started yet.
    pub fn start(&self) {
        let (leases, durability, results, replicas, requests) = Default::default();
        let steps = broadcast::Sender::new(STEPS_QUEUED_MAX);
        *self.state.lock() = Some(State { leases, durability, results, replicas, requests, steps });
    }

    /// Stops observing, and keeps the violations.
    pub fn stop(&self) {
        self.state.lock().take();
    }

    /// Returns whether it observes.
    pub fn is_on(&self) -> bool {
        self.state.lock().is_some()
    }

    /// Returns the first violation of each rule.
    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().iter().map(|(rule, why)| format!("{rule}: {why}")).collect()
    }

    /// Returns a receiver of all later steps.
    pub fn steps(&self) -> Option<broadcast::Receiver<Step>> {
        self.with(|state| state.steps.subscribe())
    }

    /// Returns the decoder for a new connection to a node's peer or client address.
    pub fn wire(&self, is_peer: bool) -> Option<Wire> {
        let protocol = match is_peer {
            true => Protocol::Peer(PeerWire::default()),
            false => Protocol::Client(ClientWire::default()),
        };
        self.with(|_| Wire(self.clone(), protocol))
    }

    /// Returns what a batch is about to change, if it applies entries.
    pub fn changes(&self, batch: &Batch) -> Option<StoreChanges> {
        self.with(|_| StoreChanges::of(batch)).flatten()
    }

    /// Checks a store that has taken a batch. `is_first` is set for the first since it was opened.
    pub fn applied(&self, store: &Arc<dyn Engine>, changes: &StoreChanges, is_first: bool) {
        let Some(applied) = decode::Applied::of(&**store) else { return };
        let is_compared = replicas::is_due(&applied);
        self.check(|state| state.durability.apply(&applied, &**store));
        self.check(|state| state.results.apply(&applied, changes));
        if is_first || is_compared || changes.may_lose_results {
            self.check(|state| state.results.check_kept(&applied, &**store));
        }
        if is_compared {
            self.check(|state| state.replicas.compare(&applied, store));
        }
    }

    /// Notes the start of a linearizable read.
    pub fn begin_read(&self, shard: u64) -> Option<ReadStart> {
        self.with(|state| ReadStart {
            shard,
            at: Instant::now(),
            applied: state.durability.applied(shard),
            ended_term: state.leases.ended_term(shard),
        })
    }

    /// Checks the index at which any replica has served a linearizable read.
    pub fn check_read_index(&self, start: ReadStart, replica: u64, index: u64) {
        self.check(|_| durability::check_read(start, replica, index));
    }

    /// Checks a scan's version against the highest that a replica had `applied` when it began.
    pub fn check_scan(&self, applied: u64, version: u64) {
        let rule = "a scan contains every write that any replica had served before it began";
        let missed = || Err((rule, format!("it reads at {version}, after {applied}")));
        self.check(|_| if version < applied { missed() } else { Ok(()) });
    }

    /// Returns whether a leader with this status may serve a read.
    pub fn may_serve(&self, start: ReadStart, leader: u64, status: &GroupStatus) -> bool {
        self.with(|state| state.check_lease(start, leader, status).is_ok()).unwrap_or(true)
    }

    /// Checks a read that a leader has served, with this status throughout.
    pub fn check_lease(&self, start: ReadStart, leader: u64, status: &GroupStatus) {
        self.check(|state| state.check_lease(start, leader, status));
    }

    /// Notes a fixed version, once a replica with this descriptor has applied its index.
    pub fn fixed(&self, descriptor: &Descriptor, version: u64) {
        self.with(|state| state.results.fix(descriptor, version));
    }

    /// Returns a write with this fate that may arrive again without misleading its client. `pick`
    /// gets the number of such writes, and chooses one; the oldest is 0.
    pub fn pick_request(
        &self,
        fate: Fate,
        map: &ShardMap,
        pick: impl FnOnce(usize) -> usize,
    ) -> Option<PipelineRequest> {
        self.with(|state| state.requests.pick(fate, &state.results, map, pick)).flatten()
    }

    /// Returns how many answers to clients have reported an aborted batch.
    pub fn aborts(&self) -> u64 {
        self.with(|state| state.requests.aborts).unwrap_or(0)
    }

    /// Returns the paths that the attempts of a batch have taken, as they first reached any log.
    pub fn commit_paths(&self, id: RequestId) -> Vec<CommitPath> {
        self.with(|state| state.results.paths((id.client, id.sequence, id.birth)))
            .unwrap_or_default()
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.state.lock().as_mut().map(act)
    }

    fn check(&self, check: impl FnOnce(&mut State) -> Checked) {
        if let Some(Err((rule, why))) = self.with(check) {
            self.violations.lock().entry(rule).or_insert(why);
        }
    }
}

impl State {
    fn check_lease(&self, start: ReadStart, leader: u64, status: &GroupStatus) -> Checked {
        let members = status.members.iter();
        let voters = members.filter(|(_, member)| member.role == Role::Voter);
        let voters: BTreeSet<u64> = voters.map(|(replica, _)| *replica).collect();
        // The status of a joint configuration does not say which voter is on which side.
        let sides = match status.joint {
            true => self.durability.joint_sides(leader, &voters),
            false => vec![voters],
        };
        self.leases.check_read(start, leader, status.term, &sides)
    }

    fn publish(&self, step: Step) {
        // Fails while nobody listens.
        let _ = self.steps.send(step);
    }
}

impl Wire {
    /// Takes the bytes that one end sends. Side 0 has dialled.
    pub fn sent(&mut self, side: usize, bytes: &[u8]) {
        match &mut self.1 {
            Protocol::Peer(wire) => wire.sent(&self.0, side, bytes),
            Protocol::Client(wire) => wire.sent(&self.0, side, bytes),
        }
    }

    /// Notes that one end has read this many bytes.
    pub fn received(&mut self, side: usize, bytes: usize) {
        if let (Protocol::Peer(wire), 0) = (&mut self.1, side) {
            wire.received_responses(&self.0, bytes);
        }
    }
}

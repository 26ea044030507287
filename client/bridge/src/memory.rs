//! Offers the Rust client's fake cluster to users' tests. Its controls return errors where the fake
//! cluster panics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use coracle_client::testing::{Counts, FakeCluster};
use coracle_client::{EntityRule, ErrorKind, NodeId, Outcome};
use coracle_proto::limits::{self, TTL_MAX};
use coracle_proto::shard_map::DEFAULT_KEYSPACE_NAME;

use crate::engine::Engine;
use crate::failure::Failure;
use crate::handle::{Handle, Scope, inherited_cluster};
use crate::options;
use crate::process::{Owned, Process, lock};
use crate::settings::{Settings, TIMEOUT_MAX, Target};

/// A cluster in memory, with nodes 1 to 3 and four shards. Its controls take effect before they
/// return. It lives as long as it or one of its clients does. In a child process, all its methods
/// and clients fail.
pub struct MemoryCluster {
    engine: Engine,
    state: Owned<Mutex<State>>,
}

struct State {
    fake: FakeCluster,
    keyspaces: BTreeMap<String, EntityRule>,
    stopped: BTreeSet<NodeId>,
    /// Sum of all advances of the clock.
    advanced: Duration,
}

impl MemoryCluster {
    /// Creates an empty cluster, whose nodes run on the engine's thread. Its clock starts at the
    /// system's time, with which applications compare expiry times.
    pub fn new(engine: &Engine) -> MemoryCluster {
        engine.core(Process::current()).keep_for_cluster();
        let fake = FakeCluster::start();
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        advance(&fake, now.saturating_sub(Duration::from_millis(fake.now_ms())));
        let state = State {
            fake,
            keyspaces: BTreeMap::from([(DEFAULT_KEYSPACE_NAME.to_owned(), EntityRule::Whole)]),
            stopped: BTreeSet::new(),
            advanced: Duration::ZERO,
        };
        let state = Owned::new(Process::current(), Mutex::new(state));
        MemoryCluster { engine: engine.clone(), state }
    }

    /// Creates a client. Ignores the seeds, the address map, the credentials and the token.
    pub fn client(&self, settings: Settings) -> Result<Handle, Failure> {
        let settings = Settings { credentials: None, node_name: None, token: None, ..settings };
        let target = Arc::new(Target::new(settings, Some(self.fake()?))?);
        Ok(Handle::of(&self.engine, Scope::One(Owned::new(Process::current(), target))))
    }

    /// Creates a keyspace, unless it exists with the same rule. `entity` is `whole`, or a rule such
    /// as `delimiter:/` or `prefix:8`.
    pub fn create_keyspace(&self, name: &str, entity: &str) -> Result<(), Failure> {
        limits::check_keyspace_name(name).map_err(|why| Failure::invalid(why.to_string()))?;
        let rule = options::entity_rule(entity)?;
        let mut state = lock(self.state()?);
        match state.keyspaces.get(name) {
            Some(existing) if *existing == rule => {}
            Some(_) => {
                let message =
                    format!("keyspace {name:?} exists with another entity rule: use another name");
                return Err(Failure::new(ErrorKind::Conflict, Outcome::NotApplied, message));
            }
            None => {
                state.fake.create_keyspace(name, rule);
                state.keyspaces.insert(name.to_owned(), rule);
            }
        }
        Ok(())
    }

    /// Applies the next `writes` writes, retries included, but drops their responses.
    pub fn lose_answers(&self, writes: u64) -> Result<(), Failure> {
        self.fake().map(|fake| fake.lose_answers(writes))
    }

    /// Drops the next `requests` requests, retries included.
    pub fn lose_requests(&self, requests: u64) -> Result<(), Failure> {
        self.fake().map(|fake| fake.lose_requests(requests))
    }

    /// Delays every later request. Zero ends the delay.
    pub fn delay(&self, by: Duration) -> Result<(), Failure> {
        self.fake().map(|fake| fake.delay(by.min(TIMEOUT_MAX)))
    }

    /// Advances the clock by which TTLs expire, by at most the longest TTL in total.
    pub fn advance(&self, by: Duration) -> Result<(), Failure> {
        let mut state = lock(self.state()?);
        if state.advanced.saturating_add(by) > TTL_MAX {
            return Err(Failure::invalid(
                "the clock cannot advance by more than 100 years in total",
            ));
        }
        state.advanced += by;
        advance(&state.fake, by);
        Ok(())
    }

    /// Stops a node. The shards that it leads are unavailable until it restarts or fails over.
    pub fn stop(&self, node: u64) -> Result<(), Failure> {
        let mut state = lock(self.state()?);
        let node = state.node(node)?;
        state.fake.stop(node);
        state.stopped.insert(node);
        Ok(())
    }

    /// Restarts a node, fully caught up.
    pub fn restart(&self, node: u64) -> Result<(), Failure> {
        let mut state = lock(self.state()?);
        let node = state.node(node)?;
        state.fake.restart(node);
        state.stopped.remove(&node);
        Ok(())
    }

    /// Stops a node and elects new leaders for its shards. Another node must be running.
    pub fn fail_over(&self, node: u64) -> Result<(), Failure> {
        let mut state = lock(self.state()?);
        let node = state.node(node)?;
        if state.fake.nodes().iter().all(|other| *other == node || state.stopped.contains(other)) {
            let message = format!("no node is left to take over from node {node}: restart one");
            return Err(Failure::invalid(message));
        }
        state.fake.fail_over(node);
        state.stopped.insert(node);
        Ok(())
    }

    /// Returns the ids of the nodes.
    pub fn nodes(&self) -> Result<Vec<u64>, Failure> {
        Ok(self.fake()?.nodes().into_iter().map(|node| node.0).collect())
    }

    /// Returns the request counters.
    pub fn counts(&self) -> Result<Counts, Failure> {
        Ok(self.fake()?.counts())
    }

    /// Returns the number of open client connections.
    pub fn connections(&self) -> Result<usize, Failure> {
        Ok(self.fake()?.connections())
    }

    fn fake(&self) -> Result<FakeCluster, Failure> {
        Ok(lock(self.state()?).fake.clone())
    }

    fn state(&self) -> Result<&Mutex<State>, Failure> {
        self.state.get(Process::current()).ok_or_else(inherited_cluster)
    }
}

impl State {
    fn node(&self, id: u64) -> Result<NodeId, Failure> {
        let nodes = self.fake.nodes();
        nodes.contains(&NodeId(id)).then_some(NodeId(id)).ok_or_else(|| {
            Failure::invalid(format!("there is no node {id}: use 1 to {}", nodes.len()))
        })
    }
}

/// Advances the clock and publishes the map, from which clients learn the time.
fn advance(fake: &FakeCluster, by: Duration) {
    fake.advance(by);
    fake.publish_map();
}

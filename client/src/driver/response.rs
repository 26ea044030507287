//! Updates routes and session from a node's response or error, and classifies the error.

use coracle_proto::reason::{Fault, Reason, metadata};
use coracle_proto::v1;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;

use super::{AttemptError, Driver, RetryLoop};
use crate::cache_store::plain_name;
use crate::cluster_header::Era;
use crate::retry::Failure;
use crate::route::Route;
use crate::topology::{NodeId, ShardId};

impl Driver {
    /// Updates the known leader, cluster time and session from a response that has `version`.
    pub(super) fn observe_served(&self, served: &v1::Served, version: u64) {
        self.watcher.session.observe(served, version);
        self.watcher.session.observe_server_time(served.server_time_ms);
        let (shard, node) = (ShardId(served.shard), NodeId(served.node));
        if served.leader {
            self.watcher.routes.observe_leader(shard, node, served.term, true);
        } else {
            // Forget the node as leader, if it was cached as such.
            self.watcher.routes.observe_follower(shard, node);
        }
    }
}

impl RetryLoop<'_> {
    /// Updates the known leader, cluster time and session from a response on a connection of `era`.
    pub(super) fn observe(&self, era: Era, answer: &Answer) {
        self.driver.watcher.observe_in(era, || self.observe_answer(answer));
    }

    fn observe_answer(&self, answer: &Answer) {
        let version = |entry: Option<&v1::Entry>| entry.map_or(0, |entry| entry.version);
        let (served, version) = match answer {
            Answer::Get(response) => (response.served.as_ref(), version(response.entry.as_ref())),
            Answer::Put(response) => (response.served.as_ref(), response.version),
            Answer::Delete(response) => (response.served.as_ref(), response.version),
            Answer::Write(response) => (response.served.as_ref(), response.version),
            Answer::DeleteRange(response) => (response.served.as_ref(), response.version),
            Answer::Queue(response) => (response.served.as_ref(), 0),
            Answer::BatchGet(response) => {
                let session = &self.driver.watcher.session;
                for item in &response.items {
                    let version = version(item.entry.as_ref());
                    item.served.iter().for_each(|served| session.observe(served, version));
                }
                (response.items.first().and_then(|item| item.served.as_ref()), 0)
            }
            Answer::Commit(response) => {
                for served in &response.served {
                    self.driver.watcher.session.observe(served, response.version);
                }
                (response.served.first(), 0)
            }
            Answer::Scan(page) => (page.served.as_ref(), page.version),
            Answer::ImportArc(_) | Answer::Step(_) => return,
            Answer::FixVersion(_) | Answer::PinVersion(_) | Answer::Error(_) => return,
        };
        if let Some(served) = served {
            self.driver.observe_served(served, version);
        }
    }

    /// Updates routes and session from the error of a node on a connection of `era`, and classifies
    /// the error.
    pub(super) fn classify(
        &self,
        route: &Route,
        (responder, era): (NodeId, Era),
        fault: Fault,
    ) -> AttemptError {
        let watcher = &self.driver.watcher;
        watcher.observe_in(era, || self.observe_error(route, responder, &fault));
        let table = watcher.routes.table();
        let is_candidate = |node: &NodeId| {
            let address = table.address(*node);
            *node != responder && address.is_some_and(|address| watcher.pool.is_usable(address))
        };
        let leader = leader_of(&fault).filter(is_candidate);
        let failure = match fault.reason {
            // For a write, this reason has no other meaning.
            Reason::VersionGone if self.is_write() => Failure::ComparedValueGone,
            _ => watcher.failure_of(&fault, self.keyspace_of(&fault), leader),
        };
        AttemptError { failure, fault, node: Some(responder), cut_short: false }
    }

    /// Returns the keyspace that an error concerns, which in a `Commit` need not be the home's.
    fn keyspace_of(&self, fault: &Fault) -> &str {
        let Operation::Commit(commit) = &self.call.operation else { return &self.call.keyspace };
        let named = fault.text(metadata::KEYSPACE).map(plain_name);
        let mut keyspaces = commit.items.iter().map(|item| item.keyspace.as_str());
        keyspaces.find(|name| Some(plain_name(name)) == named).unwrap_or(&*self.call.keyspace)
    }

    fn observe_error(&self, route: &Route, responder: NodeId, fault: &Fault) {
        let watcher = &self.driver.watcher;
        if let Some(time) = fault.number(metadata::SERVER_TIME_MS) {
            watcher.session.observe_server_time(time);
        }
        let shard = fault.number(metadata::SHARD).map_or(route.shard, ShardId);
        if let Some(index) = fault.number(metadata::INDEX) {
            let shard_epoch = fault.number(metadata::EPOCH).unwrap_or(0);
            let served = v1::Served { shard: shard.0, shard_epoch, index, ..Default::default() };
            watcher.session.observe(&served, 0);
        }
        match (fault.reason, fault.number(metadata::EPOCH)) {
            (Reason::NotLeader, _) => watcher.routes.observe_follower(shard, responder),
            (Reason::StaleRoute, Some(epoch)) => watcher.routes.observe_epoch(shard, epoch),
            _ => {}
        }
        if let Some(leader) = leader_of(fault) {
            if let Some(address) = fault.text(metadata::LEADER_ADDR) {
                watcher.routes.observe_address(leader, address);
            }
            if let Some(term) = fault.number(metadata::LEADER_TERM) {
                watcher.routes.observe_leader(shard, leader, term, false);
            }
        }
    }
}

fn leader_of(fault: &Fault) -> Option<NodeId> {
    fault.number(metadata::LEADER_NODE).filter(|node| *node != 0).map(NodeId)
}

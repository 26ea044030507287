//! Records which situations a crash covers, based on the node's state at that moment. Does not
//! affect the run.

use std::time::Duration;

use coracle_jepsen_check::situation::Situation;
use coracle_raft::raft_status::RaftRole;
use coracle_storage_env::fs::faulty::Loss;
use tokio::time::Instant;

use super::SimCluster;

/// Window after an acknowledgement in which a power loss hits the most recently written data.
const ACK_WINDOW: Duration = Duration::from_millis(20);

/// Window in which power losses count as simultaneous.
const SIMULTANEOUS: Duration = Duration::from_millis(100);

impl SimCluster {
    /// Records a crash's situations. Must be called before the node is killed.
    pub(super) fn record_crash(&self, at: usize, loss: Loss) {
        let coverage = &self.failpoints.coverage;
        let unfinished = coverage.record_crash(at);
        let Some(host) = self.node(at).and_then(|node| node.host()) else { return };
        unfinished.situations.iter().for_each(|situation| coverage.record(*situation));
        let is_leader =
            |status: &coracle_raft::raft_status::GroupStatus| status.state == RaftRole::Leader;
        for group in host.groups() {
            let (shard, status) = (group.shard(), group.status());
            if !is_leader(&status) {
                continue;
            }
            let others = (0..self.len()).filter(|other| *other != at);
            let followers = others.filter_map(|other| self.node(other)?.host()?.group(shard));
            let is_caught_up = |last: Option<u64>| last >= status.last_index;
            if unfinished.unsynced.contains(&group.replica().0) && { followers }
                .any(|follower| is_caught_up(follower.status().last_index))
            {
                coverage.record(Situation::DiesBeforeItsOwnSync);
            }
            let last_ack = coverage.last_ack(shard.0).map(|last_ack| last_ack.elapsed());
            if loss != Loss::Nothing && last_ack.is_some_and(|age| age <= ACK_WINDOW) {
                coverage.record(Situation::PowerLostBehindAnAnswer);
            }
        }
        if loss != Loss::Nothing {
            let mut power_losses = self.power_losses.borrow_mut();
            power_losses.insert(at, Instant::now());
            let simultaneous =
                power_losses.values().filter(|died| died.elapsed() <= SIMULTANEOUS).count();
            if simultaneous == self.len() / 2 + 1 {
                coverage.record(Situation::MajorityLosesPower);
            }
        }
        if (0..self.len()).all(|other| other == at || self.node(other).is_none()) {
            coverage.record(Situation::AllAreDown);
        }
    }
}

//! Records which situations a crash covers, based on the node's state at that moment. Does not
//! affect the run.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_raft::leadership::Standing;
use coracle_storage::fs::faulty::Loss;
use tokio::time::Instant;

use super::Cluster;
use crate::situation::Situation;

/// Window after an acknowledgement in which a power loss hits the most recently written data.
const BEHIND_AN_ANSWER: Duration = Duration::from_millis(20);

/// Window in which power losses count as simultaneous.
const TOGETHER: Duration = Duration::from_millis(100);

/// Time of each machine's last power loss.
pub(super) type Deaths = BTreeMap<usize, Instant>;

impl Cluster {
    /// Records a crash's situations. Must be called before the node is killed.
    pub(super) fn look_at_death(&self, at: usize, loss: Loss) {
        let sightings = &self.points.sightings;
        let unfinished = sightings.died(at);
        let Some(host) = self.node(at).and_then(|node| node.host()) else { return };
        unfinished.situations.iter().for_each(|situation| sightings.saw(*situation));
        let led = |status: &coracle_raft::leadership::GroupStatus| status.state == Standing::Leader;
        for group in host.groups() {
            let (shard, status) = (group.shard(), group.status());
            if !led(&status) {
                continue;
            }
            let others = (0..self.len()).filter(|other| *other != at);
            let followers = others.filter_map(|other| self.node(other)?.host()?.group(shard));
            let has_all = |last: Option<u64>| last >= status.last_index;
            if unfinished.unsynced.contains(&group.replica().0) && { followers }
                .any(|follower| has_all(follower.status().last_index))
            {
                sightings.saw(Situation::DiesBeforeItsOwnSync);
            }
            let answered = sightings.last_answer(shard.0).map(|answered| answered.elapsed());
            if loss != Loss::Nothing && answered.is_some_and(|age| age <= BEHIND_AN_ANSWER) {
                sightings.saw(Situation::PowerLostBehindAnAnswer);
            }
        }
        if loss != Loss::Nothing {
            let mut deaths = self.deaths.borrow_mut();
            deaths.insert(at, Instant::now());
            let together = deaths.values().filter(|died| died.elapsed() <= TOGETHER).count();
            if together == self.len() / 2 + 1 {
                sightings.saw(Situation::MajorityLosesPower);
            }
        }
        if (0..self.len()).all(|other| other == at || self.node(other).is_none()) {
            sightings.saw(Situation::AllAreDown);
        }
    }
}

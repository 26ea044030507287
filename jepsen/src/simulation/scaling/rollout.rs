//! Names and renames the nodes' region as a rollout does: a pod gets the new name when it starts.

use std::time::Duration;

use tokio::time::sleep;

use super::{RECOVERY, Story};

/// The names that the region takes in turn.
const NAMES: [&str; 2] = ["fra", "ams"];

/// The pods that must restart, the next one last, each with the number of its boots so far.
#[derive(Default)]
pub(super) struct Rollout(Vec<(usize, u64)>);

impl Story<'_> {
    /// Gives the region its next name in half of all calls, and restarts some of the pods.
    pub(super) async fn begin_rollout(&self) -> Rollout {
        let (cluster, old) = (&self.run.cluster, self.region.get());
        if self.below(2) == 0 {
            return Rollout::default();
        }
        let new = NAMES[usize::from(old == NAMES[0])];
        self.run.trace.event(format_args!("the region becomes {new}"));
        self.count(if old.is_empty() { "region named" } else { "region renamed" });
        self.region.set(new);
        self.keeps_zones.set(old.is_empty());
        (0..cluster.len()).for_each(|at| cluster.set(at, "node.region", new.to_owned()));
        let mut pods: Vec<_> = (0..self.pods.get()).map(|at| (at, cluster.boots(at))).collect();
        // Kubernetes begins with the last pod, and an operator with any.
        if self.below(2) == 0 {
            pods.sort_by_cached_key(|_| self.below(1 << 32));
        }
        let first = pods.split_off(1 + self.below(pods.len() as u64) as usize);
        self.finish_rollout(Rollout(first)).await;
        Rollout(pods)
    }

    /// Restarts the pods that have not restarted since the rollout began, one at a time.
    pub(super) async fn finish_rollout(&self, rollout: Rollout) {
        let cluster = &self.run.cluster;
        for (at, boots) in rollout.0.into_iter().rev() {
            if at < self.pods.get() && cluster.boots(at) == boots {
                self.crashed.set(Some(at));
                cluster.stop(at, Duration::from_secs(1)).await;
                self.crashed.set(None);
                sleep(RECOVERY).await;
            }
        }
    }
}

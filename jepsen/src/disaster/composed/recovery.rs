//! Has the steps in which the primary loses its majority, and in which replaced nodes return.

use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::story::Story;
use crate::cluster::operator;
use crate::disaster::{eventually, text};

/// Shortest time for which a lagging survivor is down: a failover and a delta.
const LAG_MIN: Duration = Duration::from_secs(5);

/// Longest further time.
const LAG_MORE_MAX: Duration = Duration::from_secs(3);

/// About the time that `recover` takes. An interrupted one is killed within it.
const RECOVER_TIME: Duration = Duration::from_secs(14);

/// Longest pause before it is repeated.
const REPEAT_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Time after a recovery in which it puts its marker, and lost nodes that already run find it.
const MARKER_TIME: Duration = Duration::from_secs(4);

/// Time for which returned nodes run at least: enough to elect leaders and to write a delta.
const RETURN_TIME: Duration = Duration::from_secs(6);

const ANNOUNCES: &str = "the plan of a recovery says so if the backup has writes that the survivor \
                         lacks";

impl Story<'_> {
    /// Loses two of the primary's three nodes, and recovers the third, which mostly lags.
    pub(super) async fn recover(&mut self) -> Result<(), String> {
        if self.primary.machines.len() < 3 {
            self.add_nodes().await?;
        }
        let mut lost = self.primary.machines.clone();
        let survivor = lost.remove(self.draw_index(lost.len()));
        let names: Vec<String> = lost.iter().map(|at| format!("n{}", self.node_id(*at))).collect();
        if !self.rng.one_in(4) {
            self.sites.crash(&[survivor]);
            sleep(LAG_MIN + self.draw_time(LAG_MORE_MAX)).await;
        }
        self.sites.crash(&lost);
        self.writers.remove(&self.primary.name);
        let mut backed_up = self.look().await?;
        self.sites.boot(&[survivor]).await?;

        let acknowledged = self.writes.of(&self.primary.name);
        // The newest moment may be older than the last recovery or promotion.
        backed_up.retain(|key| acknowledged.contains(key));
        let lost = self.sites.part(&self.primary, lost);
        self.primary = self.sites.part(&self.primary, vec![survivor]);
        self.inherited.clear();
        self.is_recovering = true;
        self.standbys.iter_mut().for_each(|standby| standby.may_be_ahead = true);
        let plan = self.run_recover(&names.join(",")).await?;
        self.writes.replace(&lost.name, Instant::now() + MARKER_TIME);
        // Lost nodes that reach a remaining one exit, and so do no harm.
        self.sites.isolate(&lost, [operator::HOST, &self.primary.name]);
        self.former.push(lost);
        self.write_to(&self.primary.clone())?;
        let (_, kept) = self.check_primary().await?;
        if let Some(key) = backed_up.difference(&kept).next() {
            if !announces_loss(&plan) {
                return Err(format!("{ANNOUNCES}: {key} is only in the backup, but {plan}"));
            }
            self.count("loss announced", 1);
        }
        let is_repeated = self.former.iter().filter(|it| it.id == self.primary.id).count() > 1;
        self.count("recovery", 1);
        self.count("second recovery", u64::from(is_repeated));
        self.count("recovery that loses writes", u64::from(!acknowledged.is_subset(&kept)));
        Ok(())
    }

    /// Runs `coracle recover`. Every third time, it is killed and repeated. Returns its plan.
    async fn run_recover(&mut self, lost: &str) -> Result<Value, String> {
        let endpoints = self.sites.endpoints(&self.primary);
        let line = format!("recover --lost {lost} --endpoints {endpoints}");
        let dry_run = format!("{line} --dry-run --output json");
        let plan = self.operator.insist("a recovery can be planned", &dry_run).await?;
        let plan = serde_json::from_str(&plan.data).map_err(text)?;
        let line = format!("{line} --yes-i-mean {}", self.primary.id);
        if self.rng.one_in(3) {
            let time = self.draw_time(RECOVER_TIME);
            match self.operator.run_for(&line, time).await {
                Some(Ok(_)) => return Ok(plan),
                Some(Err(_)) => {}
                None => self.count("interrupted recovery", 1),
            }
            sleep(self.draw_time(REPEAT_PAUSE_MAX)).await;
        }
        self.operator.insist("a recovery completes", &line).await.map(|_| plan)
    }

    /// Adds two nodes to a primary of one, and waits until every group has three voters.
    async fn add_nodes(&mut self) -> Result<(), String> {
        self.sites.grow(&mut self.primary, 3).await?;
        let is_whole = |at: &usize| {
            let map = self.sites.cluster.node(*at).and_then(|node| node.map());
            map.is_some_and(|map| {
                map.default_ring()
                    .shards()
                    .iter()
                    .chain([map.meta()])
                    .all(|it| it.voters().count() == 3)
            })
        };
        eventually("new nodes become voters", async || {
            let lacking = self.primary.machines.iter().find(|at| !is_whole(at));
            lacking
                .map_or(Ok(()), |at| Err(format!("{} knows fewer", self.sites.cluster.name(*at))))
        })
        .await
    }

    pub(super) fn node_id(&self, at: usize) -> u64 {
        let node = self.sites.cluster.node(at).and_then(|node| node.status().node);
        node.expect("the primary's nodes run between steps").id
    }

    /// Starts a former site again, together with an application that writes to it. Each returns
    /// once before any returns again.
    pub(super) async fn bring_back(&mut self) -> Result<(), String> {
        let at = match self.returned < self.former.len() {
            true => self.returned,
            false => self.draw_index(self.former.len()),
        };
        self.returned = self.returned.max(at + 1);
        let site = self.former[at].clone();
        self.trace.event(format_args!("{} returns", site.name));
        self.stop(&site);
        self.sites.boot(&site.machines).await?;
        self.write_to(&site)?;
        self.count("return", 1);
        sleep(RETURN_TIME).await;
        Ok(())
    }
}

/// Returns whether a plan counts later writes in a backup, or admits that it has not counted them.
fn announces_loss(plan: &Value) -> bool {
    let backups = plan["backups"].as_array().expect("a plan lists the backups that it compares");
    backups.is_empty() || backups.iter().any(|backup| backup["laterWrites"].as_u64() != Some(0))
}

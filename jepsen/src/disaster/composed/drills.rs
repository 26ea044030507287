//! Ends a seed with careless drills beside the living primary: a cluster on copies of its disks, or
//! a rehearsed recovery and failover. They all reach its bucket.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_backup::layout;
use tokio::time::{sleep, timeout};

use super::sites::Site;
use super::story::Story;
use crate::cluster::operator;

/// Time for which a copy runs: enough to elect leaders and to write some deltas.
const COPY_TIME: Duration = Duration::from_secs(12);

/// Time after which a drill's command is killed. It outlasts the look for a sign of life.
const DRILL_TIME: Duration = Duration::from_secs(60);

/// Pause before a drill that was refused for another reason is repeated.
const REPEAT_PAUSE: Duration = Duration::from_secs(3);

/// Runs of a drill's command. Damage or an outdated standby may stop them all before the look.
const TRIES_MAX: usize = 3;

/// A part of the refusal of a drill.
pub(super) const ALIVE: &str = "still writes";

const UNHARMED: &str = "a copy or a drill leaves the primary and its backup as they are";

impl Story<'_> {
    /// Runs a copy after an even seed, and else the drills that are possible. The backup must have
    /// caught up.
    pub(super) async fn drill(&mut self, seed: u64) -> Result<(), String> {
        let drilled = async {
            if seed.is_multiple_of(2) {
                self.run_copy().await?;
            } else {
                self.rehearse_recovery().await?;
                self.rehearse_failover().await?;
            }
            self.check(true).await
        };
        drilled.await.map_err(|why| format!("{UNHARMED}: {why}"))
    }

    /// Starts all of the primary's nodes a second time, with a client of their own.
    async fn run_copy(&mut self) -> Result<(), String> {
        let copy = self.copy_of(&self.primary.machines);
        // Nothing tells the two apart until the primary has written two deltas.
        let (passed, keys) = self.check_primary().await?;
        self.settle(passed, &keys).await?;
        let (version, keys) = self.check_primary().await?;
        self.settle(version, &keys).await?;
        let before = self.delta_starts();
        self.sites.boot(&copy.machines).await?;
        self.write_to(&copy)?;
        sleep(COPY_TIME).await;
        self.stop(&copy);
        self.count("copy that serves", u64::from(self.writes.first(&copy.name).is_some()));
        // The primary's cursor has passed that version, and the copy's has not.
        let mut deltas = self.delta_starts().into_iter();
        match deltas.find(|(name, from)| *from < passed && !before.contains_key(name)) {
            Some((name, _)) => Err(format!("{} has written {name}", copy.name)),
            None => Ok(()),
        }
    }

    /// Returns where each delta in the last series of the primary's backup begins, by its URL.
    fn delta_starts(&self) -> BTreeMap<String, u64> {
        let url = format!("{}/", self.primary.url);
        let mut names: Vec<String> = self.sites.cluster.buckets.objects().into_keys().collect();
        names.retain(|name| name.starts_with(&url));
        let last = names.iter().rev().find_map(|name| name.split_once("/delta/"));
        let Some((series, _)) = last else { return BTreeMap::new() };
        let own = names.iter().filter(|name| name.starts_with(series));
        own.filter_map(|name| Some((name.clone(), layout::parse_delta(name)?.0))).collect()
    }

    /// Runs `recover` on a copy of one of three nodes.
    async fn rehearse_recovery(&mut self) -> Result<(), String> {
        let &[copied, second, third] = self.primary.machines.as_slice() else { return Ok(()) };
        let lost = format!("n{},n{}", self.node_id(second), self.node_id(third));
        let copy = self.copy_of(&[copied]);
        self.sites.boot(&copy.machines).await?;
        let (id, endpoints) = (&copy.id, self.sites.endpoints(&copy));
        let line = format!("recover --lost {lost} --yes-i-mean {id} --endpoints {endpoints}");
        self.rehearse(&copy.name, &line, "recovery drill refused").await?;
        self.stop(&copy);
        Ok(())
    }

    async fn rehearse_failover(&self) -> Result<(), String> {
        let Some(standby) = self.standbys.iter().find(|it| !it.is_stale) else { return Ok(()) };
        let (Site { url, id, .. }, endpoints) =
            (&standby.site, self.sites.endpoints(&standby.site));
        let line = format!("standby promote {url} --lost --no-backup --yes-i-mean {id}");
        let line = format!("{line} --endpoints {endpoints}");
        self.rehearse(operator::HOST, &line, "failover drill refused").await
    }

    /// Runs a command that must be refused. Counts `event` if the primary's life is the reason.
    async fn rehearse(&self, host: &str, line: &str, event: &str) -> Result<(), String> {
        for _ in 0..TRIES_MAX {
            match timeout(DRILL_TIME, self.operator.start(host, line)).await {
                Ok(Ok(_)) => return Err(format!("coracle {line} has succeeded")),
                Ok(Err(failure)) if failure.what.contains(ALIVE) => {
                    self.count(event, 1);
                    break;
                }
                _ => sleep(REPEAT_PAUSE).await,
            }
        }
        Ok(())
    }

    /// Copies the disks of some of the primary's machines to new ones, which reach only each other
    /// and the buckets.
    fn copy_of(&self, machines: &[usize]) -> Site {
        let copy = self.sites.copy(&self.primary, machines);
        self.trace.event(format_args!("{} is a copy of {}", copy.name, self.primary.name));
        self.sites.isolate(&copy, [operator::HOST, &self.primary.name]);
        copy
    }
}

//! Runs the follower of a standby, and checks what it imports and when it stops.

use coracle_cli_base::failure::{Exit, Failure};
use coracle_jepsen_check::ledger::contents;
use tokio::task::JoinSet;

use super::sites::{Site, Sites};
use super::writes::{Keys, keys_upto, require};
use crate::cluster::operator::Operator;
use crate::disaster::load::KEYSPACE;
use crate::disaster::{eventually, text};

/// A standby and its follower.
pub(super) struct Standby {
    pub(super) site: Site,
    /// Whether another standby has taken over from its primary.
    pub(super) is_stale: bool,
    /// Whether it may have imported writes that a recovery has lost.
    pub(super) may_be_ahead: bool,
    /// Whether its follower has ended with exit code 4.
    pub(super) has_stopped: bool,
    /// The keys that it has had.
    keys: Keys,
    follower: JoinSet<Result<(), Failure>>,
    starts: u32,
}

impl Standby {
    /// Takes a site that `init --standby-of` has formed. Its follower does not run yet.
    pub(super) fn new(site: Site, may_be_ahead: bool) -> Standby {
        let (keys, follower) = (Keys::new(), JoinSet::new());
        let (is_stale, has_stopped) = (false, false);
        Standby { site, is_stale, may_be_ahead, has_stopped, keys, follower, starts: 0 }
    }

    /// Kills the follower if it runs, and starts another.
    pub(super) fn follow(&mut self, operator: &Operator<'_>, sites: &Sites<'_>) {
        (self.follower, self.has_stopped, self.starts) = (JoinSet::new(), false, self.starts + 1);
        let (Site { name, url, .. }, endpoints) = (&self.site, sites.endpoints(&self.site));
        let line = format!("standby follow {url} --endpoints {endpoints}");
        let process = operator.start(&format!("{name}-follower-{}", self.starts), &line);
        self.follower.spawn_local(async move { process.await.map(drop) });
    }

    /// Checks that no key has gone, and that the follower has not ended without cause.
    pub(super) async fn check(&mut self, sites: &Sites<'_>) -> Result<(), String> {
        let found = eventually("a standby can be read", async || self.scan(sites).await).await?;
        let name = &self.site.name;
        require(&self.keys, &found)
            .map_err(|why| format!("a follower deletes no acknowledged write: in {name}, {why}"))?;
        self.keys = found;
        match self.follower.try_join_next().transpose().map_err(text)? {
            None => {}
            Some(Err(Failure { exit: Exit::Unhealthy, .. }))
                if self.is_stale || self.may_be_ahead =>
            {
                self.has_stopped = true;
            }
            Some(ended) => {
                return Err(format!("a follower stops only with cause: in {name}, {ended:?}"));
            }
        }
        Ok(())
    }

    /// Fails while the follower runs, unless the last check has found all of the primary's `keys`.
    pub(super) fn settle(&mut self, keys: &Keys) -> Result<(), String> {
        if self.has_stopped {
            return Ok(());
        }
        require(keys, &self.keys).map_err(|why| format!("in {}, {why}", self.site.name))?;
        // It has passed all recoveries.
        self.may_be_ahead = false;
        Ok(())
    }

    /// Reads the keys as the follower does: under its fence.
    async fn scan(&self, sites: &Sites<'_>) -> Result<Keys, String> {
        let client = sites.inspector(&self.site)?;
        let state = client.admin().standby().await.map_err(text)?;
        if state.keyspaces.iter().all(|it| it.name != KEYSPACE) {
            return Ok(Keys::new());
        }
        let fence = state.record.unwrap_or_default().fence;
        let found = contents::scan(&client, &format!("{KEYSPACE}@{fence}")).await?;
        Ok(keys_upto(&found, u64::MAX))
    }
}

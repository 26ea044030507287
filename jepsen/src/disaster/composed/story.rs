//! Holds the state of a run, and has its small steps and the checks that follow every step.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_jepsen_check::ledger::contents;
use coracle_jepsen_check::rng;
use coracle_jepsen_check::trace::Trace;
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::{Instant, sleep};

use super::moments::{MARKER, Moments};
use super::sites::{Site, Sites};
use super::standby::Standby;
use super::writes::{Keys, Writer, Writes, keys_upto, require, require_same};
use crate::cluster::SimCluster;
use crate::cluster::operator::Operator;
use crate::disaster::eventually;
use crate::disaster::load::{self, KEYSPACE};

/// The name of every backup.
pub(super) const BACKUP: &str = "main";

/// The bucket that the nodes' `backup.allow` covers.
pub(super) const BUCKET: &str = "s3://simulated";

/// Longest time of a call to a bucket. With none, no step could fall between two calls.
const BUCKET_DELAY_MS_MAX: u64 = 40;

/// Time for the backup and the followers to catch up. It includes the retry of a failed base.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause between two looks at whether they have.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);

/// About the time that a base takes.
pub(super) const BASE_TIME: Duration = Duration::from_secs(2);

/// The state of a run.
pub(super) struct Story<'a> {
    pub(super) trace: &'a Trace,
    pub(super) rng: SeededRng,
    pub(super) sites: Sites<'a>,
    pub(super) operator: Operator<'a>,
    pub(super) writes: Writes,
    pub(super) moments: Moments,
    /// The site that must serve.
    pub(super) primary: Site,
    /// The keys that it must have besides those that it has acknowledged.
    pub(super) inherited: Keys,
    /// Whether its backup has not been seen to catch up since a recovery.
    pub(super) is_recovering: bool,
    pub(super) standbys: Vec<Standby>,
    /// Former primaries and lost nodes.
    pub(super) former: Vec<Site>,
    /// The number of former sites, oldest first, that have returned.
    pub(super) returned: usize,
    /// The clients that write, by their sites' names.
    pub(super) writers: BTreeMap<String, Writer>,
    /// How often each event has happened.
    pub(super) counts: RefCell<BTreeMap<String, u64>>,
}

impl<'a> Story<'a> {
    /// Forms the first primary, and starts its load and its continuous backup.
    pub(super) async fn begin(
        cluster: &'a SimCluster,
        seed: u64,
        trace: &'a Trace,
    ) -> Result<Story<'a>, String> {
        let (mut rng, sites) = (rng::of(seed, "story"), Sites::new(cluster, seed));
        cluster.buckets.set_delay(Duration::from_millis(1 + rng.below(BUCKET_DELAY_MS_MAX)));
        let (operator, to) = (Operator::new(cluster, seed, trace), format!("{BUCKET}/first"));
        let nodes = draw_nodes(&mut rng, 3);
        let mut primary = sites.start(nodes, &format!("{to}/{BACKUP}")).await?;
        let (endpoints, shards) = (sites.endpoints(&primary), 1 + u64::from(rng.one_in(3)));
        let init = format!("init --nodes {nodes} --shards {shards} --endpoints {endpoints}");
        operator.run(&init).await?;
        primary.id = sites.state(&primary).await?.cluster_id;
        load::set_up(&sites.client(&primary)?).await?;
        let mut story = Story {
            trace,
            rng,
            sites,
            operator,
            writes: Writes::default(),
            moments: Moments::new(cluster.buckets.clone()),
            primary,
            inherited: Keys::new(),
            is_recovering: false,
            standbys: Vec::new(),
            former: Vec::new(),
            returned: 0,
            writers: BTreeMap::new(),
            counts: RefCell::default(),
        };
        story.write_to(&story.primary.clone())?;
        // The other seeds depend on the bases that their steps cause.
        let schedule = if story.rng.one_in(2) { "--every 8s" } else { "--once" };
        let create = format!("backup create {BACKUP} --to {to} --continuous {schedule} --no-wait");
        let line = format!("{create} --endpoints {endpoints}");
        story.operator.insist("a backup can be created", &line).await?;
        Ok(story)
    }

    /// Counts an event.
    pub(super) fn count(&self, event: &str, times: u64) {
        if times > 0 {
            *self.counts.borrow_mut().entry(event.to_owned()).or_default() += times;
        }
    }

    /// Draws an index into a list that is not empty.
    pub(super) fn draw_index(&mut self, len: usize) -> usize {
        self.rng.below(len as u64) as usize
    }

    /// Draws a time below a maximum.
    pub(super) fn draw_time(&mut self, max: Duration) -> Duration {
        Duration::from_millis(self.rng.below(max.as_millis() as u64))
    }

    /// Starts a new client that writes to a site.
    pub(super) fn write_to(&mut self, site: &Site) -> Result<(), String> {
        let writer = self.writes.start(self.sites.client(site)?, &site.name);
        self.writers.insert(site.name.clone(), writer);
        Ok(())
    }

    /// Kills a site's nodes and its client.
    pub(super) fn stop(&mut self, site: &Site) {
        self.writers.remove(&site.name);
        self.sites.crash(&site.machines);
    }

    /// Stops each former site that runs with a chance of two thirds.
    pub(super) fn stop_some_former(&mut self) {
        for site in self.former.clone() {
            if !self.rng.one_in(3) {
                self.stop(&site);
            }
        }
    }

    /// Sets up a standby, mostly of one node. Only damage may prevent that.
    pub(super) async fn add_standby(&mut self) -> Result<(), String> {
        let nodes = draw_nodes(&mut self.rng, 16);
        let mut site = self.sites.start(nodes, &self.primary.url).await?;
        let (url, endpoints) = (&site.url, self.sites.endpoints(&site));
        let line =
            format!("init --nodes {nodes} --shards 1 --standby-of {url} --endpoints {endpoints}");
        if !self.moments.has_damage() {
            self.operator.insist("a standby can be set up", &line).await?;
        } else if self.operator.run(&line).await.is_err() {
            self.stop(&site);
            return Ok(());
        }
        let state = self.sites.state(&site).await?;
        if state.standby_of != self.primary.id {
            let (name, of) = (&site.name, &state.standby_of);
            return Err(format!("a new standby follows the primary: {name} follows {of}"));
        }
        site.id = state.cluster_id;
        let mut standby = Standby::new(site, self.is_recovering);
        standby.follow(&self.operator, &self.sites);
        self.standbys.push(standby);
        self.count("standby", 1);
        Ok(())
    }

    /// Starts a follower again, as a service manager would.
    pub(super) fn restart_follower(&mut self) {
        let at = self.draw_index(self.standbys.len());
        self.standbys[at].follow(&self.operator, &self.sites);
        self.count("follower restarted", 1);
    }

    /// Restarts all nodes of the primary.
    pub(super) async fn restart_primary(&mut self) -> Result<(), String> {
        self.count("primary restarted", 1);
        self.sites.crash(&self.primary.machines);
        self.sites.boot(&self.primary.machines).await
    }

    /// Damages an object of the primary's backup, if that has any.
    pub(super) fn damage(&mut self) {
        if let Some(object) = self.moments.damage(&self.primary.url, &mut self.rng) {
            self.trace.event(format_args!("{object} is damaged"));
            self.count("damaged object", 1);
            self.count("damaged marker", u64::from(object.ends_with(MARKER)));
        }
    }

    /// Begins a base.
    pub(super) async fn make_base(&mut self) -> Result<(), String> {
        let endpoints = self.sites.endpoints(&self.primary);
        let line = format!("backup now {BACKUP} --no-wait --endpoints {endpoints}");
        self.count("base", 1);
        self.operator.insist("a base can be made", &line).await.map(drop)
    }

    /// Repairs all damage, and prunes the primary's backup as far as the command allows.
    pub(super) async fn prune(&mut self) -> Result<(), String> {
        self.moments.repair();
        // The newest two bases always stay, so the known moments need two after them.
        for _ in 0..2 {
            self.make_base().await?;
            sleep(BASE_TIME).await;
            self.look().await?;
        }
        let line = format!("backup prune {} --keep 1s", self.primary.url);
        self.operator.insist("a backup can be pruned", &line).await?;
        let pruned = self.moments.forget_pruned(&self.primary.url).await?;
        self.count("moment pruned", pruned);
        Ok(())
    }

    /// Checks all rules. If it `settles`, it first waits for the backup and the followers.
    pub(super) async fn check(&mut self, settles: bool) -> Result<(), String> {
        let (version, keys) = self.check_primary().await?;
        self.look().await?;
        // A lost moment is graver than a backup that does not catch up, and may explain it.
        let settled = if settles { self.settle(version, &keys).await } else { Ok(()) };
        let (checked, detours) = self.moments.check(&self.operator).await?;
        self.count("moment checked", checked);
        self.count("moment from an older base", detours);
        self.writes.check().and(settled)
    }

    /// Remembers the newest moment of the primary's backup, if it has one, and checks the standbys.
    /// Returns the moment's keys.
    pub(super) async fn look(&mut self) -> Result<Keys, String> {
        let latest = self.moments.remember(&self.operator, &self.primary.url, "latest").await;
        self.check_standbys().await?;
        Ok(latest.map(|(_, keys)| keys).unwrap_or_default())
    }

    async fn check_standbys(&mut self) -> Result<(), String> {
        let mut stopped = 0;
        for standby in &mut self.standbys {
            let had_stopped = standby.has_stopped;
            standby.check(&self.sites).await?;
            stopped += u64::from(standby.has_stopped && !had_stopped);
        }
        self.count("follower stopped", stopped);
        Ok(())
    }

    /// Writes to the primary, and checks its keys. Returns the write's version and the keys up to it.
    pub(super) async fn check_primary(&mut self) -> Result<(u64, Keys), String> {
        let (client, name) = (self.sites.client(&self.primary)?, &self.primary.name);
        let mut owed = self.writes.of(name);
        owed.append(&mut self.inherited);
        let put = async || self.writes.put(&client, name).await;
        let version = eventually(&format!("a cluster serves: {name}"), put).await?;
        let scan = async || contents::scan(&client, KEYSPACE).await;
        let found = eventually("the primary can be read", scan).await?;
        self.inherited = keys_upto(&found, u64::MAX);
        require(&owed, &self.inherited).map_err(|why| {
            format!("only a recovery or a failover loses writes: in {name}, {why}")
        })?;
        Ok((version, keys_upto(&found, version)))
    }

    /// Waits until the backup has the primary's `keys` at `version`, and each follower has them
    /// too or has stopped.
    pub(super) async fn settle(&mut self, version: u64, keys: &Keys) -> Result<(), String> {
        let (url, deadline) = (self.primary.url.clone(), Instant::now() + SETTLE_TIMEOUT);
        let failed = |why| format!("the backup equals the primary: at {version}, {why}");
        let exact = loop {
            sleep(SETTLE_PAUSE).await;
            match self.moments.reach(&self.operator, &url, &self.primary.id, version).await {
                Ok(exact) => break exact,
                Err(why) if Instant::now() >= deadline => return Err(failed(why)),
                Err(_) => {}
            }
        };
        self.is_recovering = false;
        let (_, latest) = self.moments.remember(&self.operator, &url, "latest").await?;
        require(keys, &latest).map_err(failed)?;
        if let Some(exact) = exact {
            require_same(keys, &exact).map_err(failed)?;
        }
        // Damage holds up a follower until the next base, which may never come.
        while !self.moments.has_damage() {
            self.check_standbys().await?;
            match self.standbys.iter_mut().try_for_each(|it| it.settle(keys)) {
                Ok(()) => break,
                Err(why) if Instant::now() >= deadline => {
                    return Err(format!("a follower catches up or stops: {why}"));
                }
                Err(_) => sleep(SETTLE_PAUSE).await,
            }
        }
        Ok(())
    }
}

/// Draws the size of a site: three nodes in one of `times` cases, and else one, which costs less.
fn draw_nodes(rng: &mut SeededRng, times: u64) -> usize {
    if rng.one_in(times) { 3 } else { 1 }
}

//! Has the steps that promote a standby. A promotion may meet an obstacle, or be killed and then
//! repeated or aborted. In between, the other standby may try to take over.

use std::time::Duration;

use coracle_proto::v1::ClusterRole;
use tokio::time::{Instant, sleep};

use super::drills::ALIVE;
use super::moments::MARKER;
use super::sites::Site;
use super::story::{BACKUP, BUCKET, Story};

/// Time after which the status of a backup shows that its deltas fail.
const FAILURE_SHOWS_AFTER: Duration = Duration::from_secs(4);

/// About the time that a switchover takes after its checks.
const SWITCHOVER_TIME: Duration = Duration::from_millis(1_500);

/// The same for a failover.
const FAILOVER_TIME: Duration = Duration::from_secs(11);

/// Longest pause after a killed command.
const KILL_PAUSE_MAX: Duration = Duration::from_millis(2_500);

const ONLY_ONE: &str = "only one standby takes over from a primary";

/// A kind of promotion.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Promotion {
    /// With `--from`.
    Switchover,
    /// With `--lost`. The primary is down, or still runs.
    Failover,
}

/// What stands in the way of a promotion.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Obstacle {
    /// The bucket has denied the primary's writes for a while.
    DeniedWrites,
    /// It begins to deny them after the dry run.
    DeniedLater,
    /// The standby's nodes may not write to `--to`.
    ForbiddenTarget,
}

/// One promotion.
struct Attempt {
    kind: Promotion,
    obstacle: Option<Obstacle>,
    site: Site,
    /// The primary's other standby.
    rival: Option<Site>,
    /// The command, without `--dry-run` or a confirmation.
    line: String,
    /// Whether nothing justifies a refusal.
    is_sound: bool,
}

impl Story<'_> {
    /// Tries to promote a standby of the primary. Afterwards exactly one cluster must serve.
    pub(super) async fn promote(&mut self, kind: Promotion) -> Result<(), String> {
        let at = self.draw_standby(false);
        let (site, obstacle) = (self.standbys[at].site.clone(), self.draw_obstacle(kind));
        self.trace.event(format_args!("{} is promoted, against {obstacle:?}", site.name));
        let to = match obstacle {
            Some(Obstacle::ForbiddenTarget) => "s3://forbidden/backups".to_owned(),
            // The URL then holds the backups of two clusters.
            _ if self.rng.one_in(3) => site.url.replace(&format!("/{BACKUP}"), ""),
            _ => format!("{BUCKET}/{}", site.name),
        };
        let how = match kind {
            Promotion::Switchover => format!("--from {}", self.sites.endpoints(&self.primary)),
            Promotion::Failover => "--lost --accept-alive".to_owned(),
        };
        let (url, endpoints) = (&site.url, self.sites.endpoints(&site));
        let line =
            format!("standby promote {url} {how} --to {to} --accept-plain --endpoints {endpoints}");
        let is_sound = matches!(obstacle, None | Some(Obstacle::DeniedLater))
            && !self.standbys[at].may_be_ahead
            && !self.moments.has_damage();
        if kind == Promotion::Failover && !self.rng.one_in(3) {
            self.sites.crash(&self.primary.machines);
            self.expect_lost(&line).await?;
        }
        self.write_to(&site)?;
        let other = self.standbys.iter().find(|it| !it.is_stale && it.site.name != site.name);
        let rival = other.map(|it| it.site.clone());
        let attempt = Attempt { kind, obstacle, site, rival, line, is_sound };
        self.attempt(&attempt).await?;
        self.deny_puts(false);
        let Attempt { site, rival, .. } = attempt;
        let is_promoted = self.is_primary(&site).await?;
        if let Some(rival) = rival
            && self.is_primary(&rival).await?
        {
            if is_promoted {
                return Err(format!("{ONLY_ONE}: {} and {} have", site.name, rival.name));
            }
            // Its promotion can never end, so it is wiped.
            self.stop(&site);
            self.standbys.retain(|it| it.site.name != site.name && it.site.name != rival.name);
            self.count("overtaken promotion", 1);
            let url = format!("{BUCKET}/{}/{BACKUP}", rival.name);
            return self.succeed(Promotion::Failover, Site { url, ..rival }).await;
        }
        if is_promoted {
            self.standbys.remove(at);
            return self.succeed(kind, Site { url: format!("{to}/{BACKUP}"), ..site }).await;
        }
        self.writers.remove(&site.name);
        self.sites.boot(&self.primary.machines).await
    }

    /// Checks that a failover from a primary that is down needs no `--accept-alive`.
    async fn expect_lost(&self, line: &str) -> Result<(), String> {
        match self.operator.run(&line.replace("--accept-alive", "--dry-run")).await {
            Err(why) if why.contains(ALIVE) => Err(format!("a lost cluster is not alive: {why}")),
            _ => Ok(()),
        }
    }

    /// Tries to fail over to a standby whose primary another has replaced, and then wipes it.
    pub(super) async fn promote_stale(&mut self) -> Result<(), String> {
        let at = self.draw_standby(true);
        let site = self.standbys.remove(at).site;
        if self.fail_over(&site).await? || self.is_primary(&site).await? {
            return Err(format!("{ONLY_ONE}: {} has too", site.name));
        }
        self.stop(&site);
        self.count("stale standby refused", 1);
        Ok(())
    }

    /// Runs a failover without a dry run. Returns whether the command has succeeded.
    async fn fail_over(&mut self, site: &Site) -> Result<bool, String> {
        self.write_to(site)?;
        let (Site { name, url, id, .. }, endpoints) = (site, self.sites.endpoints(site));
        let line = format!("standby promote {url} --lost --to {BUCKET}/{name} --yes-i-mean {id}");
        let line = format!("{line} --accept-alive --accept-plain --endpoints {endpoints}");
        let ended = self.operator.run(&line).await;
        if ended.is_err() {
            self.writers.remove(name);
        }
        Ok(ended.is_ok())
    }

    async fn is_primary(&self, site: &Site) -> Result<bool, String> {
        Ok(self.sites.state(site).await?.role() == ClusterRole::Primary)
    }

    fn draw_standby(&mut self, is_stale: bool) -> usize {
        let all = 0..self.standbys.len();
        let fitting: Vec<_> = all.filter(|at| self.standbys[*at].is_stale == is_stale).collect();
        fitting[self.draw_index(fitting.len())]
    }

    fn draw_obstacle(&mut self, kind: Promotion) -> Option<Obstacle> {
        match (self.rng.below(16), kind) {
            (0 | 1, _) => Some(Obstacle::ForbiddenTarget),
            (2..=4, Promotion::Switchover) => Some(Obstacle::DeniedWrites),
            (5, Promotion::Switchover) => Some(Obstacle::DeniedLater),
            _ => None,
        }
    }

    fn deny_puts(&self, denied: bool) {
        self.primary.machines.iter().for_each(|at| self.sites.cluster.deny_puts(*at, denied));
    }

    /// Runs the dry run and then the command, and checks that they agree.
    async fn attempt(&mut self, attempt: &Attempt) -> Result<(), String> {
        if attempt.obstacle == Some(Obstacle::DeniedWrites) {
            self.deny_puts(true);
            sleep(FAILURE_SHOWS_AFTER).await;
        }
        let dry_run = format!("{} --dry-run", attempt.line);
        let line = format!("{} --yes-i-mean {}", attempt.line, attempt.site.id);
        let began = Instant::now();
        if self.operator.run(&dry_run).await.is_err() {
            if !attempt.is_sound {
                return self.expect_refusal(&attempt.site, &line).await;
            }
            self.operator.insist("a sound standby can be promoted", &dry_run).await?;
        }
        let checks = began.elapsed();
        let is_late = attempt.obstacle == Some(Obstacle::DeniedLater);
        if is_late {
            self.deny_puts(true);
        }
        // A dry run cannot foresee a later fault, nor read every object.
        if is_late || self.moments.has_damage() {
            // After damage, a failover asks to be repeated.
            if self.operator.run(&line).await.is_err() && attempt.kind == Promotion::Failover {
                let _ = self.operator.run(&line).await;
            }
            return Ok(());
        }
        let ended = match self.rng.one_in(2) {
            true => self.interrupt(attempt, &line, checks).await,
            false => self.operator.run(&line).await.map(drop),
        };
        ended.map_err(|why| format!("a promotion whose dry run has passed succeeds: {why}"))
    }

    /// Kills the command at a random time after its `checks`, and then aborts the promotion or
    /// repeats the command.
    async fn interrupt(
        &mut self,
        attempt: &Attempt,
        line: &str,
        checks: Duration,
    ) -> Result<(), String> {
        let rest = match attempt.kind {
            Promotion::Switchover => SWITCHOVER_TIME,
            Promotion::Failover if self.rng.one_in(3) => FAILOVER_TIME,
            // It puts its marker within about as many calls as its checks make.
            Promotion::Failover => checks,
        };
        let time = checks + self.draw_time(rest);
        if let Some(ended) = self.operator.run_for(line, time).await {
            return ended.map(drop);
        }
        self.count("interrupted promotion", 1);
        sleep(self.draw_time(KILL_PAUSE_MAX)).await;
        let mut is_overtaken = false;
        if let Some(rival) = attempt.rival.as_ref().filter(|_| !self.rng.one_in(4)) {
            is_overtaken = self.fail_over(rival).await?;
            self.count("rival refused", u64::from(!is_overtaken));
        }
        if self.rng.one_in(2) {
            let mut abort =
                format!("standby abort --endpoints {}", self.sites.endpoints(&attempt.site));
            if attempt.kind == Promotion::Switchover {
                abort = format!("{abort} --from {}", self.sites.endpoints(&self.primary));
            }
            let record = self.sites.state(&attempt.site).await?.record.unwrap_or_default();
            // It is refused once the promotion is decided.
            if self.operator.run(&abort).await.is_ok() {
                self.count("aborted promotion", u64::from(record.attempt != 0));
                return Ok(());
            }
        }
        let ended = self.operator.run(line).await;
        if is_overtaken { Ok(()) } else { ended.map(drop) }
    }

    /// Runs a command whose dry run was refused. It may succeed, because time has passed.
    async fn expect_refusal(&mut self, standby: &Site, line: &str) -> Result<(), String> {
        let before = self.roles(standby).await?;
        if self.operator.run(line).await.is_ok() {
            return Ok(());
        }
        self.count("refused promotion", 1);
        let after = self.roles(standby).await?;
        if before == after {
            return Ok(());
        }
        Err(format!("a promotion that is refused changes nothing: {before:?} became {after:?}"))
    }

    /// Describes what a promotion changes: the records of both clusters, and the standby's marker.
    async fn roles(&self, standby: &Site) -> Result<Vec<String>, String> {
        let mut roles = Vec::new();
        for site in [standby, &self.primary].into_iter().filter(|site| self.sites.runs(site)) {
            let state = self.sites.state(site).await?;
            let (role, record) = (state.role(), state.record.unwrap_or_default());
            let promotion = (record.attempt, record.decided_ms, record.spent, record.retirement);
            roles.push(format!("{} is {role:?} with {promotion:?}", site.name));
        }
        // A recovery's marker may come at any time.
        let objects = self.sites.cluster.buckets.objects().into_keys();
        roles.extend(objects.filter(|it| it.ends_with(MARKER) && !self.is_recovering));
        Ok(roles)
    }

    /// Makes a promoted standby the primary. The old one may not write once the new one has.
    async fn succeed(&mut self, kind: Promotion, site: Site) -> Result<(), String> {
        let old = std::mem::replace(&mut self.primary, site);
        match kind {
            Promotion::Switchover => self.inherited.extend(self.writes.of(&old.name)),
            Promotion::Failover => self.inherited.clear(),
        }
        self.count(if kind == Promotion::Switchover { "switchover" } else { "failover" }, 1);
        let is_damaged = kind == Promotion::Failover && self.moments.has_damage();
        self.count("failover despite damage", u64::from(is_damaged));
        self.is_recovering = false;
        self.standbys.iter_mut().for_each(|standby| standby.is_stale = true);
        self.check_primary().await?;
        let first = self.writes.first(&self.primary.name).expect("the check has written");
        self.writes.replace(&old.name, first);
        if !self.sites.runs(&old) {
            self.writers.remove(&old.name);
        }
        self.former.push(old);
        Ok(())
    }
}

//! Provides the steps that every case takes around its fault: the clean diagnosis before, the
//! cause, the runbook's commands, the alert across a change of leaders, and the remedy.
//!
//! A wrong diagnosis ends a case. After a missing alert or a failed check it goes on to the remedy.

use std::time::Duration;

use coracle_client::ShardId;
use coracle_proto::v1::Severity;
use coracle_server_diagnosis::Problem;
use tokio::time::{Instant, sleep, sleep_until};

use super::inputs::Inputs;
use super::prometheus::{Alert, Prometheus, Rule};
use super::runbook::{Placeholders, Runbook, is_same_command};
use super::testbed::Equipped;
use super::verdict::{Finding, UNHEALTHY, Verdict};
use crate::case::Report;

/// The guaranteed time from a fault to its diagnosis.
const DIAGNOSIS_MAX: Duration = Duration::from_secs(30);
/// Deadline for a clean diagnosis. A node reports some faults for a minute after their end.
const RECOVERY_MAX: Duration = Duration::from_secs(100);
/// Deadline for an alert beyond its `for`: a node's diagnosis, a scrape and an evaluation.
const ALERT_MAX: Duration = Duration::from_secs(60);
/// Time after which a node has withdrawn the series that it no longer finds, and been scraped.
const METRICS_RENEWED: Duration = Duration::from_secs(10);
/// The groups whose leaders change while an alert is pending: the meta group and one shard.
const TRANSFERRED: [ShardId; 2] = [ShardId(0), ShardId(1)];
const TRANSFER_ATTEMPTS: usize = 5;
/// Polling interval. Each `coracle doctor` is a new process.
const POLL: Duration = Duration::from_secs(1);

/// What a fault must cause.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expected {
    /// The first finding, and its subject: a node, `n2|n3` for either, or empty for the cluster.
    pub(super) cause: (Problem, &'static str),
    /// Problems that must be listed beneath it.
    pub(super) consequences: &'static [Problem],
    /// The most severe of them all, which raises the alert.
    pub(super) alert: (Problem, &'static str),
    /// Further runbooks whose checks must work, such as those of Prometheus's own alerts.
    pub(super) related: &'static [&'static str],
    /// Whether leaders can change, which needs a quorum of healthy voters.
    pub(super) moves_leaders: bool,
    /// Whether the cluster ends the problem by itself within seconds.
    pub(super) is_brief: bool,
}

impl Expected {
    /// Expects a lasting problem that raises its own alert.
    pub(super) const fn of(problem: Problem, subject: &'static str) -> Expected {
        let cause = (problem, subject);
        let (moves_leaders, is_brief) = (true, false);
        Expected { cause, consequences: &[], alert: cause, related: &[], moves_leaders, is_brief }
    }

    /// Lists the runbooks whose checks are run.
    pub(super) fn runbooks(&self) -> Vec<&'static str> {
        let problems = [self.cause.0].into_iter().chain(self.consequences.iter().copied());
        problems.map(Problem::name).chain(self.related.iter().copied()).collect()
    }
}

/// A running case.
pub(super) struct Drill {
    pub(super) testbed: Equipped,
    pub(super) inputs: Inputs,
    pub(super) report: Report,
    /// Number of runbook commands that were run.
    pub(super) commands: usize,
    /// Whether the diagnosis has been clean after the remedy.
    pub(super) is_mended: bool,
    /// The ring of the last node, whose twin the epilogue adds.
    pub(super) last_ring: &'static str,
    pub(super) placeholders: Placeholders,
    prometheus: Prometheus,
    expected: Expected,
    /// The time of the fault, and later that of the remedy.
    since: Instant,
    /// The first finding, once it is the expected one.
    finding: Finding,
    /// The runbook's fixes that have not been run yet.
    fixes: Vec<String>,
}

impl Drill {
    /// Starts Prometheus beside a running cluster.
    pub(super) async fn open(
        testbed: Equipped,
        expected: Expected,
        inputs: &Inputs,
    ) -> Result<Drill, String> {
        let prometheus = Prometheus::start(inputs, &testbed.extras.dir, &testbed.targets()).await?;
        Ok(Drill {
            testbed,
            inputs: inputs.clone(),
            report: Report::default(),
            commands: 0,
            is_mended: false,
            last_ring: "default",
            placeholders: Placeholders::default(),
            prometheus,
            expected,
            since: Instant::now(),
            finding: Finding::default(),
            fixes: Runbook::of(expected.cause.0.name())?.fixes,
        })
    }

    /// Waits for a clean diagnosis, and starts the clock. The fault must follow at once.
    pub(super) async fn begin(&mut self) -> Result<(), String> {
        self.testbed.wait_clean().await?;
        self.since = Instant::now();
        Ok(())
    }

    /// Starts the clock again, before the last step of a fault that takes several.
    pub(super) fn restart_clock(&mut self) {
        self.since = Instant::now();
    }

    /// Checks the diagnosis, the runbooks and the alert of the live fault.
    pub(super) async fn observe(&mut self) -> Result<(), String> {
        self.prometheus.set_targets(&self.testbed.targets())?;
        self.diagnose().await?;
        for name in self.expected.runbooks() {
            let checked = self.run_checks(name).await;
            self.report.check(checked);
        }
        if self.expected.alert.0.severity() != Severity::Info {
            let alerted = self.check_alert().await;
            self.report.check(alerted);
        }
        self.since = Instant::now();
        Ok(())
    }

    async fn diagnose(&mut self) -> Result<(), String> {
        let Expected { cause: (problem, subject), consequences, .. } = self.expected;
        self.report.figure("first finding", format!("{problem} {subject}"));
        let has_consequences = |first: &&Finding| {
            let listed = |name: &str| first.consequences.iter().any(|it| it.problem == name);
            consequences.iter().all(|consequence| listed(consequence.name()))
        };
        loop {
            let verdict = Verdict::ask(&self.testbed.operator).await?;
            let took = self.since.elapsed();
            if took > DIAGNOSIS_MAX {
                let wanted = format!("{problem} {subject} first, with {consequences:?} beneath");
                let said = self.testbed.diagnosis().await;
                return Err(format!("doctor has not listed {wanted}, in {took:.0?}:\n{said}"));
            }
            if let Some(first) = verdict.first(problem, subject).filter(has_consequences) {
                self.finding = first.clone();
                self.report.figure("doctor (s)", took.as_secs());
                break;
            }
            sleep(POLL).await;
        }
        let all = [&self.finding].into_iter().chain(&self.finding.consequences);
        let shard = all.flat_map(|finding| &finding.shards).find(|shard| **shard != 0);
        self.placeholders.shard = shard.unwrap_or(&1).to_string();
        let node = self.finding.subject.as_str();
        self.placeholders.node = if node.is_empty() { "n3" } else { node }.to_owned();
        Ok(())
    }

    /// Runs `--explain` and the checks of a runbook. A check may report the cluster as unhealthy.
    async fn run_checks(&mut self, name: &str) -> Result<(), String> {
        let operator = &self.testbed.operator;
        let explained = operator.run_line(&format!("coracle doctor --explain {name}")).await?;
        for check in Runbook::of(name)?.checks {
            if !explained.contains(&check) {
                return Err(format!("`coracle doctor --explain {name}` lacks `{check}`"));
            }
            let finished = operator.attempt_line(&self.placeholders.fill(&check)).await?;
            self.commands += 1;
            if !matches!(finished.code, Some(0 | UNHEALTHY)) {
                self.report.check(Err(format!("a check of the runbook {name} fails:\n{finished}")));
            }
        }
        Ok(())
    }

    /// Checks that the alert becomes pending, and fires without a reset although leaders change.
    async fn check_alert(&mut self) -> Result<(), String> {
        let Expected { alert: (problem, subject), moves_leaders, is_brief, .. } = self.expected;
        let pending = self.wait_alert("is not pending", |_| true).await?;
        if moves_leaders {
            self.change_leaders().await?;
        }
        let changed_at = Instant::now();
        let firing = self.wait_alert("does not fire", Alert::is_firing).await?;
        self.report.figure("alert (s)", self.since.elapsed().as_secs());
        if firing.active_at != pending.active_at {
            return Err(format!("the alert of {problem} was reset before it fired"));
        }
        if is_brief || !moves_leaders {
            return Ok(());
        }
        // The rules bridge two minutes, which would hide a problem that the new leaders miss.
        sleep_until(changed_at + METRICS_RENEWED).await;
        let series = format!("coracle_problem{{problem=\"{problem}\",subject=\"{subject}\"}} > 0");
        let deadline = Instant::now() + ALERT_MAX;
        while !self.prometheus.has_data(&series).await? {
            if Instant::now() >= deadline {
                return Err(format!("since the leaders changed, no node reports {series}"));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    async fn wait_alert(
        &self,
        failure: &str,
        holds: impl Fn(&Alert) -> bool,
    ) -> Result<Alert, String> {
        let ((problem, subject), began) = (self.expected.alert, Instant::now());
        loop {
            let rules = self.prometheus.rules().await?;
            let rule = rules.iter().find(|rule| rule.reports(problem));
            let rule = rule.ok_or_else(|| format!("alerts.yml has no alert for {problem}"))?;
            if let Some(alert) = rule.alerts.iter().find(|it| it.subject() == subject && holds(it))
            {
                return Ok(alert.clone());
            }
            if began.elapsed() >= Duration::from_secs_f64(rule.duration) + ALERT_MAX {
                let active: Vec<String> = rules.iter().flat_map(Rule::active).collect();
                return Err(format!("{} {subject} {failure}; active are {active:?}", rule.name));
            }
            sleep(POLL).await;
        }
    }

    async fn change_leaders(&self) -> Result<(), String> {
        let admin = self.testbed.cluster.client().admin();
        for shard in TRANSFERRED {
            let mut attempts = 1;
            // The leader may choose the sick node, which declines.
            while let Err(error) = admin.transfer_leader(shard, None).await {
                if attempts == TRANSFER_ATTEMPTS {
                    return Err(format!("cannot change the leader of shard {shard}: {error}"));
                }
                attempts += 1;
                sleep(POLL).await;
            }
        }
        Ok(())
    }

    /// Checks that the evidence of the first finding comes to contain `words`.
    pub(super) async fn check_evidence(&mut self, words: &str) -> Result<(), String> {
        let ((problem, subject), deadline) = (self.expected.cause, Instant::now() + DIAGNOSIS_MAX);
        while !self.finding.evidence.contains(words) {
            if Instant::now() >= deadline {
                return Err(format!("the evidence does not say {words:?}: {:?}", self.finding));
            }
            sleep(POLL).await;
            if let Some(first) = Verdict::ask(&self.testbed.operator).await?.first(problem, subject)
            {
                self.finding = first.clone();
            }
        }
        Ok(())
    }

    /// Checks that the advice contains `words`. The case then does what they ask of a person.
    pub(super) fn follow_advice(&mut self, words: &str) {
        let advice = &self.finding.advice;
        if advice.to_lowercase().contains(words) {
            self.report.notes.push(format!("advice: {advice}"));
        } else {
            self.report.check(Err(format!("the advice does not say {words:?}: {advice:?}")));
        }
    }

    /// Runs the printed command, which must succeed.
    pub(super) async fn run_printed(&mut self) -> Result<(), String> {
        let line = self.finding.command.clone();
        if line.is_empty() {
            return Err(format!("doctor prints no command: {:?}", self.finding));
        }
        let before = self.fixes.len();
        self.fixes.retain(|fix| !is_same_command(&self.placeholders.fill(fix), &line));
        self.commands += before - self.fixes.len();
        self.run_confirmed(&line).await
    }

    /// Runs the runbook's fixes, except those that were the printed command.
    pub(super) async fn run_fixes(&mut self) -> Result<(), String> {
        for fix in std::mem::take(&mut self.fixes) {
            self.commands += 1;
            self.run_confirmed(&self.placeholders.fill(&fix)).await?;
        }
        Ok(())
    }

    /// Runs a command with the flag that answers its prompt, because there is no terminal.
    pub(super) async fn run_confirmed(&mut self, line: &str) -> Result<(), String> {
        self.report.notes.push(format!("ran: {line}"));
        let answer = if line.starts_with("coracle node gone") {
            format!(" --yes-i-mean {}", self.testbed.cluster.status(0).await?.cluster_id)
        } else if line.starts_with("coracle rebalance apply")
            || line.starts_with("coracle subscription seek")
        {
            " --yes".to_owned()
        } else {
            String::new()
        };
        self.testbed.operator.run_line(&format!("{line}{answer}")).await.map(drop)
    }

    /// Checks that the remedy has ended the problem, and that the case has left out no fix. A case
    /// calls this itself if its fault must last until then.
    pub(super) async fn check_mended(&mut self) -> Result<(), String> {
        let (problem, deadline) = (self.expected.cause.0, Instant::now() + RECOVERY_MAX);
        while !Verdict::ask(&self.testbed.operator).await?.is_rid_of(problem) {
            if Instant::now() >= deadline {
                let said = self.testbed.diagnosis().await;
                return Err(format!("not mended {RECOVERY_MAX:?} after the remedy:\n{said}"));
            }
            sleep(POLL).await;
        }
        self.is_mended = true;
        self.report.figure("mended (s)", self.since.elapsed().as_secs());
        match self.fixes.first() {
            Some(fix) => Err(format!("the case does not run the runbook's `{fix}`")),
            None => Ok(()),
        }
    }
}

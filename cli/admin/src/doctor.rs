//! Implements `coracle doctor` and `coracle support`.
//!
//! `survey` asks the nodes, and `findings` formats their diagnosis. `machine` checks this machine,
//! and `runbook` explains a problem. The rules themselves are in `coracle_server_diagnosis`.

mod paste;
pub mod findings;
mod runbook;
mod machine;
mod survey;
mod redact;
pub mod wire_json;
pub mod support;

use std::time::{Duration, Instant};

use coracle_cli_base::args::{DoctorArgs, Global, Settings};
use coracle_cli_base::context::{EnvVars, Target, resolve};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, duration};
use coracle_cli_base::pinned::Pinned;
use coracle_cli_base::quote::printable;
use coracle_cli_base::survey::Miss;
use coracle_client::Client;
use coracle_client::admin::Diagnosis;
use coracle_server_diagnosis::Problem;
use serde::Serialize;

use findings::DiagnosisView;
use machine::Check;
use survey::Survey;

/// Pause between two diagnoses of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a node reuses a diagnosis. A younger good answer may predate a restart, so
/// `--wait` needs a second one after this time.
const REUSE_TIME: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct DoctorView {
    #[serde(flatten)]
    diagnosis: DiagnosisView,
    /// The addresses that this program could not query. Other nodes may still hear them.
    unreached: Vec<UnreachedView>,
    /// Checks of this machine, if no node answered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<Check>,
}

#[derive(Serialize)]
struct UnreachedView {
    address: String,
    error: String,
}

#[derive(Serialize)]
struct MachineView {
    healthy: bool,
    checks: Vec<Check>,
}

/// One survey and its result.
struct Round {
    survey: Survey,
    /// `None` if no node answered.
    diagnosis: Option<Diagnosis>,
}

/// Runs `coracle doctor`. Exits with code 4 if anything needs action.
pub async fn run(
    args: DoctorArgs,
    settings: Settings,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    if let Some(problem) = &args.explain {
        return runbook::explain(problem, output);
    }
    if args.here {
        let checks = machine::check(&settings).await;
        let view = MachineView { healthy: !checks.iter().any(Check::is_problem), checks };
        output.item("MachineChecks", &view, || checks_text(&view.checks))?;
        return silent_verdict(view.healthy);
    }
    let target = resolve(global, &EnvVars::read())?.narrow_to_primary(global).await?;
    let client = target.client_lazy(global)?;
    let Round { survey, diagnosis } = match args.wait {
        Some(limit) => wait(limit, &client, &target, global, output).await?,
        None => current(&client, &target, global).await?,
    };
    let Some(mut diagnosis) = diagnosis else {
        // Here these two flags are the caller's, not the node's.
        let settings = Settings { credentials: None, node_name: None, ..settings };
        return no_answer(&survey, &target, &settings, global, output).await;
    };
    name_contended_entity(&mut diagnosis, &client).await;
    let view = DoctorView::of(&diagnosis, &survey, global);
    output.item("Diagnosis", &view, || view.diagnosis.text())?;
    if global.verbose {
        view.unreached.iter().for_each(|it| output.note(&format!("not reached: {}", it.text())));
    }
    match args.wait {
        Some(limit) if !is_whole(&diagnosis) => {
            let what = format!("the cluster is not healthy after {}", duration(limit));
            Err(Failure::new(Exit::Unhealthy, what).next("stop no further node until it is"))
        }
        Some(_) => Ok(()),
        None if diagnosis.is_healthy() && !is_whole(&diagnosis) => {
            let what = "not all nodes reported their status";
            Err(Failure::new(Exit::Unhealthy, what).next("stop no node until they do"))
        }
        None => silent_verdict(diagnosis.is_healthy()),
    }
}

/// Adds the entity to a finding about conflicts. All callers share a node's diagnosis, so it cannot
/// contain a key.
async fn name_contended_entity(diagnosis: &mut Diagnosis, client: &Client) {
    let name = Problem::KeysContended.name();
    if let Some(finding) = diagnosis.findings.iter_mut().find(|it| it.problem == name)
        && let Some(entity) = crate::top::most_contended(client).await
    {
        finding.evidence = format!("{}; most are on {entity}", finding.evidence);
    }
}

/// Sets the exit code. The findings have said everything else.
fn silent_verdict(is_healthy: bool) -> Result<(), Failure> {
    if is_healthy { Ok(()) } else { Err(Failure::new(Exit::Unhealthy, "")) }
}

/// Returns whether a rolling restart may go on. A node that no other can ask for its status may
/// cause no finding, but is not known to be well. An application's backlog may last for hours.
fn is_whole(diagnosis: &Diagnosis) -> bool {
    let is_backlog = |name: &str| Problem::from_name(name).is_some_and(Problem::is_backlog);
    let mut cluster = diagnosis.clone();
    cluster.findings.retain(|finding| !is_backlog(&finding.problem));
    cluster.is_healthy() && diagnosis.nodes_heard >= diagnosis.nodes
}

/// Takes one round, or a second one if a good answer may be from before a node's stop.
async fn current(client: &Client, target: &Target, global: &Global) -> Result<Round, Failure> {
    let round = Round::take(client, target, global).await?;
    if !round.diagnosis.as_ref().is_some_and(is_whole) || round.survey.all_ran_for(REUSE_TIME) {
        return Ok(round);
    }
    tokio::time::sleep(REUSE_TIME).await;
    Round::take(client, target, global).await
}

/// Repeats the diagnosis until the cluster is whole or `limit` has passed. Returns the last round.
async fn wait(
    limit: Duration,
    client: &Client,
    target: &Target,
    global: &Global,
    output: &Output,
) -> Result<Round, Failure> {
    let (began, mut progress) = (Instant::now(), output.progress());
    let mut was_whole = false;
    loop {
        let round = Round::take(client, target, global).await?;
        let whole = round.diagnosis.as_ref().is_some_and(is_whole);
        let Some(pause) = next_pause(was_whole, whole, limit.saturating_sub(began.elapsed()))
        else {
            return Ok(round);
        };
        progress.update(|| format!("waiting: {}", round.obstacle()));
        was_whole = whole;
        tokio::time::sleep(pause).await;
    }
}

/// Returns the pause before the next round of `--wait`, or `None` to end. A first good round is
/// confirmed even if no time is left.
fn next_pause(was_whole: bool, is_whole: bool, time_left: Duration) -> Option<Duration> {
    match is_whole {
        true => (!was_whole).then_some(REUSE_TIME),
        false => (!time_left.is_zero()).then_some(POLL_INTERVAL.min(time_left)),
    }
}

impl Round {
    /// Fails if the nodes refuse the caller, which says nothing about the cluster's health.
    async fn take(client: &Client, target: &Target, global: &Global) -> Result<Round, Failure> {
        let survey = Survey::take(client, &target.endpoints, global).await;
        let diagnosis = survey.diagnosis(client, global).await;
        if let Some(error) = survey.misses.values().find_map(Miss::refusal)
            && diagnosis.is_none()
        {
            return Err(Failure::call("diagnose the cluster", error));
        }
        Ok(Round { survey, diagnosis })
    }

    /// Names what `--wait` is waiting for.
    fn obstacle(&self) -> String {
        let Some(diagnosis) = &self.diagnosis else { return "no node answers".to_owned() };
        match diagnosis.findings.first() {
            Some(first) => printable(format!("{} {}", first.problem, first.subject).trim_end()),
            None => format!("{} of {} nodes answer", diagnosis.nodes_heard, diagnosis.nodes),
        }
    }
}

/// Reports why each address gave no answer, and checks this machine.
async fn no_answer(
    survey: &Survey,
    target: &Target,
    settings: &Settings,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    // The checks write to the disk and bind a node's ports. A console would repeat them while that
    // node tries to start.
    let checks = match Pinned::current() {
        Some(_) => Vec::new(),
        None => machine::check(settings).await,
    };
    let view = DoctorView { checks, ..DoctorView::of(&Diagnosis::default(), survey, global) };
    output.item("Diagnosis", &view, || {
        let errors: Vec<String> = view.unreached.iter().map(UnreachedView::text).collect();
        let (errors, checks) = (errors.join("\n  "), checks_text(&view.checks));
        format!("No node answers:\n  {errors}\n\nThis machine, if it should run a node:\n{checks}")
    })?;
    let what = format!("no node answers at {}", target.describe());
    Err(target.with_unreachable_hint(Failure::new(Exit::Unreachable, what)))
}

fn checks_text(checks: &[Check]) -> String {
    checks.iter().map(Check::text).collect::<Vec<_>>().join("\n")
}

impl DoctorView {
    fn of(diagnosis: &Diagnosis, survey: &Survey, global: &Global) -> DoctorView {
        let view = |(address, miss): (&String, &Miss)| UnreachedView {
            address: address.clone(),
            error: miss.text(),
        };
        DoctorView {
            diagnosis: DiagnosisView::of(diagnosis, global),
            unreached: survey.misses.iter().map(view).collect(),
            checks: Vec::new(),
        }
    }
}

impl UnreachedView {
    fn text(&self) -> String {
        match self.error.contains(&self.address) {
            true => printable(&self.error),
            false => printable(&format!("{}: {}", self.address, self.error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use coracle_proto::v1;
    use coracle_server_diagnosis::COMMAND_EXAMPLES;

    use super::*;
    use coracle_cli_base::args::Cli;

    #[test]
    fn suggested_commands_parse_with_the_users_flags() {
        let plain = Global { endpoints: vec!["a:1".to_owned()], ..Global::default() };
        let (context, credentials) = (Some("prod".to_owned()), Some("me.pem".into()));
        for global in [plain, Global { context, credentials, ..Global::default() }] {
            for example in COMMAND_EXAMPLES {
                let line = paste::with_flags(example, &global);
                for command in line.split(" && ").filter(|it| it.starts_with("coracle ")) {
                    let parsed = Cli::try_parse_from(command.split(' '));
                    assert!(parsed.is_ok(), "{command}: {parsed:?}");
                }
            }
        }
    }

    #[test]
    fn waiting_ends_after_two_good_rounds_in_a_row_or_at_the_limit() {
        let (long, none) = (Duration::from_secs(600), Duration::ZERO);
        for (was_whole, is_whole, time_left, pause) in [
            (false, true, none, Some(REUSE_TIME)),
            (true, true, long, None),
            (true, false, long, Some(POLL_INTERVAL)),
            (true, false, none, None),
        ] {
            assert_eq!(next_pause(was_whole, is_whole, time_left), pause);
        }
    }

    #[test]
    fn a_silent_node_keeps_the_cluster_from_being_whole() {
        let whole = |nodes_heard| {
            let response = v1::DiagnoseResponse { nodes: 3, nodes_heard, ..Default::default() };
            is_whole(&Diagnosis::from_wire(response))
        };
        assert!(whole(3) && !whole(2));
    }

    #[test]
    fn a_backlog_is_unhealthy_but_holds_up_no_restart() {
        for (problem, may_restart) in [
            (Problem::QueueLate, true),
            (Problem::DeadTasks, true),
            (Problem::DeadLetters, true),
            (Problem::SubscriptionLate, false),
        ] {
            let (problem, severity) = (problem.name().to_owned(), v1::Severity::Warning.into());
            let findings = vec![v1::Finding { problem, severity, ..Default::default() }];
            let diagnosis =
                Diagnosis::from_wire(v1::DiagnoseResponse { findings, ..Default::default() });
            assert_eq!((diagnosis.is_healthy(), is_whole(&diagnosis)), (false, may_restart));
        }
    }
}

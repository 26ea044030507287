//! Implements `coracle recover`, which rebuilds the groups that have lost their majority.
//!
//! `survey` asks the remaining nodes, `choose` makes the plan from their answers, and `compare`
//! looks for later writes elsewhere. `view` formats the plan, and `phases` takes the nodes through
//! it. `recovery.proto` describes the calls.

mod survey;
mod choose;
mod compare;
mod view;
mod phases;

use std::collections::BTreeSet;

use coracle_cli_base::args::{Global, RecoverArgs};
use coracle_cli_base::context::{EnvVars, resolve};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::prompt;
use coracle_client::Admin;
use coracle_proto::rings;
use coracle_proto::v1::{self, RecoveryPhase};

use choose::{choose, choose_ring};
use compare::{Comparison, recorded_backups};
use survey::Survey;
use view::{RecoveryView, State};

/// Runs `coracle recover`.
pub async fn run(args: RecoverArgs, global: &Global, output: &Output) -> Result<(), Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client_lazy(global)?;
    target.check_one_cluster(&client).await?;
    let admin = client.admin();
    let lost: BTreeSet<u64> = args.lost.iter().map(|node| node.0).collect();
    let id = coracle_cli_base::world::random_id().max(1);

    let survey = Survey::take(&admin, &target, &lost, global).await?;
    let ring = choose_ring(&survey.map, args.ring.as_deref())?;
    let shown = choose(&survey, ring, &lost, id)?;
    let mut view = RecoveryView::of(&shown, &survey);
    if view.state == State::NotNeeded {
        return output.item("Recovery", &view, || view.outcome());
    }
    if !args.empty && view.state == State::Planned {
        choose::check_none_empty(&shown)?;
    }
    phases::complete(&admin, &survey, &shown, RecoveryPhase::Check, output).await?;
    let name = rings::name(&survey.map, ring).to_owned();
    let mut urls = survey.backups(Some(&name));
    let has_meta = shown.survivors.iter().all(|survivor| survivor.shard != 0);
    // Once a recovery has begun, the remaining nodes may be the ones that write.
    if view.state == State::Planned && shown.generation == 0 && !args.accept_alive {
        // Under a remaining controller, the backups of other rings go on.
        let stopped = if has_meta { urls.clone() } else { survey.backups(None) };
        compare::check_lost(&view.cluster_id, &stopped, &args, output).await?;
    }
    if view.may_lose_keys() {
        view.comparison = Comparison::read(&view.kept, urls.clone(), &args, global).await;
    }
    if args.dry_run {
        return output.item("Recovery", &view, || format!("{}\n{}", view.plan(), view.outcome()));
    }
    output.note(&view.plan());
    let what = format!("this removes {} permanently, and may lose writes", names(&lost));
    let confirmed = args.yes_i_mean.as_deref();
    prompt::confirm_cluster(&target, &view.cluster_id, &what, confirmed, output).await?;

    // The prompt may have waited for long, and a lost node may have returned meanwhile.
    let retake = async || Survey::take(&admin, &target, &lost, global).await;
    let survey = retake().await?;
    let plan = choose(&survey, ring, &lost, id)?;
    if !choose::is_same_loss(&shown, &plan) {
        let what = "nothing was done: the cluster has changed since the plan was shown";
        return Err(Failure::new(Exit::Precondition, what).next("run the same command again"));
    }
    let plan = carry_out(&admin, &survey, plan, retake, &lost, output).await?;
    let mut view = RecoveryView { state: State::Recovered, ..RecoveryView::of(&plan, &survey) };
    if view.may_lose_keys() {
        urls.extend(recorded_backups(&admin, &name).await);
        view.comparison = Comparison::read(&view.kept, urls, &args, global).await;
    }
    output.item("Recovery", &view, || view.outcome())
}

/// Takes the nodes through all phases. Returns the final plan, which has other survivors if a group
/// took writes without one of the first until it was stopped.
async fn carry_out(
    admin: &Admin,
    survey: &Survey,
    mut plan: v1::RecoveryPlan,
    retake: impl AsyncFn() -> Result<Survey, Failure>,
    lost: &BTreeSet<u64>,
    output: &Output,
) -> Result<v1::RecoveryPlan, Failure> {
    for phase in phases::ALL {
        output.note(phases::describe(phase));
        let mut in_turn = choose::stopped_in_turn(survey, &plan);
        in_turn.retain(|_| phase == RecoveryPhase::ShutOut);
        for node in &in_turn {
            phases::complete_on(admin, survey, |it| it == *node, &plan, phase, output).await?;
        }
        phases::complete(admin, survey, &plan, phase, output).await?;
        if !in_turn.is_empty() {
            let later = retake().await?;
            if let Some(node) = survey.nodes.keys().find(|it| !later.nodes.contains_key(it)) {
                let what = format!("n{node} has stopped answering, and may have the newest writes");
                return Err(Failure::new(Exit::Unreachable, what).next("run the command again"));
            }
            plan = choose(&later, plan.ring, lost, coracle_cli_base::world::random_id().max(1))?;
            phases::complete(admin, survey, &plan, phase, output).await?;
        }
    }
    Ok(plan)
}

/// Formats nodes as `--lost` takes them.
fn names<'a>(nodes: impl IntoIterator<Item = &'a u64>) -> String {
    nodes.into_iter().map(|node| format!("n{node}")).collect::<Vec<_>>().join(",")
}

/// Formats the flag that names a ring, with a space before it. One ring needs none.
fn ring_flag(map: &v1::ShardMap, ring: u64) -> String {
    match rings::has_several(map) {
        true => format!(" --ring {}", rings::name(map, ring)),
        false => String::new(),
    }
}

#[cfg(test)]
mod tests;

//! Implements `coracle rebalance`: creates, applies and controls rebalance plans.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use coracle_cli_base::args::{
    Apply, BalancerArgs, Format, Global, OperationArg, Rebalance, Switch,
};
use coracle_cli_base::cluster_state::ClusterState;
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::operation_view;
use coracle_cli_base::operation_view::OperationView;
use coracle_cli_base::output::{Output, bytes, duration, plural, render};
use coracle_cli_base::world::now_ms;
use coracle_cli_base::{prompt, wait};
use coracle_client::admin::{
    Balancing, BalancingChange, ClusterOperation, Control, Operations, Plan, PlanOptions,
    PlannedTransfer,
};
use coracle_client::{Client, Error, ErrorKind, NodeId, ShardId};
use serde::Serialize;

use super::operation::{self};
use super::plan;

/// Maximum size of a plan file, which has at most one entry per replica of a large cluster. A
/// larger file is rejected as invalid.
const PLAN_BYTES_MAX: u64 = 16 << 20;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BalancingView {
    /// One of off, ready, starting, in_progress, stalled.
    state: String,
    reasons: Vec<String>,
    automatic: bool,
    moves_at_a_time: u32,
    down_after_ms: u64,
    /// A fraction, such as 0.85.
    disk_fill_max: f64,
    /// A fraction. 0 means that any imbalance counts.
    threshold: f64,
    split_bytes: u64,
    /// Keys per second.
    split_load: u64,
    split_pause_ms: u64,
}

#[derive(Serialize)]
struct StatusView {
    balancer: BalancingView,
    /// Operations in progress.
    operations: Vec<OperationView>,
}

/// Runs a `rebalance` subcommand.
pub async fn run(command: Rebalance, global: &Global, output: &Output) -> Result<(), Failure> {
    if let Rebalance::Apply(apply) = command {
        return self::apply(apply, global, output).await;
    }
    let (_, client) = client(global).await?;
    match command {
        Rebalance::Plan { max_moves, threshold, weight, exit_code } => {
            let options = PlanOptions { moves_max: max_moves, threshold, weights: weight };
            let plan = create_plan(&client, &options).await?;
            show(&plan, &client, output).await?;
            match exit_code && !plan.is_empty() {
                true => Err(Failure::new(Exit::Changes, "")),
                false => Ok(()),
            }
        }
        Rebalance::Apply(_) => Ok(()),
        Rebalance::Status => {
            let list = client.admin().operations().await;
            let list = list.map_err(|error| Failure::call("query the balancer", &error))?;
            let view = status_view(&list, now_ms());
            output.item("RebalanceStatus", &view, || status_text(&list, now_ms()))
        }
        Rebalance::Pause(which) => operation::control(&client, which, Control::Pause, output).await,
        Rebalance::Resume(which) => {
            operation::control(&client, which, Control::Resume, output).await
        }
        Rebalance::Undo { which, wait } => undo(&client, which, wait, global, output).await,
        Rebalance::Set(args) => set(&client, args, output).await,
    }
}

async fn create_plan(client: &Client, options: &PlanOptions) -> Result<Plan, Failure> {
    let plan = client.admin().plan_rebalance(options).await;
    plan.map_err(|error| Failure::call("create a plan", &error))
}

async fn show(plan: &Plan, client: &Client, output: &Output) -> Result<(), Failure> {
    let wide = output.format() == Format::Wide;
    let displayed = plan_for_display(plan, client).await?;
    output.item(plan::KIND, plan, || plan::text(&displayed, wide))
}

/// Returns the plan without removed nodes, for display.
async fn plan_for_display(plan: &Plan, client: &Client) -> Result<Plan, Failure> {
    let map = client.admin().map().await;
    let map = map.map_err(|error| Failure::call("read the shard map", &error))?;
    Ok(plan::without_removed_nodes(plan, &map))
}

async fn apply(apply: Apply, global: &Global, output: &Output) -> Result<(), Failure> {
    // Reject an invalid file before contacting the cluster.
    let from_file = apply.file.as_deref().map(read_plan).transpose()?;
    let (target, client) = client(global).await?;
    let plan = match from_file {
        Some(plan) => plan,
        None => create_plan(&client, &PlanOptions::default()).await?,
    };
    let wide = output.format() == Format::Wide;
    if apply.dry_run {
        check_current(&client, &plan).await?;
        return show(&plan, &client, output).await;
    }
    let text = plan::text(&plan_for_display(&plan, &client).await?, wide);
    if plan.is_empty() {
        output.note(&text);
        return Ok(());
    }
    if !apply.yes {
        output.note(&text);
        confirm(&format!("Apply it to {}? [y/N]", target.describe()), &apply, output).await?;
    }
    let started = client.admin().start_rebalance(&plan).await;
    let started = started.map_err(|error| apply_failure(&error))?;
    follow(&client, started, apply.wait, global, output).await
}

/// Reports a started operation. With `wait`, waits for it to finish.
pub async fn follow(
    client: &Client,
    started: ClusterOperation,
    wait: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let now = now_ms();
    if !wait {
        return output.item("Operation", &operation_view::view(&started, now), || {
            match started.has_ended() {
                true => operation::finished_text(&started),
                false => operation::started_text(&started),
            }
        });
    }
    output.note(&operation::started_text(&started));
    let ended = wait::operation(client, started.id, global, output, |_| Ok(())).await?;
    let view = operation_view::view(&ended, now_ms());
    output.item("Operation", &view, || operation::finished_text(&ended))?;
    // The controller gives up transfers that keep failing, and still ends the operation as done.
    if !started.transfers.is_empty()
        && let Ok(cluster) = ClusterState::fetch(client).await
    {
        output.note(&transfers_text(&started.transfers, &cluster.leaders()));
    }
    Ok(())
}

/// Formats whether the shards have the leaders that the transfers planned.
fn transfers_text(planned: &[PlannedTransfer], leaders: &BTreeMap<ShardId, NodeId>) -> String {
    let missed: Vec<NodeId> = planned
        .iter()
        .filter_map(|transfer| transfer.to.filter(|to| leaders.get(&transfer.shard) != Some(to)))
        .collect();
    let all = plural(planned.len(), "leader", "leaders");
    if missed.is_empty() {
        return format!("transferred {all}");
    }
    let nodes: BTreeSet<NodeId> = missed.iter().copied().collect();
    let names: Vec<String> = nodes.iter().map(|node| format!("n{node}")).collect();
    format!(
        "warning: {} of {all} did not move to {} as planned; coracle status shows why a node \
         cannot lead",
        missed.len(),
        names.join(", ")
    )
}

/// Checks that a plan is still current. It may still become stale before it is applied.
async fn check_current(client: &Client, plan: &Plan) -> Result<(), Failure> {
    let map = client.admin().map().await;
    let map = map.map_err(|error| Failure::call("read the shard map", &error))?;
    let failure = match () {
        () if map.cluster_id != plan.cluster_id => {
            format!("plan is for cluster {}, this cluster is {}", plan.cluster_id, map.cluster_id)
        }
        () if map.epoch != plan.epoch => {
            format!("plan is for shard map epoch {}, current epoch is {}", plan.epoch, map.epoch)
        }
        () => return Ok(()),
    };
    Err(Failure::new(Exit::Precondition, failure).next(REPLAN_HINT))
}

const REPLAN_HINT: &str =
    "nothing was moved; run coracle rebalance plan, then review and apply the new plan";

fn apply_failure(error: &Error) -> Failure {
    let failure = operation::start_failure("apply the plan".to_owned(), error);
    match error.kind() {
        ErrorKind::Conflict => failure.next(REPLAN_HINT),
        _ => failure,
    }
}

/// Reads a plan from a file or standard input.
fn read_plan(path: &Path) -> Result<Plan, Failure> {
    let mut text = Vec::new();
    let read = match path.as_os_str() == "-" {
        true => io::stdin().lock().take(PLAN_BYTES_MAX).read_to_end(&mut text),
        false => std::fs::File::open(path)
            .and_then(|file| file.take(PLAN_BYTES_MAX).read_to_end(&mut text)),
    };
    read.map_err(|error| Failure::io("read", path, &error))?;
    plan::parse(&text)
}

/// Asks for confirmation on the terminal. Scripts must pass `--yes`.
async fn confirm(question: &str, apply: &Apply, output: &Output) -> Result<(), Failure> {
    let from_stdin = apply.file.as_deref().is_some_and(|file| file.as_os_str() == "-");
    if from_stdin || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        let failure = Failure::usage("this moves data and needs confirmation, but cannot prompt");
        return Err(failure.next("pass --yes, or preview with --dry-run"));
    }
    let answer = prompt::read_answer(question, output).await?;
    match ["y", "yes"].contains(&answer.to_lowercase().as_str()) {
        true => Ok(()),
        false => Err(Failure::usage("nothing was moved")),
    }
}

async fn undo(
    client: &Client,
    which: OperationArg,
    wait: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let started = operation::send_control(client, which, Control::Undo).await?;
    output.note(operation::AUTOMATIC_OFF);
    follow(client, started, wait, global, output).await
}

async fn set(client: &Client, args: BalancerArgs, output: &Output) -> Result<(), Failure> {
    let change = BalancingChange {
        automatic: args.automatic.map(|switch| switch == Switch::On),
        moves_at_a_time: args.moves_at_a_time,
        down_after: args.down_after,
        disk_fill_max: args.disk_max,
        threshold: args.threshold,
        split_bytes: args.split_size,
        split_load: args.split_load,
        split_pause: args.split_pause,
    };
    let balancing = client.admin().set_balancing(change).await;
    let balancing = balancing.map_err(|error| Failure::change("configure the balancer", &error))?;
    output.item("Balancing", &balancing_view(&balancing), || balancing_text(&balancing))
}

fn balancing_view(balancing: &Balancing) -> BalancingView {
    BalancingView {
        state: balancing.state.to_string(),
        reasons: balancing.reasons.clone(),
        automatic: balancing.automatic,
        moves_at_a_time: balancing.moves_at_a_time,
        down_after_ms: balancing.down_after.as_millis() as u64,
        disk_fill_max: f64::from(balancing.disk_fill_max) / 1_000.0,
        threshold: f64::from(balancing.threshold) / 1_000.0,
        split_bytes: balancing.split_bytes,
        split_load: balancing.split_load,
        split_pause_ms: balancing.split_pause.as_millis() as u64,
    }
}

fn status_view(list: &Operations, now_ms: u64) -> StatusView {
    let active = list.operations.iter().filter(|operation| !operation.has_ended());
    StatusView {
        balancer: balancing_view(&list.balancing),
        operations: active.map(|active| operation_view::view(active, now_ms)).collect(),
    }
}

fn balancing_text(balancing: &Balancing) -> String {
    let automatic = match balancing.automatic {
        true => "moves replicas automatically",
        false => "moves replicas only on request (see coracle rebalance set --automatic on)",
    };
    let percent = |permille: u32| format!("{} %", f64::from(permille) / 10.0);
    let threshold = match balancing.threshold {
        0 => String::new(),
        permille => format!(", beyond {}", percent(permille)),
    };
    let splits = match balancing.automatic {
        true => format!(
            "; splits shards at {}, or {} keys/s",
            bytes(balancing.split_bytes),
            balancing.split_load
        ),
        false => String::new(),
    };
    format!(
        "balancer {}: {automatic}{threshold}, {} at a time; fills disks up to {}{splits}; \
         replaces nodes that are unreachable for {}; {} between splits on a node",
        balancing.state,
        balancing.moves_at_a_time,
        percent(balancing.disk_fill_max),
        duration(balancing.down_after),
        duration(balancing.split_pause)
    )
}

/// Formats the balancer's state and operations as text.
pub fn status_text(list: &Operations, now_ms: u64) -> String {
    let mut lines = vec![balancing_text(&list.balancing)];
    lines.extend(list.balancing.reasons.iter().map(|reason| format!("! {reason}")));
    let active: Vec<&ClusterOperation> =
        list.operations.iter().filter(|operation| !operation.has_ended()).collect();
    if active.is_empty() {
        lines.push("no operation is in progress".to_owned());
        return lines.join("\n");
    }
    lines.push(String::new());
    let views: Vec<OperationView> =
        active.iter().map(|active| operation_view::view(active, now_ms)).collect();
    lines.push(render(operation_view::COLUMNS, &views, false, true).trim_end().to_owned());
    for active in active {
        let running = active
            .moves
            .iter()
            .filter(|step| step.state == coracle_client::admin::OperationState::Running);
        lines.extend(running.map(|step| {
            let name = |node: Option<coracle_client::NodeId>| {
                node.map_or_else(|| "none".to_owned(), |node| format!("n{node}"))
            };
            let reason = match step.message.as_str() {
                "" => String::new(),
                message => format!(": {message}"),
            };
            let (from, to) = (name(step.from), name(step.to));
            format!("  shard {} {from} → {to}{reason}", step.shard)
        }));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_cli_base::progress::progress;

    #[test]
    fn leader_transfers_are_reported_from_start_to_end() {
        let transfer = |shard, to| PlannedTransfer {
            shard: ShardId(shard),
            from: Some(NodeId(1)),
            to: Some(NodeId(to)),
        };
        let transfers = vec![transfer(1, 2), transfer(2, 3)];
        let started = ClusterOperation { transfers, ..ClusterOperation::default() };
        let text = operation::started_text(&started);
        assert!(text.contains("started: transferring 2 leaders."), "{text}");
        assert_eq!(progress(&started, 0), "2 leaders to transfer");
        let mut leaders = BTreeMap::from([(ShardId(1), NodeId(2)), (ShardId(2), NodeId(1))]);
        let text = transfers_text(&started.transfers, &leaders);
        assert!(text.contains("1 of 2 leaders did not move to n3"), "{text}");
        assert!(text.contains("coracle status"), "{text}");
        leaders.insert(ShardId(2), NodeId(3));
        assert_eq!(transfers_text(&started.transfers, &leaders), "transferred 2 leaders");
    }
}

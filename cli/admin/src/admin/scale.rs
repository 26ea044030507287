//! Implements `coracle scale`: shows and sets the number of nodes, and the number of voters.

use coracle_cli_base::args::{Global, Scale};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, bytes, count_of};
use coracle_cli_base::prompt::confirm_word;
use coracle_cli_base::quote::printable;
use coracle_client::Client;
use coracle_proto::v1;
use serde::Serialize;

/// JSON form of [`v1::Scale`], which documents the fields.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ScaleView {
    region: String,
    min: u32,
    max: u32,
    target: u32,
    wanted: u32,
    serving: u32,
    limit: String,
    stalled: bool,
    cpu_permille: Option<u32>,
    disk_permille: Option<u32>,
}

impl ScaleView {
    fn of(scale: v1::Scale) -> ScaleView {
        let v1::Scale { min, max, target, wanted, serving, stalled, .. } = scale;
        let v1::Scale { region, limit, cpu_permille, disk_permille, .. } = scale;
        ScaleView {
            region,
            min,
            max,
            target,
            wanted,
            serving,
            limit,
            stalled,
            cpu_permille,
            disk_permille,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ChangeView {
    dry_run: bool,
    scale: Option<ScaleView>,
    leaving: Vec<u64>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VotersView<'a> {
    dry_run: bool,
    voters_before: u32,
    voters: u32,
    copies: u32,
    removals: u32,
    bytes: u64,
    estimate_ms: u64,
    warnings: &'a [String],
}

const COLUMNS: &[Column<ScaleView>] = &[
    Column::text("REGION", |it| or_dash(&it.region)),
    Column::text("SIZE", |it| match it.min == it.max {
        true => it.min.to_string(),
        false => format!("{} to {}", it.min, it.max),
    }),
    Column::number("TARGET", |it| it.target.to_string()),
    Column::number("WANTED", |it| it.wanted.to_string()),
    Column::number("SERVING", |it| it.serving.to_string()),
    Column::number("CPU", |it| percent(it.cpu_permille)),
    Column::number("DISK", |it| percent(it.disk_permille)),
    Column::text("LIMIT", |it| or_dash(&it.limit)),
];

fn or_dash(text: &str) -> String {
    printable(if text.is_empty() { "-" } else { text })
}

fn percent(permille: Option<u32>) -> String {
    permille.map_or_else(|| "-".to_owned(), |it| format!("{} %", it / 10))
}

/// Runs a `scale` subcommand.
pub async fn run(command: Scale, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let (min, max, options) = match command {
        Scale::Status => return status(&client, output).await,
        Scale::Voters { voters, dry_run, yes } => {
            return set_voters(&client, voters, (dry_run, yes), output).await;
        }
        Scale::To { nodes, options } => (nodes, nodes, options),
        Scale::Auto { min, max, options } => (min, max, options),
        Scale::Off { options } => (0, 0, options),
    };
    let (region, dry_run) = (options.region.unwrap_or_default(), options.dry_run);
    let set = client.admin().set_scale(&region, min, max, dry_run).await;
    let v1::SetScaleResponse { scale, leaving, warnings } =
        set.map_err(|error| Failure::change("set the size", &error))?;
    warn(&warnings, output);
    let view = ChangeView { dry_run, scale: scale.map(ScaleView::of), leaving, warnings };
    output.item("ScaleChange", &view, || change_text(&view))
}

async fn status(client: &Client, output: &Output) -> Result<(), Failure> {
    let scales = client.admin().scales().await;
    let scales = scales.map_err(|error| Failure::call("read the size", &error))?;
    if scales.is_empty() {
        output.note("no size is set. Next: coracle scale to N, or coracle scale auto");
    }
    let views: Vec<ScaleView> = scales.into_iter().map(ScaleView::of).collect();
    output.list("ScaleList", COLUMNS, &views)
}

fn warn(warnings: &[String], output: &Output) {
    for warning in warnings {
        output.note(&format!("warning: {}", printable(warning)));
    }
}

fn change_text(change: &ChangeView) -> String {
    let mut text = match &change.scale {
        Some(it) => format!("the target is {}", count_of(it.target.into(), "node")),
        None => "the size is not managed".to_owned(),
    };
    if !change.leaving.is_empty() {
        let nodes: Vec<String> = change.leaving.iter().map(|node| format!("n{node}")).collect();
        text += &format!("; leaving: {}", nodes.join(", "));
    }
    if let Some(scale) = change.scale.as_ref().filter(|it| it.target > it.max) {
        text += &format!("; {}", printable(&scale.limit));
    }
    text + if change.dry_run { ". Nothing was changed" } else { ". Next: coracle scale status" }
}

async fn set_voters(
    client: &Client,
    voters: u32,
    (dry_run, yes): (bool, bool),
    output: &Output,
) -> Result<(), Failure> {
    let planned = client.admin().set_voters(voters, true).await;
    let mut plan = planned.map_err(|error| Failure::call("set the voters", &error))?;
    warn(&plan.warnings, output);
    let mut text = format!(
        "from {} to {voters} voters per shard: {} to copy ({}), {} to remove",
        plan.voters_before,
        count_of(plan.copies.into(), "replica"),
        bytes(plan.bytes),
        plan.removals
    );
    if !dry_run {
        output.note(&text);
        if !yes && plan.voters_before != voters {
            confirm_word("yes", "this changes every shard", output).await?;
        }
        let set = client.admin().set_voters(voters, false).await;
        plan = set.map_err(|error| Failure::change("set the voters", &error))?;
        text = "the number is set; replicas follow. Next: coracle rebalance status".to_owned();
    }
    let v1::SetVotersResponse { voters_before, copies, removals, bytes, estimate_ms, .. } = plan;
    let warnings = &plan.warnings;
    let view = VotersView {
        dry_run,
        voters_before,
        voters,
        copies,
        removals,
        bytes,
        estimate_ms,
        warnings,
    };
    output.item("VotersChange", &view, || text)
}

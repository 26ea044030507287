//! Implements `coracle upgrade`.

use coracle_cli_base::args::{self, Global};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, Output, render};
use coracle_cli_base::prompt;
use coracle_cli_base::quote::printable;
use coracle_cli_base::wait::until_heard;
use coracle_client::Admin;
use coracle_client::admin::{NodeUpgrade, Upgrade};
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct UpgradeView {
    active_version: u32,
    newest_version: u32,
    can_finalize: bool,
    nodes: Vec<NodeUpgrade>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct FinalizedView {
    active_version: u32,
    changed: bool,
}

const COLUMNS: &[Column<NodeUpgrade>] = &[
    Column::text("NODE", |node| format!("n{}", node.node)),
    Column::number("KNOWS", |node| version_text(node.newest_version)),
    Column::number("MARKED", |node| version_text(node.marked_version)),
];

/// Runs an `upgrade` subcommand.
pub async fn run(command: args::Upgrade, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let admin = client.admin();
    match command {
        args::Upgrade::Status => {
            let view = view(read(&admin).await?);
            output.item("Upgrade", &view, || status_text(&view, !global.no_headers))
        }
        args::Upgrade::Finalize { yes } => finalize(&admin, yes, global, output).await,
    }
}

async fn read(admin: &Admin) -> Result<Upgrade, Failure> {
    admin.upgrade().await.map_err(|error| Failure::call("read the state of the upgrade", &error))
}

fn check_ready(upgrade: &Upgrade) -> Result<(), Failure> {
    let obstacles: Vec<&str> =
        upgrade.nodes.iter().filter_map(|it| it.obstacle.as_deref()).collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    let what = printable(&format!("cannot finalize yet: {}", obstacles.join("; ")));
    Err(Failure::new(Exit::Precondition, what).next("coracle upgrade status"))
}

async fn finalize(
    admin: &Admin,
    yes: bool,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let check = || async {
        let upgrade = read(admin).await?;
        if upgrade.nodes.iter().any(|node| node.newest_version.is_none()) {
            check_ready(&upgrade)?;
        }
        Ok(upgrade)
    };
    let upgrade = until_heard(global, output, check).await?;
    check_ready(&upgrade)?;
    let (before, version) = (upgrade.active_version, upgrade.newest_version);
    if !yes && version > before {
        let what = format!("this activates version {version}, and older releases cannot come back");
        prompt::confirm_word("finalize", &what, output).await?;
    }
    // The controller may hear a node later than the node that has answered.
    let activate = || async {
        admin.finalize_upgrade(version).await.map_err(|error| {
            match Failure::change("finalize the upgrade", &error) {
                failure if failure.exit == Exit::Unknown => failure.next("rerun the command"),
                failure => failure,
            }
        })
    };
    let active_version = until_heard(global, output, activate).await?;
    let view = FinalizedView { active_version, changed: active_version > before };
    output.item("FinalizedUpgrade", &view, || match view.changed {
        true => format!("upgrade finalized: version {active_version} is active"),
        false => format!("nothing to finalize: version {active_version} is active"),
    })
}

fn view(upgrade: Upgrade) -> UpgradeView {
    UpgradeView {
        active_version: upgrade.active_version,
        newest_version: upgrade.newest_version,
        can_finalize: upgrade.can_finalize(),
        nodes: upgrade.nodes,
    }
}

fn version_text(version: Option<u32>) -> String {
    version.map_or_else(|| "-".to_owned(), |version| version.to_string())
}

fn status_text(view: &UpgradeView, headers: bool) -> String {
    let (active, newest) = (view.active_version, view.newest_version);
    let summary = if newest == active {
        "nothing to finalize".to_owned()
    } else if view.can_finalize {
        format!("every node knows version {newest}. Next: coracle upgrade finalize")
    } else {
        format!("not every node is ready for version {newest}")
    };
    let table = render(COLUMNS, &view.nodes, false, headers);
    let mut text = format!("version {active} is active; {summary}\n\n{}", table.trim_end());
    let obstacles = view.nodes.iter().filter_map(|node| node.obstacle.as_deref());
    let obstacles: Vec<String> = obstacles.map(|it| format!("! {}", printable(it))).collect();
    if !obstacles.is_empty() {
        text = format!("{text}\n\n{}", obstacles.join("\n"));
    }
    text
}

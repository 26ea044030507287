//! Implements `coracle top`: what nodes, shards and keys are doing now, and which requests
//! conflicted or were slow.
//!
//! `reading` asks the nodes, `rates` compares two readings, and `views` makes the rows.

mod rates;
mod reading;
mod views;

use std::cell::Cell;
use std::time::Duration;

use coracle_cli_base::args::{Format, Global, Top, TopView};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output};
use coracle_cli_base::pinned::Pinned;
use coracle_cli_base::quote::printable;
use coracle_cli_base::watch;
use coracle_client::Client;
use serde::Serialize;

use reading::Reading;

pub use rates::quantile;

/// Time between the two readings from which the first rates come.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
/// Rows of a list that refreshes, so that the first ones stay on a screen of 24 lines.
const LIVE_ROWS_MAX: usize = 20;

/// A list with the nodes that it lacks.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ListView<'a, T> {
    items: &'a [T],
    /// Rows beyond `--limit` or a node's own limit.
    omitted: usize,
    missing_nodes: Vec<MissingNode>,
}

#[derive(Serialize)]
struct MissingNode {
    id: u64,
    state: &'static str,
}

/// Shows a view once, or on a terminal until Ctrl-C. Needs no quorum.
pub async fn run(top: Top, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let is_live = !top.once && output.is_terminal() && !output.is_json();
    let limit = top.limit.unwrap_or(if is_live { LIVE_ROWS_MAX } else { usize::MAX });
    let last = Cell::new(None);
    let refresh = async || {
        let now = show(&client, top.view, last.take(), limit, output).await?;
        last.set(Some(now));
        Ok(())
    };
    watch::show(is_live, output, refresh).await
}

/// Prints a view with the rates since `last`, and returns the reading for the next one.
async fn show(
    client: &Client,
    view: TopView,
    last: Option<Reading>,
    limit: usize,
    output: &Output,
) -> Result<Reading, Failure> {
    let (before, now) = match Pinned::current() {
        Some(_) => Reading::take(client).await?,
        None => {
            let before = match last {
                None if matches!(view, TopView::Nodes | TopView::Shards) => {
                    let (_, first) = Reading::take(client).await?;
                    tokio::time::sleep(FIRST_INTERVAL).await;
                    first
                }
                last => last.unwrap_or_default(),
            };
            (before, Reading::take(client).await?.1)
        }
    };
    let list = List { reading: &now, limit, output };
    match view {
        TopView::Nodes => output.list("TopNodeList", views::NODES, &views::nodes(&before, &now))?,
        TopView::Shards => {
            list.print("TopShardList", views::SHARDS, &views::shards(&before, &now), 0)?;
        }
        TopView::Keys => {
            let keys = views::keys(&now);
            let omitted = now.activities().map(|(_, it)| it.hot_keys_omitted as usize).sum();
            list.print("TopKeyList", views::KEYS, &keys, omitted)?;
            if keys.iter().any(views::KeyView::is_hidden) {
                output.note("only callers who may scan a key see it");
            }
        }
        TopView::Conflicts => {
            let entities = views::conflicts(&now);
            list.print("TopConflictList", views::CONFLICTS, &entities, 0)?;
            if entities.iter().any(views::ConflictView::is_hidden) {
                output.note("only callers who may scan an entity see it");
            }
        }
        TopView::Slow => list.print("SlowRequestList", views::SLOW, &views::slow(&now), 0)?,
    }
    Ok(now)
}

/// Names the entity with the most conflicts, as far as the caller may see it.
pub(crate) async fn most_contended(client: &Client) -> Option<String> {
    let (_, now) = Reading::take(client).await.ok()?;
    views::conflicts(&now).first().map(views::ConflictView::name)
}

/// Printer of rows that come from all nodes.
struct List<'a> {
    reading: &'a Reading,
    limit: usize,
    output: &'a Output,
}

impl List<'_> {
    /// Prints the first rows and says what is missing. The nodes left out `unreported` rows.
    fn print<T: Serialize>(
        &self,
        kind: &str,
        columns: &[Column<T>],
        rows: &[T],
        unreported: usize,
    ) -> Result<(), Failure> {
        let items = &rows[..rows.len().min(self.limit)];
        let omitted = rows.len() - items.len() + unreported;
        let missing = self.reading.nodes.iter().filter(|(_, node)| node.activity.is_err());
        if self.output.format() == Format::Json {
            let missing = missing.map(|(id, node)| MissingNode { id: id.0, state: node.state() });
            let view = ListView { items, omitted, missing_nodes: missing.collect() };
            return self.output.item(kind, &view, String::new);
        }
        self.output.list(kind, columns, items)?;
        self.output.flush()?;
        let missing: Vec<String> =
            missing.map(|(id, node)| format!("n{id} ({})", node.state())).collect();
        if omitted > 0 {
            self.output.note(&format!("{omitted} more are not shown"));
        }
        if !missing.is_empty() {
            self.output.note(&printable(&format!("no figures from {}", missing.join(", "))));
        }
        Ok(())
    }
}

//! Implements `coracle usage`: requests by principal, and what keeps a migration to TLS or a
//! rotation of the CA from finishing.

mod findings;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_cli_base::args::Global;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, Output, bytes, count, date, duration};
use coracle_cli_base::quote::printable;
use coracle_client::admin::access::Usage;
use serde::Serialize;

use super::connection::Connection;
use findings::Findings;

/// One principal's requests, summed over all nodes since each of them started.
#[derive(Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct PrincipalView {
    principal: String,
    operations: u64,
    bytes: u64,
    refused: u64,
    idle_ms: u64,
    /// End of the credential that it used last.
    expires_at_ms: Option<u64>,
}

#[derive(Serialize)]
struct UsageView {
    items: Vec<PrincipalView>,
    #[serde(flatten)]
    findings: Findings,
    next: Option<String>,
}

const COLUMNS: &[Column<PrincipalView>] = &[
    Column::text("PRINCIPAL", |row| row.principal.clone()),
    Column::number("OPERATIONS", |row| count(row.operations)),
    Column::number("BYTES", |row| bytes(row.bytes)),
    Column::number("REFUSED", |row| count(row.refused)),
    Column::number("SEEN", |row| format!("{} ago", duration(Duration::from_millis(row.idle_ms)))),
    Column::text("EXPIRES", |row| row.expires_at_ms.map_or("-".to_owned(), date)),
];

/// Prints the usage. Exits with code 4 if a node did not report.
pub async fn run(global: &Global, output: &Output) -> Result<(), Failure> {
    let connection = Connection::open(global).await?;
    // Read first, so that a concurrent change makes no node look behind. The usage is worth
    // printing without it.
    let policy = connection.access.policy().await.ok();
    let usage = connection.access.usage().await;
    let usage = usage.map_err(|error| Failure::change("read the usage", &error))?;
    let findings = Findings::of(&usage, policy.as_ref().map_or(0, |policy| policy.revision));
    let next = findings.next_step(policy.map(|policy| policy.mode));
    let view = UsageView { items: by_principal(&usage), findings, next };
    if output.is_json() {
        output.item("Usage", &view, String::new)?;
    } else {
        output.list("Usage", COLUMNS, &view.items)?;
        let mut lines = view.findings.lines();
        lines.extend(view.next.iter().map(|next| format!("Next: {next}")));
        if !lines.is_empty() {
            output.line("")?;
        }
        lines.iter().try_for_each(|line| output.line(&printable(line)))?;
    }
    match usage.unreported.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(Exit::Unhealthy, "the usage lacks nodes that did not report")),
    }
}

/// Sums the callers of all nodes. The busiest principal comes first.
fn by_principal(usage: &Usage) -> Vec<PrincipalView> {
    let mut rows = BTreeMap::new();
    for caller in usage.nodes.values().flat_map(|node| &node.callers) {
        let row = rows.entry(&caller.principal).or_insert_with(|| PrincipalView {
            principal: caller.principal.clone(),
            idle_ms: u64::MAX,
            ..PrincipalView::default()
        });
        row.operations = row.operations.saturating_add(caller.operations);
        row.bytes = row.bytes.saturating_add(caller.bytes);
        row.refused = row.refused.saturating_add(caller.refused);
        let idle_ms = caller.idle.as_millis() as u64;
        if idle_ms < row.idle_ms {
            (row.idle_ms, row.expires_at_ms) = (idle_ms, caller.expires_at_ms);
        }
    }
    let mut rows: Vec<PrincipalView> = rows.into_values().collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row.operations));
    rows
}

#[cfg(test)]
mod tests {
    use coracle_client::NodeId;
    use coracle_client::admin::access::CallerUsage;

    use super::*;

    #[test]
    fn callers_are_summed_over_nodes() {
        let mut usage = Usage::default();
        for (node, principal, idle_ms) in [(1, "b", 9), (2, "b", 5), (3, "b", 7), (1, "a", 1)] {
            let mut caller = CallerUsage::default();
            (caller.principal, caller.idle) = (principal.into(), Duration::from_millis(idle_ms));
            (caller.operations, caller.bytes, caller.refused) = (1, 10, 100);
            caller.expires_at_ms = Some(node);
            usage.nodes.entry(NodeId(node)).or_default().callers.push(caller);
        }
        let rows = by_principal(&usage);
        let busiest = PrincipalView {
            principal: "b".to_owned(),
            operations: 3,
            bytes: 30,
            refused: 300,
            idle_ms: 5,
            expires_at_ms: Some(2),
        };
        assert_eq!((rows.len(), &rows[0]), (2, &busiest));
    }
}

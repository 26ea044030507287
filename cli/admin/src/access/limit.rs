//! Implements `coracle limit`.

use coracle_cli_base::args::{self, Global};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, bytes, count};
use coracle_client::admin::access::{Limit, LimitUpdate, Usage};
use serde::Serialize;

use super::connection::{self, Connection};

/// A limit. `None` means unlimited.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LimitView {
    name: String,
    principal: Option<String>,
    keyspace: String,
    operations_per_second: Option<u64>,
    bytes_per_second: Option<u64>,
    quota_bytes: Option<u64>,
    /// `None` if there is no quota or no estimate.
    stored_bytes: Option<u64>,
}

const COLUMNS: &[Column<LimitView>] = &[
    Column::text("NAME", |limit| limit.name.clone()),
    Column::text("PRINCIPAL", |limit| limit.principal.as_deref().unwrap_or("*").to_owned()),
    Column::text("KEYSPACE", |limit| limit.keyspace.clone()),
    Column::number("OPS/S", |limit| limit.operations_per_second.map_or("-".to_owned(), count)),
    Column::number("BYTES/S", |limit| limit.bytes_per_second.map_or("-".to_owned(), bytes)),
    Column::text("STORED", stored_text),
];

/// Runs a `limit` subcommand.
pub async fn run(command: args::Limit, global: &Global, output: &Output) -> Result<(), Failure> {
    let connection = Connection::open(global).await?;
    match command {
        args::Limit::Set { name, to, keyspace, amounts } => {
            let mut update = LimitUpdate::new(&name);
            update.principal = to.map(|to| if to == "*" { String::new() } else { to });
            update.keyspace = keyspace;
            update.operations_per_second = amounts.ops;
            update.bytes_per_second = amounts.bytes;
            update.stored_bytes = amounts.stored;
            let result = connection.access.update_limit(&update).await;
            connection::changed(format!("set limit {name}"), result)?.print(
                &format!("limit {name} set"),
                &format!("limit {name} has these settings"),
                output,
            )
        }
        args::Limit::Ls => {
            let limits = connection.policy().await?.limits;
            let mut usage = Usage::default();
            if limits.iter().any(|limit| limit.stored_bytes > 0) {
                match connection.access.usage().await {
                    Ok(reported) => usage = reported,
                    Err(error) => {
                        let failure = Failure::change("read the stored bytes", &error);
                        output.note(&format!("warning: {}", failure.what));
                    }
                }
            }
            let views: Vec<_> = limits.into_iter().map(|limit| view(limit, &usage)).collect();
            output.list("LimitList", COLUMNS, &views)
        }
        args::Limit::Rm { name } => {
            let result = connection.access.remove_limit(&name).await;
            connection::changed(format!("remove limit {name}"), result)?.print(
                &format!("limit {name} removed"),
                &format!("there is no limit {name}; see coracle limit ls"),
                output,
            )
        }
    }
}

fn view(limit: Limit, usage: &Usage) -> LimitView {
    let limited = |amount: u64| (amount > 0).then_some(amount);
    let quota_bytes = limited(limit.stored_bytes);
    LimitView {
        name: limit.name,
        principal: limit.principal,
        keyspace: limit.keyspace,
        operations_per_second: limited(limit.operations_per_second),
        bytes_per_second: limited(limit.bytes_per_second),
        quota_bytes,
        stored_bytes: quota_bytes.and(usage.stored_bytes.get(&limit.keyspace_id).copied()),
    }
}

fn stored_text(limit: &LimitView) -> String {
    match (limit.stored_bytes, limit.quota_bytes) {
        (_, None) => "-".to_owned(),
        (None, Some(quota)) => format!("? of {}", bytes(quota)),
        (Some(stored), Some(quota)) => {
            let exceeded = if stored > quota { " (exceeded)" } else { "" };
            format!("{} of {}{exceeded}", bytes(stored), bytes(quota))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_shown_with_or_without_an_estimate() {
        let mut usage = Usage::default();
        usage.stored_bytes.insert(7, 600);
        let text = |keyspace_id, quota| {
            let mut limit = Limit::new("a");
            (limit.keyspace_id, limit.stored_bytes) = (keyspace_id, quota);
            stored_text(&view(limit, &usage))
        };
        assert_eq!(text(7, 0), "-");
        assert_eq!(text(7, 600), "600 B of 600 B");
        assert_eq!(text(7, 500), "600 B of 500 B (exceeded)");
        assert_eq!(text(8, 500), "? of 500 B");
    }
}

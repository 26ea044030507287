//! Implements `coracle keyspace`.

use coracle_client::admin::NewKeyspace;
use coracle_client::topology::KeyspaceInfo;
use coracle_client::{EntityRule, Error};
use serde::Serialize;

use crate::args::{Global, Keyspace};
use crate::encoding::escape;
use crate::failure::Failure;
use crate::output::{Column, Output};
use crate::prompt;

use super::client;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct KeyspaceView {
    id: u32,
    name: String,
    entity: String,
    history_ms: u64,
}

const COLUMNS: &[Column<KeyspaceView>] = &[
    Column::text("NAME", |keyspace| keyspace.name.clone()),
    Column::text("ENTITY", |keyspace| keyspace.entity.clone()),
    Column::number("HISTORY", |keyspace| format_retention(keyspace.history_ms)),
    Column::number("ID", |keyspace: &KeyspaceView| keyspace.id.to_string()).wide(),
];

/// Runs a `keyspace` subcommand.
pub async fn run(command: Keyspace, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let admin = client.admin();
    match command {
        Keyspace::Set { name, history, dry_run } => {
            let what = format!("change keyspace {name:?}");
            let changed = admin.set_history(&name, history, dry_run).await;
            let view = view(changed.map_err(|error| Failure::change(what, &error))?);
            output.item("Keyspace", &view, || {
                let history = format_retention(view.history_ms);
                let verb = if dry_run { "would keep" } else { "keeps" };
                format!("keyspace {} {verb} a history of {history}", view.name)
            })
        }
        Keyspace::Delete { name, yes, dry_run } => {
            let keyspaces = admin.keyspaces().await;
            let keyspaces =
                keyspaces.map_err(|error| Failure::call("list the keyspaces", &error))?;
            let Some(keyspace) = keyspaces.into_iter().find(|info| info.name == name) else {
                let failure = Failure::failed(format!("keyspace {name:?} does not exist"));
                return Err(failure.next("coracle keyspace ls"));
            };
            if !yes && !dry_run {
                let what = format!("this deletes keyspace {name} with all its keys");
                prompt::confirm_keyspace(&name, &what, "pass --yes", output).await?;
            }
            let what = format!("delete keyspace {name:?}");
            let deleted = admin.delete_keyspace(&keyspace, dry_run).await;
            deleted.map_err(|error| Failure::change(what, &error))?;
            let view = view(keyspace);
            output.item("Keyspace", &view, || match dry_run {
                true => format!(
                    "keyspace {name} can be deleted. To count its keys: coracle delete-range \
                     -k {name} --dry-run"
                ),
                false => {
                    format!("keyspace {name} deleted; its disk space is freed within minutes")
                }
            })
        }
        Keyspace::Ls => {
            let keyspaces = admin.keyspaces().await;
            let keyspaces =
                keyspaces.map_err(|error| Failure::call("list the keyspaces", &error))?;
            let views: Vec<KeyspaceView> = keyspaces.into_iter().map(view).collect();
            output.list("KeyspaceList", COLUMNS, &views)
        }
        Keyspace::Create { name, entity, history, dry_run } => {
            let new = NewKeyspace { name, entity_rule: entity, history, validate_only: dry_run };
            let what = format!("create keyspace {:?}", new.name);
            // Creating it again with the same settings succeeds and changes nothing.
            let existing = admin.keyspaces().await;
            let existing = existing.is_ok_and(|all| all.iter().any(|it| it.name == new.name));
            let created = admin.create_keyspace(new).await;
            let view = view(created.map_err(|error| create_failure(what, &error))?);
            output.item("Keyspace", &view, || match dry_run {
                _ if existing => {
                    format!("keyspace {} already exists (entity {})", view.name, view.entity)
                }
                true => format!("keyspace {} can be created", view.name),
                false => {
                    let KeyspaceView { name, entity, .. } = &view;
                    format!(
                        "keyspace {name} created (entity {entity}). Next: coracle put K V -k \
                         {name}"
                    )
                }
            })
        }
    }
}

/// Builds the error for a failed create. The usual cause is an existing keyspace with a different
/// entity rule.
fn create_failure(what: String, error: &Error) -> Failure {
    let failure = Failure::change(what, error);
    match error.reason() {
        Some("KEYSPACE_EXISTS") => failure.next(
            "coracle keyspace ls shows its settings. Its entity rule cannot be changed: choose another name, \
             or delete it with all its keys first (coracle keyspace delete)",
        ),
        _ => failure,
    }
}

fn view(keyspace: KeyspaceInfo) -> KeyspaceView {
    KeyspaceView {
        id: keyspace.id,
        name: keyspace.name,
        entity: match keyspace.entity_rule {
            EntityRule::Whole => "whole".to_owned(),
            EntityRule::Delimiter(byte) => format!("delimiter:{}", escape(&[byte])),
            EntityRule::Prefix(bytes) => format!("prefix:{bytes}"),
        },
        history_ms: keyspace.history.as_millis() as u64,
    }
}

/// Formats a retention exactly, in a form that parses again: `90s`, `2h`.
fn format_retention(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
    let exact_unit = units.into_iter().find(|(unit_ms, _)| ms > 0 && ms.is_multiple_of(*unit_ms));
    exact_unit.map_or_else(|| "0s".to_owned(), |(unit_ms, unit)| format!("{}{unit}", ms / unit_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::parse_duration;

    #[test]
    fn history_format_round_trips() {
        for text in ["0s", "1ms", "90s", "2m", "61m", "2h", "25h", "7d"] {
            let ms = parse_duration(text).expect("a duration").as_millis() as u64;
            assert_eq!(format_retention(ms), text);
        }
    }
}

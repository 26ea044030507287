//! Declares the backup's indexes in the keyspaces that a restore has filled. A backup has no
//! entries, so the shards fill the indexes once the keyspaces are open.
//!
//! No index keeps a restore from bringing back the keys: one that the cluster refuses is reported.

use std::collections::BTreeSet;

use coracle_cli_base::failure::Failure;
use coracle_cli_base::quote::printable;
use coracle_cli_base::retries::call;
use coracle_client::{Client, ErrorKind};
use serde::Serialize;

use super::plan::{Mode, Plan, Selected};

/// What a restore means for the indexes, each named as `KEYSPACE/INDEX`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Indexes {
    /// Those that refuse queries until they are filled again.
    #[serde(rename = "indexesFilling", skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) filling: BTreeSet<String>,
    /// The backup's that are not restored.
    #[serde(rename = "indexesLeftOut", skip_serializing_if = "Vec::is_empty")]
    pub(super) left_out: Vec<LeftOut>,
}

/// An index that is not restored, with all that is needed to create it.
#[derive(Debug, Serialize)]
pub(super) struct LeftOut {
    pub(super) index: String,
    fields: Vec<String>,
    #[serde(rename = "match", skip_serializing_if = "String::is_empty")]
    pattern: String,
    why: String,
}

/// Declares the indexes, unless the restore is in place or a dry run. It may be repeated. A
/// keyspace keeps its own indexes, which the applications of this cluster have declared.
pub(super) async fn restore(client: &Client, plan: &Plan) -> Result<Indexes, Failure> {
    let admin = client.admin();
    let states = call(|| admin.keyspace_states()).await;
    let states = states.map_err(|error| Failure::call("list the indexes", &error))?;
    let mut indexes = Indexes::default();
    for Selected { source, target, is_omitted } in &plan.keyspaces {
        let keyspace = target.name.as_str();
        let state = states.iter().find(|it| it.info.name == keyspace);
        let own = state.map(|it| it.indexes.as_slice()).unwrap_or_default();
        // In place, the restore's writes maintain the entries like any others.
        let is_in_place = plan.options.mode != Mode::Closed;
        if !is_in_place && !is_omitted {
            indexes.filling.extend(own.iter().map(|name| format!("{keyspace}/{name}")));
        }
        for wanted in source.indexes.iter().filter(|it| !is_in_place || !own.contains(&it.name)) {
            let index = format!("{keyspace}/{}", wanted.name);
            let begin =
                || admin.begin_index(keyspace, &wanted.name, &wanted.fields, &wanted.r#match);
            let refusal = if is_in_place {
                Some("a restore in place changes only keys".to_owned())
            } else if plan.options.dry_run {
                None
            } else {
                match call(begin).await {
                    Ok(()) => None,
                    Err(error) if is_final(error.kind()) => Some(error.to_string()),
                    Err(error) => return Err(Failure::change(format!("create {index}"), &error)),
                }
            };
            if let Some(why) = refusal {
                let (fields, pattern) = (wanted.fields.clone(), wanted.r#match.clone());
                indexes.left_out.push(LeftOut { index, fields, pattern, why });
            } else {
                indexes.filling.insert(index);
            }
        }
    }
    Ok(indexes)
}

/// Returns whether another run would meet the same refusal: another definition under the name, a
/// limit, or a cluster that does not know this index.
fn is_final(kind: ErrorKind) -> bool {
    use ErrorKind::{Conflict, InvalidArgument, TooLarge, Unsupported};
    matches!(kind, Conflict | InvalidArgument | TooLarge | Unsupported)
}

impl Indexes {
    /// Returns what the operator must know.
    pub(super) fn notes(&self, is_dry_run: bool) -> Vec<String> {
        let mut notes = Vec::new();
        for LeftOut { index, fields, pattern, why } in &self.left_out {
            let matching = if pattern.is_empty() { "" } else { " matching " };
            notes.push(format!(
                "warning: the backup's index {index}, on {}{matching}{pattern}, is not restored: \
                 {why}. If it is needed, see coracle index create",
                fields.join(", ")
            ));
        }
        if !self.filling.is_empty() {
            let names = Vec::from_iter(self.filling.iter().map(String::as_str)).join(", ");
            notes.push(match is_dry_run {
                true => format!("these indexes would be filled again afterwards: {names}"),
                false => format!(
                    "the keys are served, but these indexes refuse queries until they are filled \
                     again: {names}. To follow them: coracle index ls -k KEYSPACE"
                ),
            });
        }
        notes.iter().map(|note| printable(note)).collect()
    }
}

//! Implements `coracle subscription dead` and `coracle subscription redeliver`.

use coracle_cli_base::args::Encoding;
use coracle_cli_base::encoding::Text;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, count_of, timestamp};
use coracle_client::subscription::DeadLetter;
use serde::Serialize;

use super::failures;
use super::queue::cell;
use super::scope::Scope;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LetterView {
    id: String,
    created_ms: u64,
    /// `put`, `delete`, or `unknown` for a letter without its change.
    r#type: &'static str,
    key: Text,
    version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Text>,
    #[serde(skip)]
    encoded_key: String,
    #[serde(skip)]
    encoded_value: String,
}

#[derive(Serialize)]
struct RedeliveryView<'a> {
    name: &'a str,
    letters: u64,
}

const COLUMNS: &[Column<LetterView>] = &[
    Column::text("ID", |it: &LetterView| it.id.clone()).wide(),
    Column::text("FAILED", |it| timestamp(it.created_ms)),
    Column::text("TYPE", |it| it.r#type.to_owned()),
    Column::text("KEY", |it| it.encoded_key.clone()),
    Column::number("VERSION", |it| it.version.clone()),
    Column::text("VALUE", |it| it.encoded_value.clone()),
];

/// Lists a subscription's dead letters.
pub(super) async fn list(
    scope: &Scope,
    name: &str,
    limit: u16,
    encoding: Option<Encoding>,
    output: &Output,
) -> Result<(), Failure> {
    let what = || format!("list the dead letters of {name:?}");
    let subscription = scope.subscription(name);
    let letters = subscription.dead_letters(usize::from(limit)).await;
    let letters = letters.map_err(|error| failures::call(what(), &error))?;
    if letters.is_empty() {
        // A misspelt name must not look like a subscription without failures.
        subscription.info().await.map_err(|error| failures::call(what(), &error))?;
    }
    let views: Vec<LetterView> = letters.iter().map(|letter| view(letter, encoding)).collect();
    output.list("DeadLetterList", COLUMNS, &views)
}

/// Asks the members to deliver the dead letters once more.
pub(super) async fn redeliver(scope: &Scope, name: &str, output: &Output) -> Result<(), Failure> {
    let what = || format!("redeliver the dead letters of {name:?}");
    let queue = scope.handle().queue(format!("{name}-failed")).info().await;
    let letters = queue.map_err(|error| failures::call(what(), &error))?.due;
    scope.subscription(name).redeliver().await.map_err(|error| failures::change(what(), &error))?;
    output.item("Redelivery", &RedeliveryView { name, letters }, || {
        format!(
            "the members of {name} will deliver {} once more, except those whose keys have changed \
             since; coracle subscription dead {name}{} lists what is left",
            count_of(letters, "dead letter"),
            scope.flag()
        )
    })
}

fn view(letter: &DeadLetter, encoding: Option<Encoding>) -> LetterView {
    let (kind, value) = match letter.change.as_ref().map(|change| change.entry.as_ref()) {
        Some(Some(entry)) => ("put", Some(&entry.value[..])),
        Some(None) => ("delete", None),
        None => ("unknown", None),
    };
    LetterView {
        id: letter.id.to_string(),
        created_ms: letter.created_ms,
        r#type: kind,
        key: Text::of(&letter.key),
        version: letter.version.to_string(),
        value: value.map(Text::of),
        encoded_key: cell(encoding, &letter.key),
        encoded_value: cell(encoding, value.unwrap_or_default()),
    }
}

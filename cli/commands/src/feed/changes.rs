//! Implements `coracle watch`.

use coracle_client::{Change, Client, Entry, Error, ErrorKind, Event, Version, WatchStream};
use futures_util::{FutureExt, StreamExt};
use serde::Serialize;

use crate::admin::client;
use crate::args::{Encoding, Format, Global, Watch};
use crate::data::{decode, keyspace_name};
use crate::encoding::{self, Text};
use crate::failure::Failure;
use crate::output::Output;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct EventView {
    /// `put`, `delete` or `resolved`.
    r#type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Text>,
    #[serde(flatten)]
    entry: EntryView,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<EntryView>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    before_left_out: bool,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct EntryView {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Text>,
    /// A string, because JavaScript and jq cannot represent 64-bit integers exactly.
    version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

impl EntryView {
    fn of(entry: &Entry, has_value: bool) -> EntryView {
        EntryView {
            value: has_value.then(|| Text::of(&entry.value)),
            version: entry.version.to_string(),
            expires_at_ms: entry.expires_at_ms,
        }
    }

    fn at(version: Version) -> EntryView {
        EntryView { version: version.to_string(), ..EntryView::default() }
    }
}

/// Runs `coracle watch`.
pub(super) async fn run(args: Watch, global: &Global, output: &Output) -> Result<(), Failure> {
    if output.format() == Format::Json && args.limit.is_none() {
        return Err(Failure::usage("a watch never ends, so it cannot be one JSON document")
            .next("use -o jsonl, or add --limit"));
    }
    let (_client, mut events) = open(&args, global).await?;
    let mut printer = Printer { args: &args, is_first: true, output };
    let (mut changes, mut resolved) = (0, None);
    while args.limit.is_none_or(|limit| changes < limit) {
        let event = match events.next().now_or_never() {
            Some(event) => event,
            None => {
                output.flush()?;
                events.next().await
            }
        };
        let event = event.ok_or_else(|| Failure::failed("the watch ended without an error"))?;
        match event.map_err(|error| failure(&error, resolved))? {
            Event::Change(change) => {
                changes += 1;
                printer.change(&change)?;
            }
            Event::Resolved(version) => {
                if resolved.is_none() && output.format() == Format::Table {
                    output.note(&format!("watching for changes after version {version}"));
                }
                if resolved.replace(version) != Some(version) {
                    printer.resolved(version)?;
                }
            }
        }
    }
    match output.format() {
        Format::Json => output.list_end(),
        _ => Ok(()),
    }
}

async fn open(args: &Watch, global: &Global) -> Result<(Client, WatchStream), Failure> {
    let addressing = &args.addressing;
    let prefix = decode(addressing, "--prefix", &args.prefix)?;
    let start = decode(addressing, "--start", &args.start)?;
    let end = args.end.as_deref().map(|end| decode(addressing, "--end", end)).transpose()?;
    let (target, client) = client(global).await?;
    let keyspace = client.keyspace(keyspace_name(&target, addressing.keyspace.as_deref()));
    let mut watch = match end {
        Some(end) => keyspace.watch(start..end),
        None => keyspace.watch(start..),
    };
    watch = watch.prefix(prefix);
    if let Some(version) = args.after {
        watch = watch.after(Version(version));
    }
    if args.with_snapshot {
        watch = watch.with_snapshot();
    }
    if args.with_before {
        watch = watch.with_before();
    }
    if args.keys_only {
        watch = watch.keys_only();
    }
    Ok((client, watch.stream()))
}

/// Explains why the watch ended, and how to continue after the last `resolved` version.
fn failure(error: &Error, resolved: Option<Version>) -> Failure {
    let failure = Failure::call("watch", error);
    if error.kind() == ErrorKind::VersionGone {
        let oldest = error.oldest_version().map(|it| format!("; the history begins at {it}"));
        return failure
            .next(format!("start over with --with-snapshot{}", oldest.unwrap_or_default()));
    }
    let Some(version) = resolved else { return failure };
    let hint = failure.next.as_ref().map(|hint| format!("{hint}; ")).unwrap_or_default();
    failure.next(format!("{hint}resume with --after {version}"))
}

/// Printer of events. Rows are streamed, so columns cannot be aligned.
struct Printer<'a> {
    args: &'a Watch,
    is_first: bool,
    output: &'a Output,
}

impl Printer<'_> {
    fn change(&mut self, change: &Change) -> Result<(), Failure> {
        let Watch { keys_only, with_before, .. } = *self.args;
        let kind = if change.entry.is_some() { "put" } else { "delete" };
        if self.output.is_json() {
            let entry = change.entry.as_ref().map(|entry| EntryView::of(entry, !keys_only));
            return self.json(&EventView {
                r#type: kind,
                key: Some(Text::of(&change.key)),
                entry: entry.unwrap_or_else(|| EntryView::at(change.version)),
                before: change.before.as_ref().map(|it| EntryView::of(it, !change.before_left_out)),
                before_left_out: change.before_left_out,
            });
        }
        let encoding = self.args.addressing.encoding.unwrap_or(Encoding::Escape);
        let value = |entry: &Option<Entry>| {
            entry.as_ref().map(|it| encoding::encode(encoding, &it.value)).unwrap_or_default()
        };
        let mut cells = vec![kind.as_bytes().to_vec(), encoding::encode(encoding, &change.key)];
        if !keys_only {
            cells.push(value(&change.entry));
        }
        if change.before_left_out {
            cells.push(b"(too large)".to_vec());
        } else if with_before {
            cells.push(value(&change.before));
        }
        if self.output.format() == Format::Wide {
            cells.push(change.version.to_string().into_bytes());
        }
        let mut line = cells.join(&b'\t');
        line.push(b'\n');
        self.output.data(&line)
    }

    fn resolved(&mut self, version: Version) -> Result<(), Failure> {
        match self.output.format() {
            Format::Table => Ok(()),
            Format::Wide => self.output.line(&format!("resolved\t{version}")),
            Format::Json | Format::Jsonl => {
                let entry = EntryView::at(version);
                self.json(&EventView { r#type: "resolved", entry, ..EventView::default() })
            }
        }
    }

    fn json(&mut self, view: &EventView) -> Result<(), Failure> {
        if self.output.format() == Format::Jsonl {
            return self.output.json_line(view);
        }
        // The list begins late, so that a watch that cannot open prints nothing.
        let is_first = std::mem::take(&mut self.is_first);
        if is_first {
            self.output.list_begin("EventList")?;
        }
        self.output.list_item(is_first, view)
    }
}

//! Implements `coracle watch`.

use std::time::Duration;

use coracle_cli_base::args::{Encoding, Format, Global, Watch};
use coracle_cli_base::context::{EnvVars, keyspace_name, resolve};
use coracle_cli_base::encoding::{self, Text, decode_argument};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, timestamp};
use coracle_client::{Change, Client, Entry, Error, ErrorKind, Event, Version, WatchStream};
use coracle_proto::feed::RESOLVED_INTERVAL;
use futures_util::{FutureExt, StreamExt};
use serde::Serialize;

/// Time without a response after which the command warns. An idle watch still gets resolved versions.
const SILENCE_MAX: Duration = RESOLVED_INTERVAL.saturating_add(Duration::from_secs(5));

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
    let (_client, events) = open(&args, global).await?;
    tokio::select! {
        biased;
        result = print_events(events, &args, output) => result,
        failure = output.closed() => Err(failure),
    }
}

async fn print_events(
    mut events: WatchStream,
    args: &Watch,
    output: &Output,
) -> Result<(), Failure> {
    let mut printer = Printer { args, is_first: true, has_explained_expiry: false, output };
    let must_resolve = args.after.is_some() && output.format() != Format::Table;
    let mut limit = ChangeLimit::new(args.limit, must_resolve);
    let mut resolved = None;
    while !limit.is_done {
        let event = next_event(&mut events, output).await?;
        match limit.admit(event.map_err(|error| failure(&error, resolved))?) {
            None => {}
            Some(Event::Change(change)) => printer.change(&change)?,
            Some(Event::Resolved(version)) => {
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

/// Waits for an event, and says so if the watch is stuck rather than quiet.
async fn next_event(
    events: &mut WatchStream,
    output: &Output,
) -> Result<Result<Event, Error>, Failure> {
    let mut event = events.next().now_or_never();
    if event.is_none() {
        output.flush()?;
        event = tokio::time::timeout(SILENCE_MAX, events.next()).await.ok();
    }
    if event.is_none() {
        output.note(&format!(
            "the watch has not advanced for {} s, and keeps trying; coracle doctor shows the cause",
            SILENCE_MAX.as_secs()
        ));
        event = Some(events.next().await);
        if matches!(event, Some(Some(Ok(_)))) {
            output.note("the watch advances again, and has missed no change");
        }
    }
    event.flatten().ok_or_else(|| Failure::failed("the watch ended without an error"))
}

/// The end that `--limit` sets.
struct ChangeLimit {
    /// Changes still wanted; `None` without a limit.
    left: Option<u64>,
    /// Whether the output must end with a version to resume from. The watch then goes on until it
    /// has printed every change up to `highest`, so that the next run repeats and misses none.
    must_resolve: bool,
    /// Highest version of the changes within the limit.
    highest: Version,
    is_done: bool,
}

impl ChangeLimit {
    fn new(changes: Option<u64>, must_resolve: bool) -> ChangeLimit {
        ChangeLimit { left: changes, must_resolve, highest: Version(0), is_done: false }
    }

    /// Returns what to print for an event.
    fn admit(&mut self, event: Event) -> Option<Event> {
        match (self.left, &event) {
            (Some(0), Event::Change(change)) if change.version > self.highest => return None,
            (Some(0), Event::Resolved(version)) if *version >= self.highest => {
                self.is_done = true;
                return Some(Event::Resolved(self.highest));
            }
            (Some(left @ 1..), Event::Change(change)) => {
                (self.left, self.highest) = (Some(left - 1), self.highest.max(change.version));
                self.is_done = left == 1 && !self.must_resolve;
            }
            _ => {}
        }
        Some(event)
    }
}

async fn open(args: &Watch, global: &Global) -> Result<(Client, WatchStream), Failure> {
    let addressing = &args.addressing;
    let prefix = decode_argument(addressing, "--prefix", &args.prefix)?;
    let start = decode_argument(addressing, "--start", &args.start)?;
    let end =
        args.end.as_deref().map(|end| decode_argument(addressing, "--end", end)).transpose()?;
    let target = resolve(global, &EnvVars::read())?;
    let client = target.lasting_client(global).await?;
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
    has_explained_expiry: bool,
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
        if let Some(ms) = change.entry.as_ref().and_then(|entry| entry.expires_at_ms) {
            cells.extend(self.expiry_cell(ms));
        }
        let mut line = cells.join(&b'\t');
        line.push(b'\n');
        self.output.data(&line)
    }

    /// Returns the cell with an expiry time, except in the plain lines that scripts split.
    fn expiry_cell(&mut self, expires_at_ms: u64) -> Option<Vec<u8>> {
        if self.output.format() == Format::Wide || self.output.is_terminal() {
            return Some(format!("expires {}", timestamp(expires_at_ms)).into_bytes());
        }
        if !std::mem::replace(&mut self.has_explained_expiry, true) {
            self.output.note("a key expires without an event; -o wide and -o jsonl show when");
        }
        None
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

//! Prints keys with their values, for a scan, an index's query and a get of several keys.

use coracle_cli_base::args::{Encoding, Format, ScanOptions};
use coracle_cli_base::encoding::{self, Text};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_client::scan::Scan;
use coracle_client::{KeyValue, Listing, Version};
use futures_util::TryStreamExt;
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct EntryView {
    key: Text,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Text>,
    /// A string, because JavaScript and jq cannot represent 64-bit integers exactly.
    version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

#[derive(Serialize)]
struct PageView {
    items: Vec<EntryView>,
    cursor: Option<String>,
}

/// Runs a scan with the command's options, and prints its keys. `what` names it in errors.
pub(super) async fn print_scan(
    mut call: Scan,
    what: &str,
    options: &ScanOptions,
    output: &Output,
) -> Result<(), Failure> {
    if let Some(limit) = options.limit {
        call = call.limit(limit);
    }
    if options.reverse {
        call = call.reverse();
    }
    if options.keys_only {
        call = call.keys_only();
    }
    if let Some(version) = options.at {
        call = call.at(Version(version));
    }
    let encoding = options.addressing.encoding.unwrap_or(Encoding::Escape);
    let mut rows = Rows::new(options.keys_only, encoding, output);
    if let Some((cursor, limit)) = options.cursor.as_deref().zip(options.limit) {
        let listing = call.list(usize::try_from(limit).unwrap_or(usize::MAX), Some(cursor)).await;
        return rows.page(listing.map_err(|error| Failure::call(what, &error))?);
    }
    let mut pages = call.pages_to_end();
    rows.begin()?;
    while let Some(page) = pages.try_next().await.map_err(|error| Failure::call(what, &error))? {
        for pair in page.entries {
            rows.row(pair)?;
        }
        output.flush()?;
    }
    rows.end()
}

/// Printer of scan rows. Rows are streamed, so columns cannot be aligned.
pub(super) struct Rows<'a> {
    keys_only: bool,
    encoding: Encoding,
    is_first: bool,
    output: &'a Output,
}

impl<'a> Rows<'a> {
    pub(super) fn new(keys_only: bool, encoding: Encoding, output: &'a Output) -> Rows<'a> {
        Rows { keys_only, encoding, is_first: true, output }
    }

    /// Prints a whole page, and its cursor.
    fn page(&mut self, Listing { entries, cursor }: Listing) -> Result<(), Failure> {
        if self.output.is_json() {
            let items = entries.into_iter().map(|pair| view(pair, self.keys_only)).collect();
            return self.output.item("EntryPage", &PageView { items, cursor }, String::new);
        }
        entries.into_iter().try_for_each(|pair| self.row(pair))?;
        self.output.flush()?;
        if let Some(cursor) = cursor {
            self.output.note(&format!("more keys follow: --cursor {cursor}"));
        }
        Ok(())
    }

    pub(super) fn begin(&self) -> Result<(), Failure> {
        match self.output.format() {
            Format::Json => self.output.list_begin("EntryList"),
            _ => Ok(()),
        }
    }

    pub(super) fn row(&mut self, pair: KeyValue) -> Result<(), Failure> {
        let is_first = std::mem::take(&mut self.is_first);
        match self.output.format() {
            Format::Json => self.output.list_item(is_first, &view(pair, self.keys_only)),
            Format::Jsonl => self.output.json_line(&view(pair, self.keys_only)),
            Format::Table | Format::Wide => {
                let mut line = encoding::encode(self.encoding, &pair.key);
                if !self.keys_only {
                    line.push(b'\t');
                    line.extend(encoding::encode(self.encoding, &pair.value));
                }
                if self.output.format() == Format::Wide {
                    line.extend(format!("\t{}", pair.version).into_bytes());
                }
                line.push(b'\n');
                self.output.data(&line)
            }
        }
    }

    pub(super) fn end(&self) -> Result<(), Failure> {
        match self.output.format() {
            Format::Json => self.output.list_end(),
            _ => Ok(()),
        }
    }
}

pub(super) fn view(pair: KeyValue, keys_only: bool) -> EntryView {
    EntryView {
        key: Text::of(&pair.key),
        value: (!keys_only).then(|| Text::of(&pair.value)),
        version: pair.version.to_string(),
        expires_at_ms: pair.expires_at_ms,
    }
}

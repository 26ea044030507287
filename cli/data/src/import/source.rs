//! Opens an import's input, detects its format, and skips the part that an earlier run imported.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use coracle_cli_base::args::{RecordFormat, Table};
use coracle_cli_base::export_file::Position;
use coracle_cli_base::failure::Failure;

use super::bad::Spool;
use super::dynamodb::Attributes;
use super::json_list::JsonList;
use super::members::Members;
use super::options::{ImportOptions, OnBad};
use super::record::{Parsed, Records};
use super::table::{self, Layout};
use super::{redis, row_checks};

/// Size of the read buffer, and of the prefix used for format detection.
const HEAD_BYTES: usize = 256 << 10;

pub(super) type Reader = Box<dyn BufRead + Send>;

/// The records of an input.
pub(super) type Input = Box<dyn Iterator<Item = io::Result<Parsed>> + Send>;

/// Returns whether the input is a regular file, which can be read again.
fn is_file(path: &Path) -> bool {
    path != Path::new("-") && std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file())
}

fn open(path: &Path) -> Result<Reader, Failure> {
    if path == Path::new("-") {
        return Ok(Box::new(BufReader::with_capacity(HEAD_BYTES, io::stdin())));
    }
    let file = File::open(path).map_err(|error| Failure::io("read", path, &error))?;
    Ok(Box::new(BufReader::with_capacity(HEAD_BYTES, file)))
}

/// An opened input.
pub(super) struct Source {
    pub(super) reader: Reader,
    pub(super) layout: Layout,
    pub(super) selection: Selection,
    /// A warning if the first lines look like a title.
    pub(super) warning: Option<String>,
    /// The spool file, if the input is a pipe and bad records are saved.
    pub(super) spool: Option<File>,
}

/// The parts of a JSON object that flags select.
pub(super) enum Selection {
    /// The format or the layout says what to read.
    None,
    Members(Members),
    Attributes(Attributes),
}

impl Selection {
    /// Returns a description of the format that must match when an import resumes.
    pub(super) fn name(&self, layout: &Layout) -> String {
        match self {
            Selection::None => layout.name(),
            Selection::Members(members) => members.name(),
            Selection::Attributes(attributes) => attributes.name(),
        }
    }
}

/// Opens the input and detects its format.
pub(super) fn open_source(options: &ImportOptions) -> Result<Source, Failure> {
    let path = &*options.file;
    let mut reader = open(path)?;
    let mut spool = None;
    if matches!(options.on_bad, OnBad::Keep(_)) && !is_file(path) {
        let failed = |error| Failure::io("spool the input in", std::env::temp_dir(), &error);
        let (spooled, file) = Spool::new(reader).map_err(failed)?;
        (reader, spool) = (Box::new(spooled), Some(file));
    }
    // A pipe may deliver less than a line per read.
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES && !can_detect_layout(&head, options) {
        let available = reader.fill_buf().map_err(|error| Failure::io("read", path, &error))?;
        let used = available.len();
        if used == 0 {
            break;
        }
        head.extend_from_slice(available);
        reader.consume(used);
    }
    let refused = |why| Failure::failed(format!("cannot import {}: {why}", path.display()));
    let layout =
        table::detect_layout(&head, path, options.format, &options.table).map_err(refused)?;
    let layout = Layout { accept: options.accept, ..layout };
    row_checks::check_head(&layout, &head).map_err(refused)?;
    let may_be_export = matches!(layout.format, RecordFormat::Ndjson | RecordFormat::Tsv);
    if may_be_export && is_file(path) && !options.accept.cut_off {
        let whole = Records::new(open(path)?, layout, Position::default()).check_whole();
        whole.map_err(|error| refused(error.to_string()))?;
    }
    let text = head.strip_prefix(table::BYTE_ORDER_MARK).unwrap_or(&head);
    let selection = match layout.format {
        RecordFormat::Dynamodb => {
            Selection::Attributes(Attributes::of(&options.table, text).map_err(refused)?)
        }
        RecordFormat::Ndjson if options.table != Table::default() => {
            Selection::Members(Members::of(&options.table))
        }
        _ => Selection::None,
    };
    let has_no_header = layout.format == RecordFormat::Tsv && !layout.explicit_columns;
    let warning =
        if has_no_header { table::check_first_line(&head).map_err(refused)? } else { None };
    let reader = Box::new(io::Cursor::new(head).chain(reader));
    Ok(Source { reader, layout, selection, warning, spool })
}

/// Returns the records from `position` on, where `reader` must be.
pub(super) fn records(
    reader: Reader,
    layout: Layout,
    selection: Selection,
    position: Position,
) -> Input {
    if layout.has_objects() {
        let attributes = match selection {
            Selection::Attributes(attributes) => Some(attributes),
            _ => None,
        };
        return Box::new(JsonList::new(reader, layout, attributes, position));
    }
    let records = Records::new(reader, layout, position);
    Box::new(match selection {
        Selection::Attributes(mut attributes) => {
            records.parsed_by(move |line| attributes.parse(line))
        }
        Selection::Members(members) => records.parsed_by(move |line| members.parse(line)),
        Selection::None if layout.format == RecordFormat::Redis => records.parsed_by(redis::parse),
        Selection::None => records,
    })
}

/// Returns whether `head` suffices to detect the layout. A header may follow several rows, but
/// records may also trickle in over hours, so read no more than needed.
fn can_detect_layout(head: &[u8], options: &ImportOptions) -> bool {
    let text = head.strip_prefix(table::BYTE_ORDER_MARK).unwrap_or(head).trim_ascii_start();
    let is_plain = match options.format {
        Some(RecordFormat::Csv) => false,
        Some(RecordFormat::Tsv) => {
            options.table == Table { escapes: options.table.escapes, ..Table::default() }
        }
        // Indented JSON shows its kind only in later lines.
        None | Some(RecordFormat::Etcd | RecordFormat::Dynamodb) => {
            text.starts_with(b"{") && !matches!(text.get(1), Some(b'\r' | b'\n'))
        }
        Some(_) => true,
    };
    let rows = if is_plain { 1 } else { table::HEADER_ROWS_MAX };
    head.iter().filter(|byte| **byte == b'\n').count() >= rows
}

/// Skips the input that was already imported. If that part has changed, returns `false` and a
/// reader at the start of the file.
pub(super) fn skip_imported(
    mut reader: Reader,
    path: &Path,
    target: Position,
    layout: Layout,
) -> Result<(Reader, bool), Failure> {
    let mut skipped = Position::default();
    let mut last = b'\n';
    let unreadable = |error: io::Error| Failure::io("read", path, &error);
    while skipped.offset < target.offset {
        let available = reader.fill_buf().map_err(unreadable)?;
        let remaining = usize::try_from(target.offset - skipped.offset).unwrap_or(usize::MAX);
        let used = available.len().min(remaining);
        let Some(byte) = available[..used].last() else { break };
        last = *byte;
        skipped.advance(&available[..used]);
        reader.consume(used);
    }
    // An unterminated last line may have grown since.
    let has_grown = !layout.has_objects()
        && last != b'\n'
        && !reader.fill_buf().map_err(unreadable)?.is_empty();
    if (skipped.offset, skipped.crc) == (target.offset, target.crc) && !has_grown {
        return Ok((reader, true));
    }
    if !is_file(path) {
        let text = format!("{} changed since the last import", path.display());
        return Err(Failure::failed(text).next("remove the state file to start over"));
    }
    Ok((open(path)?, false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detection_waits_for_all_possible_header_rows() {
        let options = |format| ImportOptions { format, ..ImportOptions::of("-") };
        let rows = "a title\n".repeat(table::HEADER_ROWS_MAX);
        for (format, head, enough) in [
            (None, "\u{feff}{\"key\":\"a\",\"value\":\"b\"}\n", true),
            (None, "{\"key\":", false),
            (None, "a title\n", false),
            (None, &*rows, true),
            (Some(RecordFormat::Dynamodb), "{\n", false),
            (Some(RecordFormat::Csv), "a title\n", false),
            (Some(RecordFormat::Tsv), "a\tb\n", true),
        ] {
            assert_eq!(
                can_detect_layout(head.as_bytes(), &options(format)),
                enough,
                "{format:?} {head}"
            );
        }
    }

    #[test]
    fn resume_detects_a_changed_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.tsv");
        let rest = |now: &str, skipped: &[u8]| {
            std::fs::write(&path, now).unwrap();
            let mut target = Position::default();
            target.advance(skipped);
            let (mut reader, is_unchanged) =
                skip_imported(open(&path).unwrap(), &path, target, RecordFormat::Tsv.into())
                    .unwrap();
            let mut rest = String::new();
            reader.read_to_string(&mut rest).unwrap();
            (rest, is_unchanged)
        };
        assert_eq!(rest("a\t1\nb\t2\n", b"a\t1\n"), ("b\t2\n".to_owned(), true));
        assert_eq!(rest("a\t1\n", b"a\t1\n"), (String::new(), true));
        assert_eq!(rest("a\t1", b"a\t1"), (String::new(), true));
        for other in ["a\t2\nb\t2\n", "a", "a\t1\r\n"] {
            assert_eq!(rest(other, b"a\t1\n"), (other.to_owned(), false));
        }
        assert_eq!(rest("a\t12\n", b"a\t1"), ("a\t12\n".to_owned(), false));
    }
}

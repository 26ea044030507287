//! Opens an import's input, detects its format, and skips the part that an earlier run imported.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use crate::args::{RecordFormat, Table};
use crate::failure::Failure;

use super::bad::Spool;
use super::options::{ImportOptions, OnBad};
use super::record::Position;
use super::table::{self, Layout};

/// Size of the read buffer, and of the prefix used for format detection.
const HEAD_BYTES: usize = 256 << 10;

pub(super) type Reader = Box<dyn BufRead + Send>;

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
    /// A warning if the first record looks like a title or header.
    pub(super) title_warning: Option<String>,
    /// The spool file, if the input is a pipe and bad records are saved.
    pub(super) spool: Option<File>,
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
    let layout = table::detect_layout(&head, path, options.format, &options.table)
        .map_err(|why| Failure::failed(format!("cannot import {}: {why}", path.display())))?;
    let is_tsv = layout.format == RecordFormat::Tsv && !layout.explicit_columns;
    let title_warning = is_tsv.then(|| table::title_warning(&head)).flatten();
    let reader = Box::new(io::Cursor::new(head).chain(reader));
    Ok(Source { reader, layout, title_warning, spool })
}

/// Returns whether `head` suffices to detect the layout. A header may follow several rows, but
/// records may also trickle in over hours, so read no more than needed.
fn can_detect_layout(head: &[u8], options: &ImportOptions) -> bool {
    let text = head.strip_prefix(table::BYTE_ORDER_MARK).unwrap_or(head).trim_ascii_start();
    let is_plain = match options.format {
        Some(RecordFormat::Csv) => false,
        Some(RecordFormat::Tsv) => options.table == Table::default(),
        Some(RecordFormat::Ndjson | RecordFormat::Packages) => true,
        None => text.starts_with(b"{"),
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
    let has_grown = last != b'\n' && !reader.fill_buf().map_err(unreadable)?.is_empty();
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
        let options = |format| ImportOptions {
            file: "-".into(),
            format,
            table: Table::default(),
            resume: None,
            origin: String::new(),
            on_bad: OnBad::Stop,
            limit: None,
            concurrency: 1,
            patience: std::time::Duration::ZERO,
        };
        let rows = "a title\n".repeat(table::HEADER_ROWS_MAX);
        for (format, head, enough) in [
            (None, "\u{feff}{\"key\":\"a\",\"value\":\"b\"}\n", true),
            (None, "{\"key\":", false),
            (None, "a title\n", false),
            (None, &*rows, true),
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
                skip_imported(open(&path).unwrap(), &path, target).unwrap();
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

//! Writes the records of `coracle export` and `coracle backup export` to a file or pipe.
//!
//! A second export to the same file is refused, because scheduled ones would queue without end.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::args::{ExportFormat, RecordFormat};
use crate::encoding::{Text, escape_cell};
use crate::failure::Failure;
use crate::files::Replacement;
use crate::output::Output;
use crate::quote::printable_json;

/// Size of the buffers for the file.
const BUFFER_BYTES: usize = 256 << 10;

/// End of the first line of an export as `ndjson`.
pub const FIRST_MARK: &str = "  ";

/// End of its last line. The line of an only record has both marks.
pub const LAST_MARK: &str = "    ";

/// Last line of an export to a pipe that did not finish. It is a record in no format, so that what
/// the pipe has received cannot pass for all keys.
pub const INCOMPLETE: &str = "coracle export did not finish: records are missing";

/// A position between two records.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Position {
    /// Bytes before it.
    pub offset: u64,
    /// Lines before it.
    pub lines: u64,
    /// CRC-32 of the preceding bytes. A resumed import uses it to detect a changed file.
    #[serde(default)]
    pub crc: u32,
    /// Exports that have begun before it, less those that have ended.
    #[serde(default)]
    pub open_exports: i64,
}

impl Position {
    /// Advances the position over `bytes`.
    pub fn advance(&mut self, bytes: &[u8]) {
        let mut crc = crc32fast::Hasher::new_with_initial(self.crc);
        crc.update(bytes);
        self.crc = crc.finalize();
        self.offset += bytes.len() as u64;
    }
}

/// The output of an export. Dropping it before [`Sink::finish`] leaves an existing file unchanged,
/// and marks what a pipe has received as incomplete.
pub struct Sink<'a> {
    /// `None` for standard output.
    file: Option<BufWriter<Replacement>>,
    /// `-` for standard output.
    pub path: &'a Path,
    /// The receiver of notes, and of the records if there is no file.
    pub output: &'a Output,
    /// `ndjson` or `tsv`.
    pub format: RecordFormat,
    /// The length and checksum of the output, including that of earlier runs.
    pub written: Position,
    /// Whether the latest record lacks its line end, before which the last one gets its mark.
    is_in_line: bool,
    is_complete: bool,
}

impl<'a> Sink<'a> {
    /// Opens a file, or standard output for `-`, for an export that cannot be resumed.
    pub fn create(
        path: &'a Path,
        format: RecordFormat,
        output: &'a Output,
    ) -> Result<Sink<'a>, Failure> {
        Sink::open(path, format, false, output)
    }

    /// Fails if another export writes the file.
    pub fn open(
        path: &'a Path,
        format: RecordFormat,
        is_resumable: bool,
        output: &'a Output,
    ) -> Result<Sink<'a>, Failure> {
        let file = (path != Path::new("-")).then(|| Replacement::begin(path, is_resumable));
        let file = file.transpose()?.map(|file| BufWriter::with_capacity(BUFFER_BYTES, file));
        let written = Position::default();
        Ok(Sink { file, path, output, format, written, is_in_line: false, is_complete: false })
    }

    /// Returns whether the records go to standard output.
    pub fn is_stdout(&self) -> bool {
        self.file.is_none()
    }

    /// Returns the bytes written so far.
    pub fn bytes(&self) -> u64 {
        self.written.offset
    }

    /// Appends a record.
    pub fn record(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires_at_ms: Option<u64>,
    ) -> Result<(), Failure> {
        let mark = if self.written.offset == 0 { self.mark(FIRST_MARK) } else { "" };
        let line = write(self.format, key, value, expires_at_ms);
        let before = if std::mem::replace(&mut self.is_in_line, true) { "\n" } else { "" };
        self.write(&[before, line.trim_end_matches('\n'), mark].concat())
    }

    fn mark(&self, mark: &'static str) -> &'static str {
        if self.format == RecordFormat::Ndjson { mark } else { "" }
    }

    fn write(&mut self, text: &str) -> Result<(), Failure> {
        self.written.advance(text.as_bytes());
        let Some(file) = &mut self.file else { return self.output.data(text.as_bytes()) };
        file.write_all(text.as_bytes()).map_err(|error| Failure::io("write", self.path, &error))
    }

    /// Syncs the output, and moves a completed file into place.
    pub fn finish(&mut self) -> Result<(), Failure> {
        if std::mem::take(&mut self.is_in_line) {
            self.write(&format!("{}\n", self.mark(LAST_MARK)))?;
        }
        self.flush(Replacement::commit)?;
        self.is_complete = true;
        Ok(())
    }

    /// Flushes the output, and then applies `next` to a file.
    pub fn flush(&mut self, next: fn(&mut Replacement) -> io::Result<()>) -> Result<(), Failure> {
        let Some(file) = &mut self.file else { return self.output.flush() };
        let flushed = file.flush().and_then(|()| next(file.get_mut()));
        flushed.map_err(|error| Failure::io("write", self.path, &error))
    }

    fn part(&self) -> Option<&File> {
        self.file.as_ref()?.get_ref().part()
    }

    /// Continues after earlier output of this length and checksum. Returns false, and starts over,
    /// if the part does not hold it any more.
    pub fn resume(&mut self, bytes: u64, crc: u32) -> io::Result<bool> {
        let Some(mut file) = self.part() else { return Ok(bytes == 0) };
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, file.take(bytes));
        let (mut read, mut is_in_line) = (Position::default(), false);
        while let chunk @ [.., last] = reader.fill_buf()? {
            let len = chunk.len();
            is_in_line = *last != b'\n';
            read.advance(chunk);
            reader.consume(len);
        }
        let is_intact = read.offset == bytes && read.crc == crc;
        let len = if is_intact { bytes } else { 0 };
        file.set_len(len)?;
        file.seek(SeekFrom::Start(len))?;
        if is_intact {
            (self.written, self.is_in_line) = (read, is_in_line);
        }
        Ok(is_intact)
    }
}

impl Drop for Sink<'_> {
    fn drop(&mut self) {
        if !self.is_complete && self.part().is_none() {
            let before = if self.is_in_line { "\n" } else { "" };
            // The command is already failing.
            let _ = self.write(&format!("{before}{INCOMPLETE}\n"));
        }
    }
}

/// Returns the file's extension if it suggests a spreadsheet.
fn spreadsheet_extension(file: &Path) -> Option<String> {
    let extension = file.extension()?.to_str()?.to_lowercase();
    ["csv", "xls", "xlsx", "ods"].contains(&extension.as_str()).then_some(extension)
}

/// Returns a note if the file's name suggests compression.
fn compression_note(file: &Path) -> Option<String> {
    let program = match file.extension()?.to_str()?.to_lowercase().as_str() {
        "gz" => "gzip",
        "bz2" => "bzip2",
        "xz" => "xz",
        "zst" => "zstd",
        _ => return None,
    };
    let file = file.display();
    Some(format!("writing plain text to {file}; to compress: coracle export - | {program} >{file}"))
}

/// Returns the requested format, or else that of the file's name. Warns of a misleading name.
pub fn choose_format(
    file: &Path,
    requested: Option<ExportFormat>,
    output: &Output,
) -> RecordFormat {
    let is_named_tsv = file.extension().is_some_and(|it| it.eq_ignore_ascii_case("tsv"));
    let is_tsv = requested.map_or(is_named_tsv, |format| format == ExportFormat::Tsv);
    match spreadsheet_extension(file) {
        Some(extension) if requested.is_none() => output
            .note(&format!("writing ndjson to a .{extension} file; use --format tsv for a table")),
        Some(extension) if is_tsv && extension == "csv" => {
            output.note("writing tsv to a .csv file; import it with --format tsv");
        }
        _ => {}
    }
    if let Some(note) = compression_note(file) {
        output.note(&note);
    }
    if is_tsv { RecordFormat::Tsv } else { RecordFormat::Ndjson }
}

/// Formats a record, including its newline, in a form that `coracle import` can parse.
pub fn write(format: RecordFormat, key: &[u8], value: &[u8], expires_at_ms: Option<u64>) -> String {
    #[derive(Serialize)]
    struct Line {
        key: Text,
        value: Text,
        #[serde(skip_serializing_if = "Option::is_none")]
        expires_at_ms: Option<u64>,
    }
    match format {
        RecordFormat::Tsv => {
            let expires = expires_at_ms.map(|ms| format!("\t{ms}")).unwrap_or_default();
            format!("{}\t{}{expires}\n", escape_cell(key), escape_cell(value))
        }
        _ => {
            let line = Line { key: Text::of(key), value: Text::of(value), expires_at_ms };
            let json = serde_json::to_string(&line).expect("strings and a number always serialize");
            format!("{}\n", printable_json(json))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spreadsheet_extensions_are_detected() {
        let named = |name: &str| spreadsheet_extension(Path::new(name));
        assert_eq!(named("a.XLSX").as_deref(), Some("xlsx"));
        assert_eq!(named("a.csv").as_deref(), Some("csv"));
        assert_eq!([named("a.ndjson"), named("a.tsv"), named("-")], [None, None, None]);
    }

    #[test]
    fn compressed_name_gets_a_note() {
        let note = compression_note(Path::new("x.ndjson.gz")).unwrap();
        assert!(note.ends_with("coracle export - | gzip >x.ndjson.gz"), "{note}");
        assert_eq!(compression_note(Path::new("x.ndjson")), None);
    }
}

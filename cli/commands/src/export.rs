//! Implements `coracle export`: writes all keys with a prefix, at one version, to a file or pipe. A
//! file export is resumable, and replaces the old file only when complete. `import::record` formats
//! the records.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_client::{Error, ErrorKind, Page};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::args::{Encoding, Export, ExportFormat, Global, RecordFormat};
use crate::context::{EnvVars, resolve};
use crate::data::{decode, keyspace_name};
use crate::encoding;
use crate::failure::Failure;
use crate::files::Replacement;
use crate::import::cuts::{FIRST_MARK, INCOMPLETE, LAST_MARK};
use crate::import::record::Position;
use crate::import::{PATIENCE, record};
use crate::output::{Output, Progress, bytes, count_of};
use crate::rings::{self, Abroad};
use crate::state;

/// Interval at which the file is synced and progress is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Size of the buffers for the file.
const BUFFER_BYTES: usize = 256 << 10;

/// Saved progress of an export.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportState {
    file: String,
    keyspace: String,
    format: String,
    /// Hex-encoded, because keys are arbitrary bytes.
    prefix: String,
    /// Hex-encoded. Empty at the start.
    resume_token: String,
    /// Valid length of the file. Any further bytes were written after the last save.
    bytes: u64,
    /// CRC-32 of those bytes, which another export may have overwritten.
    crc: u32,
    records: u64,
    /// The version at which all records are read. A string, like all versions in JSON.
    version: String,
    done: bool,
}

#[derive(Serialize)]
struct Summary {
    records: u64,
    bytes: u64,
    version: String,
}

/// The output of an export. Dropping it before [`Sink::finish`] leaves an existing file unchanged,
/// and marks what a pipe has received as incomplete.
pub(crate) struct Sink<'a> {
    /// `None` for standard output.
    file: Option<BufWriter<Replacement>>,
    path: &'a Path,
    output: &'a Output,
    format: RecordFormat,
    /// The length and checksum of the output, including that of earlier runs.
    written: Position,
    /// Whether the latest record lacks its line end, before which the last one gets its mark.
    is_in_line: bool,
    is_complete: bool,
}

impl<'a> Sink<'a> {
    /// Opens a file, or standard output for `-`, for an export that cannot be resumed.
    pub(crate) fn create(
        path: &'a Path,
        format: RecordFormat,
        output: &'a Output,
    ) -> Result<Sink<'a>, Failure> {
        Sink::open(path, format, false, output)
    }

    /// Fails if another export writes the file.
    fn open(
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
    pub(crate) fn is_stdout(&self) -> bool {
        self.file.is_none()
    }

    /// Returns the bytes written so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.written.offset
    }

    /// Appends a record.
    pub(crate) fn record(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires_at_ms: Option<u64>,
    ) -> Result<(), Failure> {
        let mark = if self.written.offset == 0 { self.mark(FIRST_MARK) } else { "" };
        let line = record::write(self.format, key, value, expires_at_ms);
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
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        if std::mem::take(&mut self.is_in_line) {
            self.write(&format!("{}\n", self.mark(LAST_MARK)))?;
        }
        self.flush(Replacement::commit)?;
        self.is_complete = true;
        Ok(())
    }

    /// Flushes the output, and then applies `next` to a file.
    fn flush(&mut self, next: fn(&mut Replacement) -> io::Result<()>) -> Result<(), Failure> {
        let Some(file) = &mut self.file else { return self.output.flush() };
        let flushed = file.flush().and_then(|()| next(file.get_mut()));
        flushed.map_err(|error| Failure::io("write", self.path, &error))
    }

    fn part(&self) -> Option<&File> {
        self.file.as_ref()?.get_ref().part()
    }

    /// Continues after the records of `stored`. Returns false, and starts over, if the part does
    /// not hold them any more.
    fn resume(&mut self, stored: &ExportState) -> io::Result<bool> {
        let Some(mut file) = self.part() else { return Ok(stored.bytes == 0) };
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, file.take(stored.bytes));
        let (mut read, mut is_in_line) = (Position::default(), false);
        while let chunk @ [.., last] = reader.fill_buf()? {
            let len = chunk.len();
            is_in_line = *last != b'\n';
            read.advance(chunk);
            reader.consume(len);
        }
        let is_intact = read.offset == stored.bytes && read.crc == stored.crc;
        let len = if is_intact { stored.bytes } else { 0 };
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
pub(crate) fn choose_format(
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

/// Runs `coracle export`.
pub async fn run(export: Export, global: &Global, output: &Output) -> Result<(), Failure> {
    let format = choose_format(&export.file, export.format, output);
    let is_stdout = export.file == Path::new("-");
    if is_stdout && export.resume.is_some() {
        return Err(Failure::usage(
            "--resume requires a FILE: an export to a pipe cannot be resumed",
        ));
    }
    let prefix = decode(&export.addressing, "--prefix", &export.prefix)?;
    let target = resolve(global, &EnvVars::read())?;
    let name = keyspace_name(&target, export.addressing.keyspace.as_deref());
    if let Some(path) = &export.resume {
        state::check_distinct(path, &export.file, "the output file")?;
    }
    // The state is read under the file's lock, so that no other export advances it.
    let mut sink = Sink::open(&export.file, format, export.resume.is_some(), output)?;
    let initial = load_state(&export, &mut sink, &name, &prefix)?;
    let token = encoding::decode(Encoding::Hex, &initial.resume_token).map_err(Failure::failed)?;
    let client = target.client(global).await?;
    let all = rings::list(&client).await?;
    if let Some(ring) = rings::of_keyspace(&all, &name).filter(|_| all.len() > 1) {
        let here = Abroad::new(export.accept_abroad, global);
        here.check_command(&ring.name, &rings::regions(&ring.regions), output)?;
    }
    let scan = client.keyspace(name).scan(..).prefix(prefix).resume(token);
    let scan = scan.timeout(global.timeout.unwrap_or(PATIENCE));
    let progress = output.progress();
    let state_file = export.resume.clone();
    let mut run =
        ExportRun { sink, current: initial, state_file, saved_at: Instant::now(), progress };
    // A state file keeps a token, with which a later run comes back.
    let mut pages = if run.state_file.is_some() { scan.pages() } else { scan.pages_to_end() };
    loop {
        let page = pages.try_next().await;
        let page = page.map_err(|error| scan_failure(&error, run.state_file.as_deref()))?;
        match page {
            Some(page) => run.write_page(page)?,
            None => break,
        }
    }
    run.finish()?;
    drop(run.progress);
    summary(&run.current, output, is_stdout)
}

/// Builds the error for a failed scan. Suggests resuming only if a rerun can succeed.
fn scan_failure(error: &Error, state_file: Option<&Path>) -> Failure {
    let failure = Failure::call("export", error);
    let Some(path) = state_file else { return failure };
    let start_over = format!("remove {} to start over", path.display());
    match (error.reason(), error.kind()) {
        (Some("VERSION_GONE"), _) => {
            failure.next(format!("the export's version is no longer retained: {start_over}"))
        }
        // The cluster refuses the saved token, for example after the keyspace was recreated.
        (_, ErrorKind::InvalidArgument) if path.exists() => failure.next(start_over),
        (_, ErrorKind::InvalidArgument | ErrorKind::NotFound) => failure,
        _ => failure.next("rerun the command to resume"),
    }
}

/// Loads the progress of an earlier run, and positions the sink after it. Starts a new export after
/// a completed run, or if its records are gone.
fn load_state(
    export: &Export,
    sink: &mut Sink<'_>,
    keyspace: &str,
    prefix: &Bytes,
) -> Result<ExportState, Failure> {
    let hex = encoding::encode(Encoding::Hex, prefix);
    let fresh = ExportState {
        file: export.file.display().to_string(),
        keyspace: keyspace.to_owned(),
        format: format!("{:?}", sink.format).to_lowercase(),
        prefix: String::from_utf8_lossy(&hex).into_owned(),
        ..ExportState::default()
    };
    let Some(path) = &export.resume else {
        return Ok(fresh);
    };
    let stored = state::load::<ExportState>(path)?.unwrap_or_else(|| fresh.clone());
    let ExportState { file, keyspace, format, prefix, .. } = fresh.clone();
    let expected = ExportState { file, keyspace, format, prefix, ..stored.clone() };
    if expected != stored {
        let text = format!(
            "{} belongs to an export of keyspace {} to {} as {}",
            path.display(),
            stored.keyspace,
            stored.file,
            stored.format
        );
        return Err(Failure::usage(text).next("use a separate state file for each export"));
    }
    let stored = if stored.done { fresh.clone() } else { stored };
    if sink.resume(&stored).map_err(|error| Failure::io("write", sink.path, &error))? {
        return Ok(stored);
    }
    sink.output.note("the records of the earlier run are gone or changed: starting over");
    Ok(fresh)
}

struct ExportRun<'a> {
    sink: Sink<'a>,
    current: ExportState,
    state_file: Option<PathBuf>,
    saved_at: Instant,
    progress: Progress,
}

impl ExportRun<'_> {
    fn write_page(&mut self, page: Page) -> Result<(), Failure> {
        for pair in &page.entries {
            self.sink.record(&pair.key, &pair.value, pair.expires_at_ms)?;
        }
        (self.current.bytes, self.current.crc) = (self.sink.bytes(), self.sink.written.crc);
        self.current.records += page.entries.len() as u64;
        self.current.version = page.version.to_string();
        let token = encoding::encode(Encoding::Hex, &page.resume_token);
        self.current.resume_token = String::from_utf8_lossy(&token).into_owned();
        let current = &self.current;
        self.progress.update(|| {
            format!("{}, {}", count_of(current.records, "record"), bytes(current.bytes))
        });
        if self.saved_at.elapsed() >= SAVE_INTERVAL {
            self.save()?;
        }
        Ok(())
    }

    /// Moves the completed file into place, then marks the state as done.
    fn finish(&mut self) -> Result<(), Failure> {
        self.sink.finish()?;
        (self.current.bytes, self.current.crc) = (self.sink.bytes(), self.sink.written.crc);
        self.current.done = true;
        match &self.state_file {
            Some(path) => state::save(path, &self.current),
            None => Ok(()),
        }
    }

    /// Syncs the records, then saves the state that refers to them.
    fn save(&mut self) -> Result<(), Failure> {
        self.sink.flush(|file| file.sync())?;
        self.saved_at = Instant::now();
        match &self.state_file {
            Some(path) => state::save(path, &self.current),
            None => Ok(()),
        }
    }
}

fn summary(current: &ExportState, output: &Output, is_stdout: bool) -> Result<(), Failure> {
    let text = || {
        let (records, size) = (count_of(current.records, "record"), bytes(current.bytes));
        format!("{records}, {size}, at version {}", current.version)
    };
    if is_stdout {
        output.note(&text());
        return Ok(());
    }
    let ExportState { records, bytes, version, .. } = current.clone();
    output.item("Export", &Summary { records, bytes, version }, text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::args::Format;
    use crate::files::part_of;
    use crate::import::record::Records;

    fn exported(format: RecordFormat, keys: &[&str], is_finished: bool) -> String {
        let output = Output::capturing(Format::Table);
        let mut sink = Sink::create(Path::new("-"), format, &output).unwrap();
        keys.iter().for_each(|key| sink.record(key.as_bytes(), b"22", None).unwrap());
        if is_finished {
            sink.finish().unwrap();
        }
        drop(sink);
        String::from_utf8(output.take_captured()).unwrap()
    }

    fn is_whole(format: RecordFormat, text: &str) -> bool {
        let mut parsed = Records::new(text.as_bytes(), format, Position::default());
        parsed.all(|it| it.is_ok_and(|it| it.record.is_ok()))
    }

    #[test]
    fn import_refuses_an_export_that_is_unfinished_or_cut_off() {
        for format in [RecordFormat::Ndjson, RecordFormat::Tsv] {
            assert!(!is_whole(format, &exported(format, &["a"], false)), "{format:?}");
            let text = exported(format, &["a", "b", "c"], true);
            assert!(is_whole(format, &text), "{text}");
            assert!(!is_whole(format, &text[..text.rfind("22").unwrap() + 1]), "{text}");
        }
        let format = RecordFormat::Ndjson;
        let (text, one) =
            (exported(format, &["a", "b", "c"], true), exported(format, &["d"], true));
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        assert_eq!(lines.len(), 3);
        for (text, expected) in [
            (lines[..2].concat(), false),
            (lines[..2].concat().replace('\n', "\r\n"), false),
            ([lines[0], &text].concat(), false),
            ([&*text, &one, &text].concat(), true),
            ([lines[2], lines[1], lines[0]].concat(), true),
            (lines[..2].concat().replace(' ', ""), true),
        ] {
            assert_eq!(is_whole(format, &text), expected, "{text}");
        }
    }

    #[test]
    fn json_lines_cannot_control_a_terminal() {
        let text = exported(RecordFormat::Ndjson, &["\u{9b}\u{202e}"], true);
        assert!(text.contains(r#""\u009b\u202e""#), "{text}");
    }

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

    #[test]
    fn an_export_resumes_only_after_its_own_records() {
        let (dir, output) = (tempfile::tempdir().unwrap(), Output::capturing(Format::Table));
        let (path, state_file) = (dir.path().join("all.tsv"), dir.path().join("state"));
        let export = Export {
            accept_abroad: false,
            file: path.clone(),
            prefix: String::new(),
            format: None,
            resume: Some(state_file.clone()),
            addressing: crate::args::Addressing { keyspace: None, encoding: None },
        };
        let finish = || {
            let mut sink = Sink::open(&path, RecordFormat::Tsv, true, &output).unwrap();
            let state = load_state(&export, &mut sink, "default", &Bytes::new());
            sink.record(b"c", b"3", None).unwrap();
            sink.finish().unwrap();
            (state.unwrap(), fs::read_to_string(&path).unwrap())
        };
        let fresh = finish();
        let crc = crc32fast::hash(b"a\t1\n");
        let half = ExportState { bytes: 4, records: 1, crc, ..fresh.0.clone() };
        let resumed = (half.clone(), "a\t1\nc\t3\n".to_owned());
        let in_line = ExportState { bytes: 3, crc: crc32fast::hash(b"a\t1"), ..half.clone() };
        for (stored, part, expected) in [
            (in_line.clone(), "a\t1\nb", &(in_line, resumed.1.clone())),
            (half.clone(), "a\t1\nb\t", &resumed),
            (half.clone(), "x\t7\ny\t8\n", &fresh),
            (half.clone(), "a", &fresh),
            (ExportState { done: true, ..half.clone() }, "a\t1\n", &fresh),
        ] {
            state::save(&state_file, &stored).unwrap();
            fs::write(part_of(&path), part).unwrap();
            assert_eq!(&finish(), expected, "{stored:?} {part:?}");
        }
    }
}

//! Implements `coracle export`: writes all keys with a prefix, at one version, to a file or pipe. A
//! file export is resumable, and replaces the old file only when complete. `import::record` formats
//! the records.

use std::fs::{self, File, OpenOptions};
use std::io::{BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_client::{Error, ErrorKind, Page};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::args::{Encoding, Export, Global, RecordFormat};
use crate::context::{EnvVars, resolve};
use crate::data::{decode, keyspace_name};
use crate::encoding;
use crate::failure::Failure;
use crate::import::{PATIENCE, record};
use crate::output::{Output, Progress, bytes, count_of};
use crate::state;

/// Interval at which the file is synced and progress is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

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

/// The output of an export.
pub(crate) enum Sink<'a> {
    File(BufWriter<File>, Destination),
    Stdout(&'a Output),
}

impl<'a> Sink<'a> {
    /// Opens a file, or standard output for `-`, for an export that cannot be resumed. Dropping the
    /// sink before [`Sink::finish`] leaves an existing file unchanged.
    pub(crate) fn create(file: &Path, output: &'a Output) -> Result<Sink<'a>, Failure> {
        if file == Path::new("-") {
            return Ok(Sink::Stdout(output));
        }
        let mut dest = Destination::new(file);
        let file = open(&dest.write_path, 0)?;
        dest.remove_on_drop = true;
        Ok(Sink::File(file, dest))
    }

    /// Syncs the output, and moves a completed file into place.
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        self.sync()?;
        match self {
            Sink::File(_, dest) => dest.finish(),
            Sink::Stdout(_) => Ok(()),
        }
    }

    /// Appends text.
    pub(crate) fn write(&mut self, text: &str) -> Result<(), Failure> {
        match self {
            Sink::File(file, dest) => file
                .write_all(text.as_bytes())
                .map_err(|error| Failure::io("write", &dest.write_path, &error)),
            Sink::Stdout(output) => output.data(text.as_bytes()),
        }
    }

    /// Flushes the output, and syncs it if it is a regular file.
    fn sync(&mut self) -> Result<(), Failure> {
        match self {
            Sink::File(file, dest) => {
                let is_regular = dest.write_path != dest.final_path;
                let synced = file.flush().and_then(|()| match is_regular {
                    true => file.get_ref().sync_data(),
                    // Pipes and devices cannot be synced.
                    false => Ok(()),
                });
                synced.map_err(|error| Failure::io("write", &dest.write_path, &error))
            }
            Sink::Stdout(output) => output.flush(),
        }
    }
}

/// The output file of an export.
#[derive(Debug)]
pub(crate) struct Destination {
    /// The final path.
    final_path: PathBuf,
    /// The path being written: a temporary file next to the final path, or the path itself for a
    /// pipe or device.
    write_path: PathBuf,
    /// Whether this run created `write_path` and cannot be resumed, so that a failure removes the
    /// file.
    remove_on_drop: bool,
}

impl Destination {
    fn new(file: &Path) -> Destination {
        // Keep a symlink and replace its target.
        let final_path = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
        let is_special = fs::metadata(&final_path).is_ok_and(|metadata| !metadata.is_file());
        let mut write_path = final_path.as_os_str().to_owned();
        if !is_special {
            write_path.push(".part");
        }
        Destination { final_path, write_path: write_path.into(), remove_on_drop: false }
    }

    /// Replaces the old file with the completed one, preserving its permissions.
    fn finish(&self) -> Result<(), Failure> {
        if self.write_path == self.final_path {
            return Ok(());
        }
        let replaced = match fs::metadata(&self.final_path) {
            Ok(old) => fs::set_permissions(&self.write_path, old.permissions()),
            Err(_) => Ok(()),
        };
        replaced
            .and_then(|()| fs::rename(&self.write_path, &self.final_path))
            .map_err(|error| Failure::io("write", &self.final_path, &error))
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        if self.remove_on_drop && self.write_path != self.final_path {
            // After `finish` the file no longer exists. Otherwise an error has already been
            // reported.
            let _ = fs::remove_file(&self.write_path);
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
    requested: Option<RecordFormat>,
    output: &Output,
) -> Result<RecordFormat, Failure> {
    let format = requested.unwrap_or_else(|| format_of(file));
    if !matches!(format, RecordFormat::Ndjson | RecordFormat::Tsv) {
        let text = "this format can only be imported; export as ndjson or tsv";
        return Err(Failure::usage(text));
    }
    if requested.is_none()
        && let Some(extension) = spreadsheet_extension(file)
    {
        output
            .note(&format!("writing ndjson to a .{extension} file; use --format tsv for a table"));
    }
    if let Some(note) = compression_note(file) {
        output.note(&note);
    }
    Ok(format)
}

/// Runs `coracle export`.
pub async fn run(export: Export, global: &Global, output: &Output) -> Result<(), Failure> {
    let format = choose_format(&export.file, export.format, output)?;
    let is_stdout = export.file == Path::new("-");
    if is_stdout && export.resume.is_some() {
        return Err(Failure::usage(
            "--resume requires a FILE: an export to a pipe cannot be resumed",
        ));
    }
    let prefix = decode(&export.addressing, "--prefix", &export.prefix)?;
    let target = resolve(global, &EnvVars::read())?;
    let name = keyspace_name(&target, export.addressing.keyspace.as_deref());
    let mut dest = Destination::new(&export.file);
    let initial = load_state(&export, &dest, format, &name, &prefix)?;
    let token = encoding::decode(Encoding::Hex, &initial.resume_token).map_err(Failure::failed)?;
    let client = target.client(global).await?;
    let sink = match is_stdout {
        true => Sink::Stdout(output),
        false => {
            let file = open(&dest.write_path, initial.bytes)?;
            dest.remove_on_drop = export.resume.is_none();
            Sink::File(file, dest)
        }
    };
    let scan = client.keyspace(name).scan(..).prefix(prefix).resume(token);
    let scan = scan.timeout(global.timeout.unwrap_or(PATIENCE));
    let progress = output.progress();
    let state_file = export.resume;
    let mut run = ExportRun {
        format,
        sink,
        current: initial,
        state_file,
        saved_at: Instant::now(),
        progress,
    };
    let mut pages = scan.pages();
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

/// Derives the format from the file name.
fn format_of(file: &Path) -> RecordFormat {
    match file.extension() {
        Some(extension) if extension.eq_ignore_ascii_case("tsv") => RecordFormat::Tsv,
        _ => RecordFormat::Ndjson,
    }
}

/// Loads the progress of an earlier run. After a completed run, starts a new export.
fn load_state(
    export: &Export,
    dest: &Destination,
    format: RecordFormat,
    keyspace: &str,
    prefix: &Bytes,
) -> Result<ExportState, Failure> {
    let hex = encoding::encode(Encoding::Hex, prefix);
    let fresh = ExportState {
        file: export.file.display().to_string(),
        keyspace: keyspace.to_owned(),
        format: format!("{format:?}").to_lowercase(),
        prefix: String::from_utf8_lossy(&hex).into_owned(),
        ..ExportState::default()
    };
    let Some(path) = &export.resume else {
        return Ok(fresh);
    };
    for output in [&dest.final_path, &dest.write_path] {
        state::check_distinct(path, output, "the output file")?;
    }
    let Some(stored) = state::load::<ExportState>(path)? else {
        return Ok(fresh);
    };
    let expected = ExportState {
        resume_token: stored.resume_token.clone(),
        bytes: stored.bytes,
        records: stored.records,
        version: stored.version.clone(),
        done: stored.done,
        ..fresh
    };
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
    if stored.done || !dest.write_path.exists() {
        let ExportState { file, keyspace, format, prefix, .. } = stored;
        return Ok(ExportState { file, keyspace, format, prefix, ..ExportState::default() });
    }
    Ok(stored)
}

/// Opens the file and truncates it to the saved length.
fn open(path: &Path, bytes: u64) -> Result<BufWriter<File>, Failure> {
    let failed = |error: std::io::Error| Failure::io("write", path, &error);
    let mut options = OpenOptions::new();
    // The records may be private. A replaced file passes its permissions on when it is complete.
    options.write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    // Pipes and devices have no length to check or truncate.
    if metadata.is_file() {
        if metadata.len() < bytes {
            let text = format!("{} is shorter than the state file records", path.display());
            return Err(Failure::failed(text).next("remove the state file to start over"));
        }
        file.set_len(bytes).map_err(failed)?;
        file.seek(SeekFrom::Start(bytes)).map_err(failed)?;
    }
    Ok(BufWriter::with_capacity(256 << 10, file))
}

struct ExportRun<'a> {
    format: RecordFormat,
    sink: Sink<'a>,
    current: ExportState,
    state_file: Option<PathBuf>,
    saved_at: Instant,
    progress: Progress,
}

impl ExportRun<'_> {
    fn write_page(&mut self, page: Page) -> Result<(), Failure> {
        for pair in &page.entries {
            let text = record::write(self.format, &pair.key, &pair.value, pair.expires_at_ms);
            self.sink.write(&text)?;
            self.current.bytes += text.len() as u64;
        }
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
        self.current.done = true;
        match &self.state_file {
            Some(path) => state::save(path, &self.current),
            None => Ok(()),
        }
    }

    /// Syncs the records, then saves the state that refers to them.
    fn save(&mut self) -> Result<(), Failure> {
        self.sink.sync()?;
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
    use super::*;

    #[test]
    fn a_new_export_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let (path, output) = (dir.path().join("a.ndjson"), Output::new(&Global::default()));
        Sink::create(&path, &output).unwrap().finish().unwrap();
        let mode = std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap());
        assert_eq!(mode & 0o077, 0);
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
    fn resume_truncates_to_the_saved_length() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("all.tsv");
        std::fs::write(&path, "a\t1\nb\t").unwrap();
        let mut file = open(&path, 4).unwrap();
        file.write_all(b"c\t3\n").unwrap();
        file.flush().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "a\t1\nc\t3\n");
        assert!(open(&path, 9).unwrap_err().what.contains("shorter"));
        drop(open(&path, 0).unwrap());
        assert_eq!(std::fs::read(&path).unwrap(), b"");
    }

    #[test]
    fn old_file_is_kept_until_the_export_completes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("all.tsv");
        fs::write(&path, "good").unwrap();
        for is_complete in [false, true] {
            let mut dest = Destination::new(&path);
            let mut file = open(&dest.write_path, 0).unwrap();
            dest.remove_on_drop = true;
            file.write_all(b"new").unwrap();
            file.flush().unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"good");
            if is_complete {
                dest.finish().unwrap();
            }
            drop(dest);
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "no temporary file remains");
        }
        assert_eq!(fs::read(&path).unwrap(), b"new");
        let device = Destination::new(Path::new("/dev/null"));
        assert_eq!(device.write_path, device.final_path);
    }

    #[test]
    fn completed_export_is_not_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, state_file) = (dir.path().join("all.tsv"), dir.path().join("state"));
        let export = Export {
            file: path.clone(),
            prefix: String::new(),
            format: None,
            resume: Some(state_file.clone()),
            addressing: crate::args::Addressing { keyspace: None, encoding: None },
        };
        let dest = Destination::new(&path);
        let load_state =
            || load_state(&export, &dest, RecordFormat::Tsv, "default", &Bytes::new()).unwrap();
        let fresh = load_state();
        let mut half = ExportState { bytes: 4, records: 1, ..fresh.clone() };
        state::save(&state_file, &half).unwrap();
        assert_eq!(load_state(), fresh, "the partial file is missing");
        fs::write(&dest.write_path, "a\t1\n").unwrap();
        assert_eq!(load_state(), half);
        half.done = true;
        state::save(&state_file, &half).unwrap();
        assert_eq!(load_state(), fresh);
    }
}

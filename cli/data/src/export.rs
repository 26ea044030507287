//! Implements `coracle export`: writes all keys with a prefix, at one version, to a file or pipe. A
//! file export is resumable, and replaces the old file only when complete. `export_file` writes
//! the records.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_cli_base::args::{Encoding, Export, Global};
use coracle_cli_base::context::{EnvVars, keyspace_name, resolve};
use coracle_cli_base::encoding::decode_argument;
use coracle_cli_base::export_file::{Sink, choose_format};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, Progress, bytes, count_of};
use coracle_cli_base::rings::{self, Abroad};
use coracle_cli_base::{encoding, state};
use coracle_client::{Error, ErrorKind, Page};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::import::PATIENCE;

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

/// Runs `coracle export`.
pub async fn run(export: Export, global: &Global, output: &Output) -> Result<(), Failure> {
    let format = choose_format(&export.file, export.format, output);
    let is_stdout = export.file == Path::new("-");
    if is_stdout && export.resume.is_some() {
        return Err(Failure::usage(
            "--resume requires a FILE: an export to a pipe cannot be resumed",
        ));
    }
    let prefix = decode_argument(&export.addressing, "--prefix", &export.prefix)?;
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
    if sink
        .resume(stored.bytes, stored.crc)
        .map_err(|error| Failure::io("write", sink.path, &error))?
    {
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
    use crate::import::record::Records;
    use coracle_cli_base::args::{Format, RecordFormat};
    use coracle_cli_base::export_file::Position;
    use coracle_cli_base::files::part_of;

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
    fn an_export_resumes_only_after_its_own_records() {
        let (dir, output) = (tempfile::tempdir().unwrap(), Output::capturing(Format::Table));
        let (path, state_file) = (dir.path().join("all.tsv"), dir.path().join("state"));
        let export = Export {
            accept_abroad: false,
            file: path.clone(),
            prefix: String::new(),
            format: None,
            resume: Some(state_file.clone()),
            addressing: coracle_cli_base::args::Addressing { keyspace: None, encoding: None },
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

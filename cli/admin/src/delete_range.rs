//! Implements `coracle delete-range`: confirmation, progress and resume state. The server performs
//! the steps across shards.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_cli_base::args::{DeleteRange, Encoding, Global};
use coracle_cli_base::context::{EnvVars, keyspace_name, resolve};
use coracle_cli_base::encoding::decode_argument;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, count, count_of};
use coracle_cli_base::{encoding, prompt, state};
use coracle_client::{Client, DeleteProgress, Error, Keyspace};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

/// Interval between state saves. Bounds the work that a resumed command repeats.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Saved progress of a range deletion.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteState {
    keyspace: String,
    /// See [`state::origin`].
    origin: String,
    /// Hex-encoded like the other bounds, because keys are arbitrary bytes.
    prefix: String,
    start: String,
    end: Option<String>,
    /// Hex-encoded. Empty at the start.
    resume_token: String,
    deleted: u64,
    /// Version of the last step. A string, like all versions in JSON.
    version: String,
    done: bool,
}

/// The result of a completed deletion.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    keyspace: String,
    deleted: u64,
    /// Whether the count may be too low: responses were lost, or an earlier run ended before saving
    /// its progress.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    may_be_more: bool,
    /// The part of `deleted` that earlier runs deleted.
    #[serde(skip)]
    deleted_earlier: u64,
    version: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DryRun {
    keyspace: String,
    would_delete: u64,
    version: String,
}

/// The key range to delete.
struct Range {
    keyspace: Keyspace,
    prefix: Bytes,
    start: Bytes,
    end: Option<Bytes>,
    /// Whether it may reach an end of the keyspace.
    may_be_open: bool,
}

/// Runs `coracle delete-range`.
pub async fn run(delete: DeleteRange, global: &Global, output: &Output) -> Result<(), Failure> {
    let bytes = |what, text: &str| decode_argument(&delete.addressing, what, text);
    let prefix = bytes("--prefix", delete.prefix.as_deref().unwrap_or_default())?;
    let start = bytes("--start", delete.start.as_deref().unwrap_or_default())?;
    let end = delete.end.as_deref().map(|end| bytes("--end", end)).transpose()?;
    // Without any range, the confirmation below shows what the caller means.
    let has_range = delete.prefix.is_some() || delete.start.is_some() || end.is_some();
    let may_be_open = delete.all || !has_range;
    if !may_be_open && prefix.is_empty() && (start.is_empty() || end.is_none()) {
        let what = "nothing was deleted: a range needs --prefix, or --start and --end, with values \
                    that are not empty";
        return Err(Failure::usage(what).next("to delete up to an end of the keyspace, add --all"));
    }
    let target = resolve(global, &EnvVars::read())?;
    let name = keyspace_name(&target, delete.addressing.keyspace.as_deref());
    let is_everything = prefix.is_empty() && start.is_empty() && end.is_none();
    if is_everything && !delete.yes && !delete.dry_run {
        let what = format!("this deletes every key of keyspace {name}");
        let next = "pass --yes, or specify a range with --prefix, or --start and --end";
        prompt::confirm_keyspace(&name, &what, next, output).await?;
    }
    let client = target.client(global).await?;
    let range = Range { keyspace: client.keyspace(name), prefix, start, end, may_be_open };
    if delete.dry_run {
        return range.count(output).await;
    }
    let summary = delete_keys(&client, &range, delete.atomic, delete.resume, output).await?;
    output.item("DeletedRange", &summary, || summary.text())
}

/// Deletes the keys with a prefix in steps, showing progress.
pub(crate) async fn delete_prefix(
    client: &Client,
    keyspace: &str,
    prefix: Bytes,
    state_file: Option<PathBuf>,
    output: &Output,
) -> Result<Summary, Failure> {
    let keyspace = client.keyspace(keyspace);
    let range = Range { keyspace, prefix, start: Bytes::new(), end: None, may_be_open: false };
    delete_keys(client, &range, false, state_file, output).await
}

async fn delete_keys(
    client: &Client,
    range: &Range,
    atomic: bool,
    state_file: Option<PathBuf>,
    output: &Output,
) -> Result<Summary, Failure> {
    let name = range.keyspace.name();
    let origin = match &state_file {
        Some(_) => state::origin(client, name).await?,
        None => String::new(),
    };
    let fresh = DeleteState::new(name, origin, &range.prefix, &range.start, range.end.as_ref());
    let initial = load_state(fresh, state_file.as_deref())?;
    let mut progress = output.progress();
    let (deleted_earlier, is_resumed) = (initial.deleted, !initial.resume_token.is_empty());
    let mut run = DeleteRun { deleted_earlier, progress: initial, state_file, saved_at: None };
    let mut steps = range.call(&run.progress, atomic)?.stream();
    loop {
        match steps.try_next().await {
            Ok(Some(step)) => run.record_step(step)?,
            Ok(None) => break,
            Err(error) => {
                run.save()?;
                return Err(run.failure(&error, atomic));
            }
        }
        let deleted = run.progress.deleted;
        progress.update(|| format!("{} deleted", count_of(deleted, "key")));
    }
    run.save()?;
    drop(progress);
    let DeleteState { keyspace, deleted, version, .. } = run.progress;
    let may_be_more = is_resumed || steps.may_be_more();
    Ok(Summary { keyspace, deleted, may_be_more, deleted_earlier, version })
}

impl Summary {
    /// Formats the summary.
    pub(crate) fn text(&self) -> String {
        let at_least = if self.may_be_more { "at least " } else { "" };
        let (keyspace, deleted) = (&self.keyspace, count_of(self.deleted, "key"));
        let mut text = format!("{at_least}{deleted} of keyspace {keyspace} deleted");
        if self.deleted_earlier > 0 {
            text.push_str(&format!(", {} of them by earlier runs", count(self.deleted_earlier)));
        }
        text
    }
}

impl Range {
    fn call(
        &self,
        initial: &DeleteState,
        atomic: bool,
    ) -> Result<coracle_client::range::DeleteRange, Failure> {
        let start = self.start.clone();
        let call = match &self.end {
            Some(end) => self.keyspace.delete_range(start..end.clone()),
            None => self.keyspace.delete_range(start..),
        };
        let call = if self.may_be_open { call.all() } else { call }.prefix(self.prefix.clone());
        if atomic {
            return Ok(call.atomic());
        }
        let token = encoding::decode(Encoding::Hex, &initial.resume_token);
        Ok(call.resume(token.map_err(Failure::failed)?))
    }

    /// Counts the keys with a scan at one version.
    async fn count(&self, output: &Output) -> Result<(), Failure> {
        let start = self.start.clone();
        let scan = match &self.end {
            Some(end) => self.keyspace.scan(start..end.clone()),
            None => self.keyspace.scan(start..),
        };
        let mut pages = scan.prefix(self.prefix.clone()).keys_only().pages();
        let (mut would_delete, mut version) = (0, String::new());
        let mut progress = output.progress();
        loop {
            let page = pages.try_next().await;
            let Some(page) = page.map_err(|error| Failure::call("count the keys", &error))? else {
                break;
            };
            would_delete += page.entries.len() as u64;
            version = page.version.to_string();
            progress.update(|| count_of(would_delete, "key"));
        }
        drop(progress);
        let keyspace = self.keyspace.name().to_owned();
        let text = format!("would delete {} of keyspace {keyspace}", count_of(would_delete, "key"));
        output.item("DeleteRangeDryRun", &DryRun { keyspace, would_delete, version }, || text)
    }
}

impl DeleteState {
    /// Creates the initial state.
    fn new(
        keyspace: &str,
        origin: String,
        prefix: &Bytes,
        start: &Bytes,
        end: Option<&Bytes>,
    ) -> DeleteState {
        let hex = |bytes: &Bytes| {
            String::from_utf8_lossy(&encoding::encode(Encoding::Hex, bytes)).into_owned()
        };
        DeleteState {
            keyspace: keyspace.to_owned(),
            origin,
            prefix: hex(prefix),
            start: hex(start),
            end: end.map(hex),
            ..DeleteState::default()
        }
    }
}

/// Loads the progress of an earlier run. A completed run is not resumed, because keys may have been
/// written since.
fn load_state(fresh: DeleteState, state_file: Option<&Path>) -> Result<DeleteState, Failure> {
    let Some(path) = state_file else {
        return Ok(fresh);
    };
    let Some(stored) = state::load::<DeleteState>(path)? else {
        return Ok(fresh);
    };
    let range = |of: &DeleteState| {
        (of.keyspace.clone(), of.prefix.clone(), of.start.clone(), of.end.clone())
    };
    if range(&stored) != range(&fresh) {
        let text = format!(
            "{} belongs to another delete-range, in keyspace {}",
            path.display(),
            stored.keyspace
        );
        return Err(Failure::usage(text).next("use a separate state file for each range"));
    }
    state::check_origin(path, &stored.origin, &fresh.origin)?;
    match stored.done {
        true => Ok(fresh),
        false => Ok(DeleteState { origin: fresh.origin, ..stored }),
    }
}

struct DeleteRun {
    /// Keys deleted by earlier runs.
    deleted_earlier: u64,
    progress: DeleteState,
    state_file: Option<PathBuf>,
    saved_at: Option<Instant>,
}

impl DeleteRun {
    fn record_step(&mut self, step: DeleteProgress) -> Result<(), Failure> {
        let token = encoding::encode(Encoding::Hex, &step.resume_token);
        self.progress.resume_token = String::from_utf8_lossy(&token).into_owned();
        self.progress.deleted = self.deleted_earlier + step.deleted;
        self.progress.version = step.version.to_string();
        self.progress.done = step.done;
        if self.saved_at.is_none_or(|saved_at| saved_at.elapsed() >= SAVE_INTERVAL) {
            self.save()?;
        }
        Ok(())
    }

    fn save(&mut self) -> Result<(), Failure> {
        self.saved_at = Some(Instant::now());
        match &self.state_file {
            Some(path) => state::save(path, &self.progress),
            None => Ok(()),
        }
    }

    fn failure(&self, error: &Error, atomic: bool) -> Failure {
        let failure = Failure::call("delete the range", error);
        match (error.limit(), &self.state_file) {
            (Some(limit), _) if atomic && limit.starts_with("DELETE_RANGE") => {
                failure.next("omit --atomic to delete the range in steps")
            }
            (_, Some(_)) => failure.next("rerun the command to resume"),
            (_, None) if self.progress.deleted > 0 => {
                let deleted = count_of(self.progress.deleted, "key");
                failure.next(format!("{deleted} deleted; rerun the command to delete the rest"))
            }
            (_, None) => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use coracle_cli_base::args::{Cli, Command};

    fn args(more: &[&str]) -> DeleteRange {
        let line = [&["coracle", "delete-range"], more].concat();
        match Cli::try_parse_from(line).unwrap().command {
            Command::DeleteRange(delete) => delete,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn state_must_match_and_completed_state_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let load = |prefix: &'static str, end: Option<&'static str>, origin: &str| {
            let (prefix, end) = (Bytes::from_static(prefix.as_bytes()), end.map(Bytes::from));
            let (origin, start) = (origin.to_owned(), Bytes::new());
            load_state(
                DeleteState::new("default", origin, &prefix, &start, end.as_ref()),
                Some(&path),
            )
        };
        let fresh = load("a", None, "c/1").unwrap();
        assert_eq!((fresh.deleted, fresh.resume_token.as_str()), (0, ""));
        let stored = DeleteState { deleted: 7, resume_token: "ff".to_owned(), ..fresh.clone() };
        state::save(&path, &stored).unwrap();
        assert_eq!(load("a", None, "c/1").unwrap(), stored);
        for other in [load("b", None, "c/1"), load("a", Some(""), ""), load("a", Some("z"), "")] {
            assert!(other.unwrap_err().what.contains("another delete-range"));
        }
        assert!(load("a", None, "c/2").unwrap_err().what.contains("another cluster"));
        state::save(&path, &DeleteState { done: true, ..stored }).unwrap();
        assert_eq!(load("a", None, "c/1").unwrap(), fresh);
    }

    #[test]
    fn a_count_that_may_be_too_low_says_so() {
        let summary = |may_be_more| {
            let (keyspace, version) = ("default".to_owned(), "7".to_owned());
            let deleted_earlier = if may_be_more { 2 } else { 0 };
            Summary { keyspace, deleted: 3, may_be_more, deleted_earlier, version }
        };
        assert_eq!(summary(false).text(), "3 keys of keyspace default deleted");
        let resumed = "at least 3 keys of keyspace default deleted, 2 of them by earlier runs";
        assert_eq!(summary(true).text(), resumed);
        let json = |may_be_more| serde_json::to_value(summary(may_be_more)).unwrap();
        assert_eq!(
            (json(true)["mayBeMore"].as_bool(), json(false).get("mayBeMore")),
            (Some(true), None)
        );
    }

    #[test]
    fn resume_conflicts_with_atomic_and_dry_run() {
        for more in [["--atomic", "--resume", "x"], ["--dry-run", "--resume", "x"]] {
            let line = [&["coracle", "delete-range"], &more[..]].concat();
            assert!(Cli::try_parse_from(line).is_err());
        }
        assert!(args(&["--atomic", "--dry-run", "--yes"]).atomic);
    }
}

//! Implements `coracle backup verify`: reads whole bases, names each bad object, and records a
//! success in the bucket.

use std::sync::{Mutex, PoisonError};

use coracle_backup::Error;
use coracle_backup::catalog::BaseName;
use coracle_backup::verify::{self, Report};
use serde::Serialize;

use crate::admin::progress::now_ms;
use crate::args::SourceArgs;
use crate::failure::{Exit, Failure};
use crate::output::{Output, bytes, count_of, plural};
use crate::quote::printable;

use super::list::NameView;
use super::source::{Location, failure, words};

#[derive(Serialize)]
struct VerificationView {
    url: String,
    intact: bool,
    /// Whether the bucket has a record of this success.
    recorded: bool,
    bases: Vec<Checked>,
}

/// The result for one base.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Checked {
    #[serde(flatten)]
    name: NameView,
    files: u64,
    records: u64,
    bytes: u64,
    #[serde(serialize_with = "as_messages")]
    problems: Vec<Error>,
    /// Number of further problems.
    problems_omitted: u64,
}

/// Runs `coracle backup verify`.
pub(super) async fn run(args: &SourceArgs, all: bool, output: &Output) -> Result<(), Failure> {
    let location = Location::open(&args.location).await?;
    let names = select(&location, args, all, output)?;
    let mut bases = Vec::new();
    for name in &names {
        let checked = check(&location, name, output).await;
        if !output.is_json() {
            output.line(&checked.text()).and_then(|()| output.flush()).or_else(ignore_closed)?;
        }
        bases.push(checked);
    }
    let url = location.bucket.url();
    let verdict = verdict(&bases, &words(url, &args.location.key_files));
    let recorded = match names.last() {
        Some(newest) if verdict.is_ok() => record(&location, newest, output).await,
        _ => false,
    };
    if output.is_json() {
        let view =
            VerificationView { url: url.to_string(), intact: verdict.is_ok(), recorded, bases };
        output.item("Verification", &view, String::new).or_else(ignore_closed)?;
    }
    verdict
}

/// Keeps a closed pipe, as after `| head`, from turning damage into exit code 0.
fn ignore_closed(failure: Failure) -> Result<(), Failure> {
    if failure == Failure::pipe_closed() { Ok(()) } else { Err(failure) }
}

/// Returns the complete bases to check, oldest first. There is at least one.
fn select(
    location: &Location,
    args: &SourceArgs,
    all: bool,
    output: &Output,
) -> Result<Vec<BaseName>, Failure> {
    let (complete, incomplete): (Vec<BaseName>, Vec<BaseName>) =
        location.bases.iter().cloned().partition(|name| name.complete);
    if !all || complete.is_empty() {
        return Ok(vec![location.choose(args, output)?]);
    }
    incomplete.iter().for_each(|name| output.note(&location.incomplete_warning(name)));
    Ok(complete)
}

async fn check(location: &Location, name: &BaseName, output: &Output) -> Checked {
    let view = NameView::of(name);
    let base = match location.base(name).await {
        Ok(base) => base,
        Err(error) => {
            return Checked::of(view, Report { problems: vec![error], ..Report::default() });
        }
    };
    let (progress, subject) = (Mutex::new(output.progress()), view.text());
    let on_progress = |done: u64, total: u64| {
        let percent = done.saturating_mul(100) / total.max(1);
        let mut progress = progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.update(|| format!("{subject}: {percent} % checked"));
    };
    let report = verify::verify(&base, on_progress).await;
    Checked::of(view, report)
}

/// Records a success. A failure is only a warning, because read-only credentials are enough to
/// verify.
async fn record(location: &Location, name: &BaseName, output: &Output) -> bool {
    let recorded = verify::record(&*location.bucket, name, now_ms()).await;
    if let Err(error) = &recorded {
        output.note(&printable(&format!(
            "warning: the cluster will not learn of this check, which is not recorded: {error}"
        )));
    }
    recorded.is_ok()
}

impl Checked {
    fn of(name: NameView, report: Report) -> Checked {
        let Report { files, records, bytes, problems, problems_omitted } = report;
        Checked { name, files, records, bytes, problems, problems_omitted }
    }

    fn text(&self) -> String {
        let name = self.name.text();
        if self.problems.is_empty() {
            let (files, records) = (count_of(self.files, "file"), count_of(self.records, "record"));
            return format!("{name} is intact: {files}, {records}, {}", bytes(self.bytes));
        }
        let state = if self.is_damaged() { "is damaged" } else { "could not be checked" };
        let line = |problem: &Error| format!("\n! {}", printable(&problem.to_string()));
        let mut lines: String = self.problems.iter().map(line).collect();
        if self.problems_omitted > 0 {
            lines.push_str(&format!("\n! and {}", count_of(self.problems_omitted, "more object")));
        }
        format!("{name} {state}:{lines}")
    }

    fn is_damaged(&self) -> bool {
        self.problems.iter().any(|it| matches!(it, Error::Missing { .. } | Error::Damaged { .. }))
    }
}

/// Fails unless all bases are intact. Damage takes precedence over a missing key or an outage.
/// `location` has the arguments that name the backup.
fn verdict(bases: &[Checked], location: &str) -> Result<(), Failure> {
    let damaged = bases.iter().filter(|base| base.is_damaged()).count();
    if damaged > 0 {
        let what = format!("{} damaged", plural(damaged, "base is", "bases are"));
        return Err(Failure::new(Exit::Unhealthy, what).next(format!(
            "make a new base with coracle backup now NAME; to find an intact one: coracle backup \
             verify {location} --all"
        )));
    }
    match bases.iter().flat_map(|base| &base.problems).next() {
        Some(problem) => Err(failure("verify the backup", problem)),
        None => Ok(()),
    }
}

fn as_messages<S: serde::Serializer>(problems: &[Error], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(problems.iter().map(Error::to_string))
}

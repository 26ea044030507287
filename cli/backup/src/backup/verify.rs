//! Implements `coracle backup verify`: reads whole bases and their deltas, names each bad object,
//! and records a success in the bucket.

use std::sync::{Mutex, PoisonError};

use coracle_backup::Error;
use coracle_backup::catalog::BaseName;
use coracle_backup::delta::{Series, Size};
use coracle_backup::location::Location;
use coracle_backup::verify::{self, Report};
use coracle_cli_base::args::SourceArgs;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, bytes, count_of, plural};
use coracle_cli_base::quote::printable;
use coracle_cli_base::source::{self, failure, words};
use coracle_cli_base::world::now_ms;
use serde::Serialize;

use super::list::NameView;
use super::spans::next_base;

#[derive(Serialize)]
struct VerificationView {
    url: String,
    intact: bool,
    /// Whether the bucket has a record of this success.
    recorded: bool,
    bases: Vec<Checked>,
}

/// The result for one base, and the deltas up to the next.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Checked {
    #[serde(flatten)]
    name: NameView,
    files: u64,
    records: u64,
    bytes: u64,
    deltas: u64,
    /// In the deltas.
    changes: u64,
    #[serde(serialize_with = "as_messages")]
    problems: Vec<Error>,
    /// Number of further problems.
    problems_omitted: u64,
}

/// Runs `coracle backup verify`.
pub(super) async fn run(args: &SourceArgs, all: bool, output: &Output) -> Result<(), Failure> {
    let location = source::locate(&args.location).await?;
    let names = select(&location, args, all, output)?;
    // --all is the way to find the intact bases, so it goes on.
    if let (false, [name]) = (all, &names[..]) {
        source::check_none_lost(&location, (name, name.version), args).await?;
    }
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
    let recorded = match names.iter().rfind(|name| !location.is_stale(name)) {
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
        return Ok(vec![source::choose(location, args, output)?]);
    }
    incomplete.iter().for_each(|name| output.note(&source::incomplete_warning(location, name)));
    Ok(complete)
}

async fn check(location: &Location, name: &BaseName, output: &Output) -> Checked {
    let view = NameView::of(name);
    let base = match location.base(name).await {
        Ok(base) => base,
        Err(error) => {
            let report = Report { problems: vec![error], ..Report::default() };
            return Checked::of(view, report, Size::default());
        }
    };
    let (progress, subject) = (Mutex::new(output.progress()), view.text());
    let on_progress = |part: &str, done: u64, total: u64| {
        let percent = done.saturating_mul(100) / total.max(1);
        let mut progress = progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.update(|| format!("{subject}: {percent} %{part} checked"));
    };
    let mut report = verify::verify(&base, |done, total| on_progress("", done, total)).await;
    let series = Series::new(location.bucket.clone(), &name.series, location.keys.clone());
    let on_delta = |done: u64, total: u64| on_progress(" of its deltas", done, total);
    let up_to = next_base(name, &location.bases);
    let size = series.verify(name.version, up_to, &mut report, on_delta).await;
    Checked::of(view, report, size)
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
    fn of(name: NameView, report: Report, size: Size) -> Checked {
        let Report { files, records, bytes, problems, problems_omitted } = report;
        let Size { deltas, changes, .. } = size;
        Checked { name, files, records, bytes, deltas, changes, problems, problems_omitted }
    }

    fn text(&self) -> String {
        let name = self.name.text();
        if self.problems.is_empty() {
            let (files, records) = (count_of(self.files, "file"), count_of(self.records, "record"));
            let text = format!("{name} is intact: {files}, {records}, {}", bytes(self.bytes));
            if self.deltas == 0 {
                return text;
            }
            let (deltas, changes) =
                (count_of(self.deltas, "delta"), count_of(self.changes, "change"));
            return format!("{text}; then {deltas}, {changes}");
        }
        let state = match (self.is_damaged(), self.deltas) {
            (true, 0) => "is damaged",
            (true, _) => "is damaged, or its deltas are",
            (false, _) => "could not be checked",
        };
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
             verify {location} --all; to restore from it and the deltas since: --base VERSION --at \
             latest"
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

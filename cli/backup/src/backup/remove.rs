//! Implements `coracle backup prune` and `coracle backup rm`, which delete bases and deltas.

use coracle_backup::catalog::BaseName;
use coracle_backup::delta::Series;
use coracle_backup::location::Location;
use coracle_backup::prune::{self, Retention};
use coracle_backup::{Error, Keys};
use coracle_cli_base::args::{PruneBackup, RemoveBackup};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, count_of};
use coracle_cli_base::prompt;
use coracle_cli_base::source::{self, failure, parse_url, words};
use coracle_cli_base::world::now_ms;
use serde::Serialize;

use super::list::NameView;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RemovedView {
    url: String,
    dry_run: bool,
    removed: Vec<NameView>,
    /// Number of complete bases that stay.
    kept: usize,
}

/// Runs `coracle backup prune`.
pub(super) async fn prune(args: &PruneBackup, output: &Output) -> Result<(), Failure> {
    let location = source::locate(&args.location).await?;
    let retention = Retention {
        keep_ms: u64::try_from(args.keep.as_millis()).unwrap_or(u64::MAX),
        keep_monthly: args.keep_monthly.unwrap_or(0),
    };
    let (bucket, keys) = (location.bucket.clone(), &location.keys);
    let removed = prune::prune(bucket, keys, retention, None, None, now_ms(), args.dry_run);
    let removed = removed.await.map_err(|error| failure("prune the backup", &error))?;
    print(&location, &removed, args.dry_run, output)
}

/// Runs `coracle backup rm`. It reads no object, so it needs no key.
pub(super) async fn remove(args: &RemoveBackup, output: &Output) -> Result<(), Failure> {
    let url = parse_url(&args.url)?;
    let location = source::list(&url, Keys::default(), source::OUTAGE_MAX).await?;
    let is_selected = |name: &&BaseName| args.all || Some(name.version) == args.base;
    let selected: Vec<BaseName> = location.bases.iter().filter(is_selected).cloned().collect();
    if selected.is_empty() {
        let what = format!("{url} has no base {}", args.base.unwrap_or_default());
        return Err(Failure::failed(what).next(format!("coracle backup ls {}", words(&url, &[]))));
    }
    if args.dry_run {
        return print(&location, &selected, true, output);
    }
    if !args.yes {
        confirm(&location, &selected, output).await?;
    }
    let mut progress = output.progress();
    progress.update(|| "deleting deltas".to_owned());
    // Before the bases, without which the command could not be repeated.
    let removed = remove_deltas(&location, &selected, args.all).await;
    removed.map_err(|error| failure("delete the deltas", &error))?;
    // Oldest first, so that an interruption leaves the most useful bases.
    for (done, name) in selected.iter().enumerate() {
        progress.update(|| format!("{done} of {} bases deleted", selected.len()));
        let removed = prune::remove_with_sign(&*location.bucket, name).await;
        removed
            .map_err(|error| failure(format!("delete {}", NameView::of(name).text()), &error))?;
    }
    drop(progress);
    print(&location, &selected, false, output)
}

/// Deletes the deltas of each series that loses its last base and had a complete one, or of `all`.
/// A series with only an incomplete base may be running.
async fn remove_deltas(location: &Location, selected: &[BaseName], all: bool) -> Result<(), Error> {
    for series in Series::all(&location.bucket, &location.keys).await? {
        let is_own = |name: &&BaseName| name.series == series.folder();
        let ends = selected.iter().filter(is_own).any(|name| name.complete)
            && location.bases.iter().filter(is_own).all(|name| selected.contains(name));
        if all || ends {
            series.remove_up_to(u64::MAX).await?;
        }
    }
    Ok(())
}

async fn confirm(
    location: &Location,
    selected: &[BaseName],
    output: &Output,
) -> Result<(), Failure> {
    let url = location.bucket.url();
    let name = url.name().unwrap_or_default();
    let bases = match selected {
        [one] => NameView::of(one).text(),
        all => count_of(all.len() as u64, "base"),
    };
    let left = count_of(kept(location, selected) as u64, "complete base");
    let what = format!("this deletes {bases} at {url}, and leaves {left} of backup {name}");
    let mismatch = "nothing was deleted: that is not the backup's name";
    prompt::confirm_name(name, &what, "pass --yes", mismatch, output).await
}

/// Counts the complete bases that are not among `removed`.
fn kept(location: &Location, removed: &[BaseName]) -> usize {
    let stays = |name: &&BaseName| removed.iter().all(|gone| gone.folder != name.folder);
    location.bases.iter().filter(|name| name.complete).filter(stays).count()
}

fn print(
    location: &Location,
    removed: &[BaseName],
    dry_run: bool,
    output: &Output,
) -> Result<(), Failure> {
    let view = RemovedView {
        url: location.bucket.url().to_string(),
        dry_run,
        removed: removed.iter().map(NameView::of).collect(),
        kept: kept(location, removed),
    };
    output.item("RemovedBases", &view, || {
        let verb = if dry_run { "would delete" } else { "deleted" };
        let lines = view.removed.iter().map(|name| format!("{verb} {}\n", name.text()));
        let removed = count_of(view.removed.len() as u64, "base");
        let kept = count_of(view.kept as u64, "complete base");
        format!("{}{verb} {removed}, leaving {kept}", lines.collect::<String>())
    })
}

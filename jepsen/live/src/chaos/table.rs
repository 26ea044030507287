//! Renders the table of downtime per fault from a campaign's journal.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::fault::KINDS;
use super::journal::{self, Contents, InjectionStatus, Opened, Round};
use crate::testbed::Quantiles;

/// Options of the command `table`.
#[derive(Clone, Debug, clap::Args)]
pub struct TableOptions {
    /// Directory of the run
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Write to this file instead of printing
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// Prints the table of the campaign in `dir`, or writes it to `out`.
pub fn table(dir: &Path, out: Option<&Path>) -> Result<bool, String> {
    let text = described(&journal::read(dir)?);
    match out {
        Some(out) => std::fs::write(out, text).map_err(|it| format!("{}: {it}", out.display()))?,
        None => print!("{text}"),
    }
    Ok(true)
}

/// Renders the table with the run's command, machine and findings.
fn described(contents: &Contents) -> String {
    let Opened { times, seed, machine, .. } = &contents.opened;
    let operations: u64 = contents.closed.iter().map(|closed| closed.operations).sum();
    let findings: usize = contents.closed.iter().map(|closed| closed.findings.len()).sum();
    format!(
        "`./x jepsen run --times {times} --seed {seed}` on {machine}.\n\n{}\n\
         {operations} operations were checked; {findings} findings.\n{}",
        summary(contents),
        stalled(contents)
    )
}

/// Renders the table, with one row per fault. Below it stand the lost writes, and the faults that
/// did not strike every time.
pub(super) fn summary(contents: &Contents) -> String {
    let mut text = "| name | fault | no reads, ms: p50 / max | no writes, ms: p50 / max |\n\
                    |---|---|--:|--:|\n"
        .to_owned();
    let (mut notes, mut all_lost) = (String::new(), 0);
    for kind in KINDS.iter().filter(|kind| contents.opened.faults.iter().any(|it| it == kind.name))
    {
        let of = |struck: InjectionStatus| {
            let rounds = contents.rounds.iter().filter(move |round| round.fault == kind.name);
            rounds.filter(move |round| round.struck == struck)
        };
        let mut remarks = String::new();
        for (struck, word) in [
            (InjectionStatus::Skipped, "skipped"),
            (InjectionStatus::Indeterminate, "indeterminate"),
        ] {
            let count = of(struck).count();
            if count > 0 {
                remarks.push_str(&format!(", {count} {word}"));
            }
        }
        let quantiles = |ms: fn(&Round) -> f64| {
            let all: Vec<Duration> =
                of(InjectionStatus::Installed).map(|round| millis(ms(round))).collect();
            let Quantiles { p50, max, .. } = Quantiles::of(&all);
            let [p50, max] = [p50, max].map(|it| it.as_millis());
            format!("{p50} / {max}")
        };
        let lost: u64 =
            contents.closed.iter().filter_map(|closed| closed.lost.get(kind.name)).sum();
        all_lost += lost;
        if lost > 0 {
            remarks.push_str(&format!(", {lost} acknowledged and lost"));
        }
        if !remarks.is_empty() {
            let struck = of(InjectionStatus::Installed).count();
            notes.push_str(&format!("- `{}`: {struck} times{remarks}\n", kind.name));
        }
        text.push_str(&format!(
            "| `{}` | {} | {} | {} |\n",
            kind.name,
            kind.about,
            quantiles(|round| round.reads_ms),
            quantiles(|round| round.writes_ms),
        ));
    }
    format!("{text}\nAcknowledged and lost: {all_lost}.\n{notes}")
}

/// Renders the paragraph on the guarantee for stalled disks.
fn stalled(contents: &Contents) -> String {
    let step_downs = contents.rounds.iter().filter_map(|round| round.led_on_ms).map(millis);
    let step_downs: Vec<Duration> = step_downs.collect();
    match step_downs.is_empty() {
        true => String::new(),
        false => format!(
            "\nA node with a stalled disk gives up its leaderships after: {}. It wins no \
             election until the disk recovers.\n",
            Quantiles::of(&step_downs)
        ),
    }
}

fn millis(ms: f64) -> Duration {
    Duration::from_secs_f64(ms / 1e3)
}

#[cfg(test)]
mod tests {
    use super::super::journal::tests::{opened, round};
    use super::*;
    use crate::chaos::journal::Closed;

    #[test]
    fn a_row_shows_counts_gaps_and_losses() {
        let mut rounds: Vec<Round> =
            [600.0, 800.0, 700.0].iter().map(|ms| round(0, "crash", *ms)).collect();
        rounds[2].struck = InjectionStatus::Indeterminate;
        rounds[0].led_on_ms = Some(1_200.0);
        let lost = [("crash".to_owned(), 3)].into();
        let closed = vec![Closed { lost, operations: 9, ..Closed::default() }];
        let page = described(&Contents { opened: opened(), rounds, closed });
        let row = "| 300 / 400 | 600 / 800 |\n";
        assert!(page.contains("\n| `crash` | ") && page.contains(row), "{page}");
        let note = "- `crash`: 2 times, 1 indeterminate, 3 acknowledged and lost\n";
        assert!(page.contains("Acknowledged and lost: 3.") && page.contains(note), "{page}");
        assert!(page.contains("max 1200.0 ms"), "{page}");
    }
}

//! Describes the moments that deltas make restorable, their gaps, and what has superseded a
//! series, for `coracle backup ls`.

use coracle_backup::Error;
use coracle_backup::catalog::BaseName;
use coracle_backup::delta::{Gap, Series, Span, Timeline};
use coracle_backup::location::Location;
use coracle_backup::successor::Successor;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::quote::printable;
use coracle_cli_base::source::failure;
use coracle_proto::utc::rfc3339;
use serde::Serialize;

/// Bits of a version below the millisecond.
const COUNTER_BITS: u32 = 16;

/// The series that have a base, oldest first.
pub(super) struct Timelines(Vec<Listed>);

/// One series.
struct Listed {
    folder: String,
    /// Empty without restorable deltas.
    timeline: Timeline,
    /// The line that says what has superseded it.
    ending: Option<String>,
}

/// JSON form of what the deltas add to one base.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DeltasView {
    /// The version that the chain from the base reaches.
    to: String,
    to_ms: u64,
    /// The gaps that begin after this base and before the next.
    gaps: Vec<GapView>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct GapView {
    from_ms: u64,
    /// Null while it lasts.
    to_ms: Option<u64>,
    /// Null for all keyspaces.
    keyspace: Option<String>,
}

impl Timelines {
    /// Lists the deltas of every series that has a base.
    pub(super) async fn read(location: &Location) -> Result<Timelines, Failure> {
        let mut folders: Vec<&str> = location.bases.iter().map(|it| it.series.as_str()).collect();
        folders.sort_unstable();
        folders.dedup();
        let usable: Vec<BaseName> = location.usable().cloned().collect();
        let mut timelines = Vec::new();
        for folder in folders {
            let series = Series::new(location.bucket.clone(), folder, location.keys.clone());
            let timeline = series.timeline(&usable).await;
            let mut timeline = timeline.map_err(|error| failure("list the deltas", &error))?;
            if location.markers.recovery(folder).is_some() {
                end_at_recovery(&mut timeline, location.markers.last_version(folder), &usable);
            }
            let last_base = usable.iter().rfind(|it| it.series == folder).map(|it| it.version);
            let end = timeline.spans.last().map(|span| span.to).max(last_base);
            let ending = location.markers.of(folder).map(|marker| ending_line(marker, end));
            timelines.push(Listed { folder: folder.to_owned(), timeline, ending });
        }
        Ok(Timelines(timelines))
    }

    /// Returns `None` unless deltas follow this one of `bases`.
    pub(super) fn view(&self, base: &BaseName, bases: &[BaseName]) -> Option<DeltasView> {
        let timeline = &self.0.iter().find(|it| it.folder == base.series)?.timeline;
        let covers = |span: &&Span| base.complete && (span.from..=span.to).contains(&base.version);
        let to = timeline.spans.iter().find(covers)?.to;
        let versions = base.version..next_base(base, bases);
        let gaps = timeline.gaps.iter().filter(|gap| versions.contains(&gap.from));
        let gaps = gaps.map(|gap| GapView {
            from_ms: gap.from >> COUNTER_BITS,
            to_ms: gap.to.map(|to| to >> COUNTER_BITS),
            keyspace: gap.keyspace.clone(),
        });
        Some(DeltasView { to: to.to_string(), to_ms: to >> COUNTER_BITS, gaps: gaps.collect() })
    }

    /// Returns one line for each span, gap and superseded series.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for Listed { timeline, ending, .. } in &self.0 {
            lines.extend(timeline.spans.iter().map(span_line));
            lines.extend(timeline.gaps.iter().map(gap_line));
            if !timeline.unlogged.is_empty() {
                lines.push(format!("bases only  {} (no change log)", timeline.unlogged.join(", ")));
            }
            lines.extend(ending.clone());
        }
        lines.iter().map(|line| printable(line)).collect()
    }

    /// Returns why gaps may be unknown.
    pub(super) fn warnings(&self) -> Vec<String> {
        let unread = self.0.iter().filter_map(|it| it.timeline.unread.as_ref());
        let warning = |error: &Error| match error {
            Error::NoKey { .. } => {
                "to see the gaps of single keyspaces, pass --key-file FILE".to_owned()
            }
            _ => printable(&format!("warning: single keyspaces may have other gaps: {error}")),
        };
        unread.map(warning).collect()
    }
}

/// Returns the version of the next complete base of the same series, or `u64::MAX`.
pub(super) fn next_base(base: &BaseName, bases: &[BaseName]) -> u64 {
    let own = bases.iter().filter(|it| it.complete && it.series == base.series);
    own.map(|it| it.version).filter(|version| *version > base.version).min().unwrap_or(u64::MAX)
}

/// Drops what lost nodes wrote after the version `last`, and adds the gap up to the next base.
fn end_at_recovery(timeline: &mut Timeline, last: u64, usable: &[BaseName]) {
    let Some(span) = timeline.spans.last_mut() else { return };
    span.to = span.to.min(last);
    let (from, to) = (span.to, usable.iter().map(|it| it.version).find(|it| *it > span.to));
    timeline.gaps.retain(|gap| gap.from < from);
    timeline.gaps.push(Gap { from, to, keyspace: None });
}

/// Formats a series' marker. `end` is the last moment of the series.
fn ending_line(marker: &Result<Successor, Error>, end: Option<u64>) -> String {
    match marker {
        Ok(Successor { recovery: Some(recovery), .. }) => {
            let line = format!("recovery    {}", time(recovery.lost_before));
            match end.filter(|end| *end > recovery.kept_upto) {
                Some(end) => format!("{line}; writes that it lost may be in --at {end}"),
                None => line,
            }
        }
        Ok(Successor { cluster_id, .. }) => format!("superseded  by cluster {cluster_id}"),
        Err(error) => format!("superseded  by a standby or a recovery: {error}"),
    }
}

fn span_line(span: &Span) -> String {
    // `--at` includes the whole millisecond, of which the last delta may cover only a part.
    let to = span.to.saturating_sub(1 << COUNTER_BITS).max(span.from);
    format!("restorable  {} to {}", time(span.from), time(to))
}

fn gap_line(gap: &Gap) -> String {
    let to = gap.to.map_or_else(|| "the next base".to_owned(), time);
    let scope = gap.keyspace.as_ref().map(|name| format!("keyspace {name}"));
    let scope = scope.unwrap_or_else(|| "all keyspaces".to_owned());
    format!("gap         {} to {to}, in {scope}", time(gap.from))
}

fn time(version: u64) -> String {
    rfc3339(version >> COUNTER_BITS)
}

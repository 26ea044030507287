//! Describes the moments that deltas make restorable, and their gaps, for `coracle backup ls`.

use coracle_backup::Error;
use coracle_backup::catalog::BaseName;
use coracle_backup::delta::{Gap, Series, Span, Timeline};
use coracle_proto::utc::rfc3339;
use serde::Serialize;

use crate::failure::Failure;
use crate::quote::printable;

use super::source::{Location, failure};

/// Bits of a version below the millisecond.
const COUNTER_BITS: u32 = 16;

/// The timelines of the series that have restorable deltas, by their folders, oldest first.
pub(super) struct Timelines(Vec<(String, Timeline)>);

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
        let mut timelines = Vec::new();
        for folder in folders {
            let series = Series::new(location.bucket.clone(), folder, location.keys.clone());
            let timeline = series.timeline(&location.bases).await;
            let timeline = timeline.map_err(|error| failure("list the deltas", &error))?;
            if !timeline.spans.is_empty() {
                timelines.push((folder.to_owned(), timeline));
            }
        }
        Ok(Timelines(timelines))
    }

    /// Returns `None` unless deltas follow this one of `bases`.
    pub(super) fn view(&self, base: &BaseName, bases: &[BaseName]) -> Option<DeltasView> {
        let (_, timeline) = self.0.iter().find(|(folder, _)| *folder == base.series)?;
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

    /// Returns one line for each span and gap.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (_, timeline) in &self.0 {
            lines.extend(timeline.spans.iter().map(span_line));
            lines.extend(timeline.gaps.iter().map(gap_line));
            if !timeline.unlogged.is_empty() {
                lines.push(format!("bases only  {} (no change log)", timeline.unlogged.join(", ")));
            }
        }
        lines.iter().map(|line| printable(line)).collect()
    }

    /// Returns why gaps may be unknown.
    pub(super) fn warnings(&self) -> Vec<String> {
        let unread = self.0.iter().filter_map(|(_, timeline)| timeline.unread.as_ref());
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

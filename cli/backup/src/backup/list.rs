//! Implements `coracle backup ls`, and formats the names of bases for all commands.

use coracle_backup::Error;
use coracle_backup::catalog::BaseName;
use coracle_backup::location::Location;
use coracle_backup::manifest::{Manifest, RingEntry};
use coracle_cli_base::args::LocationArgs;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, bytes, count, timestamp};
use coracle_cli_base::quote::printable;
use coracle_cli_base::source::{self, failure};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::spans::{DeltasView, Timelines};

/// Manifests read at a time. Hides a bucket's latency, and keeps few of them in memory.
const READS_AT_A_TIME: usize = 8;

/// JSON form of a base's name.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NameView {
    /// A string, like all versions in JSON.
    pub(super) version: String,
    pub(super) time_ms: u64,
    pub(super) cluster_id: String,
    /// Relative to the backup's URL.
    pub(super) folder: String,
}

impl NameView {
    pub(super) fn of(name: &BaseName) -> NameView {
        NameView {
            version: name.version.to_string(),
            time_ms: name.time_ms(),
            cluster_id: name.cluster_id.clone(),
            folder: name.folder.clone(),
        }
    }

    /// Formats the base for a message: `base 117883645132800000 of 2026-12-24T14:03:10Z`.
    pub(super) fn text(&self) -> String {
        format!("base {} of {}", self.version, timestamp(self.time_ms))
    }
}

/// The size of a base.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Totals {
    pub(super) records: u64,
    /// Of keys and values.
    pub(super) bytes: u64,
    /// In the bucket.
    pub(super) stored_bytes: u64,
}

impl Totals {
    pub(super) fn of(manifest: &Manifest) -> Totals {
        let (records, bytes) = (manifest.records(), manifest.bytes());
        Totals { records, bytes, stored_bytes: manifest.stored_bytes() }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BaseView {
    #[serde(flatten)]
    name: NameView,
    /// One of complete, incomplete, unreadable. It describes only the manifest.
    pub(super) state: &'static str,
    /// Whether nodes wrote it that a standby or a recovery had replaced by then.
    pub(super) stale: bool,
    /// Absent unless the manifest was read.
    #[serde(flatten)]
    pub(super) totals: Option<Totals>,
    /// Absent unless the manifest was read, and the cluster had several.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<RingEntry>,
    key_id: Option<String>,
    /// Why the manifest is unreadable.
    error: Option<String>,
    /// Absent unless deltas follow it.
    #[serde(skip_serializing_if = "Option::is_none")]
    deltas: Option<DeltasView>,
}

impl BaseView {
    fn total(&self, cell: impl FnOnce(&Totals) -> String) -> String {
        self.totals.as_ref().map_or_else(|| "-".to_owned(), cell)
    }
}

const COLUMNS: &[Column<BaseView>] = &[
    Column::text("TIME", |base| timestamp(base.name.time_ms)),
    Column::text("VERSION", |base| base.name.version.clone()),
    Column::text("STATE", |base| match base.stale && base.state == "complete" {
        true => "stale".to_owned(),
        false => base.state.to_owned(),
    }),
    Column::text("RING", |it: &BaseView| it.ring.clone().unwrap_or_default().name).optional(),
    Column::number("RECORDS", |base| base.total(|totals| count(totals.records))),
    Column::number("STORED", |base| base.total(|totals| bytes(totals.stored_bytes))),
    Column::text("KEY", |base| base.key_id.clone().unwrap_or_else(|| "-".to_owned())),
    Column::text("CLUSTER", |base: &BaseView| base.name.cluster_id.clone()).wide(),
    Column::text("FOLDER", |base: &BaseView| base.name.folder.clone()).wide(),
];

/// Runs `coracle backup ls`.
pub(super) async fn run(args: &LocationArgs, output: &Output) -> Result<(), Failure> {
    let location = source::locate(args).await?;
    let (mut views, timelines) = (views(&location).await?, Timelines::read(&location).await?);
    for (view, name) in views.iter_mut().zip(&location.bases) {
        view.deltas = timelines.view(name, &location.bases);
    }
    output.list("BaseList", COLUMNS, &views)?;
    let lines = timelines.lines();
    if !output.is_json() && !lines.is_empty() {
        output.line(&format!("\n{}", lines.join("\n")))?;
    }
    output.flush()?;
    timelines.warnings().iter().for_each(|warning| output.note(warning));
    for error in views.iter().filter_map(|view| view.error.as_deref()) {
        output.note(&format!("warning: {}", printable(error)));
    }
    if views.iter().any(|view| view.key_id.is_some() && view.totals.is_none()) {
        output.note("to see the sizes of encrypted bases, pass --key-file FILE");
    }
    Ok(())
}

/// Describes all bases, oldest first.
pub(super) async fn views(location: &Location) -> Result<Vec<BaseView>, Failure> {
    let views = stream::iter(&location.bases).map(|name| view(location, name));
    views.buffered(READS_AT_A_TIME).try_collect().await
}

async fn view(location: &Location, name: &BaseName) -> Result<BaseView, Failure> {
    let state = if name.complete { "complete" } else { "incomplete" };
    let view = BaseView {
        name: NameView::of(name),
        state,
        stale: location.is_stale(name),
        totals: None,
        ring: None,
        key_id: None,
        error: None,
        deltas: None,
    };
    if !name.complete {
        return Ok(view);
    }
    Ok(match location.base(name).await {
        Ok(base) => BaseView {
            totals: Some(Totals::of(base.manifest())),
            ring: base.manifest().ring.clone(),
            key_id: base.key_id(),
            ..view
        },
        Err(Error::NoKey { key_id, .. }) => BaseView { key_id: Some(key_id), ..view },
        Err(error @ Error::Unavailable { .. }) => return Err(failure("list the backup", &error)),
        Err(error) => BaseView { state: "unreadable", error: Some(error.to_string()), ..view },
    })
}

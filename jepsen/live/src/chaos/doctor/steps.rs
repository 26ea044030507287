//! Defines the steps of a case, and runs them on their own cluster under a light load.

use coracle_jepsen_check::ring;
use std::path::Path;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::drill::{Drill, Expected};
use super::inputs::Inputs;
use super::testbed::{self, Layout};
use crate::case::{Case, Outcome, Report};
use crate::testbed::load::WriteLoad;

/// Pause of each shard's one writer.
const LOAD_PAUSE: Duration = Duration::from_millis(100);

/// Prepares a fault, calls [`Drill::begin`], injects the fault, calls [`Drill::observe`], and
/// applies the remedy.
pub(super) type Run = for<'a> fn(&'a mut Drill) -> LocalBoxFuture<'a, Result<(), String>>;

/// One fault with its diagnosis and remedy.
pub(super) struct Steps {
    layout: Layout,
    pub(super) expected: Expected,
    run: Run,
}

/// Creates a case of `doctor`.
pub(super) const fn case(
    name: &'static str,
    about: &'static str,
    layout: Layout,
    expected: Expected,
    run: Run,
) -> Case<Steps> {
    Case::new(name, about, Steps { layout, expected, run })
}

impl Steps {
    /// Runs the case in `dir`. Fails if it does not get as far as its own steps.
    pub(super) async fn perform(&self, dir: &Path, inputs: &Inputs) -> Result<Report, String> {
        if self.layout.is_old && inputs.from.is_none() {
            let notes = vec!["needs the release before: pass --from FILE".to_owned()];
            return Ok(Report { outcome: Outcome::Skipped, notes, ..Report::default() });
        }
        let testbed = testbed::start(&inputs.program, dir, self.layout).await?;
        let _load = WriteLoad::start(testbed.cluster.client(), 1, LOAD_PAUSE).await?;
        let mut drill = Drill::open(testbed, self.expected, inputs).await?;
        let mut result = (self.run)(&mut drill).await;
        if result.is_ok() && !drill.is_mended {
            result = drill.check_mended().await;
        }
        if result.is_ok() {
            result = ring::scope(drill.last_ring, drill.testbed.run_epilogue()).await;
        }
        drill.report.check(result);
        drill.report.fail_with(drill.testbed.cluster.unexpected_exit());
        drill.report.figure("runbook commands", drill.commands);
        Ok(drill.report)
    }
}

//! Defines a case, and runs it on its own cluster under a light load.

use std::path::Path;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::drill::{Drill, Expected};
use super::inputs::Inputs;
use super::report::{Outcome, Report};
use super::testbed::{self, Layout};
use crate::testbed::load::WriteLoad;

/// Pause of each shard's one writer.
const LOAD_PAUSE: Duration = Duration::from_millis(100);

/// Prepares a fault, calls [`Drill::begin`], injects the fault, calls [`Drill::observe`], and
/// applies the remedy.
pub(super) type Steps = for<'a> fn(&'a mut Drill) -> LocalBoxFuture<'a, Result<(), String>>;

/// One fault with its diagnosis and remedy.
pub(super) struct Case {
    /// Name on the command line.
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) layout: Layout,
    pub(super) expected: Expected,
    pub(super) needs: Needs,
    pub(super) steps: Steps,
}

/// What a case needs besides its cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Needs {
    Nothing,
    /// So much CPU that it would disturb other cases.
    WholeMachine,
    /// The binary of the release before.
    OldRelease,
}

impl Case {
    /// Runs the case in `dir`. Fails if it does not get as far as its own steps.
    pub(super) async fn perform(&self, dir: &Path, inputs: &Inputs) -> Result<Report, String> {
        if self.needs == Needs::OldRelease && inputs.from.is_none() {
            let why = "needs the release before: pass --from FILE".to_owned();
            return Ok(Report::without_result(self.name, Outcome::Skipped, why));
        }
        let testbed = testbed::start(&inputs.program, dir, self.layout).await?;
        let _load = WriteLoad::start(testbed.cluster.client(), 1, LOAD_PAUSE).await?;
        let mut drill = Drill::open(self.name, testbed, self.expected, inputs).await?;
        let mut result = (self.steps)(&mut drill).await;
        if result.is_ok() && drill.report.mended_s.is_none() {
            result = drill.check_mended().await;
        }
        drill.report.check(result);
        drill.report.check(drill.testbed.cluster.unexpected_exit().map_or(Ok(()), Err));
        Ok(drill.report)
    }
}

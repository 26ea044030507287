//! Measures how much other work delays an open loop of gets and puts, for `tenants` and `backup`.

use std::fmt::Write as _;
use std::time::Instant;

use crate::binding::System;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::load::{self, LoadOptions};
use crate::report::{self, Row};
use crate::results::{Quantile, Results};
use crate::rounds;
use crate::workload::{Mix, OpKind};

/// Aim: the highest ratio of the p99 beside the other work to that without.
pub(crate) const RATIO_MAX: f64 = 1.2;

/// The operations of the open loop.
pub(crate) const KINDS: [OpKind; 2] = [OpKind::Get, OpKind::Put];
const READS_PERCENT: u32 = 75;

/// Returns the cell with the latencies of one operation type in a case.
pub(crate) fn cell(case: &str, kind: OpKind) -> String {
    format!("{case}/{}", kind.name())
}

/// Measures one turn of a case. Returns the start of a progress line, and the servers' cores.
pub(crate) async fn measure(
    cluster: &Cluster,
    system: &System,
    opts: LoadOptions,
    case: &str,
    results: &mut Results,
) -> Result<(String, f64), Failure> {
    let workload = rounds::workload(Mix::reads(READS_PERCENT))?;
    let (began, before) = (Instant::now(), cluster.cpu_time());
    let tallies = load::run(system, &workload, opts).await?;
    let cores = cluster.cpu_time().saturating_sub(before).div_duration_f64(began.elapsed());
    let mut line = format!("{case}: p99");
    for kind in KINDS {
        let row = Row::new(kind.name(), &tallies.of(kind), opts.window);
        let _ = write!(line, " of {} {},", kind.name(), report::duration(row.latencies[1]));
        if !row.errors.is_empty() {
            let _ = write!(line, " failed: {:?},", row.errors);
        }
        results.record(&cell(case, kind), row);
    }
    Ok((line, cores))
}

/// Returns whether a case met the aim against the case `alone`, without a failed operation; `None`
/// if it was not measured.
pub(crate) fn is_met(results: &Results, case: &str, alone: &str, kind: OpKind) -> Option<bool> {
    let ratio = results.latency_ratio(&cell(case, kind), &cell(alone, kind), Quantile::P99)?;
    Some(ratio <= RATIO_MAX && results.failed(&cell(case, kind)) == 0)
}

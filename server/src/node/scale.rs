//! Connects a node to the scaling of its cluster: its slot, its processor use, the problems that
//! delay a shrink, and the warning about a stall.

use std::sync::Arc;

use coracle_proto::v1;
use coracle_server_base::config::cpu_totals;
use coracle_server_control::{ControlPlane, Controller, SlotReport};
use coracle_server_diagnosis::Problem;

use super::context::NodeContext;

/// Adds the node's processor use to its reports, and its slot if it has one.
pub(super) fn report_use(ctx: &NodeContext, control: &ControlPlane) {
    let vitals = ctx.vitals.clone();
    control.report_vitals(Box::new(move || vitals.report()));
    let (fs, lateness) = (ctx.parts.fs.clone(), ctx.lateness.clone());
    control.report_usage(Box::new(move || cpu_totals(&*fs, lateness.total())));
    let node = ctx.parts.config.node.clone();
    let Some(slot) = node.slot else { return };
    let (vitals, fs) = (ctx.vitals.clone(), ctx.parts.fs.clone());
    let cpu_permille = Arc::new(move || {
        let used = vitals.report().cpu_millicores.saturating_mul(1_000);
        u32::try_from(used.checked_div(node.available_millicores(&*fs))?).ok()
    });
    control.report_slot(SlotReport { slot, cpu_permille });
}

/// Tells the controller whether the latest diagnosis speaks against fewer nodes.
pub(super) fn note_problems(ctx: &NodeContext, mut found: impl Iterator<Item = Problem>) {
    if let Some(controller) = ctx.member().and_then(|member| member.control.controller()) {
        let problem = found.find(|problem| delays_shrink(*problem));
        controller.note_problem(problem.map(Problem::name));
    }
}

/// Exempts what a shrink causes itself, and what may last for ever in a cluster that works.
fn delays_shrink(problem: Problem) -> bool {
    use Problem::{Insecure, NodeUnused};
    problem.finding_severity() != v1::Severity::Info
        && !matches!(problem, NodeUnused | Insecure)
        && !problem.is_backlog()
}

/// Returns a warning for each region whose size is stalled.
pub(super) fn warnings(controller: &Controller) -> Vec<v1::NodeProblem> {
    let stalled = controller.scales().into_iter().filter(|scale| scale.stalled);
    let warning = |v1::Scale { region, limit, .. }| v1::NodeProblem {
        name: Problem::ScaleStalled.name().to_owned(),
        detail: if region.is_empty() { limit } else { format!("in {region}, {limit}") },
        next: "coracle scale status".to_owned(),
        ..Default::default()
    };
    stalled.map(warning).collect()
}

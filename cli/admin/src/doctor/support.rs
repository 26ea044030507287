//! Implements `coracle support`, which collects a cluster's state for a bug report.
//!
//! The report has no key, value or secret. It therefore leaves out the access policy, erasures and
//! the audit log, which name key prefixes, and the nodes' hot keys and slow requests.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_cli_base::args::Global;
use coracle_cli_base::context::{EnvVars, TIMEOUT_DEFAULT, resolve};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::operation_view::{job_view, view};
use coracle_cli_base::output::{Output, plural, timestamp};
use coracle_cli_base::survey::{STATUS_TIMEOUT, within};
use coracle_cli_base::world::now_ms;
use coracle_client::Client;
use coracle_client::admin::{Job, JobKind, NodeSupport, Operations};
use coracle_proto::v1;
use coracle_server_security::audit::LOG_TARGET;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use super::findings::DiagnosisView;
use super::redact::redact;
use super::survey::Survey;
use super::wire_json;

/// Nodes that send their part concurrently. Each part has a few MiB.
const NODES_AT_A_TIME: usize = 8;

/// Prints the report as JSON. What cannot be read is listed under `missing`.
pub async fn run(global: &Global, output: &Output) -> Result<(), Failure> {
    let target = resolve(global, &EnvVars::read())?;
    let client = target.client_lazy(global)?;
    let survey = Survey::take(&client, &target.endpoints, global).await;
    let admin = client.admin();
    let (diagnosis, operations, nodes) = tokio::join!(
        survey.diagnosis(&client, global),
        within(global.timeout.unwrap_or(STATUS_TIMEOUT), admin.operations_and_jobs()),
        node_parts(&client, &survey, global.timeout.unwrap_or(TIMEOUT_DEFAULT)),
    );
    let (nodes, lacking): (Vec<Value>, Vec<Option<Value>>) = nodes.into_iter().unzip();
    let unreached =
        survey.misses.iter().map(|(at, miss)| gap("status", Some(at.as_str()), &miss.text()));
    let mut missing: Vec<Value> = unreached.chain(lacking.into_iter().flatten()).collect();
    missing.extend(diagnosis.is_none().then(|| gap("diagnosis", None, "no node answered")));
    missing.extend(survey.map.is_none().then(|| gap("shardMap", None, "no node sent one")));
    missing.extend(operations.as_ref().err().map(|miss| gap("operations", None, &miss.text())));
    // The user's flags name local files, which the report's reader does not need.
    let diagnosis = diagnosis.map(|it| DiagnosisView::of(&it, &Global::default()));
    let (gaps, answered) = (missing.len(), nodes.len());
    let mut report = json!({
        "createdAt": timestamp(now_ms()),
        "cliVersion": env!("CARGO_PKG_VERSION"),
        "missing": missing,
        "diagnosis": diagnosis,
        "shardMap": survey.map.as_ref().map(wire_json::map),
        "operations": operations.ok().map(|(list, jobs)| operations_part(&list, jobs)),
        "nodes": nodes,
    });
    redact(&mut report);
    output.document("SupportReport", &report)?;
    output.flush()?;
    output.note(&summary(answered, gaps));
    Ok(())
}

fn summary(nodes: usize, gaps: usize) -> String {
    let gaps = match gaps {
        0 => String::new(),
        gaps => format!(" and lacks {} (see \"missing\")", plural(gaps, "part", "parts")),
    };
    format!(
        "the report covers {}{gaps}. It names addresses, paths, keyspaces and principals, but no \
         key, value or secret",
        plural(nodes, "node", "nodes")
    )
}

/// Describes a part that the report lacks.
fn gap(part: &str, address: Option<&str>, why: &str) -> Value {
    json!({"part": part, "address": address, "why": why})
}

/// Returns the part of each node that answered, and what it lacks.
async fn node_parts(
    client: &Client,
    survey: &Survey,
    timeout: Duration,
) -> Vec<(Value, Option<Value>)> {
    let mut seen = BTreeSet::new();
    let distinct = survey.reports.iter().filter(|(_, report)| {
        seen.insert(report.status.node.as_ref().map(|node| (node.id, node.address.clone())))
    });
    let parts = distinct.map(|(at, report)| node_part(client, at, &report.status, timeout));
    stream::iter(parts).buffered(NODES_AT_A_TIME).collect().await
}

async fn node_part(
    client: &Client,
    address: &str,
    status: &v1::NodeStatusResponse,
    timeout: Duration,
) -> (Value, Option<Value>) {
    let admin = client.admin().diagnosis();
    let support = within(timeout, admin.node_support(address)).await;
    let lack = support.as_ref().err().map(|miss| gap("support", Some(address), &miss.text()));
    let recorded = status.node.as_ref().map(|node| &node.version);
    let part = json!({
        "address": address,
        "version": status.vitals.as_ref().map(|vitals| &vitals.version).or(recorded),
        "status": wire_json::status(status),
        "support": support.ok().map(support_part),
    });
    (part, lack)
}

fn support_part(mut support: NodeSupport) -> Value {
    support.log.retain(|line| !line.contains(LOG_TARGET));
    json!({"settings": support.settings, "metrics": support.metrics, "log": support.log})
}

fn operations_part(list: &Operations, mut jobs: Vec<Job>) -> Value {
    // A restore's message comes from the client that runs it, and may quote a key.
    jobs.iter_mut().filter(|job| job.kind != JobKind::Backup).for_each(|job| job.message.clear());
    let now = now_ms();
    let operations = list.operations.iter().map(|operation| view(operation, now));
    let items: Vec<_> = operations.chain(jobs.iter().map(|job| job_view(job, now))).collect();
    let balancing = &list.balancing;
    json!({
        "items": items,
        "balancing": {
            "state": balancing.state.to_string(),
            "reasons": balancing.reasons,
            "automatic": balancing.automatic,
            "movesAtATime": balancing.moves_at_a_time,
            "downAfterMs": balancing.down_after.as_millis() as u64,
            "diskFillMax": balancing.disk_fill_max,
            "threshold": balancing.threshold,
            "splitBytes": balancing.split_bytes,
            "splitLoad": balancing.split_load,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_records_stay_out() {
        let mut support = NodeSupport::default();
        support.log.extend([format!("INFO {LOG_TARGET}: erased user/42/"), "INFO ready".into()]);
        assert_eq!(support_part(support)["log"], json!(["INFO ready"]));
    }
}

//! Runs transactions of the append workload through a driver in Python, Node.js or Go.
//!
//! The driver reads one transaction from each line: a list of `[keyspace, key, suffix]`. It gets
//! each key, and appends the suffix unless that is empty. It answers with the `values` that its last
//! run has read, and with the error's `outcome` if the transaction failed.

use std::process::Stdio;

use coracle_jepsen_check::checker::cycles::Step;
use coracle_jepsen_check::history::calls::{CallEnd, Calls};
use coracle_jepsen_check::workload::Actor;
use coracle_jepsen_check::workload::append::Access;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::testbed::driver::Mode;

/// The drivers, with client numbers above those of the workload's own clients.
pub(super) const LANGUAGES: [(u32, Mode); 4] =
    [(101, Mode::PythonAsyncio), (102, Mode::PythonThreads), (103, Mode::Node), (104, Mode::Go)];

#[derive(Deserialize)]
struct Answer {
    values: Vec<String>,
    outcome: Option<String>,
}

/// Runs one transaction after another until the actor's stop signal.
pub(super) async fn drive(
    mode: Mode,
    seeds: String,
    mut actor: Actor,
    calls: Calls<Vec<Step>>,
) -> Result<(), String> {
    let failed = |why: String| format!("the driver {} failed: {why}", mode.name());
    let mut command = mode.script("append");
    command.arg(seeds).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let mut input = child.stdin.take().expect("the input is piped");
    let mut output = BufReader::new(child.stdout.take().expect("the output is piped")).lines();
    let mut sequence = 0;
    while actor.proceed().await {
        let began = calls.now_us();
        let plan = Access::draw(&mut actor, began, &mut sequence);
        let line = encode(&plan);
        input.write_all(line.as_bytes()).await.map_err(|error| failed(error.to_string()))?;
        let line = output.next_line().await.map_err(|error| failed(error.to_string()))?;
        let line = line.ok_or_else(|| failed("it exited; `client/develop` builds it".into()))?;
        let answer: Answer =
            serde_json::from_str(&line).map_err(|error| failed(format!("{line}: {error}")))?;
        let end = match answer.outcome.as_deref() {
            None => CallEnd::Ok,
            Some("unknown") => CallEnd::Unknown,
            Some(_) => CallEnd::Fail,
        };
        let mut steps = Vec::new();
        for (access, value) in plan.iter().zip(&answer.values) {
            steps.extend(access.steps(value.as_bytes()));
        }
        calls.push(actor.number, began, end, steps);
    }
    Ok(())
}

fn encode(plan: &[Access]) -> String {
    let encode = |access: &Access| {
        let ((keyspace, key), suffix) = (access.place(), access.element.map(|it| format!("{it},")));
        json!([keyspace, key, suffix.unwrap_or_default()])
    };
    format!("{}\n", plan.iter().map(encode).collect::<Value>())
}

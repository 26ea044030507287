//! Implements `coracle node log`, which changes a node's log level for a limited time.

use coracle_cli_base::args::NodeLog;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, exact_duration};
use coracle_cli_base::quote::printable;
use coracle_client::Client;
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LogLevelView<'a> {
    node: u64,
    level: &'a str,
    for_ms: u64,
    /// The filter that applies afterwards.
    configured: &'a str,
}

/// Changes the level. Needs no quorum.
pub(super) async fn run(client: &Client, args: NodeLog, output: &Output) -> Result<(), Failure> {
    let NodeLog { node, level, lasts } = args;
    let admin = client.admin();
    let map = admin.map().await.map_err(|error| Failure::call("read the shard map", &error))?;
    // Another node may have the address of one that has left.
    let Some(member) = map.node(node).filter(|member| !member.state.has_left()) else {
        return Err(
            Failure::usage(format!("n{node} is not in the cluster")).next("coracle node ls")
        );
    };
    let changed = admin.diagnosis().set_log_level(&member.address, &level, lasts).await;
    let configured = changed
        .map_err(|error| Failure::change(format!("set the log level of n{node}"), &error))?;
    let for_ms = lasts.as_millis() as u64;
    let view = LogLevelView { node: node.0, level: &level, for_ms, configured: &configured };
    output.item("NodeLogLevel", &view, || {
        let (time, configured) = (exact_duration(for_ms), printable(&configured));
        format!("n{node} logs at level {level} for {time}, then returns to {configured}")
    })
}

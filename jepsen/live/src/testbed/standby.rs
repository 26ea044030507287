//! Makes a standby with the commands that an operator uses.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::until;
use crate::cluster::operator::{Operator, Running};

/// Deadline for the backup to have a base; many elections on a busy machine.
const BASE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a new standby follows: a few deltas.
const FOLLOW_TIME: Duration = Duration::from_secs(5);

/// Makes a standby of the operator's empty nodes, and lets it follow for a while. Returns its id
/// and its follower.
pub(crate) async fn begin_standby(
    operator: &Operator,
    url: &str,
    nodes: usize,
    shards: u32,
) -> Result<(String, Running), String> {
    let has_base = async || operator.run(&format!("backup show {url}")).await;
    until("the backup has a base", BASE_TIMEOUT, has_base).await?;
    let init = format!("init --nodes {nodes} --shards {shards} --standby-of {url}");
    let made = operator.attempt(&format!("{init} --timeout 60s -o json")).await?;
    let printed = serde_json::from_str::<Value>(&made.stdout).unwrap_or_default();
    let id = printed["clusterId"].as_str().ok_or_else(|| made.to_string())?;
    let follower = operator.spawn(&format!("standby follow {url}"))?;
    sleep(FOLLOW_TIME).await;
    Ok((id.to_owned(), follower))
}

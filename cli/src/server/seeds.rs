//! Warns if `--join` lists client addresses instead of peer addresses, which would otherwise fail
//! silently.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use coracle_client::{Client, ErrorKind};
use coracle_server::RunningNode;

/// Delay before each check. Nodes that were started together are up by the first one.
const INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for probing an address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Warns once about wrong addresses, and never returns. Stops checking when `identity` exists,
/// which means that the node has joined a cluster.
pub(super) async fn watch(node: &RunningNode, join: &BTreeSet<String>, identity: &Path) {
    tokio::time::sleep(INTERVAL).await;
    while !join.is_empty() && !identity.exists() {
        let mut mistakes = Vec::new();
        for address in join {
            // A secured peer port would log the check's plain text as this node's mistake.
            if !node.is_peer_address(address, PROBE_TIMEOUT).await {
                mistakes.extend(check_address(address).await);
            }
        }
        if !mistakes.is_empty() && !identity.exists() {
            mistakes.iter().for_each(|text| tracing::warn!("{text}"));
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
    std::future::pending().await
}

/// Returns a warning if `address` serves the client API.
async fn check_address(address: &str) -> Option<String> {
    let client = Client::builder().seeds([address]).connect_lazy().ok()?;
    let admin = client.admin();
    let status = tokio::time::timeout(PROBE_TIMEOUT, admin.node_status(address)).await;
    let peer_address = match status.ok()? {
        Ok(status) => status.node.peer_address,
        // Only a client port answers plain text with these.
        Err(error)
            if matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::NotAllowed) =>
        {
            return Some(format!(
                "--join lists {address}, which is a node's client address: restart this node with \
                 that node's --peer-listen address in --join"
            ));
        }
        Err(_) => return None,
    };
    Some(format!(
        "--join lists {address}, which is a node's client address; its peer address is \
         {peer_address}: restart this node with --join {peer_address}"
    ))
}

//! Formats an operation's progress and estimates its remaining time.

use std::time::Duration;

use coracle_client::admin::{ClusterOperation, OperationState};

use crate::output::{bytes, duration, plural};

/// Formats an operation's progress: `3 of 12 moves, 40 MiB of 1.2 GiB, about 20 s left`.
pub fn progress(operation: &ClusterOperation, now_ms: u64) -> String {
    let mut parts = Vec::new();
    let step = operation.split.as_ref().map(|split| split.step.to_string());
    parts.extend(step.or_else(|| operation.merge.as_ref().map(|merge| merge.step.to_string())));
    // The operation lists only the transfers that remain. They start after the last move.
    let transfers = operation.transfers.len();
    if (parts.is_empty() && transfers == 0) || operation.moves_all > 0 {
        parts.push(format!("{} of {} moves", operation.moves_done, operation.moves_all));
    }
    if transfers > 0 && operation.moves_done == operation.moves_all {
        parts.push(format!("{} to transfer", plural(transfers, "leader", "leaders")));
    }
    let (done, total) = operation.bytes();
    if total > 0 {
        parts.push(format!("{} of {}", bytes(done), bytes(total)));
    }
    if let Some(remaining) = estimate(operation, now_ms) {
        parts.push(format!("about {} left", duration(remaining)));
    }
    match operation.state {
        OperationState::Paused => parts.push("paused".to_owned()),
        _ if operation.cancelling => parts.push("cancelling".to_owned()),
        _ => {}
    }
    let stuck = operation.moves.iter().filter(|step| step.state == OperationState::Running);
    let stuck = stuck.map(|step| step.message.as_str()).find(|message| !message.is_empty());
    let messages = [operation.message.as_str(), stuck.unwrap_or_default()];
    parts.extend(messages.into_iter().filter(|text| !text.is_empty()).map(str::to_owned));
    parts.join(", ")
}

/// Extrapolates the remaining time from the bytes moved so far, or from the number of moves if no
/// bytes moved. The result is approximate because it compares the clocks of two machines.
pub fn estimate(operation: &ClusterOperation, now_ms: u64) -> Option<Duration> {
    if operation.state != OperationState::Running || operation.cancelling {
        return None;
    }
    let (bytes_done, bytes_all) = operation.bytes();
    let (done, total) = match bytes_done {
        0 => (operation.moves_done as u64, operation.moves_all as u64),
        _ => (bytes_done, bytes_all),
    };
    let elapsed = now_ms.checked_sub(operation.began_ms)?;
    // After its last move, an operation may wait for any time.
    let remaining =
        total.checked_sub(done).filter(|left| *left > 0 && done > 0)? as f64 / done as f64;
    Some(Duration::from_millis((elapsed as f64 * remaining) as u64))
}

//! Defines and checks the limits of the change feed that client and server share.

use std::time::Duration;

use crate::limits::{self, LimitError};
use crate::reason::{Fault, Reason, metadata};
use crate::ring::Arc;
use crate::{entity, feed_keys, v1};

/// Maximum total of keys and values in a response of a watch, as in a page of a scan. The response
/// ends there; a single larger change gets its own.
pub const PAGE_BYTES_MAX: usize = 1 << 20;

/// Maximum changes in a response, since tiny ones use far more memory than their size. The response
/// ends there.
pub const PAGE_CHANGES_MAX: usize = 4_096;

/// Maximum arcs of a watch: one for each shard that a cluster can have. Beyond: `TOO_LARGE`.
pub const ARCS_MAX: usize = 4_096;

/// Maximum watches on a node, which take about 100 MiB while idle. Beyond: `OVERLOADED`.
pub const WATCHES_MAX: usize = 10_000;

/// Longest time between two responses of a watch. Each costs a quiet shard one Raft entry.
pub const RESOLVED_INTERVAL: Duration = Duration::from_secs(10);

/// Longest time for which a node buffers changes that the client does not read. Beyond:
/// `OVERLOADED`; the client resumes from its last resolved version.
pub const UNREAD_MAX: Duration = Duration::from_secs(5 * 60);

/// Time for the first watch of a line to end after it was sent a deletion. The next one then gets
/// changes too, so a waiter that is frozen delays its lock once, and a distant one shares its turn.
pub const LINE_PATIENCE: Duration = Duration::from_millis(500);

/// Lead over the resolved version from which a response lists an arc. Healthy shards stay closer
/// together, so their responses list none.
pub const ARC_AHEAD_MS: u64 = 5_000;

/// Minimum bound of a cached read: a node confirms its watches with the leaders only four times a
/// second. Below it: `INVALID_ARGUMENT`.
pub const CACHE_BOUND_MIN: Duration = Duration::from_secs(1);

/// Shortest history of a keyspace with a subscription. It keeps the changes until nodes have read a
/// new subscription's cursors, which they do every 10 s. Below it: `INVALID_ARGUMENT`.
pub const SUBSCRIBED_HISTORY_MIN_MS: u64 = 60_000;

/// Checks the range and the arcs of the request that opens a watch.
pub fn check_watch(request: &v1::WatchRequest) -> Result<(), Fault> {
    limits::check_bound("start", &request.start)?;
    limits::check_bound("end", &request.end)?;
    limits::check_bound("prefix", &request.prefix)?;
    if entity::bounds(&request.start, &request.end, &request.prefix).is_none() {
        return Err(empty_range());
    }
    check_arcs(&request.arcs)
}

/// Returns the error for a watch that could never report a change.
pub fn empty_range() -> Fault {
    Fault::invalid("end", "no key lies in the watched range: check its start, end and prefix")
}

/// Returns the error for a watch or subscription of a keyspace whose change log is off.
pub fn log_off(keyspace: &str) -> Fault {
    let message = format!(
        "the change log of keyspace {keyspace} is off: run `coracle keyspace set {keyspace} \
         --change-log on`"
    );
    Fault::new(Reason::Unsupported, message).with(metadata::KEYSPACE, keyspace)
}

/// Checks that a keyspace may have its change log off.
pub fn check_log_off(keyspace: &str) -> Result<(), Fault> {
    if [feed_keys::QUEUES, feed_keys::SUBSCRIPTIONS].contains(&keyspace) {
        let message = format!("{keyspace} need the change log of their keyspace: leave it on");
        return Err(Fault::invalid("change_log_off", message));
    }
    Ok(())
}

fn check_arcs(arcs: &[v1::ArcVersion]) -> Result<(), Fault> {
    if arcs.len() > ARCS_MAX {
        let (max, got) = (ARCS_MAX as u64, arcs.len() as u64);
        let error = LimitError {
            limit: "ARCS_MAX",
            field: "arcs",
            unit: "arcs",
            min: 0,
            max,
            got,
            mistake: None,
        };
        return Err(error.into());
    }
    let mut previous: Option<Arc> = None;
    for (index, &v1::ArcVersion { start, end, .. }) in arcs.iter().enumerate() {
        let Some(arc) = Arc::new(start, end) else {
            let message = format!("arc {index} is empty: its end {end} must be 0 or above {start}");
            return Err(Fault::invalid("arcs", message));
        };
        if previous.is_some_and(|previous| previous.last().0 >= start) {
            let message = format!(
                "arc {index} starts before the previous one ends: list arcs in ring order, \
                 without overlap"
            );
            return Err(Fault::invalid("arcs", message));
        }
        previous = Some(arc);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(arcs: impl IntoIterator<Item = (u64, u64)>) -> Option<Reason> {
        let arcs = arcs.into_iter().map(|(start, end)| v1::ArcVersion { start, end, version: 0 });
        let request = v1::WatchRequest { arcs: arcs.collect(), ..Default::default() };
        check_watch(&request).err().map(|fault| fault.reason)
    }

    #[test]
    fn arcs_are_in_ring_order_without_overlap() {
        assert_eq!(refusal([]), None);
        assert_eq!(refusal([(0, 5), (5, 7), (9, 0)]), None);
        for arcs in [[(0, 5), (4, 7)], [(5, 7), (0, 5)], [(0, 0), (5, 7)], [(0, 5), (7, 7)]] {
            assert_eq!(refusal(arcs), Some(Reason::InvalidArgument), "{arcs:?}");
        }
        let many = |count| (0..count as u64).map(|start| (start, start + 1));
        assert_eq!(refusal(many(ARCS_MAX)), None);
        assert_eq!(refusal(many(ARCS_MAX + 1)), Some(Reason::TooLarge));
    }

    #[test]
    fn range_must_hold_a_key() {
        let request = v1::WatchRequest { start: "b".into(), ..Default::default() };
        assert!(check_watch(&request).is_ok());
        assert!(check_watch(&v1::WatchRequest { prefix: "a".into(), ..request }).is_err());
    }
}

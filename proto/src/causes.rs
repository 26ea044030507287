//! Reads the causes that nodes send beside the texts of stalls. No code decides by those texts.

use crate::v1::{Balancing, ClusterOperation, StallCause};

/// Returns what blocks an unfinished operation, if its message names anything. A split or merge
/// does not say, so its cause is `Other`.
pub fn of_operation(operation: &ClusterOperation) -> Option<StallCause> {
    (!operation.message.is_empty()).then(|| match operation.cause {
        _ if operation.split.is_some() || operation.merge.is_some() => StallCause::Other,
        cause => known(cause),
    })
}

/// Returns the cause of each of the balancer's reasons.
pub fn of_balancing(balancing: &Balancing) -> Vec<StallCause> {
    balancing.causes.iter().copied().map(known).collect()
}

/// Counts a cause of a later release as an obstacle.
fn known(cause: i32) -> StallCause {
    match StallCause::try_from(cause) {
        Ok(StallCause::Unspecified) | Err(_) => StallCause::Other,
        Ok(cause) => cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_never_count() {
        let of = |message: &str, cause| {
            let message = message.to_owned();
            of_operation(&ClusterOperation { message, cause, ..Default::default() })
        };
        let (wait, other) = (StallCause::Wait, StallCause::Other);
        assert_eq!(of("", wait.into()), None);
        assert_eq!(of("n3 has yet to answer", wait.into()), Some(wait));
        assert_eq!(of("waiting for n3", other.into()), Some(other));
        assert_eq!(of("waiting for n3", 99), Some(other));
        assert_eq!(of("waiting for n3", 0), Some(other));
        assert_eq!(of("n3 still holds 2 replicas", 0), Some(other));
    }
}

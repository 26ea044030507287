//! Reads the causes that nodes send beside the texts of problems and stalls.
//!
//! Releases up to 0.5.0 send and record only the text. For them, this file derives the cause from
//! their words, which can no longer change. All other code decides by the cause.

use crate::v1::{Balancing, ClusterOperation, NodeProblem, ProblemCause, StallCause};

/// Returns the cause of a node's problem.
pub fn of_problem(problem: &NodeProblem) -> ProblemCause {
    if problem.cause != 0 {
        return problem.cause();
    }
    let detail = &problem.detail;
    match problem.name.as_str() {
        "insecure" if detail.contains("tls.client_ca") => ProblemCause::SharedCa,
        "insecure" => ProblemCause::PlainText,
        "not_encrypted" if detail.contains("backups") => ProblemCause::PlainBackups,
        "not_encrypted" => ProblemCause::PlainData,
        "standby_behind" if detail.starts_with("the standby is outdated") => {
            ProblemCause::StandbyOutdated
        }
        "standby_behind" => ProblemCause::StandbyLagging,
        _ => ProblemCause::Unspecified,
    }
}

/// Returns what blocks an unfinished operation, if its message names anything. A split or merge
/// does not say, so its cause is `Other`.
pub fn of_operation(operation: &ClusterOperation) -> Option<StallCause> {
    let message = &operation.message;
    (!message.is_empty()).then(|| match operation.cause {
        _ if operation.split.is_some() || operation.merge.is_some() => StallCause::Other,
        0 if message.starts_with("waiting for ") => StallCause::Wait,
        0 if message.starts_with("no disk space for ") => StallCause::DiskSpace,
        cause => known(cause),
    })
}

/// Returns the cause of each of the balancer's reasons.
pub fn of_balancing(balancing: &Balancing) -> Vec<StallCause> {
    if !balancing.causes.is_empty() {
        return balancing.causes.iter().copied().map(known).collect();
    }
    let by_words = |reason: &String| match reason {
        _ if reason.contains("disk") => StallCause::DiskSpace,
        _ if reason.contains("one entity") => StallCause::OneEntity,
        _ => StallCause::Other,
    };
    balancing.reasons.iter().map(by_words).collect()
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
    fn words_count_only_without_a_cause() {
        let of = |message: &str, cause| {
            let message = message.to_owned();
            of_operation(&ClusterOperation { message, cause, ..Default::default() })
        };
        let (wait, other) = (StallCause::Wait, StallCause::Other);
        assert_eq!(of("", wait.into()), None);
        assert_eq!(of("n3 has yet to answer", wait.into()), Some(wait));
        assert_eq!(of("waiting for n3", other.into()), Some(other));
        assert_eq!(of("waiting for n3", 99), Some(other));
        assert_eq!(of("waiting for n3", 0), Some(wait));
        assert_eq!(of("no disk space for s1", 0), Some(StallCause::DiskSpace));
        assert_eq!(of("n3 still holds 2 replicas", 0), Some(other));
    }
}

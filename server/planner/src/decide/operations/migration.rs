//! Repairs the operations that earlier releases have stored. Each repair takes effect once.

use coracle_proto::v1::ClusterOperation;

/// Clears a wait that a release up to 0.5.0 has stored without its cause. It would pass for a stall
/// of the plan, whose message is never rewritten.
pub(super) fn clear_wait_without_cause(operation: &mut ClusterOperation) {
    let words = ["waiting for ", "no disk space for "];
    if operation.cause == 0 && words.iter().any(|it| operation.message.starts_with(it)) {
        operation.message.clear();
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1::StallCause;

    use super::*;

    #[test]
    fn only_a_wait_without_a_cause_is_cleared() {
        for (message, cause, is_cleared) in [
            ("waiting for n3", StallCause::Unspecified, true),
            ("no disk space for s1", StallCause::Unspecified, true),
            ("n3 still holds 2 replicas", StallCause::Unspecified, false),
            ("waiting for n3", StallCause::Wait, false),
        ] {
            let (message, cause) = (message.to_owned(), cause.into());
            let mut operation = ClusterOperation { message, cause, ..Default::default() };
            clear_wait_without_cause(&mut operation);
            assert_eq!(operation.message.is_empty(), is_cleared, "{operation:?}");
        }
    }
}

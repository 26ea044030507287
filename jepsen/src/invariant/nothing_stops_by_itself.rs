//! Checks that no replica stops while its node keeps running. A failed assertion stops a group.

use super::{Invariant, Look};

/// The stateless check.
#[derive(Default)]
pub(super) struct NothingStopsByItself;

impl Invariant for NothingStopsByItself {
    fn sentence(&self) -> &'static str {
        "no replica stops by itself"
    }

    fn look(&mut self, look: &Look) -> Option<String> {
        let why = look.status.failed.as_ref().filter(|_| !look.node_stops)?;
        Some(format!("replica {} on n{}: {why}", look.replica, look.node + 1))
    }
}

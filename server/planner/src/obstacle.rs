//! Defines what keeps an operation or the balancer from proceeding: a cause for programs, and a
//! text for operators.

use coracle_proto::v1::{ClusterOperation, StallCause};

use crate::placement::model::Stall;

/// One reason why work does not proceed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// The part on which decisions depend.
    pub cause: StallCause,
    /// Description with figures.
    pub text: String,
}

impl Obstacle {
    /// Creates an obstacle.
    pub fn new(cause: StallCause, text: impl Into<String>) -> Obstacle {
        Obstacle { cause, text: text.into() }
    }

    /// Creates an obstacle whose cause has no value of its own.
    pub fn other(text: impl Into<String>) -> Obstacle {
        Obstacle::new(StallCause::Other, text)
    }
}

impl From<&Stall> for Obstacle {
    fn from(stall: &Stall) -> Obstacle {
        match stall {
            Stall::DisksFull { .. } => Obstacle::new(StallCause::DiskSpace, stall.to_string()),
            _ => Obstacle::other(stall.to_string()),
        }
    }
}

/// Sets or clears an operation's message together with its cause.
pub(crate) fn record(operation: &mut ClusterOperation, obstacle: Option<Obstacle>) {
    (operation.cause, operation.message) =
        obstacle.map(|it| (it.cause.into(), it.text)).unwrap_or_default();
}

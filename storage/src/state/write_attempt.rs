//! Defines the outcome of a write that must not block.

use crate::state::batch::Batch;

/// The outcome of an [`Engine::try_write`](crate::state::Engine::try_write).
#[derive(Debug)]
#[must_use]
pub enum WriteAttempt {
    /// The batch is written.
    Written,
    /// Nothing has changed. Write the batch on a blocking thread.
    WouldBlock(Batch),
}

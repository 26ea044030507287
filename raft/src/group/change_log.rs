//! Starts a group's change log and sets its holds. `crate::change_log` reads the log.

use super::Group;
use crate::command::{Command, Hold};
use crate::error::GroupError;

impl Group {
    /// Returns the version above which this replica's change log is complete; `None` until it has
    /// started, and after a merge with a group that had none.
    pub fn change_log_from(&self) -> Option<u64> {
        self.state.change_log_from()
    }

    /// Starts the change log, unless it runs. Leader only. Fails with [`GroupError::TooStale`]
    /// while the group is frozen or has no arc.
    pub async fn start_change_log(&self) -> Result<(), GroupError> {
        if self.change_log_from().is_none() {
            self.propose_for_arc(Command::StartLog).await?;
        }
        self.change_log_from().map(drop).ok_or(GroupError::TooStale)
    }

    /// Returns the holds applied on this replica, as they were set, ordered by keyspace.
    pub fn holds(&self) -> Vec<Hold> {
        self.state.history().holds()
    }

    /// Like [`Group::holds`], and also returns their `read_at`; 0 if none were ever set.
    pub fn holds_with_read_at(&self) -> (Vec<Hold>, u64) {
        let history = self.state.history();
        (history.holds(), history.holds_read_at())
    }

    /// Replaces all holds, unless a higher `read_at` was applied. Leader only. Fails with
    /// [`GroupError::TooStale`] while the group is frozen or has no arc.
    pub async fn set_holds(&self, read_at: u64, holds: Vec<Hold>) -> Result<(), GroupError> {
        self.propose_for_arc(Command::Holds { read_at, holds }).await
    }

    /// Proposes a command that has a reply only if a frozen group refuses it.
    pub(super) async fn propose_for_arc(&self, command: Command) -> Result<(), GroupError> {
        let has_arc = self.state.descriptor().is_some_and(|descriptor| descriptor.arc.is_some());
        // Callers retry often, and each refused entry would still cost a sync.
        if !has_arc || self.state.clock_and_ceiling().frozen {
            return Err(GroupError::TooStale);
        }
        let replies = self.proposer.propose(command).await?;
        if replies.0.is_empty() { Ok(()) } else { Err(GroupError::TooStale) }
    }
}

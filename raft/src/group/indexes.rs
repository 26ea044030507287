//! Reports a group's indexes, and proposes the steps that fill them. `apply::indexes` defines their
//! semantics, and the caller paces them.

use tokio::time::{Instant, timeout_at};

use super::Group;
use crate::apply::IndexFill;
use crate::command::Command;
use crate::error::GroupError;
use crate::state_machine::ReadView;

/// The result of [`Group::step_index`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum IndexProgress {
    /// The index needs further steps.
    Stepped,
    /// It is filled, or has been dropped and has no entries left.
    Done,
    /// The group belongs to a standby, whose next import would undo the step.
    WaitsForImports,
}

impl Group {
    /// Returns the indexes that this replica has applied, ordered by keyspace and id. A dropped one
    /// is among them until its entries are deleted.
    pub fn indexes(&self) -> Vec<IndexFill> {
        self.state.indexes().fills()
    }

    /// Proposes an index's next step, of up to `keys_max` keys, and waits until it is applied.
    /// Leader only. Repeating it is harmless. Fails with [`GroupError::TooStale`] while the group
    /// is frozen.
    pub async fn step_index(
        &self,
        keyspace: u32,
        id: u32,
        keys_max: u32,
        deadline: Instant,
    ) -> Result<IndexProgress, GroupError> {
        self.raft_status.leader_term()?;
        let unfilled =
            || self.state.indexes().fill(keyspace, id).filter(|it| it.filled_at.is_none());
        let Some(fill) = unfilled() else { return Ok(IndexProgress::Done) };
        if !fill.is_dropped && self.state.history().is_importing() {
            return Ok(IndexProgress::WaitsForImports);
        }
        let plan = move |view: &ReadView| {
            view.indexes.next_step((view.reader.view(), view.clock), (keyspace, id), keys_max)
        };
        let step = self.read_local(0, deadline, plan).await?;
        if let Some(step) = step.map_err(|error| GroupError::Storage(error.to_string()))? {
            let applied =
                timeout_at(deadline, self.propose_for_arc(Command::IndexStep(step))).await;
            applied.map_err(|_| GroupError::Unknown("the deadline passed".to_owned()))??;
        }
        Ok(unfilled().map_or(IndexProgress::Done, |_| IndexProgress::Stepped))
    }
}

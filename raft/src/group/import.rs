//! Proposes imports, reads those of a restore back, and ends a standby's once it is promoted.

use coracle_proto::entity::EntityRule;
use tokio::time::Instant;

use super::Group;
use crate::apply::Outcome;
use crate::command::{Command, Import, ImportKind};
use crate::error::GroupError;
use crate::state_machine::ReadView;

impl Group {
    /// Returns the rule by which compactions find a keyspace's out-of-range keys, if there is one.
    pub fn entity_rule(&self, keyspace: u32) -> Option<EntityRule> {
        self.state.entity_rule(keyspace)
    }

    /// Proposes an import and waits until it is applied or refused. Leader only. Repeating it is
    /// harmless. Only a standby may propose other kinds than a restore's, since the first of them
    /// lowers the GC thresholds.
    pub async fn import(&self, import: Import) -> Result<Outcome, GroupError> {
        if !import.is_restore() && !self.state.history().has_begun_imports() {
            self.propose_for_arc(Command::BeginImports).await?;
        }
        let highest = import.highest_version();
        let replies = self.proposer.propose_above(highest, Command::Import(import)).await?;
        let reply = replies.0.into_iter().next();
        reply.map(|reply| reply.outcome).ok_or_else(|| {
            GroupError::Unknown("the import's entry was applied without a reply".to_owned())
        })
    }

    /// Returns how many records of a restore's import, which this replica has applied, its store
    /// lacks or holds differently. Fails with [`GroupError::TooStale`] if they may have been removed
    /// since; repeating the import then tells why.
    pub async fn read_back(&self, import: Import, deadline: Instant) -> Result<usize, GroupError> {
        let Import { keyspace, kind, .. } = import;
        let wrong = self.read_local(0, deadline, move |view| count_wrong(view, &import)).await??;
        // The deletion of a keyspace raises its revision.
        let is_current = kind == ImportKind::Restore { revision: self.settings_revision(keyspace) };
        if wrong == 0 || is_current { Ok(wrong) } else { Err(GroupError::TooStale) }
    }

    /// Refuses later imports for good, and stops the GC thresholds from waiting for them. Proposes
    /// nothing unless this replica accepts imports. Leader only.
    pub async fn end_imports(&self) -> Result<(), GroupError> {
        if !self.state.history().is_importing() {
            return Ok(());
        }
        self.propose_for_arc(Command::EndImports).await
    }
}

/// Reads each record by its key and version, which bypasses the row cache.
fn count_wrong(view: &ReadView, import: &Import) -> Result<usize, GroupError> {
    let mut wrong = 0;
    for record in &import.records {
        let found = view.reader.get_version(import.keyspace, &record.key, record.version);
        let found = found.map_err(|error| GroupError::Storage(error.to_string()))?;
        let stored = found.map(|it| (!it.tombstone).then_some((it.value, it.expires_at_version)));
        wrong += usize::from(stored.as_ref() != Some(&record.put));
    }
    let is_kept = view.descriptor.as_ref().is_some_and(|it| import.lies_in(it))
        && view.is_arc_kept()
        && view.compacted_threshold(import.keyspace) < import.position;
    if wrong == 0 || is_kept { Ok(wrong) } else { Err(GroupError::TooStale) }
}

//! Proposes the imports that fill a standby, and ends them once it is promoted.
//!
//! Older programs cannot decode these entries, so callers first check that the cluster's active
//! version has reached `formats::FULLER_RECORDS`.

use coracle_proto::entity::EntityRule;

use super::Group;
use crate::apply::Outcome;
use crate::command::{Command, Import};
use crate::error::GroupError;

impl Group {
    /// Returns the rule by which compactions find a keyspace's out-of-range keys, if there is one.
    pub fn entity_rule(&self, keyspace: u32) -> Option<EntityRule> {
        self.state.entity_rule(keyspace)
    }

    /// Proposes an import and waits until it is applied or refused. Leader only, and only on a
    /// standby: the first one lowers the GC thresholds. Repeating it is harmless.
    pub async fn import(&self, import: Import) -> Result<Outcome, GroupError> {
        if !self.state.history().has_begun_imports() {
            self.propose_for_arc(Command::BeginImports).await?;
        }
        let highest = import.highest_version();
        let replies = self.proposer.propose_above(highest, Command::Import(import)).await?;
        let reply = replies.0.into_iter().next();
        reply.map(|reply| reply.outcome).ok_or_else(|| {
            GroupError::Unknown("the import's entry was applied without a reply".to_owned())
        })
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

//! Keeps the primary's keyspaces, policy and erasures in the standby, so that it can be opened
//! without the bucket.
//!
//! They are stored after `reach` is recorded, and before `applied`. So a whole standby has those of
//! its version, or of a later one with the same keys.

use std::collections::BTreeSet;

use coracle_backup::delta::State;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_client::Client;
use coracle_proto::v1::change_standby_request::Step;
use coracle_proto::{limits, v1};
use prost::Message;

use super::decide::FollowerPosition;
use super::follower::StandbyFollower;
use super::stop::{Stop, call};

impl StandbyFollower<'_> {
    /// Stores the state of `version`, unless it is the previous one. Returns whether the standby
    /// has it. Nodes of 0.3.0 refuse it, as do all nodes if it exceeds the size of a value.
    pub(super) async fn store(&mut self, state: &State, version: u64) -> Result<bool, Stop> {
        if let Some((_, is_stored)) = self.stored.as_ref().filter(|it| it.0 == *state) {
            return Ok(*is_stored);
        }
        let is_stored = match self.send_state(state, version).await {
            Err(Stop::Failed(failure)) => {
                let what = failure.what;
                self.activity.note(&format!("warning: a promotion will need the bucket: {what}"));
                false
            }
            result => result.map(|()| true)?,
        };
        self.stored = Some((state.clone(), is_stored));
        Ok(is_stored)
    }

    async fn send_state(&mut self, state: &State, version: u64) -> Result<(), Stop> {
        let sent = self.stored.iter().filter(|it| it.1).flat_map(|it| &it.0.erasures);
        let sent: BTreeSet<Vec<u8>> = sent.map(Message::encode_to_vec).collect();
        let mut rest = state.clone();
        let mut erasures = std::mem::take(&mut rest.erasures);
        erasures.retain(|it| !sent.contains(&it.encode_to_vec()));
        let state = serde_json::to_vec(&rest).expect("a state has a JSON form").into();
        self.record_erasures(&erasures).await?;
        let step = Step::Store(v1::StoredState { version, state });
        self.step("store the primary's policy in the standby", step).await
    }

    /// Adds erasures to those that the standby has recorded.
    pub(super) async fn record_erasures(&mut self, erasures: &[v1::Erasure]) -> Result<(), Stop> {
        for erasures in erasures.chunks(limits::BATCH_OPERATIONS_MAX) {
            let step = Step::Erasures(v1::ErasuresStep { erasures: erasures.to_vec() });
            self.step("record the erasures", step).await?;
        }
        Ok(())
    }

    /// Reads the state of the version that the standby has reached. If the bucket has lost it, it
    /// comes from the standby, without the erasures, which that has recorded.
    pub(super) async fn applied_state(&self) -> Result<State, Stop> {
        if self.origin.gone.is_none() {
            match self.origin.state_at(&self.position).await {
                Err(Stop::Blocked(_)) if self.position.is_stored => {}
                result => return result,
            }
        }
        load(self.client, &self.position).await
    }
}

/// Reads the state that a standby at this position has stored. Refuses one that needs the bucket.
pub(super) async fn load(client: &Client, position: &FollowerPosition) -> Result<State, Stop> {
    let needs_bucket = |why: &str| -> Stop {
        let what = format!("the standby cannot be opened without the bucket, because {why}");
        let next = "bring back the bucket or a copy of it, or restore another backup";
        Failure::new(Exit::Precondition, what).next(next).into()
    };
    if !position.is_whole() {
        return Err(needs_bucket("it has imported only a part of a base or delta"));
    }
    let (admin, mut stored) = (client.admin(), None);
    if position.is_stored {
        stored = call("load the primary's policy", || admin.stored_standby_state()).await?;
    }
    let stored = stored.ok_or_else(|| needs_bucket("its follower has not stored the policy"))?;
    serde_json::from_slice(&stored.state)
        .map_err(|error| needs_bucket(&format!("its stored policy is invalid: {error}")))
}
